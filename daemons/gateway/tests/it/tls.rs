//! Tests the TLS listeners with correct clients, invalid and slow handshakes, and clients without TLS.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use rustls::client::ClientConnection;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, StreamOwned, SupportedProtocolVersion};
use wk_config::Reactor;
use wk_gateway::config::Settings;
use wk_gateway::messages::CloseReason;
use wk_gateway::reactor::{Command, TlsConfigs};
use wk_testkit::cert_authority::CertAuthority;
use wk_tls::{CertFiles, Certificates};

use crate::client::{Client, UPGRADE_REQUEST, connect_frame, send_frame, ws_frame};
use crate::harness::{Harness, TIMEOUT, settings};

test_with_both_drivers! {
    tls12_and_tls13_carry_frames_and_close_notify,
    wss_negotiates_http_1_1_by_alpn,
    proxy_header_is_parsed_before_the_handshake,
    bad_handshakes_are_closed_without_affecting_others,
    many_handshakes_at_once_all_succeed,
    large_transfers_work_in_both_directions,
    reexec_drops_only_handshakes_in_progress,
    held_handshakes_start_after_aborted_reexec,
    tls_client_survives_aborted_reexec,
}

pub(crate) type TlsStream = StreamOwned<ClientConnection, TcpStream>;

/// One certificate for all tests.
pub(crate) struct TlsFixture {
    pub(crate) tls_configs: TlsConfigs,
    roots: RootCertStore,
}

pub(crate) static TLS_FIXTURE: LazyLock<TlsFixture> = LazyLock::new(|| {
    let authority = CertAuthority::new("root").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (chain, key) = authority.issue().unwrap();
    let file = dir.path().join("both.pem");
    std::fs::write(&file, chain + &key).unwrap();
    let certificates = Certificates::open(CertFiles { certificate: file.clone(), key: file }, wk_os::clock::unix_s());
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).unwrap()).unwrap();
    TlsFixture { tls_configs: TlsConfigs::new(&certificates), roots }
});

fn new_tls_client(version: &'static SupportedProtocolVersion, protocols: &[&str]) -> ClientConnection {
    let provider = Arc::new(wk_tls::crypto_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[version]).unwrap();
    let mut config = builder.with_root_certificates(TLS_FIXTURE.roots.clone()).with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    ClientConnection::new(Arc::new(config), ServerName::try_from("localhost").unwrap()).unwrap()
}

pub(crate) fn connect(addr: SocketAddr, version: &'static SupportedProtocolVersion) -> Client<TlsStream> {
    Client::new(StreamOwned::new(new_tls_client(version, &[]), Client::connect(addr).socket))
}

/// Connects to the TLS port and logs in. Returns the client and its login event.
pub(crate) fn logged_in(harness: &Harness) -> (Client<TlsStream>, wk_gateway::messages::Login) {
    let mut client = connect(harness.tls_addr, &TLS13);
    client.send(&connect_frame("ann"));
    let login = harness.next_login();
    harness.accept_login(&login);
    assert_eq!(client.read_frame()[0] >> 4, 2);
    (client, login)
}

/// In a reexec to a new gateway program, a connection with an incomplete first record is passed on, but a handshake in
/// progress cannot be. So the gateway waits for such handshakes, and delays new ones.
fn reexec_drops_only_handshakes_in_progress(driver: Reactor) {
    let from = Harness::start(settings(driver));
    let to = Harness::start(settings(driver));
    let wait_for_bytes = |bytes: usize| from.wait_until(|| from.metrics.bytes_in.get() == bytes as u64);
    let mut partial = Client::connect(from.tls_addr);
    let mut partial_session = new_tls_client(&TLS13, &[]);
    let silent = Client::connect(from.tls_addr);
    let mut client_hello = Vec::new();
    let mut total_bytes = 100;
    partial_session.write_tls(&mut client_hello).unwrap();
    partial.send(&client_hello[..100]);
    wait_for_bytes(total_bytes);
    let [mut quick, mut stuck] = [&TLS13, &TLS12].map(|version| connect(from.tls_addr, version));
    total_bytes += quick.socket.conn.write_tls(&mut quick.socket.sock).unwrap();
    total_bytes += stuck.socket.conn.write_tls(&mut stuck.socket.sock).unwrap();
    // Wait for the server's response, which proves that the handshake has begun. The counter does not prove it, because
    // it briefly includes handshakes that are being held back.
    assert!([&quick, &stuck].iter().all(|client| client.socket.sock.peek(&mut [0]).unwrap() == 1));
    assert_eq!(from.shared.tls_handshakes.in_progress(), 2);
    from.shared.tls_handshakes.set_hold(true);
    let mut late = connect(from.tls_addr, &TLS12);
    total_bytes += late.socket.conn.write_tls(&mut late.socket.sock).unwrap();
    wait_for_bytes(total_bytes);
    quick.send(&connect_frame("quick"));
    let login = from.next_login();
    assert_eq!(from.shared.tls_handshakes.in_progress(), 1);

    let (frozen, locations) = crate::handover::hand_over(&from, &to);
    assert_eq!((frozen.dropped_tls_conns, locations.len()), (1, 5));
    assert_eq!(from.shared.tls_handshakes.in_progress(), 0);
    to.accept_login(&wk_gateway::messages::Login { location: locations[&login.location.conn], ..login });
    assert_eq!(quick.read_frame()[0] >> 4, 2);
    partial.send(&client_hello[100..]);
    let partial = Client::new(StreamOwned::new(partial_session, partial.socket));
    let silent = Client::new(StreamOwned::new(new_tls_client(&TLS13, &[]), silent.socket));
    for mut client in [partial, silent, late] {
        client.send(&connect_frame("other"));
        to.accept_login(&to.next_login());
        assert_eq!(client.read_frame()[0] >> 4, 2);
    }
    // The client whose handshake was stuck is disconnected.
    assert!(stuck.socket.sock.read_to_end(&mut Vec::new()).is_ok());
    drop((quick, stuck));
    to.stop();
    drop(frozen);
    from.stop();
}

