//! Tracks which gateways are running, and whether all of their sessions are known to this process.
//!
//! Used by the user and the push pool. A worker answers "unknown" until it has a complete snapshot from **every** running gateway
//! (`docs/links-and-moves.md` §5).

use std::collections::BTreeMap;

use wk_rpc::{Row, RowState};
use wk_types::{Daemon, Incarnation, Place};

/// One run of a gateway.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Life {
    /// Node and slot of the gateway.
    pub place: Place,
    /// Random id of this run.
    pub incarnation: Incarnation,
}

/// Sessions that are no longer valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Void {
    /// Sessions of this run.
    Life(Life),
    /// Sessions of every other run at the same place.
    OtherThan(Life),
    /// All sessions of the place.
    Place(Place),
}

impl Void {
    /// True for a session of this run.
    pub fn hits(self, life: Life) -> bool {
        match self {
            Self::Life(void) => void == life,
            Self::OtherThan(new) => new.place == life.place && new != life,
            Self::Place(place) => place == life.place,
        }
    }
}

/// State of all gateways.
#[derive(Debug, Default)]
pub struct Gateways {
    /// A node table was received.
    known: bool,
    live: BTreeMap<Place, Incarnation>,
    snapshots: BTreeMap<Place, Snapshot>,
}

#[derive(Debug, Clone, Copy)]
struct Snapshot {
    incarnation: Incarnation,
    complete: bool,
}

impl Gateways {
    /// Applies a node table and returns the sessions that are no longer valid.
    pub fn table(&mut self, table: &wk_rpc::Table) -> Vec<Void> {
        if table.epoch == 0 {
            return Vec::new();
        }
        let rows = table.everywhere(Daemon::Gateway).filter(|(_, row)| row.dialable());
        let live = rows.filter(|(place, row)| self.has_begun(*place, row)).map(|(place, row)| (place, row.incarnation)).collect();
        self.set_live(live)
    }

    /// False for a gateway that has never been ready, and may never be. It has no clients, so nothing waits for its snapshot.
    fn has_begun(&self, place: Place, row: &Row) -> bool {
        let starts = matches!(row.state, RowState::Spawning | RowState::Starting);
        // A restarted supervisor also reports "starting" for a running gateway that it has not reached yet. That gateway may have clients.
        let may_have_clients = !self.known || self.live.get(&place) == Some(&row.incarnation);
        !starts || may_have_clients
    }

    /// Sets the running gateways and returns the sessions that are no longer valid.
    pub fn set_live(&mut self, live: BTreeMap<Place, Incarnation>) -> Vec<Void> {
        self.known = true;
        // Invalidate only the sessions of the run that has ended. Sessions of a newer run stay.
        let dead = self.live.iter().filter(|(place, incarnation)| live.get(place) != Some(incarnation));
        let void: Vec<Void> = dead.map(|(place, incarnation)| Void::Life(Life { place: *place, incarnation: *incarnation })).collect();
        // A gateway on another node sends its sessions again when that node returns, even in the same run.
        self.snapshots.retain(|place, snapshot| {
            place.is_here() || !void.contains(&Void::Life(Life { place: *place, incarnation: snapshot.incarnation }))
        });
        self.live = live;
        void
    }

    /// Begins a snapshot. All earlier sessions of this gateway's place become invalid.
    pub fn begin(&mut self, Life { place, incarnation }: Life) -> Void {
        self.snapshots.insert(place, Snapshot { incarnation, complete: false });
        Void::Place(place)
    }

    /// Marks the snapshot of a gateway as complete.
    pub fn end(&mut self, Life { place, incarnation }: Life) {
        if let Some(snapshot) = self.snapshots.get_mut(&place).filter(|s| s.incarnation == incarnation) {
            snapshot.complete = true;
        }
    }

    /// Records that a newer run of a gateway has opened a link. The sessions of its older runs become invalid.
    pub fn met(&mut self, new: Life) -> Void {
        self.snapshots.retain(|place, snapshot| *place != new.place || snapshot.incarnation == new.incarnation);
        Void::OtherThan(new)
    }

