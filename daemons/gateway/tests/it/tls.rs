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
use wk_gateway::exchange::{CloseReason, Command};
use wk_gateway::reactor::Secure;
use wk_testkit::authority::Authority;
use wk_tls::{Certificates, Files};

use crate::client::{Client, UPGRADE, connect_frame, send_frame, ws_frame};
use crate::rig::{DEADLINE, Rig, settings};

on_both! {
    both_versions_chat_and_hear_the_end,
    websockets_agree_on_http,
    a_proxy_names_the_client_before_the_handshake,
    bad_handshakes_end_and_harm_nobody,
    many_handshakes_at_once_all_succeed,
    much_goes_both_ways,
    handshakes_are_done_before_another_program_serves,
    handshakes_that_were_held_begin_when_nothing_comes_of_it,
    who_is_sealed_stays_when_nothing_comes_of_it,
}

pub(crate) type Sealed = StreamOwned<ClientConnection, TcpStream>;

/// One certificate for all tests.
pub(crate) struct World {
    pub(crate) secure: Secure,
    roots: RootCertStore,
}

pub(crate) static WORLD: LazyLock<World> = LazyLock::new(|| {
    let (authority, dir) = (Authority::new("root").unwrap(), tempfile::tempdir().unwrap());
    let (chain, key) = authority.issue().unwrap();
    let file = dir.path().join("both.pem");
    std::fs::write(&file, chain + &key).unwrap();
    let certificates = Certificates::open(Files { certificate: file.clone(), key: file }, wk_rpc::clock::unix_s());
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).unwrap()).unwrap();
    World { secure: Secure::new(&certificates), roots }
});

fn session(version: &'static SupportedProtocolVersion, protocols: &[&str]) -> ClientConnection {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[version]).unwrap();
    let mut config = builder.with_root_certificates(WORLD.roots.clone()).with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    ClientConnection::new(Arc::new(config), ServerName::try_from("localhost").unwrap()).unwrap()
}

pub(crate) fn connect(addr: SocketAddr, version: &'static SupportedProtocolVersion) -> Client<Sealed> {
    Client::over(StreamOwned::new(session(version, &[]), Client::connect(addr).socket))
}

/// Connects to the TLS port and logs in. Returns the client and its login event.
pub(crate) fn logged_in(rig: &Rig) -> (Client<Sealed>, wk_gateway::exchange::Login) {
    let mut client = connect(rig.tls, &TLS13);
    client.send(&connect_frame("ann"));
    let login = rig.login();
    rig.accept(&login);
    assert_eq!(client.frame()[0] >> 4, 2);
    (client, login)
}

/// In a handover to a new gateway program, a connection with an incomplete first record is passed on, but a handshake in progress cannot be. So the
/// gateway waits for such handshakes, and delays new ones.
fn handshakes_are_done_before_another_program_serves(on: Reactor) {
    let (from, to) = (Rig::start(settings(on)), Rig::start(settings(on)));
    let came = |bytes: usize| from.until(|| from.metrics.bytes_in.get() == bytes as u64);
    let mut cut = Client::connect(from.tls);
    let mut cut_session = session(&TLS13, &[]);
    let silent = Client::connect(from.tls);
    let (mut hello, mut all) = (Vec::new(), 100);
    cut_session.write_tls(&mut hello).unwrap();
    cut.send(&hello[..100]);
    came(all);
    let [mut quick, mut stuck] = [&TLS13, &TLS12].map(|version| connect(from.tls, version));
    all += quick.socket.conn.write_tls(&mut quick.socket.sock).unwrap();
    all += stuck.socket.conn.write_tls(&mut stuck.socket.sock).unwrap();
    // Wait for the server's answer, which proves that the handshake has begun. The counter does not prove it, because it briefly includes handshakes
    // that are being held back.
    assert!([&quick, &stuck].iter().all(|client| client.socket.sock.peek(&mut [0]).unwrap() == 1));
    assert_eq!(from.shared.handshakes.under_way(), 2);
    from.shared.handshakes.hold(true);
    let mut late = connect(from.tls, &TLS12);
    all += late.socket.conn.write_tls(&mut late.socket.sock).unwrap();
    came(all);
    quick.send(&connect_frame("quick"));
    let login = from.login();
    assert_eq!(from.shared.handshakes.under_way(), 1);

    let (still, places) = crate::handover::handed_over(&from, &to);
    assert_eq!((still.sealed, places.len()), (1, 5));
    assert_eq!(from.shared.handshakes.under_way(), 0);
    to.accept(&wk_gateway::exchange::Login { at: places[&login.at.conn], ..login });
    assert_eq!(quick.frame()[0] >> 4, 2);
    cut.send(&hello[100..]);
    let cut = Client::over(StreamOwned::new(cut_session, cut.socket));
    let silent = Client::over(StreamOwned::new(session(&TLS13, &[]), silent.socket));
    for mut client in [cut, silent, late] {
        client.send(&connect_frame("other"));
        to.accept(&to.login());
        assert_eq!(client.frame()[0] >> 4, 2);
    }
    // The client whose handshake was stuck is disconnected.
    assert!(stuck.socket.sock.read_to_end(&mut Vec::new()).is_ok());
    drop((quick, stuck));
    to.stop();
    drop(still);
    from.stop();
}

