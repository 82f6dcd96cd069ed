//! Tests reexecs under load: a gateway repeatedly replaces its own program with `exec` while clients send messages. The
//! gateway is this test binary, running in a child process.

use std::collections::VecDeque;
use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::process::{Child, Command as ProcessCommand, Stdio};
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
use wk_gateway::hub::HubDeps;
use wk_gateway::hubs::{self, Hubs};
use wk_gateway::messages::{SharedState, Transport};
use wk_gateway::metrics::Metrics;
use wk_gateway::reactor::{self, Command, ReactorDeps, Reactors};
use wk_gateway::uplink::Uplink;
use wk_lifecycle::{Handover, NamedFds, exec_with_state};
use wk_link::item::{self, Body, Encoder};
use wk_link::sender::Ticket;
use wk_link::{Kind, ResponseValidity, RetainUntil};
use wk_os::clock::{monotonic_ms, unix_ms};
use wk_proto::gateway::v1 as pb;
use wk_proto::link::v1::{ItemState, RingState, SenderState, Senders};
use wk_rpc::{IdAllocator, IdSource};
use wk_types::message_ids::first_id;
use wk_types::{Bucket, DeviceLevel, IdLease, NodeId, ProcessAddr, Reason};

use crate::client::{Client, UPGRADE_REQUEST, connect_frame, send_frame, ws_frame};
use crate::harness::{TIMEOUT, settings};

test_with_both_drivers! {
    clients_stay_connected_through_repeated_reexecs,
}

const CHILD_ENV: &str = "WK_GATEWAY_EXCHANGES";
const REEXEC_COUNT: u32 = 6;
/// Number of reactors in each successive program. The list repeats.
const REACTOR_COUNTS: [u16; 4] = [3, 1, 3, 2];
/// Number of SENDs that a client has in flight.
const SENDS_IN_FLIGHT: u32 = 24;
/// Size of the output for a client that does not read for a long time. Unit: bytes.
const FLOOD_BYTES: u32 = 3 << 20;

fn clients_stay_connected_through_repeated_reexecs(driver: Reactor) {
    let env = Env::from_process();
    if env.get(CHILD_ENV).is_some() {
        return serve(&env, driver);
    }
    let listeners = [TcpListener::bind("127.0.0.1:0").unwrap(), TcpListener::bind("127.0.0.1:0").unwrap()];
    let [tcp, ws] = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
    let _gateway = GatewayProcess::start(driver, listeners);
    let mut slow = logged_in(tcp, "slow", 0);
    slow.send(&send_frame(0, b"flood"));
    let stop = AtomicBool::new(false);
    let counts: [AtomicU32; 7] = Default::default();
    thread::scope(|scope| {
        for (n, count) in counts.iter().enumerate() {
            let stop = &stop;
            scope.spawn(move || match n {
                0 => json_ping_loop(tcp, stop, count),
                1 | 2 => send_loop(ws, n, stop, count),
                _ => send_loop(tcp, n, stop, count),
            });
        }
        for reexec in 1..=REEXEC_COUNT {
            let before = counts.each_ref().map(|count| count.load(Ordering::Relaxed));
            let deadline = Instant::now() + TIMEOUT;
            while counts.iter().zip(before).any(|(count, before)| count.load(Ordering::Relaxed) < before + 40) {
                assert!(Instant::now() < deadline, "a client is not served after reexec {reexec}: {counts:?}");
                thread::park_timeout(Duration::from_millis(1));
            }
            // A login of the user `next` triggers a reexec. The new program answers this login.
            drop(logged_in(tcp, "next", reexec));
        }
        stop.store(true, Ordering::Relaxed);
    });
    let ack = slow.read_frame();
    assert_eq!(ack[0] >> 4, 4);
    assert!(slow.read_bytes(FLOOD_BYTES as usize) == flood_payload(), "bytes are missing or duplicated");
}

fn flood_payload() -> Vec<u8> {
    (0..FLOOD_BYTES / 4).flat_map(u32::to_be_bytes).collect()
}

/// Process of the gateway, killed when this is dropped.
struct GatewayProcess(Child);

impl GatewayProcess {
    fn start(reactor: Reactor, [tcp, ws]: [TcpListener; 2]) -> Self {
        let driver = if reactor == Reactor::Epoll { "epoll" } else { "io_uring" };
        let name = format!("reexec::{driver}::clients_stay_connected_through_repeated_reexecs");
        let config = File::open("/dev/null").unwrap();
        let fds: [OwnedFd; 3] = [config.into(), tcp.into(), ws.into()];
        let mappings =
            fds.into_iter().zip(3..).map(|(parent_fd, child_fd)| FdMapping { parent_fd, child_fd }).collect();
        let mut command = ProcessCommand::new(std::env::current_exe().unwrap());
        command.args(["--exact", &name, "--nocapture"]).env(CHILD_ENV, "1").stdin(Stdio::null());
        command.env("WK_LISTEN_FDS", "3").env("WK_LISTEN_FDNAMES", "config:tcp:ws").fd_mappings(mappings).unwrap();
        Self(command.spawn().unwrap())
    }
}

