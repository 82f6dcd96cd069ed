//! Handshake of a connection between nodes. Both sides say which node they are, and prove that they know
//! `cluster.token`. If this fails, both sides log what to do.
//!
//! The dialling side sends its proof first, so an attacker who dials this port learns nothing about the token.
//!
//! While the token is being changed, a node has two. It dials with the first, accepts both, and answers with the one
//! that the dialling side has used. So it also works with a node that knows only the token that is dialled with.

use std::io;

use prost::Message;
use ring::hmac;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use wk_config::ClusterTokens;
use wk_proto::Reason;
use wk_proto::peer::v1 as pb;
use wk_types::NodeId;

use crate::tls::ChannelBinding;

/// Newest version of the protocol between nodes.
pub const PROTOCOL_VERSION: u32 = 1;

/// First bytes of every connection. The next byte says whether the rest is encrypted.
const MAGIC: [u8; 4] = *b"wkn1";
const DIALER_LABEL: &[u8] = b"dialled";
const ACCEPTOR_LABEL: &[u8] = b"was dialled";

/// The handshake has failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The other side is not the cluster port of a node.
    #[error(
        "the server there is not a cluster port of WuKongIM: check the address; the port is that of cluster.addr, \
         11110 by default"
    )]
    NotANode,
    /// Only one side uses encryption.
    #[error("cluster.insecure differs between the two nodes: set the same value")]
    EncryptionMismatch,
    /// The tokens of both sides differ.
    #[error("cluster.token differs between the two nodes: set the same on all")]
    TokenMismatch,
    /// Another node answers at this address.
    #[error("node {actual} answers there, not {expected}")]
    WrongNode {
        /// Number of the node that answers.
        actual: u32,
        /// Number of the expected node.
        expected: NodeId,
    },
    /// The other side has refused this node, for this reason.
    #[error("{0}")]
    Refused(String),
    /// A message cannot be decoded.
    #[error("the other node sent a message that this version does not understand")]
    Malformed,
}

impl HandshakeError {
    /// The error as a code with values, if it has one.
    pub(crate) fn reason(&self) -> Option<&Reason> {
        let Self::Io(err) = self else { return None };
        err.get_ref()?.downcast_ref()
    }
}

/// Agrees with the other side whether to encrypt the connection. The dialling side sends first.
///
/// # Errors
/// [`HandshakeError::NotANode`], [`HandshakeError::EncryptionMismatch`], [`HandshakeError::Io`].
pub async fn exchange_preamble<S: AsyncRead + AsyncWrite + Unpin>(
    socket: &mut S,
    is_dialer: bool,
    insecure: bool,
) -> Result<(), HandshakeError> {
    let mut ours = [0; 5];
    ours[..4].copy_from_slice(&MAGIC);
    ours[4] = u8::from(!insecure);
    if is_dialer {
        socket.write_all(&ours).await?;
    }
    let mut theirs = [0; 5];
    match socket.read_exact(&mut theirs).await {
        Err(err) if err.kind() == io::ErrorKind::UnexpectedEof => return Err(HandshakeError::NotANode),
        read => read?,
    };
    if theirs[..4] != MAGIC {
        return Err(HandshakeError::NotANode);
    }
    if !is_dialer {
        socket.write_all(&ours).await?;
    }
    if theirs == ours { Ok(()) } else { Err(HandshakeError::EncryptionMismatch) }
}

/// One side of a handshake.
#[derive(Debug, Clone)]
pub struct Handshake<'a> {
    /// Description of this node. The random bytes are added later.
    pub hello: pb::Hello,
    /// `cluster.token`.
    pub token: &'a ClusterTokens,
    /// Key material of the TLS session.
    pub channel_binding: ChannelBinding,
}

/// Descriptions that both sides have sent, not authenticated yet.
#[derive(Debug)]
pub struct HelloPair {
    ours: Vec<u8>,
    theirs: Vec<u8>,
    /// Decoded description of the other side.
    pub peer_hello: pb::Hello,
}

/// Response to the proof of the dialling side.
struct HandshakeOutcome {
    /// Empty: the connection is accepted.
    refusal: String,
    /// The other side has proved the token.
    is_authentic: bool,
}

