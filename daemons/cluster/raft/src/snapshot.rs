//! Sends and receives snapshots of whole groups, for nodes that lack purged log entries.
//!
//! A snapshot is a stream of frames: first the vote of the leader, then the rows, and at the end the applied record of
//! the group. Rows are read when the transport asks for the next frame, and staged on disk as they arrive. So both
//! sides keep only a few frames in memory. All rows and the applied record show the moment at which reading began.

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use wk_os::error::error_chain;
use wk_store::{GroupRows, StagedSnapshot};

use crate::adapter::{Position, new_snapshot};
use crate::append::{AppendRequest, LogMatch};
use crate::codec::{self, Reader};
use crate::group::Group;
use crate::limits::SNAPSHOT_FRAMES_BUFFERED;
use crate::network::{Frames, NetworkError};
use crate::types::Vote;

/// First byte of the last frame, which has the applied record. Other frames begin with the number of a column family,
/// which is always smaller.
const END_FRAME_TAG: u8 = 0xff;

/// Frames of a snapshot. Reading begins when the first frame is requested.
pub(crate) fn frames(vote: &Vote, rows: GroupRows) -> Frames {
    let mut header = codec::new_record(32);
    codec::put_vote(&mut header, vote);
    let row_frames = async move {
        let (sender, frames) = mpsc::channel(SNAPSHOT_FRAMES_BUFFERED);
        // The task ends when the receiver is dropped.
        drop(spawn_blocking(move || read_rows(&rows, &sender)));
        stream::unfold(frames, |mut frames| async move { Some((frames.recv().await?, frames)) })
    };
    Box::pin(stream::iter([header.freeze()]).chain(stream::once(row_frames).flatten()))
}

fn read_rows(rows: &GroupRows, sender: &mpsc::Sender<Bytes>) {
    match rows.export_frames(|frame| sender.blocking_send(frame).is_ok()) {
        Ok(Some(record)) => {
            let mut end = BytesMut::with_capacity(1 + record.len());
            end.put_u8(END_FRAME_TAG);
            end.put_slice(&record);
            // The error is ignored: the receiver was dropped.
            drop(sender.blocking_send(end.freeze()));
        }
        Ok(None) => {}
        // Without the last frame the other node discards the snapshot.
        Err(err) => tracing::error!(err = error_chain(&err), "cannot read a group for its snapshot"),
    }
}

/// Receives a snapshot from another node, and installs it. The group continues unchanged until the snapshot is
/// complete.
pub(crate) async fn serve(group: &Group, mut frames: Frames) -> Result<Bytes, NetworkError> {
    let mut header = Reader::new(frames.next().await.ok_or(NetworkError::Lost)?);
    let vote = header.check_version().and_then(|()| header.vote()).ok_or(NetworkError::Refused)?;
    let (sender, mut receiver) = mpsc::channel::<Bytes>(SNAPSHOT_FRAMES_BUFFERED);
    let rows = group.inner.rows.clone();
    let staging = spawn_blocking(move || rows.stage_frames(|| receiver.blocking_recv()));
    let record = loop {
        // If this future is dropped here, staging ends, and the staged rows are removed.
        let frame = frames.next().await.ok_or(NetworkError::Lost)?;
        if frame.first() == Some(&END_FRAME_TAG) {
            break Some(frame.slice(1..));
        }
        if sender.send(frame).await.is_err() {
            break None;
        }
    };
    drop(sender);
    let staged: StagedSnapshot = staging.await.map_err(|_| NetworkError::Lost)?.map_err(|err| {
        tracing::error!(group = group.id().0, err = error_chain(&err), "cannot store the snapshot of a group");
        NetworkError::Refused
    })?;
    let (log_id, membership) = record.and_then(codec::applied_decode).ok_or(NetworkError::Refused)?;
    let probe = AppendRequest { vote, prev_log_id: log_id, entries: Vec::new(), leader_commit: None };
    if group.inner.compare_log(&probe) == LogMatch::Diverged {
        return Err(NetworkError::Refused);
    }
    let snapshot = new_snapshot(Position { log_id, membership }, Some(staged));
    let reply = group.inner.raft.install_full_snapshot(vote, snapshot).await.map_err(|_| NetworkError::Refused)?;
    let mut out = codec::new_record(32);
    codec::put_vote(&mut out, &reply.vote);
    Ok(out.freeze())
}

/// Decodes the response of the other node, which contains its vote.
pub(crate) fn decode_response(reply: Bytes) -> Option<Vote> {
    let mut reader = Reader::new(reply);
    reader.check_version()?;
    let vote = reader.vote()?;
    reader.finish(vote)
}
