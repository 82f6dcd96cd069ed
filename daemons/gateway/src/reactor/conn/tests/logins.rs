//! Connections whose login has to wait.

use super::*;

#[test]
fn json_login_waits_while_logins_are_queued_up_to_the_extended_timeout() {
    for (queued_until_ms, expected_ms) in [(0, 5_000), (20_000, 24_000), (u64::MAX, 30_000)] {
        let mut fixture = Fixture::new(Transport::Tcp, Settings::default());
        fixture.feed(br#"{"method":"connect","id":1,"params":{"uid":"ann"}}"#);
        fixture.now_ms = 0;
        while fixture.close_request.is_none() {
            fixture.now_ms += 1_000;
            fixture.shared.on_logins_delayed(fixture.now_ms.min(queued_until_ms));
            fixture.with_conn(|conn, cx| conn.on_timer(true, cx).map(drop));
        }
        assert_eq!(fixture.now_ms, expected_ms, "{queued_until_ms}");
        assert!(fixture.out.is_empty(), "SDKs give up after a refusal");
    }
}

#[test]
fn deferred_tls_handshake_does_not_time_out() {
    let mut fixture = Fixture::new(Transport::Tls, Settings::default());
    fixture.feed(&[22, 3, 1, 0, 1, 0]);
    assert!(fixture.conn.handshake_deferred);
    fixture.now_ms = 20_000;
    fixture.with_conn(|conn, cx| conn.on_timer(true, cx).map(drop));
    assert_eq!(fixture.close_request, None);
}

#[test]
fn burst_behind_connect_makes_one_login_and_leaves_no_buffer() {
    let mut fixture = Fixture::new(Transport::Tcp, Settings::default());
    let mut burst = connect().repeat(3);
    burst.extend((0..200).flat_map(|seq| send(seq, 100)));
    for part in burst.chunks(1_000) {
        fixture.feed(part);
    }
    assert!(matches!(fixture.events[..], [Event::Login(_)]));
    fixture.complete_login();
    for index in 0..200 {
        let (_, size_bytes) = fixture.sends()[index];
        fixture.with_conn(|conn, cx| conn.complete_send(size_bytes, cx));
    }
    assert_eq!(fixture.conn.buffered_input_bytes(), 0);
}
