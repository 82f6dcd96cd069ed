//! Tests the handover of connections from one set of reactors to another, as when a new gateway program replaces the
//! old one.

use std::thread;

use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::messages::{CloseReason, Event, Login};
use wk_gateway::reactor::{Command, ConnsHandover, FrozenReactors};
use wk_gateway::session::ConnLocations;

use crate::client::{Client, UPGRADE_REQUEST, connect_frame, send_frame, ws_frame};
use crate::harness::{Harness, TIMEOUT, settings};

test_with_both_drivers! {
    clients_continue_from_any_protocol_state,
    closing_clients_still_get_their_pending_output,
    aborted_reexec_loses_and_duplicates_nothing,
    restored_conns_count_against_the_address_limit,
}

pub(crate) fn other_driver(driver: Reactor) -> Reactor {
    if driver == Reactor::Epoll { Reactor::IoUring } else { Reactor::Epoll }
}

/// Hands the clients of `from` over to `to`. `from` stays stopped until the returned [`FrozenReactors`] is dropped.
pub(crate) fn hand_over(from: &Harness, to: &Harness) -> (FrozenReactors, ConnLocations) {
    from.reactors.main.post_one(Command::StopAccept);
    from.wait_for_event(|e| matches!(e, Event::AcceptStopped(_)).then_some(()));
    let mut frozen = from.reactors.freeze(TIMEOUT).unwrap();
    let handover = ConnsHandover::unpack(
        std::mem::take(&mut frozen.clients),
        frozen.conn_ids_issued,
        to.reactors.sub_reactors.len(),
    )
    .unwrap();
    let locations = handover.locations();
    // Duplicate the sockets, to simulate the descriptors that a new program inherits.
    let pidfd = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
    let restored = handover.attach_sockets(|fd| Some(pidfd_getfd(&pidfd, fd, PidfdGetfdFlags::empty()).unwrap()));
    for (reactor, restored) in to.reactors.sub_reactors.iter().zip(restored) {
        reactor.post_one(Command::Restore(restored));
    }
    (frozen, locations)
}

/// Stops both harnesses. `to` stops first, because it has taken over the connections of `from`.
fn stop(frozen: FrozenReactors, from: Harness, to: Harness) {
    to.stop();
    drop(frozen);
    from.stop();
}

