//! Sends a Deliver to the connections of its receivers.

use std::sync::Arc;

use bytes::Bytes;
use wk_link::Kind;
use wk_link::item::{self, Body as _};
use wk_telemetry::{Damaged, OkOrReport as _, report_broken_invariant};
use wk_types::{ChannelType, DeviceLevel, MessageId};

use super::{DeliveryJob, Output, PushWorker};
use crate::push::backlog::{DeferredConn, DeferredItem};
use crate::push::command_acks::CommandMessage;
use crate::push::job_id::JobId;
use crate::push::recv::RecvTemplate;
use crate::push::sessions::Presence;
use crate::types::{Now, SettleToken};

/// Deliver that is being handled.
struct FanOut<'a> {
    template: RecvTemplate<'a>,
    command: Option<CommandMessage>,
    message_id: MessageId,
    from_uid: &'a str,
    /// The backend is told which users miss the message.
    notify_offline: bool,
    body: &'a Bytes,
    now: Now,
}

impl<'a> FanOut<'a> {
    fn new(deliver: &'a item::Deliver<'a>, body: &'a Bytes, now: Now, output: &impl Output) -> Self {
        let template = RecvTemplate::new(deliver);
        Self {
            template,
            command: CommandMessage::from_deliver(deliver),
            message_id: deliver.message.message_id,
            from_uid: deliver.message.from_uid,
            notify_offline: deliver.channel_type != ChannelType::AGENT
                && !template.is_sync_command()
                && output.wants_offline_notices(),
            body,
            now,
        }
    }

    /// True when the backend has to be told if no device of this user gets the message in the end.
    fn may_be_missed(&self, uid: &str) -> bool {
        self.notify_offline && self.template.wants_ack() && uid != self.from_uid
    }
}

impl PushWorker {
    pub(super) fn fan_out(&mut self, settle_token: SettleToken, body: &Bytes, now: Now, output: &mut impl Output) {
        let Some(deliver) = item::Deliver::decode(body).ok_or_report(Damaged::LinkItem, "message to deliver") else {
            self.counts.malformed += 1;
            output.settle(settle_token);
            return;
        };
        self.counts.delivers += 1;
        let recvs_before = self.counts.recvs;
        let job = JobId(self.jobs.insert(DeliveryJob { settle_token, pending: 1 }));
        let ctx = FanOut::new(&deliver, body, now, output);
        let mut offline_uids = Vec::new();
        let mut plugin_uids = Vec::new();
        let is_streaming = ctx.template.is_stream_start();
        let plugins_may_reply = !self.plugin_uids.is_empty() && ctx.template.allows_plugin_reply() && !is_streaming;
        for uid in deliver.receivers.iter() {
            let conns = self.sessions.user_conns(uid);
            let presence = self.sessions.presence(&conns);
            // For a streamed message, offline receivers are reported later, when its text is complete.
            if ctx.notify_offline && !is_streaming && presence != Presence::OnlineMaster && uid != ctx.from_uid {
                offline_uids.push(uid);
            }
            if plugins_may_reply
                && presence != Presence::OnlineMaster
                && uid != ctx.from_uid
                && self.plugin_uids.contains(uid)
            {
                plugin_uids.push(uid);
            }
            match presence {
                Presence::Offline => self.counts.offline += 1,
                Presence::OnlineSlave => self.counts.online_slave += 1,
                Presence::OnlineMaster => self.counts.online_master += 1,
            }
            for index in conns {
                self.add_receiver(index, uid, &ctx);
            }
        }
        if !plugin_uids.is_empty() {
            let (count, list) = item::Receivers::encode_list(plugin_uids);
            let accepted = output.send_to_plugins(&ctx.template.offline_notice(item::Receivers::new(count, &list)));
            self.counts.plugin_drops += u64::from(!accepted);
        }
        if deliver.channel_type == ChannelType::DATA {
            self.add_subscribers(&ctx);
        }
        self.send_frames(job, output);
        output.trace_sent(ctx.message_id, self.counts.recvs - recvs_before);
        if !offline_uids.is_empty() {
            let (count, list) = item::Receivers::encode_list(offline_uids);
            output.notify_offline(&ctx.template.offline_notice(item::Receivers::new(count, &list)), Some(job), now);
            self.add_pending(job, 1);
        }
        self.defer_item(job, Kind::Deliver, body);
        self.decrement_pending(job, output);
    }

