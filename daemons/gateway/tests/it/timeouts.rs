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
use wk_gateway::responses::encode_login_refusal;
use wk_link::item::ClientProtocol;
use wk_types::Reason;
use wk_wire::Version;

use crate::client::{Client, UPGRADE_REQUEST, connect_frame, ws_frame};
use crate::harness::{Harness, settings};
use crate::subprocess::run_in_subprocess;

test_with_both_drivers! {
    silent_connections_are_closed,
    trickling_client_is_closed_at_handshake_timeout,
    login_timeout_is_extended_while_no_worker_is_available,
    binary_login_waits_and_then_only_tcp_gets_reason_15,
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
    assert!(closed, "{:?}", start.elapsed());
    assert!(start.elapsed() >= Duration::from_millis(6_900), "{:?}", start.elapsed());
    harness.stop();
}

fn login_timeout_is_extended_while_no_worker_is_available(driver: Reactor) {
    let harness = Harness::start(short_login_timeouts(driver));
    for (is_unavailable, waited_ms_min) in [(false, 250), (true, 6_900)] {
        harness.shared.set_unavailable_buckets(0, |_| is_unavailable);
        let start = Instant::now();
        let mut client = Client::connect(harness.tcp_addr);
        client.send(br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#);
        harness.next_login();
        assert!(client.read_to_end().is_empty());
        assert!(start.elapsed() >= Duration::from_millis(waited_ms_min), "{:?}", start.elapsed());
        assert_eq!(harness.next_close_reason(), CloseReason::HandshakeTimeout);
    }
    harness.stop();
}

fn binary_login_waits_and_then_only_tcp_gets_reason_15(driver: Reactor) {
    let harness = Harness::start(short_login_timeouts(driver));
    let start = Instant::now();
    let mut phone = Client::connect(harness.tcp_addr);
    phone.send(&connect_frame("ann"));
    let mut browser = Client::connect(harness.ws_addr);
    browser.send(&[UPGRADE_REQUEST, &ws_frame(true, 2, &connect_frame("ben"))].concat());
    let refusal =
        encode_login_refusal(ClientProtocol::binary(Version::V5), None, Reason::SYSTEM_ERROR, 0, &settings(driver));
    assert_eq!(phone.read_to_end(), refusal);
    assert!(start.elapsed() >= Duration::from_millis(6_900), "{:?}", start.elapsed());
    assert!(!browser.read_to_end().windows(refusal.len()).any(|bytes| bytes == refusal));
    drop((phone, browser));
    harness.stop();

    // A gateway that stops does not wait for the timeout.
    let harness = Harness::start(settings(driver));
    let mut phone = Client::connect(harness.tcp_addr);
    phone.send(&connect_frame("ann"));
    harness.next_login();
    let reader = std::thread::spawn(move || phone.read_to_end());
    harness.stop();
    assert_eq!(reader.join().unwrap(), refusal);
}

fn short_login_timeouts(driver: Reactor) -> Settings {
    Settings {
        first_bytes_timeout_ms: 5_000,
        login_timeout_ms: 300,
        extended_login_timeout_ms: 7_000,
        ..settings(driver)
    }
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
