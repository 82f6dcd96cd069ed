//! Tests plain TCP connections: binary frames, JSON-RPC and PROXY headers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::exchange::{CloseReason, Command, Event};
use wk_link::item::{self, Body};
use wk_types::Reason;
use wk_wire::detect::ProxyMode;

use crate::client::{Client, UPGRADE, connect_frame, connect_version, send_frame, ws_frame};
use crate::rig::{Rig, settings};

on_both! {
    login_send_receive_ping_and_goodbye,
    frames_may_come_byte_by_byte,
    what_follows_connect_waits_for_connack,
    large_frames_arrive_whole,
    malformed_frames_close,
    an_illegal_uid_is_refused_here_and_a_refusal_is_flushed_before_the_close,
    a_client_that_finishes_first_still_gets_what_was_written,
    kicked_connections_are_closed_after_the_delay_and_send_no_more,
    of_two_kicks_the_first_is_said_and_the_earlier_end_holds,
    json_rpc_over_tcp,
    subscriptions_are_answered,
    proxy_headers_of_trusted_peers_name_the_client,
    without_a_list_everybody_may_send_a_proxy_header,
}

fn logged_in(rig: &Rig, uid: &str) -> (Client, wk_gateway::exchange::Login) {
    let mut client = Client::connect(rig.tcp);
    client.send(&connect_frame(uid));
    let login = rig.login();
    assert_eq!(login.connect.uid, uid);
    rig.accept(&login);
    assert_eq!(client.frame()[0] >> 4, 2);
    (client, login)
}

fn login_send_receive_ping_and_goodbye(on: Reactor) {
    let rig = Rig::start(settings(on));
    let (mut client, login) = logged_in(&rig, "ann");
    client.send(&[0x70]);
    assert_eq!(client.frame(), [0x80]);
    client.send(&send_frame(9, b"hello"));
    let send = rig.send();
    let item = item::Send::decode(&send.sent.body).unwrap();
    assert_eq!((item.uid, item.channel_id, item.client_seq, item.payload), ("ann", "ben", 9, &b"hello"[..]));
    assert_eq!((item.conn, item.message_id), (login.at.conn, send.message_id));
    rig.sendack(&send);
    assert_eq!(client.frame()[0] >> 4, 4);
    rig.write(login.at, &b"\x50\x03abc"[..]);
    assert_eq!(client.frame(), b"\x50\x03abc");
    client.send(&[0x60, 12, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 6]);
    let ack = rig.wait(|event| match event {
        Event::Recvack(_, receipt) => Some(*receipt),
        _ => None,
    });
    assert_eq!((ack.message_id, ack.message_seq, ack.conn), (5, 6, login.at.conn));
    client.send(&[0x90, 3, 0, 0, 0]);
    assert!(client.clean_rest().is_empty());
    assert_eq!(rig.closed_reason(), CloseReason::ClientClosed);
    rig.stop();
}

fn frames_may_come_byte_by_byte(on: Reactor) {
    let rig = Rig::start(settings(on));
    let mut client = Client::connect(rig.tcp);
    for byte in connect_frame("ann") {
        client.send(&[byte]);
    }
    let login = rig.login();
    rig.accept(&login);
    client.frame();
    for byte in [send_frame(1, &[b'x'; 300]), vec![0x70], send_frame(2, b"")].concat() {
        client.send(&[byte]);
    }
    assert_eq!(client.frame(), [0x80]);
    assert_eq!([rig.send().sent.client_seq, rig.send().sent.client_seq], [1, 2]);
    rig.stop();
}

fn what_follows_connect_waits_for_connack(on: Reactor) {
    let rig = Rig::start(settings(on));
    let mut client = Client::connect(rig.tcp);
    client.send(&[connect_frame("ann"), vec![0x70], send_frame(1, b"x")].concat());
    let login = rig.login();
    client.send(&send_frame(2, b"y"));
    assert!(rig.none(|e| matches!(e, Event::Send(_))));
    rig.accept(&login);
    assert_eq!(client.frame()[0] >> 4, 2);
    assert_eq!(client.frame(), [0x80]);
    assert_eq!([rig.send().sent.client_seq, rig.send().sent.client_seq], [1, 2]);
    rig.stop();
}

