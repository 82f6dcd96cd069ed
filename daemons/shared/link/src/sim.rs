//! Simulation of several nodes in one thread with a simulated clock.
//! It tests what happens to messages when nodes die, hang or lose their network, and when the home node (the node that serves the cluster) changes.
//!
//! The state machines of the links are the real ones: merged tables, routes, rings, inboxes, gateways. Everything else is a minimal model: the
//! network ([`world`]), the log ([`log`]), the cluster daemons ([`cluster`]), and the work of the processes ([`work`]).
//!
//! Each [`Protection`] can be switched off. Then at least one run must violate a guarantee, which proves that the simulation can detect violations.

mod cluster;
mod log;
mod process;
mod work;
mod world;

use world::World;

/// Mechanism that preserves a guarantee when the home node changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protection {
    /// The next owner of a user is informed of a login that the previous owner has answered.
    Heard,
    /// A gateway restarts when the cluster has dropped its sessions, because its clients have missed messages.
    GivenUp,
}

/// Number of runs with all protections. To run more: `WK_SIM_SEEDS=2000 cargo test -p wk-link sim`.
const SEEDS: u64 = 40;
/// Maximum number of runs until a missing protection must be detected.
const NOTICED_WITHIN: u64 = 12;

#[test]
fn promises_hold_when_nodes_die_hang_and_are_cut_off() {
    let seeds = option_env!("WK_SIM_SEEDS").and_then(|seeds| seeds.parse().ok()).unwrap_or(SEEDS);
    for seed in 0..seeds {
        if let Err(broken) = World::run(seed, None) {
            panic!("seed {seed}: {broken}");
        }
    }
}

#[test]
fn a_missing_protection_is_noticed() {
    for without in [Protection::Heard, Protection::GivenUp] {
        let broken = (0..NOTICED_WITHIN).find_map(|seed| World::run(seed, Some(without)).err());
        assert!(broken.is_some(), "{without:?} is missing, and no run shows it");
    }
}
