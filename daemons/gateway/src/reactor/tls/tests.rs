use std::io::{Read, Write};

use proptest::prelude::*;
use prost::Message as _;
use rustls::client::ClientConnection;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore, SupportedCipherSuite, SupportedProtocolVersion};
use wk_proto::gateway::v1 as pb;
use wk_testkit::authority::Authority;
use wk_tls::{Certificates, Files};

use super::*;
use crate::exchange::Handshakes;

/// TLS settings of a server, and the root certificate that its clients trust.
struct World {
    secure: Secure,
    roots: RootCertStore,
    _dir: tempfile::TempDir,
}

impl World {
    fn new() -> Self {
        let (authority, dir) = (Authority::new("root").unwrap(), tempfile::tempdir().unwrap());
        let (chain, key) = authority.issue().unwrap();
        let file = dir.path().join("both.pem");
        std::fs::write(&file, chain + &key).unwrap();
        let certificates = Certificates::open(Files { certificate: file.clone(), key: file }, wk_rpc::clock::unix_s());
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).unwrap()).unwrap();
        Self { secure: Secure::new(&certificates), roots, _dir: dir }
    }

    fn client(&self, version: &'static SupportedProtocolVersion) -> ClientConnection {
        self.client_with(default_provider(), version)
    }

    /// Creates a client that supports only this cipher suite.
    fn client_of(&self, suite: SupportedCipherSuite) -> ClientConnection {
        self.client_with(CryptoProvider { cipher_suites: vec![suite], ..default_provider() }, suite.version())
    }

    fn client_with(&self, provider: CryptoProvider, version: &'static SupportedProtocolVersion) -> ClientConnection {
        let builder = ClientConfig::builder_with_provider(Arc::new(provider)).with_protocol_versions(&[version]).unwrap();
        let config = builder.with_root_certificates(self.roots.clone()).with_no_client_auth();
        ClientConnection::new(Arc::new(config), ServerName::try_from("localhost").unwrap()).unwrap()
    }

    fn server(&self) -> Tls {
        Tls::new(Some(&self.secure), Transport::Wss, Handshakes::default().begin().unwrap()).unwrap()
    }
}

/// Passes bytes between client and server until neither has anything to send. The server gets them in pieces of `cut` bytes. Returns the plaintext
/// that the server received.
fn talk(client: &mut ClientConnection, server: &mut Tls, cut: usize) -> Result<Vec<u8>, End> {
    let (mut heard, mut shared) = (Vec::new(), Vec::new());
    loop {
        let mut sent = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut sent).unwrap();
        }
        for piece in sent.chunks(cut) {
            server.receive(piece, &mut shared, |clear| {
                heard.extend_from_slice(clear);
                Ok(())
            })?;
        }
        let answer = server.seal(&[]).unwrap();
        if sent.is_empty() && answer.is_empty() {
            return Ok(heard);
        }
        hear(client, &answer);
    }
}

/// Lets the client decrypt these bytes, and returns the plaintext.
fn hear(client: &mut ClientConnection, mut bytes: &[u8]) -> Vec<u8> {
    let mut clear = Vec::new();
    while !bytes.is_empty() {
        client.read_tls(&mut bytes).unwrap();
        client.process_new_packets().unwrap();
        // Ignore the error: it only means that no more plaintext is available yet.
        drop(client.reader().read_to_end(&mut clear));
    }
    clear
}

#[test]
fn both_versions_talk_whatever_the_cuts() {
    let world = World::new();
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        for cut in [1, 7, 2048, usize::MAX] {
            let (mut client, mut server) = (world.client(version), world.server());
            assert!(talk(&mut client, &mut server, cut).unwrap().is_empty() && server.open);
            let long: Vec<u8> = (0..50_000_u32).map(|n| n.to_le_bytes()[0]).collect();
            client.writer().write_all(&long).unwrap();
            assert_eq!(talk(&mut client, &mut server, cut).unwrap(), long);
            let sealed = server.seal(&long).unwrap();
            assert!(sealed.len() > long.len() && sealed.len() < long.len() + 4 * RECORD_MORE);
            assert_eq!(hear(&mut client, &sealed), long);
            assert_eq!((server.input.capacity(), server.output.capacity()), (0, 0), "an idle connection has no buffers");
        }
    }
}

/// Bytes that the client would send now.
fn sealed_by(client: &mut ClientConnection) -> Vec<u8> {
    let mut sent = Vec::new();
    while client.wants_write() {
        client.write_tls(&mut sent).unwrap();
    }
    sent
}

/// Serializes the session and restores it, as in a handover to a new program.
fn exchanged(server: Tls) -> Tls {
    let server = server.without_rustls().unwrap();
    let mut output = server.waiting().to_vec();
    let state = server.pack(b"for a program that does not know sessions", &mut output).unwrap();
    let next = Tls::unpack(&pb::TlsState::decode(&*state.encode_to_vec()).unwrap(), &mut output).unwrap();
    assert_eq!((next.waiting(), output.len()), (server.waiting(), 0));
    next
}