impl Handshake<'_> {
    fn hello_with_nonce(&self) -> Result<pb::Hello, HandshakeError> {
        let mut random = vec![0; 32];
        getrandom::fill(&mut random).map_err(io::Error::other)?;
        Ok(pb::Hello { protocol: PROTOCOL_VERSION, random, ..self.hello.clone() })
    }

    /// Data that a proof signs: a label for the side, the key material of the TLS session, and both descriptions.
    fn transcript(&self, label: &[u8], hellos: [&[u8]; 2]) -> Vec<u8> {
        let mut transcript = Vec::new();
        for part in [label, &self.channel_binding, hellos[0], hellos[1]] {
            transcript.extend_from_slice(&u64::try_from(part.len()).unwrap_or(u64::MAX).to_be_bytes());
            transcript.extend_from_slice(part);
        }
        transcript
    }

    /// Keys of this node's tokens. It dials with the first.
    fn keys(&self) -> impl Iterator<Item = hmac::Key> {
        self.token.all().iter().map(|token| hmac::Key::new(hmac::HMAC_SHA256, token.expose().as_bytes()))
    }

    fn prove(&self, key: &hmac::Key, label: &[u8], hellos: [&[u8]; 2]) -> pb::Proof {
        pb::Proof { hmac: hmac::sign(key, &self.transcript(label, hellos)).as_ref().to_vec() }
    }

    /// Returns the key with which the proof was made. `None`: it is of no token of this node.
    fn verify(&self, label: &[u8], hellos: [&[u8]; 2], proof: &pb::Proof) -> Option<hmac::Key> {
        let transcript = self.transcript(label, hellos);
        self.keys().find(|key| hmac::verify(key, &transcript, &proof.hmac).is_ok())
    }

    /// First step of the dialling side: exchanges the descriptions, so that it knows which node answers.
    pub async fn exchange_hellos<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: &mut S,
    ) -> Result<HelloPair, HandshakeError> {
        let ours = send(socket, &self.hello_with_nonce()?).await?;
        let (peer_hello, theirs) = receive(socket).await?;
        Ok(HelloPair { ours, theirs, peer_hello })
    }

    /// Second step of the dialling side: exchanges the proofs. Returns the description of the other side, now
    /// authenticated.
    pub async fn exchange_proofs<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: &mut S,
        hello_pair: HelloPair,
    ) -> Result<pb::Hello, HandshakeError> {
        match self.request_outcome(socket, &hello_pair).await? {
            HandshakeOutcome { refusal, .. } if !refusal.is_empty() => Err(HandshakeError::Refused(refusal)),
            HandshakeOutcome { is_authentic: true, .. } => Ok(hello_pair.peer_hello),
            HandshakeOutcome { .. } => Err(HandshakeError::TokenMismatch),
        }
    }

    /// Like [`Handshake::exchange_proofs`], but also succeeds if the other side proves the token and refuses this node.
    pub(crate) async fn identify<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: &mut S,
        hello_pair: HelloPair,
    ) -> Result<pb::Hello, HandshakeError> {
        let outcome = self.request_outcome(socket, &hello_pair).await?;
        if !outcome.is_authentic {
            return Err(HandshakeError::TokenMismatch);
        }
        Ok(hello_pair.peer_hello)
    }

    async fn request_outcome<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: &mut S,
        HelloPair { ours, theirs, .. }: &HelloPair,
    ) -> Result<HandshakeOutcome, HandshakeError> {
        let key = self.keys().next().ok_or(HandshakeError::TokenMismatch)?;
        send(socket, &self.prove(&key, DIALER_LABEL, [ours, theirs])).await?;
        let (result, _): (pb::HandshakeResult, _) = receive(socket).await?;
        let is_authentic = self.verify(ACCEPTOR_LABEL, [ours, theirs], &result.proof.unwrap_or_default()).is_some();
        Ok(HandshakeOutcome { refusal: result.refusal, is_authentic })
    }

    /// Handshake of the side that was dialled. Returns the id and the description of the other side after it has proved
    /// the token and `authorize` has accepted it.
    ///
    /// # Errors
    /// [`HandshakeError`]. A refusal is also sent to the other side.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: &mut S,
        authorize: impl FnOnce(NodeId, &pb::Hello) -> Result<(), String>,
    ) -> Result<(NodeId, pb::Hello), HandshakeError> {
        let (hello, theirs): (pb::Hello, _) = receive(socket).await?;
        let ours = send(socket, &self.hello_with_nonce()?).await?;
        let (proof, _): (pb::Proof, _) = receive(socket).await?;
        let Some(key) = self.verify(DIALER_LABEL, [&theirs, &ours], &proof) else {
            send(socket, &pb::HandshakeResult { refusal: HandshakeError::TokenMismatch.to_string(), proof: None })
                .await?;
            return Err(HandshakeError::TokenMismatch);
        };
        let decision = match NodeId::try_from(hello.node) {
            _ if hello.protocol == 0 => Err(HandshakeError::Malformed.to_string()),
            Ok(node) => authorize(node, &hello).map(|()| node),
            Err(err) => Err(err.to_string()),
        };
        let proof = Some(self.prove(&key, ACCEPTOR_LABEL, [&theirs, &ours]));
        send(socket, &pb::HandshakeResult { refusal: decision.clone().err().unwrap_or_default(), proof }).await?;
        decision.map(|node| (node, hello)).map_err(HandshakeError::Refused)
    }
}

/// Sends a message after its length, and returns the bytes of the message.
async fn send<S: AsyncWrite + Unpin>(writer: &mut S, message: &impl Message) -> Result<Vec<u8>, HandshakeError> {
    let bytes = message.encode_to_vec();
    writer.write_u16(u16::try_from(bytes.len()).map_err(|_| HandshakeError::Malformed)?).await?;
    writer.write_all(&bytes).await?;
    writer.flush().await?;
    Ok(bytes)
}

