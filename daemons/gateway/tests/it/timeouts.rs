//! Tests the timeouts of connections. A timeout is short if the test waits for it to expire. It is several seconds long
//! if the test must act before it expires.
//!
//! The gateway first checks a connection after `first_bytes_timeout_ms`, and then at each following deadline.

use std::os::fd::OwnedFd;
use std::process::Command;
use std::time::{Duration, Instant};

use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::messages::CloseReason;

use crate::client::{Client, UPGRADE_REQUEST, connect_frame};
use crate::harness::{Harness, settings};
use crate::subprocess::run_in_subprocess;

test_with_both_drivers! {
    silent_connections_are_closed,
    trickling_client_is_closed_at_handshake_timeout,
    login_timeout_is_extended_while_no_worker_is_available,
    idle_timeout_closes_conn_unless_it_pings,
    process_pause_does_not_time_out_clients,
}

fn silent_connections_are_closed(driver: Reactor) {
    let harness =
        Harness::start(Settings { first_bytes_timeout_ms: 200, handshake_timeout_ms: 700, ..settings(driver) });
    let start = Instant::now();
    let mut clients =
        [Client::connect(harness.tcp_addr), Client::connect(harness.ws_addr), Client::connect(harness.tcp_addr)];
    clients[2].send(&[0x10]);
    for client in &mut clients {
        assert!(client.read_to_end().is_empty());
    }
    assert!(start.elapsed() >= Duration::from_millis(150), "{:?}", start.elapsed());
    harness.wait_until(|| harness.metrics.closed.at(CloseReason::HandshakeTimeout.index()).get() == 3);
    harness.stop();
}

fn trickling_client_is_closed_at_handshake_timeout(driver: Reactor) {
    let harness =
        Harness::start(Settings { first_bytes_timeout_ms: 5_000, handshake_timeout_ms: 7_000, ..settings(driver) });
    let start = Instant::now();
    let mut client = Client::connect(harness.ws_addr);
    client.socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    // With one byte every 50 ms, `first_bytes_timeout_ms` never expires. Only `handshake_timeout_ms` can close the
    // connection.
    let mut bytes = UPGRADE_REQUEST.iter().cycle();
    let closed = loop {
        use std::io::{Read, Write};
        if client.socket.write_all(&[*bytes.next().unwrap()]).is_err() {
            break true;
        }
        match client.socket.read(&mut [0; 16]) {
            Ok(0) => break true,
            Ok(_) => break false,
            Err(err) if matches!(err.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut) => {}
            Err(_) => break true,
        }
        assert!(start.elapsed() < crate::harness::TIMEOUT);
    };
    assert!(closed && start.elapsed() >= Duration::from_millis(6_900), "{:?}", start.elapsed());
    harness.stop();
}

fn login_timeout_is_extended_while_no_worker_is_available(driver: Reactor) {
    let harness = Harness::start(Settings {
        first_bytes_timeout_ms: 5_000,
        login_timeout_ms: 300,
        no_worker_timeout_ms: 7_000,
        ..settings(driver)
    });
    let start = Instant::now();
    let mut client = Client::connect(harness.tcp_addr);
    client.send(&connect_frame("ann"));
    harness.next_login();
    assert!(client.read_to_end().is_empty());
    assert!(start.elapsed() >= Duration::from_millis(250), "{:?}", start.elapsed());
    assert_eq!(harness.next_close_reason(), CloseReason::HandshakeTimeout);

    harness.shared.set_unavailable_buckets(0, |_| true);
    let start = Instant::now();
    let mut client = Client::connect(harness.tcp_addr);
    client.send(&connect_frame("ann"));
    harness.next_login();
    assert!(client.read_to_end().is_empty());
    assert!(start.elapsed() >= Duration::from_millis(6_900), "{:?}", start.elapsed());
    harness.stop();
}

fn idle_timeout_closes_conn_unless_it_pings(driver: Reactor) {
    let harness =
        Harness::start(Settings { first_bytes_timeout_ms: 5_000, idle_timeout_ms: 5_000, ..settings(driver) });
    let mut client = Client::connect(harness.tcp_addr);
    client.send(&connect_frame("ann"));
    harness.accept_login(&harness.next_login());
    client.read_frame();
    let start = Instant::now();
    while start.elapsed() < Duration::from_millis(7_000) {
        use std::io::Read;
        client.send(&[0x70]);
        let mut pong = [0; 1];
        client.socket.read_exact(&mut pong).unwrap();
        client.socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let read_error = client.socket.read(&mut pong).unwrap_err();
        assert!(
            matches!(read_error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut),
            "{read_error}"
        );
        client.socket.set_read_timeout(Some(crate::harness::TIMEOUT)).unwrap();
    }
    assert!(client.read_to_end().is_empty());
    assert_eq!(harness.next_close_reason(), CloseReason::IdleTimeout);
    harness.stop();
}

fn process_pause_does_not_time_out_clients(driver: Reactor) {
    if !run_in_subprocess("timeouts::process_pause_does_not_time_out_clients", driver) {
        return;
    }
    let harness =
        Harness::start(Settings { first_bytes_timeout_ms: 5_000, idle_timeout_ms: 5_000, ..settings(driver) });
    let mut client = Client::connect(harness.tcp_addr);
    client.send(&connect_frame("ann"));
    harness.accept_login(&harness.next_login());
    client.read_frame();
    // A shell stops this process and runs a script, whose output the client sends. The letter `p` is a PING.
    let pause = |client: &Client, script: &str| {
        let socket = OwnedFd::from(client.socket.try_clone().unwrap());
        let script = format!("kill -STOP $PPID; {script}; kill -CONT $PPID");
        assert!(Command::new("sh").args(["-c", &script]).stdout(socket).status().unwrap().success());
    };
    // The pause ends just after the idle timeout, and a PING waits in the socket.
    pause(&client, "sleep 2; printf p; sleep 3.2");
    assert_eq!(client.read_bytes(1), [0x80]);
    // A paused machine receives nothing. Its clients are heard again only afterwards.
    let mut new_client = Client::connect(harness.tcp_addr);
    harness.wait_until(|| harness.metrics.conns.get() == 2);
    pause(&client, "sleep 7");
    client.send(&[0x70]);
    new_client.send(&connect_frame("ben"));
    assert_eq!(client.read_bytes(1), [0x80]);
    harness.accept_login(&harness.next_login());
    // The timeouts still apply after the pause.
    assert!(client.read_to_end().is_empty());
    assert_eq!(harness.next_close_reason(), CloseReason::IdleTimeout);
    drop(new_client);
    harness.stop();
}
