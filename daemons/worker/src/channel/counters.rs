//! Counts of the channel pool, and their copy to its metrics.

use super::handler::ChannelWorker;
use super::stream::handler::Streams;
use crate::metrics::{ChannelMetrics, advance_to, set_gauge};

/// Counters for metrics.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    /// Messages received.
    pub received: u64,
    /// Messages stored.
    pub stored: u64,
    /// Messages that were stored before.
    pub duplicates: u64,
    /// Messages refused.
    pub refused: u64,
    /// SENDs whose deadline has passed.
    pub expired: u64,
    /// Messages refused because their channel was throttled.
    pub throttled: u64,
    /// Append requests.
    pub appends: u64,
    /// Channel batches that were retried.
    pub append_retries: u64,
    /// Delivers sent.
    pub delivers: u64,
    /// Tags built.
    pub tags_built: u64,
    /// Queries to the cluster.
    pub queries: u64,
    /// Messages distributed from the journal after a start.
    pub replayed: u64,
    /// Channel batches refused because the cluster knows a newer owner.
    pub fenced: u64,
    /// Requests to hooks.
    pub hook_requests: u64,
    /// Hook requests that timed out.
    pub hook_timeouts: u64,
    /// Unreadable items: a bug of another daemon.
    pub malformed: u64,
}

/// Amounts in memory, for metrics and bounds.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Sizes {
    /// Channels in memory.
    pub channels: usize,
    /// Messages with Delivers in flight.
    pub delivering: usize,
    /// Bytes of messages that wait for distribution.
    pub undistributed_bytes: usize,
}

pub(super) fn update_metrics(metrics: &ChannelMetrics, channels: &ChannelWorker, streams: &Streams, unsettled: u64) {
    let stream_counts = streams.counts();
    set_gauge(&metrics.streams, streams.len());
    advance_to(&metrics.stream_events, stream_counts.events);
    advance_to(&metrics.stream_saves, stream_counts.saves);
    advance_to(&metrics.stream_conflicts, stream_counts.conflicts);
    let counts = channels.counts();
    for (index, total) in
        [counts.received, counts.stored, counts.duplicates, counts.refused, counts.expired].into_iter().enumerate()
    {
        advance_to(metrics.messages.at(index), total);
    }
    advance_to(&metrics.throttled, counts.throttled);
    advance_to(&metrics.appends, counts.appends);
    advance_to(&metrics.append_retries, counts.append_retries);
    advance_to(&metrics.delivers, counts.delivers);
    advance_to(&metrics.tags_built, counts.tags_built);
    advance_to(&metrics.queries, counts.queries);
    advance_to(&metrics.replayed, counts.replayed);
    advance_to(&metrics.hook_requests, counts.hook_requests);
    advance_to(&metrics.hook_timeouts, counts.hook_timeouts);
    advance_to(&metrics.malformed, counts.malformed + stream_counts.malformed);
    metrics.unsettled.set(i64::try_from(unsettled).unwrap_or(i64::MAX));
    let sizes = channels.sizes();
    set_gauge(&metrics.channels, sizes.channels);
    set_gauge(&metrics.delivering, sizes.delivering);
    set_gauge(&metrics.undistributed, sizes.undistributed_bytes);
}
