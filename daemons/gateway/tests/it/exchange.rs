//! Tests handovers under load: a gateway repeatedly replaces its own program with `exec` while clients send messages. The gateway is this test
//! binary, running in a child process.

use std::collections::VecDeque;
use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::process::{Child, Command as Program, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use bytes::Bytes;
use command_fds::{CommandFdExt, FdMapping};
use parking_lot::Mutex;
use prost::Message as _;
use wk_config::{Env, Reactor};
use wk_gateway::config::Settings;
use wk_gateway::exchange::{Command, Shared, Transport};
use wk_gateway::hub::Parts;
use wk_gateway::hubs::{self, Hubs};
use wk_gateway::metrics::Metrics;
use wk_gateway::reactor::{self, Common, Reactors};
use wk_gateway::uplink::Uplink;
use wk_lifecycle::{Handed, NamedFds, execute};
use wk_link::item::{self, Body, Encoder};
use wk_link::sender::Ticket;
use wk_link::{Keep, Kind, Word};
use wk_proto::gateway::v1 as pb;
use wk_proto::link::v1::{ItemState, RingState, SenderState, Senders};
use wk_rpc::clock::{monotonic_ms, unix_ms};
use wk_rpc::{IdSide, IdSupply};
use wk_types::message_ids::first_id;
use wk_types::{Bucket, DeviceLevel, IdLease, NodeId, Place, Reason};

use crate::client::{Client, UPGRADE, connect_frame, send_frame, ws_frame};
use crate::rig::{DEADLINE, settings};

on_both! {
    clients_stay_while_programs_follow_one_another,
}

const CHILD: &str = "WK_GATEWAY_EXCHANGES";
const EXCHANGES: u32 = 6;
/// Number of reactors in each successive program. The list repeats.
const REACTORS: [u16; 4] = [3, 1, 3, 2];
/// Number of SENDs that a client has in flight.
const OPEN: u32 = 24;
/// Size of the output for a client that does not read for a long time. Unit: bytes.
const FLOOD: u32 = 3 << 20;

fn clients_stay_while_programs_follow_one_another(on: Reactor) {
    let env = Env::process();
    if env.get(CHILD).is_some() {
        return serve(&env, on);
    }
    let listeners = [TcpListener::bind("127.0.0.1:0").unwrap(), TcpListener::bind("127.0.0.1:0").unwrap()];
    let [tcp, ws] = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
    let _gateway = Gateway::start(on, listeners);
    let mut slow = logged_in(tcp, "slow", 0);
    slow.send(&send_frame(0, b"flood"));
    let stop = AtomicBool::new(false);
    let counts: [AtomicU32; 7] = Default::default();
    thread::scope(|scope| {
        for (n, count) in counts.iter().enumerate() {
            let stop = &stop;
            scope.spawn(move || match n {
                0 => ask(tcp, stop, count),
                1 | 2 => talk(ws, n, stop, count),
                _ => talk(tcp, n, stop, count),
            });
        }
        for exchange in 1..=EXCHANGES {
            let before = counts.each_ref().map(|count| count.load(Ordering::Relaxed));
            let until = Instant::now() + DEADLINE;
            while counts.iter().zip(before).any(|(count, before)| count.load(Ordering::Relaxed) < before + 40) {
                assert!(Instant::now() < until, "a client is not served after exchange {exchange}: {counts:?}");
                thread::park_timeout(Duration::from_millis(1));
            }
            // A login of the user `next` triggers a handover. The new program answers this login.
            drop(logged_in(tcp, "next", exchange));
        }
        stop.store(true, Ordering::Relaxed);
    });
    let ack = slow.frame();
    assert_eq!(ack[0] >> 4, 4);
    assert!(slow.bytes(FLOOD as usize) == flood(), "a hole, or bytes twice");
}

fn flood() -> Vec<u8> {
    (0..FLOOD / 4).flat_map(u32::to_be_bytes).collect()
}

/// Process of the gateway, killed when this is dropped.
struct Gateway(Child);

impl Gateway {
    fn start(on: Reactor, [tcp, ws]: [TcpListener; 2]) -> Self {
        let driver = if on == Reactor::Epoll { "epoll" } else { "io_uring" };
        let name = format!("exchange::{driver}::clients_stay_while_programs_follow_one_another");
        let config = File::open("/dev/null").unwrap();
        let fds: [OwnedFd; 3] = [config.into(), tcp.into(), ws.into()];
        let mappings = fds.into_iter().zip(3..).map(|(parent_fd, child_fd)| FdMapping { parent_fd, child_fd }).collect();
        let mut program = Program::new(std::env::current_exe().unwrap());
        program.args(["--exact", &name, "--nocapture"]).env(CHILD, "1").stdin(Stdio::null());
        program.env("WK_LISTEN_FDS", "3").env("WK_LISTEN_FDNAMES", "config:tcp:ws").fd_mappings(mappings).unwrap();
        Self(program.spawn().unwrap())
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Logs a client in, and checks that the answer comes from the program that runs after `exchange` handovers.
fn logged_in(addr: SocketAddr, uid: &str, exchange: u32) -> Client {
    let mut client = Client::connect(addr);
    client.send(&connect_frame(uid));
    let connack = client.frame();
    let key = format!("program {exchange}");
    assert!(connack[0] >> 4 == 2 && connack.windows(key.len()).any(|part| part == key.as_bytes()), "{connack:?}, not of {key}");
    client
}

/// Sends messages continuously. Each SEND must be answered once and in order, and the mock workers must echo it unchanged.
fn talk(addr: SocketAddr, n: usize, stop: &AtomicBool, count: &AtomicU32) {
    let is_ws = n < 3;
    let mut client = Client::connect(addr);
    let pack = |frame: &[u8]| if is_ws { ws_frame(true, 2, frame) } else { frame.to_vec() };
    let next = |client: &mut Client| if is_ws { client.ws().1 } else { client.frame() };
    if is_ws {
        client.send(UPGRADE);
        while client.bytes(1) != b"\n" || client.bytes(2) != b"\r\n" {}
    }
    client.send(&pack(&connect_frame(&format!("u{n}"))));
    assert_eq!(next(&mut client)[0] >> 4, 2);
    let frame = |seq: u32| send_frame(seq, &vec![b'a' + u8::try_from(seq % 26).unwrap(); (seq as usize * 37 + n) % 1500]);
    let (mut sent, mut answered) = (0, 0);
    while answered < sent || !stop.load(Ordering::Relaxed) {
        while sent < answered + OPEN && !stop.load(Ordering::Relaxed) {
            client.send(&pack(&frame(sent)));
            sent += 1;
        }
        let ack = next(&mut client);
        assert_eq!((ack[0] >> 4, &ack[10..14]), (4, &answered.to_be_bytes()[..]), "client {n}: {ack:?}");
        assert_eq!(next(&mut client), frame(answered), "client {n}");
        answered += 1;
        count.store(answered, Ordering::Relaxed);
    }
}

/// Sends JSON-RPC pings continuously, each in two pieces, and checks the answers.
fn ask(addr: SocketAddr, stop: &AtomicBool, count: &AtomicU32) {
    let mut client = Client::connect(addr);
    client.send(br#"{"method":"connect","id":"c","params":{"uid":"json"}}"#);
    assert_eq!(client.json()["id"], "c");
    for id in 0.. {
        let text = format!(r#"{{"method":"ping","id":{id}}}"#);
        let (head, tail) = text.split_at(id as usize % text.len());
        client.send(head.as_bytes());
        client.send(tail.as_bytes());
        assert_eq!(client.json()["id"], id);
        count.store(id, Ordering::Relaxed);
        if stop.load(Ordering::Relaxed) {
            break;
        }
    }
}

/// Mock workers: the queue of items that they have not answered yet, and the thread that answers them.
#[derive(Clone)]
struct Workers(Arc<Mutex<VecDeque<(Kind, Bytes, u64)>>>, Thread);

impl Uplink for Workers {
    fn user(&self, _: Bucket, kind: Kind, body: Bytes, _: Keep, token: u64) -> Option<Ticket> {
        self.0.lock().push_back((kind, body, token));
        None
    }

    fn push(&self, _: Bucket, kind: Kind, body: Bytes, _: Keep, token: u64) {
        self.0.lock().push_back((kind, body, token));
    }

    fn push_owner(&self, _: Bucket) -> Option<Place> {
        None
    }

    fn settle_user(&self, _: Ticket) {}

    fn word(&self, _: Place, _: Bucket) -> Word {
        Word::Good
    }

    fn flush(&self) {
        self.1.unpark();
    }

    fn congested(&self) -> bool {
        false
    }

    fn unsettled(&self) -> u64 {
        0
    }
}

impl Workers {
    /// Answers all queued items. Returns true if it has stopped at a login that triggers a handover.
    fn answer(&self, hubs: &Hubs, program: u64) -> bool {
        let mut encoder = Encoder::default();
        let say = |kind, body| hubs.deliver(monotonic_ms(), Place::here(0), [(kind, body)]);
        loop {
            let next = self.0.lock().pop_front();
            let Some((kind, body, token)) = next else { return false };
            match kind {
                Kind::Connect => {
                    let connect = item::Connect::decode(&body).unwrap();
                    if connect.uid == "next" && token == 0 {
                        self.0.lock().push_front((kind, body.clone(), 1));
                        return true;
                    }
                    let connack = item::Connack {
                        conn: connect.conn,
                        reason: Reason::SUCCESS,
                        device_level: DeviceLevel::SLAVE,
                        encrypted: false,
                        time_diff_ms: 0,
                        aes_key: [0; 16],
                        aes_iv: [0; 16],
                        server_key: &format!("program {program}"),
                        salt: "",
                        proven: true,
                    };
                    say(Kind::Connack, encoder.encode(&connack));
                }
                Kind::Send => {
                    let send = item::Send::decode(&body).unwrap();
                    let (message_id, conn) = (send.message_id, send.conn);
                    let ack = item::Sendack { message_id, stored_id: message_id, message_seq: 1, reason: Reason::SUCCESS };
                    say(Kind::Sendack, encoder.encode(&ack));
                    let frame = match send.payload {
                        b"flood" => flood(),
                        payload => send_frame(send.client_seq, payload),
                    };
                    say(Kind::FrameOut, encoder.encode(&item::FrameOut { conns: &[conn.0.to_le_bytes()], frame: &frame }));
                }
                Kind::SessionUp => hubs.on_push_done(&[token]),
                _ => {}
            }
        }
    }
}

/// Runs a gateway with mock workers, until it is killed.
fn serve(env: &Env, on: Reactor) {
    let var = |name| env.get(name).unwrap();
    let (mut named, others) = NamedFds::inherit_all(var("WK_LISTEN_FDS"), var("WK_LISTEN_FDNAMES")).unwrap();
    let mut handed = Handed::find(env, others);
    let left = handed.as_mut().map(|handed| pb::Handover::decode(&*handed.state().unwrap()).unwrap()).unwrap_or_default();
    let listeners = [("tcp", Transport::Tcp), ("ws", Transport::Ws)];
    let listeners = listeners.map(|(name, transport)| (transport, TcpListener::from(named.copy(name).unwrap())));
    // This test uses the field `began_us` to count the handovers.
    let program = left.began_us;
    let count = REACTORS[usize::try_from(program).unwrap() % REACTORS.len()];
    let settings = Arc::new(Settings { rings_within_ms: 60_000, ..settings(on) });
    let parts = Parts { settings, shared: Arc::new(Shared::default()), metrics: Metrics::new(&wk_telemetry::Metrics::new()) };
    let us = thread::current();
    let hubs = Arc::new(Hubs::new(&parts, count, move || us.unpark()));
    let ids = IdSupply::behind(left.last_message_id, 1, IdSide::Gateway);
    let id = |ms| first_id(ms, NodeId(1), 0);
    ids.renew(IdLease { first: id(unix_ms()), end: id(unix_ms() + 3_600_000) });
    let Parts { settings, shared, metrics } = parts;
    let common = Common { settings, shared, metrics, hub: hubs.clone(), ids: ids.clone(), secure: None };
    let reactors = Reactors::start(count, listeners.into(), &common).unwrap();
    let workers = Workers(Arc::default(), thread::current());
    hubs.attach_reactors(&reactors.subs);
    let uplink: Arc<dyn Uplink> = Arc::new(workers.clone());
    hubs.attach_uplink(&uplink);
    if let Some(handed) = &mut handed {
        let clients = reactor::Left::read(left.clients, left.conns_made, reactors.subs.len()).unwrap();
        let known = hubs::Left::read(left.hub.unwrap(), &clients.places(), reactors.subs.len()).unwrap();
        let items = left.user.unwrap().slots.remove(0).ring.unwrap().items;
        let items = items.into_iter().map(|item| (Kind::from_u8(u8::try_from(item.kind).unwrap()).unwrap(), item.body, item.token));
        workers.0.lock().extend(items);
        hubs.take_over(known, clients.with_sockets(|number| handed.take(number)));
    }
    drop(handed);
    reactors.main.post_one(Command::Admit);
    let mut next = false;
    loop {
        hubs.look_after(monotonic_ms());
        if !next && workers.answer(&hubs, program) {
            next = true;
            reactors.main.post_one(Command::StopAccept);
        }
        if next && hubs.reports().accept_stopped > 0 {
            let mut still = reactors.stand_still(DEADLINE).unwrap();
            let item = |(kind, body, token): &(Kind, Bytes, u64)| ItemState {
                kind: u32::from(*kind as u8),
                body: body.clone(),
                token: *token,
                ..Default::default()
            };
            let items = workers.0.lock().iter().map(item).collect();
            let ring = Some(RingState { items, ..Default::default() });
            let state = pb::Handover {
                began_us: program + 1,
                clients: std::mem::take(&mut still.clients),
                conns_made: still.conns_made,
                hub: Some(hubs.pack()),
                user: Some(Senders { slots: vec![SenderState { ring, ..Default::default() }] }),
                last_message_id: ids.last(),
                ..Default::default()
            };
            let Err(error) = execute(&std::env::current_exe().unwrap(), &mut named, "{}", &state.encode_to_vec(), program + 1);
            panic!("not executed: {error}");
        }
        thread::park_timeout(Duration::from_secs(1));
    }
}
