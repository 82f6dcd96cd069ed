//! Simulation of several nodes in one thread with a simulated clock.
//! It tests what happens to messages when shards move, and when nodes die, hang or lose their network.
//!
//! The planner, the shard map and the state machines of the links are the real ones: merged tables, routes, outboxes,
//! inboxes, gateways. Everything else is a minimal model: the network ([`simulator`]), the log ([`message_log`]), the
//! cluster daemons ([`cluster`]), and the work of the processes ([`roles`]).
//!
//! Each [`Protection`] can be switched off. Then at least one run must violate a guarantee, which proves that the
//! simulation can detect violations.

mod cluster;
mod message_log;
mod process;
mod roles;
mod simulator;

use simulator::Simulator;

/// Mechanism that preserves a guarantee when shards move or a node fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protection {
    /// The next owner of a user is informed of a login that the previous owner has answered.
    LoginForwarding,
    /// A gateway restarts when the cluster has dropped its sessions, because its clients have missed messages.
    GatewayRestart,
    /// A gateway takes clients only when the processes of all nodes that are up know it.
    ClientAdmission,
    /// Gateways send their sessions to the next owners.
    SessionTransfer,
    /// Items that were taken back from a failed owner reach the next owner before newer ones.
    ReplayOrder,
    /// A node refuses the log traffic of a node that is down.
    LogFence,
    /// A read waits until the local replica has applied as much as the leader.
    Barrier,
}

/// Number of runs with all protections. To run more: `WK_SIM_SEEDS=2000 cargo test -p wk-link sim`.
const SEEDS: u64 = 20;
/// Maximum number of runs until a missing protection must be detected.
const DETECTION_RUNS_MAX: u64 = 12;

#[test]
fn guarantees_hold_under_crashes_hangs_and_partitions() {
    let seeds = option_env!("WK_SIM_SEEDS").and_then(|seeds| seeds.parse().ok()).unwrap_or(SEEDS);
    for seed in 0..seeds {
        if let Err(violation) = Simulator::run(seed, None) {
            panic!("seed {seed}: {violation}");
        }
    }
}

#[test]
fn disabled_protection_causes_a_violation() {
    use Protection::*;
    for disabled in [LoginForwarding, GatewayRestart, ClientAdmission, SessionTransfer, ReplayOrder, LogFence, Barrier]
    {
        let violation = (0..DETECTION_RUNS_MAX).find_map(|seed| Simulator::run(seed, Some(disabled)).err());
        assert!(violation.is_some(), "{disabled:?} is missing, and no run shows it");
    }
}
