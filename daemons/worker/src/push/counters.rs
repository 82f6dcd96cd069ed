//! Copies the counts of the push pool to its metrics.

use super::handler::PushWorker;
use crate::metrics::{PushMetrics, advance_to, set_gauge};

/// Size of a RECVACK up to protocol version 5. The metric of the original server counts this size. Unit: bytes.
const RECVACK_BYTES: u64 = 14;

pub(super) fn update_metrics(metrics: &PushMetrics, push_worker: &PushWorker, unsettled: u64, unacked: u64) {
    let counts = push_worker.counts();
    advance_to(&metrics.delivers, counts.delivers);
    advance_to(&metrics.resends, counts.resends);
    advance_to(&metrics.abandoned, counts.abandoned);
    advance_to(&metrics.unmatched_acks, counts.unmatched_acks);
    advance_to(&metrics.plugin_drops, counts.plugin_drops);
    advance_to(&metrics.missed, counts.missed);
    advance_to(metrics.skipped.at(0), counts.duplicates);
    advance_to(metrics.skipped.at(1), counts.unsendable);
    for (index, total) in [counts.offline, counts.online_slave, counts.online_master].into_iter().enumerate() {
        advance_to(metrics.receivers.at(index), total);
    }
    advance_to(&metrics.malformed, counts.malformed);
    advance_to(&metrics.events, counts.events);
    advance_to(&metrics.recv_packets, counts.recvs);
    advance_to(&metrics.recv_bytes, counts.recv_bytes);
    advance_to(&metrics.recvacks, counts.recvacks);
    advance_to(&metrics.recvack_bytes, counts.recvacks * RECVACK_BYTES);
    metrics.unsettled.set(i64::try_from(unsettled).unwrap_or(i64::MAX));
    set_gauge(&metrics.waiting, push_worker.waiting_count());
    set_gauge(&metrics.connections, push_worker.sessions().len());
    metrics.unacked.set(i64::try_from(unacked).unwrap_or(i64::MAX));
}
