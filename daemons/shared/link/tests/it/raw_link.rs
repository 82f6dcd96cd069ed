//! Raw end of a link, with which a test can play a process of another release.

use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use wk_link::PREFACE;

pub(super) struct RawLink(pub(super) UnixStream);

impl RawLink {
    pub(super) async fn write_preface(&mut self) {
        self.0.write_all(&PREFACE).await.expect("the other end reads");
    }

    /// Returns whether the other end begins with the preface. Otherwise it has refused the link.
    pub(super) async fn read_preface(&mut self) -> bool {
        let mut preface = [0; PREFACE.len()];
        self.0.read_exact(&mut preface).await.is_ok() && preface == PREFACE
    }

    pub(super) async fn write(&mut self, message: &impl Message) {
        let message = message.encode_to_vec();
        self.0.write_u32_le(message.len().try_into().expect("a short message")).await.expect("the other end reads");
        self.0.write_all(&message).await.expect("the other end reads");
    }

    /// Returns the next message. `None`: the other end has disconnected.
    pub(super) async fn read<M: Message + Default>(&mut self) -> Option<M> {
        let mut message = vec![0; self.0.read_u32_le().await.ok()?.try_into().ok()?];
        self.0.read_exact(&mut message).await.ok()?;
        Some(M::decode(&*message).expect("a message"))
    }
}
