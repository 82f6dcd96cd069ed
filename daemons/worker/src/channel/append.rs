//! Appends messages to the log: builds the batches, handles the replies, and retries appends whose outcome is unknown.
//!
//! No timer delays a batch. Waiting messages are sent as soon as fewer than [`APPENDS_IN_FLIGHT`] requests are in
//! flight; those that come meanwhile form the next request.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use slab::Slab;
use wk_base::clock::millis;
use wk_link::SendRefusal;
use wk_link::record::{ChannelBatch, encode_refusal};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_types::limits::APPEND_CHANNELS_MAX;

use super::buckets::Buckets;
use super::distribute::LogPosition;
use super::handler::{ChannelWorker, Output, Rules};
use super::state::{Channel, DecidedMessage, PendingAppend, Verdict};
use crate::limits::{APPEND_BACKOFF, APPEND_BYTES_MAX, APPEND_MESSAGES_MAX, APPENDS_IN_FLIGHT, LEADER_RETRY_DELAY};
use crate::types::Now;

/// Channels that have messages to append.
#[derive(Debug, Default)]
pub struct AppendQueue {
    /// Channels for the next requests, in order.
    ready: VecDeque<usize>,
    /// Channels of each request in flight.
    in_flight: Slab<Vec<usize>>,
    /// Time of each planned retry, and its channel. Unit: monotonic ms.
    retries: Vec<(u64, usize)>,
}

impl AppendQueue {
    /// True while a failed append waits for its retry.
    pub(super) fn has_retries(&self) -> bool {
        !self.retries.is_empty()
    }

    /// Queues a channel for the next request, unless it is queued already.
    pub(super) fn enqueue(&mut self, channel_index: usize, channel: &mut Channel) {
        if !channel.in_append_queue {
            channel.in_append_queue = true;
            self.ready.push_back(channel_index);
        }
    }

    /// Sends the next requests and returns their number. `prepare` returns the batch of a channel and the number of its
    /// messages.
    fn send(&mut self, mut prepare: impl FnMut(usize) -> Option<(Bytes, usize)>, output: &mut impl Output) -> u64 {
        let mut sent = 0;
        while !self.ready.is_empty() && self.in_flight.len() < APPENDS_IN_FLIGHT {
            let mut channel_indexes = Vec::new();
            let mut batches = BytesMut::new();
            let mut message_count = 0;
            while batches.len() < APPEND_BYTES_MAX
                && message_count < APPEND_MESSAGES_MAX
                && channel_indexes.len() < APPEND_CHANNELS_MAX
            {
                let Some(channel_index) = self.ready.pop_front() else { break };
                let Some((batch, count)) = prepare(channel_index) else { continue };
                batches.extend_from_slice(&batch);
                message_count += count;
                channel_indexes.push(channel_index);
            }
            let Ok(channel_count @ 1..) = u32::try_from(channel_indexes.len()) else { continue };
            sent += 1;
            let request_id = self.in_flight.insert(channel_indexes);
            output.send_append(request_id, channel_count, batches.freeze());
        }
        sent
    }
}

impl ChannelWorker {
    /// Finishes messages at the front of the queue that need no append. Queues the channel when the message in front
    /// needs one.
    pub(super) fn advance_queue(&mut self, channel_index: usize, now: Now, output: &mut impl Output) {
        let refusals_max = self.batch_refusals_max();
        loop {
            let Some(channel) = self.channels.get_mut(channel_index) else { return };
            if channel.append.is_some() {
                return;
            }
            match channel.append_queue.front().map(|entry| entry.verdict) {
                None => return,
                Some(verdict) if needs_append(verdict, refusals_max) => {
                    return self.appends.enqueue(channel_index, channel);
                }
                Some(_) => {}
            }
            let Some(decided) = channel.append_queue.pop_front() else { return };
            self.apply_verdict(channel_index, decided, now, output);
        }
    }

