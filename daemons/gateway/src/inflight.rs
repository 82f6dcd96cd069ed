//! Table of the SENDs that were passed to a worker and are not answered yet, by message id. Does no I/O: the caller
//! passes the time.
//!
//! The link to the worker keeps each SEND in its outbox until the SEND is *settled*, which means that
//! it need not be sent again.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::BuildHasherDefault;

use wk_base::clock::millis;
use wk_link::sender::Ticket;
use wk_proto::gateway::v1 as pb;
use wk_types::limits::SEND_DEADLINE;
use wk_types::{ConnId, MessageId};
use wk_wire::Flags;
use wk_wire::jsonrpc::Id;

use crate::messages::{ConnLocation, PendingSend};
use crate::session::IdHasher;

/// SEND that was passed to a worker.
#[derive(Debug)]
pub struct InFlightEntry {
    /// The fields `id` and `body` are emptied when the SEND is answered.
    pub pending: PendingSend,
    /// Position of the SEND in the link's outbox. `None` if its bucket was moving to another worker, or if the outbox
    /// has already dropped it.
    pub ticket: Option<Ticket>,
    /// True if the client already has a response. The entry then stays only until the outbox drops the SEND.
    pub responded: bool,
}

impl InFlightEntry {
    fn pack(&self, message_id: MessageId, due_ms: u64) -> pb::SendState {
        let Self {
            pending: PendingSend { location, client_seq, flags, id, size_bytes, accepted_us, body },
            ticket,
            responded,
        } = self;
        pb::SendState {
            message_id,
            conn: location.conn.0,
            slot: ticket.map(|ticket| ticket.raw_addr.into()),
            position: ticket.map_or(0, |ticket| ticket.position),
            client_seq: *client_seq,
            flags: flags.get().into(),
            id: id.as_ref().map(|id| id.as_json().to_owned()),
            cost: *size_bytes,
            accepted_us: *accepted_us,
            body: body.clone(),
            answered: *responded,
            due_ms,
        }
    }

    fn unpack(send: pb::SendState, locate: impl Fn(ConnId) -> ConnLocation) -> Option<Self> {
        let pb::SendState {
            message_id: _,
            conn,
            slot,
            position,
            client_seq,
            flags,
            id,
            cost: size_bytes,
            accepted_us,
            body,
            answered: responded,
            due_ms: _,
        } = send;
        let id = match id {
            Some(id) => Some(Box::new(Id::from_json(&id)?)),
            None => None,
        };
        let ticket = match slot {
            Some(slot) => Some(Ticket { raw_addr: u16::try_from(slot).ok()?, position }),
            None => None,
        };
        let flags = Flags::from_byte(u8::try_from(flags).ok()?);
        let pending =
            PendingSend { location: locate(ConnId(conn)), client_seq, flags, id, size_bytes, accepted_us, body };
        Some(Self { pending, ticket, responded })
    }
}

/// Tells the caller what to do with a SENDACK.
#[derive(Debug)]
pub enum AckOutcome {
    /// Respond to the client, and settle the item.
    First(PendingSend, Option<Ticket>),
    /// The client already has a response: only settle the item.
    Late(Option<Ticket>),
    /// Unknown SEND: ignore the response.
    Unknown,
}

/// Table of SENDs in flight.
#[derive(Debug, Default)]
pub struct InFlightSends {
    entries: HashMap<MessageId, InFlightEntry, BuildHasherDefault<IdHasher>>,
    /// Deadlines, in the order in which the SENDs were accepted. It may still contain answered SENDs, which are
    /// skipped.
    deadlines: VecDeque<(u64, MessageId)>,
    pending_count: u64,
}

