//! Tests that the hub learns of the end of a connection right after the client's last SEND, even if the socket is still open.

use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::exchange::{CloseReason, Command, Event, Login};

use crate::client::{Client, UPGRADE, connect_frame, send_frame, ws_frame};
use crate::rig::{Rig, settings};

on_both! {
    an_end_is_told_while_its_socket_is_open,
    what_was_sent_before_a_goodbye_is_handed_over_before_its_end,
    what_was_sent_before_a_goodbye_waits_for_ids,
}

/// Settings with which the gateway waits longer than the whole test for a client to close its socket.
fn lingering(on: Reactor) -> Settings {
    Settings { linger_ms: 600_000, ..settings(on) }
}

fn logged_in(rig: &Rig) -> (Client, Login) {
    let mut client = Client::connect(rig.tcp);
    client.send(&connect_frame("ann"));
    let login = rig.login();
    rig.accept(&login);
    client.frame();
    (client, login)
}

fn over_ws(rig: &Rig, opcode: u8, connect: &[u8]) -> Client {
    let mut client = Client::connect(rig.ws);
    client.send(&[UPGRADE, &ws_frame(true, opcode, connect)].concat());
    rig.accept(&rig.login());
    while client.bytes(1) != b"\n" || client.bytes(2) != b"\r\n" {}
    client.ws();
    client
}

/// The client never closes its socket, like a phone that was put to sleep.
fn an_end_is_told_while_its_socket_is_open(on: Reactor) {
    let rig = Rig::start(lingering(on));
    let json = br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#;
    let told = |client: Client, reason| {
        assert_eq!(rig.closed_reason(), reason);
        assert_eq!(rig.metrics.conns.get(), 1, "{reason:?}: the socket is still open");
        drop(client);
        rig.until(|| rig.metrics.conns.get() == 0);
    };
    let (mut client, _) = logged_in(&rig);
    client.send(&[0x90, 3, 0, 0, 0]);
    told(client, CloseReason::ClientClosed);
    let mut client = over_ws(&rig, 1, json);
    client.send(&ws_frame(true, 1, br#"{"method":"disconnect"}"#));
    told(client, CloseReason::ClientClosed);
    let mut client = over_ws(&rig, 2, &connect_frame("ann"));
    client.send(&ws_frame(true, 8, &[0x03, 0xe8]));
    told(client, CloseReason::ClientClosed);
    let mut client = over_ws(&rig, 2, &connect_frame("ann"));
    client.send(&[0x82, 0x01, 0x70]);
    told(client, CloseReason::Malformed);
    let (client, login) = logged_in(&rig);
    rig.post(login.at, Command::Kick(login.at, (&b"\x90\x03\x0c\x00\x00"[..]).into(), 100));
    told(client, CloseReason::Kicked);
    // The client half-closes its socket while it still has unread output.
    let (mut client, login) = logged_in(&rig);
    rig.write(login.at, vec![0x50; 7 << 20]);
    assert_eq!(client.bytes(1), [0x50], "the output has begun");
    client.finish();
    told(client, CloseReason::Peer);
    let (client, _) = logged_in(&rig);
    rig.reactors.drain();
    told(client, CloseReason::Stopping);
    rig.wait(|e| matches!(e, Event::Drained(_)).then_some(()));
    rig.reactors.join();
}

/// The limit for unanswered SENDs holds most SENDs back, and the test never answers any. They must still be passed on when the client disconnects.
fn what_was_sent_before_a_goodbye_is_handed_over_before_its_end(on: Reactor) {
    let rig = Rig::start(Settings { sends_open_max: 2, ..lingering(on) });
    let sends: Vec<u8> = (1..=50).flat_map(|n| send_frame(n, b"x")).collect();
    let (mut polite, _) = logged_in(&rig);
    polite.send(&[&sends[..], &[0x90, 3, 0, 0, 0]].concat());
    let (mut quick, _) = logged_in(&rig);
    quick.send(&sends);
    quick.finish();
    let mut ws = over_ws(&rig, 2, &connect_frame("ann"));
    ws.send(&[(1..=50).flat_map(|n| ws_frame(true, 2, &send_frame(n, b"x"))).collect(), ws_frame(true, 8, &[0x03, 0xe8])].concat());
    let mut came = std::collections::HashMap::<_, u32>::new();
    for _ in 0..3 * 51 {
        // Take the events in the order in which they were reported.
        let (at, client_seq) = rig.wait(|event| match event {
            Event::Send(send) => Some((send.sent.at, Some(send.sent.client_seq))),
            Event::Closed(at, _) => Some((*at, None)),
            _ => None,
        });
        let last = came.entry(at.conn.0).or_default();
        *last += 1;
        assert_eq!(client_seq.unwrap_or(51), *last, "in order, the end last");
    }
    assert_eq!(came.into_values().collect::<Vec<_>>(), [51; 3]);
    drop((polite, quick, ws));
    rig.stop();
}

fn what_was_sent_before_a_goodbye_waits_for_ids(on: Reactor) {
    let rig = Rig::bare(settings(on));
    let (mut client, _) = logged_in(&rig);
    client.send(&(1..=5).flat_map(|n| send_frame(n, b"x")).collect::<Vec<u8>>());
    rig.until(|| rig.metrics.sends_starved.get() > 0);
    drop(client);
    for n in 1..=5 {
        assert!(rig.none(|e| matches!(e, Event::Send(_) | Event::Closed(..))));
        rig.lease_one(n.into());
        assert_eq!(rig.send().sent.client_seq, n);
    }
    assert_eq!(rig.closed_reason(), CloseReason::Peer);
    rig.stop();
}
