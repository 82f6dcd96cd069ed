//! Carries out refusals, so that a refused message is not stored (`docs/internals/delivery.md` §9).
//!
//! | [`SendState`] | Before the refusal | If the log cannot be asked |
//! |---|---|---|
//! | `SoleCopy` | a lookup for an earlier attempt, except after a system error | refused |
//! | `PossibleRetry` | a lookup, and then the refusal is proposed to the log | refused |
//! | `Contested`, `Released` | the refusal is proposed to the log | no response; proposed again later |

use std::collections::BTreeMap;

use wk_link::SendRefusal;
use wk_link::item::Sendack;
use wk_os::clock::millis;
use wk_proto::cluster::v1::{self as pb, Code};
use wk_types::limits::{SEND_DEADLINE, SEND_OUTCOME_DEADLINE};
use wk_types::{MessageId, MessageSeq, Reason};

use super::buckets::Buckets;
use super::counters::Counts;
use super::handler::Output;
use super::outcome::SendState;
use super::queries::Queries;
use super::registry::{ChannelIndex, ChannelRegistry};
use super::state::{Channel, DecidedMessage, IncomingMessage, PendingRefusal, SendDecision};
use crate::limits::{BATCH_REFUSALS_MAX, LOG_GRACE_MS, RETRY_DEADLINE_MS, UNRECORDED_REFUSALS_MAX};
use crate::lookups::DedupState;
use crate::types::Now;

mod compat;

/// Names a refusal that waits for a lookup.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RefusalId(u64);

/// Refusals that wait for a lookup. They do not hold up their channels.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    /// Each counts among the pending queries of its channel.
    lookups: BTreeMap<RefusalId, RefusalLookup>,
    last_lookup_id: RefusalId,
    /// Results for the next flush.
    results: Vec<(RefusalId, pb::QueryResult)>,
    /// `None`: the log records refusals.
    recent: Option<compat::RecentRefusals>,
}

#[derive(Debug)]
struct RefusalLookup {
    channel_index: ChannelIndex,
    message: IncomingMessage,
    pending: PendingRefusal,
    next: AfterLookup,
}

/// Next step if the message is not stored.
#[derive(Debug, Clone, Copy)]
enum AfterLookup {
    Refuse,
    Propose,
}

impl Refusals {
    pub(super) fn len(&self) -> usize {
        self.lookups.len()
    }

    pub(super) fn is_waiting_for(&self, lookup_id: RefusalId) -> bool {
        self.lookups.contains_key(&lookup_id)
    }

    pub(super) fn on_lookup_result(&mut self, lookup_id: RefusalId, result: pb::QueryResult) {
        self.results.push((lookup_id, result));
    }

    /// Lets the lookups of overdue refusals fail.
    pub(super) fn expire_lookups(&mut self, now: Now) {
        for (lookup_id, lookup) in &self.lookups {
            if lookup.pending.is_overdue(now) {
                let timeout = pb::QueryResult { error: Some(pb::Error::default()), ..pb::QueryResult::default() };
                self.results.push((*lookup_id, timeout));
            }
        }
    }

    /// Sets whether the log accepts proposed refusals.
    pub(super) fn set_log_records_refusals(&mut self, enabled: bool) {
        if enabled {
            self.recent = None;
        } else {
            self.recent.get_or_insert_default();
        }
    }

    /// Number of proposed refusals that one append may have.
    pub(super) fn batch_refusals_max(&self) -> usize {
        if self.recent.is_some() { 0 } else { BATCH_REFUSALS_MAX }
    }

    pub(super) fn check_invariants(&self, channels: &ChannelRegistry) {
        for lookup in self.lookups.values() {
            let channel = channels.assert_loaded(lookup.channel_index, "a refusal");
            assert!(!channel.pending_queries.is_empty(), "the lookup of a refusal is counted in its channel");
        }
    }
}

impl IncomingMessage {
    pub(super) fn acknowledge(&mut self, stored_id: MessageId, message_seq: MessageSeq, output: &mut impl Output) {
        if self.outcome.finish() != SendState::Finished {
            let ack = Sendack { message_id: self.message_id, stored_id, message_seq, reason: Reason::SUCCESS };
            output.send_sendack(self.conn, &ack, self.settle_token);
        }
    }

