use std::io::{Read, Write};

use proptest::prelude::*;
use prost::Message as _;
use rustls::client::ClientConnection;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore, SupportedCipherSuite, SupportedProtocolVersion};
use wk_proto::gateway::v1 as pb;
use wk_testkit::cert_authority::CertAuthority;
use wk_tls::{CertFiles, Certificates};

use super::*;
use crate::messages::HandshakeTracker;

/// TLS settings of a server, and the root certificate that its clients trust.
struct Fixture {
    tls_configs: TlsConfigs,
    roots: RootCertStore,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let cert_authority = CertAuthority::new("root").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let (chain, key) = cert_authority.issue().unwrap();
        let file = dir.path().join("both.pem");
        std::fs::write(&file, chain + &key).unwrap();
        let certificates =
            Certificates::open(CertFiles { certificate: file.clone(), key: file }, wk_os::clock::unix_s());
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(cert_authority.pem().as_bytes()).unwrap()).unwrap();
        Self { tls_configs: TlsConfigs::new(&certificates), roots, _dir: dir }
    }

    fn client(&self, version: &'static SupportedProtocolVersion) -> ClientConnection {
        self.client_with_provider(wk_tls::crypto_provider(), version)
    }

    /// Creates a client that supports only this cipher suite.
    fn client_with_suite(&self, suite: SupportedCipherSuite) -> ClientConnection {
        self.client_with_provider(
            CryptoProvider { cipher_suites: vec![suite], ..wk_tls::crypto_provider() },
            suite.version(),
        )
    }

    fn client_with_provider(
        &self,
        provider: CryptoProvider,
        version: &'static SupportedProtocolVersion,
    ) -> ClientConnection {
        let builder =
            ClientConfig::builder_with_provider(Arc::new(provider)).with_protocol_versions(&[version]).unwrap();
        let config = builder.with_root_certificates(self.roots.clone()).with_no_client_auth();
        ClientConnection::new(Arc::new(config), ServerName::try_from("localhost").unwrap()).unwrap()
    }

    fn server(&self) -> Tls {
        Tls::new(Some(&self.tls_configs), Transport::Wss, HandshakeTracker::default().try_begin().unwrap()).unwrap()
    }
}

/// Passes bytes between client and server until neither has anything to send. The server gets them in pieces of
/// `chunk_len` bytes. Returns the plaintext that the server received.
fn pump(client: &mut ClientConnection, server: &mut Tls, chunk_len: usize) -> Result<Vec<u8>, CloseRequest> {
    let mut received = Vec::new();
    let mut scratch = Vec::new();
    loop {
        let mut sent = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut sent).unwrap();
        }
        for chunk in sent.chunks(chunk_len) {
            server.receive(chunk, &mut scratch, |plaintext| {
                received.extend_from_slice(plaintext);
                Ok(())
            })?;
        }
        let response = server.encrypt(&[]).unwrap();
        if sent.is_empty() && response.is_empty() {
            return Ok(received);
        }
        client_decrypt(client, &response);
    }
}

/// Lets the client decrypt these bytes, and returns the plaintext.
fn client_decrypt(client: &mut ClientConnection, mut bytes: &[u8]) -> Vec<u8> {
    let mut plaintext = Vec::new();
    while !bytes.is_empty() {
        client.read_tls(&mut bytes).unwrap();
        client.process_new_packets().unwrap();
        // Ignore the error: it only means that no more plaintext is available yet.
        drop(client.reader().read_to_end(&mut plaintext));
    }
    plaintext
}

