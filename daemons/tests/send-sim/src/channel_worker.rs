//! A channel worker: the real handler, with a model of its event loop and of the backend's hook.

use std::sync::LazyLock;

use bytes::Bytes;
use wk_link::item::{self, HookDecision};
use wk_link::routes::BucketSet;
use wk_link::sender::Ticket;
use wk_link::{Attempt, Delivery, Kind, RetainUntil, SendRefusal};
use wk_proto::cluster::v1 as pb;
use wk_proto::node::v1 as node;
use wk_types::{Bucket, ConnId, Daemon, MessageId, Pool, ProcessAddr, Reason};
use wk_worker::channel::handler::{ChannelWorker, Output, Rules};
use wk_worker::channel::hooks::{BeforeSendConfig, Hook};
use wk_worker::channel::registry::ChannelIndex;
use wk_worker::channel::token::{InFlightId, LinkToken};
use wk_worker::conversations::cluster::MemberHistory;
use wk_worker::types::{PeerId, SenderInfo, SettleToken};

use crate::links::{LinkEvent, Links};
use crate::network::{CLUSTER, Network, Packet, Pid, Process};
use crate::simulator::Settings;

const API: SenderInfo = SenderInfo { id: PeerId(0), daemon: Daemon::Api, addr: ProcessAddr::local(0), incarnation: 1 };

static PUSH_POOL: LazyLock<wk_rpc::Table> = LazyLock::new(|| {
    let pool = node::PoolSlots { daemon: "worker.push".into(), slots: vec![0], ..node::PoolSlots::default() };
    node::Table { epoch: 1, pools: vec![pool], ..node::Table::default() }.into()
});

pub(crate) struct ChannelProcess {
    worker: ChannelWorker,
    links: Links,
    settings: Settings,
    gateways: [Pid; 2],
}

struct SimOutput<'a> {
    links: &'a mut Links,
    network: &'a mut Network,
}

impl ChannelProcess {
    pub(crate) fn new(pid: Pid, slot: u16, settings: Settings, network: &mut Network) -> Self {
        let before_send = settings.has_hook.then(|| BeforeSendConfig { timeout_ms: 2_000, ..Default::default() });
        let mut worker = ChannelWorker::new(Rules { before_send, ..Rules::default() });
        let mut links = Links::new(pid, Daemon::Worker(Pool::Channel), slot);
        worker.set_log_records_refusals(!settings.has_old_log);
        worker.set_system_uids(Vec::new());
        worker.on_table(&PUSH_POOL, ProcessAddr::local(slot), &mut SimOutput { links: &mut links, network });
        Self { worker, links, settings, gateways: [0; 2] }
    }
}

impl Process for ChannelProcess {
    fn on_packet(&mut self, from: Pid, packet: Packet, network: &mut Network) {
        let now = network.now();
        let pid = self.links.pid;
        let buckets = || self.settings.channel_ids().map(|id| Bucket::for_key(&id));
        let output = &mut SimOutput { links: &mut self.links, network };
        match packet {
            Packet::Table(table) => {
                let buckets = buckets();
                // The real links stop accepting a former user worker soon after a failover. Here only a channel worker
                // that starts later does, so that late items are more frequent.
                if self.gateways == [0; 2] {
                    output.links.sender_slot_min = table.user_worker.slot;
                }
                self.gateways = table.gateways;
                self.worker.set_stopped(BucketSet::from_fn(|_| table.is_shard_stopped));
                self.worker
                    .set_owned(|bucket| table.channel_worker.pid == Some(pid) && buckets.contains(&bucket), output);
            }
            Packet::Link(packet) => self.links.on_packet(from, packet, network),
            Packet::Invalidate => self.worker.invalidate_all(),
            Packet::LookupReply(request_id, results) => self.worker.on_lookup_done(request_id, Some(results)),
            Packet::AppendReply(request_id, reply) => self.worker.on_append_reply(request_id, reply, now, output),
            Packet::ActivateReply(id, false) => network.schedule(now.mono_ms + 200, pid, CLUSTER, Packet::Activate(id)),
            Packet::ActivateReply(id, true) => {
                self.worker.on_cursors_loaded(id, 1, &[]);
                self.worker.open_buckets(id, &buckets().map(Bucket::index));
            }
            Packet::HookReply(request_id, is_allowed) => {
                let decision =
                    if is_allowed { HookDecision::Allow } else { HookDecision::Refuse(Reason::NOT_ALLOW_SEND) };
                let body = output.links.encode(&item::HookResponse { worker_incarnation: 0, request_id, decision });
                let item = Delivery {
                    position: 0,
                    kind: Kind::Verdict,
                    attempt: Attempt::First,
                    bucket: Bucket::default(),
                    body,
                };
                self.worker.on_item(API, item, now, output);
            }
            Packet::MembersLoaded(channel_index, epoch) => {
                let history = MemberHistory { members: vec!["reader".into()], changes: Vec::new() };
                self.worker.on_members_loaded(channel_index, epoch, Some(history), now);
            }
            Packet::DeliverSettled(message) => self.worker.on_deliver_settled(message, output),
            Packet::InjectStaleIndexes => self.worker.inject_stale_indexes(),
            other => panic!("unexpected {other:?}"),
        }
    }

