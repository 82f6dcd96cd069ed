//! The address that a proxy reports counts only if the proxy is on this machine, or listed.

use super::*;

const PROXY_HEADER: &[u8] = b"PROXY TCP4 203.0.113.7 10.0.0.1 4000 5100\r\n";
const UPGRADE: &[u8] = b"GET / HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
    Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\
    X-Forwarded-For: 203.0.113.7\r\nX-Real-Port: 4000\r\n\r\n";

/// Returns the address with which the login is passed to the hub.
fn login_addr(settings: &Settings, transport: Transport, peer: &str, input: &[u8]) -> String {
    let mut fixture = Fixture::new(transport, settings.clone());
    fixture.conn = Conn::new(fixture.conn.location, transport, peer.parse().unwrap(), settings, 0);
    fixture.feed(input);
    let [Event::Login(login)] = &fixture.events[..] else {
        panic!("{peer} cannot log in: {:?}", fixture.close_request)
    };
    login.peer.clone()
}

#[test]
fn headers_of_other_peers_are_skipped() {
    let tcp = [PROXY_HEADER, &connect()].concat();
    let ws = [UPGRADE, &ws_frame(true, 2, &connect())].concat();
    let ws_after_header = [PROXY_HEADER, &ws].concat();
    for (listed, peer, is_trusted) in [
        (None, "127.0.0.1:9", true),
        (None, "[::1]:9", true),
        (None, "192.0.2.1:9", false),
        (Some("192.0.2.0/24"), "192.0.2.1:9", true),
        (Some("192.0.2.0/24"), "[::ffff:127.0.0.1]:9", true),
        (Some("192.0.2.0/24"), "198.51.100.1:9", false),
    ] {
        let expected = if is_trusted { "203.0.113.7:4000" } else { peer };
        let trusted_proxies = listed.iter().map(|network| network.parse().unwrap()).collect();
        let auto = Settings { trusted_proxies, ..Settings::default() };
        let required = Settings { proxy_mode: ProxyMode::Required, ..auto.clone() };
        assert_eq!(login_addr(&auto, Transport::Ws, peer, &ws), expected);
        for settings in [&auto, &required] {
            assert_eq!(login_addr(settings, Transport::Tcp, peer, &tcp), expected);
            assert_eq!(login_addr(settings, Transport::Ws, peer, &ws_after_header), expected);
        }
    }
}
