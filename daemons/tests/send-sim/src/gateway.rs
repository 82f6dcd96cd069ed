//! A gateway: the real hub, with a model of its reactor.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use wk_gateway::hub::{Hub, HubDeps};
use wk_gateway::messages::{
    CloseReason, ConnLocation, Event, Login, PendingSend, SendEvent, SharedState, WorkerMessage,
};
use wk_gateway::metrics::Metrics;
use wk_gateway::reactor::{Command, MailboxMessage};
use wk_gateway::tokens::PushToken;
use wk_gateway::uplink::Uplink;
use wk_link::item_header::put_item;
use wk_link::outbox::Batch;
use wk_link::sender::Ticket;
use wk_link::{Attempt, Kind, ResponseValidity, RetainUntil, item};
use wk_types::message_ids::first_id;
use wk_types::{Bucket, ChannelType, ConnId, Daemon, DeviceFlag, MessageId, NodeId, Pool, ProcessAddr, Reason};
use wk_wire::jsonrpc::Id;
use wk_wire::{Connect, Flags, Version};
use wk_worker::types::SettleToken;

use crate::links::{LinkEvent, LinkPacket, Links};
use crate::network::{Network, Packet, Pid, Process};

static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics::new(&wk_telemetry::Metrics::new()));

pub(crate) struct Gateway {
    pid: Pid,
    hub: Hub,
    shared: Arc<SharedState>,
    uplink: Arc<SimUplink>,
    /// Client and uid of each open connection.
    conns: BTreeMap<ConnId, (Pid, String)>,
    last_id: MessageId,
}

struct SimUplink {
    links: Mutex<Links>,
    /// Tokens of the items for push workers.
    push_tokens: Mutex<Vec<u64>>,
}

impl Gateway {
    pub(crate) fn new(pid: Pid, slot: u16) -> Self {
        let shared = Arc::default();
        let links = Mutex::new(Links::new(pid, Daemon::Gateway, slot));
        let uplink = Arc::new(SimUplink { links, push_tokens: Mutex::default() });
        let mut hub =
            Hub::new(HubDeps { settings: Arc::default(), shared: Arc::clone(&shared), metrics: METRICS.clone() }, 1);
        hub.attach_uplink(uplink.clone());
        Self { pid, hub, shared, uplink, conns: BTreeMap::new(), last_id: 0 }
    }

    fn login(&mut self, conn: ConnId, uid: String, accepted_ms: u64) {
        self.shared.inc_pre_login_conns();
        self.hub.on_event(Event::Login(Box::new(Login {
            location: location(conn),
            bucket: Bucket::for_key(&uid),
            connect: Connect {
                version: 5,
                device_flag: DeviceFlag(1),
                device_id: conn.0.to_string(),
                uid,
                token: String::new(),
                client_timestamp: 0,
                client_key: String::new(),
            },
            protocol: item::ClientProtocol::json_rpc(Version::negotiate(5)),
            id: Some(Id::string("login")),
            peer: "".into(),
            accepted_ms,
        })));
    }

    fn send(&mut self, conn: ConnId, client_seq: u32, channel_id: &str, client_msg_no: &str, network: &Network) {
        let Some((_, uid)) = self.conns.get(&conn) else { return };
        let message_id = first_id(network.now().unix_ms, NodeId(self.pid), 0).max(self.last_id + 1);
        self.last_id = message_id;
        let accepted_ms = network.now_ms;
        let body = self.uplink.links.lock().encode(&item::Send {
            conn,
            message_id,
            accepted_ms,
            flags: 0,
            setting: 0,
            client_seq,
            expire: 0,
            channel_type: ChannelType::GROUP,
            uid,
            channel_id,
            client_msg_no,
            stream_no: "",
            topic: "",
            msg_key: "",
            payload: b"hello",
        });
        let id = Some(Box::new(Id::string(&client_seq.to_string())));
        let location = location(conn);
        let pending = PendingSend { location, client_seq, flags: Flags::NONE, id, size_bytes: 1, accepted_us: 0, body };
        self.hub.on_event(Event::Send(SendEvent { bucket: Bucket::for_key(uid), message_id, accepted_ms, pending }));
    }

    fn send_preamble(&mut self, to: Pid, network: &mut Network) {
        let marker = |kind| vec![(kind, Bucket::default(), Bytes::new())];
        let sessions = self.hub.session_items(Pool::User, &|_| true).concat();
        let mut items = BytesMut::new();
        for (kind, bucket, body) in [marker(Kind::SnapshotBegin), sessions, marker(Kind::SnapshotEnd)].concat() {
            put_item(&mut items, kind as u8, 0, bucket, &body);
        }
        let batch = Batch { first: 0, count: 0, items: items.freeze(), wants_ack: false };
        network.send(self.pid, to, Packet::Link(LinkPacket::Batch { batch, sent_ms: network.now_ms }));
    }

