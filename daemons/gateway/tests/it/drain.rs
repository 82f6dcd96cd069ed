//! Tests how reactors start and stop accepting, refuse new SENDs (quiesce), and close all connections (drain).

use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::messages::{CloseReason, Event};
use wk_gateway::reactor::Command;
use wk_gateway::router::reactor_for_conn;

use crate::client::{Client, UPGRADE_REQUEST, connect_frame, send_frame, ws_frame};
use crate::harness::{Harness, settings};

test_with_both_drivers! {
    accepts_only_between_start_accept_and_stop_accept,
    conn_ids_are_unique_across_reactors_and_incarnations,
    quiesce_blocks_only_sends_and_drain_flushes_output,
    client_accepted_before_quiesce_can_log_in,
    quiesce_closes_silent_clients,
    drain_does_not_wait_for_silent_clients,
}

fn accepts_only_between_start_accept_and_stop_accept(driver: Reactor) {
    let harness = Harness::without_accepting(settings(driver), 2);
    let mut early = Client::connect(harness.tcp_addr);
    early.send(&connect_frame("early"));
    assert!(harness.has_no_event(|_| true));
    harness.reactors.main.post_one(Command::StartAccept);
    assert_eq!(harness.next_login().connect.uid, "early");
    // The next connections are distributed round robin over both reactors.
    let mut other = Client::connect(harness.ws_addr);
    other.send(b"x\r\n\r\n");
    other.read_to_end();
    let mut third = Client::connect(harness.tcp_addr);
    third.send(&connect_frame("third"));
    harness.next_login();
    harness.reactors.main.post_one(Command::StopAccept);
    harness.wait_for_event(|e| matches!(e, Event::AcceptStopped(_)).then_some(()));
    let accepted = harness.metrics.accepted.get();
    let mut late = Client::connect(harness.tcp_addr);
    late.send(&connect_frame("late"));
    harness.reactors.main.post_one(Command::StopAccept);
    harness.wait_for_event(|e| matches!(e, Event::AcceptStopped(_)).then_some(()));
    assert_eq!(harness.metrics.accepted.get(), accepted);
    harness.reactors.main.post_one(Command::StartAccept);
    assert_eq!(harness.next_login().connect.uid, "late");
    harness.stop();
}

fn conn_ids_are_unique_across_reactors_and_incarnations(driver: Reactor) {
    let mut seen = std::collections::HashSet::new();
    for incarnation in [1 << 60 | 5, 1 << 40 | 77] {
        let harness = Harness::with_reactors(Settings { incarnation, ..settings(driver) }, 3);
        let clients: Vec<_> = (0..9)
            .map(|n| {
                let mut client = Client::connect(harness.tcp_addr);
                client.send(&connect_frame(&format!("u{n}")));
                let login = harness.next_login();
                assert!(seen.insert(login.location.conn));
                assert_eq!(reactor_for_conn(login.location.conn, 3), usize::from(login.location.reactor));
                client
            })
            .collect();
        drop(clients);
        harness.stop();
    }
}

fn quiesce_blocks_only_sends_and_drain_flushes_output(driver: Reactor) {
    // After its half-close, the gateway must keep reading long enough for everything that the client sends below.
    let harness = Harness::start(Settings { linger_ms: 600_000, ..settings(driver) });
    let mut client = Client::connect(harness.tcp_addr);
    client.send(&connect_frame("ann"));
    let login = harness.next_login();
    harness.accept_login(&login);
    client.read_frame();
    client.send(&send_frame(1, b"x"));
    let send = harness.next_send();
    harness.post(login.location, Command::Quiesce);
    harness.reactors.main.post_one(Command::StopAccept);
    harness.wait_for_event(|e| matches!(e, Event::AcceptStopped(_)).then_some(()));
    client.send(&[send_frame(2, b"y"), vec![0x70]].concat());
    assert_eq!(client.read_frame(), [0x80]);
    assert!(harness.has_no_event(|e| matches!(e, Event::Send(_))));
    harness.write_sendack(&send);
    let tail = vec![0x50; 3 << 20];
    harness.write(login.location, tail.clone());
    harness.reactors.drain();
    // The client keeps sending and does not close its socket. It must still get all output, and no reset.
    client.send(&send_frame(3, b"z"));
    let received = client.read_to_clean_eof();
    drop(client);
    assert_eq!(received[0] >> 4, 4);
    assert_eq!(received[19..], tail);
    assert_eq!(harness.next_close_reason(), CloseReason::Stopping);
    harness.wait_for_event(|e| matches!(e, Event::Drained(_)).then_some(()));
    harness.reactors.join();
}