impl Drop for GatewayProcess {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Logs a client in, and checks that the response comes from the program that runs after this number of reexecs.
fn logged_in(addr: SocketAddr, uid: &str, reexec_count: u32) -> Client {
    let mut client = Client::connect(addr);
    client.send(&connect_frame(uid));
    let connack = client.read_frame();
    let key = format!("program {reexec_count}");
    assert_eq!(connack[0] >> 4, 2, "{connack:?}, not of {key}");
    assert!(connack.windows(key.len()).any(|part| part == key.as_bytes()), "{connack:?}, not of {key}");
    client
}

/// Sends messages continuously. Each SEND must be answered once and in order, and the mock workers must echo it
/// unchanged.
fn send_loop(addr: SocketAddr, n: usize, stop: &AtomicBool, count: &AtomicU32) {
    let is_ws = n < 3;
    let mut client = Client::connect(addr);
    let wrap = |frame: &[u8]| if is_ws { ws_frame(true, 2, frame) } else { frame.to_vec() };
    let next_frame = |client: &mut Client| if is_ws { client.read_ws_frame().1 } else { client.read_frame() };
    if is_ws {
        client.send(UPGRADE_REQUEST);
        while client.read_bytes(1) != b"\n" || client.read_bytes(2) != b"\r\n" {}
    }
    client.send(&wrap(&connect_frame(&format!("u{n}"))));
    assert_eq!(next_frame(&mut client)[0] >> 4, 2);
    let frame =
        |seq: u32| send_frame(seq, &vec![b'a' + u8::try_from(seq % 26).unwrap(); (seq as usize * 37 + n) % 1500]);
    let mut sent = 0;
    let mut acked = 0;
    while acked < sent || !stop.load(Ordering::Relaxed) {
        while sent < acked + SENDS_IN_FLIGHT && !stop.load(Ordering::Relaxed) {
            client.send(&wrap(&frame(sent)));
            sent += 1;
        }
        let ack = next_frame(&mut client);
        assert_eq!((ack[0] >> 4, &ack[10..14]), (4, &acked.to_be_bytes()[..]), "client {n}: {ack:?}");
        assert_eq!(next_frame(&mut client), frame(acked), "client {n}");
        acked += 1;
        count.store(acked, Ordering::Relaxed);
    }
}

/// Sends JSON-RPC pings continuously, each in two pieces, and checks the responses.
fn json_ping_loop(addr: SocketAddr, stop: &AtomicBool, count: &AtomicU32) {
    let mut client = Client::connect(addr);
    client.send(br#"{"method":"connect","id":"c","params":{"uid":"json"}}"#);
    assert_eq!(client.read_json()["id"], "c");
    for id in 0.. {
        let text = format!(r#"{{"method":"ping","id":{id}}}"#);
        let (head, tail) = text.split_at(id as usize % text.len());
        client.send(head.as_bytes());
        client.send(tail.as_bytes());
        assert_eq!(client.read_json()["id"], id);
        count.store(id, Ordering::Relaxed);
        if stop.load(Ordering::Relaxed) {
            break;
        }
    }
}

/// Mock workers: the queue of items that they have not answered yet, and the thread that answers them.
#[derive(Clone)]
struct FakeWorkers(Arc<Mutex<VecDeque<(Kind, Bytes, u64)>>>, Thread);

impl Uplink for FakeWorkers {
    fn send_to_user_worker(
        &self,
        _: Bucket,
        kind: Kind,
        body: Bytes,
        _: wk_link::Attempt,
        token: u64,
    ) -> Option<Ticket> {
        self.0.lock().push_back((kind, body, token));
        None
    }

    fn send_to_push_worker(&self, _: Bucket, kind: Kind, body: Bytes, _: RetainUntil, token: u64) {
        self.0.lock().push_back((kind, body, token));
    }

    fn push_owner(&self, _: Bucket) -> Option<ProcessAddr> {
        None
    }

    fn settle_user_item(&self, _: Ticket) {}

    fn response_validity(&self, _: ProcessAddr, _: Bucket) -> ResponseValidity {
        ResponseValidity::Valid
    }

    fn expedite_sends(&self) {}

    fn flush(&self) {
        self.1.unpark();
    }

    fn is_congested(&self) -> bool {
        false
    }

    fn unsettled(&self) -> u64 {
        0
    }
}

impl FakeWorkers {
    /// Answers all queued items. Returns true if it has stopped at a login that triggers a reexec.
    fn respond(&self, hubs: &Hubs, generation: u64) -> bool {
        let mut encoder = Encoder::default();
        let deliver = |kind, body| hubs.deliver(monotonic_ms(), ProcessAddr::local(0), [(kind, body)]);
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
                        server_key: &format!("program {generation}"),
                        salt: "",
                        has_valid_token: true,
                    };
                    deliver(Kind::Connack, encoder.encode(&connack));
                }
                Kind::Send => {
                    let send = item::Send::decode(&body).unwrap();
                    let message_id = send.message_id;
                    let conn = send.conn;
                    let ack =
                        item::Sendack { message_id, stored_id: message_id, message_seq: 1, reason: Reason::SUCCESS };
                    deliver(Kind::Sendack, encoder.encode(&ack));
                    let frame = match send.payload {
                        b"flood" => flood_payload(),
                        payload => send_frame(send.client_seq, payload),
                    };
                    deliver(
                        Kind::FrameOut,
                        encoder.encode(&item::FrameOut { conns: &[conn.0.to_le_bytes()], frame: &frame }),
                    );
                }
                Kind::SessionUp => hubs.on_items_received(&[token]),
                _ => {}
            }
        }
    }
}

