//! Table of the SENDs that were passed to a worker and are not answered yet, by message id. Does no I/O: the caller passes the time.
//!
//! The link to the worker keeps each SEND in its *ring* (a replay buffer) until the SEND is *settled*, which means that it need not be sent again.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::BuildHasherDefault;

use wk_link::sender::Ticket;
use wk_proto::gateway::v1 as pb;
use wk_types::limits::SEND_DEADLINE;
use wk_types::{ConnId, MessageId};
use wk_wire::Flags;
use wk_wire::jsonrpc::Id;

use crate::exchange::{At, Sent};
use crate::session::NumberHasher;

/// SEND that was passed to a worker.
#[derive(Debug)]
pub struct Entry {
    /// The fields `id` and `body` are emptied when the SEND is answered.
    pub sent: Sent,
    /// Position of the SEND in the link's ring. `None` if its bucket was moving to another worker, or if the ring has already dropped it.
    pub ticket: Option<Ticket>,
    /// True if the client already has an answer. The entry then stays only until the ring drops the SEND.
    pub answered: bool,
}

impl Entry {
    fn pack(&self, message_id: MessageId, due_ms: u64) -> pb::SendState {
        let Self { sent: Sent { at, client_seq, flags, id, cost, accepted_us, body }, ticket, answered } = self;
        pb::SendState {
            message_id,
            conn: at.conn.0,
            slot: ticket.map(|ticket| ticket.slot.into()),
            position: ticket.map_or(0, |ticket| ticket.position),
            client_seq: *client_seq,
            flags: flags.get().into(),
            id: id.as_ref().map(|id| id.as_json().to_owned()),
            cost: *cost,
            accepted_us: *accepted_us,
            body: body.clone(),
            answered: *answered,
            due_ms,
        }
    }

    fn unpack(send: pb::SendState, place: impl Fn(ConnId) -> At) -> Option<Self> {
        let pb::SendState { message_id: _, conn, slot, position, client_seq, flags, id, cost, accepted_us, body, answered, due_ms: _ } =
            send;
        let id = match id {
            Some(id) => Some(Box::new(Id::from_json(&id)?)),
            None => None,
        };
        let ticket = match slot {
            Some(slot) => Some(Ticket { slot: u16::try_from(slot).ok()?, position }),
            None => None,
        };
        let flags = Flags::from_byte(u8::try_from(flags).ok()?);
        let sent = Sent { at: place(ConnId(conn)), client_seq, flags, id, cost, accepted_us, body };
        Some(Self { sent, ticket, answered })
    }
}

/// Tells the caller what to do with a SENDACK.
#[derive(Debug)]
pub enum Answer {
    /// Answer the client, and settle the item.
    First(Sent, Option<Ticket>),
    /// The client already has an answer: only settle the item.
    Late(Option<Ticket>),
    /// Unknown SEND: ignore the answer.
    Unknown,
}

/// Table of SENDs in flight.
#[derive(Debug, Default)]
pub struct InFlight {
    entries: HashMap<MessageId, Entry, BuildHasherDefault<NumberHasher>>,
    /// Deadlines, in the order in which the SENDs were accepted. It may still contain answered SENDs, which are skipped.
    deadlines: VecDeque<(u64, MessageId)>,
    open: u64,
}

impl InFlight {
    /// Adds a SEND that was passed to a worker. Its deadline counts from `accepted_ms`.
    pub fn insert(&mut self, id: MessageId, entry: Entry, accepted_ms: u64) {
        let due = accepted_ms + u64::try_from(SEND_DEADLINE.as_millis()).unwrap_or(u64::MAX);
        self.deadlines.push_back((due, id));
        self.open += 1;
        let before = self.entries.insert(id, entry);
        debug_assert!(before.is_none(), "message ids are unique");
    }

    /// Handles a SENDACK.
    pub fn answer(&mut self, id: MessageId) -> Answer {
        let answer = match self.entries.remove(&id) {
            None => Answer::Unknown,
            Some(entry) if entry.answered => Answer::Late(entry.ticket),
            Some(entry) => {
                self.open -= 1;
                Answer::First(entry.sent, entry.ticket)
            }
        };
        self.skip_answered();
        answer
    }

    /// True if the table has an entry for this SEND.
    pub fn knows(&self, id: MessageId) -> bool {
        self.entries.contains_key(&id)
    }

    /// Ids of all entries.
    pub fn ids(&self) -> impl Iterator<Item = MessageId> {
        self.entries.keys().copied()
    }

    /// Records that the worker has settled the SEND, so the ring has dropped it.
    pub fn done(&mut self, id: MessageId) {
        match self.entries.get_mut(&id) {
            Some(entry) if entry.answered => drop(self.entries.remove(&id)),
            // The SENDACK comes over another link and may arrive later. If it never arrives, the gateway answers at the deadline.
            Some(entry) => entry.ticket = None,
            None => {}
        }
    }

    /// Returns the next SEND whose deadline has passed, and marks it as answered. The caller must send the answer.
    pub fn expire(&mut self, now_ms: u64) -> Option<(MessageId, Sent)> {
        loop {
            let (due, id) = *self.deadlines.front()?;
            if due > now_ms {
                return None;
            }
            self.deadlines.pop_front();
            if let Some(overdue) = self.overdue(id) {
                return Some((id, overdue));
            }
        }
    }

