//! Appends messages to the log: builds the batches, handles the replies, and retries appends whose outcome is unknown.
//!
//! No timer delays a batch. Waiting messages are sent as soon as fewer than [`APPENDS_IN_FLIGHT`] requests are in flight; those that come meanwhile
//! form the next request.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use slab::Slab;
use wk_link::item;
use wk_link::record::ChannelBatch;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_types::Reason;
use wk_types::limits::APPEND_CHANNELS_MAX;

use super::buckets::Buckets;
use super::cache::{Append, Appending, Chan, Incoming, Verdict};
use super::handle::{Channels, Out, Rules};
use crate::limits::{APPEND_BYTES_MAX, APPEND_MESSAGES_MAX, APPEND_RETRY_MAX_MS, APPEND_RETRY_MIN_MS, APPENDS_IN_FLIGHT};
use crate::origin::Now;

/// Channels that have messages to append.
#[derive(Debug, Default)]
pub struct Appends {
    /// Channels for the next requests, in order.
    ready: VecDeque<usize>,
    /// Channels of each request in flight.
    requests: Slab<Vec<usize>>,
    /// Time of each planned retry, and its channel. Unit: monotonic ms.
    delayed: Vec<(u64, usize)>,
}

impl Appends {
    /// Queues a channel for the next request, unless it is queued already.
    pub(super) fn queue(&mut self, index: usize, chan: &mut Chan) {
        if !chan.queued {
            chan.queued = true;
            self.ready.push_back(index);
        }
    }

    /// Sends the next requests and returns their number. `prepare` returns the frame of a channel and the number of its messages.
    fn send(&mut self, mut prepare: impl FnMut(usize) -> Option<(Bytes, usize)>, out: &mut impl Out) -> u64 {
        let mut sent = 0;
        while !self.ready.is_empty() && self.requests.len() < APPENDS_IN_FLIGHT {
            let mut chans = Vec::new();
            let mut batches = BytesMut::new();
            let mut messages = 0;
            while batches.len() < APPEND_BYTES_MAX && messages < APPEND_MESSAGES_MAX && chans.len() < APPEND_CHANNELS_MAX {
                let Some(index) = self.ready.pop_front() else { break };
                let Some((frame, count)) = prepare(index) else { continue };
                batches.extend_from_slice(&frame);
                messages += count;
                chans.push(index);
            }
            let Ok(channels @ 1..) = u32::try_from(chans.len()) else { continue };
            sent += 1;
            let request = self.requests.insert(chans);
            out.append(request, channels, batches.freeze());
        }
        sent
    }
}

impl Channels {
    /// Finishes messages at the front of the queue that need no append. Queues the channel when the message in front has to be stored.
    pub(super) fn move_on(&mut self, index: usize, now: Now, out: &mut impl Out) {
        loop {
            let Some(chan) = self.chans.get_mut(index) else { return };
            if chan.append.is_some() {
                return;
            }
            match chan.appending.front().map(|d| d.verdict) {
                None => return,
                Some(Verdict::Store) => return self.appends.queue(index, chan),
                Some(_) => {}
            }
            let Some(appending) = chan.appending.pop_front() else { return };
            self.finish(index, appending, now, out);
        }
    }

    /// Carries out a verdict that needs no append.
    pub(super) fn finish(&mut self, index: usize, appending: Appending, now: Now, out: &mut impl Out) {
        let Appending { incoming, verdict } = appending;
        match verdict {
            Verdict::Refuse(reason) => {
                self.counts.refused += 1;
                answer(&incoming, reason, (incoming.message_id, 0), out);
            }
            Verdict::NotStored(code) => {
                self.counts.refused += 1;
                // The api takes every reason except `SYSTEM_ERROR` as a refusal by the rules, not as an error.
                let is_refused = code == Code::Importing && !incoming.conn.is_none();
                let reason = if is_refused { Reason::NOT_ALLOW_SEND } else { Reason::SYSTEM_ERROR };
                answer_with(&incoming, reason, code, (incoming.message_id, 0), out);
            }
            Verdict::Known(id, seq) => {
                self.counts.duplicates += 1;
                // Do not distribute it again: this process did so when it stored the message, or when it read the journal after its start.
                answer(&incoming, Reason::SUCCESS, (id, seq), out);
            }
            Verdict::Pass => self.enqueue_unstored(index, incoming, now),
            // INVARIANT: never called with this verdict.
            Verdict::Store => self.counts.broken += 1,
        }
    }

    /// Sends the next requests, with one batch per ready channel. Sends nothing while too many bytes wait for distribution.
    pub(super) fn start_appends(&mut self, out: &mut impl Out) {
        if self.distribution.has_room() {
            let prepare = |index| prepare(self.chans.get_mut(index)?, &mut self.buckets, &self.rules);
            self.counts.appends += self.appends.send(prepare, out);
        }
    }