/// Runs a gateway with mock workers, until it is killed.
fn serve(env: &Env, driver: Reactor) {
    let var = |name| env.get(name).unwrap();
    let (mut named_fds, other_fds) = NamedFds::inherit_all(var("WK_LISTEN_FDS"), var("WK_LISTEN_FDNAMES")).unwrap();
    let mut inherited = Handover::from_env(env, other_fds);
    let handover = inherited
        .as_mut()
        .map(|inherited| pb::Handover::decode(&*inherited.read_state().unwrap()).unwrap())
        .unwrap_or_default();
    let listeners = [("tcp", Transport::Tcp), ("ws", Transport::Ws)];
    let listeners = listeners.map(|(name, transport)| (transport, TcpListener::from(named_fds.dup(name).unwrap())));
    // This test uses the field `began_us` to count the reexecs.
    let generation = handover.began_us;
    let reactor_count = REACTOR_COUNTS[usize::try_from(generation).unwrap() % REACTOR_COUNTS.len()];
    let settings = Arc::new(Settings { io_uring_retry_timeout_ms: 60_000, ..settings(driver) });
    let hub_deps = HubDeps {
        settings,
        shared: Arc::new(SharedState::default()),
        metrics: Metrics::new(&wk_telemetry::Metrics::new()),
    };
    let main_thread = thread::current();
    let hubs = Arc::new(Hubs::new(&hub_deps, reactor_count, move || main_thread.unpark()));
    let ids = IdAllocator::starting_after(handover.last_message_id, 1, IdSource::Gateway);
    let id = |ms| first_id(ms, NodeId(1), 0);
    ids.renew(IdLease { first: id(unix_ms()), end: id(unix_ms() + 3_600_000) });
    let HubDeps { settings, shared, metrics } = hub_deps;
    let reactor_deps =
        ReactorDeps { settings, shared, metrics, hub: hubs.clone(), id_allocator: ids.clone(), tls_configs: None };
    let reactors = Reactors::start(reactor_count, listeners.into(), &reactor_deps).unwrap();
    let workers = FakeWorkers(Arc::default(), thread::current());
    hubs.attach_reactors(&reactors.sub_reactors);
    let uplink: Arc<dyn Uplink> = Arc::new(workers.clone());
    hubs.attach_uplink(&uplink);
    if let Some(inherited) = &mut inherited {
        let clients =
            reactor::ConnsHandover::unpack(handover.clients, handover.conn_ids_assigned, reactors.sub_reactors.len())
                .unwrap();
        let hubs_handover =
            hubs::HubsHandover::unpack(handover.hub.unwrap(), &clients.locations(), reactors.sub_reactors.len())
                .unwrap();
        let items = handover.user.unwrap().slots.remove(0).ring.unwrap().items;
        let items = items
            .into_iter()
            .map(|item| (Kind::from_u8(u8::try_from(item.kind).unwrap()).unwrap(), item.body, item.token));
        workers.0.lock().extend(items);
        hubs.restore(hubs_handover, clients.attach_sockets(|fd| inherited.take_fd(fd)));
    }
    drop(inherited);
    reactors.main.post_one(Command::StartAccept);
    let mut reexec_requested = false;
    loop {
        hubs.maintain(monotonic_ms());
        if !reexec_requested && workers.respond(&hubs, generation) {
            reexec_requested = true;
            reactors.main.post_one(Command::StopAccept);
        }
        if reexec_requested && hubs.reports().accept_stopped > 0 {
            let mut frozen = reactors.freeze(TIMEOUT).unwrap();
            let item = |(kind, body, token): &(Kind, Bytes, u64)| ItemState {
                kind: u32::from(*kind as u8),
                body: body.clone(),
                token: *token,
                ..Default::default()
            };
            let items = workers.0.lock().iter().map(item).collect();
            let ring = Some(RingState { items, ..Default::default() });
            let state = pb::Handover {
                began_us: generation + 1,
                clients: std::mem::take(&mut frozen.clients),
                conn_ids_assigned: frozen.conn_ids_issued,
                hub: Some(hubs.pack()),
                user: Some(Senders { slots: vec![SenderState { ring, ..Default::default() }] }),
                last_message_id: ids.last_id(),
                ..Default::default()
            };
            let Err(error) = exec_with_state(
                &std::env::current_exe().unwrap(),
                &mut named_fds,
                "{}",
                &state.encode_to_vec(),
                generation + 1,
            );
            panic!("not executed: {error}");
        }
        thread::park_timeout(Duration::from_secs(1));
    }
}