    /// Carries out a verdict that needs no append.
    pub(super) fn apply_verdict(
        &mut self,
        channel_index: usize,
        decided: DecidedMessage,
        now: Now,
        output: &mut impl Output,
    ) {
        let DecidedMessage { mut incoming, verdict } = decided;
        match verdict {
            Verdict::ProposeRefusal(pending) => self.confirm_by_lookup(channel_index, incoming, pending, output),
            Verdict::Duplicate(id, seq) => {
                self.counts.duplicates += 1;
                // Do not distribute it again: this process did so when it stored the message, or when it read the
                // journal after its start.
                incoming.acknowledge(id, seq, output);
            }
            Verdict::DistributeOnly => self.enqueue_unstored(channel_index, incoming, now),
            // INVARIANT: never called with these verdicts.
            Verdict::Store | Verdict::Refuse(_) => self.counts.malformed += 1,
        }
    }

    /// Sends the next requests, with one batch per ready channel. A channel starts no append while too many bytes wait
    /// for distribution. It is queued again when it distributes some.
    pub(super) fn start_appends(&mut self, output: &mut impl Output) {
        if self.distribution.has_capacity() {
            let refusals_max = self.batch_refusals_max();
            let prepare = |channel_index| {
                let channel = self.channels.get_mut(channel_index)?;
                channel.in_append_queue = false;
                let can_start =
                    channel.append_queue.front().is_some_and(|front| needs_append(front.verdict, refusals_max))
                        && self.distribution.has_capacity_for(channel);
                if channel.append.is_none() && !can_start {
                    return None;
                }
                prepare_batch(channel, &mut self.buckets, &self.rules, refusals_max)
            };
            self.counts.appends += self.appends.send(prepare, output);
        }
    }

    /// Handles the reply to a request; `Err`: the whole request failed with this code.
    pub fn on_append_reply(
        &mut self,
        request_id: usize,
        reply: Result<pb::AppendReply, Code>,
        now: Now,
        output: &mut impl Output,
    ) {
        let Some(channel_indexes) = self.appends.in_flight.try_remove(request_id) else { return };
        let mut results = match reply {
            // A reply with the wrong number of channels is a bug in the cluster. Its results cannot be matched to the
            // channels.
            Ok(reply) if reply.channels.len() == channel_indexes.len() => reply.channels.into_iter().map(Ok).collect(),
            Ok(_) => vec![Err(Code::UnknownOutcome); channel_indexes.len()],
            Err(code) => vec![Err(code); channel_indexes.len()],
        }
        .into_iter();
        for channel_index in channel_indexes {
            match results.next() {
                Some(Ok(pb::ChannelAppended { error: Some(error), .. })) => {
                    self.on_append_failed(channel_index, error.code(), now, output)
                }
                Some(Ok(appended)) => self.on_stored(channel_index, &appended, now, output),
                Some(Err(code)) => self.on_append_failed(channel_index, code, now, output),
                None => {}
            }
            self.channels.mark_dirty(channel_index);
        }
    }

