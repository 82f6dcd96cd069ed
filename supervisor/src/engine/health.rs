//! Checks the readiness and liveness of a daemon's process over its health socket.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::StreamExt;
use tonic::Code;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use wk_config::LivenessPolicy;
use wk_rpc::dial::DialOptions;
use wk_rpc::serve::INSTANCE_HEADER;
use wk_topology::probe::{CHECK_TIMEOUT, CpuWatch, HOST_LAG_MAX, MissCounter, ProbeOutcome, is_stopped_by_debugger};
use wk_types::Daemon;

use crate::engine::ProcessEventSender;
use crate::limits::{HEALTH_GRACE, HEALTH_RETRY_DELAY};
use crate::metrics::Counters;
use crate::os::proc;
use crate::process_table::{ProbeResult, ProcessEvent};

/// Health service that reports whether a daemon can take work.
const READY_SERVICE: &str = "wk.ready";
/// Health service for liveness. The daemon's main executor answers it, so a blocked executor is noticed.
const LIVE_SERVICE: &str = "wk.live";
/// Options of the only connection to a daemon: HTTP/2 pings, also while idle. Why: `docs/internals/supervisor.md` §4.
pub(crate) const DIAL_OPTIONS: DialOptions =
    DialOptions { keep_alive: Some((Duration::from_secs(5), Duration::from_secs(5))), response_timeout: None };

/// Watches `wk.ready` while the process lives. `was_up`: the process has answered before, so silence counts as a lost
/// connection, unless it is starved or a debugger has paused it. Never returns; the owner drops this task when the
/// process has ended.
pub(crate) async fn watch_readiness(
    channel: Channel,
    identity: String,
    event_tx: ProcessEventSender,
    pid: u32,
    mut was_up: bool,
) {
    let mut lost_since: Option<CpuWatch> = None;
    loop {
        if let Some(mismatch) = watch_once(&channel, &identity, &event_tx, &mut was_up, &mut lost_since).await {
            event_tx.send(ProcessEvent::IdentityMismatch(mismatch)).await;
            return std::future::pending().await;
        }
        // Before the first response only the start timeout applies, because the process may still be reading its files.
        let lost = if was_up { Some(*lost_since.get_or_insert_with(|| CpuWatch::start(pid))) } else { None };
        // Usually the connection is lost because the process has ended, and then this task is dropped during the delay.
        sleep(HEALTH_RETRY_DELAY).await;
        match lost {
            Some(_) if is_stopped_by_debugger(pid) => lost_since = None,
            Some(since) if since.elapsed() >= HEALTH_GRACE => {
                if !since.is_starved() {
                    event_tx.send(ProcessEvent::HealthLost).await;
                }
                lost_since = None;
            }
            _ => {}
        }
    }
}

/// Follows one stream until the connection or the stream ends. If another process answered, returns a text that names
/// it.
async fn watch_once(
    channel: &Channel,
    identity: &str,
    event_tx: &ProcessEventSender,
    was_up: &mut bool,
    lost_since: &mut Option<CpuWatch>,
) -> Option<String> {
    let mut client = HealthClient::new(channel.clone());
    let request = HealthCheckRequest { service: READY_SERVICE.into() };
    let response =
        if *was_up { timeout(HEALTH_GRACE, client.watch(request)).await.ok()? } else { client.watch(request).await };
    // Retry after NOT_FOUND. A daemon that has not registered its services yet ends the call with it, although the
    // health protocol says otherwise.
    let response = response.ok()?;
    let responder = response.metadata().get(INSTANCE_HEADER).and_then(|v| v.to_str().ok()).unwrap_or("nobody");
    if responder != identity {
        return Some(format!("expected {identity}, answered by {responder}"));
    }
    let mut stream = response.into_inner();
    while let Some(message) = stream.next().await {
        let message = message.ok()?;
        if !*was_up {
            *was_up = true;
            event_tx.send(ProcessEvent::HealthUp).await;
        }
        *lost_since = None;
        event_tx.send(ProcessEvent::Serving(message.status() == ServingStatus::Serving)).await;
    }
    None
}

/// Times at which a process gets liveness checks. Checks with the same period happen at the same moments, so that an
/// idle supervisor wakes once for all.
pub(crate) struct LivenessSchedule {
    /// Start of the first period.
    pub(crate) clock_origin: Instant,
    pub(crate) daemon: Daemon,
    /// Policies by daemon. A reload changes them.
    pub(crate) policies: watch::Receiver<BTreeMap<Daemon, LivenessPolicy>>,
}

impl LivenessSchedule {
    /// Waits for the next check. Returns the time at which it was due, and the policy.
    async fn next_check(&mut self) -> (Instant, LivenessPolicy) {
        loop {
            let policy = self.policies.borrow_and_update().get(&self.daemon).cloned().unwrap_or_default();
            let due = next_tick_after(self.clock_origin, Instant::now(), policy.period.0);
            // Both branches are cancel-safe: a timer and a watch.
            tokio::select! {
                () = sleep_until(due) => return (due, policy),
                Ok(()) = self.policies.changed() => {}
            }
        }
    }
}

