//! Receives items (messages on a link) from workers, and sends the current sessions to a worker that has just started.

use std::sync::Arc;

use bytes::Bytes;
use wk_link::{Delivery, Handler, Kind, Peer, PeerEvent, Preamble};
use wk_rpc::Table;
use wk_rpc::table::RowState;
use wk_types::{Bucket, Daemon, Pool, ProcessAddr};

use crate::hubs::Hubs;

/// Sends a new worker the sessions of the buckets that it owns, before any other item.
pub struct SessionSnapshot {
    /// Hubs, which have the sessions.
    pub hubs: Arc<Hubs>,
    /// Pool of the worker.
    pub pool: Pool,
    /// Node table, which says which buckets the worker owns.
    pub table: wk_rpc::NodeTableWatch,
}

impl std::fmt::Debug for SessionSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SessionSnapshot").field("pool", &self.pool).finish_non_exhaustive()
    }
}

impl Preamble for SessionSnapshot {
    fn items(&self, worker: ProcessAddr) -> Vec<(Kind, Bucket, Bytes)> {
        let table = self.table.get();
        let pool = Daemon::Worker(self.pool);
        // The sessions of a migrating bucket do not change during the move, so the next owner also gets them.
        self.hubs.session_snapshot(self.pool, &|bucket| {
            table.epoch == 0 || table.owner(pool, bucket) == Some(worker) || is_next_owner(&table, pool, bucket, worker)
        })
    }

    fn items_for_move(&self, worker: ProcessAddr) -> Vec<(Kind, Bucket, Bytes)> {
        let table = self.table.get();
        let pool = Daemon::Worker(self.pool);
        self.hubs.session_items(self.pool, &|bucket| is_next_owner(&table, pool, bucket, worker))
    }
}

/// True when the bucket is in the last step of a move to `worker`.
fn is_next_owner(table: &Table, pool: Daemon, bucket: Bucket, worker: ProcessAddr) -> bool {
    table.is_bucket_draining(pool, bucket) && table.next_owner(pool, bucket) == Some(worker)
}

/// Receives the items of workers.
pub struct Downlink {
    /// Passes the items on to the reactors.
    pub hubs: Arc<Hubs>,
}

impl std::fmt::Debug for Downlink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Downlink").finish_non_exhaustive()
    }
}

impl Handler for Downlink {
    fn deliver(&self, peer: &Peer, items: Vec<Delivery>) {
        let settle = |item: Delivery| {
            // Settle (acknowledge) the item at once. If this gateway crashes, its sockets are closed, so a replay of
            // the item would be useless.
            peer.settle(item.position);
            (item.kind, item.body)
        };
        self.hubs.deliver(wk_os::clock::monotonic_ms(), peer.addr(), items.into_iter().map(settle));
    }

    /// Only push workers are slowed down. Other workers send small responses, and their number is limited by the
    /// unanswered SENDs.
    fn has_capacity(&self, peer: &Peer) -> bool {
        peer.instance().daemon != Daemon::Worker(Pool::Push) || self.hubs.has_capacity()
    }

    fn on_peer_event(&self, peer: &Peer, event: PeerEvent) {
        tracing::debug!(peer = peer.name(), incarnation = peer.incarnation(), ?event, "worker link");
    }
}

/// True when a CONNECT of a user in this bucket can be answered soon. That needs two workers: the user worker accepts
/// or refuses the login, and the push worker must receive the session before the CONNACK is sent.
pub fn can_serve_logins(table: &Table, bucket: Bucket) -> bool {
    [Pool::User, Pool::Push].into_iter().all(|pool| {
        let row = table.owner(Daemon::Worker(pool), bucket).and_then(|owner| table.row(Daemon::Worker(pool), owner));
        // A worker in the state `Suspect` counts as unavailable, because it does not answer.
        row.is_some_and(|row| matches!(row.state, RowState::Ready | RowState::Degraded | RowState::Draining))
    })
}

#[cfg(test)]
mod tests {
    use wk_proto::node::v1::{self as pb, State};

    use super::*;

    fn table(user: State, push: State) -> Table {
        let workers = [(Daemon::Worker(Pool::User), user), (Daemon::Worker(Pool::Push), push)];
        let to_instance = |(daemon, state): &(Daemon, State)| pb::Instance {
            name: wk_types::InstanceName { daemon: *daemon, slot: 0 }.to_string(),
            state: (*state).into(),
            ..pb::Instance::default()
        };
        let pool = |(daemon, _): &(Daemon, State)| pb::PoolSlots {
            daemon: daemon.to_string(),
            slots: vec![0],
            ..Default::default()
        };
        let instances = workers.iter().map(to_instance).collect();
        let pools = workers.iter().map(pool).collect();
        Table::from(pb::Table { epoch: 1, node_id: 1, instances, pools, ..pb::Table::default() })
    }

    #[test]
    fn login_needs_both_user_and_push_worker() {
        let can_serve = |user, push| can_serve_logins(&table(user, push), Bucket::for_key("ann"));
        assert!(can_serve(State::Ready, State::Ready));
        assert!(can_serve(State::Degraded, State::Draining));
        for unavailable in [State::Backoff, State::Starting, State::Suspect, State::Exited] {
            assert!(!can_serve(unavailable, State::Ready), "user worker {unavailable:?}");
            assert!(!can_serve(State::Ready, unavailable), "push worker {unavailable:?}");
        }
        assert!(!can_serve_logins(&Table::default(), Bucket::for_key("ann")));
    }
}
