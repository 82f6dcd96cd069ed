//! Quiesce, the first phase of a stop: work in flight is finished before any daemon ends.

use tokio::time::{Duration, Instant, sleep, timeout};
use tonic::transport::Channel;
use wk_os::clock::millis;
use wk_proto::lifecycle::v1::lifecycle_client::LifecycleClient;
use wk_proto::lifecycle::v1::{InFlightRequest, QuiesceRequest};
use wk_types::{Daemon, InstanceName};

use crate::limits::{CALL_TIMEOUT, CLOSE_DEADLINE, IN_FLIGHT_POLL_INTERVAL};

/// Work in flight on the whole node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct InFlightCounts {
    /// Items that were accepted and are not finished.
    pub unsettled: u64,
    /// Messages that wait to be sent again.
    pub retry_entries: u64,
    /// Stored webhook events that wait for a backend.
    pub pending_webhooks: u64,
    pub connections: u64,
}

/// Runs the first phase of a stop (`supervisor.md` §5): the gateway and the api accept nothing new, accepted work
/// is finished, cursors are written to disk, and connections close.
///
/// Sends each changed count to `on_counts`. The last call passes `true`: nothing is left to wait for. The caller
/// handles the deadline, and drops this future then.
pub async fn run<F>(
    daemons: Vec<(InstanceName, Channel)>,
    deadline: Duration,
    on_counts: impl Fn(InFlightCounts, bool) -> F,
) where
    F: Future<Output = ()>,
{
    let expires_at = Instant::now() + deadline;
    let is_client_facing = |name: &InstanceName| matches!(name.daemon, Daemon::Gateway | Daemon::Api);
    let (counts, ()) = tokio::join!(
        count_in_flight(&daemons),
        send_quiesce(daemons.iter().filter(|(n, _)| is_client_facing(n)), deadline)
    );
    on_counts(counts, false).await;
    // Wait until the count is zero twice in a row, because an item that moves between two daemons may be missing in
    // both counts for a moment.
    let mut zero_streak = 0;
    while zero_streak < 2 && Instant::now() < expires_at {
        let counts = count_in_flight(&daemons).await;
        zero_streak = if counts.unsettled == 0 { zero_streak + 1 } else { 0 };
        on_counts(counts, false).await;
        if zero_streak < 2 {
            sleep(IN_FLIGHT_POLL_INTERVAL).await;
        }
    }
    let workers = daemons.iter().filter(|(n, _)| matches!(n.daemon, Daemon::Worker(_)));
    send_quiesce(workers, expires_at.saturating_duration_since(Instant::now())).await;
    // A remaining time of 0 tells the gateway that all work is finished. It then closes its connections, while the
    // workers are still running and can record the disconnects.
    send_quiesce(daemons.iter().filter(|(n, _)| n.daemon == Daemon::Gateway), Duration::ZERO).await;
    let counts = wait_for_conns_closed(&daemons).await;
    on_counts(counts, true).await;
}

/// Waits while connections are closing, until their number no longer changes.
async fn wait_for_conns_closed(daemons: &[(InstanceName, Channel)]) -> InFlightCounts {
    let expires_at = Instant::now() + CLOSE_DEADLINE;
    let mut counts = count_in_flight(daemons).await;
    let mut last_progress_at = Instant::now();
    while (counts.connections > 0 || counts.unsettled > 0)
        && Instant::now() < expires_at
        && last_progress_at.elapsed() < CLOSE_DEADLINE / 3
    {
        sleep(IN_FLIGHT_POLL_INTERVAL).await;
        let next = count_in_flight(daemons).await;
        if next.connections < counts.connections || next.unsettled < counts.unsettled {
            last_progress_at = Instant::now();
        }
        counts = next;
    }
    counts
}

async fn send_quiesce(daemons: impl Iterator<Item = &(InstanceName, Channel)>, remaining: Duration) {
    let deadline_ms = millis(remaining);
    let calls = daemons.map(|(name, channel)| async move {
        let call =
            timeout(CALL_TIMEOUT, LifecycleClient::new(channel.clone()).quiesce(QuiesceRequest { deadline_ms })).await;
        if !matches!(call, Ok(Ok(_))) {
            tracing::warn!(%name, "quiesce not accepted");
        }
    });
    futures_util::future::join_all(calls).await;
}

/// Sums the work in flight over all daemons. A daemon that does not answer counts as 0, because it is being replaced,
/// and the senders still have its items.
async fn count_in_flight(daemons: &[(InstanceName, Channel)]) -> InFlightCounts {
    let calls = daemons.iter().map(|(_, channel)| async move {
        let mut client = LifecycleClient::new(channel.clone());
        timeout(CALL_TIMEOUT, client.in_flight(InFlightRequest {})).await.ok()?.ok().map(tonic::Response::into_inner)
    });
    let mut total = InFlightCounts::default();
    for reply in futures_util::future::join_all(calls).await.into_iter().flatten() {
        total.unsettled += reply.unsettled;
        total.retry_entries += reply.retry_entries;
        total.pending_webhooks += reply.pending_webhooks;
        total.connections += reply.connections;
    }
    total
}
