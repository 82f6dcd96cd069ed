//! Snapshots of raft groups, sent to other nodes. Each snapshot has its own connection, so it never delays a heartbeat.
//! All snapshots share one rate limit.
//!
//! The sender sends frames and ends with an empty one. Then the receiver answers. It may also answer earlier, if it
//! wants no more frames.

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

use super::SharedLinkState;
use super::server::response_frame;
use crate::frame::{self, Frame, KIND_SNAPSHOT, REFUSAL_BITS};
use crate::limits::{
    PEER_FRAME_BYTES_MAX, PEER_IDLE_TIMEOUT, SNAPSHOT_BYTES_PER_S, SNAPSHOT_CONCURRENCY, SNAPSHOT_STALL_TIMEOUT,
};
use crate::tls::PeerStream;

/// Interval at which the sender checks that the receiving node is still alive.
const LIVENESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time that a snapshot waits while too many others are being sent.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits for the snapshots that this node sends.
pub(super) struct SnapshotLimiter {
    permits: Semaphore,
    /// Earliest time of the next frame.
    next_send_at: Mutex<Instant>,
}

impl Default for SnapshotLimiter {
    fn default() -> Self {
        Self { permits: Semaphore::new(SNAPSHOT_CONCURRENCY), next_send_at: Mutex::new(Instant::now()) }
    }
}

impl SnapshotLimiter {
    /// Waits until the rate limit allows this many bytes.
    async fn throttle(&self, bytes: usize) {
        let duration = Duration::from_secs(1).mul_f64(bytes as f64 / SNAPSHOT_BYTES_PER_S as f64);
        let send_at = {
            let mut next_send_at = self.next_send_at.lock();
            let send_at = next_send_at.max(Instant::now());
            *next_send_at = send_at + duration;
            send_at
        };
        sleep_until(send_at).await;
    }
}

/// Whether a node has announced that it accepts no snapshots now.
fn refuses_snapshots(shared: &SharedLinkState, target: NodeId) -> bool {
    let status = shared.tracker.lock().peer_status(std::time::Instant::now(), target);
    status.last_state.is_some_and(|state| !state.snapshot_refusal.is_empty())
}

/// Sends a snapshot. If too many others are in progress, it fails soon, and a later attempt sends newer rows. Waiting
/// longer would prevent old log entries from being purged.
pub(super) async fn send(
    shared: &Arc<SharedLinkState>,
    target: NodeId,
    group: GroupId,
    mut frames: Frames,
) -> Result<Bytes, NetworkError> {
    if refuses_snapshots(shared, target) {
        return Err(NetworkError::Unreachable);
    }
    let permit = timeout(PERMIT_TIMEOUT, shared.snapshot_limiter.permits.acquire()).await;
    let Ok(Ok(_permit)) = permit else { return Err(NetworkError::Unreachable) };
    let address = shared.address_of(target).ok_or(NetworkError::Unreachable)?;
    let conn =
        shared.connect(&address, Some(target), Purpose::Snapshot).await.map_err(|_| NetworkError::Unreachable)?;
    let (mut reader, mut writer) = tokio::io::split(conn);
    let started = Instant::now();
    let mut bytes = 0;
    tracing::info!(node = %target, group = group.0, "sending a snapshot of a group");
    let sending = async {
        loop {
            let body = frames.next().await.unwrap_or_default();
            shared.snapshot_limiter.throttle(body.len()).await;
            bytes += body.len();
            let is_last = body.is_empty();
            frame::write(&mut writer, &Frame { kind: KIND_SNAPSHOT, stream_id: 0, group, body }).await?;
            if is_last {
                writer.flush().await?;
                // The answer comes when the other node has installed the snapshot.
                return std::future::pending::<std::io::Result<()>>().await;
            }
        }
    };
    let response = tokio::select! {
        response = frame::read(&mut reader, PEER_FRAME_BYTES_MAX) => response.map_err(|_| NetworkError::Lost)?,
        _ = sending => return Err(NetworkError::Lost),
        () = wait_for_silence(shared, target) => return Err(NetworkError::Lost),
    };
    if response.kind & REFUSAL_BITS == REFUSAL_BITS {
        // The other node is still starting, its disk is full, or its program is older. Its log has the reason.
        tracing::debug!(node = %target, group = group.0, "a snapshot of a group was refused");
        return Err(NetworkError::Unreachable);
    }
    tracing::info!(node = %target, group = group.0, bytes, took = ?started.elapsed(), "sent a snapshot of a group");
    Ok(response.body)
}

/// Returns when a node has been silent for too long. An open connection is no proof of life, because it stays open
/// while a process hangs.
async fn wait_for_silence(shared: &SharedLinkState, node: NodeId) {
    loop {
        sleep(LIVENESS_POLL_INTERVAL).await;
        let status = shared.tracker.lock().peer_status(std::time::Instant::now(), node);
        if status.silence.is_some_and(|silence| silence > PEER_IDLE_TIMEOUT) {
            return;
        }
    }
}

/// Receives a snapshot on a connection, and answers it.
pub(super) async fn receive(shared: &Arc<SharedLinkState>, conn: Box<dyn PeerStream>) -> std::io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(conn);
    let first = frame::read(&mut reader, PEER_FRAME_BYTES_MAX).await?;
    let request = Frame { body: Bytes::new(), ..first.clone() };
    let response = match shared.groups() {
        Some(groups) if first.kind == KIND_SNAPSHOT => {
            let frames = stream::unfold((reader, Some(first)), |(mut reader, first)| async move {
                let frame = match first {
                    Some(first) => first,
                    None => timeout(SNAPSHOT_STALL_TIMEOUT, frame::read(&mut reader, PEER_FRAME_BYTES_MAX))
                        .await
                        .ok()?
                        .ok()?,
                };
                if frame.body.is_empty() { None } else { Some((frame.body, (reader, None))) }
            });
            groups.serve_snapshot(request.group, Box::pin(frames)).await
        }
        _ => Err(NetworkError::Refused),
    };
    frame::write(&mut writer, &response_frame(&request, response)).await?;
    writer.flush().await
}
