//! Tests WebSocket connections.

use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::messages::{CloseReason, Event, Login};
use wk_gateway::reactor::Command;

use crate::client::{Client, UPGRADE_REQUEST, connect_frame, send_frame, ws_frame};
use crate::harness::{Harness, settings};

test_with_both_drivers! {
    accepts_any_framing_and_sends_one_frame_per_message,
    plain_http_gets_426_or_400,
    server_sends_close_frame_before_closing,
    json_text_cannot_span_messages,
    ping_replies_do_not_reset_the_idle_timeout,
}

fn upgraded_client(harness: &Harness) -> Client {
    let mut client = Client::connect(harness.ws_addr);
    client.send(UPGRADE_REQUEST);
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        response.extend(client.read_bytes(1));
    }
    assert!(response.starts_with(b"HTTP/1.1 101 "));
    client
}

fn logged_in(harness: &Harness) -> (Client, Login) {
    let mut client = upgraded_client(harness);
    client.send(&ws_frame(true, 2, &connect_frame("ann")));
    let login = harness.next_login();
    harness.accept_login(&login);
    let (opcode, frame) = client.read_ws_frame();
    assert_eq!((opcode, frame[0] >> 4), (2, 2));
    (client, login)
}

fn accepts_any_framing_and_sends_one_frame_per_message(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let (mut client, login) = logged_in(&harness);
    // Send several protocol frames in one message, one frame split over two messages (the second with the text opcode),
    // and a fragmented message with a PING between its fragments.
    let split_frame = send_frame(3, b"split");
    let stream = [
        ws_frame(true, 2, &[send_frame(1, b"a"), send_frame(2, b"b")].concat()),
        ws_frame(true, 2, &split_frame[..5]),
        ws_frame(true, 1, &split_frame[5..]),
        ws_frame(false, 2, &send_frame(4, b"frag")[..3]),
        ws_frame(true, 9, b"hey"),
        ws_frame(true, 0, &send_frame(4, b"frag")[3..]),
        ws_frame(true, 2, &[0x70]),
    ]
    .concat();
    for byte in &stream {
        client.send(&[*byte]);
    }
    assert_eq!(client.read_ws_frame(), (10, b"hey".to_vec()));
    assert_eq!(client.read_ws_frame(), (2, vec![0x80]));
    let sends: Vec<_> = (0..4).map(|_| harness.next_send()).collect();
    assert_eq!(sends.iter().map(|s| s.pending.client_seq).collect::<Vec<_>>(), [1, 2, 3, 4]);
    for send in &sends {
        harness.write_sendack(send);
    }
    harness.write(login.location, vec![0x50; 300]);
    for _ in 0..4 {
        let (opcode, frame) = client.read_ws_frame();
        assert_eq!((opcode, frame[0], frame.len()), (2, 0x40, 19));
    }
    assert_eq!(client.read_ws_frame(), (2, vec![0x50; 300]));
    client.send(&ws_frame(true, 8, &[0x03, 0xe8]));
    assert_eq!(client.read_ws_frame(), (8, vec![0x03, 0xe8]));
    assert!(client.read_to_clean_eof().is_empty());
    assert_eq!(harness.next_close_reason(), CloseReason::ClientClosed);
    harness.stop();
}

fn plain_http_gets_426_or_400(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    for (request, status) in [(&b"GET / HTTP/1.1\r\nHost: h\r\n\r\n"[..], "426"), (b"nonsense\r\n\r\n", "400")] {
        let mut client = Client::connect(harness.ws_addr);
        client.send(request);
        let response = String::from_utf8(client.read_to_clean_eof()).unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
    }
    assert!(harness.has_no_event(|e| matches!(e, Event::Login(_))));
    harness.stop();
}

/// Checks how the server ends a connection: a CLOSE with this status, then a clean end of the stream.
fn expect_close(client: &mut Client, status: u16) {
    assert_eq!(client.read_ws_frame(), (8, status.to_be_bytes().to_vec()));
    assert!(client.read_to_clean_eof().is_empty());
}

