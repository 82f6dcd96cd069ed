//! Snapshots of raft groups, sent to other nodes. Each snapshot has its own connection, so it never delays a heartbeat. All snapshots share one rate
//! limit.
//!
//! The sender sends frames and ends with an empty one. Then the receiver answers. It may also answer earlier, if it wants no more frames.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use wk_proto::peer::v1::Purpose;
use wk_raft::{Frames, GroupId, NetworkError};
use wk_types::NodeId;

use super::frame::{self, COPY, Frame, REFUSED};
use super::links::Shared;
use super::secure::Wire;
use super::serve::answered;
use crate::limits::{COPIES_AT_ONCE, COPY_BYTES_PER_S, COPY_STALLED_MAX, PEER_FRAME_BYTES_MAX, PEER_SILENT_MAX};

/// Interval at which the sender checks that the receiving node is still alive.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Maximum time that a snapshot waits while too many others are being sent.
const TURN_MAX: Duration = Duration::from_secs(1);

/// Limits for the snapshots that this node sends.
pub(super) struct Copies {
    turns: Semaphore,
    /// Earliest time of the next frame.
    next: Mutex<Instant>,
}

impl Default for Copies {
    fn default() -> Self {
        Self { turns: Semaphore::new(COPIES_AT_ONCE), next: Mutex::new(Instant::now()) }
    }
}

impl Copies {
    /// Waits until the rate limit allows this many bytes.
    async fn pace(&self, bytes: usize) {
        let takes = Duration::from_secs(1).mul_f64(bytes as f64 / COPY_BYTES_PER_S as f64);
        let at = {
            let mut next = self.next.lock();
            let at = next.max(Instant::now());
            *next = at + takes;
            at
        };
        sleep_until(at).await;
    }
}

/// Whether a node has announced that it accepts no snapshots now.
fn is_refused(shared: &Shared, target: NodeId) -> bool {
    let seen = shared.state.lock().seen(std::time::Instant::now(), target);
    seen.said.is_some_and(|said| !said.refuses_copies.is_empty())
}

/// Sends a snapshot. If too many others are in progress, it fails soon, and a later attempt sends newer rows. Waiting longer would prevent old log
/// entries from being purged.
pub(super) async fn send(shared: &Arc<Shared>, target: NodeId, group: GroupId, mut frames: Frames) -> Result<Bytes, NetworkError> {
    if is_refused(shared, target) {
        return Err(NetworkError::Unreachable);
    }
    let turn = timeout(TURN_MAX, shared.copies.turns.acquire()).await;
    let Ok(Ok(_turn)) = turn else { return Err(NetworkError::Unreachable) };
    let address = shared.address_of(target).ok_or(NetworkError::Unreachable)?;
    let wire = shared.connect(&address, Some(target), Purpose::Copy).await.map_err(|_| NetworkError::Unreachable)?;
    let (mut from, mut to) = tokio::io::split(wire);
    let (began, mut bytes) = (Instant::now(), 0);
    tracing::info!(node = %target, group = group.0, "sends a copy of a group");
    let sending = async {
        loop {
            let body = frames.next().await.unwrap_or_default();
            shared.copies.pace(body.len()).await;
            bytes += body.len();
            let last = body.is_empty();
            frame::write(&mut to, &Frame { kind: COPY, stream: 0, group, body }).await?;
            if last {
                to.flush().await?;
                // The answer comes when the other node has installed the snapshot.
                return std::future::pending::<std::io::Result<()>>().await;
            }
        }
    };
    let answer = tokio::select! {
        answer = frame::read(&mut from, PEER_FRAME_BYTES_MAX) => answer.map_err(|_| NetworkError::Lost)?,
        _ = sending => return Err(NetworkError::Lost),
        () = silence(shared, target) => return Err(NetworkError::Lost),
    };
    if answer.kind & REFUSED == REFUSED {
        // The other node is still starting, its disk is full, or its program is older. Its log has the reason.
        tracing::debug!(node = %target, group = group.0, "a copy of a group was refused");
        return Err(NetworkError::Unreachable);
    }
    tracing::info!(node = %target, group = group.0, bytes, took = ?began.elapsed(), "a copy of a group has arrived");
    Ok(answer.body)
}

/// Returns when a node has been silent for too long. An open connection is no proof of life, because it stays open while a process hangs.
async fn silence(shared: &Shared, node: NodeId) {
    loop {
        sleep(LOOK_EVERY).await;
        let seen = shared.state.lock().seen(std::time::Instant::now(), node);
        if seen.silent.is_some_and(|silent| silent > PEER_SILENT_MAX) {
            return;
        }
    }
}

/// Receives a snapshot on a connection, and answers it.
pub(super) async fn answer(shared: &Arc<Shared>, wire: Box<dyn Wire>) -> std::io::Result<()> {
    let (mut from, mut to) = tokio::io::split(wire);
    let first = frame::read(&mut from, PEER_FRAME_BYTES_MAX).await?;
    let asked = Frame { body: Bytes::new(), ..first.clone() };
    let answer = match shared.groups().filter(|_| first.kind == COPY) {
        Some(groups) => {
            let frames = stream::unfold((from, Some(first)), |(mut from, first)| async move {
                let frame = match first {
                    Some(first) => first,
                    None => timeout(COPY_STALLED_MAX, frame::read(&mut from, PEER_FRAME_BYTES_MAX)).await.ok()?.ok()?,
                };
                (!frame.body.is_empty()).then_some((frame.body, (from, None)))
            });
            groups.serve_copy(asked.group, Box::pin(frames)).await
        }
        None => Err(NetworkError::Refused),
    };
    frame::write(&mut to, &answered(&asked, answer)).await?;
    to.flush().await
}
