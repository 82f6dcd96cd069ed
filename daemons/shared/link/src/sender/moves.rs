//! Updates of the routes when the node table changes: new owners of buckets, and the steps of a move (`docs/links-and-moves.md` §8).
//!
//! An owner that leaves the table will not return: its slot was removed, or its node is down. Its unfinished items go to the next owners, before
//! newer ones.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use wk_rpc::Table;

use super::{Routing, Shared};
use crate::ring::{Keep, Outgoing, Then};

impl Shared {
    /// Applies the owners of the current table. Also connects to processes that do not own buckets yet, because they need their preamble first.
    pub(super) fn apply_table(self: &Arc<Self>) -> Arc<Table> {
        let table = self.table.get();
        let target = self.config.target;
        for place in self.config.reach(&table) {
            self.link(place);
        }
        let mut routing = self.routing.write();
        self.moving.store(table.is_moving(target), Ordering::Relaxed);
        self.among.store(table.among().0, Ordering::Relaxed);
        let Routing { routes, links } = &mut *routing;
        let mut lost = Vec::new();
        for link in links.values() {
            let (gone, mut ring) = (self.is_gone(&table, link.place), link.ring.lock());
            link.gone.store(gone, Ordering::Relaxed);
            if gone {
                lost.extend(link.lost(routes.inherit(&mut ring)));
            }
        }
        for (owner, (item, then, seen)) in routes.take(&table, target) {
            if let Some(link) = links.get(&owner) {
                link.push_routed(item, then, seen);
            }
        }
        self.set_known(&routing);
        drop(routing);
        self.tell_lost(lost);
        table
    }

    /// True when no items of the moving buckets are in flight.
    fn has_let_go(&self) -> bool {
        let routing = self.routing.read();
        let held = routing.routes.held();
        held.is_empty() || !routing.links.values().any(|link| link.ring.lock().owes(held))
    }

    /// Sends the next owners the items that they need before they own a bucket.
    fn tell_next_owners(&self, table: &Table) {
        let Some(preamble) = &self.hooks.preamble else { return };
        for next in table.next_owners(self.config.target) {
            let items = preamble.moving(next);
            if let Some(link) = self.routing.read().links.get(&next) {
                for (kind, bucket, body) in items {
                    link.push(Outgoing { bucket, kind, body, keep: Keep::UntilReceived }, Then::Silence);
                }
            }
        }
    }

    pub(super) fn tell_freed(&self) {
        if self.moving.load(Ordering::Relaxed) {
            self.freed.notify_one();
        }
    }
}

/// Applies new tables and acknowledges their epochs. During a move, the acknowledgement waits until no items of the moving buckets are in flight.
pub(super) async fn follow_table(shared: Arc<Shared>) {
    let mut watch = shared.table.clone();
    let part = shared.table.part();
    let mut told = 0;
    loop {
        // A later table starts the next round of this loop.
        let table = shared.apply_table();
        if table.held(shared.config.target) && told < table.epoch {
            told = table.epoch;
            shared.tell_next_owners(&table);
        }
        let mut met = false;
        loop {
            if !met && shared.has_let_go() {
                met = true;
                part.ack_epoch(table.epoch);
            }
            tokio::select! {
                _ = watch.changed() => break,
                () = shared.freed.notified() => {}
                () = shared.stop.cancelled() => return,
            }
        }
    }
}
