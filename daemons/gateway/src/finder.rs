//! Finds the reactor that must get an item from a worker.
//!
//! Most items begin with a connection id, from which the reactor can be computed. A SENDACK has only a message id. So a table of fixed size maps the
//! id of each SEND to the reactor that received it. A later SEND can overwrite an entry. The SENDACK of the overwritten SEND then goes to all hubs.

use std::sync::atomic::{AtomicU64, Ordering};

use wk_link::Kind;
use wk_types::{ConnId, Incarnation, MessageId};

/// Number of SENDs that the table can remember.
const SENDS: usize = 1 << SENDS_BITS;
const SENDS_BITS: u32 = 16;

/// Returns the counter part of the connection id for a reactor's nth connection. The counter modulo the number of reactors is the index of the
/// reactor, so two reactors never create the same counter.
pub fn counter(life: Incarnation, nth: u64, reactor: u16, reactors: u16) -> u64 {
    let reactors = u64::from(reactors.max(1));
    // Start in the lower half of the range, so that the counter never wraps. After a wrap, the modulo could give the wrong reactor.
    let first = (life & (ConnId::COUNTER_MAX / 2)).next_multiple_of(reactors);
    first + nth * reactors + u64::from(reactor)
}

/// Returns the reactor of a connection. Connections that were taken over from an earlier gateway program are assigned by the same rule, even if that
/// program had another number of reactors.
pub fn reactor_of(conn: ConnId, reactors: usize) -> usize {
    usize::try_from(conn.counter() % reactors.max(1) as u64).unwrap_or(0)
}

/// Maps connections and SENDs to their reactors. Shared by all threads, without a lock.
pub struct Finder {
    reactors: usize,
    /// The high bits of an entry are the second value from [`split`], which identifies the message. The low bits are the index of the reactor plus 1.
    sends: Box<[AtomicU64]>,
}

impl std::fmt::Debug for Finder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Finder").field("reactors", &self.reactors).finish_non_exhaustive()
    }
}

impl Finder {
    /// Creates a finder for this number of reactors.
    #[must_use]
    pub fn new(reactors: usize) -> Self {
        // With one reactor there is nothing to find.
        let sends = if reactors > 1 { SENDS } else { 0 };
        Self { reactors: reactors.max(1), sends: std::iter::repeat_with(AtomicU64::default).take(sends).collect() }
    }

    /// The reactor of a connection.
    pub fn of_conn(&self, conn: ConnId) -> usize {
        reactor_of(conn, self.reactors)
    }

    /// Returns the reactor for an item; `None`: it is unknown.
    pub fn of_item(&self, kind: Kind, body: &[u8]) -> Option<usize> {
        // If the body is too short for an id, use 0. The hub that gets the item then reports it as unreadable.
        let first = body.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        match kind {
            Kind::Sendack => self.of_send(first.cast_signed()),
            _ => Some(self.of_conn(ConnId(first))),
        }
    }

    /// Notes the reactor that is about to pass a SEND to a worker.
    pub fn note_send(&self, id: MessageId, reactor: usize) {
        let (place, rest) = split(id);
        if let Some(send) = self.sends.get(place) {
            // `Relaxed` is enough: the SEND and its answer pass through the locks of the links, so this store happens before the load.
            send.store(rest | (reactor as u64 + 1), Ordering::Relaxed);
        }
    }

    /// Returns the reactor that has passed this SEND to a worker; `None`: it is unknown.
    pub fn of_send(&self, id: MessageId) -> Option<usize> {
        if self.reactors == 1 {
            return Some(0);
        }
        let (place, rest) = split(id);
        let reactor = self.sends.get(place)?.load(Ordering::Relaxed).checked_sub(rest)?;
        usize::try_from(reactor.checked_sub(1)?).ok().filter(|reactor| *reactor < self.reactors)
    }
}

/// Hashes an id. Returns the top bits of the hash as an index into the table, and the remaining bits shifted to the top. The two values together
/// identify the id, because the hash is reversible.
fn split(id: MessageId) -> (usize, u64) {
    let id = id.cast_unsigned();
    // Spread consecutive ids over the table, whichever part of the id has changed.
    let mixed = (id ^ id >> 12).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (usize::try_from(mixed >> (64 - SENDS_BITS)).unwrap_or(0), mixed << SENDS_BITS)
}

#[cfg(test)]
mod tests {
    use wk_types::NodeId;
    use wk_types::message_ids::first_id;

    use super::*;

    #[test]
    fn counters_name_their_reactor_and_differ() {
        for life in [0, 5, u64::MAX, (1 << 60) | (ConnId::COUNTER_MAX / 2)] {
            for reactors in 1..5 {
                let mut seen = std::collections::HashSet::new();
                for (nth, reactor) in (0..9).flat_map(|nth| (0..reactors).map(move |reactor| (nth, reactor))) {
                    let conn = ConnId::new(NodeId(7), 1, counter(life, nth, reactor, reactors));
                    assert!(seen.insert(conn) && reactor_of(conn, reactors.into()) == usize::from(reactor), "{life}, {reactors}");
                }
            }
        }
    }

    #[test]
    fn a_send_is_found_where_it_was_or_not_at_all() {
        let finder = Finder::new(3);
        let first = first_id(1_800_000_000_000, NodeId(1), 0);
        // Use more ids than the table has entries, as under heavy load.
        let ids: Vec<MessageId> = (0..100_000).map(|n| first + (((n / 64) << 22) | ((n / 32 % 2) << 9) | (n % 32))).collect();
        let reactor = |nth: usize| nth * 7 % 3;
        ids.iter().enumerate().for_each(|(nth, id)| finder.note_send(*id, reactor(nth)));
        let found: Vec<bool> = ids.iter().enumerate().map(|(nth, id)| finder.of_send(*id).is_some_and(|at| at == reactor(nth))).collect();
        assert!(ids.iter().enumerate().all(|(nth, id)| finder.of_send(*id).is_none_or(|at| at == reactor(nth))), "of another SEND");
        let latest = found.iter().rev().take(4_096).filter(|found| **found).count();
        assert!(latest > 3_900, "{latest} of the last 4096 are known");
        assert_eq!(finder.of_send(first - 1), None);
        assert_eq!(Finder::new(1).of_send(7), Some(0));
    }

    #[test]
    fn items_are_for_the_reactor_of_their_connection() {
        let finder = Finder::new(3);
        assert_eq!(finder.of_item(Kind::RecvOut, &5_u64.to_le_bytes()), Some(2));
        finder.note_send(77, 1);
        assert_eq!(finder.of_item(Kind::Sendack, &77_u64.to_le_bytes()), Some(1));
        assert_eq!(finder.of_item(Kind::Sendack, &78_u64.to_le_bytes()), None);
        assert!(finder.of_item(Kind::RecvOut, b"short").is_some());
    }
}
