//! Tracks which gateways are running, and whether all of their sessions are known to this process.
//!
//! Used by the user and the push pool. A worker answers "unknown" until it has a complete snapshot from **every**
//! running gateway (`docs/internals/delivery.md` §5). The wait for a gateway of another node ends when the worker
//! reports it, and that node is marked as down.

use std::collections::BTreeMap;
use std::time::Duration;

use wk_rpc::{InstanceRow, RowState};
use wk_types::limits::{REMOTE_LINK_FAULT_AFTER, REMOTE_LINK_REPORT_INTERVAL};
use wk_types::{Daemon, Incarnation, ProcessAddr};

/// One run of a gateway.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GatewayIncarnation {
    /// Node and slot of the gateway.
    pub addr: ProcessAddr,
    /// Random id of this run.
    pub incarnation: Incarnation,
}

/// Sessions that are no longer valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionFilter {
    /// Sessions of this run.
    Incarnation(GatewayIncarnation),
    /// Sessions of every other run at the same address.
    OtherThan(GatewayIncarnation),
    /// All sessions of the address.
    Addr(ProcessAddr),
}

impl SessionFilter {
    /// True for a session of this run.
    pub fn matches(self, gateway: GatewayIncarnation) -> bool {
        match self {
            Self::Incarnation(stale) => stale == gateway,
            Self::OtherThan(new) => new.addr == gateway.addr && new != gateway,
            Self::Addr(addr) => addr == gateway.addr,
        }
    }
}

/// State of all gateways.
#[derive(Debug, Default)]
pub struct GatewayTracker {
    /// A node table was received.
    has_table: bool,
    live: BTreeMap<ProcessAddr, Incarnation>,
    snapshots: BTreeMap<ProcessAddr, SnapshotState>,
    /// Gateways of other nodes whose snapshots are missing.
    waits: BTreeMap<ProcessAddr, Wait>,
}

#[derive(Debug, Clone, Copy)]
struct Wait {
    since: Duration,
    report_at: Duration,
}

#[derive(Debug, Clone, Copy)]
struct SnapshotState {
    incarnation: Incarnation,
    complete: bool,
}

impl GatewayTracker {
    /// Applies a node table and returns the sessions that are no longer valid.
    pub fn apply_table(&mut self, table: &wk_rpc::Table) -> Vec<SessionFilter> {
        if table.epoch == 0 {
            return Vec::new();
        }
        let rows = table.rows_on_all_nodes(Daemon::Gateway).filter(|(_, row)| row.is_dialable());
        let live = rows
            .filter(|(addr, row)| self.needs_snapshot(*addr, row))
            .map(|(addr, row)| (addr, row.incarnation))
            .collect();
        self.set_live(live)
    }

    /// False for a gateway that has never been ready, and may never be. It has no clients, so nothing waits for its
    /// snapshot.
    fn needs_snapshot(&self, addr: ProcessAddr, row: &InstanceRow) -> bool {
        let is_starting = matches!(row.state, RowState::Spawning | RowState::Starting);
        // A restarted supervisor also reports "starting" for a running gateway that it has not reached yet. That
        // gateway may have clients.
        let may_have_clients = !self.has_table || self.live.get(&addr) == Some(&row.incarnation);
        !is_starting || may_have_clients
    }

    /// Sets the running gateways and returns the sessions that are no longer valid.
    pub fn set_live(&mut self, live: BTreeMap<ProcessAddr, Incarnation>) -> Vec<SessionFilter> {
        self.has_table = true;
        // Invalidate only the sessions of the run that has ended. Sessions of a newer run stay.
        let dead = self.live.iter().filter(|(addr, incarnation)| live.get(addr) != Some(incarnation));
        let stale: Vec<SessionFilter> = dead
            .map(|(addr, incarnation)| {
                SessionFilter::Incarnation(GatewayIncarnation { addr: *addr, incarnation: *incarnation })
            })
            .collect();
        // A gateway on another node sends its sessions again when that node returns, even in the same run.
        self.snapshots.retain(|addr, snapshot| {
            addr.is_local()
                || !stale.contains(&SessionFilter::Incarnation(GatewayIncarnation {
                    addr: *addr,
                    incarnation: snapshot.incarnation,
                }))
        });
        self.live = live;
        stale
    }

