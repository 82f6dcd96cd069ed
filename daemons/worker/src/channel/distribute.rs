//! Distributes messages in order, with one queue per channel. A message is sent to the push workers in Deliver items,
//! each with up to a thousand receivers.
//!
//! A channel may use only half of the space for undistributed messages that the other channels leave. So a busy channel
//! cannot block them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use slab::Slab;
use wk_link::item::{self, Audience, Body as _, Receivers};
use wk_link::record::{Message, StoredMessage, encode_message};
use wk_link::sender::LostItem;
use wk_link::{Kind, RetainUntil};
use wk_proto::cluster::v1 as pb;
use wk_rpc::Table;
use wk_telemetry::OkOrReport as _;
use wk_types::channel::{Recipients, recipients, strip_cmd_suffix};
use wk_types::{Bucket, ChannelType, ConnId, Daemon, Pool, ProcessAddr, Reason};

use super::cursor_schedule::CursorSchedule;
use super::handler::{ChannelWorker, Counts, Output, Sizes};
use super::receiver_tag::{PushOwners, ReceiverTag};
use super::state::{Channel, DeferredAck, IncomingMessage, OutgoingMessage, ReceiverTagState};
use super::stream::completion::is_streaming_message;
use super::throttle::Throttle;
use crate::conversations::cluster::MemberHistory;
use crate::fault::InjectedBug;
use crate::limits::{EDIT_NOTICE_ID_MEMBERS_MAX, RECEIVERS_PER_DELIVER, UNDISTRIBUTED_BYTES_MAX};
use crate::moves::is_planned_move;
use crate::types::{Now, SettleToken};

/// Delivers of one message that are in flight.
#[derive(Debug)]
struct InFlightMessage {
    channel_index: usize,
    /// Receivers that count towards the delivery window of the channel.
    receivers: u64,
    window_epoch: u32,
    /// Unit: monotonic ms.
    queued_ms: u64,
    /// One of `unsettled` stands for the creation of conversations.
    creates_conversations: bool,
    bucket: Bucket,
    /// Journal index; 0: no cursor waits for the message.
    journal_index: u64,
    /// [`super::cursor::CursorTracker::generation`] of this cursor.
    cursor_generation: u32,
    /// Delivers that are not settled, plus one while they are being sent.
    unsettled: u32,
    /// Number of open Delivers whose push worker is permanently gone. They wait until their receivers have an owner
    /// again.
    lost: u32,
    /// Response to an unstored message, sent when all Delivers are settled.
    deferred_ack: Option<(DeferredAck, ConnId)>,
    /// Item to settle when all Delivers are settled.
    item_to_settle: Option<SettleToken>,
}

/// Top bit of a token, set for every Deliver. A token without this bit encodes a [`SettleToken`].
const DELIVER_TOKEN_BIT: u64 = 1 << 63;

/// State of the distribution to push workers.
#[derive(Debug, Default)]
pub struct Distribution {
    owners: PushOwners,
    pub(super) cursor_schedule: CursorSchedule,
    /// Receivers are moving between push workers, so distribution is paused.
    receivers_moving: bool,
    /// The move takes receivers from push workers that are still running, so it has to wait for their Delivers.
    is_planned_move: bool,
    /// Channels that wait until distribution continues, in order.
    blocked: VecDeque<usize>,
    /// Messages with Delivers in flight.
    in_flight: Slab<InFlightMessage>,
    /// Delivers that were returned because their push worker is permanently gone, in order.
    lost_delivers: Vec<LostItem>,
    /// Push workers that own receivers but have no process.
    missing_workers: BTreeSet<ProcessAddr>,
    /// Bytes of messages that wait for distribution.
    undistributed_bytes: usize,
}

impl Distribution {
    /// Applies the push workers of a node table. Returns the channels that can continue because owners of receivers
    /// have changed.
    pub(super) fn on_table(&mut self, table: &Table) -> VecDeque<usize> {
        let push = Daemon::Worker(Pool::Push);
        self.receivers_moving = table.is_moving(push);
        self.is_planned_move = is_planned_move(table, push);
        let has_changed = self.owners.update(table);
        self.missing_workers =
            self.owners.workers.iter().copied().filter(|owner| table.row(push, *owner).is_none()).collect();
        if has_changed { std::mem::take(&mut self.blocked) } else { VecDeque::new() }
    }

