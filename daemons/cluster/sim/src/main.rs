//! Runs the random scenarios of some seeds on all processors.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line tool")]

use std::process::ExitCode;

use clap::Parser;
use wk_cluster_sim::{Scenario, Summary, run, run_seeds};

const PROGRESS_INTERVAL_RUNS: u64 = 100;

/// Simulates a cluster under random faults. Exits with 1 if a run fails.
#[derive(Debug, Parser)]
struct Args {
    /// First seed
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Number of runs, with consecutive seeds. A single run prints its events
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    runs: u64,
    /// Add an incident to each run in which tunnels fail while raft works
    #[arg(long)]
    tunnels: bool,
    /// Begin each run with the crash of a node, which is replaced during the other incidents
    #[arg(long, conflicts_with = "tunnels")]
    replacement: bool,
    /// Use other faults, in turn: a starved node, slow disks on all nodes, and a second fault during a recovery
    #[arg(long, conflicts_with_all = ["tunnels", "replacement"])]
    slow: bool,
}

fn main() -> ExitCode {
    let Args { seed, runs, tunnels, replacement, slow } = Args::parse();
    let scenario = match (tunnels, replacement, slow) {
        (true, ..) => Scenario::random_with_tunnel_faults,
        (_, true, _) => Scenario::random_with_replacement,
        (.., true) => Scenario::random_with_slowness,
        _ => Scenario::random,
    };
    let mut summary = Summary::default();
    if runs == 1 {
        let outcome = run(&scenario(seed));
        println!("{}", outcome.events.join("\n"));
        summary.add(seed, &outcome);
    } else {
        run_seeds(seed..seed.saturating_add(runs), scenario, |seed, outcome| {
            if outcome.violation.is_some() {
                eprintln!("seed {seed} has failed");
            }
            summary.add(seed, &outcome);
            if summary.runs.is_multiple_of(PROGRESS_INTERVAL_RUNS) {
                eprintln!("{} of {runs} runs, {} failed", summary.runs, summary.failures.len());
            }
        });
    }
    println!("{summary}");
    if summary.failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
