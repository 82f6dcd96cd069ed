//! Frames between nodes: `u32 length, u8 kind, u32 stream, u32 group, body`, big endian. The length counts everything
//! after itself.

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter};
use tokio::sync::mpsc;
use wk_raft::GroupId;

/// Frame of an append stream. An empty body ends the stream. Kinds 1 to 4 are defined by [`wk_raft::RpcKind`].
pub(crate) const KIND_APPEND: u8 = 5;
/// Request for a read barrier, with the ids of the groups as `u32`. The answer is a `wk.peer.v1.BarrierReply`.
pub(crate) const KIND_BARRIER: u8 = 7;
/// `wk.peer.v1.State`, which has no answer.
pub(crate) const KIND_STATE: u8 = 8;
/// `wk.peer.v1.JoinRequest`. The answer is a `JoinReply`.
pub(crate) const KIND_JOIN: u8 = 9;
/// Command of the node group, sent to its leader. The answer is the response of the group.
pub(crate) const KIND_PROPOSE: u8 = 10;
/// Frame of a snapshot. An empty body ends the snapshot, which has one answer.
pub(crate) const KIND_SNAPSHOT: u8 = 11;
/// `wk.cluster.v1.Request`, sent to the leader of its group. The answer is a `Reply`.
pub(crate) const KIND_FORWARD: u8 = 12;
/// `wk.peer.v1.RemoteRead`. The answer is a `Reply`.
pub(crate) const KIND_READ: u8 = 13;
/// Any message on a connection for a backup.
pub(crate) const KIND_BACKUP: u8 = 14;
/// `wk.peer.v1.RecoveryRequest`. The answer is a `RecoveryReply`.
pub(crate) const KIND_RECOVERY: u8 = 15;
/// Bit that is set in the kind of an answer. The other bits are the kind of the request.
pub(crate) const RESPONSE_BIT: u8 = 0x80;
/// Bits that are set in the kind of a refusal.
pub(crate) const REFUSAL_BITS: u8 = 0xc0;

/// Size of the header without the length field. Unit: bytes.
const HEADER_BYTES: usize = 9;
/// Size of the write buffer. Unit: bytes.
const WRITE_BUFFER_BYTES: usize = 64 << 10;

/// One frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Frame {
    /// Kind of the frame, one of the constants above.
    pub(crate) kind: u8,
    /// Number of the request. Its answers have the same number.
    pub(crate) stream_id: u32,
    pub(crate) group: GroupId,
    pub(crate) body: Bytes,
}

/// Reads one frame with a body of at most `body_bytes_max` bytes. Not cancel-safe.
pub(crate) async fn read<R: AsyncRead + Unpin>(reader: &mut R, body_bytes_max: usize) -> io::Result<Frame> {
    let length = usize::try_from(reader.read_u32().await?).unwrap_or(usize::MAX);
    let length = length.checked_sub(HEADER_BYTES).filter(|length| *length <= body_bytes_max);
    let length =
        length.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a frame has an impossible length"))?;
    let kind = reader.read_u8().await?;
    let stream_id = reader.read_u32().await?;
    let group = GroupId(reader.read_u32().await?);
    // The buffer grows with the received data. So a false length alone cannot allocate much memory.
    let mut body = BytesMut::with_capacity(length.min(WRITE_BUFFER_BYTES));
    while body.len() < length {
        let remaining = length - body.len();
        if reader.read_buf(&mut (&mut body).limit(remaining)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(Frame { kind, stream_id, group, body: body.freeze() })
}

pub(crate) async fn write<W: AsyncWrite + Unpin>(writer: &mut W, frame: &Frame) -> io::Result<()> {
    let length =
        u32::try_from(frame.body.len() + HEADER_BYTES).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    let mut header = BytesMut::with_capacity(4 + HEADER_BYTES);
    header.put_u32(length);
    header.put_u8(frame.kind);
    header.put_u32(frame.stream_id);
    header.put_u32(frame.group.0);
    writer.write_all(&header).await?;
    writer.write_all(&frame.body).await
}

/// Writes frames until all senders are dropped. Queued frames are written together.
pub(crate) async fn write_loop<W: AsyncWrite + Unpin>(
    mut frame_rx: mpsc::Receiver<Frame>,
    writer: W,
) -> io::Result<()> {
    let mut writer = BufWriter::with_capacity(WRITE_BUFFER_BYTES, writer);
    loop {
        let frame = match frame_rx.try_recv() {
            Ok(frame) => frame,
            Err(_) => {
                writer.flush().await?;
                let Some(frame) = frame_rx.recv().await else { return Ok(()) };
                frame
            }
        };
        write(&mut writer, &frame).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_round_trip_and_invalid_lengths_are_rejected() {
        let (client, mut server) = tokio::io::duplex(1 << 10);
        let (frame_tx, frame_rx) = mpsc::channel(4);
        let write_task = tokio::spawn(write_loop(frame_rx, client));
        let sent = [0, 3, 100_000].map(|size| Frame {
            kind: KIND_APPEND,
            stream_id: 7,
            group: GroupId(33),
            body: Bytes::from(vec![5; size]),
        });
        let sending = async {
            for frame in &sent {
                frame_tx.send(frame.clone()).await.unwrap();
            }
        };
        let reading = async {
            for frame in &sent {
                assert_eq!(&read(&mut server, 100_000).await.unwrap(), frame);
            }
        };
        tokio::join!(sending, reading);
        drop(frame_tx);
        write_task.await.unwrap().unwrap();
        for invalid in [[0, 0, 0, 8], [0xff; 4], [0, 1, 0, 0]] {
            assert_eq!(read(&mut &invalid[..], 100).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
        assert_eq!(
            read(&mut &[0, 0, 0, 10, 1, 0, 0, 0, 1, 0, 0, 0, 1][..], 100).await.unwrap_err().kind(),
            io::ErrorKind::UnexpectedEof
        );
    }
}
