//! Simulates the path of a SEND in one thread, on a seeded clock (`docs/internals/develop.md`, "Simulation").
//!
//! Real code: the gateway's hub, the handlers of user and channel workers, both ends of the links, and the state
//! machine of the log with its database.
//!
//! Models: clients, sockets, the event loops, raft, the rows of users and groups, and the backend's hook. Each pool has
//! one owner at a time. Push workers confirm everything at once.

#![cfg(test)]

mod channel_worker;
mod checks;
mod client;
mod cluster;
mod faults;
mod gateway;
mod links;
mod network;
mod simulator;
mod user_worker;

use std::collections::BTreeMap;
use std::ops::Range;

use crate::cluster::Log;
use crate::simulator::Simulator;

const DEFAULT_SEEDS: Range<u64> = 0..1_500;
/// Loading a log takes longer as it grows.
const SEEDS_PER_LOG: u64 = 40;

/// `WK_SIM_SEEDS` is a range such as `0..100000`, or one seed, whose events are then printed.
#[expect(clippy::disallowed_methods, reason = "a test has no configuration")]
fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("WK_SIM_SEEDS") else { return DEFAULT_SEEDS };
    let parse = |number: &str| number.parse::<u64>().expect("WK_SIM_SEEDS is a number, or a range such as 0..1000");
    text.split_once("..").map_or_else(|| parse(&text)..parse(&text) + 1, |(first, end)| parse(first)..parse(end))
}

#[test]
fn each_send_has_one_outcome() {
    let seeds = seeds();
    let is_traced = seeds.end == seeds.start + 1;
    let mut log = Log::open();
    let mut totals = checks::Totals::default();
    let mut failures: BTreeMap<_, Vec<u64>> = BTreeMap::new();
    for seed in seeds {
        if seed.is_multiple_of(SEEDS_PER_LOG) {
            log = Log::open();
        }
        let history = Simulator::new(seed, &mut log, is_traced).run();
        for (violation, example) in checks::check(&history, &mut totals) {
            let failed_seeds = failures.entry(violation).or_default();
            if failed_seeds.len() < 3 {
                println!("WK_SIM_SEEDS={seed}: {violation:?}: {example:?}");
            }
            failed_seeds.push(seed);
        }
    }
    println!("{totals:?}");
    let counts: Vec<_> = failures.iter().map(|(violation, seeds)| (violation, seeds.len())).collect();
    assert!(counts.is_empty(), "failed seeds by violation: {counts:?}");
}

#[test]
fn run_depends_only_on_its_seed() {
    let mut first_log = Log::open();
    let mut second_log = Log::open();
    for seed in 0..60 {
        let history = Simulator::new(seed, &mut first_log, false).run();
        if seed % 2 == 1 {
            assert_eq!(history, Simulator::new(seed, &mut second_log, false).run(), "seed {seed}");
        }
    }
}

#[test]
#[should_panic(expected = "stale channel index in")]
fn finds_an_injected_stale_index() {
    Simulator::new(0, &mut Log::open(), false).with_stale_index().run();
}