fn held_handshakes_start_after_aborted_reexec(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    harness.shared.tls_handshakes.set_hold(true);
    let mut client = connect(harness.tls_addr, &TLS13);
    let client_hello_len = client.socket.conn.write_tls(&mut client.socket.sock).unwrap();
    harness.wait_until(|| harness.metrics.bytes_in.get() == client_hello_len as u64);
    harness.shared.tls_handshakes.set_hold(false);
    harness.reactors.sub_reactors.iter().for_each(|reactor| reactor.post_one(Command::Resume));
    client.send(&connect_frame("ann"));
    harness.accept_login(&harness.next_login());
    assert_eq!(client.read_frame()[0] >> 4, 2);
    assert_eq!(harness.shared.tls_handshakes.in_progress(), 0);
    drop(client);
    harness.stop();
}

fn tls_client_survives_aborted_reexec(driver: Reactor) {
    let harness = Harness::with_reactors(settings(driver), 2);
    let (mut client, login) = logged_in(&harness);
    let mut others = Vec::new();
    while others.last().is_none_or(|(_, reactor)| *reactor == login.location.reactor) {
        let mut other = Client::connect(harness.tcp_addr);
        other.send(&connect_frame("bob"));
        let login = harness.next_login();
        harness.accept_login(&login);
        other.read_frame();
        others.push((other, login.location.reactor));
    }
    // Block the other reactor, so that it cannot stop and the reexec is aborted.
    let guard = harness.block_next_event();
    others.last_mut().unwrap().0.send(&send_frame(1, b"busy"));
    harness.wait_until(|| harness.is_reactor_blocked());
    assert!(harness.reactors.freeze(Duration::from_millis(200)).is_none());
    drop(guard);
    client.send(&[0x70]);
    assert_eq!(client.read_frame(), [0x80]);
    drop((client, others));
    harness.wait_until(|| harness.metrics.conns.get() == 0);
    harness.stop();
}

fn tls12_and_tls13_carry_frames_and_close_notify(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    for version in [&TLS12, &TLS13] {
        let mut client = connect(harness.tls_addr, version);
        client.send(&[connect_frame("ann"), send_frame(1, b"early")].concat());
        let login = harness.next_login();
        harness.accept_login(&login);
        assert_eq!(client.read_frame()[0] >> 4, 2);
        harness.write_sendack(&harness.next_send());
        assert_eq!(client.read_frame()[0] >> 4, 4);
        client.send(&[0x70]);
        assert_eq!(client.read_frame(), [0x80]);
        harness.write(login.location, &b"\x50\x03abc"[..]);
        assert_eq!(client.read_frame(), b"\x50\x03abc");
        harness.post(login.location, Command::Close(login.location, CloseReason::Refused));
        // This read fails if the stream ends without a `close_notify` alert.
        assert!(client.read_to_clean_eof().is_empty());
        assert_eq!(harness.next_close_reason(), CloseReason::Refused);
    }
    let mut json = connect(harness.tls_addr, &TLS13);
    json.send(br#"{"method":"connect","id":7,"params":{"uid":"ann"}}"#);
    harness.accept_login(&harness.next_login());
    assert_eq!(json.read_json()["id"], 7);
    json.socket.conn.send_close_notify();
    json.socket.flush().unwrap();
    assert_eq!(harness.next_close_reason(), CloseReason::PeerClosed);
    assert_eq!(harness.metrics.tls_sessions.get(), 3);
    harness.stop();
}

/// Sends an upgrade to WebSocket, and returns the head of the response.
pub(crate) fn upgrade(client: &mut Client<TlsStream>) -> Vec<u8> {
    client.send(UPGRADE_REQUEST);
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        response.extend(client.read_bytes(1));
    }
    response
}

