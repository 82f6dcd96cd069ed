//! Simulated gateway: sends items of its clients, keeps their sessions, and records everything that workers send.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_link::item::{Body as _, Connack, Connect, Encoder, FrameOut, Kick, Receipt, Send, Sendack, Session};
use wk_link::outbox::Window;
use wk_link::sender::Ticket;
use wk_link::{
    Delivery, Handler, Kind, LinkHooks, LinkServer, LinkSet, LinkSetConfig, Outgoing, Peer, PeerEvent, Preamble,
    RefusedItem, RetainUntil,
};
use wk_os::clock::monotonic_ms;
use wk_rpc::NodeTableWatch;
use wk_testkit::eventually;
use wk_testkit::tokens::token_for;
use wk_types::{Bucket, ChannelType, ConnId, Daemon, DeviceFlag, DeviceLevel, NodeId, Pool, ProcessAddr, Reason};
use wk_wire::crypto::{self, KeyPair, Salt, SessionKeys};
use wk_wire::{Flags, Recv, SendRef, Setting, Version, decode_recv};

use crate::node::instance_name;

/// One client of the gateway.
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) conn: ConnId,
    pub(crate) uid: String,
    pub(crate) keys: SessionKeys,
}

/// A SENDACK as the client gets it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ack {
    pub(crate) stored_id: i64,
    pub(crate) seq: u64,
    pub(crate) reason: Reason,
}

/// Sessions, and everything that workers have sent.
#[derive(Default)]
pub(crate) struct State {
    sessions: BTreeMap<ConnId, (String, Bytes)>,
    connacks: BTreeMap<ConnId, (Reason, String, String, Bytes)>,
    pub(crate) acks: BTreeMap<i64, Ack>,
    pub(crate) kicks: Vec<(ConnId, String)>,
    recvs: Vec<(ConnId, Vec<u8>)>,
    tickets: BTreeMap<i64, Ticket>,
}

impl State {
    /// The first answer counts. After it, the SEND does not have to be kept.
    fn record_ack(&mut self, item: &Sendack) {
        let ack = Ack { stored_id: item.stored_id, seq: item.message_seq, reason: item.reason };
        self.acks.entry(item.message_id).or_insert(ack);
    }

    fn record_refusals(&mut self, items: &[RefusedItem]) {
        for item in items {
            let send = Send::decode(&item.body).unwrap();
            self.record_ack(&item.refusal.to_sendack(send.message_id));
        }
    }
}

#[derive(Clone)]
pub(crate) struct FakeGateway {
    pub(crate) state: Arc<Mutex<State>>,
    user_workers: LinkSet,
    push_workers: LinkSet,
}

struct RecordingHandler {
    state: Arc<Mutex<State>>,
}

impl Handler for RecordingHandler {
    fn deliver(&self, peer: &Peer, items: Vec<Delivery>) {
        let mut state = self.state.lock();
        for delivery in items {
            match delivery.kind {
                Kind::Connack => {
                    let item = Connack::decode(&delivery.body).unwrap();
                    let connack =
                        (item.reason, item.server_key.to_owned(), item.salt.to_owned(), delivery.body.clone());
                    state.connacks.insert(item.conn, connack);
                }
                Kind::Sendack => state.record_ack(&Sendack::decode(&delivery.body).unwrap()),
                Kind::Kick => {
                    let item = Kick::decode(&delivery.body).unwrap();
                    state.kicks.push((item.conn, item.text.to_owned()));
                }
                Kind::FrameOut => {
                    let item = FrameOut::decode(&delivery.body).unwrap();
                    state.recvs.extend(item.conns().map(|conn| (conn, item.frame.to_vec())));
                }
                other => unreachable!("{other:?}"),
            }
            peer.settle(delivery.position);
        }
    }

    fn on_peer_event(&self, _peer: &Peer, _event: PeerEvent) {}
}

struct SessionSnapshot(Arc<Mutex<State>>);

