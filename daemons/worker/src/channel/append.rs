//! Appends messages to the log: builds the batches, handles the replies, and retries appends whose outcome is unknown.
//!
//! No timer delays a batch. Waiting messages are sent as soon as fewer than [`APPENDS_IN_FLIGHT`] requests are in
//! flight; those that come meanwhile form the next request.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use slab::Slab;
use wk_link::record::{ChannelBatch, encode_refusal};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_telemetry::report_broken_invariant;
use wk_types::limits::APPEND_CHANNELS_MAX;
use wk_types::{MessageId, MessageSeq};

use super::cursor::CursorTracker;
use super::handler::{Output, Rules};
use super::registry::{ChannelIndex, ChannelRegistry};
use super::state::{Channel, DecidedMessage, SendDecision};
use crate::limits::{APPEND_BYTES_MAX, APPEND_MESSAGES_MAX, APPENDS_IN_FLIGHT};

pub(super) mod handler;

/// What the log did with one message of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AppendResult {
    Stored(MessageId, MessageSeq),
    /// The log had the message already, under this id and sequence.
    Duplicate(MessageId, MessageSeq),
    /// The log has the refusal of the message.
    Refused,
    /// An import has claimed the channel, so the message is not stored.
    Importing,
}

impl AppendResult {
    /// Results of the messages of a batch, in order.
    pub(super) fn decode_all(appended: &pb::ChannelAppended) -> impl Iterator<Item = Self> {
        let duplicates = appended.duplicates.iter().copied().chain(std::iter::repeat(false));
        let messages = appended.message_ids.iter().zip(&appended.message_seqs).zip(duplicates);
        messages.map(|((id, seq), is_duplicate)| match (*seq, is_duplicate) {
            (0, true) => Self::Refused,
            (0, false) => Self::Importing,
            (seq, true) => Self::Duplicate(*id, seq),
            (seq, false) => Self::Stored(*id, seq),
        })
    }
}

/// Append of a channel that is in flight or waits for a retry.
#[derive(Debug)]
struct PendingAppend {
    /// Entries taken from the queue, in order. Those that need no append are answered together with the others.
    entries: Vec<DecidedMessage>,
    /// Encoded batch of this channel in the request. Retries send it unchanged.
    encoded_batch: Bytes,
    /// Number of messages in the batch.
    message_count: usize,
    /// Number of attempts.
    attempts: u32,
    /// An attempt had an unknown outcome, so the messages may be stored.
    outcome_unknown: bool,
    /// A request with this append is in flight, or its reply waits for the conversations of the channel.
    in_flight: bool,
    /// Journal index from [`CursorTracker::begin_append`]. The cursor does not pass it until this append has ended.
    cursor_floor: u64,
}

/// Appends of one channel.
#[derive(Debug, Default)]
pub(super) struct AppendState {
    /// A channel has at most one append.
    pending: Option<PendingAppend>,
    /// The channel is in [`Appends::ready`].
    is_ready: bool,
}

impl AppendState {
    /// True while an append is in flight or waits for a retry.
    pub(super) fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// True while the channel is queued for the next request.
    pub(super) fn is_ready(&self) -> bool {
        self.is_ready
    }

    pub(super) fn entries(&self) -> &[DecidedMessage] {
        self.pending.as_ref().map_or(&[], |append| &append.entries)
    }

    pub(super) fn message_count(&self) -> usize {
        self.pending.as_ref().map_or(0, |append| append.message_count)
    }

    /// Makes a restarted cursor wait for the append. One that the cluster refused because of a newer owner will be sent
    /// again.
    pub(super) fn hold_cursor(&mut self, tracker: &mut CursorTracker) {
        if let Some(append) = &mut self.pending {
            append.cursor_floor = tracker.begin_append();
        }
    }
}

/// Limits of one channel's batch.
#[derive(Debug, Clone, Copy)]
struct BatchLimits {
    messages_max: usize,
    bytes_max: usize,
    refusals_max: usize,
}