    /// Acknowledges and distributes the messages of a stored batch, in order.
    pub(super) fn on_stored(
        &mut self,
        channel_index: usize,
        appended: &pb::ChannelAppended,
        now: Now,
        output: &mut impl Output,
    ) {
        let Some(channel) = self.channels.get_mut(channel_index) else { return };
        if channel.conversation_state.defer_responses(appended) {
            return;
        }
        let Some(append) = channel.append.take() else { return };
        let bucket = channel.bucket;
        if appended.message_ids.len() != append.message_count || appended.message_seqs.len() != append.message_count {
            // The result is unreadable. Repeat the append: the cluster reports stored messages as duplicates.
            channel.append = Some(append);
            self.on_append_failed(channel_index, Code::UnknownOutcome, now, output);
            return;
        }
        let cursor_floor = append.cursor_floor;
        let retried = append.attempts > 1;
        let mut position = 0_usize;
        let mut new_count = 0_u32;
        let mut retried_count = 0_u32;
        for decided in append.entries {
            if !decided.verdict.is_appended() {
                self.apply_verdict(channel_index, decided, now, output);
                continue;
            }
            let mut incoming = decided.incoming;
            let id = appended.message_ids.get(position).copied().unwrap_or_default();
            let seq = appended.message_seqs.get(position).copied().unwrap_or_default();
            let stored_at = LogPosition { seq, timestamp_s: appended.timestamp, journal_index: appended.index };
            let is_duplicate = appended.duplicates.get(position).copied().unwrap_or(false);
            position += 1;
            let proposed =
                if let Verdict::ProposeRefusal(pending) = decided.verdict { Some(pending.refusal) } else { None };
            if seq == 0 && is_duplicate {
                incoming.send_refusal(proposed.unwrap_or(SendRefusal::SYSTEM_ERROR), &mut self.counts, output);
                continue;
            }
            if seq == 0 {
                let verdict = incoming.verdict_for_error(Code::Importing);
                self.enqueue_decided(channel_index, DecidedMessage { incoming, verdict }, now, output);
                continue;
            }
            incoming.acknowledge(id, seq, output);
            if is_duplicate {
                self.counts.duplicates += 1;
                // An earlier attempt of this append stored it and the reply was lost, so it still has to be
                // distributed. Messages that were stored before a restart of this worker were distributed from the
                // journal.
                if id != incoming.message_id || !retried || proposed.is_some() {
                    continue;
                }
                // The journal entry of the earlier attempt has an unknown index above `cursor_floor`, so the cursor
                // must not pass `cursor_floor` yet.
                retried_count += 1;
                self.enqueue_stored(
                    channel_index,
                    incoming,
                    LogPosition { journal_index: cursor_floor + 1, ..stored_at },
                    now,
                );
                continue;
            }
            self.counts.stored += 1;
            new_count += 1;
            self.enqueue_stored(channel_index, incoming, stored_at, now);
        }
        let tracker = self.buckets.cursor_tracker(bucket);
        tracker.add_messages(cursor_floor + 1, retried_count);
        tracker.add_messages(appended.index, new_count);
        tracker.end_append(cursor_floor);
        self.buckets.record_group_index(appended.group, appended.index);
    }

    /// Handles a batch that was not stored, or whose outcome is unknown.
    fn on_append_failed(&mut self, channel_index: usize, code: Code, now: Now, output: &mut impl Output) {
        if let Some(append) = self.channels.get_mut(channel_index).and_then(|channel| channel.append.as_mut()) {
            append.in_flight = false;
        }
        if code == Code::Fenced {
            self.on_fenced(channel_index, now, output);
        }
        let should_retry = self.should_retry_append(channel_index, code);
        let Some(channel) = self.channels.get_mut(channel_index) else { return };
        let Some(append) = &mut channel.append else { return };
        if code == Code::UnknownOutcome {
            for entry in append.entries.iter_mut().filter(|entry| entry.verdict == Verdict::Store) {
                append.outcome_unknown = true;
                entry.incoming.outcome.on_unknown_append();
            }
        }
        if should_retry {
            self.counts.append_retries += 1;
            let backoff_ms = millis(match code {
                Code::NotLeader | Code::NoLeader => LEADER_RETRY_DELAY,
                _ => APPEND_BACKOFF.delay_after(append.attempts),
            });
            self.appends.retries.push((now.mono_ms.saturating_add(backoff_ms), channel_index));
            return;
        }
        let Some(mut append) = channel.append.take() else { return };
        for DecidedMessage { incoming, verdict } in &mut append.entries {
            match verdict {
                Verdict::Store => *verdict = incoming.verdict_for_error(code),
                Verdict::ProposeRefusal(pending) => pending.deadline_ms = now.mono_ms,
                _ => {}
            }
        }
        for decided in append.entries.into_iter().chain(std::mem::take(&mut channel.append_queue)) {
            self.enqueue_decided(channel_index, decided, now, output);
        }
        self.release_cursor_floor(channel_index, append.cursor_floor);
    }

    pub(super) fn release_cursor_floor(&mut self, channel_index: usize, cursor_floor: u64) {
        if let Some(channel) = self.channels.get(channel_index) {
            self.buckets.cursor_tracker(channel.bucket).end_append(cursor_floor);
        }
    }

    /// Queues appends whose retry is due, and applies the deadlines of their messages.
    pub(super) fn retry_appends(&mut self, now: Now, output: &mut impl Output) {
        let due: Vec<_> = self.appends.retries.extract_if(.., |(due_ms, _)| *due_ms <= now.mono_ms).collect();
        for (_, channel_index) in due {
            if self.expire_append(channel_index, now, output) {
                continue;
            }
            if let Some(channel) = self.channels.get_mut(channel_index)
                && channel.append.is_some()
            {
                self.appends.enqueue(channel_index, channel);
            }
        }
        let in_flight: Vec<usize> =
            self.appends.in_flight.iter().flat_map(|(_, channel_indexes)| channel_indexes.iter().copied()).collect();
        for channel_index in in_flight {
            self.expire_append(channel_index, now, output);
        }
    }