fn server_sends_close_frame_before_closing(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    // An unmasked frame closes the connection, but earlier output is still sent.
    let (mut client, _) = logged_in(&harness);
    client.send(&[ws_frame(true, 9, b"hey"), vec![0x82, 0x01, 0x70]].concat());
    assert_eq!(client.read_ws_frame(), (10, b"hey".to_vec()));
    expect_close(&mut client, 1000);
    assert_eq!(harness.next_close_reason(), CloseReason::Malformed);
    let (mut client, login) = logged_in(&harness);
    harness.post(login.location, Command::Close(login.location, CloseReason::Refused));
    expect_close(&mut client, 1000);
    assert_eq!(harness.next_close_reason(), CloseReason::Refused);
    let (mut client, _) = logged_in(&harness);
    harness.reactors.drain();
    expect_close(&mut client, 1001);
    assert_eq!(harness.next_close_reason(), CloseReason::Stopping);
    harness.wait_for_event(|e| matches!(e, Event::Drained(_)).then_some(()));
    harness.reactors.join();
    // An idle client is closed, both after and before its login.
    let harness =
        Harness::start(Settings { first_bytes_timeout_ms: 5_000, idle_timeout_ms: 1_000, ..settings(driver) });
    let (mut client, _) = logged_in(&harness);
    expect_close(&mut client, 1000);
    assert_eq!(harness.next_close_reason(), CloseReason::IdleTimeout);
    let mut client = upgraded_client(&harness);
    expect_close(&mut client, 1000);
    harness.stop();
}

fn json_text_cannot_span_messages(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let mut client = upgraded_client(&harness);
    let connect = br#"{"method":"connect","id":7,"params":{"uid":"ann"}}"#;
    client.send(&[ws_frame(false, 1, &connect[..10]), ws_frame(true, 0, &connect[10..])].concat());
    let login = harness.next_login();
    harness.accept_login(&login);
    let (opcode, text) = client.read_ws_frame();
    assert_eq!(opcode, 1);
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&text).unwrap()["id"], 7);
    // An incomplete JSON text gets an error response, but the connection stays open.
    client.send(&ws_frame(true, 1, br#"{"method":"ping","#));
    let response = serde_json::from_slice::<serde_json::Value>(&client.read_ws_frame().1).unwrap();
    assert_eq!(response["error"]["code"], -32700);
    client.send(&ws_frame(true, 1, br#"{"method":"ping","id":"p"} {"method":"ping","id":"q"}"#));
    for id in ["p", "q"] {
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&client.read_ws_frame().1).unwrap()["id"], id);
    }
    client.send(&ws_frame(true, 1, br#"{"method":"disconnect","id":"d","params":{}}"#));
    assert_eq!(client.read_ws_frame().0, 1);
    assert_eq!(client.read_ws_frame(), (8, vec![0x03, 0xe8]));
    assert!(client.read_to_clean_eof().is_empty());
    harness.stop();
}

fn ping_replies_do_not_reset_the_idle_timeout(driver: Reactor) {
    // The long `linger_ms` keeps the socket open for the client's last PONG.
    let short_timeouts = Settings {
        first_bytes_timeout_ms: 5_000,
        ping_after_ms: 150,
        idle_timeout_ms: 7_000,
        linger_ms: 600_000,
        ..settings(driver)
    };
    let harness = Harness::start(short_timeouts);
    let start = std::time::Instant::now();
    let mut pings = 0;
    let (mut client, _) = logged_in(&harness);
    loop {
        match client.read_ws_frame() {
            (9, payload) => {
                assert!(payload.is_empty());
                client.send(&ws_frame(true, 10, b""));
                pings += 1;
            }
            (opcode, status) => break assert_eq!((opcode, status), (8, vec![0x03, 0xe8])),
        }
    }
    assert!(start.elapsed() >= std::time::Duration::from_millis(6_900), "{:?}", start.elapsed());
    assert!(pings > 1, "{pings}");
    assert!(pings == harness.metrics.ws_pings.get(), "{pings}");
    assert_eq!(harness.next_close_reason(), CloseReason::IdleTimeout);
    drop(client);
    harness.stop();
}
