//! A user worker: the real handler, with a model of its event loop.

use wk_link::{Attempt, Kind, SendRefusal, item};
use wk_proto::cluster::v1 as pb;
use wk_proto::node::v1 as node;
use wk_types::{Bucket, ConnId, Daemon, MessageId, Pool};
use wk_worker::types::{Now, SettleToken};
use wk_worker::user::cache::Session;
use wk_worker::user::forward::return_refusal;
use wk_worker::user::handler::{Output, PresenceChange, UserWorker};
use wk_worker::user::login::Rules;

use crate::links::{LinkEvent, Links};
use crate::network::{CLUSTER, Network, Packet, Pid, Process};

pub(crate) struct UserProcess {
    worker: UserWorker,
    links: Links,
    gateways: [Pid; 2],
}

struct SimOutput<'a> {
    links: &'a mut Links,
    network: &'a mut Network,
}

impl UserProcess {
    pub(crate) fn new(pid: Pid, slot: u16, messages_per_second: u32) -> Self {
        Self {
            worker: UserWorker::new(Rules { messages_per_second, ..Rules::default() }),
            links: Links::new(pid, Daemon::Worker(Pool::User), slot),
            gateways: [0; 2],
        }
    }
}

impl Process for UserProcess {
    fn on_packet(&mut self, from: Pid, packet: Packet, network: &mut Network) {
        let now = network.now();
        let output = &mut SimOutput { links: &mut self.links, network };
        match packet {
            Packet::Table(table) => {
                output.links.set_owner(table.channel_worker);
                if std::mem::replace(&mut self.gateways, table.gateways) != table.gateways {
                    self.worker.on_table(&node_table(table.gateways), false, now, output);
                }
            }
            Packet::Link(packet) => self.links.on_packet(from, packet, network),
            Packet::Invalidate => self.worker.invalidate_all(),
            Packet::LookupReply(request_id, results) => {
                self.worker.on_lookup_done(request_id, Some(results), now, output)
            }
            other => panic!("unexpected {other:?}"),
        }
    }

    fn tick(&mut self, network: &mut Network) {
        let now = network.now();
        let output = &mut SimOutput { links: &mut self.links, network };
        self.worker.tick(now, output);
        for (item, token) in output.links.take_expired_sends(now.mono_ms) {
            self.worker.refuse_forwarded(item.kind, &item.body, token, output);
        }
        self.links.drop_dead_gateways(self.gateways);
    }

    fn flush(&mut self, network: &mut Network) {
        let now = network.now();
        let output = &mut SimOutput { links: &mut self.links, network };
        for event in std::mem::take(&mut output.links.events) {
            match event {
                LinkEvent::Item(sender, item) => self.worker.on_item(sender, item, now, output),
                LinkEvent::Refused(item) => return_refusal(&item.body, item.token, item.refusal, output),
                LinkEvent::Done(token) => {
                    SettleToken::from_raw(token).into_iter().for_each(|token| output.settle(token))
                }
                LinkEvent::NewReceiver(_) => {}
            }
        }
        self.worker.flush(output);
        self.links.flush(network);
    }

    fn pending_count(&self) -> usize {
        self.links.pending_count()
    }
}

impl Output for SimOutput<'_> {
    fn settle(&mut self, token: SettleToken) {
        self.links.settle(token);
    }

    fn send_connack(&mut self, connack: &item::Connack<'_>, token: SettleToken) {
        self.links.send_to_gateway(connack.conn, Kind::Connack, connack, token.to_raw());
    }

    fn send_sendack(&mut self, conn: ConnId, ack: &item::Sendack, token: SettleToken) {
        self.links.send_to_gateway(conn, Kind::Sendack, ack, token.to_raw());
    }

    fn forward_to_channel(
        &mut self,
        _: Bucket,
        send: &item::ChannelSend<'_>,
        _: Option<item::Device<'_>>,
        token: SettleToken,
        attempt: Attempt,
    ) {
        let body = self.links.encode(send);
        self.links.send_to_owner(Kind::ChannelSend, body, token.to_raw(), attempt);
    }

    fn forward_refusal(&mut self, _: Bucket, refused: &item::RefusedSend<'_>, token: SettleToken, attempt: Attempt) {
        let body = self.links.encode(refused);
        self.links.send_to_owner(Kind::RefusedSend, body, token.to_raw(), attempt);
    }

    fn refuse(&mut self, _: ConnId, _: MessageId, refusal: SendRefusal, token: SettleToken) {
        self.links.inbox(token).refuse(token.position(), refusal);
    }

    fn send_lookup(&mut self, request_id: usize, queries: Vec<pb::Query>) {
        self.network.send(self.links.pid, CLUSTER, Packet::Lookup(request_id, queries));
    }

    fn report_presence(&mut self, _: PresenceChange<'_>, _: Option<SettleToken>, _: Now) {}
    fn track_conn(&mut self, _: &Session) {}
    fn forget_conn(&mut self, _: ConnId) {}
    fn send_kick(&mut self, _: &item::Kick<'_>) {}
}

fn node_table(gateways: [Pid; 2]) -> wk_rpc::Table {
    let instances = gateways.into_iter().enumerate().map(|(slot, pid)| node::Instance {
        name: format!("gateway@{slot}"),
        incarnation: pid.into(),
        state: node::State::Ready.into(),
        ..node::Instance::default()
    });
    node::Table { epoch: 1, instances: instances.collect(), ..node::Table::default() }.into()
}