    fn is_paused(&self, output: &impl Output) -> bool {
        self.owners.version == 0 || self.receivers_moving || output.is_congested()
    }

    /// True while more messages may be queued for distribution.
    pub(super) fn has_capacity(&self) -> bool {
        self.undistributed_bytes <= UNDISTRIBUTED_BYTES_MAX.get()
    }

    /// True while this channel may queue more messages. A busy channel leaves as much capacity to the others as it
    /// uses.
    pub(super) fn has_capacity_for(&self, channel: &Channel) -> bool {
        self.undistributed_bytes + channel.outgoing_bytes <= UNDISTRIBUTED_BYTES_MAX.get()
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
    pub(super) fn undelivered(&self) -> impl Iterator<Item = (u64, usize)> {
        let messages = self.in_flight.iter().map(|(_, message)| message);
        let undelivered = messages.filter(|message| message.unsettled > u32::from(message.creates_conversations));
        undelivered.map(|message| (message.queued_ms, message.channel_index))
    }

    /// True when a message of one of these buckets has Delivers in flight.
    pub(super) fn is_delivering(&self, is_match: impl Fn(Bucket) -> bool) -> bool {
        self.in_flight.iter().any(|(_, message)| is_match(message.bucket))
    }
}

/// Where and when a message was stored.
#[derive(Clone, Copy)]
pub(super) struct LogPosition {
    pub(super) seq: u64,
    pub(super) timestamp_s: i64,
    pub(super) journal_index: u64,
}

impl ChannelWorker {
    /// Adds a stored message to the distribution queue of its channel.
    pub(super) fn enqueue_stored(
        &mut self,
        channel_index: usize,
        incoming: IncomingMessage,
        position: LogPosition,
        now: Now,
    ) {
        let LogPosition { seq, timestamp_s, journal_index } = position;
        let IncomingMessage { message, conn, sender_channel_id, .. } = incoming;
        let cursor_generation = self
            .channels
            .get(channel_index)
            .map_or(0, |channel| self.buckets.cursor_tracker(channel.bucket).generation());
        self.enqueue(
            channel_index,
            OutgoingMessage {
                seq,
                timestamp_s,
                audience: Audience::AllExcept(conn),
                sender_channel_id,
                journal_index,
                cursor_generation,
                ..OutgoingMessage::new(message, now)
            },
        );
    }

    /// Adds an unstored message to the distribution queue of its channel.
    pub(super) fn enqueue_unstored(&mut self, channel_index: usize, incoming: IncomingMessage, now: Now) {
        let deferred_ack = Some(DeferredAck { settle_token: incoming.settle_token, message_id: incoming.message_id });
        let IncomingMessage { message, conn, sender_channel_id, receivers, .. } = incoming;
        let timestamp_s = now.unix_ms / 1000;
        self.enqueue(
            channel_index,
            OutgoingMessage {
                timestamp_s,
                audience: Audience::AllExcept(conn),
                sender_channel_id,
                receivers,
                deferred_ack,
                ..OutgoingMessage::new(message, now)
            },
        );
    }

    pub(super) fn enqueue(&mut self, channel_index: usize, outgoing: OutgoingMessage) {
        if let Some(channel) = self.channels.mark_dirty(channel_index) {
            self.distribution.undistributed_bytes += outgoing.message.len();
            channel.outgoing_bytes += outgoing.message.len();
            channel.outgoing.push_back(outgoing);
        }
    }

