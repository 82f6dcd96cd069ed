//! Reduces a failed run to a few steps that fail the same comparison.

use std::collections::HashSet;
use std::mem::discriminant;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::mismatch::Mismatch;
use crate::nodes::Nodes;
use crate::runner::{Failure, run};
use crate::steps::NumberedStep;

/// Returns the shortest failure that is found within `timeout`.
pub(crate) async fn shrink(nodes: &Nodes, mut failure: Failure, timeout: Duration) -> Failure {
    // Cancel-safe: `failure` is only ever replaced as a whole, and the nodes are not used afterwards.
    timeout_at(Instant::now() + timeout, remove_steps(nodes, &mut failure)).await.ok();
    failure
}

/// Removes the slow steps, then each kind of step, then ever smaller ranges, until no single step can be removed.
async fn remove_steps(nodes: &Nodes, failure: &mut Failure) {
    let mut fast_steps = failure.steps.clone();
    fast_steps.retain(|(_, step)| !step.is_slow());
    try_candidate(nodes, failure, &fast_steps).await;
    let mut tried_kinds = HashSet::new();
    for (_, sample) in failure.steps.clone() {
        if tried_kinds.insert(discriminant(&sample)) {
            let mut candidate = failure.steps.clone();
            candidate.retain(|(_, step)| discriminant(step) != discriminant(&sample));
            try_candidate(nodes, failure, &candidate).await;
        }
    }
    let mut size = failure.steps.len();
    loop {
        let count_before = failure.steps.len();
        size = (size.min(count_before) / 2).max(1);
        for start in (0..count_before).step_by(size).rev() {
            let steps = failure.steps.iter();
            let candidate: Vec<_> = steps.clone().take(start).chain(steps.skip(start + size)).cloned().collect();
            try_candidate(nodes, failure, &candidate).await;
        }
        if size == 1 && failure.steps.len() == count_before {
            return;
        }
    }
}

async fn try_candidate(nodes: &Nodes, failure: &mut Failure, candidate: &[NumberedStep]) {
    if (1..failure.steps.len()).contains(&candidate.len())
        && let Err(shorter) = run(nodes, candidate).await
        && shorter.error.downcast_ref::<Mismatch>() == failure.error.downcast_ref()
    {
        *failure = shorter;
    }
}
