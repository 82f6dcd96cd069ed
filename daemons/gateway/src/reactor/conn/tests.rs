use proptest::prelude::*;
use wk_link::item::{self, Body};
use wk_os::clock::unix_ms;
use wk_rpc::{IdAllocator, IdSource};
use wk_types::message_ids::first_id;
use wk_types::{ChannelType, ConnId, DeviceFlag, IdLease, NodeId};
use wk_wire::limits::JSON_BYTES_MAX;
use wk_wire::{SendRef, Setting, Sub, SubAction, encode};

use super::*;
use crate::messages::SendEvent;

mod kicks;
mod logins;
mod overload;
mod proxies;

/// A connection under test, with its context.
struct Fixture {
    conn: Conn,
    settings: Settings,
    shared: SharedState,
    metrics: Metrics,
    ids: MessageIds,
    admission: Admission,
    events: Vec<Event>,
    out: Vec<u8>,
    close_request: Option<CloseRequest>,
    now_ms: u64,
}

impl Fixture {
    fn new(transport: Transport, settings: Settings) -> Self {
        let location = ConnLocation { conn: ConnId(1), index: 0, reactor: 0 };
        let conn = Conn::new(location, transport, ([127, 0, 0, 1], 9).into(), &settings, 0);
        let ids = IdAllocator::new(1, IdSource::Gateway);
        let id = |ms| first_id(ms, NodeId(1), 0);
        ids.renew(IdLease { first: id(unix_ms()), end: id(unix_ms() + 3_600_000) });
        let metrics = Metrics::new(&wk_telemetry::Metrics::new());
        Self {
            conn,
            admission: Admission::new(settings.pending_sends_max),
            settings,
            shared: SharedState::default(),
            metrics,
            ids: MessageIds::new(ids),
            events: Vec::new(),
            out: Vec::new(),
            close_request: None,
            now_ms: 1,
        }
    }

