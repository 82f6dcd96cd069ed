//! Copies the counts of the user pool to its metrics.

use super::handler::UserWorker;
use crate::metrics::{UserMetrics, advance_to, set_gauge};

pub(super) fn update_metrics(metrics: &UserMetrics, users: &UserWorker, unsettled: u64) {
    let counts = users.counts();
    advance_to(metrics.logins.at(0), counts.logins);
    advance_to(metrics.logins.at(1), counts.refused_logins);
    advance_to(&metrics.kicks, counts.kicks);
    advance_to(&metrics.refused_sends, counts.refused_sends);
    advance_to(&metrics.rate_limited, counts.rate_limited);
    advance_to(&metrics.malformed, counts.malformed);
    advance_to(&metrics.send_packets, counts.sends + counts.refused_sends);
    advance_to(&metrics.send_bytes, counts.send_bytes);
    metrics.unsettled.set(i64::try_from(unsettled).unwrap_or(i64::MAX));
    set_gauge(&metrics.waiting, users.waiting_count());
    set_gauge(&metrics.cached_rows, users.cached_row_count());
    set_gauge(&metrics.users, users.presence().user_count());
    set_gauge(&metrics.devices, users.presence().len());
}
