//! Routes each item from a worker to the reactor that must get it.
//!
//! Most items begin with a connection id, from which the reactor can be computed. A SENDACK has only a message id. So a
//! table of fixed size maps the id of each SEND to the reactor that received it. A later SEND can overwrite an entry.
//! The SENDACK of the overwritten SEND then goes to all hubs.

use std::sync::atomic::{AtomicU64, Ordering};

use wk_link::Kind;
use wk_types::{ConnId, Incarnation, MessageId};

/// Number of SENDs that the table can remember.
const SEND_TABLE_LEN: usize = 1 << SEND_TABLE_BITS;
const SEND_TABLE_BITS: u32 = 16;

/// Returns the counter part of the connection id for a reactor's nth connection. The counter modulo the number of
/// reactors is the index of the reactor, so two reactors never create the same counter.
pub fn conn_counter(incarnation: Incarnation, nth: u64, reactor: u16, reactor_count: u16) -> u64 {
    let reactor_count = u64::from(reactor_count.max(1));
    // Start in the lower half of the range, so that the counter never wraps. After a wrap, the modulo could give the
    // wrong reactor.
    let first = (incarnation & (ConnId::COUNTER_MAX / 2)).next_multiple_of(reactor_count);
    first + nth * reactor_count + u64::from(reactor)
}

/// Returns the reactor of a connection. Connections that were taken over from an earlier gateway program are assigned
/// by the same rule, even if that program had another number of reactors.
pub fn reactor_for_conn(conn: ConnId, reactor_count: usize) -> usize {
    usize::try_from(conn.counter() % reactor_count.max(1) as u64).unwrap_or(0)
}

/// Maps connections and SENDs to their reactors. Shared by all threads, without a lock.
pub struct ReactorRouter {
    reactor_count: usize,
    /// The high bits of an entry are the second value from [`hash_id`], which identifies the message. The low bits are
    /// the index of the reactor plus 1.
    send_table: Box<[AtomicU64]>,
}

impl std::fmt::Debug for ReactorRouter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReactorRouter").field("reactor_count", &self.reactor_count).finish_non_exhaustive()
    }
}

impl ReactorRouter {
    /// Creates a router for this number of reactors.
    #[must_use]
    pub fn new(reactor_count: usize) -> Self {
        // With one reactor there is nothing to find.
        let table_len = if reactor_count > 1 { SEND_TABLE_LEN } else { 0 };
        Self {
            reactor_count: reactor_count.max(1),
            send_table: std::iter::repeat_with(AtomicU64::default).take(table_len).collect(),
        }
    }

    /// The reactor of a connection.
    pub fn route_conn(&self, conn: ConnId) -> usize {
        reactor_for_conn(conn, self.reactor_count)
    }

    /// Returns the reactor for an item; `None`: it is unknown.
    pub fn route_item(&self, kind: Kind, body: &[u8]) -> Option<usize> {
        // If the body is too short for an id, use 0. The hub that gets the item then reports it as unreadable.
        let id = body.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        match kind {
            Kind::Sendack => self.route_send(id.cast_signed()),
            _ => Some(self.route_conn(ConnId(id))),
        }
    }

    /// Records the reactor that is about to pass a SEND to a worker.
    pub fn record_send(&self, id: MessageId, reactor: usize) {
        let (index, fingerprint) = hash_id(id);
        if let Some(entry) = self.send_table.get(index) {
            // `Relaxed` is enough: the SEND and its response pass through the locks of the links, so this store happens
            // before the load.
            entry.store(fingerprint | (reactor as u64 + 1), Ordering::Relaxed);
        }
    }

    /// Returns the reactor that has passed this SEND to a worker; `None`: it is unknown.
    pub fn route_send(&self, id: MessageId) -> Option<usize> {
        if self.reactor_count == 1 {
            return Some(0);
        }
        let (index, fingerprint) = hash_id(id);
        let reactor = self.send_table.get(index)?.load(Ordering::Relaxed).checked_sub(fingerprint)?;
        usize::try_from(reactor.checked_sub(1)?).ok().filter(|reactor| *reactor < self.reactor_count)
    }
}

/// Hashes an id. Returns the top bits of the hash as an index into the table, and the remaining bits shifted to the
/// top. The two values together identify the id, because the hash is reversible.
fn hash_id(id: MessageId) -> (usize, u64) {
    let id = id.cast_unsigned();
    // Spread consecutive ids over the table, whichever part of the id has changed.
    let mixed = (id ^ id >> 12).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (usize::try_from(mixed >> (64 - SEND_TABLE_BITS)).unwrap_or(0), mixed << SEND_TABLE_BITS)
}

#[cfg(test)]
mod tests {
    use wk_types::NodeId;
    use wk_types::message_ids::first_id;

    use super::*;

    #[test]
    fn conn_counters_are_unique_and_encode_their_reactor() {
        for incarnation in [0, 5, u64::MAX, (1 << 60) | (ConnId::COUNTER_MAX / 2)] {
            for reactor_count in 1..5 {
                let mut seen = std::collections::HashSet::new();
                for (nth, reactor) in (0..9).flat_map(|nth| (0..reactor_count).map(move |reactor| (nth, reactor))) {
                    let conn = ConnId::new(NodeId(7), 1, conn_counter(incarnation, nth, reactor, reactor_count));
                    assert!(seen.insert(conn), "{incarnation}, {reactor_count}");
                    assert!(
                        reactor_for_conn(conn, reactor_count.into()) == usize::from(reactor),
                        "{incarnation}, {reactor_count}"
                    );
                }
            }
        }
    }

    #[test]
    fn send_is_routed_to_its_reactor_or_to_none() {
        let router = ReactorRouter::new(3);
        let first = first_id(1_800_000_000_000, NodeId(1), 0);
        // Use more ids than the table has entries, as under heavy load.
        let ids: Vec<MessageId> =
            (0..100_000).map(|n| first + (((n / 64) << 22) | ((n / 32 % 2) << 9) | (n % 32))).collect();
        let reactor = |nth: usize| nth * 7 % 3;
        ids.iter().enumerate().for_each(|(nth, id)| router.record_send(*id, reactor(nth)));
        let found: Vec<bool> = ids
            .iter()
            .enumerate()
            .map(|(nth, id)| router.route_send(*id).is_some_and(|routed| routed == reactor(nth)))
            .collect();
        assert!(
            ids.iter().enumerate().all(|(nth, id)| router.route_send(*id).is_none_or(|routed| routed == reactor(nth))),
            "a SEND must not be routed to the wrong reactor"
        );
        let recent_hits = found.iter().rev().take(4_096).filter(|found| **found).count();
        assert!(recent_hits > 3_900, "{recent_hits} of the last 4096 are known");
        assert_eq!(router.route_send(first - 1), None);
        assert_eq!(ReactorRouter::new(1).route_send(7), Some(0));
    }

    #[test]
    fn item_is_routed_to_the_reactor_of_its_conn() {
        let router = ReactorRouter::new(3);
        assert_eq!(router.route_item(Kind::Kick, &5_u64.to_le_bytes()), Some(2));
        router.record_send(77, 1);
        assert_eq!(router.route_item(Kind::Sendack, &77_u64.to_le_bytes()), Some(1));
        assert_eq!(router.route_item(Kind::Sendack, &78_u64.to_le_bytes()), None);
        assert!(router.route_item(Kind::Kick, b"short").is_some());
    }
}