    /// True when the sessions of this gateway are known.
    pub fn knows(&self, place: Place) -> bool {
        self.snapshots.get(&place).is_some_and(|s| s.complete)
    }

    /// True when the sessions of every live gateway are known.
    pub fn complete(&self) -> bool {
        self.known
            && self
                .live
                .iter()
                .all(|(place, incarnation)| self.snapshots.get(place).is_some_and(|s| s.complete && s.incarnation == *incarnation))
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::node::v1 as pb;

    use super::*;

    const GATE: [Place; 2] = [Place::here(0), Place::here(1)];

    fn life(slot: usize, incarnation: u64) -> Life {
        Life { place: GATE[slot], incarnation }
    }

    #[test]
    fn complete_only_with_every_live_gateway() {
        let mut g = Gateways::default();
        assert!(!g.complete());
        assert_eq!(g.set_live(BTreeMap::from([(GATE[0], 10), (GATE[1], 20)])), []);
        g.begin(life(0, 10));
        g.end(life(0, 10));
        assert!(g.knows(GATE[0]) && !g.complete());
        g.begin(life(1, 20));
        assert!(!g.complete());
        g.end(life(1, 20));
        assert!(g.complete());
        // A new run at slot 1: the sessions of the old run are invalid.
        assert_eq!(g.set_live(BTreeMap::from([(GATE[0], 10), (GATE[1], 21)])), [Void::Life(life(1, 20))]);
        assert!(!g.complete());
        g.begin(life(1, 21));
        g.end(life(1, 21));
        assert!(g.complete());
        assert_eq!(g.set_live(BTreeMap::from([(GATE[0], 10)])), [Void::Life(life(1, 21))]);
        assert!(g.complete());
    }

    #[test]
    fn a_gateway_whose_node_was_away_tells_its_sessions_again() {
        let far = Life { place: Place::new(wk_types::NodeId(2), 0), incarnation: 20 };
        let with = BTreeMap::from([(GATE[0], 10), (far.place, 20)]);
        let mut g = Gateways::default();
        g.set_live(with.clone());
        for gateway in [life(0, 10), far] {
            g.begin(gateway);
            g.end(gateway);
        }
        assert_eq!(g.set_live(BTreeMap::from([(GATE[0], 10)])), [Void::Life(far)]);
        g.set_live(with);
        assert!(!g.knows(far.place) && !g.complete());
        g.begin(far);
        g.end(far);
        assert!(g.complete());
    }

    #[test]
    fn nobody_waits_for_a_gateway_that_has_never_been_ready() {
        let mut g = Gateways::default();
        let mut epoch = 0;
        let mut table = |incarnation, state: RowState| {
            epoch += 1;
            let row = |slot, incarnation, state: RowState| pb::Instance {
                name: format!("gateway@{slot}"),
                incarnation,
                state: state.into(),
                link_socket: "s".into(),
                ..pb::Instance::default()
            };
            let instances = vec![row(0, 10, RowState::Ready), row(1, incarnation, state)];
            g.table(&pb::Table { epoch, instances, ..pb::Table::default() }.into());
            if epoch == 1 {
                g.begin(life(0, 10));
                g.end(life(0, 10));
            }
            g.complete()
        };
        assert!(!table(19, RowState::Starting), "who has just begun does not know whether it is new");
        for incarnation in 20..23 {
            for state in [RowState::Spawning, RowState::Starting, RowState::Backoff] {
                assert!(table(incarnation, state), "{incarnation} {state:?}");
            }
        }
        assert!(table(23, RowState::Starting) && !table(23, RowState::Ready));
        for state in [RowState::Degraded, RowState::Suspect, RowState::Draining, RowState::Stopping] {
            assert!(!table(23, state), "it may have clients: {state:?}");
        }
        assert!(!table(23, RowState::Starting), "its supervisor is new");
        assert!(table(24, RowState::Starting));
    }

    #[test]
    fn a_snapshot_may_come_before_the_table() {
        let mut g = Gateways::default();
        g.begin(life(0, 10));
        g.end(life(0, 10));
        g.set_live(BTreeMap::from([(GATE[0], 10)]));
        assert!(g.complete());
    }
}
