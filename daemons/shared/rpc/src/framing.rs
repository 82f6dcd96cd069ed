//! Protobuf messages on a Unix socket, each after its length as `u32`. The message path uses this instead of gRPC,
//! which needs more CPU for a small message than its handler does.
//!
//! Both sides first send the preface of their protocol. It distinguishes the connection from those of gRPC, which use
//! the same socket.

use std::io;
use std::marker::PhantomData;

use bytes::{BufMut, BytesMut};
use futures_util::StreamExt as _;
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use crate::limits::MESSAGE_BYTES_MAX;
use crate::socket::{ReadHalf, WriteHalf};

/// First bytes of a protocol. No HTTP/2 connection may begin with them.
pub type Preface = [u8; 8];

/// Size up to which several waiting messages are sent in one write. Unit: bytes.
const WRITE_BATCH_BYTES: usize = 64 << 10;

/// Reads messages from a connection.
#[derive(Debug)]
pub struct MessageReader<M> {
    frames: FramedRead<ReadHalf, LengthDelimitedCodec>,
    message: PhantomData<fn() -> M>,
}

impl<M: Message + Default> MessageReader<M> {
    /// Reads the preface, and returns a reader of the messages after it.
    ///
    /// # Errors
    /// The connection has ended, or the peer uses another protocol.
    pub async fn open(mut half: ReadHalf, preface: Preface) -> io::Result<Self> {
        let mut received = Preface::default();
        half.read_exact(&mut received).await?;
        if received != preface {
            return Err(io::Error::other("the peer uses another protocol"));
        }
        let codec = LengthDelimitedCodec::builder().little_endian().max_frame_length(MESSAGE_BYTES_MAX).new_codec();
        Ok(Self { frames: FramedRead::new(half, codec), message: PhantomData })
    }

    /// Returns the next message. `None`: the connection has ended.
    ///
    /// # Errors
    /// The connection is broken, or the message is invalid.
    ///
    /// # Cancel safety
    /// A message is read completely or not at all.
    pub async fn message(&mut self) -> io::Result<Option<M>> {
        let Some(frame) = self.frames.next().await.transpose()? else { return Ok(None) };
        M::decode(frame.freeze()).map(Some).map_err(io::Error::other)
    }
}

/// Writes the preface and then the messages from the channel until its senders are gone, then closes this direction.
/// Waiting messages are sent together.
///
/// # Errors
/// The connection is broken.
pub async fn write_messages<M: Message>(
    mut messages: mpsc::Receiver<M>,
    mut half: WriteHalf,
    preface: Preface,
) -> io::Result<()> {
    half.write_all(&preface).await?;
    let mut out = BytesMut::new();
    while let Some(message) = messages.recv().await {
        put_frame(&mut out, &message);
        while out.len() < WRITE_BATCH_BYTES
            && let Ok(message) = messages.try_recv()
        {
            put_frame(&mut out, &message);
        }
        half.write_all_buf(&mut out).await?;
    }
    half.shutdown().await
}

fn put_frame<M: Message>(out: &mut BytesMut, message: &M) {
    let len = message.encoded_len();
    out.reserve(4 + len);
    // Messages are far below 4 GiB. The reader would refuse a longer one.
    out.put_u32_le(u32::try_from(len).unwrap_or(u32::MAX));
    message.encode_raw(out);
}