    /// Distributes the messages of a journal entry again, because their Delivers were not settled before this worker
    /// took the bucket over. For messages that come from a backup, only missing conversations are created.
    pub fn replay_journal_entry(&mut self, entry: &pb::JournalEntry, now: Now) {
        let Some(channel_ref) = &entry.channel else { return };
        let channel_type = wk_types::ChannelType(u8::try_from(channel_ref.r#type).unwrap_or(0));
        let channel_index = self.channels.get_or_insert(&channel_ref.id, channel_type, now.mono_ms);
        let Some(bucket) = self.channels.get(channel_index).map(|channel| channel.bucket) else { return };
        if entry.index <= self.buckets.cursor_tracker(bucket).cursor() || self.buckets.is_open(bucket) {
            return;
        }
        let Some(rows) = StoredMessage::read_all(&entry.records).ok_or_report_row("message row", &channel_ref.id)
        else {
            self.counts.malformed += 1;
            return;
        };
        let tracker = self.buckets.cursor_tracker(bucket);
        tracker.add_messages(entry.index, u32::try_from(rows.len()).unwrap_or(u32::MAX));
        self.counts.replayed += u64::try_from(rows.len()).unwrap_or(0);
        let cursor_generation = tracker.generation();
        let senders = entry.senders.iter().map(|conn| ConnId(*conn)).chain(std::iter::repeat(ConnId::NONE));
        let sender_channel_ids = entry.sender_channel_ids.iter().map(String::as_str).chain(std::iter::repeat(""));
        for ((row, sender_conn), sender_channel_id) in rows.into_iter().zip(senders).zip(sender_channel_ids) {
            let message = encode_message(&row.message);
            let sender_channel_id = sender_channel_id.into();
            let seq = row.message_seq;
            let timestamp_s = row.timestamp_s;
            // A message that was delivered before the backup gets no receivers. It is still queued, because its
            // conversations may be missing.
            let receivers = entry.delivered.then(Box::default);
            let outgoing = OutgoingMessage {
                seq,
                timestamp_s,
                audience: Audience::AllExcept(sender_conn),
                sender_channel_id,
                receivers,
                journal_index: entry.index,
                cursor_generation,
                ..OutgoingMessage::new(message, now)
            };
            self.enqueue(channel_index, OutgoingMessage { edited: row.last_edit.is_some(), ..outgoing });
        }
        if self.creates_conversations {
            self.query_conversations(channel_index);
        }
    }

    /// Sends the Delivers of a channel's queue, in order. Stops when receivers are not known, the channel's window is
    /// full, or distribution is paused.
    pub(super) fn distribute(&mut self, channel_index: usize, now: Now, output: &mut impl Output) {
        loop {
            let Some(channel) = self.channels.get_mut(channel_index) else { return };
            let Some(age_ms) = channel.outgoing.front().map(|next| now.mono_ms.saturating_sub(next.queued_ms)) else {
                if std::mem::take(&mut channel.throttle) != Throttle::Off {
                    self.channels.mark_dirty(channel_index);
                }
                return;
            };
            if channel.blocked {
                return;
            }
            if !channel.delivery_window.is_open(now.mono_ms) {
                if self.rules.sheds_load {
                    channel.throttle.on_window_full(age_ms);
                }
                return;
            }
            if self.distribution.is_paused(output) {
                channel.blocked = true;
                self.distribution.blocked.push_back(channel_index);
                return;
            }
            let Some(tag) =
                next_receivers(channel_index, channel, &self.distribution.owners, &mut self.counts, now, output)
            else {
                return;
            };
            let Some(outgoing) = channel.outgoing.pop_front() else { return };
            channel.throttle.on_distributed(age_ms);
            let bytes = &mut self.distribution.undistributed_bytes;
            *bytes = bytes.saturating_sub(outgoing.message.len());
            channel.outgoing_bytes = channel.outgoing_bytes.saturating_sub(outgoing.message.len());
            self.send_to_receivers(channel_index, outgoing, &tag, now, output);
        }
    }

    /// Handles the members of a channel; `None`: they could not be read, and the next tick tries again.
    pub fn on_members_loaded(&mut self, channel_index: usize, epoch: u32, history: Option<MemberHistory>, now: Now) {
        let Some(channel) = self.channels.get_mut(channel_index) else { return };
        if !matches!(channel.receiver_tag, ReceiverTagState::Loading(load_epoch) if load_epoch == epoch) {
            // The receivers were dropped meanwhile. The channel reads them again when it needs them.
            return;
        }
        let Some(MemberHistory { members, changes }) = history else {
            self.member_retries.push(channel_index);
            return;
        };
        let extra_uid = match recipients(channel.key.kind, &channel.key.id) {
            Recipients::Members(extra_uid) => extra_uid.filter(|uid| !members.iter().any(|member| member == uid)),
            Recipients::Fixed(_) => None,
        };
        let mut tag =
            ReceiverTag::build(members.iter().map(String::as_str).chain(extra_uid), &self.distribution.owners);
        if channel.key.kind == ChannelType::DATA {
            tag = tag.with_all_workers(&self.distribution.owners);
        }
        self.counts.tags_built += 1;
        channel.set_receiver_tag(Arc::new(tag), now);
        channel.rewind_members(&changes);
        self.channels.mark_dirty(channel_index);
    }

    fn send_to_receivers(
        &mut self,
        channel_index: usize,
        outgoing: OutgoingMessage,
        tag: &ReceiverTag,
        now: Now,
        output: &mut impl Output,
    ) {
        let Some(channel) = self.channels.get_mut(channel_index) else { return };
        let bucket = channel.bucket;
        match outgoing.kind {
            Kind::EventOut => return send_event(bucket, &outgoing.message, tag, output),
            Kind::EditNotice => return send_edit_notice(bucket, &outgoing.message, tag, output),
            _ => {}
        }
        let retain_until = if outgoing.deferred_ack.is_some() { RetainUntil::Confirmed } else { RetainUntil::Settled };
        let deferred_ack = outgoing.deferred_ack.map(|deferred_ack| (deferred_ack, outgoing.audience.sender_conn()));
        let receivers = tag.uid_count as u64;
        let window_epoch = channel.delivery_window.add(receivers, now.mono_ms);
        self.distribution.cursor_schedule.on_distributed(receivers);
        let slot = self.distribution.in_flight.insert(InFlightMessage {
            channel_index,
            receivers,
            window_epoch,
            queued_ms: outgoing.queued_ms,
            creates_conversations: false,
            bucket,
            journal_index: outgoing.journal_index,
            cursor_generation: outgoing.cursor_generation,
            unsettled: 1,
            lost: 0,
            deferred_ack,
            item_to_settle: outgoing.item_to_settle,
        });
        if let Ok(message) = Message::decode(&outgoing.message) {
            let is_new = outgoing.journal_index > 0
                && outgoing.audience == Audience::AllExcept(ConnId::NONE)
                && !outgoing.edited;
            let is_streaming = is_new && self.completes_streams && is_streaming_message(&message);
            for part in &tag.parts {
                let deliver = item::Deliver {
                    audience: if is_streaming { Audience::StreamStart } else { outgoing.audience },
                    message_seq: outgoing.seq,
                    timestamp_s: outgoing.timestamp_s,
                    channel_type: channel.key.kind,
                    channel_id: &channel.key.id,
                    sender_channel_id: &outgoing.sender_channel_id,
                    message,
                    receivers: Receivers::new(part.count, &part.bytes),
                };
                output.send_deliver(
                    part.worker,
                    bucket,
                    &deliver,
                    retain_until,
                    DELIVER_TOKEN_BIT | u64::try_from(slot).unwrap_or(0),
                );
                self.counts.delivers += 1;
                if let Some(in_flight) = self.distribution.in_flight.get_mut(slot) {
                    in_flight.unsettled += 1;
                }
            }
        }
        // The cursor also waits for the conversations that a first message creates.
        let blocking_slot = if self.rules.bug == Some(InjectedBug::NoConversationWait) { usize::MAX } else { slot };
        let is_cursor_blocked =
            outgoing.journal_index > 0 && channel.conversation_state.block_cursor(outgoing.seq, blocking_slot);
        if !is_cursor_blocked || blocking_slot != slot {
            self.on_deliver_settled(slot, output);
        } else if let Some(in_flight) = self.distribution.in_flight.get_mut(slot) {
            in_flight.creates_conversations = true;
        }
    }

    /// Slot in `Distribution::in_flight` of the message whose Deliver has this token; `None` for other tokens.
    pub fn token_to_slot(token: u64) -> Option<usize> {
        if token & DELIVER_TOKEN_BIT == 0 {
            return None;
        }
        usize::try_from(token & !DELIVER_TOKEN_BIT).ok()
    }

    /// Keeps a Deliver whose push worker or node is permanently gone. The Deliver is sent again to the next owners of
    /// its receivers.
    pub fn on_deliver_lost(&mut self, lost_item: LostItem) {
        if let Some(message) =
            Self::token_to_slot(lost_item.token).and_then(|slot| self.distribution.in_flight.get_mut(slot))
        {
            message.lost += 1;
            self.distribution.lost_delivers.push(lost_item);
        }
    }

    /// Sends returned Delivers again, before anything newer, as soon as all their receivers have an owner. After a
    /// cancelled move, this owner can be the same slot as before.
    fn resend_lost_delivers(&mut self, output: &mut impl Output) {
        let Distribution { missing_workers, receivers_moving, lost_delivers, .. } = &self.distribution;
        if lost_delivers.is_empty()
            || *receivers_moving
            || lost_delivers.iter().any(|lost_item| missing_workers.contains(&lost_item.receiver))
        {
            return;
        }
        for LostItem { bucket, body, token, .. } in std::mem::take(&mut self.distribution.lost_delivers) {
            let Some(slot) = Self::token_to_slot(token) else { continue };
            let Some(message) = self.distribution.in_flight.get_mut(slot) else { continue };
            message.lost -= 1;
            if let Ok(deliver) = item::Deliver::decode(&body) {
                let owners = &self.distribution.owners;
                let tag = ReceiverTag::build(deliver.receivers.iter(), owners);
                // In a data channel, the Deliver was also for connections that had subscribed at that push worker.
                let tag = if deliver.channel_type == ChannelType::DATA { tag.with_all_workers(owners) } else { tag };
                let retain_until =
                    if message.deferred_ack.is_some() { RetainUntil::Confirmed } else { RetainUntil::Settled };
                for part in &tag.parts {
                    output.send_deliver(
                        part.worker,
                        bucket,
                        &item::Deliver { receivers: Receivers::new(part.count, &part.bytes), ..deliver },
                        retain_until,
                        token,
                    );
                    message.unsettled += 1;
                }
            }
            self.on_deliver_settled(slot, output);
        }
    }

    /// Records that one Deliver of this message is settled. After the last one, the cursor may pass the message, and an
    /// unstored message is answered.
    pub fn on_deliver_settled(&mut self, slot: usize, output: &mut impl Output) {
        let Some(message) = self.distribution.in_flight.get_mut(slot) else { return };
        message.unsettled = message.unsettled.saturating_sub(1);
        let unsettled_receivers = message.receivers.min(u64::from(message.unsettled) * RECEIVERS_PER_DELIVER as u64);
        let settled_receivers = std::mem::replace(&mut message.receivers, unsettled_receivers) - unsettled_receivers;
        if settled_receivers > 0
            && let Some(channel) = self.channels.get_mut(message.channel_index)
        {
            channel.delivery_window.remove(settled_receivers, message.window_epoch);
            if !channel.outgoing.is_empty() {
                self.channels.mark_dirty(message.channel_index);
            }
        }
        if message.unsettled > 0 {
            return;
        }
        let message = self.distribution.in_flight.remove(slot);
        if message.journal_index > 0 {
            self.buckets
                .cursor_tracker(message.bucket)
                .settle_message(message.journal_index, message.cursor_generation);
        }
        if let Some(settle_token) = message.item_to_settle {
            output.settle(settle_token);
        }
        if let Some((DeferredAck { settle_token, message_id }, conn)) = message.deferred_ack {
            let ack = item::Sendack { message_id, stored_id: message_id, message_seq: 0, reason: Reason::SUCCESS };
            output.send_sendack(conn, &ack, settle_token);
        }
    }

    /// Resumes paused channels, until none is left or distribution has to pause again.
    pub fn unblock_all(&mut self, now: Now, output: &mut impl Output) {
        self.resend_lost_delivers(output);
        while !self.distribution.is_paused(output) {
            let Some(channel_index) = self.distribution.blocked.pop_front() else { return };
            self.unblock(channel_index);
            self.distribute(channel_index, now, output);
        }
    }

    pub(super) fn unblock(&mut self, channel_index: usize) {
        if let Some(channel) = self.channels.mark_dirty(channel_index) {
            channel.blocked = false;
        }
    }
}

/// Sends an event to the push workers. Nothing waits until it is settled.
fn send_event(bucket: Bucket, body: &[u8], tag: &ReceiverTag, output: &mut impl Output) {
    let Ok(event) = item::EventOut::decode(body) else { return };
    for part in &tag.parts {
        output.send_event(
            part.worker,
            bucket,
            &item::EventOut { receivers: Receivers::new(part.count, &part.bytes), ..event },
        );
    }
}

/// Sends the notice of an edited message to the push workers, like an event.
fn send_edit_notice(bucket: Bucket, body: &[u8], tag: &ReceiverTag, output: &mut impl Output) {
    let Ok(notice) = item::EditNotice::decode(body) else { return };
    // Clients that show this message in their list of conversations read the list again. In a large channel, this would
    // cause thousands of reads at once, so the notice leaves out the message id.
    let message_id = if tag.uid_count > EDIT_NOTICE_ID_MEMBERS_MAX { 0 } else { notice.message_id };
    for part in &tag.parts {
        output.send_edit_notice(
            part.worker,
            bucket,
            &item::EditNotice { message_id, receivers: Receivers::new(part.count, &part.bytes), ..notice },
        );
    }
}

/// Members of a channel at its next message, if they are known.
fn cached_tag(channel: &mut Channel, owners: &PushOwners) -> Option<Arc<ReceiverTag>> {
    let mut tag = match &channel.receiver_tag {
        ReceiverTagState::Ready(tag) if tag.owners_version == owners.version => Arc::clone(tag),
        _ => return None,
    };
    if let Some(delta) = channel.take_due_member_updates() {
        let updated = tag.with_delta(&delta, owners);
        tag = Arc::new(if channel.key.kind == ChannelType::DATA { updated.with_all_workers(owners) } else { updated });
        channel.receiver_tag = ReceiverTagState::Ready(Arc::clone(&tag));
    }
    Some(tag)
}

/// Receivers of the first message in the queue: its explicit receivers, or else those of the channel. `None` while they
/// are being read.
fn next_receivers(
    channel_index: usize,
    channel: &mut Channel,
    owners: &PushOwners,
    counts: &mut Counts,
    now: Now,
    output: &mut impl Output,
) -> Option<Arc<ReceiverTag>> {
    if let Some(uids) = channel.outgoing.front().and_then(|outgoing| outgoing.receivers.as_ref()) {
        counts.tags_built += 1;
        return Some(Arc::new(ReceiverTag::build(uids.iter().map(|uid| &**uid), owners)));
    }
    if let Some(tag) = cached_tag(channel, owners) {
        channel.tag_used_ms = now.mono_ms;
        channel.tag_uses += 1;
        return Some(tag);
    }
    if matches!(channel.receiver_tag, ReceiverTagState::Loading(_)) {
        return None;
    }
    match recipients(channel.key.kind, &channel.key.id) {
        Recipients::Fixed(uids) => {
            let tag = Arc::new(ReceiverTag::build(uids, owners));
            counts.tags_built += 1;
            channel.set_receiver_tag(Arc::clone(&tag), now);
            channel.tag_uses = 1;
            Some(tag)
        }
        Recipients::Members(_) => {
            channel.receiver_tag = ReceiverTagState::Loading(channel.permissions.epoch);
            channel.member_updates.clear();
            let channel_ref = pb::ChannelRef {
                id: strip_cmd_suffix(&channel.key.id).to_owned(),
                r#type: u32::from(channel.key.kind.0),
            };
            let log = Some(pb::ChannelRef { id: channel.key.id.to_string(), r#type: channel_ref.r#type });
            let changes_after = channel.next_stored_seq().map(|seq| pb::Position { channel: log, seq });
            let list = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(channel_ref) };
            output.load_members(channel_index, channel.permissions.epoch, list, changes_after);
            None
        }
    }
}
