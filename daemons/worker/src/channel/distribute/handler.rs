//! Sends the queued messages of channels to the push workers, and follows their Delivers until they are settled.

use std::sync::Arc;

use wk_link::item::{self, Audience, Body as _, Receivers};
use wk_link::record::{Message, StoredMessage, encode_message};
use wk_link::sender::LostItem;
use wk_link::{Kind, RetainUntil};
use wk_proto::cluster::v1 as pb;
use wk_telemetry::{OkOrReport as _, report_broken_invariant};
use wk_types::channel::{Recipients, recipients, strip_cmd_suffix};
use wk_types::{Bucket, ChannelType, ConnId, Reason};

use super::{Distribution, InFlightMessage, unblock};
use crate::channel::buckets::Buckets;
use crate::channel::counters::Counts;
use crate::channel::handler::Output;
use crate::channel::outgoing::{CursorHold, DeferredAck, OutgoingMessage};
use crate::channel::queries::channel_ref;
use crate::channel::recall::RecalledItem;
use crate::channel::receiver_tag::{MemberDelta, ReceiverTag};
use crate::channel::registry::{ChannelMut, ChannelRegistry};
use crate::channel::state::Channel;
use crate::channel::stream::completion::is_streaming_message;
use crate::channel::throttle::Throttle;
use crate::channel::token::InFlightId;
use crate::conversations::cluster::MemberHistory;
use crate::fault::InjectedBug;
use crate::limits::{EDIT_NOTICE_ID_MEMBERS_MAX, RECEIVERS_PER_DELIVER, RESENT_ITEMS_PER_ROUND};
use crate::types::Now;

pub(in crate::channel) struct DistributionHandler<'a> {
    pub distribution: &'a mut Distribution,
    pub buckets: &'a mut Buckets,
    pub counts: &'a mut Counts,
}

