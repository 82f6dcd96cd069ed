//! Distributes messages in order, with one queue per channel. A message is sent to the push workers in Deliver items,
//! each with up to a thousand receivers.
//!
//! A channel may use only half of the space for undistributed messages that the other channels leave. So a busy channel
//! cannot block them.

use std::collections::{BTreeSet, VecDeque};

use slab::Slab;
use wk_link::item::Audience;
use wk_link::sender::LostItem;
use wk_rpc::Table;
use wk_telemetry::report_broken_invariant;
use wk_types::{Bucket, ConnId, Daemon, Pool, ProcessAddr};

use super::counters::Sizes;
use super::cursor_schedule::{CursorSchedule, CursorScope};
use super::delivery_window::DeliveryWindow;
use super::handler::{Output, Rules};
use super::outgoing::{CursorHold, DeferredAck, OutgoingMessage};
use super::recall::{Recall, RecalledItem};
use super::receiver_tag::PushOwners;
use super::registry::{ChannelIndex, ChannelMut, ChannelRegistry};
use super::state::{Channel, IncomingMessage};
use super::token::InFlightId;
use crate::fault::InjectedBug;
use crate::limits::UNDISTRIBUTED_BYTES_MAX;
use crate::moves::is_planned_move;
use crate::types::{Now, SettleToken};

pub(super) mod handler;

/// Delivers of one message that are in flight.
#[derive(Debug)]
struct InFlightMessage {
    /// Can be stale if `receivers` is 0, because only the delivery window keeps the channel loaded.
    channel_index: ChannelIndex,
    /// Receivers that count towards the delivery window of the channel.
    receivers: u64,
    window_epoch: u32,
    /// Unit: monotonic ms.
    queued_ms: u64,
    /// One of `unsettled` stands for the creation of conversations.
    creates_conversations: bool,
    bucket: Bucket,
    cursor_hold: Option<CursorHold>,
    /// Delivers that are not settled, plus one until all are sent and the conversations exist.
    unsettled: u32,
    /// Number of open Delivers that are recalled, or whose push worker is permanently gone. They wait until their
    /// receivers have an owner again.
    lost: u32,
    /// Response to an unstored message, sent when all Delivers are settled.
    deferred_ack: Option<(DeferredAck, ConnId)>,
    /// Item to settle when all Delivers are settled.
    item_to_settle: Option<SettleToken>,
}

/// Where and when a message was stored.
#[derive(Clone, Copy)]
pub(super) struct LogPosition {
    pub seq: u64,
    pub timestamp_s: i64,
    pub cursor_hold: CursorHold,
}

/// Distribution of one channel.
#[derive(Debug, Default)]
pub(super) struct DistributionState {
    window: DeliveryWindow,
    /// The channel is in [`Distribution::blocked`].
    is_blocked: bool,
}

impl DistributionState {
    pub(super) fn is_idle(&self) -> bool {
        self.window.is_empty() && !self.is_blocked
    }
}

/// State of the distribution to push workers.
#[derive(Debug, Default)]
pub(super) struct Distribution {
    owners: PushOwners,
    cursor_schedule: CursorSchedule,
    /// Receivers are moving between push workers, so distribution is paused.
    receivers_moving: bool,
    /// The move takes receivers from push workers that are still running, so it has to wait for their Delivers.
    is_planned_move: bool,
    /// Channels that wait until distribution continues, in order.
    blocked: VecDeque<ChannelIndex>,
    /// Messages with Delivers in flight.
    in_flight: Slab<InFlightMessage>,
    /// Delivers that were returned because their push worker is permanently gone, in order.
    lost_delivers: Vec<(InFlightId, LostItem)>,
    recall: Recall,
    /// Push workers that own receivers but have no process.
    missing_workers: BTreeSet<ProcessAddr>,
    /// Bytes of messages that wait for distribution.
    undistributed_bytes: usize,
    /// Channels whose members could not be read. The next tick tries again.
    member_retries: Vec<ChannelIndex>,
    /// Channels whose delivery is far behind are throttled.
    sheds_load: bool,
    /// The cluster can write the text of a stream into its message.
    completes_streams: bool,
    bug: Option<InjectedBug>,
}

impl Distribution {
    pub(super) fn new(rules: &Rules) -> Self {
        Self { sheds_load: rules.sheds_load, bug: rules.bug, ..Self::default() }
    }

    /// Frees the memory that a burst has left.
    pub(super) fn shrink(&mut self) {
        self.in_flight.shrink_to_fit();
    }