    /// Begins a snapshot. All earlier sessions of this gateway's address become invalid.
    pub fn begin_snapshot(&mut self, GatewayIncarnation { addr, incarnation }: GatewayIncarnation) -> SessionFilter {
        self.snapshots.insert(addr, SnapshotState { incarnation, complete: false });
        SessionFilter::Addr(addr)
    }

    /// Marks the snapshot of a gateway as complete.
    pub fn end_snapshot(&mut self, GatewayIncarnation { addr, incarnation }: GatewayIncarnation) {
        if let Some(snapshot) = self.snapshots.get_mut(&addr).filter(|s| s.incarnation == incarnation) {
            snapshot.complete = true;
        }
    }

    /// Records that a newer run of a gateway has opened a link. The sessions of its older runs become invalid.
    pub fn on_new_incarnation(&mut self, new: GatewayIncarnation) -> SessionFilter {
        self.snapshots.retain(|addr, snapshot| *addr != new.addr || snapshot.incarnation == new.incarnation);
        SessionFilter::OtherThan(new)
    }

    /// True when the sessions of this gateway are known.
    pub fn has_snapshot(&self, addr: ProcessAddr) -> bool {
        self.snapshots.get(&addr).is_some_and(|s| s.complete)
    }

    /// True when the sessions of every live gateway are known.
    pub fn has_all_snapshots(&self) -> bool {
        self.has_table && self.missing_snapshots().next().is_none()
    }

    fn missing_snapshots(&self) -> impl Iterator<Item = ProcessAddr> {
        let missing = self.live.iter().filter(|(addr, incarnation)| {
            !self.snapshots.get(addr).is_some_and(|s| s.complete && s.incarnation == **incarnation)
        });
        missing.map(|(addr, _)| *addr)
    }