/// Returns a connected client and server. The server's session has gone through one handover.
fn after_an_exchange(world: &World, version: &'static SupportedProtocolVersion) -> (ClientConnection, Tls) {
    let (mut client, mut server) = (world.client(version), world.server());
    talk(&mut client, &mut server, usize::MAX).unwrap();
    let hello = server.seal(b"hello").unwrap();
    assert_eq!(hear(&mut client, &hello), b"hello");
    (client, exchanged(server))
}

#[test]
fn a_session_goes_on_in_other_programs_wherever_it_is_cut() {
    let world = World::new();
    // The certificate has an ECDSA key.
    let suites = default_provider().cipher_suites.into_iter().filter(|suite| !format!("{suite:?}").contains("_RSA_"));
    for suite in suites {
        let (mut cut, mut len) = (0, 0);
        while cut <= len {
            let (mut client, mut server) = (world.client_of(suite), world.server());
            talk(&mut client, &mut server, usize::MAX).unwrap();
            // Three handovers: the first one detaches the session from rustls, and the others pass on the detached session.
            for _ in 0..3 {
                client.writer().write_all(b"how ").unwrap();
                client.writer().write_all(b"are you?").unwrap();
                let sent = sealed_by(&mut client);
                len = sent.len();
                let (mut heard, mut shared) = (Vec::new(), Vec::new());
                let mut take = |clear: &[u8]| {
                    heard.extend_from_slice(clear);
                    Ok(())
                };
                server.receive(&sent[..cut], &mut shared, &mut take).unwrap();
                assert!(server.seal_ahead(b"fine, "));
                server = exchanged(server);
                server.receive(&sent[cut..], &mut shared, &mut take).unwrap();
                assert_eq!(heard, b"how are you?", "{suite:?}, cut at {cut}");
                let answer = server.seal(b"and you?").unwrap();
                assert_eq!(hear(&mut client, &answer), b"fine, and you?", "{suite:?}, cut at {cut}");
            }
            cut += 1;
        }
        assert!(len > 50, "two records of {suite:?} are longer than {len} bytes");
    }
}

#[test]
fn an_exchanged_session_carries_much_and_ends_as_others() {
    let world = World::new();
    let long: Vec<u8> = (0..50_000_u32).map(|n| n.to_le_bytes()[0]).collect();
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let (mut client, mut server) = after_an_exchange(&world, version);
        for cut in [1000, usize::MAX] {
            client.writer().write_all(&long).unwrap();
            assert_eq!(talk(&mut client, &mut server, cut).unwrap(), long);
            let sealed = server.seal(&long).unwrap();
            assert!(sealed.len() > long.len() && sealed.len() < long.len() + 4 * RECORD_MORE);
            assert_eq!(hear(&mut client, &sealed), long);
            assert_eq!((server.input.capacity(), server.output.capacity()), (0, 0), "an idle connection has no buffers");
        }
        client.send_close_notify();
        assert_eq!(talk(&mut client, &mut server, usize::MAX), Err(End::after_flush(CloseReason::Peer)));
        assert!(server.end() && server.wants_send());
        let sealed = server.seal(b"last words").unwrap();
        assert_eq!(hear(&mut client, &sealed), b"last words");
        assert!(client.process_new_packets().unwrap().peer_has_closed() && !server.wants_send());
        // A program that does not support the session's cipher sends the closing records.
        let (mut client, mut server) = after_an_exchange(&world, version);
        assert!(server.seal_ahead(b"one, "));
        let mut output = server.waiting().to_vec();
        let state = server.pack(b"two", &mut output).unwrap();
        assert!(Tls::unpack(&pb::TlsState { cipher: 99, ..state }, &mut output).is_none());
        assert_eq!(hear(&mut client, &output), b"one, two");
        assert!(client.process_new_packets().unwrap().peer_has_closed());
    }
}

#[test]
fn a_client_that_changes_its_keys_connects_again_unless_rustls_has_answered() {
    let world = World::new();
    let (mut client, mut server) = after_an_exchange(&world, &rustls::version::TLS13);
    client.refresh_traffic_keys().unwrap();
    assert_eq!(talk(&mut client, &mut server, usize::MAX), Err(End::TLS));
    let sealed = server.seal(&[]).unwrap();
    assert!(hear(&mut client, &sealed).is_empty() && client.process_new_packets().unwrap().peer_has_closed());
    for answered in [false, true] {
        let (mut client, mut server) = (world.client(&rustls::version::TLS13), world.server());
        talk(&mut client, &mut server, usize::MAX).unwrap();
        client.refresh_traffic_keys().unwrap();
        talk(&mut client, &mut server, usize::MAX).unwrap();
        if !answered {
            assert!(server.without_rustls().is_none(), "the answer to the client would be lost");
            continue;
        }
        assert!(server.seal_ahead(b"with the new key"));
        let mut server = exchanged(server);
        let sealed = server.seal(b", also later").unwrap();
        assert_eq!(hear(&mut client, &sealed), b"with the new key, also later");
        client.writer().write_all(b"good").unwrap();
        assert_eq!(talk(&mut client, &mut server, usize::MAX).unwrap(), b"good");
    }
}