    /// Settles the item of a message whose response has to wait. Otherwise its senders could not remove later items
    /// from their outboxes, and would soon stop sending. Returns false if it was settled before.
    pub(super) fn release(&mut self, output: &mut impl Output) -> bool {
        let is_unsettled = self.outcome.release();
        if is_unsettled {
            output.settle(self.settle_token);
        }
        is_unsettled
    }

    /// Sends a refusal that is final.
    pub(super) fn send_refusal(&mut self, refusal: SendRefusal, counts: &mut Counts, output: &mut impl Output) {
        match self.outcome.finish() {
            SendState::Finished => return,
            SendState::Released => {
                output.send_sendack(self.conn, &refusal.to_sendack(self.message_id), self.settle_token)
            }
            _ => output.refuse(self.conn, self.message_id, refusal, self.settle_token),
        }
        counts.refused += u64::from(!self.is_refused_by_user_worker());
    }

    /// Finishes a message about which the log cannot be asked. A client that gets no response is disconnected by its
    /// gateway in the end, and repeats the SEND.
    pub(super) fn refuse_without_log(&mut self, refusal: SendRefusal, counts: &mut Counts, output: &mut impl Output) {
        if self.outcome.state() < SendState::Contested {
            self.send_refusal(refusal, counts, output);
        } else if !self.wants_ack() {
            // The other codes would tell the api's caller that nothing was stored.
            let code = if refusal.code == Code::Damaged { Code::Damaged } else { Code::UnknownOutcome };
            self.send_refusal(SendRefusal::for_error(code), counts, output);
        } else if self.outcome.finish() == SendState::Contested {
            output.settle(self.settle_token);
        }
    }
}

/// Decides how a message is refused.
pub(super) struct RefusalHandler<'a> {
    pub refusals: &'a mut Refusals,
    pub queries: &'a mut Queries,
    pub buckets: &'a Buckets,
    pub counts: &'a mut Counts,
}