    #[cfg(test)]
    pub(super) fn in_flight_capacity(&self) -> usize {
        self.in_flight.capacity()
    }

    pub(super) fn set_completes_streams(&mut self, enabled: bool) {
        self.completes_streams = enabled;
    }

    /// Applies the push workers of a node table. Distribution is paused while receivers move, so that later
    /// messages do not overtake those being delivered. Lists of receivers that were grouped by the former owners are
    /// rebuilt on their next use.
    pub(super) fn on_table(&mut self, table: &Table, channels: &mut ChannelRegistry) {
        let push = Daemon::Worker(Pool::Push);
        self.receivers_moving = table.is_moving(push);
        self.is_planned_move = is_planned_move(table, push);
        let has_changed = self.owners.update(table);
        self.missing_workers =
            self.owners.workers.iter().copied().filter(|owner| table.row(push, *owner).is_none()).collect();
        if has_changed {
            for index in self.blocked.drain(..) {
                unblock(channels, index);
            }
        }
    }

    fn is_paused(&self, output: &impl Output) -> bool {
        self.owners.version == 0 || self.receivers_moving || !self.recall.is_done() || output.is_congested()
    }

    /// True when a move waits for the backlog of the push workers.
    pub(super) fn needs_recall(&self) -> bool {
        self.is_planned_move
    }

    /// Keeps items that were taken back from the links, until they can be sent again.
    pub(super) fn on_recalled(&mut self, items: Vec<RecalledItem>) {
        for id in items.iter().filter_map(|item| item.message) {
            if let Some(message) = self.message_mut(id) {
                message.lost += 1;
            }
        }
        self.recall.prepend(items);
    }

    pub(super) fn is_recall_done(&self) -> bool {
        self.recall.is_done()
    }

    /// True when a recalled item can be sent again now.
    pub(super) fn can_resend_recalled(&self, output: &impl Output) -> bool {
        !self.recall.is_done() && !self.receivers_moving && !output.is_congested()
    }

    /// True while more messages may be queued for distribution.
    pub(super) fn has_capacity(&self) -> bool {
        self.undistributed_bytes <= UNDISTRIBUTED_BYTES_MAX.get()
    }

    /// True while this channel may queue more messages. A busy channel leaves as much capacity to the others as it
    /// uses.
    pub(super) fn has_capacity_for(&self, channel: &Channel) -> bool {
        self.undistributed_bytes + channel.outgoing.bytes() <= UNDISTRIBUTED_BYTES_MAX.get()
    }

    /// Sizes for metrics; `channel_count` is the number of channels in memory.
    pub(super) fn sizes(&self, channel_count: usize) -> Sizes {
        Sizes {
            channels: channel_count,
            delivering: self.in_flight.len(),
            undistributed_bytes: self.undistributed_bytes,
        }
    }

    /// True while Delivers in flight block a move of receivers to other push workers. `unsettled` is the number of
    /// Delivers that no push worker has settled. Returned Delivers do not count, because they wait for the move itself.
    pub(super) fn blocks_receiver_move(&self, unsettled: usize) -> bool {
        self.is_planned_move
            && (unsettled > 0 || self.in_flight.iter().any(|(_, message)| message.unsettled > message.lost))
    }

    /// Time since which each message with unsettled Delivers has waited, with the index of its channel.
    pub(super) fn undelivered(&self) -> impl Iterator<Item = (u64, ChannelIndex)> {
        let messages = self.in_flight.iter().map(|(_, message)| message);
        let undelivered = messages.filter(|message| message.unsettled > u32::from(message.creates_conversations));
        undelivered.map(|message| (message.queued_ms, message.channel_index))
    }

    /// True when one of these buckets has Delivers in flight, or recalled items.
    pub(super) fn is_delivering(&self, is_match: impl Fn(Bucket) -> bool) -> bool {
        self.in_flight.iter().any(|(_, message)| is_match(message.bucket))
            || self.recall.items().any(|item| is_match(item.bucket))
    }

    /// Returns the scope of the save of cursors that must begin now, if any.
    pub(super) fn take_due_cursor_save(&mut self, now: Now, is_appending: bool) -> Option<CursorScope> {
        self.cursor_schedule.take_due(now.mono_ms, is_appending)
    }

    /// Adds a stored message to the distribution queue of its channel.
    pub(super) fn enqueue_stored(
        &mut self,
        channel: &mut ChannelMut<'_>,
        incoming: IncomingMessage,
        position: LogPosition,
        now: Now,
    ) {
        let outgoing = OutgoingMessage {
            seq: position.seq,
            timestamp_s: position.timestamp_s,
            audience: Audience::AllExcept(incoming.conn),
            sender_channel_id: incoming.sender_channel_id,
            cursor_hold: Some(position.cursor_hold),
            ..OutgoingMessage::new(incoming.message, now)
        };
        self.enqueue(channel, outgoing);
    }

