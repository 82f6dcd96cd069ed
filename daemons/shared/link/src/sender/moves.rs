//! Updates of the routes when the node table changes: new owners of buckets, and the steps of a move
//! (`docs/internals/delivery.md` §8).
//!
//! An owner that leaves the table will not return: its slot was removed, or its node is down. Its unfinished items go
//! to the next owners, before newer ones.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use wk_rpc::Table;

use super::{Routing, Shared};
use crate::outbox::{Completion, Outgoing, RetainUntil};

impl Shared {
    /// Applies the owners of the current table. Also connects to processes that do not own buckets yet, because they
    /// need their preamble first.
    pub(super) fn apply_table(self: &Arc<Self>) -> Arc<Table> {
        let table = self.table.get();
        let target = self.config.target;
        for addr in self.config.reachable_addrs(&table) {
            self.get_or_open_link(addr);
        }
        let mut routing = self.routing.write();
        self.buckets_moving.store(table.is_moving(target), Ordering::Relaxed);
        self.cluster_node_id.store(table.cluster_node_id().0, Ordering::Relaxed);
        let Routing { routes, links } = &mut *routing;
        let mut lost = Vec::new();
        for link in links.values() {
            let gone = self.is_gone(&table, link.addr);
            let mut outbox = link.outbox.lock();
            link.is_receiver_gone.store(gone, Ordering::Relaxed);
            if gone {
                lost.extend(link.with_addr(routes.reclaim_from(&mut outbox)));
            }
        }
        for (owner, (item, completion, attempt)) in routes.apply_table(&table, target) {
            if let Some(link) = links.get(&owner) {
                link.push_routed(item, completion, attempt);
            }
        }
        self.update_common_kinds(&routing);
        drop(routing);
        self.notify_lost(lost);
        table
    }

    /// True when no items of the moving buckets are in flight.
    fn can_ack_epoch(&self) -> bool {
        let routing = self.routing.read();
        let migrating = routing.routes.migrating();
        migrating.is_empty() || !routing.links.values().any(|link| link.outbox.lock().has_pending_in(migrating))
    }

    /// Sends the next owners the items that they need before they own a bucket.
    fn send_move_preambles(&self, table: &Table) {
        let Some(preamble) = &self.hooks.preamble else { return };
        for next in table.next_owners(self.config.target) {
            let items = preamble.items_for_move(next);
            if let Some(link) = self.routing.read().links.get(&next) {
                for (kind, bucket, body) in items {
                    link.push(Outgoing { bucket, kind, body, retain_until: RetainUntil::Received }, Completion::Ignore);
                }
            }
        }
    }

    pub(super) fn notify_item_done(&self) {
        if self.buckets_moving.load(Ordering::Relaxed) {
            self.item_done.notify_one();
        }
    }
}

/// Applies new tables and acknowledges their epochs. During a move, the acknowledgement waits until no items of the
/// moving buckets are in flight.
pub(super) async fn follow_table(shared: Arc<Shared>) {
    let mut watch = shared.table.clone();
    let epoch_acker = shared.table.epoch_acker();
    let mut preamble_epoch = 0;
    loop {
        // A later table starts the next round of this loop.
        let table = shared.apply_table();
        if table.is_pool_draining(shared.config.target) && preamble_epoch < table.epoch {
            preamble_epoch = table.epoch;
            shared.send_move_preambles(&table);
        }
        let mut is_acked = false;
        loop {
            if !is_acked && shared.can_ack_epoch() {
                is_acked = true;
                epoch_acker.ack_epoch(table.epoch);
            }
            tokio::select! {
                _ = watch.changed() => break,
                () = shared.item_done.notified() => {}
                () = shared.stop.cancelled() => return,
            }
        }
    }
}