fn wss_negotiates_http_1_1_by_alpn(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let socket = Client::connect(harness.wss_addr).socket;
    let mut client = Client::new(StreamOwned::new(new_tls_client(&TLS13, &["h2", "http/1.1"]), socket));
    assert!(upgrade(&mut client).starts_with(b"HTTP/1.1 101 "));
    assert_eq!(client.socket.conn.alpn_protocol(), Some(&b"http/1.1"[..]));
    client.send(&ws_frame(true, 2, &connect_frame("ann")));
    harness.accept_login(&harness.next_login());
    assert_eq!(client.read_ws_frame().1[0] >> 4, 2);
    harness.reactors.drain();
    assert_eq!(client.read_ws_frame(), (8, 1001_u16.to_be_bytes().to_vec()));
    assert!(client.read_to_clean_eof().is_empty());
    assert_eq!(harness.next_close_reason(), CloseReason::Stopping);
    harness.wait_for_event(|e| matches!(e, wk_gateway::messages::Event::Drained(_)).then_some(()));
    harness.reactors.join();
}

fn proxy_header_is_parsed_before_the_handshake(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let mut plain = Client::connect(harness.tls_addr);
    for byte in b"PROXY TCP4 203.0.113.7 10.0.0.1 5555 443\r\n" {
        plain.send(&[*byte]);
    }
    let mut client = Client::new(StreamOwned::new(new_tls_client(&TLS13, &[]), plain.socket));
    client.send(&connect_frame("ann"));
    assert_eq!(harness.next_login().peer, "203.0.113.7:5555");
    drop(client);
    harness.stop();
}

fn bad_handshakes_are_closed_without_affecting_others(driver: Reactor) {
    let harness =
        Harness::start(Settings { first_bytes_timeout_ms: 5_000, handshake_timeout_ms: 7_000, ..settings(driver) });
    let (mut good, _) = logged_in(&harness);
    let mut client_hello = Vec::new();
    new_tls_client(&TLS13, &[]).write_tls(&mut client_hello).unwrap();
    // The cases: plain HTTP, a wrong handshake message, half a ClientHello, a ClientHello with nothing after it, and no
    // bytes at all.
    let cases: [(&[u8], bool); 5] = [
        (b"GET / HTTP/1.1\r\n\r\n", true),
        (&[0x16, 3, 1, 0, 5, 9, 0, 0, 1, 7], true),
        (&client_hello[..100], false),
        (&client_hello, false),
        (b"", false),
    ];
    let bad_clients = cases.map(|(bytes, expects_alert)| {
        let mut bad = Client::connect(harness.tls_addr);
        bad.send(bytes);
        (bad, bytes, expects_alert)
    });
    for (mut bad, bytes, expects_alert) in bad_clients {
        let rest = bad.read_to_end();
        assert_eq!(rest.first() == Some(&21), expects_alert, "{bytes:?}: {rest:?}");
        drop(bad);
        good.send(&[0x70]);
        assert_eq!(good.read_frame(), [0x80]);
    }
    harness.wait_until(|| {
        [CloseReason::TlsError, CloseReason::HandshakeTimeout]
            .map(|reason| harness.metrics.closed.at(reason.index()).get())
            == [2, 3]
    });
    // A client that sends its handshake one byte at a time is also disconnected.
    let start = Instant::now();
    let mut slow = Client::connect(harness.wss_addr);
    slow.socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    for byte in client_hello.iter().cycle() {
        if slow.socket.write_all(&[*byte]).is_err() || matches!(slow.socket.read(&mut [0; 16]), Ok(0)) {
            break;
        }
        assert!(start.elapsed() < TIMEOUT);
    }
    assert!(start.elapsed() >= Duration::from_millis(6_900), "{:?}", start.elapsed());
    good.send(&[0x70]);
    assert_eq!(good.read_frame(), [0x80]);
    drop(good);
    harness.stop();
}

fn many_handshakes_at_once_all_succeed(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    // Send all ClientHellos before any client continues its handshake.
    let mut clients: Vec<_> =
        (0..60).map(|n| connect(harness.tls_addr, if n % 2 == 0 { &TLS12 } else { &TLS13 })).collect();
    for client in &mut clients {
        client.socket.conn.write_tls(&mut client.socket.sock).unwrap();
    }
    for (n, client) in clients.iter_mut().enumerate() {
        client.send(&connect_frame(&format!("u{n}")));
    }
    for _ in 0..60 {
        harness.accept_login(&harness.next_login());
    }
    for client in &mut clients {
        assert_eq!(client.read_frame()[0] >> 4, 2);
    }
    drop(clients);
    harness.stop();
}

fn large_transfers_work_in_both_directions(driver: Reactor) {
    let harness = Harness::start(settings(driver));
    let (mut client, login) = logged_in(&harness);
    for n in 0..40 {
        client.send(&send_frame(n, &vec![b'x'; 100_000]));
        let send = harness.next_send();
        assert_eq!((send.pending.client_seq, send.pending.body.len() > 100_000), (n, true));
        harness.write_sendack(&send);
        harness.write(login.location, vec![0x50; 300_000]);
    }
    let mut acks = 0;
    let mut remaining = 40 * 300_000;
    while remaining > 0 || acks < 40 {
        // The output consists of the frames of 300,000 bytes written above, and of SENDACKs of 19 bytes.
        match client.read_bytes(1)[0] {
            0x50 => remaining -= client.read_bytes(299_999).len() + 1,
            _ => acks += client.read_bytes(18).len() / 18,
        }
    }
    drop(client);
    harness.stop();
}
