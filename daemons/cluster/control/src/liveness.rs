//! Decides from the state messages of another node whether it is alive.

use std::time::Duration;

use wk_cluster_peer::PeerStatus;
use wk_cluster_peer::tracker::silence_timeout;

/// Whether a node is lost. A node that has never sent a message counts as silent for `uptime`, the uptime of this
/// process.
pub fn is_lost(peer: &PeerStatus, lease: Duration, uptime: Duration) -> bool {
    let absence = peer.last_state.as_ref().map_or(0, |state| state.back_within_ms);
    !peer.is_connecting(uptime)
        && peer.silence.unwrap_or(uptime) > silence_timeout(lease, Duration::from_millis(absence))
}

/// Whether the cluster daemon of a node has restarted, and needs longer to become ready than a failover would take.
pub(crate) fn is_restart_overdue(peer: &PeerStatus, lease: Duration) -> bool {
    peer.restart.is_some_and(|(since, absence)| since > silence_timeout(lease, absence))
}

/// Time that a group waits for a leader whose node is alive. `None`: the node is silent, so [`is_lost`] decides.
pub(crate) fn leader_timeout(peer: &PeerStatus, lease: Duration) -> Option<Duration> {
    let is_alive = peer.silence.is_some_and(|silence| silence < silence_timeout(lease, Duration::ZERO));
    is_alive.then(|| peer.cpu_allowance + if is_restart_overdue(peer, lease) { lease } else { 4 * lease })
}

/// Whether a whole node is stopping.
pub fn is_stopping(peer: &PeerStatus) -> bool {
    peer.last_state.as_ref().and_then(|state| state.table.as_ref()).is_some_and(|table| table.quiescing)
}

#[cfg(test)]
mod tests {
    use wk_proto::peer::v1 as pb;

    use super::*;

    const LEASE: Duration = Duration::from_millis(1_250);

    #[test]
    fn silent_node_is_lost_after_timeout_or_announced_absence() {
        let status = |silent_ms, back_within_ms| PeerStatus {
            last_state: Some(pb::State { back_within_ms, ..pb::State::default() }.into()),
            silence: Some(Duration::from_millis(silent_ms)),
            ..PeerStatus::default()
        };
        let lost = |status: &PeerStatus| is_lost(status, LEASE, Duration::from_secs(1));
        assert!(!lost(&status(1_900, 0)));
        assert!(lost(&status(2_100, 0)));
        assert!(!lost(&status(14_000, 15_000)));
        assert!(lost(&status(15_001, 15_000)));
        assert!(!lost(&PeerStatus::default()), "the node may still be starting, like this one");
        assert!(is_lost(&PeerStatus::default(), LEASE, Duration::from_secs(3)));
        let connected = PeerStatus { is_connected: true, ..PeerStatus::default() };
        assert!(
            !is_lost(&connected, LEASE, Duration::from_secs(4)),
            "it is alive, and has yet to connect to this restarted node"
        );
        assert!(is_lost(&connected, LEASE, Duration::from_secs(6)));
        assert!(lost(&PeerStatus { is_connected: true, ..status(2_100, 0) }));
    }

    #[test]
    fn restart_is_overdue_after_the_silence_timeout() {
        let is_overdue = |restart: Option<(u64, u64)>| {
            let restart = restart
                .map(|(since_ms, absence_ms)| (Duration::from_millis(since_ms), Duration::from_millis(absence_ms)));
            is_restart_overdue(&PeerStatus { silence: Some(Duration::ZERO), restart, ..PeerStatus::default() }, LEASE)
        };
        assert!(!is_overdue(None));
        assert!(!is_overdue(Some((1_900, 0))));
        assert!(is_overdue(Some((2_100, 0))));
        assert!(!is_overdue(Some((14_000, 15_000))), "a restart that was announced");
        assert!(is_overdue(Some((15_001, 15_000))), "a restart that was announced");
    }

    #[test]
    fn leader_timeout_shrinks_when_restart_is_overdue() {
        let limit = |silent_ms, restarted_ms: Option<u64>| {
            let restart = restarted_ms.map(|since_ms| (Duration::from_millis(since_ms), Duration::ZERO));
            leader_timeout(
                &PeerStatus { silence: Some(Duration::from_millis(silent_ms)), restart, ..PeerStatus::default() },
                LEASE,
            )
        };
        assert_eq!(limit(0, None), Some(4 * LEASE), "a busy leader is not replaced");
        assert_eq!(limit(0, Some(1_900)), Some(4 * LEASE), "it may still win the election");
        assert_eq!(limit(0, Some(2_100)), Some(LEASE));
        assert_eq!(limit(2_100, Some(2_100)), None);
    }
}
