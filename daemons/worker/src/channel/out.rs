//! Carries out decisions of the channel pool: items to gateways and push workers, settlements, calls to the cluster.

use bytes::Bytes;
use wk_link::item::{self, Encoder};
use wk_link::sender::Ticket;
use wk_link::{Keep, Kind, LinkSet, Outgoing};
use wk_proto::cluster::v1 as pb;
use wk_telemetry::trace::{self, Step};
use wk_types::{Bucket, ConnId, MessageId, Place, Reason};

use super::calls::Call;
use super::handle::Out;
use super::hooks::Hook;
use crate::lazy_links::LazyLinks;
use crate::origin::Origin;
use crate::peers::Peers;

#[derive(Debug)]
pub struct Links {
    /// To the gateways: SENDACKs.
    pub gateways: LinkSet,
    /// To the push workers.
    pub pushes: LinkSet,
    /// To the apis: answers to their messages, and requests to the backend.
    pub apis: LinkSet,
    /// To the plugin host: messages that plugins check before they are stored.
    pub plugins: LazyLinks,
    /// Processes that send items to this worker.
    pub peers: Peers,
    /// Calls that the pool's task has to make.
    pub calls: Vec<Call>,
    encoder: Encoder,
}

impl Links {
    pub fn new([gateways, pushes, apis]: [LinkSet; 3], plugins: LazyLinks, peers: Peers) -> Self {
        Self { gateways, pushes, apis, plugins, peers, calls: Vec::new(), encoder: Encoder::default() }
    }

    /// Number of items that receivers have not settled.
    pub fn owed(&self) -> usize {
        self.gateways.owed() + self.pushes.owed() + self.apis.owed() + self.plugins.owed()
    }

    pub(super) fn encode<'a>(&mut self, x: &impl item::Body<'a>) -> Bytes {
        self.encoder.encode(x)
    }

    fn hook(&mut self, hook: Hook) -> &LinkSet {
        match hook {
            Hook::Backend => &self.apis,
            Hook::Plugins => self.plugins.get(),
        }
    }
}

impl Out for Links {
    fn taken(&mut self, message_id: MessageId) {
        trace::note(Step::Taken, message_id);
    }

    fn handling(&mut self, origin: Origin) {
        self.peers.rest();
        self.peers.resume(origin);
    }

    fn rest(&mut self) {
        self.peers.rest();
    }

    fn settle(&mut self, origin: Origin) {
        self.peers.settle(origin);
    }

    fn fail(&mut self, origin: Origin) {
        self.peers.fail(origin);
    }

    fn sendack(&mut self, conn: ConnId, ack: &item::Sendack, code: pb::Code, done: Origin) {
        trace::answer(Step::Decided, ack.message_id, ack.reason);
        let item = |body| Outgoing { bucket: Bucket::default(), kind: Kind::Sendack, body, keep: Keep::UntilReceived };
        if conn.is_none() {
            if let Some(api) = self.peers.place(done) {
                let body = self.encoder.encode(&item::ApiSendack { ack: *ack, code: Some(code) });
                self.apis.push_to(api, item(body), done.token());
            }
            return;
        }
        // A refused message must not be replayed: after a restart, this worker could store it, although the client was told that it was refused. So
        // send the answer first, and then settle the item in a way that rules out a replay.
        let is_refused = ack.reason != Reason::SUCCESS;
        let token = if is_refused { 0 } else { done.token() };
        self.gateways.push_conn(conn, item(self.encoder.encode(ack)), token);
        if is_refused {
            self.peers.settle_for_good(done);
        }
    }

    fn deliver(&mut self, to: Place, bucket: Bucket, x: &item::Deliver<'_>, keep: Keep, token: u64) {
        trace::add(Step::Distributed, x.message.message_id, x.receivers.len().into());
        let body = self.encoder.encode(x);
        self.pushes.push_to(to, Outgoing { bucket, kind: Kind::Deliver, body, keep }, token);
    }

    fn event(&mut self, to: Place, bucket: Bucket, x: &item::EventOut<'_>) {
        let body = self.encoder.encode(x);
        self.pushes.push_to(to, Outgoing { bucket, kind: Kind::EventOut, body, keep: Keep::UntilReceived }, 0);
    }

    fn edited(&mut self, to: Place, bucket: Bucket, x: &item::EditNotice<'_>) {
        let body = self.encoder.encode(x);
        self.pushes.push_to(to, Outgoing { bucket, kind: Kind::EditNotice, body, keep: Keep::UntilReceived }, 0);
    }

    fn ask(&mut self, hook: Hook, x: &item::Ask<'_>) -> Ticket {
        let body = self.encoder.encode(x);
        self.hook(hook).push_slot(0, Outgoing { bucket: Bucket::default(), kind: Kind::Ask, body, keep: Keep::UntilSettled }, 0)
    }

    fn pull(&mut self, x: &item::Pull<'_>) -> Ticket {
        let body = self.encoder.encode(x);
        self.apis.push_slot(0, Outgoing { bucket: Bucket::default(), kind: Kind::Pull, body, keep: Keep::UntilSettled }, 0)
    }

    fn answered(&mut self, hook: Hook, ticket: Ticket) {
        // Settle the question, so that it is not repeated when its receiver crashes.
        self.hook(hook).settle(ticket);
    }

    fn lookup(&mut self, load: usize, queries: Vec<pb::Query>) {
        self.calls.push(Call::Lookup(load, queries));
    }

    fn members(&mut self, chan: usize, epoch: u32, list: pb::ListKey) {
        self.calls.push(Call::Members(chan, epoch, list));
    }

    fn conversations(&mut self, request: usize, changes: Vec<pb::Command>) {
        self.calls.push(Call::Conversations(request, changes));
    }

    fn append(&mut self, request: usize, channels: u32, batches: Bytes) {
        self.calls.push(Call::Append(request, channels, batches));
    }

    fn activate(&mut self, number: u64, buckets: Vec<u16>) {
        self.calls.push(Call::Activate(number, buckets));
    }

    fn congested(&self) -> bool {
        self.pushes.congested()
    }
}