impl InFlightSends {
    /// Adds a SEND that was passed to a worker. Its deadline counts from `accepted_ms`.
    pub fn insert(&mut self, id: MessageId, entry: InFlightEntry, accepted_ms: u64) {
        let due_ms = accepted_ms + millis(SEND_DEADLINE);
        self.deadlines.push_back((due_ms, id));
        self.pending_count += 1;
        let previous = self.entries.insert(id, entry);
        debug_assert!(previous.is_none(), "message ids are unique");
    }

    /// Handles a SENDACK.
    pub fn on_sendack(&mut self, id: MessageId) -> AckOutcome {
        let outcome = match self.entries.remove(&id) {
            None => AckOutcome::Unknown,
            Some(entry) if entry.responded => AckOutcome::Late(entry.ticket),
            Some(entry) => {
                self.pending_count -= 1;
                AckOutcome::First(entry.pending, entry.ticket)
            }
        };
        self.prune_deadlines();
        outcome
    }

    /// True if the table has an entry for this SEND.
    pub fn contains(&self, id: MessageId) -> bool {
        self.entries.contains_key(&id)
    }

    /// Ids of all entries.
    pub fn ids(&self) -> impl Iterator<Item = MessageId> {
        self.entries.keys().copied()
    }

    /// Records that the worker has settled the SEND, so the outbox has dropped it.
    pub fn mark_settled(&mut self, id: MessageId) {
        match self.entries.get_mut(&id) {
            Some(entry) if entry.responded => drop(self.entries.remove(&id)),
            // The SENDACK comes over another link and may arrive later. If it never arrives, the SEND expires.
            Some(entry) => entry.ticket = None,
            None => {}
        }
    }

    /// Returns the next SEND whose deadline has passed, and marks it as answered. The caller must send the response.
    pub fn expire(&mut self, now_ms: u64) -> Option<(MessageId, PendingSend)> {
        loop {
            let (due, id) = *self.deadlines.front()?;
            if due > now_ms {
                return None;
            }
            self.deadlines.pop_front();
            if let Some(pending) = self.mark_responded(id) {
                return Some((id, pending));
            }
        }
    }

    /// Marks a SEND as answered by the gateway, and returns the data for the response. `None`: it is unknown or already
    /// answered.
    pub fn mark_responded(&mut self, id: MessageId) -> Option<PendingSend> {
        let entry = self.entries.get_mut(&id).filter(|e| !e.responded)?;
        entry.responded = true;
        self.pending_count -= 1;
        let pending =
            PendingSend { id: entry.pending.id.take(), body: std::mem::take(&mut entry.pending.body), ..entry.pending };
        if entry.ticket.is_none() {
            self.entries.remove(&id);
        }
        Some(pending)
    }

