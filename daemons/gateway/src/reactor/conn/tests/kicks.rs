//! A kicked connection gets nothing, and its requests have no effect.

use super::*;

const DISCONNECT: &[u8] = b"\x90\x03\x0c\x00\x00";

/// Logs in, gets a RECV, and is kicked. Then checks that `requests` and further output have no effect.
fn assert_muted(mut fixture: Fixture, login: &[u8], requests: &[u8]) {
    fixture.feed(login);
    fixture.complete_login();
    fixture.with_conn(|conn, cx| {
        conn.write_recv(b"before", cx);
        conn.kick(DISCONNECT, 2_000, cx);
        Ok(())
    });
    assert!(fixture.out.ends_with(DISCONNECT));
    let after_kick = fixture.summary();
    for _ in 0..2 {
        fixture.feed(requests);
        fixture.with_conn(|conn, cx| {
            conn.write_recv(b"message", cx);
            conn.write_suback(b"suback", cx);
            conn.write_frame(b"sendack", cx);
            conn.kick(DISCONNECT, 60_000, cx);
            Ok(())
        });
        assert_eq!(fixture.summary(), after_kick);
        fixture.simulate_reexec();
    }
    assert_eq!(fixture.metrics.sends_ignored.get(), 2);
    assert_eq!(fixture.conn.due_ms(&fixture.settings), 2_000);
}

fn binary_requests() -> Vec<u8> {
    let recvack = [0x60, 12, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 1];
    let ping = [0x70];
    let sub = [0xa0, 10, 0, 0, 0, 0, 1, b'c', 7, 0, 0, 0];
    [&recvack[..], &ping, &sub, &client_event("message_updates.enable"), &send(1, 4), &connect()].concat()
}

fn json_requests() -> Vec<u8> {
    let texts: [&[u8]; 6] = [
        br#"{"method":"recvack","id":1,"params":{"messageId":"7","messageSeq":1}}"#,
        br#"{"method":"ping","id":2}"#,
        br#"{"method":"subscribe","id":3,"params":{"subNo":"n","channelId":"c","channelType":7}}"#,
        br#"{"method":"nope","id":4}"#,
        &json_send(1),
        JSON_CONNECT,
    ];
    texts.concat()
}

#[test]
fn kicked_tcp_connection_is_muted() {
    assert_muted(Fixture::new(Transport::Tcp, Settings::default()), &connect(), &binary_requests());
    assert_muted(Fixture::new(Transport::Tcp, Settings::default()), JSON_CONNECT, &json_requests());
}

#[test]
fn kicked_websocket_is_muted() {
    for (opcode, login, requests) in [(2, connect(), binary_requests()), (1, JSON_CONNECT.to_vec(), json_requests())] {
        let requests = [ws_frame(true, opcode, &requests), ws_frame(true, 9, b"ping")].concat();
        assert_muted(upgraded_fixture(), &ws_frame(true, opcode, &login), &requests);
    }
}