fn handshakes_that_were_held_begin_when_nothing_comes_of_it(on: Reactor) {
    let rig = Rig::start(settings(on));
    rig.shared.handshakes.hold(true);
    let mut client = connect(rig.tls, &TLS13);
    let hello = client.socket.conn.write_tls(&mut client.socket.sock).unwrap();
    rig.until(|| rig.metrics.bytes_in.get() == hello as u64);
    rig.shared.handshakes.hold(false);
    rig.reactors.subs.iter().for_each(|sub| sub.post_one(Command::Resume));
    client.send(&connect_frame("ann"));
    rig.accept(&rig.login());
    assert_eq!(client.frame()[0] >> 4, 2);
    assert_eq!(rig.shared.handshakes.under_way(), 0);
    drop(client);
    rig.stop();
}

fn who_is_sealed_stays_when_nothing_comes_of_it(on: Reactor) {
    let rig = Rig::with(settings(on), 2);
    let (mut client, login) = logged_in(&rig);
    let mut others = Vec::new();
    while others.last().is_none_or(|(_, reactor)| *reactor == login.at.reactor) {
        let mut other = Client::connect(rig.tcp);
        other.send(&connect_frame("bob"));
        let login = rig.login();
        rig.accept(&login);
        other.frame();
        others.push((other, login.at.reactor));
    }
    // Block the other reactor, so that it cannot stop and the handover is aborted.
    let held = rig.hold_up();
    others.last_mut().unwrap().0.send(&send_frame(1, b"busy"));
    rig.until(|| rig.has_held_up());
    assert!(rig.reactors.stand_still(Duration::from_millis(200)).is_none());
    drop(held);
    client.send(&[0x70]);
    assert_eq!(client.frame(), [0x80]);
    drop((client, others));
    rig.until(|| rig.metrics.conns.get() == 0);
    rig.stop();
}

fn both_versions_chat_and_hear_the_end(on: Reactor) {
    let rig = Rig::start(settings(on));
    for version in [&TLS12, &TLS13] {
        let mut client = connect(rig.tls, version);
        client.send(&[connect_frame("ann"), send_frame(1, b"early")].concat());
        let login = rig.login();
        rig.accept(&login);
        assert_eq!(client.frame()[0] >> 4, 2);
        rig.sendack(&rig.send());
        assert_eq!(client.frame()[0] >> 4, 4);
        client.send(&[0x70]);
        assert_eq!(client.frame(), [0x80]);
        rig.write(login.at, &b"\x50\x03abc"[..]);
        assert_eq!(client.frame(), b"\x50\x03abc");
        rig.post(login.at, Command::Close(login.at, CloseReason::Refused));
        // This read fails if the stream ends without a `close_notify` alert.
        assert!(client.clean_rest().is_empty());
        assert_eq!(rig.closed_reason(), CloseReason::Refused);
    }
    let mut json = connect(rig.tls, &TLS13);
    json.send(br#"{"method":"connect","id":7,"params":{"uid":"ann"}}"#);
    rig.accept(&rig.login());
    assert_eq!(json.json()["id"], 7);
    json.socket.conn.send_close_notify();
    json.socket.flush().unwrap();
    assert_eq!(rig.closed_reason(), CloseReason::Peer);
    assert_eq!(rig.metrics.tls_sessions.get(), 3);
    rig.stop();
}

/// Sends an upgrade to WebSocket, and returns the head of the answer.
pub(crate) fn upgrade(client: &mut Client<Sealed>) -> Vec<u8> {
    client.send(UPGRADE);
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.extend(client.bytes(1));
    }
    head
}

fn websockets_agree_on_http(on: Reactor) {
    let rig = Rig::start(settings(on));
    let socket = Client::connect(rig.wss).socket;
    let mut client = Client::over(StreamOwned::new(session(&TLS13, &["h2", "http/1.1"]), socket));
    assert!(upgrade(&mut client).starts_with(b"HTTP/1.1 101 "));
    assert_eq!(client.socket.conn.alpn_protocol(), Some(&b"http/1.1"[..]));
    client.send(&ws_frame(true, 2, &connect_frame("ann")));
    rig.accept(&rig.login());
    assert_eq!(client.ws().1[0] >> 4, 2);
    rig.reactors.drain();
    assert_eq!(client.ws(), (8, 1001_u16.to_be_bytes().to_vec()));
    assert!(client.clean_rest().is_empty());
    assert_eq!(rig.closed_reason(), CloseReason::Stopping);
    rig.wait(|e| matches!(e, wk_gateway::exchange::Event::Drained(_)).then_some(()));
    rig.reactors.join();
}

