//! Current state of streams, from the owners of their channels.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use tokio::time::timeout;
use wk_proto::cluster::v1 as pb;

use crate::limits::RUNNING_DEADLINE;
use crate::node::owners::Owners;

/// Reads the current state of these streams, in the same order. A result has no `keys` if the owner has nothing newer, or did not answer in time. The
/// caller then uses the stored state, which is at most one second old.
pub async fn running(owners: &Owners, request: pb::EventsRequest) -> Vec<pb::Events> {
    let pb::EventsRequest { of: streams, values_max, public } = request;
    let mut all = vec![pb::Events::default(); streams.len()];
    let mut channels: BTreeMap<String, (Vec<usize>, Vec<pb::EventsOf>)> = BTreeMap::new();
    for (place, stream) in streams.into_iter().enumerate() {
        let (places, names) = channels.entry(stream.channel.as_ref().map_or_else(String::new, |channel| channel.id.clone())).or_default();
        places.push(place);
        names.push(stream);
    }
    // The owners are asked in parallel, so they share the budget.
    let values_max = values_max.map(|bytes| bytes / channels.len().max(1) as u64);
    let asked =
        join_all(channels.into_iter().map(|(channel, (places, of))| async move {
            (places, one(owners, &channel, pb::EventsRequest { of, values_max, public }).await)
        }));
    for (places, events) in asked.await {
        for (place, events) in places.into_iter().zip(events) {
            if let Some(stream) = all.get_mut(place) {
                *stream = events;
            }
        }
    }
    all
}

/// Streams of one channel.
async fn one(owners: &Owners, channel: &str, mut request: pb::EventsRequest) -> Vec<pb::Events> {
    let mut all = Vec::with_capacity(request.of.len());
    while !request.of.is_empty() {
        match timeout(RUNNING_DEADLINE, owners.events(channel, request.clone())).await {
            Ok(Ok(mut events)) if !events.is_empty() && events.len() <= request.of.len() => {
                request.of.drain(..events.len());
                events.iter_mut().for_each(|events| request.fit(events));
                all.extend(events);
            }
            other => {
                tracing::debug!(channel, ?other, "readers get the stored state of streams");
                break;
            }
        }
    }
    all
}