fn client_accepted_before_quiesce_can_log_in(driver: Reactor) {
    let harness = Harness::with_reactors(Settings { quiesce_silence_timeout_ms: 60_000, ..settings(driver) }, 2);
    let mut tcp_client = Client::connect(harness.tcp_addr);
    let mut ws_client = Client::connect(harness.ws_addr);
    let mut partial = Client::connect(harness.tcp_addr);
    let mut silent = [Client::connect(harness.tcp_addr), Client::connect(harness.ws_addr)];
    let frame = connect_frame("begun");
    partial.send(&frame[..5]);
    harness.wait_until(|| harness.metrics.conns.get() == 5);
    assert_eq!(harness.shared.pre_login_conns(), 5);
    harness.reactors.main.post_one(Command::StopAccept);
    for reactor in &harness.reactors.sub_reactors {
        reactor.post_one(Command::Quiesce);
    }
    harness.wait_for_event(|e| matches!(e, Event::AcceptStopped(_)).then_some(()));
    tcp_client.send(&connect_frame("tcp"));
    harness.accept_login(&harness.next_login());
    assert_eq!(tcp_client.read_frame()[0] >> 4, 2);
    partial.send(&frame[5..]);
    harness.accept_login(&harness.next_login());
    assert_eq!(partial.read_frame()[0] >> 4, 2);
    ws_client.send(&[UPGRADE_REQUEST, &ws_frame(true, 2, &connect_frame("ws"))].concat());
    harness.accept_login(&harness.next_login());
    while !ws_client.read_bytes(1).ends_with(b"\n") || ws_client.read_bytes(1) != b"\r" {}
    ws_client.read_bytes(1);
    assert_eq!(ws_client.read_ws_frame().1[0] >> 4, 2);
    // Subtract the three logins from the count, as a real hub would. Only the two clients that have sent nothing are
    // left.
    assert_eq!(harness.shared.pre_login_conns(), 5);
    (0..3).for_each(|_| harness.shared.dec_pre_login_conns());
    harness.reactors.drain();
    for client in &mut silent {
        assert!(client.read_to_clean_eof().is_empty());
    }
    assert_eq!(ws_client.read_ws_frame(), (8, vec![0x03, 0xe9]));
    for client in [&mut tcp_client, &mut partial, &mut ws_client] {
        assert!(client.read_to_clean_eof().is_empty());
        assert_eq!(harness.next_close_reason(), CloseReason::Stopping);
    }
    harness.wait_until(|| harness.shared.pre_login_conns() == 0);
    harness.wait_for_event(|e| matches!(e, Event::Drained(_)).then_some(()));
    harness.reactors.join();
}

fn quiesce_closes_silent_clients(driver: Reactor) {
    let harness = Harness::with_reactors(Settings { quiesce_silence_timeout_ms: 200, ..settings(driver) }, 2);
    let mut silent = [Client::connect(harness.tcp_addr), Client::connect(harness.ws_addr)];
    let mut partial = Client::connect(harness.tcp_addr);
    let frame = connect_frame("begun");
    partial.send(&frame[..1]);
    harness.wait_until(|| harness.metrics.conns.get() == 3 && harness.metrics.bytes_in.get() == 1);
    harness.reactors.main.post_one(Command::StopAccept);
    for reactor in &harness.reactors.sub_reactors {
        reactor.post_one(Command::Quiesce);
    }
    for client in &mut silent {
        assert!(client.read_to_clean_eof().is_empty());
    }
    harness.wait_until(|| harness.shared.pre_login_conns() == 1);
    partial.send(&frame[1..]);
    harness.accept_login(&harness.next_login());
    assert_eq!(partial.read_frame()[0] >> 4, 2);
    drop(partial);
    harness.stop();
}

fn drain_does_not_wait_for_silent_clients(driver: Reactor) {
    let harness = Harness::start(Settings { linger_ms: 600_000, ..settings(driver) });
    let mut silent = Client::connect(harness.tcp_addr);
    harness.wait_until(|| harness.metrics.conns.get() == 1);
    harness.reactors.drain();
    // The drain must finish although the client keeps its socket open.
    harness.wait_for_event(|e| matches!(e, Event::Drained(_)).then_some(()));
    assert!(silent.read_to_clean_eof().is_empty());
    harness.reactors.join();
}