#[test]
fn tls12_and_tls13_round_trip_for_any_chunking() {
    let fixture = Fixture::new();
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        for chunk_len in [1, 7, 2048, usize::MAX] {
            let mut client = fixture.client(version);
            let mut server = fixture.server();
            assert!(pump(&mut client, &mut server, chunk_len).unwrap().is_empty());
            assert!(server.established);
            let payload: Vec<u8> = (0..50_000_u32).map(|n| n.to_le_bytes()[0]).collect();
            client.writer().write_all(&payload).unwrap();
            assert_eq!(pump(&mut client, &mut server, chunk_len).unwrap(), payload);
            let ciphertext = server.encrypt(&payload).unwrap();
            assert!(ciphertext.len() > payload.len());
            assert!(ciphertext.len() < payload.len() + 4 * RECORD_OVERHEAD_BYTES);
            assert_eq!(client_decrypt(&mut client, &ciphertext), payload);
            assert_eq!(
                (server.input.capacity(), server.output.capacity()),
                (0, 0),
                "an idle connection has no buffers"
            );
        }
    }
}

/// Bytes that the client would send now.
fn take_client_output(client: &mut ClientConnection) -> Vec<u8> {
    let mut sent = Vec::new();
    while client.wants_write() {
        client.write_tls(&mut sent).unwrap();
    }
    sent
}

/// Serializes the session and restores it, as in a reexec to a new program.
fn simulate_reexec(server: Tls) -> Tls {
    let server = server.detach_from_rustls().unwrap();
    let mut output = server.pending_output().to_vec();
    let state = server.pack(b"for a program that does not know sessions", &mut output).unwrap();
    let next = Tls::unpack(&pb::TlsState::decode(&*state.encode_to_vec()).unwrap(), &mut output).unwrap();
    assert_eq!((next.pending_output(), output.len()), (server.pending_output(), 0));
    next
}

/// Returns a connected client and server. The server's session has gone through one reexec.
fn pair_after_reexec(fixture: &Fixture, version: &'static SupportedProtocolVersion) -> (ClientConnection, Tls) {
    let mut client = fixture.client(version);
    let mut server = fixture.server();
    pump(&mut client, &mut server, usize::MAX).unwrap();
    let hello = server.encrypt(b"hello").unwrap();
    assert_eq!(client_decrypt(&mut client, &hello), b"hello");
    (client, simulate_reexec(server))
}

#[test]
fn session_survives_reexec_at_any_byte_offset() {
    let fixture = Fixture::new();
    // The certificate has an ECDSA key.
    let suites =
        wk_tls::crypto_provider().cipher_suites.into_iter().filter(|suite| !format!("{suite:?}").contains("_RSA_"));
    for suite in suites {
        let mut split_at = 0;
        let mut len = 0;
        while split_at <= len {
            let mut client = fixture.client_with_suite(suite);
            let mut server = fixture.server();
            pump(&mut client, &mut server, usize::MAX).unwrap();
            // Three reexecs: the first one detaches the session from rustls, and the others pass on the detached
            // session.
            for _ in 0..3 {
                client.writer().write_all(b"how ").unwrap();
                client.writer().write_all(b"are you?").unwrap();
                let sent = take_client_output(&mut client);
                len = sent.len();
                let mut received = Vec::new();
                let mut scratch = Vec::new();
                let mut on_plaintext = |plaintext: &[u8]| {
                    received.extend_from_slice(plaintext);
                    Ok(())
                };
                server.receive(&sent[..split_at], &mut scratch, &mut on_plaintext).unwrap();
                assert!(server.encrypt_pending(b"fine, "));
                server = simulate_reexec(server);
                server.receive(&sent[split_at..], &mut scratch, &mut on_plaintext).unwrap();
                assert_eq!(received, b"how are you?", "{suite:?}, cut at {split_at}");
                let response = server.encrypt(b"and you?").unwrap();
                assert_eq!(client_decrypt(&mut client, &response), b"fine, and you?", "{suite:?}, cut at {split_at}");
            }
            split_at += 1;
        }
        assert!(len > 50, "two records of {suite:?} are longer than {len} bytes");
    }
}