    /// Puts the messages of an append back into the queue.
    pub(super) fn cancel_append(&mut self, channel_index: usize) {
        let Some(channel) = self.channels.get_mut(channel_index) else { return };
        let Some(append) = channel.append.take() else { return };
        for decided in append.entries.into_iter().rev() {
            channel.append_queue.push_front(decided);
        }
        self.release_cursor_floor(channel_index, append.cursor_floor);
    }
}

/// Whether a message with this verdict goes into a batch.
fn needs_append(verdict: Verdict, refusals_max: usize) -> bool {
    verdict == Verdict::Store || (refusals_max > 0 && verdict.is_appended())
}

/// Bytes of a message in a batch.
fn encode_entry(DecidedMessage { incoming, verdict }: &DecidedMessage) -> Cow<'_, [u8]> {
    match verdict {
        Verdict::Store => Cow::Borrowed(&incoming.message),
        _ => incoming
            .decode_message()
            .map_or_else(Vec::new, |message| encode_refusal(&message, &incoming.message).into())
            .into(),
    }
}

/// Returns the encoded batch of a channel's append and the number of its messages. Repeats an unfinished append, or
/// gathers a new one from the queue.
fn prepare_batch(
    channel: &mut Channel,
    buckets: &mut Buckets,
    rules: &Rules,
    refusals_max: usize,
) -> Option<(Bytes, usize)> {
    if !buckets.is_serving(channel.bucket) {
        // The channel is queued again when that changes.
        return None;
    }
    // A retry can become due after its append was cancelled or resumed. A second request would get a second reply,
    // which would be taken for that of the next append.
    if channel.append.as_ref().is_some_and(|append| append.in_flight) {
        return None;
    }
    let append = match channel.append.take() {
        Some(append) => append,
        None => build_batch(buckets.cursor_tracker(channel.bucket).begin_append(), channel, rules, refusals_max),
    };
    let append = channel.append.insert(PendingAppend { attempts: append.attempts + 1, in_flight: true, ..append });
    Some((append.encoded_batch.clone(), append.message_count))
}

/// Takes the next batch from a channel's queue, in order and up to the limits. Messages between them that need no
/// append are included, so that they stay in order.
fn build_batch(cursor_floor: u64, channel: &mut Channel, rules: &Rules, refusals_max: usize) -> PendingAppend {
    let mut entries = Vec::new();
    let mut message_count = 0;
    let mut refusal_count = 0;
    let mut bytes = 0;
    while let Some(next) = channel.append_queue.front() {
        if next.verdict.is_appended() {
            let len = next.incoming.message.len();
            // Refusals have their own limit, so that expired replays do not take the place of new messages.
            let is_refusal = next.verdict != Verdict::Store;
            let is_full = match is_refusal {
                true => refusal_count >= refusals_max,
                false => message_count - refusal_count >= rules.batch_messages_max,
            };
            if message_count > 0 && (is_full || bytes + len > rules.batch_bytes_max) {
                break;
            }
            message_count += 1;
            refusal_count += usize::from(is_refusal);
            bytes += len;
        }
        let Some(next) = channel.append_queue.pop_front() else { break };
        entries.push(next);
    }
    let mut encoded_batch = BytesMut::with_capacity(bytes + message_count * 12 + channel.key.id.len() + 16);
    let appended = entries.iter().filter(|entry| entry.verdict.is_appended());
    let messages: Vec<_> = appended.clone().map(encode_entry).collect();
    let senders = appended.map(|entry| (entry.incoming.conn, &*entry.incoming.sender_channel_id));
    ChannelBatch::encode_with_senders(
        &mut encoded_batch,
        &channel.key.id,
        channel.key.kind,
        messages.iter().map(|message| &**message),
        senders,
    );
    PendingAppend {
        entries,
        encoded_batch: encoded_batch.freeze(),
        message_count,
        attempts: 0,
        outcome_unknown: false,
        in_flight: false,
        cursor_floor,
    }
}
