//! Driver of the client: keeps the stream to the current cluster process and passes responses to the callers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use wk_base::backoff::Backoff;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::data_client::DataClient;
use wk_types::Incarnation;
use wk_types::features::from_wire_level;

use super::{CLUSTER_INSTANCE, FEATURES_HEADER, Shared};
use crate::dial::dial;
use crate::limits::{CALLS_IN_FLIGHT_MAX, MESSAGE_BYTES_MAX, RECONNECT_BACKOFF};
use crate::table::NodeTableWatch;

/// Runs until its task is aborted.
pub(super) async fn run(mut table: NodeTableWatch, shared: Arc<Shared>) {
    let mut backoff = RECONNECT_BACKOFF;
    loop {
        let row = table.wait_for(|t| t.instance(CLUSTER_INSTANCE).filter(|r| r.is_dialable()).cloned()).await;
        let result = run_stream(&mut table, row.incarnation, row.link_socket, &shared, &mut backoff).await;
        shared.on_stream_closed();
        match result {
            Ok(()) => tracing::info!("cluster stream ended"),
            Err(err) => tracing::debug!(err, "cluster stream"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Runs one stream, from the connection to its end. It also ends when another process replaces the cluster process.
async fn run_stream(
    table: &mut NodeTableWatch,
    incarnation: Incarnation,
    socket: std::path::PathBuf,
    shared: &Shared,
    backoff: &mut Backoff,
) -> Result<(), String> {
    let channel = dial(socket).await.map_err(|e| e.to_string())?;
    let (sender, requests) = mpsc::channel(CALLS_IN_FLIGHT_MAX);
    let mut client = DataClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let response = client.open(ReceiverStream::new(requests)).await.map_err(|e| e.to_string())?;
    // A cluster of the first release does not send the header. Overwrite the known level, because a new cluster process
    // may be a downgrade.
    let feature_level =
        response.metadata().get(FEATURES_HEADER).and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0);
    shared.feature_level.store(from_wire_level(feature_level), Ordering::Relaxed);
    // The clock of a new cluster process may be behind that of the old one.
    shared.last_change_ms.store(0, Ordering::Relaxed);
    let replies = response.into_inner();
    backoff.reset();
    tracing::info!(incarnation, "cluster stream open");
    shared.on_stream_open(sender);
    // Cancel-safe: the branches only lose state that the end of the session discards anyway.
    tokio::select! {
        result = receive(replies, shared) => result,
        () = wait_replaced(table, incarnation) => Ok(()),
    }
}

async fn receive(mut replies: Streaming<pb::Reply>, shared: &Shared) -> Result<(), String> {
    while let Some(reply) = replies.message().await.map_err(|e| e.to_string())? {
        // Replies can overtake each other, but the feature level never decreases.
        shared.feature_level.fetch_max(from_wire_level(reply.features), Ordering::Relaxed);
        shared.disk_low.store(reply.disk_low, Ordering::Relaxed);
        shared.content_epoch.fetch_max(reply.content_epoch, Ordering::Relaxed);
        shared.last_change_ms.fetch_max(reply.changed_ms, Ordering::Relaxed);
        shared.clock_correction_ms.store(reply.clock_correction_ms, Ordering::Relaxed);
        shared.clocks_valid_since_ms.store(reply.clocks_valid_since_ms, Ordering::Relaxed);
        let waiter = shared.state.lock().pending.take(reply.id);
        let Some(waiter) = waiter else { continue };
        let response = match (reply.error, reply.result) {
            (Some(error), _) => Err(error.into()),
            (None, Some(result)) => Ok(result),
            (None, None) => Err(super::CallError::Mismatch),
        };
        // The caller may have given up.
        drop(waiter.send(response));
    }
    Ok(())
}

/// Completes when the table shows that the cluster process has been replaced.
async fn wait_replaced(table: &mut NodeTableWatch, incarnation: Incarnation) {
    table.wait_for(|t| t.instance(CLUSTER_INSTANCE).is_some_and(|r| r.incarnation != incarnation).then_some(())).await;
}
