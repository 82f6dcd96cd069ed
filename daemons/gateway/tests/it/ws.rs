//! Tests WebSocket connections.

use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::exchange::{CloseReason, Command, Event, Login};

use crate::client::{Client, UPGRADE, connect_frame, send_frame, ws_frame};
use crate::rig::{Rig, settings};

on_both! {
    one_frame_per_message_out_and_any_cut_in,
    plain_http_is_told_to_upgrade,
    every_end_is_said,
    json_texts_end_with_their_message,
    a_silent_client_is_pinged_and_its_answers_keep_no_idle_connection,
}

fn upgraded(rig: &Rig) -> Client {
    let mut client = Client::connect(rig.ws);
    client.send(UPGRADE);
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.extend(client.bytes(1));
    }
    assert!(head.starts_with(b"HTTP/1.1 101 "));
    client
}

fn logged_in(rig: &Rig) -> (Client, Login) {
    let mut client = upgraded(rig);
    client.send(&ws_frame(true, 2, &connect_frame("ann")));
    let login = rig.login();
    rig.accept(&login);
    let (opcode, frame) = client.ws();
    assert_eq!((opcode, frame[0] >> 4), (2, 2));
    (client, login)
}

fn one_frame_per_message_out_and_any_cut_in(on: Reactor) {
    let rig = Rig::start(settings(on));
    let (mut client, login) = logged_in(&rig);
    // Send several protocol frames in one message, one frame split over two messages (the second with the text opcode), and a fragmented message with
    // a PING between its fragments.
    let two = send_frame(3, b"split");
    let stream = [
        ws_frame(true, 2, &[send_frame(1, b"a"), send_frame(2, b"b")].concat()),
        ws_frame(true, 2, &two[..5]),
        ws_frame(true, 1, &two[5..]),
        ws_frame(false, 2, &send_frame(4, b"frag")[..3]),
        ws_frame(true, 9, b"hey"),
        ws_frame(true, 0, &send_frame(4, b"frag")[3..]),
        ws_frame(true, 2, &[0x70]),
    ]
    .concat();
    for byte in &stream {
        client.send(&[*byte]);
    }
    assert_eq!(client.ws(), (10, b"hey".to_vec()));
    assert_eq!(client.ws(), (2, vec![0x80]));
    let sends: Vec<_> = (0..4).map(|_| rig.send()).collect();
    assert_eq!(sends.iter().map(|s| s.sent.client_seq).collect::<Vec<_>>(), [1, 2, 3, 4]);
    for send in &sends {
        rig.sendack(send);
    }
    rig.write(login.at, vec![0x50; 300]);
    for _ in 0..4 {
        let (opcode, frame) = client.ws();
        assert_eq!((opcode, frame[0], frame.len()), (2, 0x40, 19));
    }
    assert_eq!(client.ws(), (2, vec![0x50; 300]));
    client.send(&ws_frame(true, 8, &[0x03, 0xe8]));
    assert_eq!(client.ws(), (8, vec![0x03, 0xe8]));
    assert!(client.clean_rest().is_empty());
    assert_eq!(rig.closed_reason(), CloseReason::ClientClosed);
    rig.stop();
}

fn plain_http_is_told_to_upgrade(on: Reactor) {
    let rig = Rig::start(settings(on));
    for (request, status) in [(&b"GET / HTTP/1.1\r\nHost: h\r\n\r\n"[..], "426"), (b"nonsense\r\n\r\n", "400")] {
        let mut client = Client::connect(rig.ws);
        client.send(request);
        let answer = String::from_utf8(client.clean_rest()).unwrap();
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{answer}");
    }
    assert!(rig.none(|e| matches!(e, Event::Login(_))));
    rig.stop();
}

/// Checks how the server ends a connection: a CLOSE with this status, then a clean end of the stream.
fn sees_close(client: &mut Client, status: u16) {
    assert_eq!(client.ws(), (8, status.to_be_bytes().to_vec()));
    assert!(client.clean_rest().is_empty());
}