    /// Returns the gateways of other nodes that have to be reported now, each with the time for which its snapshot has
    /// been missing. Call it regularly. `now`: monotonic time.
    pub fn overdue_gateways(&mut self, now: Duration) -> Vec<(ProcessAddr, Duration)> {
        let previous = std::mem::take(&mut self.waits);
        let missing: Vec<ProcessAddr> = self.missing_snapshots().filter(|addr| !addr.is_local()).collect();
        let mut overdue = Vec::new();
        for addr in missing {
            let new_wait = Wait { since: now, report_at: now + REMOTE_LINK_FAULT_AFTER };
            let mut wait = previous.get(&addr).copied().unwrap_or(new_wait);
            if wait.report_at <= now {
                wait.report_at = now + REMOTE_LINK_REPORT_INTERVAL;
                overdue.push((addr, now.saturating_sub(wait.since)));
            }
            self.waits.insert(addr, wait);
        }
        overdue
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::node::v1 as pb;

    use super::*;

    const ADDRS: [ProcessAddr; 2] = [ProcessAddr::local(0), ProcessAddr::local(1)];

    fn gateway_at(slot: usize, incarnation: u64) -> GatewayIncarnation {
        GatewayIncarnation { addr: ADDRS[slot], incarnation }
    }

    #[test]
    fn complete_only_with_snapshots_of_all_live_gateways() {
        let mut gateways = GatewayTracker::default();
        assert!(!gateways.has_all_snapshots());
        assert_eq!(gateways.set_live(BTreeMap::from([(ADDRS[0], 10), (ADDRS[1], 20)])), []);
        gateways.begin_snapshot(gateway_at(0, 10));
        gateways.end_snapshot(gateway_at(0, 10));
        assert!(gateways.has_snapshot(ADDRS[0]));
        assert!(!gateways.has_all_snapshots());
        gateways.begin_snapshot(gateway_at(1, 20));
        assert!(!gateways.has_all_snapshots());
        gateways.end_snapshot(gateway_at(1, 20));
        assert!(gateways.has_all_snapshots());
        // A new run at slot 1: the sessions of the old run are invalid.
        assert_eq!(
            gateways.set_live(BTreeMap::from([(ADDRS[0], 10), (ADDRS[1], 21)])),
            [SessionFilter::Incarnation(gateway_at(1, 20))]
        );
        assert!(!gateways.has_all_snapshots());
        gateways.begin_snapshot(gateway_at(1, 21));
        gateways.end_snapshot(gateway_at(1, 21));
        assert!(gateways.has_all_snapshots());
        assert_eq!(
            gateways.set_live(BTreeMap::from([(ADDRS[0], 10)])),
            [SessionFilter::Incarnation(gateway_at(1, 21))]
        );
        assert!(gateways.has_all_snapshots());
    }

    #[test]
    fn remote_gateway_needs_new_snapshot_after_node_returns() {
        let remote = GatewayIncarnation { addr: ProcessAddr::new(wk_types::NodeId(2), 0), incarnation: 20 };
        let both_live = BTreeMap::from([(ADDRS[0], 10), (remote.addr, 20)]);
        let mut gateways = GatewayTracker::default();
        gateways.set_live(both_live.clone());
        for gateway in [gateway_at(0, 10), remote] {
            gateways.begin_snapshot(gateway);
            gateways.end_snapshot(gateway);
        }
        assert_eq!(gateways.set_live(BTreeMap::from([(ADDRS[0], 10)])), [SessionFilter::Incarnation(remote)]);
        gateways.set_live(both_live);
        assert!(!gateways.has_snapshot(remote.addr));
        assert!(!gateways.has_all_snapshots());
        gateways.begin_snapshot(remote);
        gateways.end_snapshot(remote);
        assert!(gateways.has_all_snapshots());
    }

    #[test]
    fn remote_gateway_is_reported_once_a_second_after_five_seconds_without_its_snapshot() {
        let remote = GatewayIncarnation { addr: ProcessAddr::new(wk_types::NodeId(2), 0), incarnation: 20 };
        let ms = Duration::from_millis;
        let mut gateways = GatewayTracker::default();
        gateways.set_live(BTreeMap::from([(ADDRS[0], 10), (remote.addr, 19)]));
        assert_eq!(gateways.overdue_gateways(ms(1_000)), []);
        gateways.set_live(BTreeMap::from([(ADDRS[0], 10), (remote.addr, 20)]));
        gateways.begin_snapshot(remote);
        assert_eq!(gateways.overdue_gateways(ms(5_900)), []);
        assert_eq!(gateways.overdue_gateways(ms(6_000)), [(remote.addr, ms(5_000))], "a restart did not end the wait");
        assert_eq!(gateways.overdue_gateways(ms(6_900)), []);
        assert_eq!(gateways.overdue_gateways(ms(7_000)), [(remote.addr, ms(6_000))]);
        gateways.end_snapshot(remote);
        assert_eq!(gateways.overdue_gateways(ms(8_000)), []);
        gateways.begin_snapshot(remote);
        assert_eq!(gateways.overdue_gateways(ms(9_000)), [], "this is a new wait");
    }

    #[test]
    fn never_ready_gateway_needs_no_snapshot() {
        let mut gateways = GatewayTracker::default();
        let mut epoch = 0;
        let mut is_complete_after = |incarnation, state: RowState| {
            epoch += 1;
            let row = |slot, incarnation, state: RowState| pb::Instance {
                name: format!("gateway@{slot}"),
                incarnation,
                state: state.into(),
                link_socket: "s".into(),
                ..pb::Instance::default()
            };
            let instances = vec![row(0, 10, RowState::Ready), row(1, incarnation, state)];
            gateways.apply_table(&pb::Table { epoch, instances, ..pb::Table::default() }.into());
            if epoch == 1 {
                gateways.begin_snapshot(gateway_at(0, 10));
                gateways.end_snapshot(gateway_at(0, 10));
            }
            gateways.has_all_snapshots()
        };
        assert!(!is_complete_after(19, RowState::Starting), "a starting gateway may already have clients");
        for incarnation in 20..23 {
            for state in [RowState::Spawning, RowState::Starting, RowState::Backoff] {
                assert!(is_complete_after(incarnation, state), "{incarnation} {state:?}");
            }
        }
        assert!(is_complete_after(23, RowState::Starting));
        assert!(!is_complete_after(23, RowState::Ready));
        for state in [RowState::Degraded, RowState::Suspect, RowState::Draining, RowState::Stopping] {
            assert!(!is_complete_after(23, state), "it may have clients: {state:?}");
        }
        assert!(!is_complete_after(23, RowState::Starting), "its supervisor is new");
        assert!(is_complete_after(24, RowState::Starting));
    }

    #[test]
    fn snapshot_may_arrive_before_the_table() {
        let mut gateways = GatewayTracker::default();
        gateways.begin_snapshot(gateway_at(0, 10));
        gateways.end_snapshot(gateway_at(0, 10));
        gateways.set_live(BTreeMap::from([(ADDRS[0], 10)]));
        assert!(gateways.has_all_snapshots());
    }
}
