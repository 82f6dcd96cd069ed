//! Tests the handover of connections from one set of reactors to another, as when a new gateway program replaces the old one.

use std::thread;

use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::exchange::{CloseReason, Command, Event, Login};
use wk_gateway::reactor::{Left, Still};
use wk_gateway::session::Places;

use crate::client::{Client, UPGRADE, connect_frame, send_frame, ws_frame};
use crate::rig::{DEADLINE, Rig, settings};

on_both! {
    clients_go_on_at_any_point,
    those_that_are_leaving_still_get_their_last_bytes,
    nothing_is_lost_or_sent_twice_when_it_is_called_off,
    those_that_came_together_are_counted_together,
}

pub(crate) fn other(on: Reactor) -> Reactor {
    if on == Reactor::Epoll { Reactor::IoUring } else { Reactor::Epoll }
}

/// Hands the clients of `from` over to `to`. `from` stays stopped until the returned [`Still`] is dropped.
pub(crate) fn handed_over(from: &Rig, to: &Rig) -> (Still, Places) {
    from.reactors.main.post_one(Command::StopAccept);
    from.wait(|e| matches!(e, Event::AcceptStopped(_)).then_some(()));
    let mut still = from.reactors.stand_still(DEADLINE).unwrap();
    let left = Left::read(std::mem::take(&mut still.clients), still.conns_made, to.reactors.subs.len()).unwrap();
    let places = left.places();
    // Duplicate the sockets, to simulate the descriptors that a new program inherits.
    let us = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
    let moved = left.with_sockets(|number| Some(pidfd_getfd(&us, number, PidfdGetfdFlags::empty()).unwrap()));
    for (sub, moved) in to.reactors.subs.iter().zip(moved) {
        sub.post_one(Command::Take(moved));
    }
    (still, places)
}

/// Stops both rigs. `to` stops first, because it has taken over the connections of `from`.
fn stop(still: Still, from: Rig, to: Rig) {
    to.stop();
    drop(still);
    from.stop();
}

