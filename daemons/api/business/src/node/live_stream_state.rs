//! Current state of streams, from the owners of their channels.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use tokio::time::timeout;
use wk_proto::cluster::v1 as pb;

use crate::limits::LIVE_STREAMS_DEADLINE;
use crate::node::owners::Owners;

/// Reads the current state of these streams, in the same order. A result has no `keys` if the owner has nothing newer,
/// or did not respond in time. The caller then uses the stored state, which is at most one second old.
pub async fn fetch_live_stream_state(owners: &Owners, request: pb::EventsRequest) -> Vec<pb::Events> {
    let pb::EventsRequest { streams, values_max, public } = request;
    let mut results = vec![pb::Events::default(); streams.len()];
    let mut channels: BTreeMap<String, (Vec<usize>, Vec<pb::StreamRef>)> = BTreeMap::new();
    for (index, stream) in streams.into_iter().enumerate() {
        let (indexes, refs) =
            channels.entry(stream.channel.as_ref().map_or_else(String::new, |channel| channel.id.clone())).or_default();
        indexes.push(index);
        refs.push(stream);
    }
    // The owners are asked in parallel, so they share the budget.
    let values_max = values_max.map(|bytes| bytes / channels.len().max(1) as u64);
    let calls = join_all(channels.into_iter().map(|(channel, (indexes, refs))| async move {
        (indexes, fetch_for_channel(owners, &channel, pb::EventsRequest { streams: refs, values_max, public }).await)
    }));
    for (indexes, events) in calls.await {
        for (index, events) in indexes.into_iter().zip(events) {
            if let Some(stream) = results.get_mut(index) {
                *stream = events;
            }
        }
    }
    results
}

/// Streams of one channel.
async fn fetch_for_channel(owners: &Owners, channel: &str, mut request: pb::EventsRequest) -> Vec<pb::Events> {
    let mut results = Vec::with_capacity(request.streams.len());
    while !request.streams.is_empty() {
        match timeout(LIVE_STREAMS_DEADLINE, owners.live_stream_state(channel, request.clone())).await {
            Ok(Ok(mut events)) if !events.is_empty() && events.len() <= request.streams.len() => {
                request.streams.drain(..events.len());
                events.iter_mut().for_each(|events| request.apply_limits(events));
                results.extend(events);
            }
            other => {
                tracing::debug!(channel, ?other, "readers get the stored state of streams");
                break;
            }
        }
    }
    results
}
