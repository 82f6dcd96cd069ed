//! Takes messages with a decision to their outcome. Starts appends, handles their results, and ends those that cannot
//! succeed: at the deadline of a SEND, after the loss of a bucket, and while a shard is stopped.

use std::collections::VecDeque;
use std::mem::take;

use wk_link::SendRefusal;
use wk_os::clock::millis;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_telemetry::report_broken_invariant;

use super::{AppendResult, Appends, BatchLimits, PendingAppend, begin_attempt, needs_append};
use crate::channel::buckets::Buckets;
use crate::channel::counters::Counts;
use crate::channel::distribute::{Distribution, LogPosition};
use crate::channel::handler::Output;
use crate::channel::outgoing::CursorHold;
use crate::channel::queries::Queries;
use crate::channel::refusals::{RefusalHandler, Refusals};
use crate::channel::registry::{ChannelMut, ChannelRegistry};
use crate::channel::state::{Channel, DecidedMessage, SendDecision};
use crate::limits::{APPEND_BACKOFF, LEADER_RETRY_DELAY, LOG_GRACE_MS};
use crate::types::Now;

pub(in crate::channel) struct AppendHandler<'a> {
    pub appends: &'a mut Appends,
    pub buckets: &'a mut Buckets,
    /// Gets the messages that are accepted.
    pub distribution: &'a mut Distribution,
    /// Gets the messages that are refused.
    pub refusals: &'a mut Refusals,
    pub queries: &'a mut Queries,
    pub counts: &'a mut Counts,
}