#[test]
fn an_exchanged_session_takes_no_changed_byte() {
    let world = World::new();
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let (mut client, server) = after_an_exchange(&world, version);
        client.writer().write_all(b"a text").unwrap();
        let (sent, mut told) = (sealed_by(&mut client), 0);
        for at in 0..sent.len() {
            let mut output = Vec::new();
            let state = server.pack(b"", &mut output).unwrap();
            let mut server = Tls::unpack(&state, &mut output).unwrap();
            let mut changed = sent.clone();
            changed[at] ^= 1;
            let result = server.receive(&changed, &mut Vec::new(), |clear| panic!("{clear:?} was taken, byte {at} is another"));
            let answer = server.seal(&[]).unwrap();
            match result {
                // The changed byte has increased the record length, so the server waits for more bytes.
                Ok(()) => assert!(answer.is_empty()),
                Err(end) => {
                    assert_eq!((end, answer.is_empty()), (End::TLS, false));
                    told += 1;
                }
            }
        }
        assert!(told >= sent.len() - 2, "{told}");
    }
}

#[test]
fn the_end_is_said_in_both_directions() {
    let world = World::new();
    let (mut client, mut server) = (world.client(&rustls::version::TLS13), world.server());
    assert!(!server.end() && !server.wants_send(), "nobody is there yet");
    talk(&mut client, &mut server, usize::MAX).unwrap();
    assert!(server.end() && server.wants_send());
    let sealed = server.seal(b"last words").unwrap();
    assert!(!server.wants_send());
    let mut bytes = &sealed[..];
    client.read_tls(&mut bytes).unwrap();
    assert!(client.process_new_packets().unwrap().peer_has_closed());
    client.send_close_notify();
    assert_eq!(talk(&mut client, &mut server, usize::MAX).unwrap_err().reason, CloseReason::Peer);
}

#[test]
fn garbage_is_answered_with_an_alert_and_bounded() {
    let (world, mut shared) = (World::new(), Vec::new());
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0x16, 3, 1, 0, 5, 9, 0, 0, 1, 7], &[0x17, 3, 3, 0, 1, 0]] {
        let mut server = world.server();
        assert_eq!(server.receive(garbage, &mut shared, |_| Ok(())), Err(End::TLS));
        // The record type is alert (21), and the level is fatal (2).
        let alert = server.seal(&[]).unwrap();
        assert_eq!((alert[0], alert[5]), (21, 2), "{garbage:?}");
    }
    // Send a first handshake message that never ends, in up to 64 records of the largest size.
    let mut server = world.server();
    let record = |first: bool| {
        let head: &[u8] = if first { &[1, 0, 0xff, 0xff] } else { &[] };
        [&[0x16, 3, 1, 0x40, 0][..], head, &vec![0; RECORD_BYTES_MAX - head.len()]].concat()
    };
    let refused = (0..64).position(|n| server.receive(&record(n == 0), &mut shared, |_| Ok(())).is_err());
    assert!(refused.is_some_and(|n| n <= 4), "{refused:?}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// If a client changes any of its bytes, the server returns an error or waits. It never panics, and never returns plaintext that was not sent.
    #[test]
    fn a_changed_byte_breaks_one_session_only(at in 0usize..4000, with in any::<u8>(), cut in 1usize..600, tls13 in any::<bool>()) {
        thread_local!(static WORLD: World = World::new());
        WORLD.with(|world| {
            let version = if tls13 { &rustls::version::TLS13 } else { &rustls::version::TLS12 };
            let mut client = world.client(version);
            let mut server = world.server();
            let mut shared = Vec::new();
            let mut seen = 0;
            let mut heard = Vec::new();
            client.writer().write_all(&[b'x'; 1000]).unwrap();
            for _ in 0..8 {
                let mut sent = Vec::new();
                while client.wants_write() {
                    client.write_tls(&mut sent).unwrap();
                }
                if let Some(byte) = at.checked_sub(seen).and_then(|at| sent.get_mut(at)) {
                    *byte = with;
                }
                seen += sent.len();
                for piece in sent.chunks(cut) {
                    let taken = server.receive(piece, &mut shared, |clear| {
                        heard.extend_from_slice(clear);
                        Ok(())
                    });
                    if taken.is_err() {
                        return;
                    }
                }
                let Some(answer) = server.seal(&[]) else { return };
                let mut bytes = &answer[..];
                while !bytes.is_empty() {
                    client.read_tls(&mut bytes).unwrap();
                    if client.process_new_packets().is_err() {
                        break;
                    }
                }
            }
            assert!(heard.iter().all(|byte| *byte == b'x'));
        });
    }
}