#[test]
fn restored_session_carries_large_data_and_closes_cleanly() {
    let fixture = Fixture::new();
    let payload: Vec<u8> = (0..50_000_u32).map(|n| n.to_le_bytes()[0]).collect();
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let (mut client, mut server) = pair_after_reexec(&fixture, version);
        for chunk_len in [1000, usize::MAX] {
            client.writer().write_all(&payload).unwrap();
            assert_eq!(pump(&mut client, &mut server, chunk_len).unwrap(), payload);
            let ciphertext = server.encrypt(&payload).unwrap();
            assert!(ciphertext.len() > payload.len());
            assert!(ciphertext.len() < payload.len() + 4 * RECORD_OVERHEAD_BYTES);
            assert_eq!(client_decrypt(&mut client, &ciphertext), payload);
            assert_eq!(
                (server.input.capacity(), server.output.capacity()),
                (0, 0),
                "an idle connection has no buffers"
            );
        }
        client.send_close_notify();
        assert_eq!(pump(&mut client, &mut server, usize::MAX), Err(CloseRequest::after_flush(CloseReason::PeerClosed)));
        assert!(server.request_close_notify());
        assert!(server.wants_send());
        let ciphertext = server.encrypt(b"last words").unwrap();
        assert_eq!(client_decrypt(&mut client, &ciphertext), b"last words");
        assert!(client.process_new_packets().unwrap().peer_has_closed());
        assert!(!server.wants_send());
        // A program that does not support the session's cipher sends the closing records.
        let (mut client, mut server) = pair_after_reexec(&fixture, version);
        assert!(server.encrypt_pending(b"one, "));
        let mut output = server.pending_output().to_vec();
        let state = server.pack(b"two", &mut output).unwrap();
        assert!(Tls::unpack(&pb::TlsState { cipher: 99, ..state }, &mut output).is_none());
        assert_eq!(client_decrypt(&mut client, &output), b"one, two");
        assert!(client.process_new_packets().unwrap().peer_has_closed());
    }
}

#[test]
fn key_update_survives_reexec_only_if_rustls_responded() {
    let fixture = Fixture::new();
    let (mut client, mut server) = pair_after_reexec(&fixture, &rustls::version::TLS13);
    client.refresh_traffic_keys().unwrap();
    assert_eq!(pump(&mut client, &mut server, usize::MAX), Err(CloseRequest::TLS));
    let ciphertext = server.encrypt(&[]).unwrap();
    assert!(client_decrypt(&mut client, &ciphertext).is_empty());
    assert!(client.process_new_packets().unwrap().peer_has_closed());
    for responded in [false, true] {
        let mut client = fixture.client(&rustls::version::TLS13);
        let mut server = fixture.server();
        pump(&mut client, &mut server, usize::MAX).unwrap();
        client.refresh_traffic_keys().unwrap();
        pump(&mut client, &mut server, usize::MAX).unwrap();
        if !responded {
            assert!(server.detach_from_rustls().is_none(), "the answer to the client would be lost");
            continue;
        }
        assert!(server.encrypt_pending(b"with the new key"));
        let mut server = simulate_reexec(server);
        let ciphertext = server.encrypt(b", also later").unwrap();
        assert_eq!(client_decrypt(&mut client, &ciphertext), b"with the new key, also later");
        client.writer().write_all(b"good").unwrap();
        assert_eq!(pump(&mut client, &mut server, usize::MAX).unwrap(), b"good");
    }
}

#[test]
fn restored_session_rejects_any_corrupted_byte() {
    let fixture = Fixture::new();
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let (mut client, server) = pair_after_reexec(&fixture, version);
        client.writer().write_all(b"a text").unwrap();
        let sent = take_client_output(&mut client);
        let mut alerts = 0;
        for offset in 0..sent.len() {
            let mut output = Vec::new();
            let state = server.pack(b"", &mut output).unwrap();
            let mut server = Tls::unpack(&state, &mut output).unwrap();
            let mut changed = sent.clone();
            changed[offset] ^= 1;
            let result = server.receive(&changed, &mut Vec::new(), |plaintext| {
                panic!("{plaintext:?} was accepted although byte {offset} was changed")
            });
            let response = server.encrypt(&[]).unwrap();
            match result {
                // The changed byte has increased the record length, so the server waits for more bytes.
                Ok(()) => assert!(response.is_empty()),
                Err(close) => {
                    assert_eq!((close, response.is_empty()), (CloseRequest::TLS, false));
                    alerts += 1;
                }
            }
        }
        assert!(alerts >= sent.len() - 2, "{alerts}");
    }
}

