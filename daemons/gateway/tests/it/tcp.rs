//! Tests plain TCP connections: binary frames, JSON-RPC and PROXY headers.

use std::time::{Duration, Instant};

use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::messages::{CloseReason, Event};
use wk_gateway::reactor::Command;
use wk_link::item::{self, Body};
use wk_types::Reason;
use wk_wire::detect::ProxyMode;

use crate::client::{Client, UPGRADE_REQUEST, connect_frame, connect_frame_with_version, send_frame, ws_frame};
use crate::harness::{Harness, settings};

test_with_both_drivers! {
    login_send_receive_ping_and_disconnect,
    frames_can_arrive_byte_by_byte,
    frames_after_connect_wait_for_connack,
    large_frames_arrive_intact,
    malformed_frames_close_the_connection,
    invalid_uid_is_refused_and_refusal_is_flushed,
    half_closed_client_still_gets_pending_output,
    kick_ends_the_session_at_once_and_the_socket_after_the_delay,
    kick_during_the_login_or_without_delay_is_reported_once,
    json_rpc_over_tcp,
    sub_gets_a_suback,
    proxy_header_of_trusted_peer_sets_client_address,
    both_proxy_versions_work_on_both_ports_unless_switched_off,
}

const DISCONNECT: &[u8] = b"\x90\x03\x0c\x00\x00";

fn logged_in(harness: &Harness, uid: &str) -> (Client, wk_gateway::messages::Login) {
    let mut client = Client::connect(harness.tcp_addr);
    client.send(&connect_frame(uid));
    let login = harness.next_login();
    assert_eq!(login.connect.uid, uid);
    harness.accept_login(&login);
    assert_eq!(client.read_frame()[0] >> 4, 2);
    (client, login)
}

fn login_send_receive_ping_and_disconnect(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let (mut client, login) = logged_in(&harness, "ann");
    client.send(&[0x70]);
    assert_eq!(client.read_frame(), [0x80]);
    client.send(&send_frame(9, b"hello"));
    let send = harness.next_send();
    let item = item::Send::decode(&send.pending.body).unwrap();
    assert_eq!((item.uid, item.channel_id, item.client_seq, item.payload), ("ann", "ben", 9, &b"hello"[..]));
    assert_eq!((item.conn, item.message_id), (login.location.conn, send.message_id));
    harness.write_sendack(&send);
    assert_eq!(client.read_frame()[0] >> 4, 4);
    harness.write(login.location, &b"\x50\x03abc"[..]);
    assert_eq!(client.read_frame(), b"\x50\x03abc");
    client.send(&[0x60, 12, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 6]);
    let ack = harness.wait_for_event(|event| match event {
        Event::Recvack(_, receipt) => Some(*receipt),
        _ => None,
    });
    assert_eq!((ack.message_id, ack.message_seq, ack.conn), (5, 6, login.location.conn));
    client.send(&[0x90, 3, 0, 0, 0]);
    assert!(client.read_to_clean_eof().is_empty());
    assert_eq!(harness.next_close_reason(), CloseReason::ClientClosed);
    harness.stop();
}

fn frames_can_arrive_byte_by_byte(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let mut client = Client::connect(harness.tcp_addr);
    for byte in connect_frame("ann") {
        client.send(&[byte]);
    }
    let login = harness.next_login();
    harness.accept_login(&login);
    client.read_frame();
    for byte in [send_frame(1, &[b'x'; 300]), vec![0x70], send_frame(2, b"")].concat() {
        client.send(&[byte]);
    }
    assert_eq!(client.read_frame(), [0x80]);
    assert_eq!([harness.next_send().pending.client_seq, harness.next_send().pending.client_seq], [1, 2]);
    harness.stop();
}