/// Channels that have messages to append, and the requests in flight.
#[derive(Debug, Default)]
pub(super) struct Appends {
    batch_messages_max: usize,
    batch_bytes_max: usize,
    /// Channels for the next requests, in order.
    ready: VecDeque<ChannelIndex>,
    /// Channels of each request in flight.
    in_flight: Slab<Vec<ChannelIndex>>,
    /// Time of each planned retry, and its channel. Unit: monotonic ms. The index can be stale: the append may be
    /// cancelled, and its channel unloaded, before that time.
    retries: Vec<(u64, ChannelIndex)>,
}

impl Appends {
    pub(super) fn new(rules: &Rules) -> Self {
        Self { batch_messages_max: rules.batch_messages_max, batch_bytes_max: rules.batch_bytes_max, ..Self::default() }
    }

    /// True while a failed append waits for its retry.
    pub(super) fn has_retries(&self) -> bool {
        !self.retries.is_empty()
    }

    /// Queues the append of a channel again, unless it is in flight.
    pub(super) fn resume(&mut self, channel: &mut Channel) {
        if channel.append.pending.as_ref().is_some_and(|append| !append.in_flight) {
            self.enqueue(channel);
        }
    }

    /// Queues a channel for the next request, unless it is queued already.
    fn enqueue(&mut self, channel: &mut Channel) {
        if !channel.append.is_ready {
            channel.append.is_ready = true;
            self.ready.push_back(channel.index);
        }
    }

    /// Sends the next requests and returns their number. `prepare` returns the append of a channel, if it can be sent.
    fn send(
        &mut self,
        channels: &mut ChannelRegistry,
        mut prepare: impl FnMut(&mut Channel) -> Option<&PendingAppend>,
        output: &mut impl Output,
    ) -> u64 {
        let mut sent = 0;
        while !self.ready.is_empty() && self.in_flight.len() < APPENDS_IN_FLIGHT {
            let mut channel_indexes = Vec::new();
            let mut batches = BytesMut::new();
            let mut message_count = 0;
            while batches.len() < APPEND_BYTES_MAX
                && message_count < APPEND_MESSAGES_MAX
                && channel_indexes.len() < APPEND_CHANNELS_MAX
                && let Some(channel_index) = self.ready.pop_front()
            {
                let Some(mut channel) = channels.get_mut(channel_index) else { continue };
                channel.append.is_ready = false;
                if let Some(append) = prepare(&mut channel) {
                    batches.extend_from_slice(&append.encoded_batch);
                    message_count += append.message_count;
                    channel_indexes.push(channel_index);
                }
            }
            let Ok(channel_count @ 1..) = u32::try_from(channel_indexes.len()) else { continue };
            sent += 1;
            let request_id = self.in_flight.insert(channel_indexes);
            output.send_append(request_id, channel_count, batches.freeze());
        }
        sent
    }

    /// Ends a request, and returns the result for each of its channels. `Err`: the whole request failed with this code.
    pub(super) fn finish_request(
        &mut self,
        request_id: usize,
        reply: Result<pb::AppendReply, Code>,
    ) -> Vec<(ChannelIndex, Result<pb::ChannelAppended, Code>)> {
        let Some(channel_indexes) = self.in_flight.try_remove(request_id) else {
            report_broken_invariant("each append request gets one reply");
            return Vec::new();
        };
        let code = match reply {
            Ok(reply) if reply.channels.len() == channel_indexes.len() => {
                return channel_indexes.into_iter().zip(reply.channels.into_iter().map(channel_result)).collect();
            }
            // A reply with the wrong number of channels is a bug in the cluster. Its results cannot be matched to the
            // channels.
            Ok(_) => Code::UnknownOutcome,
            Err(code) => code,
        };
        channel_indexes.into_iter().map(|index| (index, Err(code))).collect()
    }

    fn channels_in_flight(&self) -> impl Iterator<Item = ChannelIndex> {
        self.in_flight.iter().flat_map(|(_, channel_indexes)| channel_indexes).copied()
    }

