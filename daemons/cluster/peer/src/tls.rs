//! Encrypts the connections between nodes.
//!
//! Certificates are self-signed and not checked: each process creates its own. `cluster.token` authenticates the nodes.
//! The proof of the token includes key material of the TLS session (`handshake.rs`), so a man in the middle cannot
//! relay the proof.

use std::io;
use std::sync::Arc;

use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, ServerConfig, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// Name in every certificate.
const SERVER_NAME: &str = "wukongim";
/// Label under which the key material of a TLS session is exported.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-wukongim-node";

/// Connection to another node, encrypted or not.
pub(crate) trait PeerStream: AsyncRead + AsyncWrite + Send + Unpin {
    /// The underlying TCP socket.
    fn socket(&mut self) -> &mut TcpStream;
}

impl PeerStream for TcpStream {
    fn socket(&mut self) -> &mut TcpStream {
        self
    }
}

impl PeerStream for TlsStream<TcpStream> {
    fn socket(&mut self) -> &mut TcpStream {
        self.get_mut().0
    }
}

/// Key material of the TLS session. All zeros if the connection is not encrypted.
pub(crate) type ChannelBinding = [u8; 32];

/// TLS settings for both directions.
pub(crate) struct TlsContext {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl TlsContext {
    /// Creates a key and a certificate.
    pub(crate) fn new() -> io::Result<Self> {
        let provider = Arc::new(wk_tls::crypto_provider());
        // A node that joins opens all its tunnels at once, and is marked as down if that takes too long. With P-384,
        // the default of rcgen, signing and verifying need over ten times as much CPU time.
        let key_pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(io::Error::other)?;
        let params = CertificateParams::new([SERVER_NAME.to_owned()]).map_err(io::Error::other)?;
        let certificate = params.self_signed(&key_pair).map_err(io::Error::other)?;
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key_pair.serialize_der()));
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&[&TLS13]);
        let server = server.map_err(io::Error::other)?.with_no_client_auth();
        let server = server.with_single_cert(vec![certificate.der().clone()], key).map_err(io::Error::other)?;
        let verifier = Arc::new(AcceptAnyCert(provider.signature_verification_algorithms));
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?;
        let client = client.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
        Ok(Self { acceptor: TlsAcceptor::from(Arc::new(server)), connector: TlsConnector::from(Arc::new(client)) })
    }

    /// Encrypts an accepted connection.
    pub(crate) async fn accept(&self, socket: TcpStream) -> io::Result<(Box<dyn PeerStream>, ChannelBinding)> {
        let stream = self.acceptor.accept(socket).await?;
        let channel_binding =
            stream.get_ref().1.export_keying_material([0; 32], EXPORTER_LABEL, None).map_err(io::Error::other)?;
        Ok((Box::new(TlsStream::from(stream)), channel_binding))
    }

    /// Encrypts a dialled connection.
    pub(crate) async fn connect(&self, socket: TcpStream) -> io::Result<(Box<dyn PeerStream>, ChannelBinding)> {
        let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
        let stream = self.connector.connect(name, socket).await?;
        let channel_binding =
            stream.get_ref().1.export_keying_material([0; 32], EXPORTER_LABEL, None).map_err(io::Error::other)?;
        Ok((Box::new(TlsStream::from(stream)), channel_binding))
    }
}

/// Accepts every certificate, but checks that the other side has the private key for it.
#[derive(Debug)]
struct AcceptAnyCert(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AcceptAnyCert {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("only TLS 1.3 is spoken between nodes".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::alg_id;

    use super::*;

    #[tokio::test]
    async fn node_presents_a_p256_key() {
        let tls = TlsContext::new().unwrap();
        let (client, server) = tokio::io::duplex(4096);
        let name = ServerName::try_from(SERVER_NAME).unwrap();
        let (client, _server) =
            tokio::try_join!(tls.connector.connect(name, client), tls.acceptor.accept(server)).unwrap();
        let certificate = &client.get_ref().1.peer_certificates().unwrap()[0];
        let algorithm = alg_id::ECDSA_P256.as_ref();
        assert!(certificate.windows(algorithm.len()).any(|bytes| bytes == algorithm));
    }
}