/// First time after `at` that is a whole number of periods after `clock_origin`.
fn next_tick_after(clock_origin: Instant, at: Instant, period: Duration) -> Instant {
    let periods = at.duration_since(clock_origin).as_nanos() / period.as_nanos().max(1);
    clock_origin + period * u32::try_from(periods + 1).unwrap_or(u32::MAX)
}

/// Checks `wk.live` in each round, and reports each miss and the first response after a miss. Never returns.
pub(crate) async fn run_liveness_checks(
    channel: Channel,
    event_tx: ProcessEventSender,
    pid: u32,
    mut schedule: LivenessSchedule,
    counters: Arc<Counters>,
) {
    let started_at = Instant::now();
    // An earlier supervisor may have counted misses, so the first response is reported.
    let mut missed = true;
    loop {
        let (due, policy) = schedule.next_check().await;
        // Do not check a new process before a whole period has passed.
        if due < started_at + policy.period.0 {
            continue;
        }
        let lag = due.elapsed();
        counters.engine_lag.observe(lag.as_secs_f64());
        let cpu = CpuWatch::start(pid);
        let sent_at = Instant::now();
        let alive = check_liveness(&channel, policy.timeout.0).await;
        if alive {
            counters.health_rtt.observe(sent_at.elapsed().as_secs_f64());
            if missed {
                missed = false;
                event_tx.send(ProcessEvent::LivenessChecked(ProbeResult::Responded)).await;
            }
            continue;
        }
        // If the supervisor itself was late (host stalled, machine suspended), a miss says nothing about the daemon.
        let was_late = lag > policy.timeout.0 || sent_at.elapsed() > policy.timeout.0 + HOST_LAG_MAX;
        let outcome = classify_no_response(pid, &cpu);
        if !was_late && outcome != ProbeResult::Responded {
            missed = true;
            event_tx.send(ProcessEvent::LivenessChecked(outcome)).await;
        }
    }
}

/// Checks at once whether the process is alive. It must answer one of two checks, each with a timeout of one second.
pub(crate) async fn probe(channel: Channel, event_tx: ProcessEventSender, pid: u32) {
    let cpu = CpuWatch::start(pid);
    let mut miss_counter = MissCounter::default();
    loop {
        let started_at = Instant::now();
        if check_liveness(&channel, CHECK_TIMEOUT).await {
            return event_tx.send(ProcessEvent::Probed(ProbeResult::Responded)).await;
        }
        // Wait for the full second, even if the check fails earlier with an error.
        sleep(CHECK_TIMEOUT.saturating_sub(started_at.elapsed())).await;
        match miss_counter.record(started_at.elapsed()) {
            // The supervisor was late itself, so the missing response does not prove a hang.
            Some(ProbeOutcome::Unknown) => return event_tx.send(ProcessEvent::Probed(ProbeResult::Responded)).await,
            Some(ProbeOutcome::Hung) => break,
            None => {}
        }
    }
    event_tx.send(ProcessEvent::Probed(classify_no_response(pid, &cpu))).await;
}

/// Explains why a process does not answer.
fn classify_no_response(pid: u32, cpu: &CpuWatch) -> ProbeResult {
    match proc::stat(pid).map(|stat| stat.state) {
        Some('T') => ProbeResult::Stopped,
        _ if is_stopped_by_debugger(pid) => ProbeResult::Responded,
        _ if cpu.is_starved() => {
            tracing::warn!(pid, "a daemon misses a health check because it is short of CPU: it is not restarted");
            ProbeResult::Responded
        }
        _ => ProbeResult::NoResponse,
    }
}

async fn check_liveness(channel: &Channel, limit: Duration) -> bool {
    let mut client = HealthClient::new(channel.clone());
    let result = timeout(limit, client.check(HealthCheckRequest { service: LIVE_SERVICE.into() })).await;
    match result {
        Ok(Ok(reply)) => reply.into_inner().status() == ServingStatus::Serving,
        // The executor has answered, although it does not know the service.
        Ok(Err(status)) => status.code() == Code::NotFound,
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_are_aligned_to_the_period() {
        let clock_origin = Instant::now();
        let period = Duration::from_secs(10);
        let tick_after = |ms| {
            next_tick_after(clock_origin, clock_origin + Duration::from_millis(ms), period).duration_since(clock_origin)
        };
        assert_eq!([tick_after(0), tick_after(3), tick_after(9_999)], [period; 3]);
        assert_eq!([tick_after(10_000), tick_after(10_001)], [period * 2; 2], "strictly after the given time");
    }
}
