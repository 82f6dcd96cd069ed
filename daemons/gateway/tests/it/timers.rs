//! Tests the timeouts of connections. A timeout is short if the test waits for it to expire. It is several seconds long if the test must act before
//! it expires.
//!
//! The gateway first checks a connection after `first_bytes_ms`, and then at each following deadline.

use std::os::fd::OwnedFd;
use std::process::Command;
use std::time::{Duration, Instant};

use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::exchange::CloseReason;

use crate::alone::alone;
use crate::client::{Client, UPGRADE, connect_frame};
use crate::rig::{Rig, settings};

on_both! {
    silent_connections_are_closed,
    trickling_does_not_hold_a_connection,
    a_connect_without_an_answer_is_closed_but_waits_for_an_absent_owner,
    idle_connections_are_closed_and_pings_keep_them,
    a_pause_of_the_process_closes_no_client,
}

fn silent_connections_are_closed(on: Reactor) {
    let rig = Rig::start(Settings { first_bytes_ms: 200, handshake_ms: 700, ..settings(on) });
    let start = Instant::now();
    let mut clients = [Client::connect(rig.tcp), Client::connect(rig.ws), Client::connect(rig.tcp)];
    clients[2].send(&[0x10]);
    for client in &mut clients {
        assert!(client.rest().is_empty());
    }
    assert!(start.elapsed() >= Duration::from_millis(150), "{:?}", start.elapsed());
    rig.until(|| rig.metrics.closed.at(CloseReason::Handshake.index()).get() == 3);
    rig.stop();
}

fn trickling_does_not_hold_a_connection(on: Reactor) {
    let rig = Rig::start(Settings { first_bytes_ms: 5_000, handshake_ms: 7_000, ..settings(on) });
    let start = Instant::now();
    let mut client = Client::connect(rig.ws);
    client.socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    // With one byte every 50 ms, `first_bytes_ms` never expires. Only `handshake_ms` can close the connection.
    let mut bytes = UPGRADE.iter().cycle();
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
        assert!(start.elapsed() < crate::rig::DEADLINE);
    };
    assert!(closed && start.elapsed() >= Duration::from_millis(6_900), "{:?}", start.elapsed());
    rig.stop();
}

fn a_connect_without_an_answer_is_closed_but_waits_for_an_absent_owner(on: Reactor) {
    let rig = Rig::start(Settings { first_bytes_ms: 5_000, login_ms: 300, away_ms: 7_000, ..settings(on) });
    let start = Instant::now();
    let mut client = Client::connect(rig.tcp);
    client.send(&connect_frame("ann"));
    rig.login();
    assert!(client.rest().is_empty());
    assert!(start.elapsed() >= Duration::from_millis(250), "{:?}", start.elapsed());
    assert_eq!(rig.closed_reason(), CloseReason::Handshake);

    rig.shared.set_away(0, |_| true);
    let start = Instant::now();
    let mut client = Client::connect(rig.tcp);
    client.send(&connect_frame("ann"));
    rig.login();
    assert!(client.rest().is_empty());
    assert!(start.elapsed() >= Duration::from_millis(6_900), "{:?}", start.elapsed());
    rig.stop();
}

fn idle_connections_are_closed_and_pings_keep_them(on: Reactor) {
    let rig = Rig::start(Settings { first_bytes_ms: 5_000, idle_ms: 5_000, ..settings(on) });
    let mut client = Client::connect(rig.tcp);
    client.send(&connect_frame("ann"));
    rig.accept(&rig.login());
    client.frame();
    let start = Instant::now();
    while start.elapsed() < Duration::from_millis(7_000) {
        use std::io::Read;
        client.send(&[0x70]);
        let mut pong = [0; 1];
        client.socket.read_exact(&mut pong).unwrap();
        client.socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let quiet = client.socket.read(&mut pong).unwrap_err();
        assert!(matches!(quiet.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut), "{quiet}");
        client.socket.set_read_timeout(Some(crate::rig::DEADLINE)).unwrap();
    }
    assert!(client.rest().is_empty());
    assert_eq!(rig.closed_reason(), CloseReason::Idle);
    rig.stop();
}

fn a_pause_of_the_process_closes_no_client(on: Reactor) {
    if !alone("timers::a_pause_of_the_process_closes_no_client", on) {
        return;
    }
    let rig = Rig::start(Settings { first_bytes_ms: 5_000, idle_ms: 5_000, ..settings(on) });
    let mut client = Client::connect(rig.tcp);
    client.send(&connect_frame("ann"));
    rig.accept(&rig.login());
    client.frame();
    // A shell stops this process and runs a script, whose output the client sends. The letter `p` is a PING.
    let pause = |client: &Client, script: &str| {
        let socket = OwnedFd::from(client.socket.try_clone().unwrap());
        let script = format!("kill -STOP $PPID; {script}; kill -CONT $PPID");
        assert!(Command::new("sh").args(["-c", &script]).stdout(socket).status().unwrap().success());
    };
    // The pause ends just after the idle timeout, and a PING waits in the socket.
    pause(&client, "sleep 2; printf p; sleep 3.2");
    assert_eq!(client.bytes(1), [0x80]);
    // A paused machine receives nothing. Its clients are heard again only afterwards.
    let mut newcomer = Client::connect(rig.tcp);
    rig.until(|| rig.metrics.conns.get() == 2);
    pause(&client, "sleep 7");
    client.send(&[0x70]);
    newcomer.send(&connect_frame("ben"));
    assert_eq!(client.bytes(1), [0x80]);
    rig.accept(&rig.login());
    // The timeouts still apply after the pause.
    assert!(client.rest().is_empty());
    assert_eq!(rig.closed_reason(), CloseReason::Idle);
    drop(newcomer);
    rig.stop();
}
