//! Senders on other nodes. A sender is accepted only while the node table lists its current incarnation.
//!
//! When a sender leaves the table, its items and connections are dropped. When it returns, it sends its preamble again.
//! A sender that connects before it is in the table is refused and retries, because responses to its items could not be
//! routed yet.

use wk_rpc::{NodeTableWatch, Table};
use wk_types::{Daemon, Incarnation, ProcessAddr};

use super::LinkServer;

/// True for a sender of this node, and for one of another node that the table lists.
pub fn is_current_sender(table: &Table, addr: ProcessAddr, daemon: Daemon, incarnation: Incarnation) -> bool {
    addr.is_local() || table.row(daemon, addr).is_some_and(|row| row.incarnation == incarnation)
}

impl LinkServer {
    /// Follows the node table until the server closes.
    pub fn follow_table(&self, mut table: NodeTableWatch) {
        self.inner.table.get_or_init(|| table.clone());
        let server = self.clone();
        // The task ends with `closing`.
        tokio::spawn(async move {
            while let Some(table) = server.inner.closing.run_until_cancelled(table.changed()).await {
                server.remove_unlisted_peers(&table);
                server.expedite_acks();
            }
        });
    }

    /// True when a sender may connect. A server without a node table accepts all.
    pub(super) fn can_connect(&self, addr: ProcessAddr, daemon: Daemon, incarnation: Incarnation) -> bool {
        self.inner.table.get().is_none_or(|table| is_current_sender(&table.get(), addr, daemon, incarnation))
    }
}
