use proptest::prelude::*;
use wk_link::item::Body;
use wk_rpc::clock::unix_ms;
use wk_rpc::{IdSide, IdSupply};
use wk_types::message_ids::first_id;
use wk_types::{ChannelType, ConnId, DeviceFlag, IdLease, NodeId};
use wk_wire::limits::JSON_BYTES_MAX;
use wk_wire::{Setting, Sub, SubAction, encode};

use super::*;

/// A connection under test, with its context.
struct Bench {
    conn: Conn,
    settings: Settings,
    shared: Shared,
    metrics: Metrics,
    ids: Ids,
    events: Vec<Event>,
    out: Vec<u8>,
    ended: Option<End>,
    now_ms: u64,
}

impl Bench {
    fn new(listener: Transport, settings: Settings) -> Self {
        let at = At { conn: ConnId(1), slot: 0, reactor: 0 };
        let conn = Conn::new(at, listener, ([127, 0, 0, 1], 9).into(), &settings, 0);
        let (ids, id) = (IdSupply::new(1, IdSide::Gateway), |ms| first_id(ms, NodeId(1), 0));
        ids.renew(IdLease { first: id(unix_ms()), end: id(unix_ms() + 3_600_000) });
        let metrics = Metrics::new(&wk_telemetry::Metrics::new());
        Self {
            conn,
            settings,
            shared: Shared::default(),
            metrics,
            ids: Ids::new(ids),
            events: Vec::new(),
            out: Vec::new(),
            ended: None,
            now_ms: 1,
        }
    }

