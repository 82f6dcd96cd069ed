//! Handshake of a connection between nodes. Both sides say which node they are, and prove that they know `cluster.token`. If this fails, both sides
//! log what to do.
//!
//! The dialling side sends its proof first, so an attacker who dials this port learns nothing about the token.

use std::io;

use prost::Message;
use ring::hmac;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use wk_config::Secret;
use wk_proto::peer::v1 as pb;
use wk_types::NodeId;

use super::secure::Binding;

/// Newest version of the protocol between nodes.
pub const PROTOCOL: u32 = 1;

/// First bytes of every connection. The next byte says whether the rest is encrypted.
const MAGIC: [u8; 4] = *b"wkn1";
const LEFT: &[u8] = b"dialled";
const RIGHT: &[u8] = b"was dialled";

/// The handshake has failed.
#[derive(Debug, thiserror::Error)]
pub enum HelloError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The other side is not the cluster port of a node.
    #[error("what answers there is no cluster port of WuKongIM: look at the address; the port is that of cluster.addr, 11110 by default")]
    Stranger,
    /// Only one side uses encryption.
    #[error("cluster.insecure differs between the two nodes: set it alike")]
    Insecure,
    /// The tokens of both sides differ.
    #[error("cluster.token differs between the two nodes: set the same on all")]
    Token,
    /// Another node answers at this address.
    #[error("node {answers} answers there, not {meant}")]
    Another {
        /// Number of the node that answers.
        answers: u32,
        /// Number of the expected node.
        meant: NodeId,
    },
    /// The other side has refused this node, for this reason.
    #[error("{0}")]
    Refused(String),
    /// A message cannot be decoded.
    #[error("the other node says what this version does not understand")]
    Broken,
}

/// Agrees with the other side whether to encrypt the connection. The dialling side sends first.
///
/// # Errors
/// [`HelloError::Stranger`], [`HelloError::Insecure`], [`HelloError::Io`].
pub async fn begin<S: AsyncRead + AsyncWrite + Unpin>(socket: &mut S, dialled: bool, insecure: bool) -> Result<(), HelloError> {
    let mut ours = [0; 5];
    ours[..4].copy_from_slice(&MAGIC);
    ours[4] = u8::from(!insecure);
    if dialled {
        socket.write_all(&ours).await?;
    }
    let mut theirs = [0; 5];
    match socket.read_exact(&mut theirs).await {
        Err(err) if err.kind() == io::ErrorKind::UnexpectedEof => return Err(HelloError::Stranger),
        read => read?,
    };
    if theirs[..4] != MAGIC {
        return Err(HelloError::Stranger);
    }
    if !dialled {
        socket.write_all(&ours).await?;
    }
    if theirs == ours { Ok(()) } else { Err(HelloError::Insecure) }
}

/// One side of a handshake.
#[derive(Debug, Clone)]
pub struct Side<'a> {
    /// Description of this node. The random bytes are added later.
    pub hello: pb::Hello,
    /// `cluster.token`.
    pub token: &'a Secret,
    /// Key material of the TLS session.
    pub binding: Binding,
}

/// Descriptions that both sides have sent, not authenticated yet.
#[derive(Debug)]
pub struct Hellos {
    ours: Vec<u8>,
    theirs: Vec<u8>,
    /// Decoded description of the other side.
    pub other: pb::Hello,
}

impl Side<'_> {
    fn hello(&self) -> Result<pb::Hello, HelloError> {
        let mut random = vec![0; 32];
        getrandom::fill(&mut random).map_err(io::Error::other)?;
        Ok(pb::Hello { protocol: PROTOCOL, random, ..self.hello.clone() })
    }

    /// Data that a proof signs: a label for the side, the key material of the TLS session, and both descriptions.
    fn words(&self, side: &[u8], hellos: [&[u8]; 2]) -> Vec<u8> {
        let mut words = Vec::new();
        for part in [side, &self.binding, hellos[0], hellos[1]] {
            words.extend_from_slice(&u64::try_from(part.len()).unwrap_or(u64::MAX).to_be_bytes());
            words.extend_from_slice(part);
        }
        words
    }

    fn key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.token.expose().as_bytes())
    }

    fn prove(&self, side: &[u8], hellos: [&[u8]; 2]) -> pb::Proof {
        pb::Proof { hmac: hmac::sign(&self.key(), &self.words(side, hellos)).as_ref().to_vec() }
    }

    fn check(&self, side: &[u8], hellos: [&[u8]; 2], proof: &pb::Proof) -> bool {
        hmac::verify(&self.key(), &self.words(side, hellos), &proof.hmac).is_ok()
    }

    /// First step of the dialling side: exchanges the descriptions, so that it knows which node answers.
    pub async fn ask<S: AsyncRead + AsyncWrite + Unpin>(&self, socket: &mut S) -> Result<Hellos, HelloError> {
        let ours = send(socket, &self.hello()?).await?;
        let (other, theirs) = receive(socket).await?;
        Ok(Hellos { ours, theirs, other })
    }

    /// Second step of the dialling side: exchanges the proofs. Returns the description of the other side, now authenticated.
    pub async fn greet<S: AsyncRead + AsyncWrite + Unpin>(&self, socket: &mut S, hellos: Hellos) -> Result<pb::Hello, HelloError> {
        let Hellos { ours, theirs, other } = hellos;
        send(socket, &self.prove(LEFT, [&ours, &theirs])).await?;
        let (verdict, _): (pb::Verdict, _) = receive(socket).await?;
        let proved = self.check(RIGHT, [&ours, &theirs], &verdict.proof.unwrap_or_default());
        match verdict.refusal {
            refusal if !refusal.is_empty() => Err(HelloError::Refused(refusal)),
            _ if proved => Ok(other),
            _ => Err(HelloError::Token),
        }
    }

    /// Handshake of the side that was dialled. Returns the description of the other side after it has proved the token and `judge` has accepted it.
    ///
    /// # Errors
    /// [`HelloError`]. A refusal is also sent to the other side.
    pub async fn answer<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: &mut S,
        judge: impl FnOnce(&pb::Hello) -> Result<(), String>,
    ) -> Result<pb::Hello, HelloError> {
        let (hello, theirs): (pb::Hello, _) = receive(socket).await?;
        let ours = send(socket, &self.hello()?).await?;
        let (proof, _): (pb::Proof, _) = receive(socket).await?;
        if !self.check(LEFT, [&theirs, &ours], &proof) {
            send(socket, &pb::Verdict { refusal: HelloError::Token.to_string(), proof: None }).await?;
            return Err(HelloError::Token);
        }
        let judged = if hello.protocol == 0 { Err(HelloError::Broken.to_string()) } else { judge(&hello) };
        let proof = Some(self.prove(RIGHT, [&theirs, &ours]));
        send(socket, &pb::Verdict { refusal: judged.clone().err().unwrap_or_default(), proof }).await?;
        judged.map(|()| hello).map_err(HelloError::Refused)
    }
}