/// Receives a message, and returns it with its bytes.
async fn receive<S: AsyncRead + Unpin, M: Message + Default>(reader: &mut S) -> Result<(M, Vec<u8>), HandshakeError> {
    let mut bytes = vec![0; usize::from(reader.read_u16().await?)];
    reader.read_exact(&mut bytes).await?;
    let message = M::decode(bytes.as_slice()).map_err(|_| HandshakeError::Malformed)?;
    Ok((message, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Results of a handshake on both sides. A `+` separates the tokens of a side.
    async fn run_handshake(tokens: [&str; 2], bindings: [u8; 2], allow: bool) -> [Result<u32, String>; 2] {
        let (mut client, mut server) = tokio::io::duplex(4096);
        let [client_token, server_token] = tokens.map(|tokens| ClusterTokens::new(tokens.split('+')));
        let hello_of = |node| pb::Hello { node, ..pb::Hello::default() };
        let client_side = Handshake { hello: hello_of(1), token: &client_token, channel_binding: [bindings[0]; 32] };
        let server_side = Handshake { hello: hello_of(2), token: &server_token, channel_binding: [bindings[1]; 32] };
        let authorize = |_, _: &pb::Hello| if allow { Ok(()) } else { Err("not here".to_owned()) };
        let dial = async {
            let hellos = client_side.exchange_hellos(&mut client).await?;
            client_side.exchange_proofs(&mut client, hellos).await
        };
        let (dialer_result, acceptor_result) = tokio::join!(dial, server_side.accept(&mut server, authorize));
        [dialer_result, acceptor_result.map(|(_, hello)| hello)]
            .map(|result| result.map(|hello| hello.node).map_err(|err| err.to_string()))
    }

    #[tokio::test]
    async fn handshake_requires_same_token_and_tls_session() {
        assert_eq!(run_handshake(["a secret", "a secret"], [1, 1], true).await, [Ok(2), Ok(1)]);
        let token_error = || Err(HandshakeError::TokenMismatch.to_string());
        assert_eq!(run_handshake(["a secret", "another"], [1, 1], true).await, [token_error(), token_error()]);
        assert_eq!(run_handshake(["a secret", ""], [1, 1], true).await, [token_error(), token_error()]);
        assert_eq!(
            run_handshake(["a secret", "a secret"], [1, 2], true).await,
            [token_error(), token_error()],
            "a man in the middle"
        );
        let refused = || Err("not here".to_owned());
        assert_eq!(run_handshake(["a secret", "a secret"], [1, 1], false).await, [refused(), refused()]);
    }

    #[tokio::test]
    async fn node_without_token_neither_proves_nor_accepts_the_empty_key() {
        let token = ClusterTokens::default();
        let side = Handshake { hello: pb::Hello::default(), token: &token, channel_binding: [1; 32] };
        let proof = side.prove(&hmac::Key::new(hmac::HMAC_SHA256, b""), DIALER_LABEL, [b"a", b"b"]);
        assert!(side.verify(DIALER_LABEL, [b"a", b"b"], &proof).is_none());

        let (mut socket, _other_end) = tokio::io::duplex(4096);
        let hellos =
            HelloPair { ours: Default::default(), theirs: Default::default(), peer_hello: pb::Hello::default() };
        assert!(matches!(side.exchange_proofs(&mut socket, hellos).await, Err(HandshakeError::TokenMismatch)));
    }

    #[tokio::test]
    async fn neighbouring_steps_of_a_token_change_connect_in_both_directions() {
        for [earlier, later] in [["old", "old+new"], ["old+new", "new+old"], ["new+old", "new"]] {
            for tokens in [[earlier, later], [later, earlier]] {
                assert_eq!(run_handshake(tokens, [1, 1], true).await, [Ok(2), Ok(1)], "{tokens:?}");
            }
        }
        for tokens in [["new+old", "old"], ["other", "old+new"]] {
            let results = run_handshake(tokens, [1, 1], true).await;
            assert_eq!(results, [(); 2].map(|()| Err(HandshakeError::TokenMismatch.to_string())), "{tokens:?}");
        }
    }

    #[tokio::test]
    async fn preamble_detects_non_nodes_and_encryption_mismatch() {
        let negotiate = |insecure: [bool; 2]| async move {
            let (mut client, mut server) = tokio::io::duplex(4096);
            let (dialer_result, acceptor_result) = tokio::join!(
                exchange_preamble(&mut client, true, insecure[0]),
                exchange_preamble(&mut server, false, insecure[1])
            );
            [dialer_result, acceptor_result].map(|result| result.map_err(|err| err.to_string()))
        };
        assert_eq!(negotiate([false, false]).await, [Ok(()), Ok(())]);
        let mismatch = || Err(HandshakeError::EncryptionMismatch.to_string());
        assert_eq!(negotiate([true, false]).await, [mismatch(), mismatch()]);
        let (mut client, mut server) = tokio::io::duplex(4096);
        server.write_all(b"HTTP/1.1 400 Bad Request").await.unwrap();
        assert!(matches!(exchange_preamble(&mut client, true, false).await, Err(HandshakeError::NotANode)));
        drop(server);
    }
}