    fn work(&mut self, work: impl FnOnce(&mut Conn, &mut Cx<'_>) -> Result<(), End>) {
        if self.ended.is_some() {
            return;
        }
        let mut cx = Cx {
            out: &mut self.out,
            events: &mut self.events,
            encoder: &mut Encoder::default(),
            ids: &mut self.ids,
            settings: &self.settings,
            shared: &self.shared,
            metrics: &self.metrics,
            scratch: &mut Vec::new(),
            unmasked: &mut Vec::new(),
            records: &mut Vec::new(),
            secure: None,
            handshakes: &mut 0,
            now_ms: self.now_ms,
            now_us: self.now_ms * 1000,
            quiesced: false,
        };
        self.ended = work(&mut self.conn, &mut cx).err();
    }

    fn feed(&mut self, bytes: &[u8]) {
        self.work(|conn, cx| conn.on_bytes(bytes, cx));
    }

    fn open(&mut self) {
        assert_eq!(self.conn.stage, Stage::Waiting);
        self.work(Conn::open);
    }

    /// Serializes the connection and restores it, as in a handover to a new program.
    fn exchange(&mut self) {
        let state = self.conn.pack();
        self.conn = Conn::unpack(state.clone(), self.conn.at).unwrap();
        assert_eq!(self.conn.pack(), state);
    }

    /// Returns the SENDs that were passed on: for each, the number at the start of its payload, and its cost.
    fn sends(&self) -> Vec<(u32, u32)> {
        let number = |send: &SendEvent| {
            let payload = item::Send::decode(&send.sent.body).unwrap().payload;
            u32::from_be_bytes(payload[..4].try_into().unwrap())
        };
        self.events.iter().filter_map(|e| if let Event::Send(send) = e { Some((number(send), send.sent.cost)) } else { None }).collect()
    }

    /// Returns the observable results, so that two runs can be compared.
    fn summary(&self) -> (Vec<String>, Vec<u8>, Option<End>, Stage) {
        (self.events.iter().map(|e| format!("{e:?}")).collect(), self.out.clone(), self.ended, self.conn.stage)
    }
}

fn connect() -> Vec<u8> {
    connect_as(5)
}

fn connect_as(version: u8) -> Vec<u8> {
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

fn send(number: u32, len: usize) -> Vec<u8> {
    let mut payload = number.to_be_bytes().to_vec();
    payload.resize(len.max(4), b'x');
    let mut out = Vec::new();
    let send = SendRef {
        flags: wk_wire::Flags::NONE,
        setting: Setting::NONE,
        client_seq: number,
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

fn json_send(number: u32) -> Vec<u8> {
    let bytes = number.to_be_bytes();
    format!(r#"{{"method":"send","id":{number},"params":{{"channelId":"b","channelType":1,"payload":{bytes:?}}}}}"#).into_bytes()
}

/// One step of a test after the client's CONNECT.
#[derive(Debug, Clone)]
enum Act {
    Send(usize),
    Ping,
    Recvack,
    Sub,
    Foreign,
    /// The oldest open SEND is answered.
    Answer,
    /// The CONNACK is written, unless that has already happened.
    Open,
}

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        4 => (0usize..400).prop_map(Act::Send),
        2 => Just(Act::Ping),
        1 => Just(Act::Recvack),
        1 => Just(Act::Sub),
        1 => Just(Act::Foreign),
        3 => Just(Act::Answer),
        1 => Just(Act::Open),
    ]
}

fn frame_of(act: &Act, number: u32) -> Vec<u8> {
    let mut out = Vec::new();
    match act {
        Act::Send(len) => return send(number, *len),
        Act::Ping => encode::ping(&mut out),
        Act::Recvack => {
            encode::recvack(&mut out, &Recvack { flags: wk_wire::Flags::NONE, message_id: 1, message_seq: 1 }, Version::V5);
        }
        Act::Sub => {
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
        Act::Foreign => encode::pong(&mut out),
        Act::Answer | Act::Open => {}
    }
    out
}

fn tight() -> Settings {
    Settings { sends_open_max: 3, sends_open_bytes_max: 600, ..Settings::default() }
}

proptest! {
    /// SENDs are passed on once, in order and within the limits, and every PING is answered. This holds for any order of frames and answers, and
    /// however the input is split.
    #[test]
    fn sends_keep_their_order_and_their_bounds(acts in prop::collection::vec(act(), 0..120), cut in 1usize..200) {
        let mut bench = Bench::new(Transport::Tcp, tight());
        bench.feed(&connect());
        bench.work(|conn, cx| {
            (0..120).for_each(|_| conn.recv(b"", cx));
            Ok(())
        });
        let mut sent = 0u32;
        let mut pings = 0usize;
        let mut acks = 0usize;
        let mut answered = 0usize;
        let mut waiting = Vec::new();
        let (mut opened, all) = (false, acts.into_iter().chain([Act::Open]));
        for act in all {
            waiting.extend(frame_of(&act, sent));
            match act {
                Act::Send(_) => sent += 1,
                Act::Ping => pings += 1,
                Act::Recvack => acks += 1,
                Act::Open if !opened => {
                    opened = true;
                    bench.open();
                }
                Act::Answer => {
                    if let Some((_, cost)) = bench.sends().get(answered).copied() {
                        answered += 1;
                        bench.work(|conn, cx| conn.release(cost, cx));
                    }
                }
                _ => {}
            }
            while waiting.len() >= cut {
                let chunk: Vec<u8> = waiting.drain(..cut).collect();
                bench.feed(&chunk);
            }
            let open = &bench.sends()[answered..];
            prop_assert!(open.len() <= 3);
            prop_assert!(open.len() <= 1 || open.iter().map(|(_, cost)| cost).sum::<u32>() <= 600);
        }
        bench.feed(&waiting);
        while let Some((_, cost)) = bench.sends().get(answered).copied() {
            answered += 1;
            bench.work(|conn, cx| conn.release(cost, cx));
        }
        prop_assert_eq!(bench.ended, None);
        prop_assert_eq!(bench.sends().into_iter().map(|(n, _)| n).collect::<Vec<_>>(), (0..sent).collect::<Vec<_>>());
        prop_assert_eq!(bench.out.iter().filter(|b| **b == 0x80).count(), pings);
        prop_assert_eq!(bench.events.iter().filter(|e| matches!(e, Event::Recvack(..))).count(), acks);
        prop_assert!(bench.conn.parked.is_none() && bench.conn.input.is_empty());
        prop_assert_eq!((bench.conn.sends_open, bench.conn.sends_open_bytes), (0, 0));
    }

    #[test]
    fn json_sends_keep_their_order(count in 0u32..20, cut in 1usize..50) {
        let mut bench = Bench::new(Transport::Tcp, tight());
        bench.feed(br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#);
        let stream: Vec<u8> = (0..count).flat_map(json_send).collect();
        let (early, late) = stream.split_at(stream.len() / 2);
        early.chunks(cut).for_each(|chunk| bench.feed(chunk));
        bench.open();
        late.chunks(cut).for_each(|chunk| bench.feed(chunk));
        let mut answered = 0;
        while let Some((_, cost)) = bench.sends().get(answered).copied() {
            answered += 1;
            bench.work(|conn, cx| conn.release(cost, cx));
        }
        prop_assert_eq!(bench.ended, None);
        prop_assert_eq!(bench.sends().into_iter().map(|(n, _)| n).collect::<Vec<_>>(), (0..count).collect::<Vec<_>>());
    }

    /// Bytes from outside never cause a panic, and their effect does not depend on how they are split.
    #[test]
    fn garbage_is_cut_the_same(
        prefix in prop_oneof![Just(Vec::new()), Just(connect()), Just(b"{".to_vec()), Just(b"GET / HTTP/1.1\r\n".to_vec()), Just(b"PROXY ".to_vec())],
        bytes in prop::collection::vec(any::<u8>(), 0..300),
        cut in 1usize..60,
        ws in any::<bool>(),
    ) {
        let listener = if ws { Transport::Ws } else { Transport::Tcp };
        let stream = [prefix, bytes].concat();
        let mut whole = Bench::new(listener, Settings::default());
        whole.feed(&stream);
        let mut pieces = Bench::new(listener, Settings::default());
        stream.chunks(cut).for_each(|chunk| pieces.feed(chunk));
        prop_assert_eq!(whole.summary(), pieces.summary());
    }
}

/// Returns byte streams with the common kinds of client frames: binary and JSON-RPC, over TCP and over WebSocket.
fn conversations() -> Vec<(Transport, Vec<u8>)> {
    let acts = [Act::Ping, Act::Send(9), Act::Recvack, Act::Sub, Act::Send(130), Act::Foreign, Act::Ping, Act::Send(4)];
    let frames = |version: u8| -> Vec<Vec<u8>> {
        std::iter::once(connect_as(version)).chain((0..).zip(&acts).map(|(number, act)| frame_of(act, number))).collect()
    };
    let proxy = b"PROXY TCP4 203.0.113.7 10.0.0.1 4000 5100\r\n".to_vec();
    let upgrade = b"GET / HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
        .to_vec();
    let texts = [JSON_CONNECT.to_vec(), br#"{"method":"ping","id":"a b"}"#.to_vec(), json_send(1), b" [] ".to_vec(), json_send(2)];
    // Splits each frame into two WebSocket fragments, with a WebSocket PING between them.
    let fragments = |opcode: u8, frames: &[Vec<u8>]| -> Vec<u8> {
        let cut = |frame: &Vec<u8>| {
            let (head, tail) = frame.split_at(frame.len() / 2);
            [ws_text(false, opcode, head), ws_text(true, 9, b"hey"), ws_text(true, 0, tail)].concat()
        };
        frames.iter().flat_map(cut).collect()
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

/// Feeds `stream` to a connection, with a handover after the first `cut` bytes. Returns the events and the output.
fn heard(listener: Transport, stream: &[u8], cut: usize) -> (Vec<String>, Vec<u8>, Option<End>, Stage) {
    let mut bench = Bench::new(listener, Settings { sends_open_max: 2, ..Settings::default() });
    let (head, tail) = stream.split_at(cut);
    bench.feed(head);
    bench.exchange();
    bench.feed(tail);
    bench.exchange();
    bench.open();
    bench.exchange();
    let mut answered = 0;
    while let Some((_, cost)) = bench.sends().get(answered).copied() {
        answered += 1;
        bench.work(|conn, cx| conn.release(cost, cx));
        bench.exchange();
    }
    // Compare only the payload and uid of a SEND, because message ids and generated message numbers differ from run to run.
    let plain = |event: &Event| match event {
        Event::Send(send) => {
            format!("{:?}", item::Send::decode(&send.sent.body).map(|item| (item.payload.to_vec(), item.uid.to_owned())).unwrap())
        }
        other => format!("{other:?}"),
    };
    (bench.events.iter().map(plain).collect(), bench.out, bench.ended, bench.conn.stage)
}

#[test]
fn another_program_goes_on_after_any_byte() {
    for (nth, (listener, stream)) in conversations().into_iter().enumerate() {
        let whole = heard(listener, &stream, 0);
        assert!(whole.2.is_none() && whole.0.len() >= 3 && !whole.1.is_empty(), "{nth}: {whole:?}");
        for cut in 1..=stream.len() {
            assert_eq!(heard(listener, &stream, cut), whole, "conversation {nth} cut after {cut} bytes");
        }
    }
}

#[test]
fn reading_stops_at_the_parked_bound_and_goes_on_after_answers() {
    let mut bench = Bench::new(Transport::Tcp, Settings { parked_bytes_max: 1_000, sends_open_max: 1, ..Settings::default() });
    bench.feed(&connect());
    bench.open();
    bench.feed(&send(0, 400));
    assert!(bench.conn.wants_read(&bench.settings));
    bench.feed(&[send(1, 600), send(2, 600)].concat());
    assert!(!bench.conn.wants_read(&bench.settings));
    let cost = bench.sends()[0].1;
    bench.work(|conn, cx| conn.release(cost, cx));
    assert!(bench.conn.wants_read(&bench.settings));
    assert_eq!(bench.sends().len(), 2);
}

/// Encodes an EVENT of this type, as `wukongimjssdk` 1.4 sends it.
fn client_event(kind: &str) -> Vec<u8> {
    let mut out = Vec::new();
    let event = wk_wire::Event { id: "", kind, timestamp: 0, data: br#"{"enabled":true}"# };
    encode::event(&mut out, &event, Version::V5).unwrap();
    out
}

#[test]
fn a_client_that_gets_events_can_ask_for_edits() {
    let asked = |bench: &Bench| {
        let named = |event: &Event| if let Event::Sub(event) = event { Some(event.sub.channel_id.clone()) } else { None };
        bench.events.iter().filter_map(named).collect::<Vec<_>>()
    };
    for (version, hears) in [(4, false), (5, true)] {
        let mut bench = Bench::new(Transport::Tcp, Settings::default());
        bench.feed(&connect_as(version));
        bench.open();
        // An unknown type, and an EVENT that ends in the middle of its type.
        bench.feed(&[client_event("other"), vec![0xc0, 4, 0, 0, 0, 9]].concat());
        assert_eq!((bench.ended, asked(&bench)), (None, vec![]), "version {version}");
        bench.feed(&client_event("message_updates.enable"));
        assert_eq!(asked(&bench), if hears { vec!["#message_updates"] } else { vec![] }, "version {version}");
    }
    let mut bench = Bench::new(Transport::Tcp, Settings::default());
    bench.feed(br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#);
    bench.open();
    bench.feed(br#"{"method":"event","params":{"type":"other"}}{"method":"event","params":{"type":"message_updates.enable"}}"#);
    assert_eq!((asked(&bench), bench.out.is_empty()), (vec!["#message_updates".to_owned()], true));
}

#[test]
fn a_json_send_without_a_number_gets_one() {
    let mut bench = Bench::new(Transport::Tcp, Settings { sends_open_max: 2, ..Settings::default() });
    bench.feed(br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#);
    bench.open();
    let named = br#"{"method":"send","id":3,"params":{"channelId":"b","channelType":1,"payload":"aGk=","clientMsgNo":"mine"}}"#;
    bench.feed(&[json_send(1), named.to_vec(), json_send(2)].concat());
    bench.work(|conn, cx| conn.release(1, cx));
    let numbers: Vec<String> = bench
        .events
        .iter()
        .filter_map(|e| {
            if let Event::Send(send) = e { Some(item::Send::decode(&send.sent.body).unwrap().client_msg_no.to_owned()) } else { None }
        })
        .collect();
    let [first, second, parked] = &numbers[..] else { panic!("{numbers:?}") };
    assert_eq!(second, "mine");
    assert_ne!(first, parked);
    for made in [first, parked] {
        assert!(made.len() == 32 && made.bytes().all(|b| b.is_ascii_hexdigit()), "{made}");
    }
}

/// A client's WebSocket frame, masked with zeros.
fn ws_text(fin: bool, opcode: u8, payload: &[u8]) -> Vec<u8> {
    let len = u64::try_from(payload.len()).unwrap();
    [&[if fin { 0x80 } else { 0 } | opcode, 0xff][..], &len.to_be_bytes(), &[0; 4], payload].concat()
}

fn upgraded() -> Bench {
    let mut bench = Bench::new(Transport::Ws, Settings::default());
    bench.feed(
        b"GET / HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
          Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n",
    );
    bench.out.clear();
    bench
}

#[test]
fn a_json_message_keeps_no_more_than_a_text_may_have() {
    let mut bench = upgraded();
    bench.feed(&ws_text(false, 1, b"{"));
    let spaces = vec![b' '; 64 << 10];
    let mut fed = 1;
    while bench.ended.is_none() && fed < 4 << 20 {
        bench.feed(&ws_text(false, 0, &spaces));
        fed += spaces.len();
    }
    assert_eq!(bench.ended, Some(End::after_flush(CloseReason::Malformed)));
    assert!(fed < JSON_BYTES_MAX + 2 * spaces.len(), "{fed} bytes were kept");
    assert!(String::from_utf8_lossy(&bench.out).contains("-32600"));
}

/// Fires the timers of an idle connection until it ends, and replies to each output with `answer`. Returns each output with its time, and the time of
/// the end. Unit: s.
fn idle(mut bench: Bench, answer: &[u8]) -> (Vec<(u64, Vec<u8>)>, u64) {
    let mut said = Vec::new();
    while bench.ended.is_none() {
        bench.now_ms = bench.conn.due_ms(&bench.settings);
        bench.work(|conn, cx| conn.on_timer(true, cx).map(drop));
        if !bench.out.is_empty() {
            said.push((bench.now_ms / 1000, std::mem::take(&mut bench.out)));
            bench.feed(answer);
        }
    }
    assert_eq!(bench.ended, Some(End::at_once(CloseReason::Idle)));
    (said, bench.now_ms / 1000)
}

/// The PINGs stop proxies from closing an idle connection after a minute. The client's PONGs do not extend the gateway's own idle timeout.
#[test]
fn an_idle_websocket_is_pinged_twice_a_minute_and_closed_in_time() {
    let mut bench = upgraded();
    bench.feed(&ws_text(true, 2, &connect()));
    bench.open();
    let (said, end) = idle(bench, &ws_text(true, 10, b""));
    let ping = vec![0x89, 0];
    assert_eq!(said, [30, 60, 90, 120, 150, 180].map(|second| (second, ping.clone())));
    assert_eq!(end, 180);
    let mut bench = Bench::new(Transport::Tcp, Settings::default());
    bench.feed(&connect());
    bench.open();
    assert_eq!(idle(bench, b""), (Vec::new(), 180));
}

/// The client behaves like the keep-alive of .NET: it answers each PING, and also sends empty PONGs on its own.
#[test]
fn pongs_that_nothing_has_asked_for_keep_a_connection() {
    let mut bench = upgraded();
    bench.feed(&ws_text(true, 2, &connect()));
    bench.open();
    for _ in 0..20 {
        bench.now_ms = bench.conn.due_ms(&bench.settings);
        bench.work(|conn, cx| conn.on_timer(true, cx).map(drop));
        assert_eq!(std::mem::take(&mut bench.out), [0x89, 0]);
        bench.feed(&[ws_text(true, 10, b""), ws_text(true, 10, b"")].concat());
    }
    assert_eq!(bench.ended, None);
}

#[test]
fn who_speaks_is_not_pinged() {
    let mut bench = upgraded();
    bench.feed(&ws_text(true, 2, &connect()));
    bench.open();
    for _ in 0..10 {
        bench.now_ms += 29_000;
        bench.feed(&ws_text(true, 2, &[0x70]));
        assert_eq!(std::mem::take(&mut bench.out), [0x82, 1, 0x80]);
        bench.work(|conn, cx| conn.on_timer(true, cx).map(drop));
        assert!(bench.out.is_empty() && bench.ended.is_none());
    }
}

const JSON_CONNECT: &[u8] = br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#;

#[test]
fn nothing_is_said_before_the_answer_to_connect() {
    // An invalid text, and one that is cut off by the end of its message.
    for rest in [&b"}"[..], br#"{"method":"#] {
        let mut bench = upgraded();
        bench.feed(&ws_text(true, 1, JSON_CONNECT));
        bench.feed(&ws_text(true, 1, rest));
        assert_eq!((bench.out.len(), bench.ended), (0, Some(End::MALFORMED)));
    }
    let mut bench = Bench::new(Transport::Tcp, Settings::default());
    bench.feed(JSON_CONNECT);
    bench.feed(b"}");
    assert_eq!((bench.out.len(), bench.ended), (0, Some(End::MALFORMED)));
    // A complete text that is an invalid request gets its error answer after the CONNACK.
    let mut bench = Bench::new(Transport::Tcp, Settings::default());
    bench.feed(JSON_CONNECT);
    bench.feed(br#"{"method":"nope","id":3}"#);
    assert_eq!((bench.out.len(), bench.ended), (0, None));
    bench.open();
    assert!(String::from_utf8_lossy(&bench.out).contains("-32601"));
}

#[test]
fn a_second_connect_is_told_so() {
    // A `connect` without an id is a notification: the client is logged in, but gets no answer.
    let mut bench = Bench::new(Transport::Tcp, Settings::default());
    bench.feed(br#"{"method":"connect","params":{"uid":"ann"}}"#);
    bench.open();
    assert_eq!((bench.out.len(), bench.ended), (0, None));
    bench.feed(JSON_CONNECT);
    assert!(String::from_utf8_lossy(&bench.out).contains(r#""id":1,"error":{"code":-32600,"message":"connected already"}"#));
    assert_eq!(bench.ended, None);
}

#[test]
fn each_recv_is_acknowledged_once() {
    let mut bench = Bench::new(Transport::Tcp, Settings::default());
    bench.feed(&connect());
    bench.open();
    let ack = frame_of(&Act::Recvack, 0);
    let acks = |bench: &Bench| bench.events.iter().filter(|e| matches!(e, Event::Recvack(..))).count();
    bench.feed(&ack.repeat(1_000));
    assert_eq!(acks(&bench), 0, "nothing was received");
    bench.work(|conn, cx| {
        conn.recv(b"frame", cx);
        conn.recv(b"frame", cx);
        Ok(())
    });
    bench.feed(&ack.repeat(1_000));
    assert_eq!((acks(&bench), bench.ended), (2, None));
    assert_eq!(bench.metrics.recvacks_ignored.get(), 1_998);
    for _ in 0..=RECVS_OPEN_MAX {
        bench.work(|conn, cx| {
            conn.recv(b"", cx);
            Ok(())
        });
    }
    assert_eq!(bench.conn.recvs_open, RECVS_OPEN_MAX);
}

#[test]
fn before_connack_less_is_kept() {
    let mut bench = Bench::new(Transport::Tcp, Settings::default());
    bench.feed(&connect());
    bench.feed(&send(0, PARKED_BEFORE_LOGIN_BYTES_MAX));
    assert!(!bench.conn.wants_read(&bench.settings));
    bench.open();
    assert!(bench.conn.wants_read(&bench.settings));
    assert_eq!(bench.sends().len(), 1);
}

#[test]
fn what_a_connection_carries_is_counted_from_its_login() {
    use crate::traffic::Flow;
    let mut bench = Bench::new(Transport::Tcp, Settings { sends_open_max: 1, ..Settings::default() });
    bench.feed(&[connect(), send(0, 10)].concat());
    bench.open();
    bench.feed(&[send(1, 20), vec![0x70]].concat());
    let cost = bench.sends()[0].1;
    let mut frames = [send(0, 10).len(), send(1, 20).len()];
    let received = |frames: &[usize]| {
        let bytes = frames.iter().sum::<usize>() as u64;
        let msgs = u32::try_from(frames.len()).unwrap();
        Flow { msgs, packets: msgs + 1, msg_bytes: bytes, packet_bytes: bytes + 1 }
    };
    assert_eq!(bench.conn.traffic.received, received(&frames[..1]), "the second SEND waits");
    bench.work(|conn, cx| {
        conn.put(b"ack", cx);
        conn.release(cost, cx)?;
        conn.recv(b"message", cx);
        Ok(())
    });
    frames.sort_unstable();
    assert_eq!(bench.conn.traffic.received, received(&frames));
    // The four packets are CONNACK, PONG, SENDACK and RECV.
    assert_eq!(bench.conn.traffic.sent, Flow { msgs: 1, packets: 4, msg_bytes: 7, packet_bytes: 11 });
}

#[test]
fn a_connection_that_ends_while_its_handshake_is_put_off_is_closed_in_time() {
    let mut bench = Bench::new(Transport::Tls, Settings::default());
    bench.conn.put_off = true;
    bench.conn.end(5);
    bench.now_ms = 5;
    bench.work(|conn, cx| conn.on_timer(true, cx).map(drop));
    assert_eq!(bench.ended, Some(End::at_once(CloseReason::Peer)));
}

#[test]
fn a_stranger_holds_little_memory_and_a_client_as_much_as_a_message_needs() {
    use crate::limits::CONNECT_BYTES_MAX;
    // A CONNECT with an announced length of 1 MB, and a text that never ends.
    let binary = [&[0x10, 0xc0, 0x84, 0x3d][..], &vec![0; 500_000]].concat();
    let json = [&br#"{"method":"connect","params":{"token":""#[..], &vec![b'x'; 500_000]].concat();
    for bytes in [binary, json] {
        let mut bench = Bench::new(Transport::Tcp, Settings::default());
        for part in bytes.chunks(1000) {
            bench.feed(part);
            assert!(bench.conn.held_input() <= 2 * CONNECT_BYTES_MAX);
        }
        assert!(bench.ended.is_some_and(|end| end.reason == CloseReason::Malformed));
    }
    let half = &send(1, 900_000)[..500_000];
    let mut bench = Bench::new(Transport::Tcp, Settings::default());
    bench.feed(&connect());
    bench.feed(half);
    assert!(bench.ended.is_none() && !bench.conn.wants_read(&bench.settings), "no more is taken before the answer to CONNECT");
    bench.open();
    assert!(bench.conn.wants_read(&bench.settings) && bench.conn.held_input() >= half.len());
}