    /// Handles the reply to a request; `Err`: the whole request failed with this code.
    pub fn appended(&mut self, request: usize, reply: Result<pb::AppendReply, Code>, now: Now, out: &mut impl Out) {
        let Some(chans) = self.appends.requests.try_remove(request) else { return };
        let mut results = match reply {
            // A reply with the wrong number of channels is a bug in the cluster. Its results cannot be matched to the channels.
            Ok(reply) if reply.channels.len() == chans.len() => reply.channels.into_iter().map(Ok).collect(),
            Ok(_) => vec![Err(Code::UnknownOutcome); chans.len()],
            Err(code) => vec![Err(code); chans.len()],
        }
        .into_iter();
        for index in chans {
            match results.next() {
                Some(Ok(pb::ChannelAppended { error: Some(error), .. })) => self.not_appended(index, error.code(), now, out),
                Some(Ok(appended)) => self.stored(index, &appended, now, out),
                Some(Err(code)) => self.not_appended(index, code, now, out),
                None => {}
            }
            self.chans.touch(index);
        }
    }

    /// Answers and distributes the messages of a stored batch, in order.
    pub(super) fn stored(&mut self, index: usize, appended: &pb::ChannelAppended, now: Now, out: &mut impl Out) {
        let Some(chan) = self.chans.get_mut(index) else { return };
        if chan.named.hold_answers(appended) {
            return;
        }
        let Some(append) = chan.append.take() else { return };
        let bucket = chan.bucket;
        if appended.message_ids.len() != append.messages || appended.message_seqs.len() != append.messages {
            // The result is unreadable. Repeat the append: the cluster reports stored messages as duplicates.
            chan.append = Some(append);
            self.not_appended(index, Code::UnknownOutcome, now, out);
            return;
        }
        let (floor, retried) = (append.floor, append.attempts > 1);
        let mut at = 0_usize;
        let mut open = 0_u32;
        let mut open_before = 0_u32;
        for appending in append.entries {
            if appending.verdict != Verdict::Store {
                self.finish(index, appending, now, out);
                continue;
            }
            let incoming = appending.incoming;
            let id = appended.message_ids.get(at).copied().unwrap_or_default();
            let seq = appended.message_seqs.get(at).copied().unwrap_or_default();
            let duplicate = appended.duplicates.get(at).copied().unwrap_or(false);
            at += 1;
            if seq == 0 {
                self.finish(index, Appending { incoming, verdict: Verdict::NotStored(Code::Importing) }, now, out);
                continue;
            }
            answer(&incoming, Reason::SUCCESS, (id, seq), out);
            if duplicate {
                self.counts.duplicates += 1;
                // An earlier attempt of this append stored it and the reply was lost, so it still has to be distributed. Messages that were stored
                // before a restart of this worker were distributed from the journal.
                if id != incoming.message_id || !retried {
                    continue;
                }
                // The journal entry of the earlier attempt has an unknown index above `floor`, so the cursor must not pass `floor` yet.
                open_before += 1;
                self.enqueue(index, incoming, seq, appended.timestamp, floor + 1);
                continue;
            }
            self.counts.stored += 1;
            open += 1;
            self.enqueue(index, incoming, seq, appended.timestamp, appended.index);
        }
        let tracker = self.buckets.tracker(bucket);
        tracker.opened(floor + 1, open_before);
        tracker.opened(appended.index, open);
        tracker.end(floor);
        self.buckets.reached(appended.group, appended.index);
    }

    /// Handles a batch that was not stored, or whose outcome is unknown.
    fn not_appended(&mut self, index: usize, code: Code, now: Now, out: &mut impl Out) {
        if let Some(append) = self.chans.get_mut(index).and_then(|c| c.append.as_mut()) {
            append.sent = false;
        }
        if code == Code::Fenced {
            self.fenced(index, now, out);
        }
        let again = self.is_repeated(index, code);
        let Some(chan) = self.chans.get_mut(index) else { return };
        let Some(append) = &mut chan.append else { return };
        append.unknown |= code == Code::UnknownOutcome;
        if again {
            self.counts.append_retries += 1;
            let doubled = APPEND_RETRY_MIN_MS << append.attempts.saturating_sub(1).min(8);
            self.appends.delayed.push((now.mono_ms.saturating_add(doubled.min(APPEND_RETRY_MAX_MS)), index));
            return;
        }
        let Some(append) = chan.append.take() else { return };
        self.release(index, append.floor);
        for mut appending in append.entries {
            if appending.verdict == Verdict::Store {
                appending.verdict = Verdict::NotStored(code);
            }
            self.finish(index, appending, now, out);
        }
    }

    pub(super) fn release(&mut self, index: usize, floor: u64) {
        if let Some(chan) = self.chans.get(index) {
            self.buckets.tracker(chan.bucket).end(floor);
        }
    }