impl Preamble for SessionSnapshot {
    fn items(&self, _to: ProcessAddr) -> Vec<(Kind, Bucket, Bytes)> {
        let mut items = vec![(Kind::SnapshotBegin, Bucket::default(), Bytes::new())];
        items.extend(
            self.0.lock().sessions.values().map(|(uid, body)| (Kind::SessionUp, Bucket::for_key(uid), body.clone())),
        );
        items.push((Kind::SnapshotEnd, Bucket::default(), Bytes::new()));
        items
    }
}

impl FakeGateway {
    pub(crate) fn start(table: NodeTableWatch, incarnation: u64, socket: &Path, window: Window) -> Self {
        let state: Arc<Mutex<State>> = Arc::default();
        let instance = instance_name(Daemon::Gateway);
        let listener = std::os::unix::net::UnixListener::bind(socket).unwrap();
        let server = LinkServer::new(instance, incarnation, Arc::new(RecordingHandler { state: Arc::clone(&state) }));
        let options = wk_rpc::ServeOptions { identity: None, raw_handlers: vec![server.raw_handler()] };
        tokio::spawn(wk_rpc::serve(listener, Default::default(), options, std::future::pending()));
        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();
        let link = |target| {
            let config = LinkSetConfig { window, ..LinkSetConfig::new(target, instance, incarnation) };
            let preamble: Option<Arc<dyn Preamble>> = Some(Arc::new(SessionSnapshot(Arc::clone(&state))));
            let state = Arc::clone(&state);
            let hooks = LinkHooks {
                preamble,
                on_done: Arc::new(|_| {}),
                on_refused: Some(Arc::new(move |items| state.lock().record_refusals(&items))),
                on_lost: None,
                quarantine: None,
                on_poison: Arc::new(|poisoned| unreachable!("{poisoned:?}")),
            };
            LinkSet::start(config, table.clone(), hooks, &tasks, stop.clone())
        };
        let user_workers = link(Daemon::Worker(Pool::User));
        let push_workers = link(Daemon::Worker(Pool::Push));
        Self { state, user_workers, push_workers }
    }

    /// Like [`Self::login_with_token`], with a signed token.
    pub(crate) async fn login(&self, counter: u64, uid: &str, device: &str) -> Result<Client, Reason> {
        self.login_with_token(counter, uid, device, &token_for(uid, 1)).await
    }

    /// Sends a CONNECT. Returns the client, or the reason of the CONNACK if the login is refused.
    pub(crate) async fn login_with_token(
        &self,
        counter: u64,
        uid: &str,
        device: &str,
        token: &str,
    ) -> Result<Client, Reason> {
        let conn = ConnId::new(NodeId(1), 0, counter);
        let pair = KeyPair::generate().unwrap();
        let body = Encoder::default().encode(&Connect {
            conn,
            accepted_ms: monotonic_ms(),
            version: 5,
            json: false,
            device_flag: DeviceFlag(1),
            client_timestamp_ms: 0,
            device_id: device,
            uid,
            token,
            client_key: &pair.public_b64(),
            peer_addr: "test",
            token_requirement: wk_link::TokenRequirement::None,
        });
        self.user_workers.push(Bucket::for_key(uid), Kind::Connect, body, RetainUntil::Settled, 0);
        let (reason, server_key, salt, body) = eventually(|| self.state.lock().connacks.get(&conn).cloned()).await;
        if !reason.is_success() {
            return Err(reason);
        }
        let connack = Connack::decode(&body).unwrap();
        let session = Session {
            conn,
            protocol: wk_link::item::ClientProtocol::binary(5).with_encryption(connack.encrypted),
            has_valid_token: true,
            device_flag: DeviceFlag(1),
            device_level: connack.device_level,
            aes_key: connack.aes_key,
            aes_iv: connack.aes_iv,
            login_ms: 0,
            uid,
            device_id: device,
        };
        let session = Encoder::default().encode(&session);
        self.state.lock().sessions.insert(conn, (uid.to_owned(), session.clone()));
        let registered = self.push_workers.push_to_acked(
            ProcessAddr::local(0),
            Outgoing {
                bucket: Bucket::for_key(uid),
                kind: Kind::SessionUp,
                body: session,
                retain_until: RetainUntil::Received,
            },
        );
        registered.await.unwrap();
        assert!(connack.device_level == DeviceLevel::SLAVE || !token.contains('.'), "signed tokens have no level");
        let keys = crypto::agree(&pair, &server_key, Salt::parse(&salt).unwrap()).unwrap();
        Ok(Client { conn, uid: uid.to_owned(), keys })
    }