    /// Sends the message to connections that have subscribed to this data channel. Connections that already got it, as
    /// members or from an earlier Deliver, are skipped.
    fn add_subscribers(&mut self, ctx: &FanOut<'_>) {
        for index in self.sessions.subscribers(ctx.template.sender_channel_id()) {
            if let Some(uid) = self.sessions.conn_mut(index).map(|conn| Arc::clone(&conn.uid)) {
                self.add_conn(index, &uid, ctx);
            }
        }
    }

    /// Sends the gathered frames to the gateways.
    fn send_frames(&mut self, job: JobId, output: &mut impl Output) {
        let items = self.frames.send(Some(job), output);
        self.add_pending(job, items);
    }

    /// Adds one connection of a receiver to the frames.
    fn add_receiver(&mut self, index: usize, uid: &str, ctx: &FanOut<'_>) {
        if !self.add_conn(index, uid, ctx) {
            // A client that supports EVENTs got the message at the start of the stream, and may not have confirmed it.
            if ctx.template.is_stream_end()
                && let Some(conn) = self.sessions.conn_mut(index)
            {
                conn.unacked.replace_deliver(ctx.message_id, ctx.body, uid);
            }
            return;
        }
        if let Some(conn) = self.sessions.conn_mut(index).filter(|conn| conn.device_level == DeviceLevel::MASTER) {
            if let Some(command) = &ctx.command {
                conn.sent_commands.push(command);
            }
            // Users of suspended apps were already reported together with the other offline receivers.
            if !conn.suspended && ctx.may_be_missed(uid) {
                conn.unacked.mark_last_reportable();
            }
        }
    }

    /// Adds one connection to the frames. Returns true if it gets the message.
    fn add_conn(&mut self, index: usize, uid: &str, ctx: &FanOut<'_>) -> bool {
        let Some(conn) = self.sessions.conn_mut(index) else { return false };
        if ctx.template.should_skip(conn) || self.backlog.defer_if_blocked(conn) {
            return false;
        }
        if !self.sessions.mark_sent(index, ctx.message_id) {
            self.counts.duplicates += 1;
            return false;
        }
        let Some(conn) = self.sessions.conn_mut(index) else { return false };
        let view = ctx.template.view(uid);
        let Ok(frame_bytes) = self.frames.add(conn, view, |frame| ctx.template.encode(view, conn, frame)) else {
            self.counts.unsendable += 1;
            return false;
        };
        self.counts.recvs += 1;
        self.counts.recv_bytes += u64::try_from(frame_bytes).unwrap_or(0);
        if ctx.template.wants_ack() {
            self.counts.abandoned +=
                conn.unacked.push((ctx.message_id, ctx.template.seq()), ctx.body, frame_bytes, ctx.now.mono_ms);
            if !conn.in_unacked_conns {
                conn.in_unacked_conns = true;
                self.unacked_conns.push(conn.id);
            }
        }
        true
    }

    /// Sends a Deliver to connections whose gateway was blocked before.
    pub(super) fn fan_out_deferred(
        &mut self,
        DeferredItem { job, body, conns, .. }: &DeferredItem,
        now: Now,
        output: &mut impl Output,
    ) {
        let Ok(deliver) = item::Deliver::decode(body) else {
            return report_broken_invariant("a deferred Deliver can be decoded");
        };
        let ctx = FanOut::new(&deliver, body, now, output);
        let recvs_before = self.counts.recvs;
        for DeferredConn { conn, master_uid } in conns {
            let open_conn = self
                .sessions
                .index_of(*conn)
                .and_then(|index| Some((index, Arc::clone(&self.sessions.conn_mut(index)?.uid))));
            if let Some((index, uid)) = open_conn {
                self.add_receiver(index, &uid, &ctx);
            }
            // The connection has ended meanwhile, or its app was suspended. Treat the message like one without a
            // RECVACK.
            if let Some(uid) = master_uid.as_ref().filter(|uid| ctx.may_be_missed(uid) && !self.has_active_master(uid))
            {
                self.missed.add(uid, std::iter::once((ctx.message_id, body.clone())));
            }
        }
        self.send_frames(*job, output);
        output.trace_sent(ctx.message_id, self.counts.recvs - recvs_before);
    }
}