impl AppendHandler<'_> {
    fn refusal_handler(&mut self) -> RefusalHandler<'_> {
        RefusalHandler { refusals: self.refusals, queries: self.queries, buckets: self.buckets, counts: self.counts }
    }

    /// Finishes messages at the front of the queue that need no append. Queues the channel when the message in front
    /// needs one.
    pub(in crate::channel) fn advance_queue(
        &mut self,
        channel: &mut ChannelMut<'_>,
        now: Now,
        output: &mut impl Output,
    ) {
        if channel.append.is_pending() {
            return;
        }
        let refusals_max = self.refusals.batch_refusals_max();
        while let Some(front) = channel.append_queue.front() {
            if needs_append(front.decision, refusals_max) {
                return self.appends.enqueue(channel);
            }
            if let Some(decided) = channel.append_queue.pop_front() {
                self.apply_decision(channel, decided, now, output);
            }
        }
    }

    /// Carries out a decision that needs no append.
    fn apply_decision(
        &mut self,
        channel: &mut ChannelMut<'_>,
        decided: DecidedMessage,
        now: Now,
        output: &mut impl Output,
    ) {
        let DecidedMessage { mut incoming, decision } = decided;
        match decision {
            SendDecision::ProposeRefusal(pending) => {
                self.refusal_handler().confirm_by_lookup(channel, incoming, pending, output);
            }
            SendDecision::Duplicate(id, seq) => {
                self.counts.duplicates += 1;
                // Do not distribute it again: this process did so when it stored the message, or when it read the
                // journal after its start.
                incoming.acknowledge(id, seq, output);
            }
            SendDecision::DistributeOnly => self.distribution.enqueue_unstored(channel, incoming, now),
            SendDecision::Store | SendDecision::Refuse(_) => {
                report_broken_invariant("a queued message that skips the log is neither to be stored nor refused");
            }
        }
    }

    /// Sends the next requests, with one batch per ready channel. A channel starts no append while too many bytes wait
    /// for distribution. It is queued again when it distributes some.
    pub(in crate::channel) fn start_appends(&mut self, channels: &mut ChannelRegistry, output: &mut impl Output) {
        if !self.distribution.has_capacity() {
            return;
        }
        let limits = BatchLimits {
            messages_max: self.appends.batch_messages_max,
            bytes_max: self.appends.batch_bytes_max,
            refusals_max: self.refusals.batch_refusals_max(),
        };
        self.counts.appends +=
            self.appends.send(channels, |channel| prepare(channel, self.buckets, self.distribution, limits), output);
    }

    /// Acknowledges and distributes the messages of a stored batch, in order.
    pub(in crate::channel) fn on_stored(
        &mut self,
        channel: &mut ChannelMut<'_>,
        appended: &pb::ChannelAppended,
        now: Now,
        output: &mut impl Output,
    ) {
        if channel.conversation_state.defer_responses(appended) {
            return;
        }
        let Some(append) = channel.append.pending.take() else {
            return report_broken_invariant("a channel keeps its append until the reply");
        };
        if appended.message_ids.len() != append.message_count || appended.message_seqs.len() != append.message_count {
            // The result is unreadable. Repeat the append: the cluster reports stored messages as duplicates.
            channel.append.pending = Some(append);
            return self.on_failed(channel, Code::UnknownOutcome, now, output);
        }
        let cursor_floor = append.cursor_floor;
        let cursor_generation = self.buckets.cursor_tracker(channel.bucket).generation();
        let position = |seq, journal_index| LogPosition {
            seq,
            timestamp_s: appended.timestamp,
            cursor_hold: CursorHold { journal_index, cursor_generation },
        };
        let mut results = AppendResult::decode_all(appended);
        let mut new_count = 0_u32;
        let mut retried_count = 0_u32;
        for decided in append.entries {
            if !decided.decision.is_appended() {
                self.apply_decision(channel, decided, now, output);
                continue;
            }
            let DecidedMessage { mut incoming, decision } = decided;
            match results.next() {
                Some(AppendResult::Stored(id, seq)) => {
                    incoming.acknowledge(id, seq, output);
                    self.counts.stored += 1;
                    new_count += 1;
                    self.distribution.enqueue_stored(channel, incoming, position(seq, appended.index), now);
                }
                Some(AppendResult::Duplicate(id, seq)) => {
                    incoming.acknowledge(id, seq, output);
                    self.counts.duplicates += 1;
                    // If an earlier attempt of this append stored it and the reply was lost, it still has to be
                    // distributed. Messages that were stored before a restart of this worker were distributed from the
                    // journal.
                    if id == incoming.message_id && append.attempts > 1 && decision == SendDecision::Store {
                        // The journal entry of the earlier attempt has an unknown index above `cursor_floor`, so the
                        // cursor must not pass `cursor_floor` yet.
                        retried_count += 1;
                        self.distribution.enqueue_stored(channel, incoming, position(seq, cursor_floor + 1), now);
                    }
                }
                Some(AppendResult::Refused) => {
                    let refusal = match decision {
                        SendDecision::ProposeRefusal(pending) => pending.refusal,
                        _ => SendRefusal::SYSTEM_ERROR,
                    };
                    incoming.send_refusal(refusal, self.counts, output);
                }
                Some(AppendResult::Importing) => {
                    let decision = incoming.decision_for_error(Code::Importing);
                    self.refusal_handler().enqueue_decided(channel, DecidedMessage { incoming, decision }, now, output);
                }
                None => report_broken_invariant("an append counts the messages of its batch"),
            }
        }
        let tracker = self.buckets.cursor_tracker(channel.bucket);
        tracker.add_messages(cursor_floor + 1, retried_count);
        tracker.add_messages(appended.index, new_count);
        tracker.end_append(cursor_floor);
        self.buckets.record_group_index(appended.group, appended.index);
    }

    /// Handles a batch that was not stored, or whose outcome is unknown.
    pub(in crate::channel) fn on_failed(
        &mut self,
        channel: &mut ChannelMut<'_>,
        code: Code,
        now: Now,
        output: &mut impl Output,
    ) {
        let Some(mut append) = channel.append.pending.take() else {
            return report_broken_invariant("a channel keeps its append until the reply");
        };
        append.in_flight = false;
        if code == Code::Fenced {
            self.counts.fenced += 1;
            if !self.buckets.is_owned(channel.bucket) {
                channel.append.pending = Some(append);
                return self.refuse_for_lost_bucket(channel, now, output);
            }
        }
        if code == Code::UnknownOutcome {
            for entry in append.entries.iter_mut().filter(|entry| entry.decision == SendDecision::Store) {
                append.outcome_unknown = true;
                entry.incoming.outcome.on_unknown_append();
            }
        }
        let should_retry = match code {
            Code::Fenced => true,
            // If an earlier attempt may have stored the messages, only a retry can show whether it did.
            Code::DiskFull => append.outcome_unknown,
            _ => code.is_retryable(),
        };
        if should_retry {
            self.counts.append_retries += 1;
            let backoff_ms = millis(match code {
                Code::NotLeader | Code::NoLeader => LEADER_RETRY_DELAY,
                _ => APPEND_BACKOFF.delay_after(append.attempts),
            });
            self.appends.retries.push((now.mono_ms.saturating_add(backoff_ms), channel.index));
            channel.append.pending = Some(append);
            return;
        }
        for DecidedMessage { incoming, decision } in &mut append.entries {
            match decision {
                SendDecision::Store => *decision = incoming.decision_for_error(code),
                SendDecision::ProposeRefusal(pending) => pending.deadline_ms = now.mono_ms,
                _ => {}
            }
        }
        for decided in append.entries.into_iter().chain(take(&mut channel.append_queue)) {
            self.refusal_handler().enqueue_decided(channel, decided, now, output);
        }
        self.buckets.cursor_tracker(channel.bucket).end_append(append.cursor_floor);
    }

    /// Puts the messages of a channel's append, if it has one, back into the queue.
    fn cancel_append(&mut self, channel: &mut Channel) {
        if let Some(append) = channel.append.pending.take() {
            for decided in append.entries.into_iter().rev() {
                channel.append_queue.push_front(decided);
            }
            self.buckets.cursor_tracker(channel.bucket).end_append(append.cursor_floor);
        }
    }

    /// Refuses the waiting messages of a channel that has a newer owner: no other worker will respond to them.
    fn refuse_for_lost_bucket(&mut self, channel: &mut ChannelMut<'_>, now: Now, output: &mut impl Output) {
        self.cancel_append(channel);
        for mut decided in take(&mut channel.append_queue) {
            match decided.decision {
                SendDecision::Store => decided.decision = SendDecision::SYSTEM_ERROR,
                SendDecision::DistributeOnly | SendDecision::Duplicate(..) => {
                    self.apply_decision(channel, decided, now, output);
                    continue;
                }
                SendDecision::Refuse(_) | SendDecision::ProposeRefusal(_) => {}
            }
            self.refusal_handler().enqueue_decided(channel, decided, now, output);
        }
    }

    /// Refuses the messages of a channel that needs a stopped or damaged shard. If that is only the shard of a user,
    /// the messages that have a decision continue.
    pub(in crate::channel) fn refuse_for_stopped_shard(
        &mut self,
        channel: &mut ChannelMut<'_>,
        now: Now,
        output: &mut impl Output,
    ) {
        let code = if self.buckets.is_damaged(channel.bucket) { Code::Damaged } else { Code::NoLeader };
        let refusal = SendDecision::Refuse(SendRefusal::for_error(code));
        let mut queued = VecDeque::new();
        if self.buckets.refuses_messages(channel.bucket) {
            self.abandon_append(channel, output);
            queued = take(&mut channel.append_queue);
        }
        let undecided =
            take(&mut channel.incoming).into_iter().map(|incoming| DecidedMessage { incoming, decision: refusal });
        for mut decided in queued.into_iter().chain(undecided) {
            if decided.decision.is_allowed() {
                decided.decision = refusal;
            }
            self.refusal_handler().enqueue_decided(channel, decided, now, output);
        }
        self.advance_queue(channel, now, output);
    }

    /// Cancels the append of a channel, if it has one. One that may have been stored is kept, because its messages must
    /// be distributed if it was. Its clients wait for the outcome, and the api is told that it is unknown.
    fn abandon_append(&mut self, channel: &mut Channel, output: &mut impl Output) {
        let Some(append) = &mut channel.append.pending else { return };
        if !append.in_flight && !append.outcome_unknown {
            return self.cancel_append(channel);
        }
        for DecidedMessage { incoming, decision } in &mut append.entries {
            match *decision {
                SendDecision::ProposeRefusal(pending) => {
                    incoming.refuse_without_log(pending.refusal, self.counts, output)
                }
                _ if !incoming.wants_ack() => {
                    incoming.send_refusal(SendRefusal::for_error(Code::UnknownOutcome), self.counts, output);
                }
                _ if append.outcome_unknown => _ = incoming.release(output),
                _ => {}
            }
        }
    }

    /// Queues appends whose retry is due, and applies the deadlines of their messages.
    pub(in crate::channel) fn retry_appends(
        &mut self,
        channels: &mut ChannelRegistry,
        now: Now,
        output: &mut impl Output,
    ) {
        let due: Vec<_> = self.appends.retries.extract_if(.., |(due_ms, _)| *due_ms <= now.mono_ms).collect();
        for (_, index) in due {
            if let Some(mut channel) = channels.get_mut_if_loaded(index) {
                self.expire_append(&mut channel, now, output);
                if channel.append.is_pending() {
                    self.appends.enqueue(&mut channel);
                }
            }
        }
        let in_flight: Vec<_> = self.appends.channels_in_flight().collect();
        for index in in_flight {
            if let Some(mut channel) = channels.get_mut(index) {
                self.expire_append(&mut channel, now, output);
            }
        }
    }

    /// Refuses the expired messages that wait for a decision or for their first append.
    pub(in crate::channel) fn expire_queued(
        &mut self,
        channels: &mut ChannelRegistry,
        now: Now,
        output: &mut impl Output,
    ) {
        for index in channels.busy_where(|channel| channel.has_overdue_message(now)) {
            if let Some(mut channel) = channels.get_mut(index) {
                self.expire_channel(&mut channel, now, output);
            }
        }
    }

    fn expire_channel(&mut self, channel: &mut ChannelMut<'_>, now: Now, output: &mut impl Output) {
        channel.mark_dirty();
        let (expired, waiting) = channel.incoming.drain(..).partition(|message| message.is_expired(now));
        channel.incoming = waiting;
        let expired =
            expired.into_iter().map(|incoming| DecidedMessage { incoming, decision: SendDecision::SYSTEM_ERROR });
        self.counts.expired += expired.len() as u64;
        for mut decided in take(&mut channel.append_queue).into_iter().chain(expired) {
            if decided.decision.is_allowed() && decided.incoming.is_expired(now) {
                decided.decision = SendDecision::SYSTEM_ERROR;
                self.counts.expired += 1;
            }
            match decided.decision {
                SendDecision::Duplicate(..) => self.apply_decision(channel, decided, now, output),
                _ => self.refusal_handler().enqueue_decided(channel, decided, now, output),
            }
        }
    }

    /// Applies the deadline to the messages of a channel's append. Cancels the append if one has expired and none can
    /// have been stored; the others are then in the queue again.
    fn expire_append(&mut self, channel: &mut ChannelMut<'_>, now: Now, output: &mut impl Output) {
        // An append can end before its retry is due.
        let Some(append) = &mut channel.append.pending else { return };
        let mut is_cancelled = false;
        for DecidedMessage { incoming, decision } in &mut append.entries {
            match *decision {
                SendDecision::ProposeRefusal(pending) if pending.is_overdue(now) => {
                    incoming.refuse_without_log(pending.refusal, self.counts, output);
                }
                SendDecision::Store if incoming.is_expired(now) => {
                    // A released message can only be refused by the log. So a request that is about to fail gets time.
                    let is_stalled = append.in_flight && now.mono_ms >= incoming.deadline_ms() + LOG_GRACE_MS;
                    if append.outcome_unknown || is_stalled {
                        self.counts.expired += u64::from(incoming.release(output));
                    } else {
                        is_cancelled = !append.in_flight;
                    }
                }
                _ => {}
            }
        }
        if is_cancelled {
            self.cancel_append(channel);
            self.expire_channel(channel, now, output);
        }
    }
}

/// Returns the append that a ready channel adds to the next request, if it can send one.
fn prepare<'a>(
    channel: &'a mut Channel,
    buckets: &mut Buckets,
    distribution: &Distribution,
    limits: BatchLimits,
) -> Option<&'a PendingAppend> {
    let can_send = match &channel.append.pending {
        // A retry can become due after its append was cancelled or resumed. A second request would get a second reply,
        // which would be taken for that of the next append.
        Some(append) => !append.in_flight,
        None => {
            channel.append_queue.front().is_some_and(|front| needs_append(front.decision, limits.refusals_max))
                && distribution.has_capacity_for(channel)
        }
    };
    // The channel is queued again when its bucket serves.
    if !can_send || !buckets.is_serving(channel.bucket) {
        return None;
    }
    let tracker = buckets.cursor_tracker(channel.bucket);
    Some(begin_attempt(channel, tracker, limits))
}