fn large_frames_arrive_whole(on: Reactor) {
    let rig = Rig::start(settings(on));
    let (mut client, login) = logged_in(&rig, "ann");
    let payload: Vec<u8> = (0..1_000_000).map(|n| u8::try_from(n % 251).unwrap()).collect();
    client.send(&send_frame(1, &payload));
    let send = rig.send();
    assert_eq!(item::Send::decode(&send.sent.body).unwrap().payload, payload);
    let mut frame = vec![0x50, 0xc0, 0x84, 0x3d];
    frame.extend_from_slice(&payload);
    rig.write(login.at, frame.clone());
    assert_eq!(client.frame(), frame);
    rig.stop();
}

fn malformed_frames_close(on: Reactor) {
    let rig = Rig::start(settings(on));
    let cases: [&[u8]; 4] = [&[0x00], &[0xd0, 0x01, 0x00], &[0x30, 0x81, 0x80, 0x40], &[0x60, 0x01, 0x00]];
    for bytes in cases {
        let (mut client, _) = logged_in(&rig, "ann");
        client.send(bytes);
        assert!(client.rest().is_empty());
        assert_eq!(rig.closed_reason(), CloseReason::Malformed, "{bytes:?}");
    }
    // Before the login, clients are disconnected without an answer.
    for bytes in [&[0x70][..], &[0x30, 0x00], b"GET / HTTP/1.1\r\n", &[0x10, 0x81, 0x80, 0x40], &[0x10, 0x01, 0x05]] {
        let mut client = Client::connect(rig.tcp);
        client.send(bytes);
        assert!(client.rest().is_empty(), "{bytes:?}");
    }
    assert!(rig.none(|e| matches!(e, Event::Closed(..))));
    rig.until(|| rig.metrics.closed.at(CloseReason::Malformed.index()).get() == 9);
    rig.stop();
}

fn an_illegal_uid_is_refused_here_and_a_refusal_is_flushed_before_the_close(on: Reactor) {
    let rig = Rig::start(settings(on));
    let mut client = Client::connect(rig.tcp);
    client.send(&connect_version("a@b", 3));
    let connack = client.frame();
    assert_eq!((connack[0], connack[10]), (0x20, Reason::AUTH_FAIL.0));
    assert!(client.clean_rest().is_empty());

    // Unread input must not turn the close into a reset, which would lose the answer.
    let mut client = Client::connect(rig.tcp);
    client.send(&connect_frame("ann"));
    let login = rig.login();
    client.send(&send_frame(1, &[0; 20_000]));
    rig.connack(&login, Reason::BAN);
    assert_eq!(client.frame()[0], 0x21);
    assert!(client.clean_rest().is_empty());
    client.finish();
    assert_eq!(rig.closed_reason(), CloseReason::Refused);
    rig.stop();
}