#[test]
fn close_notify_works_in_both_directions() {
    let fixture = Fixture::new();
    let mut client = fixture.client(&rustls::version::TLS13);
    let mut server = fixture.server();
    assert!(!server.request_close_notify(), "the handshake has not begun");
    assert!(!server.wants_send(), "the handshake has not begun");
    pump(&mut client, &mut server, usize::MAX).unwrap();
    assert!(server.request_close_notify());
    assert!(server.wants_send());
    let ciphertext = server.encrypt(b"last words").unwrap();
    assert!(!server.wants_send());
    let mut bytes = &ciphertext[..];
    client.read_tls(&mut bytes).unwrap();
    assert!(client.process_new_packets().unwrap().peer_has_closed());
    client.send_close_notify();
    assert_eq!(pump(&mut client, &mut server, usize::MAX).unwrap_err().reason, CloseReason::PeerClosed);
}

#[test]
fn garbage_gets_an_alert_and_input_is_bounded() {
    let fixture = Fixture::new();
    let mut scratch = Vec::new();
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0x16, 3, 1, 0, 5, 9, 0, 0, 1, 7], &[0x17, 3, 3, 0, 1, 0]] {
        let mut server = fixture.server();
        assert_eq!(server.receive(garbage, &mut scratch, |_| Ok(())), Err(CloseRequest::TLS));
        // The record type is alert (21), and the level is fatal (2).
        let alert = server.encrypt(&[]).unwrap();
        assert_eq!((alert[0], alert[5]), (21, 2), "{garbage:?}");
    }
    // Send a first handshake message that never ends, in up to 64 records of the largest size.
    let mut server = fixture.server();
    let record = |first: bool| {
        let head: &[u8] = if first { &[1, 0, 0xff, 0xff] } else { &[] };
        [&[0x16, 3, 1, 0x40, 0][..], head, &vec![0; RECORD_BYTES_MAX - head.len()]].concat()
    };
    let refused = (0..64).position(|n| server.receive(&record(n == 0), &mut scratch, |_| Ok(())).is_err());
    assert!(refused.is_some_and(|n| n <= 4), "{refused:?}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// If a client changes any of its bytes, the server returns an error or waits. It never panics, and never returns
    /// plaintext that was not sent.
    #[test]
    fn corrupted_byte_never_panics_or_yields_wrong_plaintext(offset in 0usize..4000, new_byte in any::<u8>(),
        chunk_len in 1usize..600, tls13 in any::<bool>()) {
        thread_local!(static FIXTURE: Fixture = Fixture::new());
        FIXTURE.with(|fixture| {
            let version = if tls13 { &rustls::version::TLS13 } else { &rustls::version::TLS12 };
            let mut client = fixture.client(version);
            let mut server = fixture.server();
            let mut scratch = Vec::new();
            let mut total_sent = 0;
            let mut received = Vec::new();
            client.writer().write_all(&[b'x'; 1000]).unwrap();
            for _ in 0..8 {
                let mut sent = Vec::new();
                while client.wants_write() {
                    client.write_tls(&mut sent).unwrap();
                }
                if let Some(byte) = offset.checked_sub(total_sent).and_then(|offset| sent.get_mut(offset)) {
                    *byte = new_byte;
                }
                total_sent += sent.len();
                for chunk in sent.chunks(chunk_len) {
                    let result = server.receive(chunk, &mut scratch, |plaintext| {
                        received.extend_from_slice(plaintext);
                        Ok(())
                    });
                    if result.is_err() {
                        return;
                    }
                }
                let Some(response) = server.encrypt(&[]) else { return };
                let mut bytes = &response[..];
                while !bytes.is_empty() {
                    client.read_tls(&mut bytes).unwrap();
                    if client.process_new_packets().is_err() {
                        break;
                    }
                }
            }
            assert!(received.iter().all(|byte| *byte == b'x'));
        });
    }
}