    fn tick(&mut self, network: &mut Network) {
        self.worker.tick(network.now(), &mut SimOutput { links: &mut self.links, network });
        self.links.drop_dead_gateways(self.gateways);
    }

    fn flush(&mut self, network: &mut Network) {
        let now = network.now();
        let output = &mut SimOutput { links: &mut self.links, network };
        for event in std::mem::take(&mut output.links.events) {
            match event {
                LinkEvent::Item(sender, item) => self.worker.on_item(sender, item, now, output),
                LinkEvent::Done(token) => {
                    if let LinkToken::Response(settle_token) = LinkToken::from_raw(token) {
                        output.settle(settle_token);
                    }
                }
                LinkEvent::Refused(_) | LinkEvent::NewReceiver(_) => {}
            }
        }
        self.worker.flush(now, output);
        self.worker.check_invariants();
        self.links.flush(network);
    }

    fn pending_count(&self) -> usize {
        self.worker.in_flight()
    }
}

impl SimOutput<'_> {
    fn reply_after(&mut self, delay_ms: u64, packet: Packet) {
        self.network.schedule(self.network.now_ms + delay_ms, self.links.pid, self.links.pid, packet);
    }
}

impl Output for SimOutput<'_> {
    fn settle(&mut self, token: SettleToken) {
        if token.peer() != API.id {
            self.links.settle(token);
        }
    }

    fn send_sendack(&mut self, conn: ConnId, ack: &item::Sendack, token: SettleToken) {
        self.links.send_to_gateway(conn, Kind::Sendack, ack, LinkToken::Response(token).to_raw());
    }

    fn refuse(&mut self, _: ConnId, _: MessageId, refusal: SendRefusal, token: SettleToken) {
        self.links.inbox(token).refuse(token.position(), refusal);
    }

    fn send_deliver(
        &mut self,
        _: ProcessAddr,
        _: Bucket,
        _: &item::Deliver<'_>,
        _: RetainUntil,
        message: Option<InFlightId>,
    ) {
        if let Some(message) = message {
            self.reply_after(1, Packet::DeliverSettled(message));
        }
    }

    /// While there are faults, the hook is sometimes slow, and decides differently each time.
    fn send_hook_request(&mut self, _: Hook, request: &item::HookRequest<'_>) -> Ticket {
        let is_erratic = self.network.now_ms < crate::faults::FAULT_PERIOD_MS.end;
        let delay_ms = if is_erratic && self.network.chance(15) { self.network.random(0..2_500) } else { 5 };
        let is_allowed = !is_erratic || self.network.chance(75);
        self.reply_after(delay_ms, Packet::HookReply(request.request_id, is_allowed));
        Ticket { raw_addr: 0, position: 0 }
    }

    fn send_lookup(&mut self, request_id: usize, queries: Vec<pb::Query>) {
        self.network.send(self.links.pid, CLUSTER, Packet::Lookup(request_id, queries));
    }

    fn load_members(&mut self, channel_index: ChannelIndex, epoch: u32, _: pb::ListKey, _: Option<pb::Position>) {
        self.reply_after(1, Packet::MembersLoaded(channel_index, epoch));
    }

    fn send_append(&mut self, request_id: usize, _: u32, batches: Bytes) {
        self.network.send(self.links.pid, CLUSTER, Packet::Append(request_id, batches));
    }

    fn activate(&mut self, activation_id: u64, _: Vec<u16>) {
        self.network.send(self.links.pid, CLUSTER, Packet::Activate(activation_id));
    }

    fn is_congested(&self) -> bool {
        false
    }

    fn fail(&mut self, _: SettleToken) {
        panic!("an item is malformed");
    }

    fn send_datasource_request(&mut self, _: &item::DatasourceRequest<'_>) -> Ticket {
        panic!("there is no datasource");
    }

    fn begin_item(&mut self, _: SettleToken) {}
    fn end_item(&mut self) {}
    fn send_event(&mut self, _: ProcessAddr, _: Bucket, _: &item::EventOut<'_>) {}
    fn send_edit_notice(&mut self, _: ProcessAddr, _: Bucket, _: &item::EditNotice<'_>) {}
    fn settle_request(&mut self, _: Hook, _: Ticket) {}
    fn create_conversations(&mut self, _: usize, _: Vec<pb::Command>) {}
}