fn frames_after_connect_wait_for_connack(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let mut client = Client::connect(harness.tcp_addr);
    client.send(&[connect_frame("ann"), vec![0x70], send_frame(1, b"x")].concat());
    let login = harness.next_login();
    client.send(&send_frame(2, b"y"));
    assert!(harness.has_no_event(|e| matches!(e, Event::Send(_))));
    harness.accept_login(&login);
    assert_eq!(client.read_frame()[0] >> 4, 2);
    assert_eq!(client.read_frame(), [0x80]);
    assert_eq!([harness.next_send().pending.client_seq, harness.next_send().pending.client_seq], [1, 2]);
    harness.stop();
}

fn large_frames_arrive_intact(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let (mut client, login) = logged_in(&harness, "ann");
    let payload: Vec<u8> = (0..1_000_000).map(|n| u8::try_from(n % 251).unwrap()).collect();
    client.send(&send_frame(1, &payload));
    let send = harness.next_send();
    assert_eq!(item::Send::decode(&send.pending.body).unwrap().payload, payload);
    let mut frame = vec![0x50, 0xc0, 0x84, 0x3d];
    frame.extend_from_slice(&payload);
    harness.write(login.location, frame.clone());
    assert_eq!(client.read_frame(), frame);
    harness.stop();
}

fn malformed_frames_close_the_connection(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let cases: [&[u8]; 4] = [&[0x00], &[0xd0, 0x01, 0x00], &[0x30, 0x81, 0x80, 0x40], &[0x60, 0x01, 0x00]];
    for bytes in cases {
        let (mut client, _) = logged_in(&harness, "ann");
        client.send(bytes);
        assert!(client.read_to_end().is_empty());
        assert_eq!(harness.next_close_reason(), CloseReason::Malformed, "{bytes:?}");
    }
    // Before the login, clients are disconnected without a response.
    for bytes in [&[0x70][..], &[0x30, 0x00], b"GET / HTTP/1.1\r\n", &[0x10, 0x81, 0x80, 0x40], &[0x10, 0x01, 0x05]] {
        let mut client = Client::connect(harness.tcp_addr);
        client.send(bytes);
        assert!(client.read_to_end().is_empty(), "{bytes:?}");
    }
    assert!(harness.has_no_event(|e| matches!(e, Event::Closed(..))));
    harness.wait_until(|| harness.metrics.closed.at(CloseReason::Malformed.index()).get() == 9);
    harness.stop();
}

fn invalid_uid_is_refused_and_refusal_is_flushed(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let mut client = Client::connect(harness.tcp_addr);
    client.send(&connect_frame_with_version("a@b", 3));
    let connack = client.read_frame();
    assert_eq!((connack[0], connack[10]), (0x20, Reason::AUTH_FAIL.0));
    assert!(client.read_to_clean_eof().is_empty());

    // Unread input must not turn the close into a reset, which would lose the response.
    let mut client = Client::connect(harness.tcp_addr);
    client.send(&connect_frame("ann"));
    let login = harness.next_login();
    client.send(&send_frame(1, &[0; 20_000]));
    harness.write_connack(&login, Reason::BAN);
    assert_eq!(client.read_frame()[0], 0x21);
    assert!(client.read_to_clean_eof().is_empty());
    client.shutdown_write();
    assert_eq!(harness.next_close_reason(), CloseReason::Refused);
    harness.stop();
}