fn clients_continue_from_any_protocol_state(driver: Reactor) {
    let from = Harness::with_reactors(Settings { pending_sends_max: 1, ..settings(driver) }, 2);
    let to = Harness::with_reactors(settings(other_driver(driver)), 3);
    // This client has sent only a part of its CONNECT.
    let mut partial = Client::connect(from.tcp_addr);
    let frame = connect_frame("begun");
    partial.send(&frame[..7]);
    from.wait_until(|| from.metrics.bytes_in.get() == 7);
    // This client is waiting for its CONNACK.
    let mut waiting = Client::connect(from.tcp_addr);
    waiting.send(&[connect_frame("waiting"), send_frame(1, b"early")].concat());
    let login = from.next_login();
    // This client has 3 MiB to read. Two of its SENDs are held back until the first one is answered.
    let mut slow = Client::connect(from.tcp_addr);
    slow.send(&connect_frame("slow"));
    let slow_login = from.next_login();
    from.accept_login(&slow_login);
    assert_eq!(slow.read_frame()[0] >> 4, 2);
    slow.send(&[send_frame(1, b"first"), send_frame(2, b"second"), send_frame(3, b"third")].concat());
    let mut first = from.next_send();
    let payload: Vec<u8> = (0_u32..3 << 18).flat_map(u32::to_be_bytes).collect();
    from.write(slow_login.location, payload.clone());
    from.write(slow_login.location, vec![7; 9]);
    // These two clients have sent only a part of a WebSocket frame, and of a JSON text.
    let mut ws_client = Client::connect(from.ws_addr);
    ws_client.send(&[UPGRADE_REQUEST, &ws_frame(true, 2, &connect_frame("ws"))].concat());
    from.accept_login(&from.next_login());
    while ws_client.read_bytes(1) != b"\n" || ws_client.read_bytes(2) != b"\r\n" {}
    assert_eq!(ws_client.read_ws_frame().1[0] >> 4, 2);
    let message = ws_frame(true, 2, &send_frame(4, b"over ws"));
    let mut json = Client::connect(from.tcp_addr);
    json.send(br#"{"method":"connect","id":"a","params":{"uid":"json"}}"#);
    from.accept_login(&from.next_login());
    assert_eq!(json.read_json()["id"], "a");
    let before = from.metrics.bytes_in.get();
    ws_client.send(&message[..9]);
    json.send(br#" {"method":"pi"#);
    from.wait_until(|| from.metrics.bytes_in.get() == before + 9 + 14);

    let (frozen, locations) = hand_over(&from, &to);
    assert_eq!((frozen.dropped_tls_conns, locations.len()), (0, 5));
    assert!(!from.has_no_event(|e| matches!(e, Event::Frozen)), "the hub must close its queued logins");
    partial.send(&frame[7..]);
    let partial_login = to.next_login();
    assert_eq!(partial_login.connect.uid, "begun");
    to.accept_login(&partial_login);
    assert_eq!(partial.read_frame()[0] >> 4, 2);
    // The settings of the second harness allow more SENDs at a time.
    assert_eq!([to.next_send().pending.client_seq, to.next_send().pending.client_seq], [2, 3]);
    first.pending.location = locations[&slow_login.location.conn];
    to.write_sendack(&first);
    to.accept_login(&Login { location: locations[&login.location.conn], ..login });
    assert_eq!(waiting.read_frame()[0] >> 4, 2);
    assert_eq!(to.next_send().pending.client_seq, 1);
    assert!(slow.read_bytes(payload.len()) == payload, "bytes are missing or duplicated");
    assert_eq!(slow.read_bytes(9), [7; 9]);
    assert_eq!(slow.read_frame()[0] >> 4, 4);
    ws_client.send(&message[9..]);
    assert_eq!(to.next_send().pending.client_seq, 4);
    json.send(br#"ng","id":7}"#);
    assert_eq!(json.read_json()["id"], 7);
    // New connections do not reuse the ids of the first harness.
    let mut late = Client::connect(to.tcp_addr);
    late.send(&connect_frame("late"));
    let late_login = to.next_login();
    assert!(!locations.contains_key(&late_login.location.conn));
    assert!(late_login.location.conn != partial_login.location.conn);
    drop((partial, waiting, slow, ws_client, json, late));
    stop(frozen, from, to);
}

fn closing_clients_still_get_their_pending_output(driver: Reactor) {
    let from = Harness::start(Settings { linger_ms: 600_000, ..settings(driver) });
    let to = Harness::start(settings(other_driver(driver)));
    let login = |uid: &str| {
        let mut client = Client::connect(from.tcp_addr);
        client.send(&connect_frame(uid));
        let login = from.next_login();
        from.accept_login(&login);
        client.read_frame();
        (client, login)
    };
    let (mut kicked, first) = login("kicked");
    let (mut kicked_later, second) = login("later");
    from.write(first.location, vec![1; 3 << 20]);
    from.post(first.location, Command::Kick(first.location, vec![2; 4].into(), 0));
    from.post(second.location, Command::Kick(second.location, vec![3; 4].into(), 600_000));
    for _ in 0..2 {
        assert_eq!(from.next_close_reason(), CloseReason::Kicked);
    }
    assert_eq!(kicked_later.read_bytes(4), [3; 4]);
    let (frozen, locations) = hand_over(&from, &to);
    assert_eq!(locations.len(), 2);
    let rest = kicked.read_to_clean_eof();
    assert_eq!(rest.len(), (3 << 20) + 4, "{} bytes", rest.len());
    assert!(rest.ends_with(&[1, 2, 2, 2, 2]), "{} bytes", rest.len());
    let restored = locations[&second.location.conn];
    to.write(restored, vec![4; 4]);
    kicked_later.send(&[send_frame(1, b"too late"), vec![0x70]].concat());
    to.wait_until(|| to.metrics.sends_ignored.get() == 1);
    to.post(restored, Command::Kick(restored, vec![5; 4].into(), 0));
    assert!(kicked_later.read_to_clean_eof().is_empty());
    assert!(to.has_no_event(|e| matches!(e, Event::Send(_) | Event::Closed(..))));
    assert_eq!(to.shared.client_count(), 0);
    assert_eq!(to.shared.pre_login_conns(), 0);
    drop((kicked, kicked_later));
    stop(frozen, from, to);
}

fn aborted_reexec_loses_and_duplicates_nothing(driver: Reactor) {
    const PARTS: u32 = 64;
    const WORDS_PER_PART: u32 = 1 << 15;
    let part_bytes = |part: u32| -> Vec<u8> {
        (part * WORDS_PER_PART..(part + 1) * WORDS_PER_PART).flat_map(u32::to_be_bytes).collect()
    };
    let harness = Harness::with_reactors(Settings { output_bytes_max: 64 << 20, ..settings(driver) }, 2);
    let clients: Vec<_> = (0..4)
        .map(|n| {
            let mut client = Client::connect(harness.tcp_addr);
            client.send(&connect_frame(&format!("u{n}")));
            let login = harness.next_login();
            harness.accept_login(&login);
            client.read_frame();
            (client, login.location)
        })
        .collect();
    thread::scope(|scope| {
        let mut locations = Vec::new();
        let mut readers = Vec::new();
        for (mut client, location) in clients {
            locations.push(location);
            readers.push(scope.spawn(move || {
                for part in 0..PARTS {
                    assert!(
                        client.read_bytes(WORDS_PER_PART as usize * 4) == part_bytes(part),
                        "bytes are missing or duplicated in part {part}"
                    );
                }
                client
            }));
        }
        for part in 0..PARTS {
            locations.iter().for_each(|location| harness.write(*location, part_bytes(part)));
            let frozen = harness.reactors.freeze(TIMEOUT).unwrap();
            assert_eq!(frozen.clients.len(), 4);
        }
        // Keep every client connected until all of them have read their output.
        let clients: Vec<Client> = readers.into_iter().map(|reader| reader.join().unwrap()).collect();
        assert_eq!(clients.len(), 4);
    });
    harness.stop();
}

fn restored_conns_count_against_the_address_limit(driver: Reactor) {
    let limited = |driver| Settings { conns_per_address_max: 2, ..settings(driver) };
    let from = Harness::start(limited(driver));
    let to = Harness::start(limited(driver));
    let clients = [Client::connect(from.tcp_addr), Client::connect(from.tcp_addr)];
    from.wait_until(|| from.metrics.conns.get() == 2);
    let (frozen, _) = hand_over(&from, &to);
    to.wait_until(|| to.metrics.conns.get() == 2);
    assert_eq!(to.shared.pre_login_conns(), 2);
    assert!(Client::connect(to.tcp_addr).read_to_end().is_empty(), "a connection above the limit is closed");
    drop(clients);
    to.wait_until(|| to.metrics.conns.get() == 0 && to.shared.pre_login_conns() == 0);
    stop(frozen, from, to);
}