/// Sends a message after its length, and returns the bytes of the message.
async fn send<S: AsyncWrite + Unpin>(to: &mut S, message: &impl Message) -> Result<Vec<u8>, HelloError> {
    let bytes = message.encode_to_vec();
    to.write_u16(u16::try_from(bytes.len()).map_err(|_| HelloError::Broken)?).await?;
    to.write_all(&bytes).await?;
    to.flush().await?;
    Ok(bytes)
}

/// Receives a message, and returns it with its bytes.
async fn receive<S: AsyncRead + Unpin, M: Message + Default>(from: &mut S) -> Result<(M, Vec<u8>), HelloError> {
    let mut bytes = vec![0; usize::from(from.read_u16().await?)];
    from.read_exact(&mut bytes).await?;
    let message = M::decode(bytes.as_slice()).map_err(|_| HelloError::Broken)?;
    Ok((message, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Results of a handshake on both sides.
    async fn meet(tokens: [&str; 2], bindings: [u8; 2], allow: bool) -> [Result<u32, String>; 2] {
        let (mut near, mut far) = tokio::io::duplex(4096);
        let [left, right] = tokens.map(Secret::new);
        let of = |node| pb::Hello { node, ..pb::Hello::default() };
        let near_side = Side { hello: of(1), token: &left, binding: [bindings[0]; 32] };
        let far_side = Side { hello: of(2), token: &right, binding: [bindings[1]; 32] };
        let judge = |_: &pb::Hello| if allow { Ok(()) } else { Err("not here".to_owned()) };
        let greet = async {
            let hellos = near_side.ask(&mut near).await?;
            near_side.greet(&mut near, hellos).await
        };
        let (greeted, answered) = tokio::join!(greet, far_side.answer(&mut far, judge));
        [greeted, answered].map(|met| met.map(|hello| hello.node).map_err(|err| err.to_string()))
    }

    #[tokio::test]
    async fn only_nodes_with_the_token_meet() {
        assert_eq!(meet(["a secret", "a secret"], [1, 1], true).await, [Ok(2), Ok(1)]);
        let token = || Err(HelloError::Token.to_string());
        assert_eq!(meet(["a secret", "another"], [1, 1], true).await, [token(), token()]);
        assert_eq!(meet(["", "another"], [1, 1], true).await, [token(), token()]);
        assert_eq!(meet(["a secret", "a secret"], [1, 2], true).await, [token(), token()], "a man in the middle");
        let refused = || Err("not here".to_owned());
        assert_eq!(meet(["a secret", "a secret"], [1, 1], false).await, [refused(), refused()]);
    }

    #[tokio::test]
    async fn strangers_and_other_settings_are_named() {
        let begun = |insecure: [bool; 2]| async move {
            let (mut near, mut far) = tokio::io::duplex(4096);
            let (dialled, came) = tokio::join!(begin(&mut near, true, insecure[0]), begin(&mut far, false, insecure[1]));
            [dialled, came].map(|begun| begun.map_err(|err| err.to_string()))
        };
        assert_eq!(begun([false, false]).await, [Ok(()), Ok(())]);
        let differs = || Err(HelloError::Insecure.to_string());
        assert_eq!(begun([true, false]).await, [differs(), differs()]);
        let (mut near, mut far) = tokio::io::duplex(4096);
        far.write_all(b"HTTP/1.1 400 Bad Request").await.unwrap();
        assert!(matches!(begin(&mut near, true, false).await, Err(HelloError::Stranger)));
        drop(far);
    }
}
