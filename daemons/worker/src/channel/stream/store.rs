//! Reads the stored state of streams.

use std::collections::HashMap;

use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_rpc::{CallError, ClusterDataClient};
use wk_telemetry::{Damaged, OkOrReport as _};

pub use super::active_stream::StoredStream;

/// Reads the stored state of these streams, in their order.
pub async fn load_streams(
    cluster: &ClusterDataClient,
    streams: Vec<pb::StreamRef>,
) -> Result<Vec<StoredStream>, CallError> {
    let row_queries = streams
        .iter()
        .map(|key| pb::Query { kind: Some(pb::query::Kind::Row(pb::StreamRow::key(&key.client_msg_no))) })
        .collect();
    let (events, responses) = tokio::try_join!(cluster.stream_events(streams.clone()), cluster.lookup(row_queries))?;
    let mut stored = Vec::with_capacity(streams.len());
    for (events, response) in events.into_iter().zip(responses) {
        if let Some(error) = response.error {
            return Err(error.into());
        }
        // An unreadable row will be written again.
        let stream_row =
            response.value.and_then(|value| pb::StreamRow::decode(&*value).ok_or_report(Damaged::Row, "stream row"));
        stored.push(StoredStream { events, stream_row, in_other_channel: false });
    }
    mark_in_other_channel(cluster, &streams, &mut stored).await?;
    Ok(stored)
}

/// Marks streams that are running in another channel: their `client_msg_no` leads to that channel, and the stream there
/// has not ended.
async fn mark_in_other_channel(
    cluster: &ClusterDataClient,
    streams: &[pb::StreamRef],
    stored: &mut [StoredStream],
) -> Result<(), CallError> {
    let mut indexes = Vec::new();
    let mut others = Vec::new();
    for (index, (key, stored)) in streams.iter().zip(&*stored).enumerate() {
        if let Some(row) = &stored.stream_row
            && row.channel.is_some()
            && row.channel != key.channel
        {
            indexes.push(index);
            others.push(pb::StreamRef { channel: row.channel.clone(), client_msg_no: key.client_msg_no.clone() });
        }
    }
    if others.is_empty() {
        return Ok(());
    }
    let is_running: HashMap<usize, bool> = indexes
        .into_iter()
        .zip(cluster.stream_events(others).await?.iter().map(|events| !events.all_keys_terminal()))
        .collect();
    for (index, stored) in stored.iter_mut().enumerate() {
        stored.in_other_channel = is_running.get(&index) == Some(&true);
    }
    Ok(())
}
