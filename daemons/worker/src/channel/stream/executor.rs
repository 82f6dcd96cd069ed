//! Carries out the decisions about streams in the channel pool.

use prost::Message as _;
use wk_link::item::{Audience, Body as _, EventDone, EventOut, MessagesDeleted};
use wk_link::{Delivery, Kind, Outgoing, RetainUntil};
use wk_proto::cluster::v1 as pb;
use wk_rpc::Table;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_telemetry::{Damaged, OkOrReport as _, report_broken_invariant};
use wk_types::{Bucket, ChannelKey, ChannelType};

use super::completion::{CompletedMessage, StreamEnd};
use super::handler::{Output, StreamId};
use crate::channel::calls::{Call, Reply};
use crate::channel::executor::ChannelPool;
use crate::channel::handler::{self, ChannelWorker};
use crate::channel::outgoing::OutgoingMessage;
use crate::channel::output::Links;
use crate::channel::token::LinkToken;
use crate::types::{Now, SenderInfo, SettleToken};

/// Implements [`Output`] with the links and channels of the pool.
struct PoolOutput<'a> {
    links: &'a mut Links,
    worker: &'a mut ChannelWorker,
    now: Now,
}

impl Output for PoolOutput<'_> {
    fn begin_item(&mut self, settle_token: SettleToken) {
        handler::Output::begin_item(self.links, settle_token);
    }

    fn end_item(&mut self) {
        self.links.peers.end_item();
    }

    fn settle(&mut self, settle_token: SettleToken) {
        self.links.peers.settle(settle_token);
    }

    fn fail(&mut self, settle_token: SettleToken) {
        self.links.peers.fail(settle_token);
    }

    fn respond(&mut self, api: SenderInfo, response: &EventDone<'_>) {
        let item = Outgoing {
            bucket: Bucket::default(),
            kind: Kind::EventDone,
            body: self.links.encode(response),
            retain_until: RetainUntil::Received,
        };
        self.links.apis.push_to(api.addr, item, LinkToken::None.to_raw());
    }

    fn push_event(&mut self, channel: &ChannelKey, event: &EventOut<'_>) {
        let body = self.links.encode(event);
        self.worker.enqueue_event(channel, body, self.now);
    }

    fn load_streams(&mut self, streams: Vec<(StreamId, pb::StreamRef)>) {
        self.links.calls.push(Call::LoadStreams(streams));
    }

    fn complete_message(&mut self, stream_id: StreamId, stream_end: StreamEnd) {
        self.links.calls.push(Call::CompleteMessage(stream_id, stream_end));
    }

    fn save_streams(&mut self, request_id: usize, commands: Vec<pb::Command>) {
        self.links.calls.push(Call::SaveStreams(request_id, commands));
    }

    fn send_completed(
        &mut self,
        channel: &ChannelKey,
        sender_channel_id: &str,
        completed: CompletedMessage,
        settle_token: SettleToken,
    ) {
        if let Some(notice) = completed.notice
            && self.worker.enqueue_edit_notice(notice, self.now).is_err()
        {
            report_broken_invariant("the notice of an edit that this worker has encoded can be decoded");
        }
        self.worker.enqueue(
            channel,
            OutgoingMessage {
                seq: completed.message_seq,
                timestamp_s: completed.timestamp_s,
                audience: Audience::StreamEnd,
                sender_channel_id: sender_channel_id.into(),
                item_to_settle: Some(settle_token),
                ..OutgoingMessage::new(completed.message, self.now)
            },
            self.now,
        );
    }
}

impl ChannelPool {
    /// Handles one event of a stream.
    pub(in crate::channel) fn on_stream_event(&mut self, api: SenderInfo, item: &Delivery, now: Now) {
        let Self { streams, worker, links, .. } = self;
        streams.on_item(api, item, now, &mut PoolOutput { links, worker, now });
    }

    /// Handles one [`MessagesDeleted`].
    pub(in crate::channel) fn on_messages_deleted(&mut self, api: SenderInfo, item: &Delivery) {
        let settle_token = SettleToken::new(api.id, item.position);
        let Some(deleted) = MessagesDeleted::decode(&item.body).ok_or_report(Damaged::LinkItem, "notice of a deletion")
        else {
            return self.links.peers.fail(settle_token);
        };
        self.streams.on_messages_deleted(&deleted);
        self.links.peers.settle(settle_token);
    }

    /// Handles a reply of the cluster about streams.
    pub(in crate::channel) fn on_stream_reply(&mut self, reply: Reply, now: Now) {
        let Self { streams, worker, links, .. } = self;
        match reply {
            Reply::StreamsLoaded(ids, Err(pb::Code::Damaged)) => {
                streams.on_load_damaged(ids, &mut PoolOutput { links, worker, now })
            }
            Reply::StreamsLoaded(ids, stored) => streams.on_loaded(ids, stored.ok(), now),
            Reply::MessageCompleted(stream_id, completed) => {
                streams.on_completed(stream_id, completed, now, &mut PoolOutput { links, worker, now })
            }
            Reply::StreamsSaved(request_id, saved) => {
                streams.on_save_reply(request_id, saved, now, &mut PoolOutput { links, worker, now })
            }
            _ => report_broken_invariant("only replies about streams are passed to the streams"),
        }
    }

    /// Processes the streams that changed.
    pub(in crate::channel) fn flush_streams(&mut self, now: Now) {
        let Self { streams, worker, links, .. } = self;
        streams.flush(now, &mut PoolOutput { links, worker, now });
    }

    /// Applies a node table. While buckets move, every change is saved at once. After a move, streams of lost buckets
    /// are dropped.
    pub(in crate::channel) fn update_stream_ownership(&mut self, table: &Table) {
        let instance = self.caller.instance;
        self.streams.set_immediate_saves(table.is_pool_draining(instance.daemon));
        self.streams.retain_owned(|bucket| table.owner(instance.daemon, bucket) == Some(instance.process_addr()));
    }

    /// Current states of streams, in order, as many as fit into one response. A state without keys means that the
    /// stored one is current.
    pub(in crate::channel) fn read_streams(&self, mut request: pb::EventsRequest) -> pb::EventsReply {
        let mut reply = pb::EventsReply::default();
        let mut bytes = 0;
        for stream in std::mem::take(&mut request.streams) {
            let channel = stream.channel.clone().unwrap_or_default();
            let channel_type = ChannelType(u8::try_from(channel.r#type).unwrap_or(0));
            let mut events =
                self.streams.current_state(&channel.id, channel_type, &stream.client_msg_no).unwrap_or_default();
            request.apply_limits(&mut events);
            bytes += events.encoded_len();
            if bytes > MESSAGE_BYTES_MAX / 2 && !reply.events.is_empty() {
                break;
            }
            reply.events.push(events);
        }
        reply
    }
}