    /// Marks a SEND as answered by the gateway, and returns the data for the answer. `None`: it is unknown or already answered.
    pub fn overdue(&mut self, id: MessageId) -> Option<Sent> {
        let entry = self.entries.get_mut(&id).filter(|e| !e.answered)?;
        entry.answered = true;
        self.open -= 1;
        let overdue = Sent { id: entry.sent.id.take(), body: std::mem::take(&mut entry.sent.body), ..entry.sent };
        if entry.ticket.is_none() {
            self.entries.remove(&id);
        }
        Some(overdue)
    }

    /// Next time when [`InFlight::expire`] has something to do. Unit: monotonic ms.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.deadlines.front().map(|(due, _)| *due)
    }

    /// Returns the connection of each unanswered SEND. A connection can appear more than once.
    pub fn conns(&self) -> impl Iterator<Item = ConnId> {
        self.entries.values().filter(|e| !e.answered).map(|e| e.sent.at.conn)
    }

    /// Number of unanswered SENDs.
    pub fn open(&self) -> u64 {
        self.open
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
        let Self { entries, deadlines, open: _ } = self;
        let due: HashMap<MessageId, u64> = deadlines.iter().map(|(due, id)| (*id, *due)).collect();
        entries.iter().map(|(id, entry)| entry.pack(*id, due.get(id).copied().unwrap_or(0))).collect()
    }

    /// Restores the table. `place` returns the new location of a connection. `None`: the state is invalid.
    #[must_use]
    pub fn unpack(sends: Vec<pb::SendState>, place: impl Fn(ConnId) -> At) -> Option<Self> {
        let (mut entries, mut deadlines) = (HashMap::default(), BTreeSet::new());
        for send in sends {
            let (id, due) = (send.message_id, send.due_ms);
            let entry = Entry::unpack(send, &place)?;
            if !entry.answered {
                deadlines.insert((due, id));
            }
            entries.insert(id, entry);
        }
        let deadlines: VecDeque<(u64, MessageId)> = deadlines.into_iter().collect();
        Some(Self { open: deadlines.len() as u64, entries, deadlines })
    }

    fn skip_answered(&mut self) {
        while let Some((_, id)) = self.deadlines.front() {
            if self.entries.get(id).is_some_and(|e| !e.answered) {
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

    fn entry(position: u64) -> Entry {
        let at = At { conn: ConnId(1), slot: 0, reactor: 0 };
        let sent = Sent { at, client_seq: 7, flags: Flags::NONE, id: None, cost: 10, accepted_us: 0, body: "x".into() };
        Entry { sent, ticket: Some(Ticket { slot: 0, position }), answered: false }
    }

    #[test]
    fn the_first_answer_counts() {
        let mut table = InFlight::default();
        table.insert(1, entry(1), 1_000);
        assert!(matches!(table.answer(1), Answer::First(..)));
        assert!(matches!(table.answer(1), Answer::Unknown));
        assert_eq!((table.open(), table.next_due_ms()), (0, None));
    }

    #[test]
    fn a_deadline_answers_and_a_late_answer_only_settles() {
        let mut table = InFlight::default();
        table.insert(1, entry(1), 1_000);
        table.insert(2, entry(2), 1_000);
        assert!(table.expire(5_999).is_none());
        assert_eq!(table.expire(6_000).unwrap().0, 1);
        assert_eq!(table.expire(6_000).unwrap().0, 2);
        assert!(table.expire(60_000).is_none());
        assert!(matches!(table.answer(1), Answer::Late(Some(_))));
        assert_eq!(table.len(), 1);
        table.done(2);
        assert!(table.is_empty());
    }

    #[test]
    fn settled_without_an_answer_is_answered_at_the_deadline() {
        let mut table = InFlight::default();
        table.insert(1, entry(1), 0);
        table.done(1);
        assert_eq!(table.open(), 1);
        assert!(table.expire(5_000).is_some());
        assert!(table.is_empty());
    }

    proptest! {
        /// For any order of events, each SEND is answered exactly once, and no entry is left at the end.
        #[test]
        fn one_answer_each(events in prop::collection::vec((0u8..5, 1i64..20), 0..200)) {
            let mut table = InFlight::default();
            let mut now = 0u64;
            let mut sent = std::collections::HashSet::new();
            let mut answered = std::collections::HashMap::new();
            for (what, id) in events.into_iter().chain((1..20).map(|id| (1, id))) {
                match what {
                    0 if sent.insert(id) => table.insert(id, entry(1), now),
                    1 => if let Answer::First(..) = table.answer(id) { *answered.entry(id).or_insert(0) += 1 },
                    2 => table.done(id),
                    3 => {
                        let before = table;
                        table = InFlight::unpack(before.pack(), |conn| At { conn, slot: 0, reactor: 0 }).unwrap();
                        prop_assert_eq!(table.len(), before.len());
                    }
                    _ => {
                        now += 1_700;
                        while let Some((id, _)) = table.expire(now) {
                            *answered.entry(id).or_insert(0) += 1;
                        }
                    }
                }
                prop_assert_eq!(table.open(), sent.iter().filter(|id| !answered.contains_key(*id)).count() as u64);
            }
            prop_assert!(sent.iter().all(|id| answered.get(id) == Some(&1)));
            prop_assert!(table.is_empty());
        }
    }
}
