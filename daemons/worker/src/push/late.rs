//! Items for gateways of other nodes whose links are full. They wait here, so that all other clients do not have to.
//!
//! Each gateway has its own queue. While the queue is not empty, new items for this gateway go to its end. So a client gets everything in order,
//! until its connection ends.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use wk_link::Kind;
use wk_types::{ConnId, Place};

use super::cache::Conn;
use crate::limits::LATE_BYTES_MAX;

/// Connection to which an item has not been sent yet.
#[derive(Debug, PartialEq, Eq)]
pub struct Waiting {
    pub conn: ConnId,
    /// User of the connection, if it has level master and its app runs. If the item does not reach the user, the backend may have to be told.
    pub master: Option<Arc<str>>,
}

/// Item, with the connections to which it has not been sent yet.
#[derive(Debug, PartialEq, Eq)]
pub struct Item {
    /// Index of its job in `Push::jobs`.
    pub job: usize,
    pub kind: Kind,
    /// Copy of the body. The original is a slice of a large shared buffer, and would keep that whole buffer allocated.
    pub body: Bytes,
    /// Connections, all of one gateway.
    pub conns: Vec<Waiting>,
}

impl Item {
    fn bytes(&self) -> usize {
        self.body.len() + size_of::<Self>() + self.conns.len() * size_of::<Waiting>()
    }
}

/// Items that wait for room.
#[derive(Debug, Default)]
pub struct Late {
    /// Gateways for which the current item has to wait.
    closed: Vec<Place>,
    /// Receivers of the current item at these gateways.
    noted: BTreeMap<Place, Vec<Waiting>>,
    queues: BTreeMap<Place, VecDeque<Item>>,
    bytes: usize,
}

impl Late {
    /// Takes the oldest item of a gateway that has room. All connections of the item get it now.
    pub fn next(&mut self, full: &[Place]) -> Option<Item> {
        self.closed.clear();
        let queue = self.queues.iter_mut().find(|(place, _)| !full.contains(place))?;
        let (place, item) = (*queue.0, queue.1.pop_front());
        if queue.1.is_empty() {
            self.queues.remove(&place);
        }
        self.bytes -= item.as_ref().map_or(0, Item::bytes);
        item
    }

    /// Sets the gateways for which the next new item has to wait: those without room, and those that have older items in their queue.
    pub fn close(&mut self, full: Vec<Place>) {
        self.closed = full;
        self.closed.extend(self.queues.keys());
    }

    /// Returns true when a connection has to wait for the current item. Then the connection is noted.
    pub fn notes(&mut self, conn: &Conn) -> bool {
        let waits = self.holds(conn);
        if waits {
            let master = conn.is_master().then(|| Arc::clone(&conn.uid));
            self.noted.entry(conn.gateway.place).or_default().push(Waiting { conn: conn.id, master });
        }
        waits
    }

    /// True when a connection would have to wait for the current item.
    pub fn holds(&self, conn: &Conn) -> bool {
        self.closed.contains(&conn.gateway.place)
    }

    /// True when connections were noted for the current item.
    pub fn has_noted(&self) -> bool {
        !self.noted.is_empty()
    }

    /// Queues the current item for the noted connections. Returns the number of gateways.
    pub fn keep(&mut self, job: usize, kind: Kind, body: &[u8]) -> u32 {
        let mut kept = 0;
        if self.noted.is_empty() {
            return kept;
        }
        let body = Bytes::copy_from_slice(body);
        for (place, conns) in std::mem::take(&mut self.noted) {
            let item = Item { job, kind, body: body.clone(), conns };
            self.bytes += item.bytes();
            self.queues.entry(place).or_default().push_back(item);
            kept += 1;
        }
        kept
    }

    /// True when no more items fit. Then all clients wait for the slowest gateway, until it has room or its node is given up.
    pub fn is_full(&self) -> bool {
        self.bytes >= LATE_BYTES_MAX
    }

    /// Number of waiting items.
    pub fn count(&self) -> usize {
        self.queues.values().map(VecDeque::len).sum()
    }
}
