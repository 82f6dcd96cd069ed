//! Table of the SENDs that were passed to a worker and are not answered yet, by message id. Does no I/O: the caller
//! passes the time.
//!
//! The link to the worker keeps each SEND in its outbox until the SEND is *settled*, which means that
//! it need not be sent again.
//!
//! Refusals and acknowledgements arrive on different links, so the table restores their order. The SENDs of a
//! connection to one channel form a *chain*. A response is held until the previous SEND of its chain is answered, or
//! until its own deadline.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::BuildHasherDefault;

use bytes::Bytes;
use wk_link::ShrinkTimer;
use wk_link::item::{self, Body as _, Encoder, Sendack};
use wk_link::sender::Ticket;
use wk_os::clock::millis;
use wk_proto::gateway::v1 as pb;
use wk_telemetry::report_broken_invariant;
use wk_types::hash::{hash_payload, mix};
use wk_types::limits::SEND_DEADLINE;
use wk_types::{ConnId, MessageId};
use wk_wire::Flags;
use wk_wire::jsonrpc::Id;

use crate::messages::{ConnLocation, PendingSend};
use crate::session::IdHasher;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResponseState {
    /// The response is written when it arrives.
    First,
    /// The previous SEND of the chain is not answered yet.
    Behind,
    /// The response has arrived while the SEND was [`ResponseState::Behind`].
    Held(Sendack),
    /// The gateway has given the SEND up. The entry stays only until the outbox drops it.
    Responded,
}

/// SEND that was passed to a worker.
#[derive(Debug)]
struct InFlightEntry {
    /// The fields `id` and `body` are emptied when the SEND is answered.
    pending: PendingSend,
    /// Position of the SEND in the link's outbox. `None` if its bucket was moving to another worker, or if the outbox
    /// has already dropped it.
    ticket: Option<Ticket>,
    state: ResponseState,
    /// Unit: monotonic ms.
    due_ms: u64,
    /// Hash of the connection and the channel.
    chain: u64,
    next_in_chain: Option<MessageId>,
}

impl InFlightEntry {
    fn new(pending: PendingSend, ticket: Option<Ticket>, due_ms: u64) -> Self {
        let chain = mix(pending.location.conn.0) ^ hash_channel(&pending.body);
        Self { pending, ticket, state: ResponseState::First, due_ms, chain, next_in_chain: None }
    }

    fn is_pending(&self) -> bool {
        self.state != ResponseState::Responded
    }

    fn pack(&self, message_id: MessageId, encoder: &mut Encoder) -> pb::SendState {
        let Self {
            pending: PendingSend { location, client_seq, flags, id, size_bytes, accepted_us, body },
            ticket,
            state,
            due_ms,
            chain: _,
            next_in_chain: _,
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
            answered: !self.is_pending(),
            due_ms: if self.is_pending() { *due_ms } else { 0 },
            held_sendack: if let ResponseState::Held(ack) = state { encoder.encode(ack) } else { Bytes::new() },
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
            answered,
            due_ms,
            held_sendack,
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
        let state = match (answered, held_sendack.is_empty()) {
            (true, _) => ResponseState::Responded,
            (false, true) => ResponseState::First,
            (false, false) => ResponseState::Held(Sendack::decode(&held_sendack).ok()?),
        };
        Some(Self { state, ..Self::new(pending, ticket, due_ms) })
    }
}

/// Tells the caller what to do with a SENDACK.
#[derive(Debug)]
pub enum AckOutcome {
    Respond(PendingSend),
    /// [`InFlightSends::release_held`] returns it later.
    Held,
    /// The SEND has a response already.
    Late,
}

/// Table of SENDs in flight.
#[derive(Debug, Default)]
pub struct InFlightSends {
    entries: HashMap<MessageId, InFlightEntry, BuildHasherDefault<IdHasher>>,
    /// Deadlines, in the order in which the SENDs were accepted. It may still contain answered SENDs, which are
    /// skipped.
    deadlines: VecDeque<(u64, MessageId)>,
    /// Last unanswered SEND of each chain.
    chain_ends: HashMap<u64, MessageId, BuildHasherDefault<IdHasher>>,
    /// Held responses, by the time of their release. 0: the previous SEND is answered.
    releases: BTreeSet<(u64, MessageId)>,
    pending_count: u64,
    shrink_timer: ShrinkTimer,
}

impl InFlightSends {
    /// Adds a SEND that was passed to a worker. Its deadline counts from `accepted_ms`.
    pub fn insert(&mut self, id: MessageId, pending: PendingSend, ticket: Option<Ticket>, accepted_ms: u64) {
        self.insert_entry(id, InFlightEntry::new(pending, ticket, accepted_ms + millis(SEND_DEADLINE)));
    }

