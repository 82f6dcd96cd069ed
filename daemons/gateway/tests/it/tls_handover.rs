//! Tests that TLS connections survive a reexec to a new gateway program.

use std::io::Write;

use rustls::version::{TLS12, TLS13};
use wk_config::Reactor;
use wk_gateway::messages::CloseReason;

use crate::client::{Client, connect_frame, send_frame, ws_frame};
use crate::handover::{hand_over, other_driver};
use crate::harness::{Harness, TIMEOUT, settings};
use crate::tls::{TlsStream, connect, logged_in, upgrade};

test_with_both_drivers! {
    tls_clients_survive_repeated_reexecs,
    aborted_reexec_loses_and_duplicates_no_tls_data,
}

fn tls_clients_survive_repeated_reexecs(driver: Reactor) {
    let harnesses = [driver, other_driver(driver), driver].map(|driver| Harness::start(settings(driver)));
    let payload: Vec<u8> = (0_u32..3 << 18).flat_map(u32::to_be_bytes).collect();
    let next_frame = |client: &mut Client<TlsStream>, is_ws: bool| {
        if is_ws { client.read_ws_frame().1 } else { client.read_frame() }
    };
    let wrap_if_ws = |is_ws: bool, frame: Vec<u8>| if is_ws { ws_frame(true, 2, &frame) } else { frame };
    let mut clients = Vec::new();
    for (is_ws, version) in [(false, &TLS12), (false, &TLS13), (true, &TLS12), (true, &TLS13)] {
        let mut client = connect(if is_ws { harnesses[0].wss_addr } else { harnesses[0].tls_addr }, version);
        if is_ws {
            upgrade(&mut client);
        }
        client.send(&wrap_if_ws(is_ws, connect_frame("ann")));
        let login = harnesses[0].next_login();
        harnesses[0].accept_login(&login);
        assert_eq!(next_frame(&mut client, is_ws)[0] >> 4, 2);
        clients.push((client, is_ws, login.location));
    }
    let mut frozen_reactors = Vec::new();
    for pair in harnesses.windows(2) {
        let from = &pair[0];
        let to = &pair[1];
        // Before the reexec, each client gets 3 MiB to read, and sends half of a TLS record.
        let mut record_tails = Vec::new();
        for (client, is_ws, location) in &mut clients {
            from.write(*location, payload.clone());
            let mut ciphertext = Vec::new();
            let before = from.metrics.bytes_in.get();
            client.socket.conn.writer().write_all(&wrap_if_ws(*is_ws, send_frame(7, b"cut"))).unwrap();
            client.socket.conn.write_tls(&mut ciphertext).unwrap();
            let tail = ciphertext.split_off(ciphertext.len() / 2);
            client.socket.sock.write_all(&ciphertext).unwrap();
            from.wait_until(|| from.metrics.bytes_in.get() == before + ciphertext.len() as u64);
            record_tails.push(tail);
        }
        let (frozen, locations) = hand_over(from, to);
        assert_eq!((frozen.dropped_tls_conns, locations.len()), (0, 4));
        frozen_reactors.push(frozen);
        for ((client, is_ws, location), tail) in clients.iter_mut().zip(record_tails) {
            *location = locations[&location.conn];
            client.socket.sock.write_all(&tail).unwrap();
            let send = to.next_send();
            assert_eq!((send.pending.location, send.pending.client_seq), (*location, 7));
            to.write_sendack(&send);
            let received = if *is_ws { client.read_ws_frame().1 } else { client.read_bytes(payload.len()) };
            assert!(received == payload, "bytes are missing or duplicated");
            assert_eq!(next_frame(client, *is_ws)[0] >> 4, 4);
        }
    }
    drop(clients);
    for harness in harnesses.into_iter().rev() {
        harness.stop();
        // Let the reactors of the previous harness resume, so that this harness can be stopped next.
        frozen_reactors.pop();
    }
}

fn aborted_reexec_loses_and_duplicates_no_tls_data(driver: Reactor) {
    const PARTS: u32 = 32;
    let part_bytes = |part: u32| -> Vec<u8> { (part << 14..(part + 1) << 14).flat_map(u32::to_be_bytes).collect() };
    let harness = Harness::start(settings(driver));
    let (mut client, login) = logged_in(&harness);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            for part in 0..PARTS {
                assert!(
                    client.read_bytes(4 << 14) == part_bytes(part),
                    "bytes are missing or duplicated in part {part}"
                );
            }
        });
        for part in 0..PARTS {
            harness.write(login.location, part_bytes(part));
            let frozen = harness.reactors.freeze(TIMEOUT).unwrap();
            assert_eq!((frozen.dropped_tls_conns, frozen.clients.len()), (0, 1));
        }
        reader.join().unwrap();
    });
    client.send(&[0x70]);
    assert_eq!(client.read_frame(), [0x80]);
    // After a reexec attempt, the session no longer supports key updates. So the gateway closes the connection.
    client.socket.conn.refresh_traffic_keys().unwrap();
    client.send(&[0x70]);
    assert!(client.read_to_clean_eof().is_empty());
    assert_eq!(harness.next_close_reason(), CloseReason::TlsError);
    drop(client);
    harness.stop();
}