    pub(super) fn check_invariants(&self, channels: &ChannelRegistry) {
        for index in &self.ready {
            let channel = channels.assert_loaded(*index, "the queue for appends");
            assert!(channel.append.is_ready, "the queue for appends has only ready channels");
        }
        let mut requested_count = 0;
        for index in self.channels_in_flight() {
            let append = channels.assert_loaded(index, "an append request").append.pending.as_ref();
            assert!(append.is_some_and(|append| append.in_flight), "each channel of a request has an append in flight");
            requested_count += 1;
        }
        let mut ready_count = 0;
        let mut waiting_count = 0;
        for channel in channels.iter() {
            ready_count += usize::from(channel.append.is_ready);
            let is_in_flight = channel.append.pending.as_ref().is_some_and(|append| append.in_flight);
            waiting_count += usize::from(is_in_flight && !channel.conversation_state.has_deferred_append());
            let has_refusal =
                channel.append_queue.iter().any(|entry| matches!(entry.decision, SendDecision::Refuse(_)));
            assert!(!has_refusal, "a refusal is queued only as a proposal");
            let appended = channel.append.entries().iter().filter(|entry| entry.decision.is_appended());
            assert_eq!(channel.append.message_count(), appended.count(), "an append counts the messages of its batch");
        }
        assert_eq!(ready_count, self.ready.len(), "each ready channel is queued once");
        assert_eq!(waiting_count, requested_count, "each append in flight is in one request");
    }
}

fn channel_result(appended: pb::ChannelAppended) -> Result<pb::ChannelAppended, Code> {
    match &appended.error {
        Some(error) => Err(error.code()),
        None => Ok(appended),
    }
}

/// Whether a message with this decision goes into a batch.
fn needs_append(decision: SendDecision, refusals_max: usize) -> bool {
    decision == SendDecision::Store || (refusals_max > 0 && decision.is_appended())
}

/// Bytes of a message in a batch.
fn encode_entry(DecidedMessage { incoming, decision }: &DecidedMessage) -> Cow<'_, [u8]> {
    match decision {
        SendDecision::Store => Cow::Borrowed(&incoming.message),
        _ => incoming
            .decode_message()
            .map_or_else(Vec::new, |message| encode_refusal(&message, &incoming.message).into())
            .into(),
    }
}

/// Begins the next attempt of a channel's append. Repeats an unfinished append, or gathers a new one from the queue.
fn begin_attempt<'a>(channel: &'a mut Channel, tracker: &mut CursorTracker, limits: BatchLimits) -> &'a PendingAppend {
    let append = match channel.append.pending.take() {
        Some(append) => append,
        None => build_batch(tracker.begin_append(), channel, limits),
    };
    channel.append.pending.insert(PendingAppend { attempts: append.attempts + 1, in_flight: true, ..append })
}

/// Takes the next batch from a channel's queue, in order and up to the limits. Messages between them that need no
/// append are included, so that they stay in order.
fn build_batch(cursor_floor: u64, channel: &mut Channel, limits: BatchLimits) -> PendingAppend {
    let mut entries = Vec::new();
    let mut message_count = 0;
    let mut refusal_count = 0;
    let mut bytes = 0;
    while let Some(next) = channel.append_queue.front() {
        if next.decision.is_appended() {
            let len = next.incoming.message.len();
            // Refusals have their own limit, so that expired replays do not take the place of new messages.
            let is_refusal = next.decision != SendDecision::Store;
            let is_full = match is_refusal {
                true => refusal_count >= limits.refusals_max,
                false => message_count - refusal_count >= limits.messages_max,
            };
            if message_count > 0 && (is_full || bytes + len > limits.bytes_max) {
                break;
            }
            message_count += 1;
            refusal_count += usize::from(is_refusal);
            bytes += len;
        }
        entries.extend(channel.append_queue.pop_front());
    }
    let mut encoded_batch = BytesMut::with_capacity(bytes + message_count * 12 + channel.key.id.len() + 16);
    let appended = entries.iter().filter(|entry| entry.decision.is_appended());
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
