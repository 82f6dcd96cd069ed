//! Quiesce, the first phase of a stop: work in flight is finished before any daemon ends.

use tokio::time::{Duration, Instant, sleep, timeout};
use tonic::transport::Channel;
use wk_proto::lifecycle::v1::lifecycle_client::LifecycleClient;
use wk_proto::lifecycle::v1::{InFlightRequest, QuiesceRequest};
use wk_types::{Daemon, InstanceName};

use crate::limits::{CALL_TIMEOUT, CLOSE_DEADLINE, INFLIGHT_EVERY};

/// Work in flight on the whole node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Report {
    /// Items that were accepted and are not finished.
    pub unsettled: u64,
    /// Messages that wait to be sent again.
    pub retry_entries: u64,
    /// Stored webhook events that wait for a backend.
    pub pending_webhooks: u64,
    pub connections: u64,
}

/// Runs the first phase of a stop (`docs/supervisor.md` §5): the gateway and the api accept nothing new, accepted work is finished, cursors
/// are written to disk, and connections close.
///
/// Sends each changed count to `tell_counts`. The last call passes `true`: nothing is left to wait for. The caller handles the deadline,
/// and drops this future then.
pub async fn run<F>(daemons: Vec<(InstanceName, Channel)>, deadline: Duration, tell_counts: impl Fn(Report, bool) -> F)
where
    F: Future<Output = ()>,
{
    let until = Instant::now() + deadline;
    let edge = |name: &InstanceName| matches!(name.daemon, Daemon::Gateway | Daemon::Api);
    let (report, ()) = tokio::join!(in_flight(&daemons), tell(daemons.iter().filter(|(n, _)| edge(n)), deadline));
    tell_counts(report, false).await;
    // Wait until the count is zero twice in a row, because an item that moves between two daemons may be missing in both counts for a moment.
    let mut zeros = 0;
    while zeros < 2 && Instant::now() < until {
        let report = in_flight(&daemons).await;
        zeros = if report.unsettled == 0 { zeros + 1 } else { 0 };
        tell_counts(report, false).await;
        if zeros < 2 {
            sleep(INFLIGHT_EVERY).await;
        }
    }
    let workers = daemons.iter().filter(|(n, _)| matches!(n.daemon, Daemon::Worker(_)));
    tell(workers, until.saturating_duration_since(Instant::now())).await;
    // A remaining time of 0 tells the gateway that all work is finished. It then closes its connections, while the workers are still
    // running and can record the disconnects.
    tell(daemons.iter().filter(|(n, _)| n.daemon == Daemon::Gateway), Duration::ZERO).await;
    let report = closed(&daemons).await;
    tell_counts(report, true).await;
}

/// Waits while connections are closing, until their number no longer changes.
async fn closed(daemons: &[(InstanceName, Channel)]) -> Report {
    let until = Instant::now() + CLOSE_DEADLINE;
    let mut report = in_flight(daemons).await;
    let mut progress = Instant::now();
    while (report.connections > 0 || report.unsettled > 0) && Instant::now() < until && progress.elapsed() < CLOSE_DEADLINE / 3 {
        sleep(INFLIGHT_EVERY).await;
        let next = in_flight(daemons).await;
        if next.connections < report.connections || next.unsettled < report.unsettled {
            progress = Instant::now();
        }
        report = next;
    }
    report
}

async fn tell(daemons: impl Iterator<Item = &(InstanceName, Channel)>, left: Duration) {
    let deadline_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
    let calls = daemons.map(|(name, channel)| async move {
        let call = timeout(CALL_TIMEOUT, LifecycleClient::new(channel.clone()).quiesce(QuiesceRequest { deadline_ms })).await;
        if !matches!(call, Ok(Ok(_))) {
            tracing::warn!(%name, "quiesce not taken");
        }
    });
    futures_util::future::join_all(calls).await;
}

/// Sums the work in flight over all daemons. A daemon that does not answer counts as 0, because it is being replaced, and the senders still
/// have its items.
async fn in_flight(daemons: &[(InstanceName, Channel)]) -> Report {
    let calls = daemons.iter().map(|(_, channel)| async move {
        let mut client = LifecycleClient::new(channel.clone());
        timeout(CALL_TIMEOUT, client.in_flight(InFlightRequest {})).await.ok()?.ok().map(tonic::Response::into_inner)
    });
    let mut sum = Report::default();
    for reply in futures_util::future::join_all(calls).await.into_iter().flatten() {
        sum.unsettled += reply.unsettled;
        sum.retry_entries += reply.retry_entries;
        sum.pending_webhooks += reply.pending_webhooks;
        sum.connections += reply.connections;
    }
    sum
}