fn every_end_is_said(on: Reactor) {
    let rig = Rig::start(settings(on));
    // An unmasked frame closes the connection, but earlier output is still sent.
    let (mut client, _) = logged_in(&rig);
    client.send(&[ws_frame(true, 9, b"hey"), vec![0x82, 0x01, 0x70]].concat());
    assert_eq!(client.ws(), (10, b"hey".to_vec()));
    sees_close(&mut client, 1000);
    assert_eq!(rig.closed_reason(), CloseReason::Malformed);
    let (mut client, login) = logged_in(&rig);
    rig.post(login.at, Command::Close(login.at, CloseReason::Refused));
    sees_close(&mut client, 1000);
    assert_eq!(rig.closed_reason(), CloseReason::Refused);
    let (mut client, _) = logged_in(&rig);
    rig.reactors.drain();
    sees_close(&mut client, 1001);
    assert_eq!(rig.closed_reason(), CloseReason::Stopping);
    rig.wait(|e| matches!(e, Event::Drained(_)).then_some(()));
    rig.reactors.join();
    // An idle client is closed, both after and before its login.
    let rig = Rig::start(Settings { first_bytes_ms: 5_000, idle_ms: 1_000, ..settings(on) });
    let (mut client, _) = logged_in(&rig);
    sees_close(&mut client, 1000);
    assert_eq!(rig.closed_reason(), CloseReason::Idle);
    let mut client = upgraded(&rig);
    sees_close(&mut client, 1000);
    rig.stop();
}

fn json_texts_end_with_their_message(on: Reactor) {
    let rig = Rig::start(settings(on));
    let mut client = upgraded(&rig);
    let connect = br#"{"method":"connect","id":7,"params":{"uid":"ann"}}"#;
    client.send(&[ws_frame(false, 1, &connect[..10]), ws_frame(true, 0, &connect[10..])].concat());
    let login = rig.login();
    rig.accept(&login);
    let (opcode, text) = client.ws();
    assert_eq!(opcode, 1);
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&text).unwrap()["id"], 7);
    // An incomplete JSON text gets an error answer, but the connection stays open.
    client.send(&ws_frame(true, 1, br#"{"method":"ping","#));
    let answer = serde_json::from_slice::<serde_json::Value>(&client.ws().1).unwrap();
    assert_eq!(answer["error"]["code"], -32700);
    client.send(&ws_frame(true, 1, br#"{"method":"ping","id":"p"} {"method":"ping","id":"q"}"#));
    for id in ["p", "q"] {
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&client.ws().1).unwrap()["id"], id);
    }
    client.send(&ws_frame(true, 1, br#"{"method":"disconnect","id":"d","params":{}}"#));
    assert_eq!(client.ws().0, 1);
    assert_eq!(client.ws(), (8, vec![0x03, 0xe8]));
    assert!(client.clean_rest().is_empty());
    rig.stop();
}

fn a_silent_client_is_pinged_and_its_answers_keep_no_idle_connection(on: Reactor) {
    // The long `linger_ms` keeps the socket open for the client's last PONG.
    let limits = Settings { first_bytes_ms: 5_000, ping_after_ms: 150, idle_ms: 7_000, linger_ms: 600_000, ..settings(on) };
    let rig = Rig::start(limits);
    let (start, mut pings) = (std::time::Instant::now(), 0);
    let (mut client, _) = logged_in(&rig);
    loop {
        match client.ws() {
            (9, payload) => {
                assert!(payload.is_empty());
                client.send(&ws_frame(true, 10, b""));
                pings += 1;
            }
            (opcode, status) => break assert_eq!((opcode, status), (8, vec![0x03, 0xe8])),
        }
    }
    assert!(start.elapsed() >= std::time::Duration::from_millis(6_900), "{:?}", start.elapsed());
    assert!(pings > 1 && pings == rig.metrics.ws_pings.get(), "{pings}");
    assert_eq!(rig.closed_reason(), CloseReason::Idle);
    drop(client);
    rig.stop();
}