    /// Next time when [`InFlightSends::expire`] has something to do. Unit: monotonic ms.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.deadlines.front().map(|(due, _)| *due)
    }

    /// Returns the connection of each unanswered SEND. A connection can appear more than once.
    pub fn conns(&self) -> impl Iterator<Item = ConnId> {
        self.entries.values().filter(|e| !e.responded).map(|e| e.pending.location.conn)
    }

    /// Number of unanswered SENDs.
    pub fn pending_count(&self) -> u64 {
        self.pending_count
    }

    /// Number of entries, including answered ones.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Serializes the table for the program that replaces this one in the same process.
    pub fn pack(&self) -> Vec<pb::SendState> {
        let Self { entries, deadlines, pending_count: _ } = self;
        let due: HashMap<MessageId, u64> = deadlines.iter().map(|(due, id)| (*id, *due)).collect();
        entries.iter().map(|(id, entry)| entry.pack(*id, due.get(id).copied().unwrap_or(0))).collect()
    }

    /// Restores the table. `locate` returns the new location of a connection. `None`: the state is invalid.
    #[must_use]
    pub fn unpack(sends: Vec<pb::SendState>, locate: impl Fn(ConnId) -> ConnLocation) -> Option<Self> {
        let (mut entries, mut deadlines) = (HashMap::default(), BTreeSet::new());
        for send in sends {
            let (id, due) = (send.message_id, send.due_ms);
            let entry = InFlightEntry::unpack(send, &locate)?;
            if !entry.responded {
                deadlines.insert((due, id));
            }
            entries.insert(id, entry);
        }
        let deadlines: VecDeque<(u64, MessageId)> = deadlines.into_iter().collect();
        Some(Self { pending_count: deadlines.len() as u64, entries, deadlines })
    }

    fn prune_deadlines(&mut self) {
        while let Some((_, id)) = self.deadlines.front() {
            if self.entries.get(id).is_some_and(|e| !e.responded) {
                break;
            }
            self.deadlines.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn entry(position: u64) -> InFlightEntry {
        let location = ConnLocation { conn: ConnId(1), slot: 0, reactor: 0 };
        let pending = PendingSend {
            location,
            client_seq: 7,
            flags: Flags::NONE,
            id: None,
            size_bytes: 10,
            accepted_us: 0,
            body: "x".into(),
        };
        InFlightEntry { pending, ticket: Some(Ticket { raw_addr: 0, position }), responded: false }
    }

    #[test]
    fn only_the_first_sendack_counts() {
        let mut table = InFlightSends::default();
        table.insert(1, entry(1), 1_000);
        assert!(matches!(table.on_sendack(1), AckOutcome::First(..)));
        assert!(matches!(table.on_sendack(1), AckOutcome::Unknown));
        assert_eq!((table.pending_count(), table.next_due_ms()), (0, None));
    }

    #[test]
    fn sendack_after_expiry_only_settles() {
        let mut table = InFlightSends::default();
        table.insert(1, entry(1), 1_000);
        table.insert(2, entry(2), 1_000);
        assert!(table.expire(5_999).is_none());
        assert_eq!(table.expire(6_000).unwrap().0, 1);
        assert_eq!(table.expire(6_000).unwrap().0, 2);
        assert!(table.expire(60_000).is_none());
        assert!(matches!(table.on_sendack(1), AckOutcome::Late(Some(_))));
        assert_eq!(table.len(), 1);
        table.mark_settled(2);
        assert!(table.is_empty());
    }

    #[test]
    fn settled_send_without_sendack_expires_at_deadline() {
        let mut table = InFlightSends::default();
        table.insert(1, entry(1), 0);
        table.mark_settled(1);
        assert_eq!(table.pending_count(), 1);
        assert!(table.expire(5_000).is_some());
        assert!(table.is_empty());
    }

    proptest! {
        /// For any order of events, each SEND is answered exactly once, and no entry is left at the end.
        #[test]
        fn each_send_gets_exactly_one_response(events in prop::collection::vec((0u8..5, 1i64..20), 0..200)) {
            let mut table = InFlightSends::default();
            let mut now = 0u64;
            let mut sent = std::collections::HashSet::new();
            let mut responded = std::collections::HashMap::new();
            for (action, id) in events.into_iter().chain((1..20).map(|id| (1, id))) {
                match action {
                    0 if sent.insert(id) => table.insert(id, entry(1), now),
                    1 => if let AckOutcome::First(..) = table.on_sendack(id) { *responded.entry(id).or_insert(0) += 1 },
                    2 => table.mark_settled(id),
                    3 => {
                        let before = table;
                        table = InFlightSends::unpack(before.pack(), |conn| ConnLocation { conn, slot: 0, reactor: 0 })
                            .unwrap();
                        prop_assert_eq!(table.len(), before.len());
                    }
                    _ => {
                        now += 1_700;
                        while let Some((id, _)) = table.expire(now) {
                            *responded.entry(id).or_insert(0) += 1;
                        }
                    }
                }
                prop_assert_eq!(table.pending_count(),
                    sent.iter().filter(|id| !responded.contains_key(*id)).count() as u64);
            }
            prop_assert!(sent.iter().all(|id| responded.get(id) == Some(&1)));
            prop_assert!(table.is_empty());
        }
    }
}
