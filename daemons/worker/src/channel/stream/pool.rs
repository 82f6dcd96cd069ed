//! Carries out the decisions about streams in the channel pool.

use bytes::Bytes;
use prost::Message as _;
use wk_link::item::{Body as _, Deliver, EventDone, EventOut, MessagesDeleted};
use wk_link::{Delivery, Keep, Kind, Outgoing};
use wk_proto::cluster::v1 as pb;
use wk_rpc::Table;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_types::{Bucket, ChannelKey, ChannelType};

use super::complete::{Ending, Grown};
use super::handle::Out;
use crate::channel::cache::Distributing;
use crate::channel::calls::{Call, Reply};
use crate::channel::handle::{self, Channels};
use crate::channel::out::Links;
use crate::channel::pool::ChannelPool;
use crate::origin::{Now, Origin, Sender};

/// Implements [`Out`] with the links and channels of the pool.
struct Carrier<'a> {
    links: &'a mut Links,
    channels: &'a mut Channels,
    now: Now,
}

impl Out for Carrier<'_> {
    fn handling(&mut self, origin: Origin) {
        handle::Out::handling(self.links, origin);
    }

    fn rest(&mut self) {
        self.links.peers.rest();
    }

    fn settle(&mut self, origin: Origin) {
        self.links.peers.settle(origin);
    }

    fn fail(&mut self, origin: Origin) {
        self.links.peers.fail(origin);
    }

    fn done(&mut self, api: Sender, x: &EventDone<'_>) {
        let item = Outgoing { bucket: Bucket::default(), kind: Kind::EventDone, body: self.links.encode(x), keep: Keep::UntilReceived };
        self.links.apis.push_to(api.place, item, 0);
    }

    fn push(&mut self, channel: &ChannelKey, x: &EventOut<'_>) {
        let body = self.links.encode(x);
        self.channels.enqueue_event(channel, body, self.now);
    }

    fn load(&mut self, streams: Vec<(usize, pb::EventsOf)>) {
        self.links.calls.push(Call::LoadStreams(streams));
    }

    fn complete(&mut self, stream: usize, ending: Ending) {
        self.links.calls.push(Call::CompleteMessage(stream, ending));
    }

    fn save(&mut self, request: usize, commands: Vec<pb::Command>) {
        self.links.calls.push(Call::SaveStreams(request, commands));
    }

    fn grown(&mut self, channel: &ChannelKey, named: &str, x: Grown, origin: Origin) {
        if let Some(Err(err)) = x.notice.map(|notice| self.channels.edited(notice, self.now)) {
            tracing::error!(%err, "the notice of an edit cannot be decoded");
        }
        let index = self.channels.chans.place(&channel.id, channel.kind, self.now.mono_ms);
        self.channels.push(
            index,
            Distributing {
                seq: x.message_seq,
                timestamp_s: x.timestamp_s,
                sender_conn: Deliver::GROWN,
                named: named.into(),
                settles: Some(origin),
                ..Distributing::new(x.message)
            },
        );
    }
}

impl Channels {
    /// Adds an event to the queue of its channel, behind earlier messages. `body`: an [`EventOut`] without receivers.
    pub(in crate::channel) fn enqueue_event(&mut self, channel: &ChannelKey, body: Bytes, now: Now) {
        let index = self.chans.place(&channel.id, channel.kind, now.mono_ms);
        self.push(index, Distributing { kind: Kind::EventOut, ..Distributing::new(body) });
    }
}

impl ChannelPool {
    /// Handles one event of a stream.
    pub(in crate::channel) fn stream_event(&mut self, api: Sender, item: &Delivery, now: Now) {
        let Self { streams, channels, links, .. } = self;
        streams.deliver(api, item, now, &mut Carrier { links, channels, now });
    }

    /// Handles one [`MessagesDeleted`].
    pub(in crate::channel) fn messages_deleted(&mut self, api: Sender, item: &Delivery) {
        let origin = Origin::new(api.id, item.position);
        let Ok(deleted) = MessagesDeleted::decode(&item.body) else { return self.links.peers.fail(origin) };
        self.streams.messages_deleted(&deleted);
        self.links.peers.settle(origin);
    }

    /// Handles a reply of the cluster about streams.
    pub(in crate::channel) fn stream_reply(&mut self, reply: Reply, now: Now) {
        let Self { streams, channels, links, .. } = self;
        match reply {
            Reply::Streams(places, stored) => streams.loaded(places, stored, now),
            Reply::MessageCompleted(stream, grown) => streams.completed(stream, grown, now, &mut Carrier { links, channels, now }),
            Reply::StreamsSaved(request, saved) => streams.saved(request, saved, now, &mut Carrier { links, channels, now }),
            other => tracing::error!(?other, "unexpected reply: it is not about streams"),
        }
    }

    /// Processes the streams that changed.
    pub(in crate::channel) fn flush_streams(&mut self, now: Now) {
        let Self { streams, channels, links, .. } = self;
        streams.flush(now, &mut Carrier { links, channels, now });
    }

    /// Applies a node table. While buckets move, every change is saved at once. After a move, streams of lost buckets are dropped.
    pub(in crate::channel) fn share_streams(&mut self, table: &Table) {
        let me = self.caller.me;
        self.streams.save_at_once(table.held(me.daemon));
        self.streams.keep(|bucket| table.owner(me.daemon, bucket) == Some(me.place()));
    }

    /// Current states of streams, in order, as many as fit into one answer. A state without keys means that the stored one is current.
    pub(in crate::channel) fn read_streams(&self, mut request: pb::EventsRequest) -> pb::EventsReply {
        let (mut reply, mut bytes) = (pb::EventsReply::default(), 0);
        for of in std::mem::take(&mut request.of) {
            let channel = of.channel.clone().unwrap_or_default();
            let kind = ChannelType(u8::try_from(channel.r#type).unwrap_or(0));
            let mut events = self.streams.events(&channel.id, kind, &of.client_msg_no).unwrap_or_default();
            request.fit(&mut events);
            bytes += events.encoded_len();
            if bytes > MESSAGE_BYTES_MAX / 2 && !reply.events.is_empty() {
                break;
            }
            reply.events.push(events);
        }
        reply
    }
}