    /// Sends a SEND, encrypted as a client would encrypt it.
    pub(crate) fn send(&self, client: &Client, id: i64, to: (&str, ChannelType), flags: u8, payload: &[u8]) {
        let (channel, channel_type) = to;
        let mut ciphertext = Vec::new();
        client.keys.encrypt_payload(payload, &mut ciphertext);
        let client_msg_no = format!("no-{id}");
        let mut send_ref = SendRef {
            flags: Flags::from_byte(flags),
            setting: Setting::NONE,
            client_seq: 1,
            client_msg_no: &client_msg_no,
            stream_no: "",
            channel_id: channel,
            channel_type,
            expire: 0,
            msg_key: "",
            topic: "",
            payload: &ciphertext,
        };
        let key = client.keys.send_key(&send_ref);
        send_ref.msg_key = key.as_str();
        let body = Encoder::default().encode(&Send {
            conn: client.conn,
            message_id: id,
            accepted_ms: monotonic_ms(),
            flags,
            setting: 0,
            client_seq: 1,
            expire: 0,
            channel_type,
            uid: &client.uid,
            channel_id: channel,
            client_msg_no: &client_msg_no,
            stream_no: "",
            topic: "",
            msg_key: send_ref.msg_key,
            payload: &ciphertext,
        });
        let ticket = self.user_workers.push(Bucket::for_key(&client.uid), Kind::Send, body, RetainUntil::Settled, 0);
        // Without a node table, or while its bucket moves, an item has no ticket yet.
        self.state.lock().tickets.extend(ticket.map(|ticket| (id, ticket)));
    }

    pub(crate) async fn wait_ack(&self, id: i64) -> Ack {
        let ack = eventually(|| self.state.lock().acks.get(&id).copied()).await;
        let ticket = self.state.lock().tickets.remove(&id);
        if let Some(ticket) = ticket {
            self.user_workers.settle(ticket);
        }
        ack
    }

    /// RECVs for a client so far, before the gateway encrypts them.
    pub(crate) fn received(&self, client: &Client) -> Vec<(Recv, Vec<u8>)> {
        let state = self.state.lock();
        let frames = state.recvs.iter().filter(|(conn, _)| *conn == client.conn);
        let recvs = frames.map(|(_, bytes)| decode_recv(bytes, Version::V5).unwrap());
        recvs.map(|recv| (recv.to_owned(), recv.payload.to_vec())).collect()
    }

    /// Waits for at least `count` RECVs of a client.
    pub(crate) async fn wait_recvs(&self, client: &Client, count: usize) -> Vec<(Recv, Vec<u8>)> {
        eventually(|| Some(self.received(client)).filter(|recvs| recvs.len() >= count)).await
    }

    pub(crate) fn recvack(&self, client: &Client, recv: &Recv) {
        let receipt = Receipt { conn: client.conn, message_id: recv.message_id, message_seq: recv.message_seq };
        let body = receipt.to_bytes().concat().into();
        self.push_workers.push(Bucket::for_key(&client.uid), Kind::Receipts, body, RetainUntil::Received, 0);
    }

    /// Number of items that the user workers have not settled.
    pub(crate) fn unsettled(&self) -> u64 {
        self.user_workers.unsettled_count()
    }
}