    fn insert_entry(&mut self, id: MessageId, mut entry: InFlightEntry) {
        if entry.is_pending() {
            self.deadlines.push_back((entry.due_ms, id));
            self.pending_count += 1;
            if let Some(previous) = self.chain_ends.insert(entry.chain, id).and_then(|end| self.entries.get_mut(&end)) {
                previous.next_in_chain = Some(id);
                if entry.state == ResponseState::First {
                    entry.state = ResponseState::Behind;
                }
            }
        }
        let previous = self.entries.insert(id, entry);
        debug_assert!(previous.is_none(), "message ids are unique");
    }

    /// Handles a SENDACK. The caller settles the item of the ticket.
    pub fn on_sendack(&mut self, ack: &Sendack) -> (AckOutcome, Option<Ticket>) {
        let id = ack.message_id;
        let Some(entry) = self.entries.get_mut(&id) else { return (AckOutcome::Late, None) };
        let ticket = entry.ticket.take();
        let outcome = match entry.state {
            ResponseState::First | ResponseState::Responded => {
                self.remove(id).map_or(AckOutcome::Late, AckOutcome::Respond)
            }
            ResponseState::Behind => {
                entry.state = ResponseState::Held(*ack);
                self.releases.insert((entry.due_ms, id));
                AckOutcome::Held
            }
            ResponseState::Held(_) => AckOutcome::Late,
        };
        (outcome, ticket)
    }

    /// Returns the next held response that has to be written now.
    pub fn release_held(&mut self, now_ms: u64) -> Option<(PendingSend, Sendack)> {
        if self.next_release_ms()? > now_ms {
            return None;
        }
        let (_, id) = self.releases.pop_first()?;
        let Some(&InFlightEntry { state: ResponseState::Held(ack), .. }) = self.entries.get(&id) else {
            report_broken_invariant("a SEND that waits for its release has a held response");
            return None;
        };
        Some((self.remove(id)?, ack))
    }

    /// Next time when [`InFlightSends::release_held`] has something to do. Unit: monotonic ms.
    pub fn next_release_ms(&self) -> Option<u64> {
        self.releases.first().map(|(release_ms, _)| *release_ms)
    }

    /// Removes an entry. Returns its SEND if that still needs a response.
    fn remove(&mut self, id: MessageId) -> Option<PendingSend> {
        let entry = self.entries.remove(&id).filter(InFlightEntry::is_pending)?;
        self.on_answered(&entry);
        self.prune_deadlines();
        Some(entry.pending)
    }

    /// Lets the next SEND of the chain have its response.
    fn on_answered(&mut self, entry: &InFlightEntry) {
        self.pending_count -= 1;
        let Some(next_id) = entry.next_in_chain else {
            self.chain_ends.remove(&entry.chain);
            return;
        };
        // The next SEND may have been answered first, at its deadline or by the gateway.
        let Some(next) = self.entries.get_mut(&next_id) else { return };
        if next.state == ResponseState::Behind {
            next.state = ResponseState::First;
        } else if self.releases.remove(&(next.due_ms, next_id)) {
            self.releases.insert((0, next_id));
        }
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
            Some(entry) if !entry.is_pending() => drop(self.entries.remove(&id)),
            // The SENDACK comes over another link and may arrive later. If it never arrives, the SEND expires.
            Some(entry) => entry.ticket = None,
            None => {}
        }
    }

    /// Returns the next SEND whose deadline has passed, and marks it as answered. The caller must send the response.
    /// Also frees the memory that a burst has left, periodically.
    pub fn expire(&mut self, now_ms: u64) -> Option<(MessageId, PendingSend)> {
        if self.shrink_timer.poll(now_ms) {
            self.shrink();
        }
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
        if !matches!(self.entries.get(&id)?.state, ResponseState::First | ResponseState::Behind) {
            return None;
        }
        let mut entry = self.entries.remove(&id)?;
        self.on_answered(&entry);
        let pending =
            PendingSend { id: entry.pending.id.take(), body: std::mem::take(&mut entry.pending.body), ..entry.pending };
        if entry.ticket.is_some() {
            self.entries.insert(id, InFlightEntry { state: ResponseState::Responded, ..entry });
        }
        Some(pending)
    }

