//! Items for gateways of other nodes whose links are full. They wait here, so that all other clients do not have to.
//!
//! Each gateway has its own queue. While the queue is not empty, new items for this gateway go to its end. So a client
//! gets everything in order, until its connection ends.
//!
//! Other clients have to wait only if the queues are full, or if a channel worker has sent 65,536 Delivers since the
//! oldest one that is not settled. Usually the clients of the slow node are disconnected before that.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use wk_link::Kind;
use wk_types::{ConnId, ProcessAddr};

use super::job_id::JobId;
use super::sessions::Conn;
use crate::limits::BACKLOG_BYTES_MAX;

/// Connection to which an item has not been sent yet.
#[derive(Debug, PartialEq, Eq)]
pub struct DeferredConn {
    pub conn: ConnId,
    /// User of the connection, if it has level master and its app runs. If the item does not reach the user, the
    /// backend may have to be told.
    pub master_uid: Option<Arc<str>>,
}

/// Item, with the connections to which it has not been sent yet.
#[derive(Debug, PartialEq, Eq)]
pub struct DeferredItem {
    pub job: JobId,
    pub kind: Kind,
    /// Copy of the body. The original is a slice of a large shared buffer, and would keep that whole buffer allocated.
    pub body: Bytes,
    /// Connections, all of one gateway.
    pub conns: Vec<DeferredConn>,
}

impl DeferredItem {
    fn size_bytes(&self) -> usize {
        self.body.len() + size_of::<Self>() + self.conns.len() * size_of::<DeferredConn>()
    }
}

/// Items that wait for link capacity.
#[derive(Debug, Default)]
pub struct Backlog {
    /// Gateways for which the current item has to wait.
    blocked: Vec<ProcessAddr>,
    /// Receivers of the current item at these gateways.
    deferred_conns: BTreeMap<ProcessAddr, Vec<DeferredConn>>,
    queues: BTreeMap<ProcessAddr, VecDeque<DeferredItem>>,
    bytes: usize,
}

impl Backlog {
    /// Takes the oldest item of a gateway that has capacity. All connections of the item get it now.
    pub fn pop_ready(&mut self, full: &[ProcessAddr]) -> Option<DeferredItem> {
        self.blocked.clear();
        let (&gateway, queue) = self.queues.iter_mut().find(|(gateway, _)| !full.contains(gateway))?;
        let deferred_item = queue.pop_front();
        if queue.is_empty() {
            self.queues.remove(&gateway);
        }
        self.bytes -= deferred_item.as_ref().map_or(0, DeferredItem::size_bytes);
        deferred_item
    }

    /// Sets the gateways for which the next new item has to wait: those whose links are full, and those that have older
    /// items in their queue.
    pub fn set_blocked(&mut self, full: Vec<ProcessAddr>) {
        self.blocked = full;
        self.blocked.extend(self.queues.keys());
    }

    /// Returns true when a connection has to wait for the current item. Then the connection is deferred.
    pub fn defer_if_blocked(&mut self, conn: &Conn) -> bool {
        let blocked = self.is_blocked(conn);
        if blocked {
            let master_uid = conn.is_active_master().then(|| Arc::clone(&conn.uid));
            self.deferred_conns.entry(conn.gateway.addr).or_default().push(DeferredConn { conn: conn.id, master_uid });
        }
        blocked
    }

    /// True when a connection would have to wait for the current item.
    pub fn is_blocked(&self, conn: &Conn) -> bool {
        self.blocked.contains(&conn.gateway.addr)
    }

    /// True when connections were deferred for the current item.
    pub fn has_deferred(&self) -> bool {
        !self.deferred_conns.is_empty()
    }

    /// Queues the current item for the deferred connections. Returns the number of gateways.
    pub fn enqueue(&mut self, job: JobId, kind: Kind, body: &[u8]) -> u32 {
        let mut queued = 0;
        if self.deferred_conns.is_empty() {
            return queued;
        }
        let body = Bytes::copy_from_slice(body);
        for (gateway, conns) in std::mem::take(&mut self.deferred_conns) {
            let deferred_item = DeferredItem { job, kind, body: body.clone(), conns };
            self.bytes += deferred_item.size_bytes();
            self.queues.entry(gateway).or_default().push_back(deferred_item);
            queued += 1;
        }
        queued
    }

    /// True when no more items fit. Then all clients wait for the slowest gateway, until it has capacity or its node is
    /// given up.
    pub fn is_full(&self) -> bool {
        self.bytes >= BACKLOG_BYTES_MAX.get()
    }

    /// Number of waiting items.
    pub fn item_count(&self) -> usize {
        self.queues.values().map(VecDeque::len).sum()
    }
}
