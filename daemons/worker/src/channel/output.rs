//! Carries out decisions of the channel pool: items to gateways and push workers, settlements, calls to the cluster.

use bytes::Bytes;
use wk_link::item::{self, Encoder};
use wk_link::sender::Ticket;
use wk_link::{Kind, LinkSet, Outgoing, RetainUntil, SendRefusal};
use wk_proto::cluster::v1 as pb;
use wk_telemetry::trace::{self, Step};
use wk_types::{Bucket, ConnId, MessageId, ProcessAddr};

use super::calls::Call;
use super::handler::Output;
use super::hooks::Hook;
use super::registry::ChannelIndex;
use super::token::{InFlightId, LinkToken};
use crate::lazy_links::LazyLinks;
use crate::peers::Peers;
use crate::types::SettleToken;

/// The api of this node. It asks the backend for this worker.
const LOCAL_API: ProcessAddr = ProcessAddr::local(0);

#[derive(Debug)]
pub struct Links {
    /// To the gateways: SENDACKs.
    pub gateways: LinkSet,
    /// To the push workers.
    pub push_workers: LinkSet,
    /// To the apis: responses to their messages, and requests to the backend.
    pub apis: LinkSet,
    /// To the plugin host of the serving node: messages that plugins check before they are stored.
    pub plugins: LazyLinks,
    /// Processes that send items to this worker.
    pub peers: Peers,
    /// Calls that the pool's task has to make.
    pub calls: Vec<Call>,
    encoder: Encoder,
}

impl Links {
    pub fn new([gateways, push_workers, apis]: [LinkSet; 3], plugins: LazyLinks, peers: Peers) -> Self {
        Self { gateways, push_workers, apis, plugins, peers, calls: Vec::new(), encoder: Encoder::default() }
    }

    /// Number of items that receivers have not settled.
    pub fn pending_count(&self) -> usize {
        self.gateways.pending_count()
            + self.push_workers.pending_count()
            + self.apis.pending_count()
            + self.plugins.pending_count()
    }

    pub(super) fn encode<'a>(&mut self, item: &impl item::Body<'a>) -> Bytes {
        self.encoder.encode(item)
    }

    fn hook_links(&mut self, hook: Hook) -> &LinkSet {
        match hook {
            Hook::Backend => &self.apis,
            Hook::Plugins => self.plugins.get(),
        }
    }
}

impl Output for Links {
    fn trace_received(&mut self, message_id: MessageId) {
        trace::record(Step::Dequeued, message_id);
    }

    fn begin_item(&mut self, settle_token: SettleToken) {
        self.peers.end_item();
        self.peers.resume_item(settle_token);
    }

    fn end_item(&mut self) {
        self.peers.end_item();
    }

    fn settle(&mut self, settle_token: SettleToken) {
        self.peers.settle(settle_token);
    }

    fn fail(&mut self, settle_token: SettleToken) {
        self.peers.fail(settle_token);
    }

    fn send_sendack(&mut self, conn: ConnId, ack: &item::Sendack, settle_token: SettleToken) {
        trace::record_response(Step::Decided, ack.message_id, ack.reason);
        let token = LinkToken::Response(settle_token).to_raw();
        if !conn.is_none() {
            self.gateways.push_to_conn(conn, sendack_item(self.encoder.encode(ack)), token);
        } else if let Some(api) = self.peers.sender_addr(settle_token) {
            let body = self.encoder.encode(&item::ApiSendack { ack: *ack, code: pb::Code::Unspecified });
            self.apis.push_to(api, sendack_item(body), token);
        }
    }

    fn refuse(&mut self, _conn: ConnId, message_id: MessageId, refusal: SendRefusal, settle_token: SettleToken) {
        trace::record_response(Step::Decided, message_id, refusal.reason);
        self.peers.refuse(settle_token, refusal);
    }

    fn send_deliver(
        &mut self,
        push_worker: ProcessAddr,
        bucket: Bucket,
        deliver: &item::Deliver<'_>,
        retain_until: RetainUntil,
        message: Option<InFlightId>,
    ) {
        trace::record_partial(Step::Distributed, deliver.message.message_id, deliver.receivers.len().into());
        let body = self.encoder.encode(deliver);
        let token = message.map_or(LinkToken::None, LinkToken::Deliver).to_raw();
        self.push_workers.push_to(push_worker, Outgoing { bucket, kind: Kind::Deliver, body, retain_until }, token);
    }

    fn send_event(&mut self, push_worker: ProcessAddr, bucket: Bucket, event: &item::EventOut<'_>) {
        let body = self.encoder.encode(event);
        self.push_workers.push_to(
            push_worker,
            Outgoing { bucket, kind: Kind::EventOut, body, retain_until: RetainUntil::Received },
            LinkToken::None.to_raw(),
        );
    }

    fn send_edit_notice(&mut self, push_worker: ProcessAddr, bucket: Bucket, notice: &item::EditNotice<'_>) {
        let body = self.encoder.encode(notice);
        self.push_workers.push_to(
            push_worker,
            Outgoing { bucket, kind: Kind::EditNotice, body, retain_until: RetainUntil::Received },
            LinkToken::None.to_raw(),
        );
    }

    fn send_hook_request(&mut self, hook: Hook, request: &item::HookRequest<'_>) -> Ticket {
        let body = self.encoder.encode(request);
        let links = self.hook_links(hook);
        links.push_to(
            if hook == Hook::Plugins { links.serving_addr() } else { LOCAL_API },
            Outgoing { bucket: Bucket::default(), kind: Kind::Ask, body, retain_until: RetainUntil::Settled },
            LinkToken::None.to_raw(),
        )
    }

    fn send_datasource_request(&mut self, request: &item::DatasourceRequest<'_>) -> Ticket {
        let body = self.encoder.encode(request);
        self.apis.push_to(
            LOCAL_API,
            Outgoing { bucket: Bucket::default(), kind: Kind::Pull, body, retain_until: RetainUntil::Settled },
            LinkToken::None.to_raw(),
        )
    }

    fn settle_request(&mut self, hook: Hook, ticket: Ticket) {
        // Settle the request, so that it is not repeated when its receiver crashes.
        self.hook_links(hook).settle(ticket);
    }

    fn send_lookup(&mut self, request_id: usize, queries: Vec<pb::Query>) {
        self.calls.push(Call::Lookup(request_id, queries));
    }

    fn load_members(
        &mut self,
        channel_index: ChannelIndex,
        epoch: u32,
        list: pb::ListKey,
        changes_after: Option<pb::Position>,
    ) {
        self.calls.push(Call::LoadMembers(channel_index, epoch, list, changes_after));
    }

    fn create_conversations(&mut self, request_id: usize, commands: Vec<pb::Command>) {
        self.calls.push(Call::CreateConversations(request_id, commands));
    }

    fn send_append(&mut self, request_id: usize, channel_count: u32, batches: Bytes) {
        self.calls.push(Call::Append(request_id, channel_count, batches));
    }

    fn activate(&mut self, activation_id: u64, buckets: Vec<u16>) {
        self.calls.push(Call::Activate(activation_id, buckets));
    }

    fn is_congested(&self) -> bool {
        self.push_workers.is_congested()
    }
}

fn sendack_item(body: Bytes) -> Outgoing {
    Outgoing { bucket: Bucket::default(), kind: Kind::Sendack, body, retain_until: RetainUntil::Received }
}