    /// Queues appends whose retry is due. Answers clients whose deadline has passed.
    pub(super) fn repeat_appends(&mut self, now: Now, out: &mut impl Out) {
        let due: Vec<_> = self.appends.delayed.extract_if(.., |(at, _)| *at <= now.mono_ms).collect();
        for (_, index) in due {
            if self.give_up_late(index, now, out) {
                continue;
            }
            if let Some(chan) = self.chans.get_mut(index)
                && chan.append.is_some()
            {
                self.appends.queue(index, chan);
            }
        }
        let slow: Vec<usize> = self.appends.requests.iter().flat_map(|(_, chans)| chans.iter().copied()).collect();
        for index in slow {
            self.give_up_late(index, now, out);
        }
    }

    /// Answers clients that have waited too long, with reason 15. Returns true if the append was cancelled, which is possible only if none of its
    /// messages was stored. Its messages are then in the queue again.
    fn give_up_late(&mut self, index: usize, now: Now, out: &mut impl Out) -> bool {
        let Some(chan) = self.chans.get_mut(index) else { return false };
        let Some(append) = &mut chan.append else { return false };
        let late = |d: &Appending| d.verdict == Verdict::Store && !d.incoming.answered && Self::is_late(&d.incoming, now);
        if !append.entries.iter().any(late) {
            return false;
        }
        if append.unknown || append.sent {
            // Later messages of the channel still wait for this append, but the client does not.
            for appending in append.entries.iter_mut().filter(|d| late(d)) {
                answer(&appending.incoming, Reason::SYSTEM_ERROR, (appending.incoming.message_id, 0), out);
                appending.incoming.answered = true;
                self.counts.late += 1;
            }
            return false;
        }
        let Some(append) = chan.append.take() else { return false };
        for mut appending in append.entries.into_iter().rev() {
            if late(&appending) {
                appending.verdict = Verdict::Refuse(Reason::SYSTEM_ERROR);
                self.counts.late += 1;
            }
            chan.appending.push_front(appending);
        }
        self.release(index, append.floor);
        self.chans.touch(index);
        self.move_on(index, now, out);
        true
    }
}

/// Answers the client or api that sent a message, unless it has an answer already.
fn answer(incoming: &Incoming, reason: Reason, stored: (i64, u64), out: &mut impl Out) {
    answer_with(incoming, reason, Code::Unspecified, stored, out);
}

/// Like [`answer`], with the error of the cluster.
fn answer_with(incoming: &Incoming, reason: Reason, code: Code, stored: (i64, u64), out: &mut impl Out) {
    if !incoming.answered {
        let ack = item::Sendack { message_id: incoming.message_id, stored_id: stored.0, message_seq: stored.1, reason };
        out.sendack(incoming.conn, &ack, code, incoming.origin);
    }
}

/// Returns the frame of a channel's append and the number of its messages. Repeats an unfinished append, or gathers a new one from the queue.
fn prepare(chan: &mut Chan, buckets: &mut Buckets, rules: &Rules) -> Option<(Bytes, usize)> {
    chan.queued = false;
    if !buckets.moves(chan.bucket) {
        // The channel is queued again when its bucket opens.
        return None;
    }
    let append = match chan.append.take() {
        Some(append) => append,
        None => gather(buckets.tracker(chan.bucket).begin(), chan, rules),
    };
    let append = chan.append.insert(Append { attempts: append.attempts + 1, sent: true, ..append });
    Some((append.frame.clone(), append.messages))
}

/// Takes the next batch from a channel's queue, in order and up to the limits. Messages between them that need no append are included, so that
/// all answers stay in order.
fn gather(floor: u64, chan: &mut Chan, rules: &Rules) -> Append {
    let mut entries = Vec::new();
    let mut messages = 0;
    let mut bytes = 0;
    while let Some(next) = chan.appending.front() {
        if next.verdict == Verdict::Store {
            let len = next.incoming.message.len();
            if messages > 0 && (messages >= rules.batch_messages || bytes + len > rules.batch_bytes) {
                break;
            }
            messages += 1;
            bytes += len;
        }
        let Some(next) = chan.appending.pop_front() else { break };
        entries.push(next);
    }
    let mut frame = BytesMut::with_capacity(bytes + messages * 12 + chan.key.id.len() + 16);
    let stores: Vec<&[u8]> = entries.iter().filter(|d| d.verdict == Verdict::Store).map(|d| &*d.incoming.message).collect();
    let senders = entries.iter().filter(|d| d.verdict == Verdict::Store).map(|d| (d.incoming.conn, &*d.incoming.named));
    ChannelBatch::encode_sent(&mut frame, &chan.key.id, chan.key.kind, stores.into_iter(), senders);
    Append { entries, frame: frame.freeze(), messages, attempts: 0, unknown: false, sent: false, floor }
}