    fn with_conn(&mut self, f: impl FnOnce(&mut Conn, &mut ConnContext<'_>) -> Result<(), CloseRequest>) {
        if self.close_request.is_some() {
            return;
        }
        let mut cx = ConnContext {
            out: &mut self.out,
            events: &mut self.events,
            encoder: &mut Encoder::default(),
            message_ids: &mut self.ids,
            admission: &mut self.admission,
            deferred_writes: &mut VecDeque::new(),
            settings: &self.settings,
            shared: &self.shared,
            metrics: &self.metrics,
            scratch: &mut Vec::new(),
            ws_payload_buf: &mut Vec::new(),
            tls_buf: &mut Vec::new(),
            tls_configs: None,
            tls_handshake_budget: &mut 0,
            now_ms: self.now_ms,
            now_us: self.now_ms * 1000,
            quiesced: false,
        };
        self.close_request = f(&mut self.conn, &mut cx).err();
    }

    fn feed(&mut self, bytes: &[u8]) {
        self.with_conn(|conn, cx| conn.on_bytes(bytes, cx));
    }

    fn complete_login(&mut self) {
        assert_eq!(self.conn.stage, Stage::AwaitingConnack);
        self.with_conn(Conn::complete_login);
    }

    /// Serializes the connection and restores it, as in a reexec to a new program.
    fn simulate_reexec(&mut self) {
        let state = self.conn.pack();
        self.conn = Conn::unpack(state.clone(), self.conn.location).unwrap();
        assert_eq!(self.conn.pack(), state);
    }

    /// Returns the SENDs that were passed on: for each, the number at the start of its payload, and its size in bytes.
    fn sends(&self) -> Vec<(u32, u32)> {
        let payload_seq = |send: &SendEvent| {
            let payload = item::Send::decode(&send.pending.body).unwrap().payload;
            u32::from_be_bytes(payload[..4].try_into().unwrap())
        };
        self.events
            .iter()
            .filter_map(|e| {
                if let Event::Send(send) = e { Some((payload_seq(send), send.pending.size_bytes)) } else { None }
            })
            .collect()
    }

    /// Returns the observable results, so that two runs can be compared.
    fn summary(&self) -> (Vec<String>, Vec<u8>, Option<CloseRequest>, Stage) {
        (self.events.iter().map(|e| format!("{e:?}")).collect(), self.out.clone(), self.close_request, self.conn.stage)
    }
}

fn connect() -> Vec<u8> {
    connect_with_version(5)
}

fn connect_with_version(version: u8) -> Vec<u8> {
    let mut out = Vec::new();
    let connect = Connect {
        version,
        device_flag: DeviceFlag(0),
        device_id: "d".into(),
        uid: "ann".into(),
        token: String::new(),
        client_timestamp: 0,
        client_key: String::new(),
    };
    encode::connect(&mut out, &connect, Version::V5).unwrap();
    out
}

fn send(seq: u32, len: usize) -> Vec<u8> {
    let mut payload = seq.to_be_bytes().to_vec();
    payload.resize(len.max(4), b'x');
    let mut out = Vec::new();
    let send = SendRef {
        flags: wk_wire::Flags::NONE,
        setting: Setting::NONE,
        client_seq: seq,
        client_msg_no: "",
        stream_no: "",
        channel_id: "ben",
        channel_type: ChannelType::PERSON,
        expire: 0,
        msg_key: "",
        topic: "",
        payload: &payload,
    };
    encode::send(&mut out, &send, Version::V5).unwrap();
    out
}

fn json_send(seq: u32) -> Vec<u8> {
    let bytes = seq.to_be_bytes();
    format!(r#"{{"method":"send","id":{seq},"params":{{"channelId":"b","channelType":1,"payload":{bytes:?}}}}}"#)
        .into_bytes()
}

/// One step of a test after the client's CONNECT.
#[derive(Debug, Clone)]
enum Action {
    Send(usize),
    Ping,
    Recvack,
    Sub,
    ServerOnlyFrame,
    /// The oldest pending SEND is answered.
    Sendack,
    /// The CONNACK is written, unless that has already happened.
    Connack,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        4 => (0usize..400).prop_map(Action::Send),
        2 => Just(Action::Ping),
        1 => Just(Action::Recvack),
        1 => Just(Action::Sub),
        1 => Just(Action::ServerOnlyFrame),
        3 => Just(Action::Sendack),
        1 => Just(Action::Connack),
    ]
}

fn encode_action(action: &Action, seq: u32) -> Vec<u8> {
    let mut out = Vec::new();
    match action {
        Action::Send(len) => return send(seq, *len),
        Action::Ping => encode::ping(&mut out),
        Action::Recvack => {
            encode::recvack(
                &mut out,
                &Recvack { flags: wk_wire::Flags::NONE, message_id: 1, message_seq: 1 },
                Version::V5,
            );
        }
        Action::Sub => {
            let sub = Sub {
                setting: Setting::NONE,
                sub_no: "n".into(),
                channel_id: "c".into(),
                channel_type: ChannelType::DATA,
                action: SubAction::SUBSCRIBE,
                param: String::new(),
            };
            encode::sub(&mut out, &sub, Version::V5).unwrap();
        }
        Action::ServerOnlyFrame => encode::pong(&mut out),
        Action::Sendack | Action::Connack => {}
    }
    out
}

fn low_limit_settings() -> Settings {
    Settings { pending_sends_max: 3, pending_send_bytes_max: 600, ..Settings::default() }
}

proptest! {
    /// SENDs are passed on once, in order and within the limits, and every PING is answered. This holds for any order
    /// of frames and responses, and however the input is split.
    #[test]
    fn sends_stay_in_order_and_within_limits(actions in prop::collection::vec(action(), 0..120),
        chunk_len in 1usize..200) {
        let mut fixture = Fixture::new(Transport::Tcp, low_limit_settings());
        fixture.feed(&connect());
        fixture.with_conn(|conn, cx| {
            (0..120).for_each(|_| conn.write_recv(b"", cx));
            Ok(())
        });
        let mut sent = 0u32;
        let mut pings = 0usize;
        let mut acks = 0usize;
        let mut acked = 0usize;
        let mut unfed = Vec::new();
        let mut opened = false;
        let all = actions.into_iter().chain([Action::Connack]);
        for action in all {
            unfed.extend(encode_action(&action, sent));
            match action {
                Action::Send(_) => sent += 1,
                Action::Ping => pings += 1,
                Action::Recvack => acks += 1,
                Action::Connack if !opened => {
                    opened = true;
                    fixture.complete_login();
                }
                Action::Sendack => {
                    if let Some((_, size_bytes)) = fixture.sends().get(acked).copied() {
                        acked += 1;
                        fixture.with_conn(|conn, cx| conn.complete_send(size_bytes, cx));
                    }
                }
                _ => {}
            }
            while unfed.len() >= chunk_len {
                let chunk: Vec<u8> = unfed.drain(..chunk_len).collect();
                fixture.feed(&chunk);
            }
            let open = &fixture.sends()[acked..];
            prop_assert!(open.len() <= 3);
            prop_assert!(open.len() <= 1 || open.iter().map(|(_, size_bytes)| size_bytes).sum::<u32>() <= 600);
        }
        fixture.feed(&unfed);
        while let Some((_, size_bytes)) = fixture.sends().get(acked).copied() {
            acked += 1;
            fixture.with_conn(|conn, cx| conn.complete_send(size_bytes, cx));
        }
        prop_assert_eq!(fixture.close_request, None);
        prop_assert_eq!(fixture.sends().into_iter().map(|(n, _)| n).collect::<Vec<_>>(), (0..sent).collect::<Vec<_>>());
        prop_assert_eq!(fixture.out.iter().filter(|b| **b == 0x80).count(), pings);
        prop_assert_eq!(fixture.events.iter().filter(|e| matches!(e, Event::Recvack(..))).count(), acks);
        prop_assert!(fixture.conn.parked.is_none());
        prop_assert!(fixture.conn.input.is_empty());
        prop_assert_eq!((fixture.conn.pending_sends, fixture.conn.pending_send_bytes), (0, 0));
    }

    #[test]
    fn json_sends_stay_in_order(count in 0u32..20, chunk_len in 1usize..50) {
        let mut fixture = Fixture::new(Transport::Tcp, low_limit_settings());
        fixture.feed(br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#);
        let stream: Vec<u8> = (0..count).flat_map(json_send).collect();
        let (early, late) = stream.split_at(stream.len() / 2);
        early.chunks(chunk_len).for_each(|chunk| fixture.feed(chunk));
        fixture.complete_login();
        late.chunks(chunk_len).for_each(|chunk| fixture.feed(chunk));
        let mut acked = 0;
        while let Some((_, size_bytes)) = fixture.sends().get(acked).copied() {
            acked += 1;
            fixture.with_conn(|conn, cx| conn.complete_send(size_bytes, cx));
        }
        prop_assert_eq!(fixture.close_request, None);
        prop_assert_eq!(fixture.sends().into_iter().map(|(n, _)| n).collect::<Vec<_>>(),
            (0..count).collect::<Vec<_>>());
    }

    /// Bytes from outside never cause a panic, and their effect does not depend on how they are split.
    #[test]
    fn garbage_has_the_same_effect_for_any_chunking(
        prefix in prop_oneof![Just(Vec::new()), Just(connect()), Just(b"{".to_vec()),
            Just(b"GET / HTTP/1.1\r\n".to_vec()), Just(b"PROXY ".to_vec())],
        bytes in prop::collection::vec(any::<u8>(), 0..300),
        chunk_len in 1usize..60,
        ws in any::<bool>(),
    ) {
        let transport = if ws { Transport::Ws } else { Transport::Tcp };
        let stream = [prefix, bytes].concat();
        let mut unsplit = Fixture::new(transport, Settings::default());
        unsplit.feed(&stream);
        let mut chunked = Fixture::new(transport, Settings::default());
        stream.chunks(chunk_len).for_each(|chunk| chunked.feed(chunk));
        prop_assert_eq!(unsplit.summary(), chunked.summary());
    }
}

/// Returns byte streams with the common kinds of client frames: binary and JSON-RPC, over TCP and over WebSocket.
fn client_streams() -> Vec<(Transport, Vec<u8>)> {
    let actions = [
        Action::Ping,
        Action::Send(9),
        Action::Recvack,
        Action::Sub,
        Action::Send(130),
        Action::ServerOnlyFrame,
        Action::Ping,
        Action::Send(4),
    ];
    let frames = |version: u8| -> Vec<Vec<u8>> {
        std::iter::once(connect_with_version(version))
            .chain((0..).zip(&actions).map(|(seq, action)| encode_action(action, seq)))
            .collect()
    };
    let proxy = b"PROXY TCP4 203.0.113.7 10.0.0.1 4000 5100\r\n".to_vec();
    let upgrade = b"GET / HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
        .to_vec();
    let texts = [
        JSON_CONNECT.to_vec(),
        br#"{"method":"ping","id":"a b"}"#.to_vec(),
        json_send(1),
        b" [] ".to_vec(),
        json_send(2),
    ];
    // Splits each frame into two WebSocket fragments, with a WebSocket PING between them.
    let fragments = |opcode: u8, frames: &[Vec<u8>]| -> Vec<u8> {
        let fragment = |frame: &Vec<u8>| {
            let (head, tail) = frame.split_at(frame.len() / 2);
            [ws_frame(false, opcode, head), ws_frame(true, 9, b"hey"), ws_frame(true, 0, tail)].concat()
        };
        frames.iter().flat_map(fragment).collect()
    };
    let binary = (3..=5).map(|version| (Transport::Tcp, frames(version).concat()));
    let others = [
        (Transport::Tcp, [proxy.clone(), frames(5).concat()].concat()),
        (Transport::Tcp, texts.concat()),
        (Transport::Ws, [proxy, upgrade.clone(), fragments(2, &frames(4))].concat()),
        (Transport::Ws, [upgrade, fragments(1, &texts)].concat()),
    ];
    binary.chain(others).collect()
}

/// Feeds `stream` to a connection, with a reexec after the first `split_at` bytes. Returns the events and the output.
fn run_with_reexec(
    transport: Transport,
    stream: &[u8],
    split_at: usize,
) -> (Vec<String>, Vec<u8>, Option<CloseRequest>, Stage) {
    let mut fixture = Fixture::new(transport, Settings { pending_sends_max: 2, ..Settings::default() });
    let (head, tail) = stream.split_at(split_at);
    fixture.feed(head);
    fixture.simulate_reexec();
    fixture.feed(tail);
    fixture.simulate_reexec();
    fixture.complete_login();
    fixture.simulate_reexec();
    let mut acked = 0;
    while let Some((_, size_bytes)) = fixture.sends().get(acked).copied() {
        acked += 1;
        fixture.with_conn(|conn, cx| conn.complete_send(size_bytes, cx));
        fixture.simulate_reexec();
    }
    // Compare only the payload and uid of a SEND, because message ids and generated `client_msg_no` values differ from
    // run to run.
    let describe = |event: &Event| match event {
        Event::Send(send) => {
            format!(
                "{:?}",
                item::Send::decode(&send.pending.body)
                    .map(|item| (item.payload.to_vec(), item.uid.to_owned()))
                    .unwrap()
            )
        }
        other => format!("{other:?}"),
    };
    (fixture.events.iter().map(describe).collect(), fixture.out, fixture.close_request, fixture.conn.stage)
}

#[test]
fn reexec_at_any_byte_offset_changes_nothing() {
    for (nth, (transport, stream)) in client_streams().into_iter().enumerate() {
        let unsplit = run_with_reexec(transport, &stream, 0);
        assert!(unsplit.2.is_none(), "{nth}: {unsplit:?}");
        assert!(unsplit.0.len() >= 3, "{nth}: {unsplit:?}");
        assert!(!unsplit.1.is_empty(), "{nth}: {unsplit:?}");
        for split_at in 1..=stream.len() {
            assert_eq!(
                run_with_reexec(transport, &stream, split_at),
                unsplit,
                "conversation {nth} cut after {split_at} bytes"
            );
        }
    }
}

#[test]
fn reading_pauses_at_parked_limit_and_resumes_after_sendack() {
    let mut fixture =
        Fixture::new(Transport::Tcp, Settings { parked_bytes_max: 1_000, pending_sends_max: 1, ..Settings::default() });
    fixture.feed(&connect());
    fixture.complete_login();
    fixture.feed(&send(0, 400));
    assert!(fixture.conn.wants_read(&fixture.settings, 0));
    fixture.feed(&[send(1, 600), send(2, 600)].concat());
    assert!(!fixture.conn.wants_read(&fixture.settings, 0));
    let size_bytes = fixture.sends()[0].1;
    fixture.with_conn(|conn, cx| conn.complete_send(size_bytes, cx));
    assert!(fixture.conn.wants_read(&fixture.settings, 0));
    assert_eq!(fixture.sends().len(), 2);
}

/// Encodes an EVENT of this type, as `wukongimjssdk` 1.4 sends it.
fn client_event(kind: &str) -> Vec<u8> {
    let mut out = Vec::new();
    let event = wk_wire::Event { id: "", kind, timestamp: 0, data: br#"{"enabled":true}"# };
    encode::event(&mut out, &event, Version::V5).unwrap();
    out
}

#[test]
fn client_with_event_support_can_subscribe_to_edits() {
    let subscribed_channels = |fixture: &Fixture| {
        let channel_id =
            |event: &Event| if let Event::Sub(event) = event { Some(event.sub.channel_id.clone()) } else { None };
        fixture.events.iter().filter_map(channel_id).collect::<Vec<_>>()
    };
    for (version, supports_events) in [(4, false), (5, true)] {
        let mut fixture = Fixture::new(Transport::Tcp, Settings::default());
        fixture.feed(&connect_with_version(version));
        fixture.complete_login();
        // An unknown type, and an EVENT that ends in the middle of its type.
        fixture.feed(&[client_event("other"), vec![0xc0, 4, 0, 0, 0, 9]].concat());
        assert_eq!((fixture.close_request, subscribed_channels(&fixture)), (None, vec![]), "version {version}");
        fixture.feed(&client_event("message_updates.enable"));
        assert_eq!(
            subscribed_channels(&fixture),
            if supports_events { vec!["#message_updates"] } else { vec![] },
            "version {version}"
        );
    }
    let mut fixture = Fixture::new(Transport::Tcp, Settings::default());
    fixture.feed(br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#);
    fixture.complete_login();
    fixture.feed(
        br#"{"method":"event","params":{"type":"other"}}{"method":"event","params":{"type":"message_updates.enable"}}"#,
    );
    assert_eq!((subscribed_channels(&fixture), fixture.out.is_empty()), (vec!["#message_updates".to_owned()], true));
}

#[test]
fn json_send_without_client_msg_no_gets_a_random_one() {
    let mut fixture = Fixture::new(Transport::Tcp, Settings { pending_sends_max: 2, ..Settings::default() });
    fixture.feed(br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#);
    fixture.complete_login();
    let with_msg_no =
        br#"{"method":"send","id":3,"params":{"channelId":"b","channelType":1,"payload":"aGk=","clientMsgNo":"mine"}}"#;
    fixture.feed(&[json_send(1), with_msg_no.to_vec(), json_send(2)].concat());
    fixture.with_conn(|conn, cx| conn.complete_send(1, cx));
    let msg_nos: Vec<String> = fixture
        .events
        .iter()
        .filter_map(|e| {
            if let Event::Send(send) = e {
                Some(item::Send::decode(&send.pending.body).unwrap().client_msg_no.to_owned())
            } else {
                None
            }
        })
        .collect();
    let [first, second, parked] = &msg_nos[..] else { panic!("{msg_nos:?}") };
    assert_eq!(second, "mine");
    assert_ne!(first, parked);
    for generated in [first, parked] {
        assert_eq!(generated.len(), 32, "{generated}");
        assert!(generated.bytes().all(|b| b.is_ascii_hexdigit()), "{generated}");
    }
}

/// A client's WebSocket frame, masked with zeros.
fn ws_frame(fin: bool, opcode: u8, payload: &[u8]) -> Vec<u8> {
    let len = u64::try_from(payload.len()).unwrap();
    [&[if fin { 0x80 } else { 0 } | opcode, 0xff][..], &len.to_be_bytes(), &[0; 4], payload].concat()
}

fn upgraded_fixture() -> Fixture {
    let mut fixture = Fixture::new(Transport::Ws, Settings::default());
    fixture.feed(
        b"GET / HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
          Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n",
    );
    fixture.out.clear();
    fixture
}

#[test]
fn fragmented_json_message_is_limited_in_size() {
    let mut fixture = upgraded_fixture();
    fixture.feed(&ws_frame(false, 1, b"{"));
    let spaces = vec![b' '; 64 << 10];
    let mut fed = 1;
    while fixture.close_request.is_none() && fed < 4 << 20 {
        fixture.feed(&ws_frame(false, 0, &spaces));
        fed += spaces.len();
    }
    assert_eq!(fixture.close_request, Some(CloseRequest::after_flush(CloseReason::Malformed)));
    assert!(fed < JSON_BYTES_MAX + 2 * spaces.len(), "{fed} bytes were kept");
    assert!(String::from_utf8_lossy(&fixture.out).contains("-32600"));
}

/// Fires the timers of an idle connection until it ends, and replies to each output with `reply`. Returns each output
/// with its time, and the time of the end. Unit: s.
fn run_until_idle_close(mut fixture: Fixture, reply: &[u8]) -> (Vec<(u64, Vec<u8>)>, u64) {
    let mut outputs = Vec::new();
    while fixture.close_request.is_none() {
        fixture.now_ms = fixture.conn.due_ms(&fixture.settings);
        fixture.with_conn(|conn, cx| conn.on_timer(true, cx).map(drop));
        if !fixture.out.is_empty() {
            outputs.push((fixture.now_ms / 1000, std::mem::take(&mut fixture.out)));
            fixture.feed(reply);
        }
    }
    assert_eq!(fixture.close_request, Some(CloseRequest::immediate(CloseReason::IdleTimeout)));
    (outputs, fixture.now_ms / 1000)
}

/// The PINGs stop proxies from closing an idle connection after a minute. The client's PONGs do not extend the
/// gateway's own idle timeout.
#[test]
fn idle_websocket_is_pinged_every_30_s_until_idle_timeout() {
    let mut fixture = upgraded_fixture();
    fixture.feed(&ws_frame(true, 2, &connect()));
    fixture.complete_login();
    let (outputs, closed_at_s) = run_until_idle_close(fixture, &ws_frame(true, 10, b""));
    let ping = vec![0x89, 0];
    assert_eq!(outputs, [30, 60, 90, 120, 150, 180].map(|second| (second, ping.clone())));
    assert_eq!(closed_at_s, 180);
    let mut fixture = Fixture::new(Transport::Tcp, Settings::default());
    fixture.feed(&connect());
    fixture.complete_login();
    assert_eq!(run_until_idle_close(fixture, b""), (Vec::new(), 180));
}

/// The client behaves like the keep-alive of .NET: it answers each PING, and also sends empty PONGs on its own.
#[test]
fn unsolicited_pongs_keep_the_connection_alive() {
    let mut fixture = upgraded_fixture();
    fixture.feed(&ws_frame(true, 2, &connect()));
    fixture.complete_login();
    for _ in 0..20 {
        fixture.now_ms = fixture.conn.due_ms(&fixture.settings);
        fixture.with_conn(|conn, cx| conn.on_timer(true, cx).map(drop));
        assert_eq!(std::mem::take(&mut fixture.out), [0x89, 0]);
        fixture.feed(&[ws_frame(true, 10, b""), ws_frame(true, 10, b"")].concat());
    }
    assert_eq!(fixture.close_request, None);
}

#[test]
fn active_client_is_not_pinged() {
    let mut fixture = upgraded_fixture();
    fixture.feed(&ws_frame(true, 2, &connect()));
    fixture.complete_login();
    for _ in 0..10 {
        fixture.now_ms += 29_000;
        fixture.feed(&ws_frame(true, 2, &[0x70]));
        assert_eq!(std::mem::take(&mut fixture.out), [0x82, 1, 0x80]);
        fixture.with_conn(|conn, cx| conn.on_timer(true, cx).map(drop));
        assert!(fixture.out.is_empty());
        assert!(fixture.close_request.is_none());
    }
}

const JSON_CONNECT: &[u8] = br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#;

#[test]
fn nothing_is_written_before_connack() {
    // An invalid text, and one that is cut off by the end of its message.
    for rest in [&b"}"[..], br#"{"method":"#] {
        let mut fixture = upgraded_fixture();
        fixture.feed(&ws_frame(true, 1, JSON_CONNECT));
        fixture.feed(&ws_frame(true, 1, rest));
        assert_eq!((fixture.out.len(), fixture.close_request), (0, Some(CloseRequest::MALFORMED)));
    }
    let mut fixture = Fixture::new(Transport::Tcp, Settings::default());
    fixture.feed(JSON_CONNECT);
    fixture.feed(b"}");
    assert_eq!((fixture.out.len(), fixture.close_request), (0, Some(CloseRequest::MALFORMED)));
    // A complete text that is an invalid request gets its error response after the CONNACK.
    let mut fixture = Fixture::new(Transport::Tcp, Settings::default());
    fixture.feed(JSON_CONNECT);
    fixture.feed(br#"{"method":"nope","id":3}"#);
    assert_eq!((fixture.out.len(), fixture.close_request), (0, None));
    fixture.complete_login();
    assert!(String::from_utf8_lossy(&fixture.out).contains("-32601"));
}

#[test]
fn second_connect_gets_an_error() {
    // A `connect` without an id is a notification: the client is logged in, but gets no response.
    let mut fixture = Fixture::new(Transport::Tcp, Settings::default());
    fixture.feed(br#"{"method":"connect","params":{"uid":"ann"}}"#);
    fixture.complete_login();
    assert_eq!((fixture.out.len(), fixture.close_request), (0, None));
    fixture.feed(JSON_CONNECT);
    assert!(
        String::from_utf8_lossy(&fixture.out)
            .contains(r#""id":1,"error":{"code":-32600,"message":"connected already"}"#)
    );
    assert_eq!(fixture.close_request, None);
}

#[test]
fn excess_recvacks_are_ignored() {
    let mut fixture = Fixture::new(Transport::Tcp, Settings::default());
    fixture.feed(&connect());
    fixture.complete_login();
    let ack = encode_action(&Action::Recvack, 0);
    let recvack_count = |fixture: &Fixture| fixture.events.iter().filter(|e| matches!(e, Event::Recvack(..))).count();
    fixture.feed(&ack.repeat(1_000));
    assert_eq!(recvack_count(&fixture), 0, "nothing was received");
    fixture.with_conn(|conn, cx| {
        conn.write_recv(b"frame", cx);
        conn.write_recv(b"frame", cx);
        Ok(())
    });
    fixture.feed(&ack.repeat(1_000));
    assert_eq!((recvack_count(&fixture), fixture.close_request), (2, None));
    assert_eq!(fixture.metrics.recvacks_ignored.get(), 1_998);
    for _ in 0..=UNACKED_RECVS_MAX {
        fixture.with_conn(|conn, cx| {
            conn.write_recv(b"", cx);
            Ok(())
        });
    }
    assert_eq!(fixture.conn.unacked_recvs, UNACKED_RECVS_MAX);
}

#[test]
fn parked_limit_is_lower_before_connack() {
    let mut fixture = Fixture::new(Transport::Tcp, Settings::default());
    fixture.feed(&connect());
    fixture.feed(&send(0, PARKED_BEFORE_LOGIN_BYTES_MAX));
    assert!(!fixture.conn.wants_read(&fixture.settings, 0));
    fixture.complete_login();
    assert!(fixture.conn.wants_read(&fixture.settings, 0));
    assert_eq!(fixture.sends().len(), 1);
}

#[test]
fn traffic_is_counted_from_login() {
    use crate::traffic::FlowCounters;
    let mut fixture = Fixture::new(Transport::Tcp, Settings { pending_sends_max: 1, ..Settings::default() });
    fixture.feed(&[connect(), send(0, 10)].concat());
    fixture.complete_login();
    fixture.feed(&[send(1, 20), vec![0x70]].concat());
    let size_bytes = fixture.sends()[0].1;
    let mut frames = [send(0, 10).len(), send(1, 20).len()];
    let received = |frames: &[usize]| {
        let bytes = frames.iter().sum::<usize>() as u64;
        let msgs = u32::try_from(frames.len()).unwrap();
        FlowCounters { msgs, packets: msgs + 1, msg_bytes: bytes, packet_bytes: bytes + 1 }
    };
    assert_eq!(fixture.conn.traffic.received, received(&frames[..1]), "the second SEND waits");
    fixture.with_conn(|conn, cx| {
        conn.write_frame(b"ack", cx);
        conn.complete_send(size_bytes, cx)?;
        conn.write_recv(b"message", cx);
        Ok(())
    });
    frames.sort_unstable();
    assert_eq!(fixture.conn.traffic.received, received(&frames));
    // The four packets are CONNACK, PONG, SENDACK and RECV.
    assert_eq!(fixture.conn.traffic.sent, FlowCounters { msgs: 1, packets: 4, msg_bytes: 7, packet_bytes: 11 });
}

#[test]
fn ended_conn_with_deferred_handshake_closes_at_deadline() {
    let mut fixture = Fixture::new(Transport::Tls, Settings::default());
    fixture.conn.handshake_deferred = true;
    fixture.conn.mark_ended(5);
    fixture.now_ms = 5;
    fixture.with_conn(|conn, cx| conn.on_timer(true, cx).map(drop));
    assert_eq!(fixture.close_request, Some(CloseRequest::immediate(CloseReason::PeerClosed)));
}

#[test]
fn input_buffer_is_small_before_login_and_grows_after() {
    use crate::limits::CONNECT_BYTES_MAX;
    // A CONNECT with an announced length of 1 MB, and a text that never ends.
    let binary = [&[0x10, 0xc0, 0x84, 0x3d][..], &vec![0; 500_000]].concat();
    let json = [&br#"{"method":"connect","params":{"token":""#[..], &vec![b'x'; 500_000]].concat();
    for bytes in [binary, json] {
        let mut fixture = Fixture::new(Transport::Tcp, Settings::default());
        for part in bytes.chunks(1000) {
            fixture.feed(part);
            assert!(fixture.conn.buffered_input_bytes() <= 2 * CONNECT_BYTES_MAX);
        }
        assert!(fixture.close_request.is_some_and(|close| close.reason == CloseReason::Malformed));
    }
    let half = &send(1, 900_000)[..500_000];
    let mut fixture = Fixture::new(Transport::Tcp, Settings::default());
    fixture.feed(&connect());
    fixture.feed(half);
    assert!(fixture.close_request.is_none(), "reading pauses until the CONNACK");
    assert!(!fixture.conn.wants_read(&fixture.settings, 0), "reading pauses until the CONNACK");
    fixture.complete_login();
    assert!(fixture.conn.wants_read(&fixture.settings, 0));
    assert!(fixture.conn.buffered_input_bytes() >= half.len());
}