impl RefusalHandler<'_> {
    /// Adds a message to the queue for appends, or begins its refusal.
    pub(super) fn enqueue_decided(
        &mut self,
        channel: &mut Channel,
        decided: DecidedMessage,
        now: Now,
        output: &mut impl Output,
    ) {
        let DecidedMessage { incoming, decision } = decided;
        match self.refusals.recent.as_ref().map_or(decision, |recent| recent.resolve(&incoming, decision)) {
            SendDecision::Refuse(refusal) => self.begin_refusal(channel, incoming, refusal, now, output),
            SendDecision::ProposeRefusal(pending)
                if pending.is_overdue(now) || self.buckets.refuses_messages(channel.bucket) =>
            {
                self.on_log_unavailable(channel, incoming, pending.refusal, output);
            }
            decision => channel.append_queue.push_back(DecidedMessage { incoming, decision }),
        }
    }

    fn begin_refusal(
        &mut self,
        channel: &mut Channel,
        mut message: IncomingMessage,
        refusal: SendRefusal,
        now: Now,
        output: &mut impl Output,
    ) {
        if let DedupState::Stored(id, seq) = message.dedup {
            self.counts.duplicates += 1;
            return message.acknowledge(id, seq, output);
        }
        let refusal = message.early_refusal.map_or(refusal, |early| early.to_refusal());
        if let Some(recent) = &mut self.refusals.recent {
            recent.record(&message, refusal);
        }
        if message.no_persist() || self.buckets.refuses_messages(channel.bucket) {
            return self.on_log_unavailable(channel, message, refusal, output);
        }
        // A lookup could miss an append that has not ended, be it this worker's or its predecessor's.
        let follows_own_attempt =
            message.outcome.state() < SendState::Contested && channel.is_storing(message.identity);
        let can_look_up = !follows_own_attempt && self.buckets.is_open(channel.bucket);
        if follows_own_attempt {
            message.outcome.on_earlier_attempt();
        }
        let pending = pending_refusal(&message, refusal, millis(SEND_DEADLINE), now);
        let duration_ms = match message.outcome.state() {
            SendState::SoleCopy if refusal.reason == Reason::SYSTEM_ERROR || !message.has_msg_no() => {
                return message.send_refusal(refusal, self.counts, output);
            }
            SendState::SoleCopy => return self.look_up_refused(channel, message, pending, AfterLookup::Refuse),
            SendState::PossibleRetry if can_look_up => {
                return self.look_up_refused(channel, message, pending, AfterLookup::Propose);
            }
            SendState::PossibleRetry => RETRY_DEADLINE_MS,
            SendState::Contested | SendState::Released => millis(SEND_OUTCOME_DEADLINE),
            SendState::Finished => return,
        };
        let decision = SendDecision::ProposeRefusal(pending_refusal(&message, refusal, duration_ms, now));
        channel.append_queue.push_back(DecidedMessage { incoming: message, decision });
    }

    fn on_log_unavailable(
        &mut self,
        channel: &mut Channel,
        mut message: IncomingMessage,
        refusal: SendRefusal,
        output: &mut impl Output,
    ) {
        let needs_log = message.wants_ack() && message.outcome.state() >= SendState::Contested;
        if needs_log && channel.unrecorded_refusals.len() < UNRECORDED_REFUSALS_MAX {
            message.release(output);
            channel.unrecorded_refusals.push((message, refusal));
        } else {
            message.refuse_without_log(refusal, self.counts, output);
        }
    }

    /// COMPAT: handles a proposed refusal that the log cannot record, when all appends before it have ended.
    pub(super) fn confirm_by_lookup(
        &mut self,
        channel: &mut Channel,
        mut message: IncomingMessage,
        pending: PendingRefusal,
        output: &mut impl Output,
    ) {
        if self.buckets.is_open(channel.bucket) {
            self.look_up_refused(channel, message, pending, AfterLookup::Refuse);
        } else {
            message.refuse_without_log(pending.refusal, self.counts, output);
        }
    }

    fn look_up_refused(
        &mut self,
        channel: &mut Channel,
        message: IncomingMessage,
        pending: PendingRefusal,
        next: AfterLookup,
    ) {
        channel.pending_queries.begin();
        self.refusals.last_lookup_id.0 += 1;
        let lookup_id = self.refusals.last_lookup_id;
        self.queries.query_refused(lookup_id, &channel.key, &message);
        self.refusals.lookups.insert(lookup_id, RefusalLookup { channel_index: channel.index, message, pending, next });
    }

    /// Continues with the refusals whose lookups have ended.
    pub(super) fn resume(&mut self, channels: &mut ChannelRegistry, now: Now, output: &mut impl Output) {
        for (lookup_id, result) in std::mem::take(&mut self.refusals.results) {
            // A lookup can time out and still get its response.
            let Some(lookup) = self.refusals.lookups.remove(&lookup_id) else { continue };
            let RefusalLookup { channel_index, mut message, pending, next } = lookup;
            let Some(mut channel) = channels.mark_dirty(channel_index) else { continue };
            channel.pending_queries.end();
            match next {
                _ if result.error.is_some() => message.refuse_without_log(pending.refusal, self.counts, output),
                _ if result.number != 0 => {
                    self.counts.duplicates += 1;
                    message.acknowledge(result.message_id, result.number, output);
                }
                AfterLookup::Refuse => message.send_refusal(pending.refusal, self.counts, output),
                AfterLookup::Propose => {
                    let decided = DecidedMessage { incoming: message, decision: SendDecision::ProposeRefusal(pending) };
                    self.enqueue_decided(&mut channel, decided, now, output);
                }
            }
        }
    }
}

/// Refusal that waits for the log until `duration_ms` after the message was accepted, but at least [`LOG_GRACE_MS`].
fn pending_refusal(message: &IncomingMessage, refusal: SendRefusal, duration_ms: u64, now: Now) -> PendingRefusal {
    let deadline_ms = message.accepted_ms.saturating_add(duration_ms).max(now.mono_ms + LOG_GRACE_MS);
    PendingRefusal { refusal, deadline_ms }
}
