//! Senders on other nodes. A sender is accepted only while the node table lists its current incarnation.
//!
//! When a sender leaves the table, its items and connections are dropped. When it returns, it sends its preamble again.
//! A sender that connects before it is in the table is refused and retries, because answers to its items could not be routed yet.

use wk_rpc::{Table, TableWatch};
use wk_types::{Daemon, Incarnation, Place};

use super::LinkServer;

pub(crate) fn counts(table: &Table, place: Place, daemon: Daemon, life: Incarnation) -> bool {
    place.is_here() || table.row(daemon, place).is_some_and(|row| row.incarnation == life)
}

impl LinkServer {
    /// Follows the node table until the server closes.
    pub fn follow(&self, mut table: TableWatch) {
        self.inner.table.get_or_init(|| table.clone());
        let server = self.clone();
        // The task ends with `closing`.
        tokio::spawn(async move {
            while let Some(table) = server.inner.closing.run_until_cancelled(table.changed()).await {
                server.keep(&table);
            }
        });
    }

    /// True when a sender may connect. A server without a node table accepts all.
    pub(super) fn is_up(&self, place: Place, daemon: Daemon, life: Incarnation) -> bool {
        self.inner.table.get().is_none_or(|table| counts(&table.get(), place, daemon, life))
    }
}
