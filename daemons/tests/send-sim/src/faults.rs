//! The faults of a run.

use std::ops::Range;

use wk_types::Pool;

use crate::cluster::LogState;
use crate::network::Network;

/// Faults begin, and clients send, in this period.
pub(crate) const FAULT_PERIOD_MS: Range<u64> = 10_500..18_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The worker dies. It restarts when the fault ends.
    Crash(Pool),
    /// The pool gets a new owner. The former one keeps running, and its packets are late.
    Failover(Pool),
    GatewayCrash(u16),
    /// Packets from one process to another are late.
    Stall,
    ResetStreams,
    Log(LogState),
    Mute(usize),
    RemoveMember(usize),
    Reconnect(usize),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PlannedFault {
    pub(crate) fault: Fault,
    pub(crate) period_ms: Range<u64>,
}

/// Chooses the faults. Many begin close together, because most races need two or three.
pub(crate) fn plan(network: &mut Network) -> Vec<PlannedFault> {
    let count = network.random(1..16);
    let mut start_ms = network.random(FAULT_PERIOD_MS);
    let next = |_| {
        let soon_ms = start_ms..FAULT_PERIOD_MS.end.min(start_ms + 400);
        let window_ms = if network.chance(70) { soon_ms } else { FAULT_PERIOD_MS };
        start_ms = network.random(window_ms);
        let duration_ms_max = if count == 1 { 100_000 } else { network.choose(&[300, 300, 2_000, 2_000, 12_000]) };
        PlannedFault { fault: choose(network), period_ms: start_ms..start_ms + network.random(1..duration_ms_max) }
    };
    (0..count).map(next).collect()
}

fn choose(network: &mut Network) -> Fault {
    let pool = network.choose(&[Pool::User, Pool::Channel]);
    let client = network.choose(&[0, 0, 1]);
    let log_states = [LogState::TimingOut, LogState::NoLeader, LogState::Stopped, LogState::DiskFull];
    match network.random(0..20) {
        0..3 => Fault::Crash(pool),
        3..6 => Fault::Failover(pool),
        6 => Fault::GatewayCrash(network.choose(&[0, 1])),
        7..10 => Fault::Stall,
        10 => Fault::ResetStreams,
        11..14 => Fault::Log(network.choose(&log_states)),
        14..16 => Fault::Mute(client),
        16 => Fault::RemoveMember(client),
        _ => Fault::Reconnect(client),
    }
}