    /// Next time when [`InFlightSends::expire`] has something to do. Unit: monotonic ms.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.deadlines.front().map(|(due, _)| *due)
    }

    /// Returns the connection of each unanswered SEND. A connection can appear more than once.
    pub fn conns(&self) -> impl Iterator<Item = ConnId> {
        self.entries.values().filter(|e| e.is_pending()).map(|e| e.pending.location.conn)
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
        let Self { entries, deadlines: _, chain_ends: _, releases: _, pending_count: _, shrink_timer: _ } = self;
        let mut encoder = Encoder::default();
        entries.iter().map(|(id, entry)| entry.pack(*id, &mut encoder)).collect()
    }

    /// Restores the table. `locate` returns the new location of a connection. `None`: the state is invalid.
    #[must_use]
    pub fn unpack(mut sends: Vec<pb::SendState>, locate: impl Fn(ConnId) -> ConnLocation) -> Option<Self> {
        let mut table = Self::default();
        sends.sort_unstable_by_key(|send| (send.due_ms, send.message_id));
        for send in sends {
            let id = send.message_id;
            let entry = InFlightEntry::unpack(send, &locate)?;
            if matches!(entry.state, ResponseState::Held(_)) {
                table.releases.insert((entry.due_ms, id));
            }
            table.insert_entry(id, entry);
        }
        Some(table)
    }

    fn shrink(&mut self) {
        self.entries.shrink_to(2 * self.entries.len());
        self.deadlines.shrink_to(2 * self.deadlines.len());
        self.chain_ends.shrink_to(2 * self.chain_ends.len());
    }

    fn prune_deadlines(&mut self) {
        while let Some((_, id)) = self.deadlines.front() {
            if self.entries.get(id).is_some_and(InFlightEntry::is_pending) {
                break;
            }
            self.deadlines.pop_front();
        }
    }
}

/// Hash of the channel of an encoded SEND; 0 if it cannot be decoded.
fn hash_channel(body: &[u8]) -> u64 {
    let Ok(send) = item::Send::decode(body) else { return 0 };
    hash_payload(send.channel_id.as_bytes()) ^ u64::from(send.channel_type.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TICKET: Option<Ticket> = Some(Ticket { raw_addr: 0, position: 1 });

    fn ack(id: MessageId) -> Sendack {
        wk_link::SendRefusal::SYSTEM_ERROR.to_sendack(id)
    }

    fn pending() -> PendingSend {
        let location = ConnLocation { conn: ConnId(1), index: 0, reactor: 0 };
        PendingSend {
            location,
            client_seq: 7,
            flags: Flags::NONE,
            id: None,
            size_bytes: 10,
            accepted_us: 0,
            body: "x".into(),
        }
    }

    #[test]
    fn only_the_first_sendack_counts() {
        let mut table = InFlightSends::default();
        table.insert(1, pending(), TICKET, 1_000);
        assert!(matches!(table.on_sendack(&ack(1)), (AckOutcome::Respond(_), TICKET)));
        assert!(matches!(table.on_sendack(&ack(1)), (AckOutcome::Late, None)));
        assert_eq!((table.pending_count(), table.next_due_ms()), (0, None));
    }

    #[test]
    fn sendack_after_expiry_only_settles() {
        let mut table = InFlightSends::default();
        table.insert(1, pending(), TICKET, 1_000);
        table.insert(2, pending(), TICKET, 1_000);
        assert!(table.expire(5_999).is_none());
        assert_eq!(table.expire(6_000).unwrap().0, 1);
        assert_eq!(table.expire(6_000).unwrap().0, 2);
        assert!(table.expire(60_000).is_none());
        assert!(matches!(table.on_sendack(&ack(1)), (AckOutcome::Late, TICKET)));
        assert_eq!(table.len(), 1);
        table.mark_settled(2);
        assert!(table.is_empty());
    }

    #[test]
    fn settled_send_without_sendack_expires_at_deadline() {
        let mut table = InFlightSends::default();
        table.insert(1, pending(), TICKET, 0);
        table.mark_settled(1);
        assert_eq!(table.pending_count(), 1);
        assert!(table.expire(5_000).is_some());
        assert!(table.is_empty());
    }

    #[test]
    fn expire_frees_the_memory_of_an_answered_burst() {
        let mut table = InFlightSends::default();
        for id in 1..=200 {
            table.insert(id, pending(), TICKET, 0);
        }
        for id in 1..=200 {
            assert!(matches!(table.on_sendack(&ack(id)), (AckOutcome::Respond(_), TICKET)));
        }
        assert!(table.expire(60_000).is_none());
        assert_eq!(table.entries.capacity(), 0);
        assert_eq!(table.deadlines.capacity(), 0);
        assert_eq!(table.chain_ends.capacity(), 0);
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
                    0 if sent.insert(id) => {
                        now += 1;
                        table.insert(id, pending(), TICKET, now);
                    }
                    1 => if let (AckOutcome::Respond(_), _) = table.on_sendack(&ack(id)) {
                        *responded.entry(id).or_insert(0) += 1;
                    },
                    2 => table.mark_settled(id),
                    3 => {
                        let before = table;
                        table = InFlightSends::unpack(before.pack(), |conn| ConnLocation { conn, index: 0, reactor: 0 })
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
                while let Some((_, ack)) = table.release_held(now) {
                    *responded.entry(ack.message_id).or_insert(0) += 1;
                }
                prop_assert_eq!(table.pending_count(),
                    sent.iter().filter(|id| !responded.contains_key(*id)).count() as u64);
            }
            prop_assert!(sent.iter().all(|id| responded.get(id) == Some(&1)));
            prop_assert!(table.is_empty());
            prop_assert!(table.chain_ends.is_empty());
        }
    }
}
