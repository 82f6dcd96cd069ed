//! Runs the load of the test kit through the Services. Six clients and a backend send to groups, and each repeats a
//! message until it is acknowledged.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use anyhow::{bail, ensure};
use tokio::runtime::{self, Runtime};
use tokio::sync::oneshot;
use wk_testkit::load::check::Violation;
use wk_testkit::load::endpoint::{Endpoint, EndpointResolver};
use wk_testkit::load::plan::{ChannelSpec, LoadPlan};
use wk_testkit::load::{Load, Recording};

use super::api::Api;

const CLIENTS: usize = 6;
/// With this many groups, a pause of almost any shard is noticed.
const GROUPS: usize = 32;
/// With the backend, about 20 messages per second, which five nodes of the development profile carry on two cores.
const SEND_INTERVAL: Duration = Duration::from_millis(500);
/// A message that is not acknowledged within this time fails the step.
const SEND_TIMEOUT: Duration = Duration::from_secs(120);

/// Addresses of the Services.
#[derive(Debug)]
pub(super) struct Services {
    pub(super) api: Api,
    pub(super) gateway: SocketAddr,
}

/// Time from when a message was due until its acknowledgement, with all reconnects and retries.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pause {
    pub(super) length: Duration,
    /// Source, channel, and time in the run.
    pub(super) details: String,
}

impl Services {
    /// Sends while `action` runs, and then until every sender and every group works. Each `run` has its own groups.
    pub(super) fn record_during(
        &self,
        run: usize,
        action: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<Recording> {
        let runtime = new_runtime()?;
        let gateway = EndpointResolver::Balanced(Endpoint::tcp(0, self.gateway));
        let load = runtime.block_on(Load::start(plan(run), self.api.client()?, gateway))?;
        thread::scope(|scope| {
            // The tasks of the load run in another thread until the sender is dropped, because the action blocks.
            let (_acting, action_ended) = oneshot::channel::<()>();
            scope.spawn(|| runtime.block_on(action_ended));
            action()
        })?;
        runtime.block_on(load.wait_acks_everywhere())?;
        let recording = runtime.block_on(load.finish());
        for (index, source) in recording.sources.iter().enumerate() {
            if let Some(reason) = &source.end_reason {
                bail!("sender {index} has given up: {reason}");
            }
            let unacknowledged = source.sent.iter().find(|sent| sent.ack().is_none());
            ensure!(unacknowledged.is_none(), "sender {index} has no acknowledgement for {unacknowledged:?}");
        }
        Ok(recording)
    }
}

pub(super) fn new_runtime() -> anyhow::Result<Runtime> {
    Ok(runtime::Builder::new_current_thread().enable_all().build()?)
}

fn plan(run: usize) -> LoadPlan {
    let users = (0..CLIENTS).map(|index| format!("u{index}")).collect();
    LoadPlan {
        backend_count: 1,
        allows_reconnect: true,
        repeats_refused: true,
        token: "token of a client".into(),
        send_interval: SEND_INTERVAL,
        in_flight_max: 1,
        retry_timeout: SEND_TIMEOUT,
        ..LoadPlan::closed_loop(users, (0..GROUPS).map(|index| group_spec(run, index)).collect())
    }
}

fn group_spec(run: usize, index: usize) -> ChannelSpec {
    ChannelSpec::Group {
        id: format!("run{run}-group{index}"),
        members: (0..CLIENTS).collect(),
        offline_members: Vec::new(),
    }
}

/// Fails unless this API returns every acknowledged message of the recordings once.
pub(super) fn check_histories(recordings: &[Recording], api: &Api) -> anyhow::Result<()> {
    let runtime = new_runtime()?;
    let api = api.client()?;
    recordings.iter().try_for_each(|recording| {
        let mut findings = runtime.block_on(recording.compare_with_history(&api))?;
        // A restore skips sequences.
        findings.violations.retain(|violation| !matches!(violation, Violation::SequenceBreak { .. }));
        findings.ensure_no_violations()
    })
}

pub(super) fn longest_pause(recording: &Recording) -> Pause {
    let mut longest = Pause::default();
    for (index, source) in recording.sources.iter().enumerate() {
        let mut next_due = Duration::MAX;
        for (sent, ack) in source.sent.iter().filter_map(|sent| Some((sent, sent.ack()?))) {
            let acked_at = Duration::from_micros(ack.at_us);
            // A client without a connection sends its next message late.
            let due = next_due.min(Duration::from_micros(sent.at_us));
            let details = format!("sender {index} to group {}, {due:.1?} after the start", sent.channel);
            longest = longest.max(Pause { length: acked_at.saturating_sub(due), details });
            // Clients vary their interval by up to a half.
            next_due = acked_at + SEND_INTERVAL * 3 / 2;
        }
    }
    longest
}

#[cfg(test)]
mod tests {
    use wk_testkit::load::records::{SendResponse, SentMessage, SourceRecord};

    use super::*;

    /// Longest pause of a sender, given the times at which it sent and got each answer. Unit: ms.
    fn pause_ms(times_ms: &[(u64, u64)]) -> u128 {
        let message = |(sent_ms, acked_ms): &(u64, u64)| SentMessage {
            channel: 0,
            at_us: sent_ms * 1000,
            responses: vec![SendResponse { reason: 1, id: 1, seq: 1, at_us: acked_ms * 1000 }],
        };
        let source = SourceRecord { sent: times_ms.iter().map(message).collect(), ..SourceRecord::default() };
        longest_pause(&Recording { plan: plan(1), sources: vec![source] }).length.as_millis()
    }

    #[test]
    fn pause_includes_the_wait_for_a_connection() {
        assert_eq!(pause_ms(&[(0, 10), (700, 900)]), 200);
        assert_eq!(pause_ms(&[(0, 250), (5_000, 5_010)]), 4_010);
    }
}
