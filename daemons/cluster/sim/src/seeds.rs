//! Runs many random scenarios, and adds up their outcomes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::mpsc::sync_channel;
use std::{fmt, thread};

use crate::outcome::{KnownGap, Outcome, Violation};
use crate::scenario::Scenario;
use crate::simulator::run;

#[derive(Debug, Default)]
pub struct Summary {
    pub runs: u64,
    /// Runs in which the availability rule applied while a fault lasted.
    pub checked_runs: u64,
    /// Seeds that broke the rule only under a known gap.
    pub known_gaps: BTreeMap<KnownGap, Vec<u64>>,
    pub acked_messages: usize,
    /// Reason of each failure, by seed.
    pub failures: BTreeMap<u64, String>,
}

impl Summary {
    pub fn add(&mut self, seed: u64, outcome: &Outcome) {
        self.runs += 1;
        self.checked_runs += u64::from(outcome.rule_checks > 0);
        if let Some(gap) = outcome.stall.as_ref().and_then(|stall| stall.known_gap) {
            self.known_gaps.entry(gap).or_default().push(seed);
        }
        self.acked_messages += outcome.acked_messages;
        self.failures.extend(outcome.failure().map(|reason| (seed, reason)));
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (seed, reason) in &self.failures {
            writeln!(f, "wk-cluster-sim --seed {seed}: {reason}")?;
        }
        writeln!(f, "runs: {}, with {} acknowledged messages", self.runs, self.acked_messages)?;
        writeln!(f, "with a lasting fault and a healthy majority: {}", self.checked_runs)?;
        for (gap, seeds) in &self.known_gaps {
            writeln!(
                f,
                "stalled by the known gap {gap:?}: {}, first seed {}",
                seeds.len(),
                seeds.iter().min().unwrap_or(&0)
            )?;
        }
        write!(f, "failed: {}", self.failures.len())
    }
}

/// Runs the random scenario of each seed, on all processors. The outcomes arrive in any order.
pub fn run_seeds(seeds: Range<u64>, mut on_outcome: impl FnMut(u64, Outcome)) {
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let (outcome_tx, outcome_rx) = sync_channel(threads);
    thread::scope(|scope| {
        for offset in 0..threads {
            let (mut seeds, outcome_tx) = (seeds.clone().skip(offset).step_by(threads), outcome_tx.clone());
            scope.spawn(move || seeds.all(|seed| outcome_tx.send((seed, run_catching_panics(seed))).is_ok()));
        }
        drop(outcome_tx);
        outcome_rx.into_iter().for_each(|(seed, outcome)| on_outcome(seed, outcome));
    });
}

/// A failed assertion becomes a violation, so that its seed is reported.
fn run_catching_panics(seed: u64) -> Outcome {
    std::panic::catch_unwind(|| run(&Scenario::random(seed)))
        .unwrap_or_else(|_| Outcome { violation: Some(Violation::Panic), ..Outcome::default() })
}