fn clients_go_on_at_any_point(on: Reactor) {
    let (from, to) = (Rig::with(Settings { sends_open_max: 1, ..settings(on) }, 2), Rig::with(settings(other(on)), 3));
    // This client has sent only a part of its CONNECT.
    let mut begun = Client::connect(from.tcp);
    let frame = connect_frame("begun");
    begun.send(&frame[..7]);
    from.until(|| from.metrics.bytes_in.get() == 7);
    // This client is waiting for its CONNACK.
    let mut waiting = Client::connect(from.tcp);
    waiting.send(&[connect_frame("waiting"), send_frame(1, b"early")].concat());
    let login = from.login();
    // This client has 3 MiB to read. Two of its SENDs are held back until the first one is answered.
    let mut slow = Client::connect(from.tcp);
    slow.send(&connect_frame("slow"));
    let slow_login = from.login();
    from.accept(&slow_login);
    assert_eq!(slow.frame()[0] >> 4, 2);
    slow.send(&[send_frame(1, b"first"), send_frame(2, b"second"), send_frame(3, b"third")].concat());
    let mut first = from.send();
    let long: Vec<u8> = (0_u32..3 << 18).flat_map(u32::to_be_bytes).collect();
    from.write(slow_login.at, long.clone());
    from.write(slow_login.at, vec![7; 9]);
    // These two clients have sent only a part of a WebSocket frame, and of a JSON text.
    let mut ws = Client::connect(from.ws);
    ws.send(&[UPGRADE, &ws_frame(true, 2, &connect_frame("ws"))].concat());
    from.accept(&from.login());
    while ws.bytes(1) != b"\n" || ws.bytes(2) != b"\r\n" {}
    assert_eq!(ws.ws().1[0] >> 4, 2);
    let message = ws_frame(true, 2, &send_frame(4, b"over ws"));
    let mut json = Client::connect(from.tcp);
    json.send(br#"{"method":"connect","id":"a","params":{"uid":"json"}}"#);
    from.accept(&from.login());
    assert_eq!(json.json()["id"], "a");
    let before = from.metrics.bytes_in.get();
    ws.send(&message[..9]);
    json.send(br#" {"method":"pi"#);
    from.until(|| from.metrics.bytes_in.get() == before + 9 + 14);

    let (still, places) = handed_over(&from, &to);
    assert_eq!((still.sealed, places.len()), (0, 5));
    begun.send(&frame[7..]);
    let begun_login = to.login();
    assert_eq!(begun_login.connect.uid, "begun");
    to.accept(&begun_login);
    assert_eq!(begun.frame()[0] >> 4, 2);
    // The settings of the second rig allow more SENDs at a time.
    assert_eq!([to.send().sent.client_seq, to.send().sent.client_seq], [2, 3]);
    first.sent.at = places[&slow_login.at.conn];
    to.sendack(&first);
    to.accept(&Login { at: places[&login.at.conn], ..login });
    assert_eq!(waiting.frame()[0] >> 4, 2);
    assert_eq!(to.send().sent.client_seq, 1);
    assert!(slow.bytes(long.len()) == long, "a hole, or bytes twice");
    assert_eq!(slow.bytes(9), [7; 9]);
    assert_eq!(slow.frame()[0] >> 4, 4);
    ws.send(&message[9..]);
    assert_eq!(to.send().sent.client_seq, 4);
    json.send(br#"ng","id":7}"#);
    assert_eq!(json.json()["id"], 7);
    // New connections do not reuse the ids of the first rig.
    let mut late = Client::connect(to.tcp);
    late.send(&connect_frame("late"));
    let late_login = to.login();
    assert!(!places.contains_key(&late_login.at.conn) && late_login.at.conn != begun_login.at.conn);
    drop((begun, waiting, slow, ws, json, late));
    stop(still, from, to);
}

fn those_that_are_leaving_still_get_their_last_bytes(on: Reactor) {
    let (from, to) = (Rig::start(Settings { linger_ms: 600_000, ..settings(on) }), Rig::start(settings(other(on))));
    let login = |uid: &str| {
        let mut client = Client::connect(from.tcp);
        client.send(&connect_frame(uid));
        let login = from.login();
        from.accept(&login);
        client.frame();
        (client, login)
    };
    let ((mut kicked, first), (mut later, second)) = (login("kicked"), login("later"));
    from.write(first.at, vec![1; 3 << 20]);
    from.post(first.at, Command::Kick(first.at, vec![2; 4].into(), 0));
    from.post(second.at, Command::Kick(second.at, vec![3; 4].into(), 600_000));
    assert_eq!(from.closed_reason(), CloseReason::Kicked);
    assert_eq!(later.bytes(4), [3; 4]);
    let (still, places) = handed_over(&from, &to);
    assert_eq!(places.len(), 2);
    let rest = kicked.clean_rest();
    assert!(rest.len() == (3 << 20) + 4 && rest.ends_with(&[1, 2, 2, 2, 2]), "{} bytes", rest.len());
    later.send(&[send_frame(1, b"too late"), vec![0x70]].concat());
    assert_eq!(later.frame(), [0x80]);
    assert!(to.none(|e| matches!(e, Event::Send(_))));
    drop((kicked, later));
    assert_eq!(to.closed_reason(), CloseReason::Peer);
    stop(still, from, to);
}

fn nothing_is_lost_or_sent_twice_when_it_is_called_off(on: Reactor) {
    const PARTS: u32 = 64;
    const PART: u32 = 1 << 15;
    let numbers = |part: u32| -> Vec<u8> { (part * PART..(part + 1) * PART).flat_map(u32::to_be_bytes).collect() };
    let rig = Rig::with(Settings { output_bytes_max: 64 << 20, ..settings(on) }, 2);
    let clients: Vec<_> = (0..4)
        .map(|n| {
            let mut client = Client::connect(rig.tcp);
            client.send(&connect_frame(&format!("u{n}")));
            let login = rig.login();
            rig.accept(&login);
            client.frame();
            (client, login.at)
        })
        .collect();
    thread::scope(|scope| {
        let (mut ats, mut readers) = (Vec::new(), Vec::new());
        for (mut client, at) in clients {
            ats.push(at);
            readers.push(scope.spawn(move || {
                for part in 0..PARTS {
                    assert!(client.bytes(PART as usize * 4) == numbers(part), "a hole, or bytes twice, in part {part}");
                }
                client
            }));
        }
        for part in 0..PARTS {
            ats.iter().for_each(|at| rig.write(*at, numbers(part)));
            let still = rig.reactors.stand_still(DEADLINE).unwrap();
            assert_eq!(still.clients.len(), 4);
        }
        // Keep every client connected until all of them have read their output.
        let clients: Vec<Client> = readers.into_iter().map(|reader| reader.join().unwrap()).collect();
        assert_eq!(clients.len(), 4);
    });
    rig.stop();
}

fn those_that_came_together_are_counted_together(on: Reactor) {
    let bound = |on| Settings { per_address_max: 2, ..settings(on) };
    let (from, to) = (Rig::start(bound(on)), Rig::start(bound(on)));
    let clients = [Client::connect(from.tcp), Client::connect(from.tcp)];
    from.until(|| from.metrics.conns.get() == 2);
    let (still, _) = handed_over(&from, &to);
    to.until(|| to.metrics.conns.get() == 2);
    assert_eq!(to.shared.newcomers(), 2);
    assert!(Client::connect(to.tcp).rest().is_empty(), "one too many");
    drop(clients);
    to.until(|| to.metrics.conns.get() == 0 && to.shared.newcomers() == 0);
    stop(still, from, to);
}
