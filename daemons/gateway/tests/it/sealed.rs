//! Tests that TLS connections survive a handover to a new gateway program.

use std::io::Write;

use rustls::version::{TLS12, TLS13};
use wk_config::Reactor;
use wk_gateway::exchange::CloseReason;

use crate::client::{Client, connect_frame, send_frame, ws_frame};
use crate::handover::{handed_over, other};
use crate::rig::{DEADLINE, Rig, settings};
use crate::tls::{Sealed, connect, logged_in, upgrade};

on_both! {
    sealed_clients_stay_through_several_programs,
    nothing_sealed_is_lost_or_sent_twice_when_it_is_called_off,
}

fn sealed_clients_stay_through_several_programs(on: Reactor) {
    let rigs = [on, other(on), on].map(|on| Rig::start(settings(on)));
    let long: Vec<u8> = (0_u32..3 << 18).flat_map(u32::to_be_bytes).collect();
    let frame = |client: &mut Client<Sealed>, ws: bool| if ws { client.ws().1 } else { client.frame() };
    let framed = |ws: bool, frame: Vec<u8>| if ws { ws_frame(true, 2, &frame) } else { frame };
    let mut clients = Vec::new();
    for (ws, version) in [(false, &TLS12), (false, &TLS13), (true, &TLS12), (true, &TLS13)] {
        let mut client = connect(if ws { rigs[0].wss } else { rigs[0].tls }, version);
        if ws {
            upgrade(&mut client);
        }
        client.send(&framed(ws, connect_frame("ann")));
        let login = rigs[0].login();
        rigs[0].accept(&login);
        assert_eq!(frame(&mut client, ws)[0] >> 4, 2);
        clients.push((client, ws, login.at));
    }
    let mut stills = Vec::new();
    for pair in rigs.windows(2) {
        let (from, to) = (&pair[0], &pair[1]);
        // Before the handover, each client gets 3 MiB to read, and sends half of a TLS record.
        let mut rests = Vec::new();
        for (client, ws, at) in &mut clients {
            from.write(*at, long.clone());
            let (mut sealed, before) = (Vec::new(), from.metrics.bytes_in.get());
            client.socket.conn.writer().write_all(&framed(*ws, send_frame(7, b"cut"))).unwrap();
            client.socket.conn.write_tls(&mut sealed).unwrap();
            let rest = sealed.split_off(sealed.len() / 2);
            client.socket.sock.write_all(&sealed).unwrap();
            from.until(|| from.metrics.bytes_in.get() == before + sealed.len() as u64);
            rests.push(rest);
        }
        let (still, places) = handed_over(from, to);
        assert_eq!((still.sealed, places.len()), (0, 4));
        stills.push(still);
        for ((client, ws, at), rest) in clients.iter_mut().zip(rests) {
            *at = places[&at.conn];
            client.socket.sock.write_all(&rest).unwrap();
            let send = to.send();
            assert_eq!((send.sent.at, send.sent.client_seq), (*at, 7));
            to.sendack(&send);
            let got = if *ws { client.ws().1 } else { client.bytes(long.len()) };
            assert!(got == long, "a hole, or bytes twice");
            assert_eq!(frame(client, *ws)[0] >> 4, 4);
        }
    }
    drop(clients);
    for rig in rigs.into_iter().rev() {
        rig.stop();
        // Let the reactors of the previous rig resume, so that this rig can be stopped next.
        stills.pop();
    }
}

fn nothing_sealed_is_lost_or_sent_twice_when_it_is_called_off(on: Reactor) {
    const PARTS: u32 = 32;
    let numbers = |part: u32| -> Vec<u8> { (part << 14..(part + 1) << 14).flat_map(u32::to_be_bytes).collect() };
    let rig = Rig::start(settings(on));
    let (mut client, login) = logged_in(&rig);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            for part in 0..PARTS {
                assert!(client.bytes(4 << 14) == numbers(part), "a hole, or bytes twice, in part {part}");
            }
        });
        for part in 0..PARTS {
            rig.write(login.at, numbers(part));
            let still = rig.reactors.stand_still(DEADLINE).unwrap();
            assert_eq!((still.sealed, still.clients.len()), (0, 1));
        }
        reader.join().unwrap();
    });
    client.send(&[0x70]);
    assert_eq!(client.frame(), [0x80]);
    // After a handover attempt, the session no longer supports key updates. So the gateway closes the connection.
    client.socket.conn.refresh_traffic_keys().unwrap();
    client.send(&[0x70]);
    assert!(client.clean_rest().is_empty());
    assert_eq!(rig.closed_reason(), CloseReason::Tls);
    drop(client);
    rig.stop();
}