    /// Adds an unstored message to the distribution queue of its channel.
    pub(super) fn enqueue_unstored(&mut self, channel: &mut ChannelMut<'_>, incoming: IncomingMessage, now: Now) {
        let outgoing = OutgoingMessage {
            timestamp_s: now.unix_ms / 1000,
            audience: Audience::AllExcept(incoming.conn),
            sender_channel_id: incoming.sender_channel_id,
            receivers: incoming.receivers,
            deferred_ack: Some(DeferredAck { settle_token: incoming.settle_token, message_id: incoming.message_id }),
            ..OutgoingMessage::new(incoming.message, now)
        };
        self.enqueue(channel, outgoing);
    }

    pub(super) fn enqueue(&mut self, channel: &mut ChannelMut<'_>, outgoing: OutgoingMessage) {
        channel.mark_dirty();
        self.undistributed_bytes += outgoing.message.len();
        channel.outgoing.push(outgoing);
    }

    fn dequeue(&mut self, channel: &mut Channel) -> Option<OutgoingMessage> {
        let outgoing = channel.outgoing.pop()?;
        self.undistributed_bytes -= outgoing.message.len();
        Some(outgoing)
    }

    /// Returns a message with unsettled Delivers; `None` is reported as a broken invariant.
    #[track_caller]
    fn message_mut(&mut self, id: InFlightId) -> Option<&mut InFlightMessage> {
        let message = self.in_flight.get_mut(id.0);
        if message.is_none() {
            report_broken_invariant("a message is in flight until all its Delivers are settled");
        }
        message
    }

    /// Keeps a Deliver whose push worker or node is permanently gone. The Deliver is sent again to the next owners of
    /// its receivers.
    pub(super) fn on_deliver_lost(&mut self, id: InFlightId, lost_item: LostItem) {
        if let Some(message) = self.message_mut(id) {
            message.lost += 1;
            self.lost_delivers.push((id, lost_item));
        }
    }

    /// Makes the channels whose members could not be read try again.
    pub(super) fn retry_member_loads(&mut self, channels: &mut ChannelRegistry) {
        for index in std::mem::take(&mut self.member_retries) {
            if let Some(mut channel) = channels.mark_dirty(index) {
                channel.receivers.invalidate();
            }
        }
    }

    pub(super) fn check_invariants(&self, channels: &ChannelRegistry) {
        for index in &self.blocked {
            let channel = channels.assert_loaded(*index, "the queue of blocked channels");
            assert!(channel.distribution.is_blocked, "the queue of blocked channels has no others");
        }
        for index in &self.member_retries {
            channels.assert_loaded(*index, "a retry to read members");
        }
        let mut receivers = 0;
        let mut lost_count = 0;
        for (_, message) in &self.in_flight {
            assert!(message.unsettled > 0, "a settled message is not in flight");
            assert!(message.lost <= message.unsettled, "a lost Deliver is unsettled");
            if message.receivers > 0 {
                channels.assert_loaded(message.channel_index, "a message in flight");
            }
            receivers += message.receivers;
            lost_count += message.lost as usize;
        }
        let kept_count = self.lost_delivers.len() + self.recall.items().filter(|item| item.message.is_some()).count();
        assert_eq!(lost_count, kept_count, "the messages count their lost and recalled Delivers");
        let mut window_receivers = 0;
        let mut blocked_count = 0;
        let mut bytes = 0;
        for channel in channels.iter() {
            channel.outgoing.check_invariants();
            window_receivers += channel.distribution.window.unsettled_receivers();
            blocked_count += usize::from(channel.distribution.is_blocked);
            bytes += channel.outgoing.bytes();
        }
        assert_eq!(window_receivers, receivers, "the delivery windows count the receivers in flight");
        assert_eq!(blocked_count, self.blocked.len(), "each blocked channel is queued once");
        assert_eq!(bytes, self.undistributed_bytes, "the undistributed bytes are those of the outgoing queues");
    }
}

/// Resumes a channel that has left [`Distribution::blocked`].
fn unblock(channels: &mut ChannelRegistry, index: ChannelIndex) -> Option<ChannelMut<'_>> {
    let mut channel = channels.mark_dirty(index)?;
    channel.distribution.is_blocked = false;
    Some(channel)
}