    fn execute(&mut self, command: Command, network: &mut Network) {
        let (conn, packet) = match command {
            Command::Connack(ConnLocation { conn, .. }, _, true) => (conn, Packet::Connack(conn)),
            Command::Sendack(_, frame, ..) if frame.is_empty() => return,
            Command::Sendack(ConnLocation { conn, .. }, frame, ..) => (conn, parse_sendack(conn, &frame)),
            Command::Close(ConnLocation { conn, .. }, _) => (conn, Packet::Close(conn)),
            other => panic!("unexpected {other:?}"),
        };
        let Some(&(client, _)) = self.conns.get(&conn) else { return };
        if matches!(packet, Packet::Close(_)) {
            self.close(conn);
        }
        network.send(self.pid, client, packet);
    }

    fn close(&mut self, conn: ConnId) {
        self.conns.remove(&conn);
        self.hub.on_event(Event::Closed(location(conn), CloseReason::PeerClosed));
    }
}

impl Process for Gateway {
    fn on_packet(&mut self, from: Pid, packet: Packet, network: &mut Network) {
        self.hub.begin_round(network.now_ms);
        match packet {
            Packet::Table(table) => self.uplink.links.lock().set_owner(table.user_worker),
            Packet::Link(packet) => self.uplink.links.lock().on_packet(from, packet, network),
            Packet::Connect(conn, uid) => {
                self.conns.insert(conn, (from, uid.clone()));
                self.login(conn, uid, network.now_ms);
            }
            Packet::Send { conn, client_seq, channel_id, client_msg_no } => {
                self.send(conn, client_seq, &channel_id, &client_msg_no, network);
            }
            Packet::Close(conn) => self.close(conn),
            other => panic!("unexpected {other:?}"),
        }
    }

    fn tick(&mut self, network: &mut Network) {
        self.hub.begin_round(network.now_ms);
        if self.hub.next_due_ms().is_some_and(|due_ms| due_ms <= network.now_ms) {
            self.hub.expire(network.now_ms);
        }
        let expired = self.uplink.links.lock().take_expired_sends(network.now_ms);
        for (_, token) in expired {
            self.hub.refuse_unsent(token.cast_signed());
        }
    }

    fn flush(&mut self, network: &mut Network) {
        let events = std::mem::take(&mut self.uplink.links.lock().events);
        for event in events {
            let message = match event {
                LinkEvent::Item(sender, item) => {
                    self.uplink.links.lock().settle(SettleToken::new(sender.id, item.position));
                    WorkerMessage::Item(sender.addr, item.kind, item.body)
                }
                LinkEvent::Refused(item) => {
                    WorkerMessage::SendRefused(item.refusal.to_sendack(item.token.cast_signed()))
                }
                LinkEvent::Done(token) => WorkerMessage::SendSettled(token.cast_signed()),
                LinkEvent::NewReceiver(pid) => {
                    self.send_preamble(pid, network);
                    continue;
                }
            };
            self.hub.on_mailbox_message(MailboxMessage::Worker(message));
        }
        let push_tokens = std::mem::take(&mut *self.uplink.push_tokens.lock());
        for token in push_tokens.into_iter().filter_map(|raw| PushToken::from_raw(raw, self.shared.last_sub_id())) {
            self.hub.on_item_received(token);
        }
        let mut commands = Vec::new();
        self.hub.finish_round(&mut commands);
        commands.into_iter().for_each(|command| self.execute(command, network));
        self.uplink.links.lock().flush(network);
    }

    fn pending_count(&self) -> usize {
        usize::try_from(self.hub.pending_sends()).unwrap() + self.uplink.links.lock().pending_count()
    }
}

impl Uplink for SimUplink {
    fn send_to_user_worker(&self, _: Bucket, kind: Kind, body: Bytes, attempt: Attempt, token: u64) -> Option<Ticket> {
        Some(self.links.lock().send_to_owner(kind, body, token, attempt))
    }

    fn send_to_push_worker(&self, _: Bucket, _: Kind, _: Bytes, _: RetainUntil, token: u64) {
        self.push_tokens.lock().push(token);
    }

    fn push_owner(&self, _: Bucket) -> Option<ProcessAddr> {
        None
    }

    fn expedite_sends(&self) {}

    fn flush(&self) {}

    fn settle_user_item(&self, ticket: Ticket) {
        self.links.lock().settle_sent(ticket);
    }

    fn response_validity(&self, from: ProcessAddr, _: Bucket) -> ResponseValidity {
        if from == self.links.lock().owner_addr() { ResponseValidity::Valid } else { ResponseValidity::Stale }
    }

    fn is_congested(&self) -> bool {
        false
    }

    fn unsettled(&self) -> u64 {
        0
    }
}

fn location(conn: ConnId) -> ConnLocation {
    ConnLocation { conn, index: 0, reactor: 0 }
}

fn parse_sendack(conn: ConnId, frame: &[u8]) -> Packet {
    let response: serde_json::Value = serde_json::from_slice(frame).unwrap();
    Packet::Sendack {
        conn,
        client_seq: response["id"].as_str().unwrap().parse().unwrap(),
        reason: Reason(response["result"]["reasonCode"].as_u64().unwrap().try_into().unwrap()),
        message_seq: response["result"]["messageSeq"].as_u64().unwrap(),
    }
}
