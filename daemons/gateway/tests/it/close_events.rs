//! Tests that the hub learns of the end of a connection right after the client's last SEND, even if the socket is still
//! open.

use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::messages::{CloseReason, Event, Login};
use wk_gateway::reactor::Command;

use crate::client::{Client, UPGRADE_REQUEST, connect_frame, send_frame, ws_frame};
use crate::harness::{Harness, settings};

test_with_both_drivers! {
    close_is_reported_while_the_socket_is_open,
    parked_sends_are_forwarded_before_the_close_event,
    parked_sends_of_closed_conn_wait_for_message_ids,
}

/// Settings with which the gateway waits longer than the whole test for a client to close its socket.
fn long_linger_settings(driver: Reactor) -> Settings {
    Settings { linger_ms: 600_000, ..settings(driver) }
}

fn logged_in(harness: &Harness) -> (Client, Login) {
    let mut client = Client::connect(harness.tcp_addr);
    client.send(&connect_frame("ann"));
    let login = harness.next_login();
    harness.accept_login(&login);
    client.read_frame();
    (client, login)
}

fn logged_in_ws(harness: &Harness, opcode: u8, connect: &[u8]) -> Client {
    let mut client = Client::connect(harness.ws_addr);
    client.send(&[UPGRADE_REQUEST, &ws_frame(true, opcode, connect)].concat());
    harness.accept_login(&harness.next_login());
    while client.read_bytes(1) != b"\n" || client.read_bytes(2) != b"\r\n" {}
    client.read_ws_frame();
    client
}

/// The client never closes its socket, like a phone that was put to sleep.
fn close_is_reported_while_the_socket_is_open(driver: Reactor) {
    let harness = Harness::start(long_linger_settings(driver));
    let json = br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#;
    let expect_close = |client: Client, reason| {
        assert_eq!(harness.next_close_reason(), reason);
        assert_eq!(harness.metrics.conns.get(), 1, "{reason:?}: the socket is still open");
        drop(client);
        harness.wait_until(|| harness.metrics.conns.get() == 0);
    };
    let (mut client, _) = logged_in(&harness);
    client.send(&[0x90, 3, 0, 0, 0]);
    expect_close(client, CloseReason::ClientClosed);
    let mut client = logged_in_ws(&harness, 1, json);
    client.send(&ws_frame(true, 1, br#"{"method":"disconnect"}"#));
    expect_close(client, CloseReason::ClientClosed);
    let mut client = logged_in_ws(&harness, 2, &connect_frame("ann"));
    client.send(&ws_frame(true, 8, &[0x03, 0xe8]));
    expect_close(client, CloseReason::ClientClosed);
    let mut client = logged_in_ws(&harness, 2, &connect_frame("ann"));
    client.send(&[0x82, 0x01, 0x70]);
    expect_close(client, CloseReason::Malformed);
    let (client, login) = logged_in(&harness);
    harness.post(login.location, Command::Kick(login.location, (&b"\x90\x03\x0c\x00\x00"[..]).into(), 100));
    expect_close(client, CloseReason::Kicked);
    // The client half-closes its socket while it still has unread output.
    let (mut client, login) = logged_in(&harness);
    harness.write(login.location, vec![0x50; 7 << 20]);
    assert_eq!(client.read_bytes(1), [0x50], "the output has begun");
    client.shutdown_write();
    expect_close(client, CloseReason::PeerClosed);
    let (client, _) = logged_in(&harness);
    harness.reactors.drain();
    expect_close(client, CloseReason::Stopping);
    harness.wait_for_event(|e| matches!(e, Event::Drained(_)).then_some(()));
    harness.reactors.join();
}

/// The limit for unanswered SENDs holds most SENDs back, and the test never answers any. They must still be passed on
/// when the client disconnects.
fn parked_sends_are_forwarded_before_the_close_event(driver: Reactor) {
    let harness = Harness::start(Settings { pending_sends_max: 2, ..long_linger_settings(driver) });
    let sends: Vec<u8> = (1..=50).flat_map(|n| send_frame(n, b"x")).collect();
    let (mut disconnecting, _) = logged_in(&harness);
    disconnecting.send(&[&sends[..], &[0x90, 3, 0, 0, 0]].concat());
    let (mut half_closing, _) = logged_in(&harness);
    half_closing.send(&sends);
    half_closing.shutdown_write();
    let mut ws = logged_in_ws(&harness, 2, &connect_frame("ann"));
    ws.send(
        &[(1..=50).flat_map(|n| ws_frame(true, 2, &send_frame(n, b"x"))).collect(), ws_frame(true, 8, &[0x03, 0xe8])]
            .concat(),
    );
    let mut event_counts = std::collections::HashMap::<_, u32>::new();
    for _ in 0..3 * 51 {
        // Take the events in the order in which they were reported.
        let (location, client_seq) = harness.wait_for_event(|event| match event {
            Event::Send(send) => Some((send.pending.location, Some(send.pending.client_seq))),
            Event::Closed(location, _) => Some((*location, None)),
            _ => None,
        });
        let count = event_counts.entry(location.conn.0).or_default();
        *count += 1;
        assert_eq!(client_seq.unwrap_or(51), *count, "in order, the end last");
    }
    assert_eq!(event_counts.into_values().collect::<Vec<_>>(), [51; 3]);
    drop((disconnecting, half_closing, ws));
    harness.stop();
}

fn parked_sends_of_closed_conn_wait_for_message_ids(driver: Reactor) {
    let harness = Harness::without_id_lease(settings(driver));
    let (mut client, _) = logged_in(&harness);
    client.send(&(1..=5).flat_map(|n| send_frame(n, b"x")).collect::<Vec<u8>>());
    harness.wait_until(|| harness.metrics.sends_blocked.get() > 0);
    drop(client);
    for n in 1..=5 {
        assert!(harness.has_no_event(|e| matches!(e, Event::Send(_) | Event::Closed(..))));
        harness.lease_one_id(n.into());
        assert_eq!(harness.next_send().pending.client_seq, n);
    }
    assert_eq!(harness.next_close_reason(), CloseReason::PeerClosed);
    harness.stop();
}