impl DistributionHandler<'_> {
    /// Queues the messages of a journal entry again. Returns false if the entry is not needed or cannot be read.
    pub(in crate::channel) fn replay(
        &mut self,
        channel: &mut ChannelMut<'_>,
        entry: &pb::JournalEntry,
        now: Now,
    ) -> bool {
        if entry.index <= self.buckets.cursor_tracker(channel.bucket).cursor() || self.buckets.is_open(channel.bucket) {
            return false;
        }
        let Some(rows) = StoredMessage::read_all(&entry.records).ok_or_report_row("message row", &channel.key.id)
        else {
            self.counts.malformed += 1;
            return false;
        };
        let tracker = self.buckets.cursor_tracker(channel.bucket);
        tracker.add_messages(entry.index, u32::try_from(rows.len()).unwrap_or(u32::MAX));
        self.counts.replayed += u64::try_from(rows.len()).unwrap_or(0);
        let cursor_hold = CursorHold { journal_index: entry.index, cursor_generation: tracker.generation() };
        let senders = entry.senders.iter().map(|conn| ConnId(*conn)).chain(std::iter::repeat(ConnId::NONE));
        let sender_channel_ids = entry.sender_channel_ids.iter().map(String::as_str).chain(std::iter::repeat(""));
        for ((row, sender_conn), sender_channel_id) in rows.into_iter().zip(senders).zip(sender_channel_ids) {
            let outgoing = OutgoingMessage {
                seq: row.message_seq,
                timestamp_s: row.timestamp_s,
                audience: Audience::AllExcept(sender_conn),
                sender_channel_id: sender_channel_id.into(),
                // A message that was delivered before the backup gets no receivers. It is still queued, because its
                // conversations may be missing.
                receivers: entry.delivered.then(Box::default),
                cursor_hold: Some(cursor_hold),
                edited: row.last_edit.is_some(),
                ..OutgoingMessage::new(encode_message(&row.message), now)
            };
            self.distribution.enqueue(channel, outgoing);
        }
        true
    }

    /// Sends the Delivers of a channel's queue, in order. Stops when receivers are not known, the channel's window is
    /// full, or distribution is paused.
    pub(in crate::channel) fn distribute(&mut self, channel: &mut ChannelMut<'_>, now: Now, output: &mut impl Output) {
        while let Some(next) = channel.outgoing.front() {
            let age_ms = now.mono_ms.saturating_sub(next.queued_ms);
            if channel.distribution.is_blocked {
                return;
            }
            if !channel.distribution.window.is_open(now.mono_ms) {
                if self.distribution.sheds_load {
                    channel.throttle.on_window_full(age_ms);
                }
                return;
            }
            if self.distribution.is_paused(output) {
                channel.distribution.is_blocked = true;
                self.distribution.blocked.push_back(channel.index);
                return;
            }
            let Some(tag) = self.next_receivers(channel, now, output) else { return };
            if let Some(outgoing) = self.distribution.dequeue(channel) {
                channel.throttle.on_distributed(age_ms);
                match outgoing.kind {
                    Kind::EventOut => send_event(channel.bucket, &outgoing.message, &tag, output),
                    Kind::EditNotice => send_edit_notice(channel.bucket, &outgoing.message, &tag, output),
                    _ => self.send_message(channel, &outgoing, &tag, now, output),
                }
            }
        }
        if std::mem::take(&mut channel.throttle) != Throttle::Off {
            channel.mark_dirty();
        }
    }

    /// Receivers of the first message in the queue: its explicit receivers, or else those of the channel without the
    /// excluded ones. `None` while they are being read.
    fn next_receivers(
        &mut self,
        channel: &mut Channel,
        now: Now,
        output: &mut impl Output,
    ) -> Option<Arc<ReceiverTag>> {
        let Some(uids) = channel.outgoing.front().and_then(|outgoing| outgoing.receivers.as_ref()) else {
            return self.channel_receivers(channel, now, output);
        };
        let mut excluded = MemberDelta::new();
        if channel.key.is_cmd() {
            let names = uids.iter().filter_map(|uid| uid.strip_prefix(item::ChannelSend::EXCLUDED_PREFIX));
            excluded.extend(names.map(|uid| (Box::from(uid), false)));
        }
        let tag = if excluded.is_empty() {
            ReceiverTag::build(uids.iter().map(|uid| &**uid), &self.distribution.owners)
        } else {
            self.channel_receivers(channel, now, output)?.with_delta(&excluded, &self.distribution.owners)
        };
        self.counts.tags_built += 1;
        Some(Arc::new(tag))
    }

    /// Receivers of the channel. `None` while they are being read.
    fn channel_receivers(
        &mut self,
        channel: &mut Channel,
        now: Now,
        output: &mut impl Output,
    ) -> Option<Arc<ReceiverTag>> {
        let owners = &self.distribution.owners;
        if let Some(tag) = channel.receivers.use_tag(channel.key.kind, &channel.outgoing, owners, now) {
            return Some(tag);
        }
        if channel.receivers.is_loading() {
            return None;
        }
        let key = &channel.key;
        match recipients(key.kind, &key.id) {
            Recipients::Fixed(uids) => {
                let tag = Arc::new(ReceiverTag::build(uids, owners));
                self.counts.tags_built += 1;
                channel.receivers.set_fixed(Arc::clone(&tag), now);
                Some(tag)
            }
            Recipients::Members(_) => {
                let epoch = channel.permissions.epoch();
                channel.receivers.begin_load(epoch);
                let log = Some(channel_ref(&key.id, key.kind));
                let changes_after = channel.outgoing.next_stored_seq().map(|seq| pb::Position { channel: log, seq });
                let list_owner = channel_ref(strip_cmd_suffix(&key.id), key.kind);
                let list = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(list_owner) };
                output.load_members(channel.index, epoch, list, changes_after);
                None
            }
        }
    }

    /// Handles the members of a channel; `None`: they could not be read, and the next tick tries again.
    pub(in crate::channel) fn on_members_loaded(
        &mut self,
        channel: &mut ChannelMut<'_>,
        epoch: u32,
        history: Option<MemberHistory>,
        now: Now,
    ) {
        if !channel.receivers.is_waiting_for(epoch) {
            // The receivers were dropped meanwhile. The channel reads them again when it needs them.
            return;
        }
        let Some(history) = history else {
            self.distribution.member_retries.push(channel.index);
            return;
        };
        self.counts.tags_built += 1;
        channel.mark_dirty();
        let Channel { key, receivers, .. } = &mut **channel;
        receivers.on_loaded(key, &history, &self.distribution.owners, now);
    }

    fn send_message(
        &mut self,
        channel: &mut ChannelMut<'_>,
        outgoing: &OutgoingMessage,
        tag: &ReceiverTag,
        now: Now,
        output: &mut impl Output,
    ) {
        let id = InFlightId(self.distribution.in_flight.vacant_key());
        let receivers = tag.uid_count as u64;
        let mut in_flight = InFlightMessage {
            channel_index: channel.index,
            receivers,
            window_epoch: channel.distribution.window.add(receivers, now.mono_ms),
            queued_ms: outgoing.queued_ms,
            creates_conversations: false,
            bucket: channel.bucket,
            cursor_hold: outgoing.cursor_hold,
            unsettled: 1,
            lost: 0,
            deferred_ack: outgoing.deferred_ack.map(|deferred_ack| (deferred_ack, outgoing.audience.sender_conn())),
            item_to_settle: outgoing.item_to_settle,
        };
        self.distribution.cursor_schedule.on_distributed(receivers);
        let is_stored = outgoing.cursor_hold.is_some();
        if let Ok(message) = Message::decode(&outgoing.message) {
            let is_new = is_stored && outgoing.audience == Audience::AllExcept(ConnId::NONE) && !outgoing.edited;
            let is_streaming = is_new && self.distribution.completes_streams && is_streaming_message(&message);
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
                output.send_deliver(part.worker, channel.bucket, &deliver, retain_until(&in_flight), Some(id));
                self.counts.delivers += 1;
                in_flight.unsettled += 1;
            }
        } else {
            report_broken_invariant("a queued message can be decoded");
        }
        // The cursor also waits for the conversations that a first message creates.
        let waiter = if self.distribution.bug == Some(InjectedBug::NoConversationWait) { None } else { Some(id) };
        let is_waiting = is_stored && channel.conversation_state.block_cursor(outgoing.seq, waiter) && waiter.is_some();
        in_flight.creates_conversations = is_waiting;
        self.distribution.in_flight.insert(in_flight);
        if !is_waiting {
            self.settle(id, Some(channel), output);
        }
    }

    /// Sends lost Delivers again, before anything newer, as soon as all their receivers have an owner. After a
    /// cancelled move, this owner can be the same slot as before.
    fn resend_lost_delivers(&mut self, channels: &mut ChannelRegistry, output: &mut impl Output) {
        let Distribution { missing_workers, receivers_moving, lost_delivers, .. } = &*self.distribution;
        if lost_delivers.is_empty()
            || *receivers_moving
            || lost_delivers.iter().any(|(_, lost_item)| missing_workers.contains(&lost_item.receiver))
        {
            return;
        }
        for (id, LostItem { bucket, body, .. }) in std::mem::take(&mut self.distribution.lost_delivers) {
            self.resend_deliver(bucket, &body, Some(id), channels, output);
        }
    }

    /// Sends some of the recalled items to the present owners of their receivers.
    fn resend_recalled(&mut self, channels: &mut ChannelRegistry, output: &mut impl Output) {
        for _ in 0..RESENT_ITEMS_PER_ROUND {
            if !self.distribution.can_resend_recalled(output) {
                return;
            }
            let Some(RecalledItem { kind, bucket, body, message }) = self.distribution.recall.pop() else { return };
            let regroup = |receivers: Receivers<'_>| ReceiverTag::build(receivers.iter(), &self.distribution.owners);
            if kind == Kind::Deliver {
                self.resend_deliver(bucket, &body, message, channels, output);
            } else if kind == Kind::EventOut
                && let Ok(event) = item::EventOut::decode(&body)
            {
                send_event(bucket, &body, &regroup(event.receivers), output);
            } else if kind == Kind::EditNotice
                && let Ok(notice) = item::EditNotice::decode(&body)
            {
                send_edit_notice(bucket, &body, &regroup(notice.receivers), output);
            } else {
                report_broken_invariant("a recalled item can be decoded");
            }
        }
    }

    /// Sends a lost or recalled Deliver to the present owners of its receivers. `id` is the message that waits for it.
    fn resend_deliver(
        &mut self,
        bucket: Bucket,
        body: &[u8],
        id: Option<InFlightId>,
        channels: &mut ChannelRegistry,
        output: &mut impl Output,
    ) {
        let message = id.and_then(|id| self.distribution.in_flight.get(id.0));
        let retain_until = message.map_or(RetainUntil::Received, retain_until);
        let mut sent_count = 0;
        if let Ok(deliver) = item::Deliver::decode(body) {
            let owners = &self.distribution.owners;
            let mut tag = ReceiverTag::build(deliver.receivers.iter(), owners);
            // In a data channel, the Deliver was also for connections that had subscribed at that push worker.
            if deliver.channel_type == ChannelType::DATA {
                tag = tag.with_all_workers(owners);
            }
            for part in &tag.parts {
                let deliver = item::Deliver { receivers: Receivers::new(part.count, &part.bytes), ..deliver };
                output.send_deliver(part.worker, bucket, &deliver, retain_until, id);
                sent_count += 1;
            }
        } else {
            report_broken_invariant("a Deliver of this worker can be decoded");
        }
        if let Some(id) = id
            && let Some(message) = self.distribution.message_mut(id)
        {
            message.lost -= 1;
            message.unsettled += sent_count;
            self.on_deliver_settled(id, channels, output);
        }
    }

    pub(in crate::channel) fn on_deliver_settled(
        &mut self,
        id: InFlightId,
        channels: &mut ChannelRegistry,
        output: &mut impl Output,
    ) {
        if let Some(message) = self.distribution.message_mut(id) {
            let mut channel = channels.get_mut_if_loaded(message.channel_index);
            self.settle(id, channel.as_mut(), output);
        }
    }

    /// Records that one Deliver of a message is settled, or that its conversations exist. After the last one, the
    /// cursor may pass the message, and an unstored message is answered. `channel` is its channel, if that is loaded.
    pub(in crate::channel) fn settle(
        &mut self,
        id: InFlightId,
        channel: Option<&mut ChannelMut<'_>>,
        output: &mut impl Output,
    ) {
        let Some(message) = self.distribution.message_mut(id) else { return };
        message.unsettled -= 1;
        let unsettled_receivers = message.receivers.min(u64::from(message.unsettled) * RECEIVERS_PER_DELIVER as u64);
        let settled_receivers = std::mem::replace(&mut message.receivers, unsettled_receivers) - unsettled_receivers;
        match channel {
            _ if settled_receivers == 0 => {}
            Some(channel) => {
                channel.distribution.window.remove(settled_receivers, message.window_epoch);
                if !channel.outgoing.is_empty() {
                    channel.mark_dirty();
                }
            }
            None => report_broken_invariant("a channel with unsettled receivers is loaded"),
        }
        if message.unsettled > 0 {
            return;
        }
        let message = self.distribution.in_flight.remove(id.0);
        if let Some(CursorHold { journal_index, cursor_generation }) = message.cursor_hold {
            self.buckets.cursor_tracker(message.bucket).settle_message(journal_index, cursor_generation);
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
    pub(in crate::channel) fn unblock_all(
        &mut self,
        channels: &mut ChannelRegistry,
        now: Now,
        output: &mut impl Output,
    ) {
        // A push worker had its lost Delivers before those that were recalled from it.
        self.resend_lost_delivers(channels, output);
        self.resend_recalled(channels, output);
        while !self.distribution.is_paused(output)
            && let Some(index) = self.distribution.blocked.pop_front()
        {
            if let Some(mut channel) = unblock(channels, index) {
                self.distribute(&mut channel, now, output);
            }
        }
    }
}

/// The sender of an unstored message waits only until the push workers have it.
fn retain_until(message: &InFlightMessage) -> RetainUntil {
    if message.deferred_ack.is_some() { RetainUntil::Confirmed } else { RetainUntil::Settled }
}

/// Sends an event to the push workers. Nothing waits until it is settled.
fn send_event(bucket: Bucket, body: &[u8], tag: &ReceiverTag, output: &mut impl Output) {
    let Ok(event) = item::EventOut::decode(body) else {
        return report_broken_invariant("a queued event can be decoded");
    };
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
    let Ok(notice) = item::EditNotice::decode(body) else {
        return report_broken_invariant("a queued notice of an edit can be decoded");
    };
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