fn a_proxy_names_the_client_before_the_handshake(on: Reactor) {
    let rig = Rig::start(settings(on));
    let mut plain = Client::connect(rig.tls);
    for byte in b"PROXY TCP4 203.0.113.7 10.0.0.1 5555 443\r\n" {
        plain.send(&[*byte]);
    }
    let mut client = Client::over(StreamOwned::new(session(&TLS13, &[]), plain.socket));
    client.send(&connect_frame("ann"));
    assert_eq!(rig.login().peer, "203.0.113.7:5555");
    drop(client);
    rig.stop();
}

fn bad_handshakes_end_and_harm_nobody(on: Reactor) {
    let rig = Rig::start(Settings { first_bytes_ms: 5_000, handshake_ms: 7_000, ..settings(on) });
    let (mut good, _) = logged_in(&rig);
    let mut hello = Vec::new();
    session(&TLS13, &[]).write_tls(&mut hello).unwrap();
    // The cases: plain HTTP, a wrong handshake message, half a ClientHello, a ClientHello with nothing after it, and no bytes at all.
    let kinds: [(&[u8], bool); 5] = [
        (b"GET / HTTP/1.1\r\n\r\n", true),
        (&[0x16, 3, 1, 0, 5, 9, 0, 0, 1, 7], true),
        (&hello[..100], false),
        (&hello, false),
        (b"", false),
    ];
    let bad = kinds.map(|(bytes, alert)| {
        let mut bad = Client::connect(rig.tls);
        bad.send(bytes);
        (bad, bytes, alert)
    });
    for (mut bad, bytes, alert) in bad {
        let rest = bad.rest();
        assert_eq!(rest.first() == Some(&21), alert, "{bytes:?}: {rest:?}");
        drop(bad);
        good.send(&[0x70]);
        assert_eq!(good.frame(), [0x80]);
    }
    rig.until(|| [CloseReason::Tls, CloseReason::Handshake].map(|reason| rig.metrics.closed.at(reason.index()).get()) == [2, 3]);
    // A client that sends its handshake one byte at a time is also disconnected.
    let (start, mut slow) = (Instant::now(), Client::connect(rig.wss));
    slow.socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    for byte in hello.iter().cycle() {
        if slow.socket.write_all(&[*byte]).is_err() || matches!(slow.socket.read(&mut [0; 16]), Ok(0)) {
            break;
        }
        assert!(start.elapsed() < DEADLINE);
    }
    assert!(start.elapsed() >= Duration::from_millis(6_900), "{:?}", start.elapsed());
    good.send(&[0x70]);
    assert_eq!(good.frame(), [0x80]);
    drop(good);
    rig.stop();
}

fn many_handshakes_at_once_all_succeed(on: Reactor) {
    let rig = Rig::start(settings(on));
    // Send all ClientHellos before any client continues its handshake.
    let mut clients: Vec<_> = (0..60).map(|n| connect(rig.tls, if n % 2 == 0 { &TLS12 } else { &TLS13 })).collect();
    for client in &mut clients {
        client.socket.conn.write_tls(&mut client.socket.sock).unwrap();
    }
    for (n, client) in clients.iter_mut().enumerate() {
        client.send(&connect_frame(&format!("u{n}")));
    }
    for _ in 0..60 {
        rig.accept(&rig.login());
    }
    for client in &mut clients {
        assert_eq!(client.frame()[0] >> 4, 2);
    }
    drop(clients);
    rig.stop();
}

fn much_goes_both_ways(on: Reactor) {
    let rig = Rig::start(settings(on));
    let (mut client, login) = logged_in(&rig);
    for n in 0..40 {
        client.send(&send_frame(n, &vec![b'x'; 100_000]));
        let send = rig.send();
        assert_eq!((send.sent.client_seq, send.sent.body.len() > 100_000), (n, true));
        rig.sendack(&send);
        rig.write(login.at, vec![0x50; 300_000]);
    }
    let mut acks = 0;
    let mut left = 40 * 300_000;
    while left > 0 || acks < 40 {
        // The output consists of the frames of 300,000 bytes written above, and of SENDACKs of 19 bytes.
        match client.bytes(1)[0] {
            0x50 => left -= client.bytes(299_999).len() + 1,
            _ => acks += client.bytes(18).len() / 18,
        }
    }
    drop(client);
    rig.stop();
}
