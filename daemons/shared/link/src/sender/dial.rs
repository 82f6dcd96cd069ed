//! Opens a stream to a receiver.

use std::io;
use std::path::Path;

use tokio::sync::mpsc;
use wk_proto::link::v1 as pb;
use wk_rpc::{Socket, framing};

use crate::PREFACE;

/// Maximum number of messages that wait for the socket. The window of the outbox limits their items.
const STREAM_QUEUE_LEN: usize = 4;

/// A stream whose Hello was answered.
pub(super) struct OpenStream {
    /// Queue of the outgoing messages.
    pub(super) tx: mpsc::Sender<pb::Up>,
    pub(super) reader: framing::MessageReader<pb::Down>,
    pub(super) welcome: pb::Welcome,
}

/// Connects to the socket and sends the Hello. A receiver that refuses the link disconnects, and logs its reason.
pub(super) async fn open(socket: &Path, hello: pb::Hello) -> io::Result<OpenStream> {
    let (read, write) = Socket::connect(socket).await?.into_split();
    let (tx, outgoing) = mpsc::channel(STREAM_QUEUE_LEN);
    tx.try_send(pb::Up { message: Some(pb::up::Message::Hello(hello)) }).map_err(io::Error::other)?;
    // The task ends with `tx`, or when the receiver disconnects.
    tokio::spawn(framing::write_messages(outgoing, write, PREFACE));
    let mut reader = framing::MessageReader::open(read, PREFACE).await?;
    match reader.message().await?.and_then(|m: pb::Down| m.message) {
        Some(pb::down::Message::Welcome(welcome)) => Ok(OpenStream { tx, reader, welcome }),
        _ => Err(io::Error::other("no welcome")),
    }
}