fn half_closed_client_still_gets_pending_output(driver: Reactor) {
    let harness = Harness::start(Settings { linger_ms: 60_000, ..settings(driver) });
    // The gateway itself refuses this login. It may read the end of the stream in the same round as the CONNECT, or
    // later.
    let mut client = Client::connect(harness.tcp_addr);
    client.send(&connect_frame_with_version("a@b", 3));
    client.shutdown_write();
    assert_eq!(client.read_frame()[0], 0x20);
    assert!(client.read_to_clean_eof().is_empty());
    // A `disconnect` request is answered.
    let mut client = Client::connect(harness.tcp_addr);
    client.send(br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#);
    harness.accept_login(&harness.next_login());
    client.read_json();
    client.send(br#"{"method":"disconnect","id":"d","params":{}}"#);
    client.shutdown_write();
    assert_eq!(client.read_json()["id"], "d");
    assert!(client.read_to_clean_eof().is_empty());
    assert_eq!(harness.next_close_reason(), CloseReason::ClientClosed);
    // Output that was already being sent arrives completely.
    let (mut client, login) = logged_in(&harness, "ann");
    harness.write(login.location, vec![0x50; 7 << 20]);
    client.read_bytes(1);
    client.shutdown_write();
    assert_eq!(client.read_to_clean_eof().len(), (7 << 20) - 1);
    assert_eq!(harness.next_close_reason(), CloseReason::PeerClosed);
    // The server must not wait for clients that have already closed their side. Otherwise this call would take a
    // minute.
    harness.stop();
}

fn kick_ends_the_session_at_once_and_the_socket_after_the_delay(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let (mut client, login) = logged_in(&harness, "ann");
    let (mut other, other_login) = logged_in(&harness, "ben");
    let start = Instant::now();
    harness.post(login.location, Command::Kick(login.location, DISCONNECT.into(), 600_000));
    harness.post(other_login.location, Command::Kick(other_login.location, DISCONNECT.into(), 300));
    harness.write(other_login.location, &b"\x50\x00"[..]);
    assert_eq!(other.read_to_clean_eof(), DISCONNECT);
    assert!(start.elapsed() >= Duration::from_millis(250), "{:?}", start.elapsed());

    assert_eq!(client.read_frame(), DISCONNECT);
    for _ in 0..2 {
        assert_eq!(harness.next_close_reason(), CloseReason::Kicked);
    }
    assert_eq!(harness.shared.client_count(), 0);
    client.send(&[&send_frame(1, b"x")[..], &[0x70], DISCONNECT].concat());
    assert!(client.read_to_clean_eof().is_empty());
    assert_eq!(harness.metrics.sends_ignored.get(), 1);
    assert!(harness.has_no_event(|e| matches!(e, Event::Send(_) | Event::Closed(..))));
    harness.stop();
}

fn kick_during_the_login_or_without_delay_is_reported_once(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    for after_ms in [0, 1] {
        let mut client = Client::connect(harness.tcp_addr);
        client.send(&[connect_frame("ann"), send_frame(1, b"x")].concat());
        let login = harness.next_login();
        harness.post(login.location, Command::Kick(login.location, DISCONNECT.into(), after_ms));
        harness.accept_login(&login);
        assert_eq!(client.read_to_clean_eof(), DISCONNECT);
        assert_eq!(harness.next_close_reason(), CloseReason::Kicked);
    }
    harness.wait_until(|| harness.metrics.conns.get() == 0);
    assert!(harness.has_no_event(|e| matches!(e, Event::Send(_) | Event::Closed(..))));
    assert_eq!(harness.shared.client_count(), 0);
    assert_eq!(harness.shared.pre_login_conns(), 2, "only the hub counts down after a CONNECT");
    harness.stop();
}

fn json_rpc_over_tcp(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let mut client = Client::connect(harness.tcp_addr);
    client.send(
        b"  \r\n{\"method\":\"connect\",\"id\":\"1\",\"params\":{\"uid\":\"ann\"}}{\"method\":\"ping\",\"id\":2}",
    );
    let login = harness.next_login();
    assert!(login.protocol.is_json());
    harness.accept_login(&login);
    assert_eq!(client.read_json()["result"]["reasonCode"], 1);
    assert_eq!(client.read_json()["id"], 2);
    client.send(br#"{"method":"send","id":"s","params":{"channelId":"ben","channelType":1,"payload":"aGk="}}"#);
    let send = harness.next_send();
    assert_eq!(item::Send::decode(&send.pending.body).unwrap().payload, b"hi");
    harness.write_sendack(&send);
    assert_eq!(client.read_json()["result"]["messageSeq"], 1);
    client.send(br#"{"method":"nope","id":3}"#);
    assert_eq!(client.read_json()["error"]["code"], -32601);
    harness.write(login.location, &br#"{"method":"recv","params":{}}"#[..]);
    assert_eq!(client.read_json()["method"], "recv");
    client.send(br#"{"method":"recvack","params":{"messageId":"7","messageSeq":1}}"#);
    harness.wait_for_event(|e| matches!(e, Event::Recvack(..)).then_some(()));
    client.send(b"}");
    assert_eq!(client.read_json()["error"]["code"], -32700);
    assert!(client.read_to_clean_eof().is_empty());
    assert_eq!(harness.next_close_reason(), CloseReason::Malformed);

    let mut client = Client::connect(harness.tcp_addr);
    client.send(br#"{"method":"ping","id":1}"#);
    assert_eq!(client.read_json()["error"]["code"], -32600);
    assert!(client.read_to_clean_eof().is_empty());
    harness.stop();
}

fn sub_gets_a_suback(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let (mut client, _) = logged_in(&harness, "ann");
    let sub = |kind: u8| [0xa0, 10, 0, 0, 0, 0, 1, b'c', kind, 0, 0, 0];
    let suback = |kind: u8, reason: u8| [0xb0, 8, 0, 0, 0, 1, b'c', kind, 0, reason];
    client.send(&sub(2));
    assert_eq!(client.read_frame(), suback(2, 23), "groups have members");
    // A SUB of a data channel goes to the hub, which answers it after the push worker has received it.
    client.send(&sub(7));
    let (location, channel) = harness.wait_for_event(|event| match event {
        Event::Sub(event) => Some((event.location, event.sub.channel_id.clone())),
        _ => None,
    });
    assert_eq!(channel, "c");
    harness.post(location, Command::Suback(location, suback(7, 1).to_vec().into()));
    assert_eq!(client.read_frame(), suback(7, 1));
    harness.stop();
}

fn proxy_header_of_trusted_peer_sets_client_address(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    for split_at in [1, 10, 44] {
        let mut client = Client::connect(harness.tcp_addr);
        let bytes = [b"PROXY TCP4 203.0.113.7 10.0.0.1 51234 5100\r\n".to_vec(), connect_frame("ann")].concat();
        client.send(&bytes[..split_at]);
        client.send(&bytes[split_at..]);
        assert_eq!(harness.next_login().peer, "203.0.113.7:51234");
    }
    let mut plain = Client::connect(harness.tcp_addr);
    plain.send(&connect_frame("ann"));
    assert!(harness.next_login().peer.starts_with("127.0.0.1:"));
    harness.stop();
}

fn both_proxy_versions_work_on_both_ports_unless_switched_off(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let v2 =
        [&b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c"[..], &[203, 0, 113, 7, 10, 0, 0, 1], &51234_u16.to_be_bytes(), &[0, 0]]
            .concat();
    for header in [b"PROXY TCP4 203.0.113.7 10.0.0.1 51234 5100\r\n".to_vec(), v2] {
        let mut client = Client::connect(harness.tcp_addr);
        client.send(&[header.clone(), connect_frame("ann")].concat());
        assert_eq!(harness.next_login().peer, "203.0.113.7:51234");
        let mut client = Client::connect(harness.ws_addr);
        client.send(&[header, UPGRADE_REQUEST.to_vec(), ws_frame(true, 2, &connect_frame("ann"))].concat());
        assert_eq!(harness.next_login().peer, "203.0.113.7:51234");
    }
    // Bytes that only begin like a PROXY header are not one.
    let mut client = Client::connect(harness.tcp_addr);
    client.send(b"\r\n\r\n");
    client.send(br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#);
    assert!(harness.next_login().peer.starts_with("127.0.0.1:"));
    harness.stop();
    let harness = Harness::start(Settings { proxy_mode: ProxyMode::Off, ..settings(driver) });
    let mut client = Client::connect(harness.tcp_addr);
    client.send(b"PROXY TCP4 203.0.113.7 10.0.0.1 51234 5100\r\n");
    assert!(client.read_to_end().is_empty(), "switched off");
    harness.stop();
}
