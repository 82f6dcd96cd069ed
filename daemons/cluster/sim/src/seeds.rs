//! Runs many random scenarios, and adds up their outcomes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::mpsc::sync_channel;
use std::{fmt, thread};

use crate::outcome::{Outcome, Violation};
use crate::scenario::Scenario;
use crate::simulator::run;

#[derive(Debug, Default)]
pub struct Summary {
    pub runs: u64,
    /// Runs in which the availability rule applied while a fault lasted.
    pub checked_runs: u64,
    pub acked_messages: usize,
    pub failures: BTreeMap<u64, Violation>,
}

impl Summary {
    pub fn add(&mut self, seed: u64, outcome: &Outcome) {
        self.runs += 1;
        self.checked_runs += u64::from(outcome.rule_checks > 0);
        self.acked_messages += outcome.acked_messages;
        self.failures.extend(outcome.violation.clone().map(|violation| (seed, violation)));
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (seed, violation) in &self.failures {
            writeln!(f, "--seed {seed}: {violation:?}")?;
        }
        writeln!(f, "runs: {}, with {} acknowledged messages", self.runs, self.acked_messages)?;
        writeln!(f, "with a lasting fault and a healthy majority: {}", self.checked_runs)?;
        write!(f, "failed: {}", self.failures.len())
    }
}

/// Runs the scenario of each seed, on all processors. The outcomes arrive in any order.
pub fn run_seeds(seeds: Range<u64>, scenario: fn(u64) -> Scenario, mut on_outcome: impl FnMut(u64, Outcome)) {
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let (outcome_tx, outcome_rx) = sync_channel(threads);
    thread::scope(|scope| {
        for offset in 0..threads {
            let mut seeds = seeds.clone().skip(offset).step_by(threads);
            let outcome_tx = outcome_tx.clone();
            let run_seed = move |seed| outcome_tx.send((seed, run_catching_panics(&scenario(seed)))).is_ok();
            scope.spawn(move || seeds.all(run_seed));
        }
        drop(outcome_tx);
        outcome_rx.into_iter().for_each(|(seed, outcome)| on_outcome(seed, outcome));
    });
}

/// A failed assertion becomes a violation, so that its seed is reported.
fn run_catching_panics(scenario: &Scenario) -> Outcome {
    std::panic::catch_unwind(|| run(scenario))
        .unwrap_or_else(|_| Outcome { violation: Some(Violation::Panic), ..Outcome::default() })
}
