//! Frames on a Unix socket, which carry the messages of a link: `u32` length, then the message.
//!
//! Both sides first send [`PREFACE`]. It distinguishes link connections from gRPC connections, which use the same
//! socket.

use std::io;
use std::marker::PhantomData;

use bytes::{BufMut, BytesMut};
use futures_util::StreamExt as _;
use prost::Message;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};
use wk_rpc::socket::{ReadHalf, WriteHalf};

/// First bytes of both sides. No HTTP/2 connection begins with them.
pub const PREFACE: [u8; 8] = *b"wk-link1";

/// Size up to which several waiting messages are sent in one write. Unit: bytes.
const WRITE_BATCH_BYTES: usize = 64 << 10;
/// Maximum size of a message: a full batch plus one item of the largest size, with room for headers. Unit: bytes.
const MESSAGE_BYTES_MAX: usize = 8 << 20;

/// Reads messages from a connection.
pub(crate) struct MessageReader<M> {
    frames: FramedRead<ReadHalf, LengthDelimitedCodec>,
    message: PhantomData<fn() -> M>,
}

impl<M: Message + Default> MessageReader<M> {
    /// Creates a reader of the messages after the preface.
    pub(crate) fn new(half: ReadHalf) -> Self {
        let codec = LengthDelimitedCodec::builder().little_endian().max_frame_length(MESSAGE_BYTES_MAX).new_codec();
        Self { frames: FramedRead::new(half, codec), message: PhantomData }
    }

    /// Returns the next message. `None`: the connection has ended.
    ///
    /// # Cancel safety
    /// A message is read completely or not at all.
    pub(crate) async fn message(&mut self) -> io::Result<Option<M>> {
        let Some(frame) = self.frames.next().await.transpose()? else { return Ok(None) };
        M::decode(frame.freeze()).map(Some).map_err(io::Error::other)
    }
}

/// Writes the messages from the channel until its senders are gone, then closes this direction. Waiting messages are
/// sent together.
pub(crate) async fn write_messages<M: Message>(
    mut messages: mpsc::Receiver<M>,
    mut half: WriteHalf,
    mut out: BytesMut,
) -> io::Result<()> {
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
    // Batches are far below 4 GiB. The reader would refuse a longer one.
    out.put_u32_le(u32::try_from(len).unwrap_or(u32::MAX));
    message.encode_raw(out);
}
