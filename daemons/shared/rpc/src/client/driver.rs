//! Driver of the client: keeps the stream to the current cluster process and passes answers to the callers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::data_client::DataClient;
use wk_types::Incarnation;
use wk_types::features::from_reply;

use super::{CLUSTER, FEATURES_HEADER, Shared};
use crate::backoff::Backoff;
use crate::dial::dial;
use crate::limits::{CALLS_IN_FLIGHT_MAX, MESSAGE_BYTES_MAX};
use crate::table::TableWatch;

/// Runs until its task is aborted.
pub(super) async fn run(mut table: TableWatch, shared: Arc<Shared>) {
    let mut backoff = Backoff::default();
    loop {
        let row = table.wait_for(|t| t.instance(CLUSTER).filter(|r| r.dialable()).cloned()).await;
        let ended = session(&mut table, row.incarnation, row.link_socket, &shared, &mut backoff).await;
        shared.close();
        match ended {
            Ok(()) => tracing::info!("cluster stream ended"),
            Err(err) => tracing::debug!(err, "cluster stream"),
        }
        tokio::time::sleep(backoff.pause()).await;
    }
}

/// Runs one stream, from the connection to its end. It also ends when another process replaces the cluster process.
async fn session(
    table: &mut TableWatch,
    incarnation: Incarnation,
    socket: std::path::PathBuf,
    shared: &Shared,
    backoff: &mut Backoff,
) -> Result<(), String> {
    let channel = dial(socket).await.map_err(|e| e.to_string())?;
    let (sender, requests) = mpsc::channel(CALLS_IN_FLIGHT_MAX);
    let mut client = DataClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX);
    let opened = client.open(ReceiverStream::new(requests)).await.map_err(|e| e.to_string())?;
    // A cluster of the first release does not send the header. Overwrite the known level, because a new cluster process may be a downgrade.
    let features = opened.metadata().get(FEATURES_HEADER).and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0);
    shared.features.store(from_reply(features), Ordering::Relaxed);
    // The clock of a new cluster process may be behind that of the old one.
    shared.changed_ms.store(0, Ordering::Relaxed);
    let replies = opened.into_inner();
    backoff.reset();
    tracing::info!(incarnation, "cluster stream open");
    shared.open(sender);
    // Cancel-safe: the branches only lose state that the end of the session discards anyway.
    tokio::select! {
        ended = receive(replies, shared) => ended,
        () = replaced(table, incarnation) => Ok(()),
    }
}

async fn receive(mut replies: Streaming<pb::Reply>, shared: &Shared) -> Result<(), String> {
    while let Some(reply) = replies.message().await.map_err(|e| e.to_string())? {
        // Replies can overtake each other, but the feature level never decreases.
        shared.features.fetch_max(from_reply(reply.features), Ordering::Relaxed);
        shared.disk_short.store(reply.disk_short, Ordering::Relaxed);
        shared.content_epoch.fetch_max(reply.content_epoch, Ordering::Relaxed);
        shared.changed_ms.fetch_max(reply.changed_ms, Ordering::Relaxed);
        let waiter = shared.state.lock().pending.take(reply.id);
        let Some(waiter) = waiter else { continue };
        let answer = match (reply.error, reply.result) {
            (Some(error), _) => Err(error.into()),
            (None, Some(result)) => Ok(result),
            (None, None) => Err(super::CallError::Mismatch),
        };
        // The caller may have given up.
        drop(waiter.send(answer));
    }
    Ok(())
}

/// Completes when the table shows that the cluster process has been replaced.
async fn replaced(table: &mut TableWatch, incarnation: Incarnation) {
    table.wait_for(|t| t.instance(CLUSTER).is_some_and(|r| r.incarnation != incarnation).then_some(())).await;
}