fn a_client_that_finishes_first_still_gets_what_was_written(on: Reactor) {
    let rig = Rig::start(Settings { linger_ms: 60_000, ..settings(on) });
    // The gateway itself refuses this login. It may read the end of the stream in the same round as the CONNECT, or later.
    let mut client = Client::connect(rig.tcp);
    client.send(&connect_version("a@b", 3));
    client.finish();
    assert_eq!(client.frame()[0], 0x20);
    assert!(client.clean_rest().is_empty());
    // A `disconnect` request is answered.
    let mut client = Client::connect(rig.tcp);
    client.send(br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#);
    rig.accept(&rig.login());
    client.json();
    client.send(br#"{"method":"disconnect","id":"d","params":{}}"#);
    client.finish();
    assert_eq!(client.json()["id"], "d");
    assert!(client.clean_rest().is_empty());
    assert_eq!(rig.closed_reason(), CloseReason::ClientClosed);
    // Output that was already being sent arrives completely.
    let (mut client, login) = logged_in(&rig, "ann");
    rig.write(login.at, vec![0x50; 7 << 20]);
    client.bytes(1);
    client.finish();
    assert_eq!(client.clean_rest().len(), (7 << 20) - 1);
    assert_eq!(rig.closed_reason(), CloseReason::Peer);
    // The server must not wait for clients that have already closed their side. Otherwise this call would take a minute.
    rig.stop();
}

fn kicked_connections_are_closed_after_the_delay_and_send_no_more(on: Reactor) {
    let rig = Rig::start(settings(on));
    let (mut client, login) = logged_in(&rig, "ann");
    rig.post(login.at, Command::Kick(login.at, (&b"\x90\x03\x0c\x00\x00"[..]).into(), 2_000));
    assert_eq!(client.frame(), b"\x90\x03\x0c\x00\x00");
    client.send(&[send_frame(1, b"x"), vec![0x70]].concat());
    assert_eq!(client.frame(), [0x80]);
    assert!(rig.none(|e| matches!(e, Event::Send(_))));
    assert!(client.clean_rest().is_empty());
    assert_eq!(rig.closed_reason(), CloseReason::Kicked);
    assert_eq!(rig.metrics.sends_ignored.get(), 1);
    rig.stop();
}

fn of_two_kicks_the_first_is_said_and_the_earlier_end_holds(on: Reactor) {
    let rig = Rig::start(settings(on));
    let (mut client, login) = logged_in(&rig, "ann");
    let start = Instant::now();
    for (frame, after_ms) in [(&b"\x90\x03\x0c\x00\x00"[..], 300), (b"\x90\x03\x0d\x00\x00", 60_000)] {
        rig.post(login.at, Command::Kick(login.at, frame.into(), after_ms));
    }
    assert_eq!(client.clean_rest(), b"\x90\x03\x0c\x00\x00");
    assert!(start.elapsed() >= Duration::from_millis(250), "{:?}", start.elapsed());
    assert_eq!(rig.closed_reason(), CloseReason::Kicked);
    let (mut client, login) = logged_in(&rig, "ann");
    for after_ms in [60_000, 300] {
        rig.post(login.at, Command::Kick(login.at, (&b"\x90\x03\x0c\x00\x00"[..]).into(), after_ms));
    }
    assert_eq!(client.clean_rest(), b"\x90\x03\x0c\x00\x00");
    assert_eq!(rig.closed_reason(), CloseReason::Kicked);
    rig.stop();
}

fn json_rpc_over_tcp(on: Reactor) {
    let rig = Rig::start(settings(on));
    let mut client = Client::connect(rig.tcp);
    client.send(b"  \r\n{\"method\":\"connect\",\"id\":\"1\",\"params\":{\"uid\":\"ann\"}}{\"method\":\"ping\",\"id\":2}");
    let login = rig.login();
    assert!(login.json);
    rig.accept(&login);
    assert_eq!(client.json()["result"]["reasonCode"], 1);
    assert_eq!(client.json()["id"], 2);
    client.send(br#"{"method":"send","id":"s","params":{"channelId":"ben","channelType":1,"payload":"aGk="}}"#);
    let send = rig.send();
    assert_eq!(item::Send::decode(&send.sent.body).unwrap().payload, b"hi");
    rig.sendack(&send);
    assert_eq!(client.json()["result"]["messageSeq"], 1);
    client.send(br#"{"method":"nope","id":3}"#);
    assert_eq!(client.json()["error"]["code"], -32601);
    rig.write(login.at, &br#"{"method":"recv","params":{}}"#[..]);
    assert_eq!(client.json()["method"], "recv");
    client.send(br#"{"method":"recvack","params":{"messageId":"7","messageSeq":1}}"#);
    rig.wait(|e| matches!(e, Event::Recvack(..)).then_some(()));
    client.send(b"}");
    assert_eq!(client.json()["error"]["code"], -32700);
    assert!(client.clean_rest().is_empty());
    assert_eq!(rig.closed_reason(), CloseReason::Malformed);

    let mut client = Client::connect(rig.tcp);
    client.send(br#"{"method":"ping","id":1}"#);
    assert_eq!(client.json()["error"]["code"], -32600);
    assert!(client.clean_rest().is_empty());
    rig.stop();
}

fn subscriptions_are_answered(on: Reactor) {
    let rig = Rig::start(settings(on));
    let (mut client, _) = logged_in(&rig, "ann");
    let sub = |kind: u8| [0xa0, 10, 0, 0, 0, 0, 1, b'c', kind, 0, 0, 0];
    let suback = |kind: u8, reason: u8| [0xb0, 8, 0, 0, 0, 1, b'c', kind, 0, reason];
    client.send(&sub(2));
    assert_eq!(client.frame(), suback(2, 23), "groups have members");
    // A SUB of a data channel goes to the hub, which answers it after the push worker has received it.
    client.send(&sub(7));
    let (at, channel) = rig.wait(|event| match event {
        Event::Sub(event) => Some((event.at, event.sub.channel_id.clone())),
        _ => None,
    });
    assert_eq!(channel, "c");
    rig.post(at, Command::Suback(at, suback(7, 1).to_vec().into()));
    assert_eq!(client.frame(), suback(7, 1));
    rig.stop();
}

fn proxy_headers_of_trusted_peers_name_the_client(on: Reactor) {
    let trusted = Settings { trusted: Arc::from(["127.0.0.0/8".parse().unwrap()]), ..settings(on) };
    let rig = Rig::start(trusted);
    for cut in [1, 10, 44] {
        let mut client = Client::connect(rig.tcp);
        let bytes = [b"PROXY TCP4 203.0.113.7 10.0.0.1 51234 5100\r\n".to_vec(), connect_frame("ann")].concat();
        client.send(&bytes[..cut]);
        client.send(&bytes[cut..]);
        assert_eq!(rig.login().peer, "203.0.113.7:51234");
    }
    let mut plain = Client::connect(rig.tcp);
    plain.send(&connect_frame("ann"));
    assert!(rig.login().peer.starts_with("127.0.0.1:"));
    rig.stop();

    let elsewhere = Settings { trusted: Arc::from(["203.0.113.0/24".parse().unwrap()]), ..settings(on) };
    let rig = Rig::start(elsewhere);
    let mut client = Client::connect(rig.tcp);
    client.send(b"PROXY TCP4 203.0.113.7 10.0.0.1 51234 5100\r\n");
    assert!(client.rest().is_empty(), "strangers may not say who they are");
    rig.stop();
}

fn without_a_list_everybody_may_send_a_proxy_header(on: Reactor) {
    let rig = Rig::start(settings(on));
    let v2 = [&b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c"[..], &[203, 0, 113, 7, 10, 0, 0, 1], &51234_u16.to_be_bytes(), &[0, 0]].concat();
    for header in [b"PROXY TCP4 203.0.113.7 10.0.0.1 51234 5100\r\n".to_vec(), v2] {
        let mut client = Client::connect(rig.tcp);
        client.send(&[header.clone(), connect_frame("ann")].concat());
        assert_eq!(rig.login().peer, "203.0.113.7:51234");
        let mut client = Client::connect(rig.ws);
        client.send(&[header, UPGRADE.to_vec(), ws_frame(true, 2, &connect_frame("ann"))].concat());
        assert_eq!(rig.login().peer, "203.0.113.7:51234");
    }
    // Bytes that only begin like a PROXY header are not one.
    let mut client = Client::connect(rig.tcp);
    client.send(b"\r\n\r\n");
    client.send(br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#);
    assert!(rig.login().peer.starts_with("127.0.0.1:"));
    rig.stop();
    let rig = Rig::start(Settings { proxy: ProxyMode::Off, ..settings(on) });
    let mut client = Client::connect(rig.tcp);
    client.send(b"PROXY TCP4 203.0.113.7 10.0.0.1 51234 5100\r\n");
    assert!(client.rest().is_empty(), "switched off");
    rig.stop();
}
