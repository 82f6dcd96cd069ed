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
use wk_node::probe::{CHECK_TIMEOUT, LAG_MAX, Misses, Verdict, is_held};
use wk_rpc::dial::DialOptions;
use wk_rpc::serve::INSTANCE_HEADER;
use wk_types::Daemon;

use crate::engine::FactSender;
use crate::engine::proc;
use crate::limits::{HEALTH_GRACE, HEALTH_RETRY};
use crate::metrics::Counters;
use crate::table::{Fact, Probe};

/// Health service that reports whether a daemon can take work.
const READY: &str = "wk.ready";
/// Health service for liveness. The daemon's main executor answers it, so a blocked executor is noticed.
const LIVE: &str = "wk.live";
/// Options of the only connection to a daemon: HTTP/2 pings, also while idle. Why: `docs/supervisor.md` §4.
pub(crate) const DIAL: DialOptions =
    DialOptions { keep_alive: Some((Duration::from_secs(5), Duration::from_secs(5))), answer_within: None };

/// Watches `wk.ready` while the process lives. `up`: the process has answered before, so silence counts as a lost connection, unless a
/// debugger has paused it. Never returns; the owner drops this task when the process has ended.
pub(crate) async fn watch(channel: Channel, identity: String, facts: FactSender, pid: u32, mut up: bool) {
    let mut lost_since: Option<Instant> = None;
    loop {
        if let Some(stranger) = watch_once(&channel, &identity, &facts, &mut up, &mut lost_since).await {
            facts.send(Fact::Identity(stranger)).await;
            return std::future::pending().await;
        }
        // Before the first answer only the start timeout applies, because the process may still be reading its files.
        let lost = up.then(|| *lost_since.get_or_insert_with(Instant::now));
        // Usually the connection is lost because the process has ended, and then this task is dropped during the pause.
        sleep(HEALTH_RETRY).await;
        match lost {
            Some(_) if is_held(pid) => lost_since = None,
            Some(since) if since.elapsed() >= HEALTH_GRACE => {
                facts.send(Fact::HealthLost).await;
                return std::future::pending().await;
            }
            _ => {}
        }
    }
}

/// Follows one stream until the connection or the stream ends. If another process answered, returns a text that names it.
async fn watch_once(
    channel: &Channel,
    identity: &str,
    facts: &FactSender,
    up: &mut bool,
    lost_since: &mut Option<Instant>,
) -> Option<String> {
    let mut client = HealthClient::new(channel.clone());
    let request = HealthCheckRequest { service: READY.into() };
    let response = if *up { timeout(HEALTH_GRACE, client.watch(request)).await.ok()? } else { client.watch(request).await };
    // Retry after NOT_FOUND. A daemon that has not registered its services yet ends the call with it, although the health protocol says
    // otherwise.
    let response = response.ok()?;
    let answered = response.metadata().get(INSTANCE_HEADER).and_then(|v| v.to_str().ok()).unwrap_or("nobody");
    if answered != identity {
        return Some(format!("expected {identity}, answered by {answered}"));
    }
    let mut stream = response.into_inner();
    while let Some(message) = stream.next().await {
        let message = message.ok()?;
        if !*up {
            *up = true;
            facts.send(Fact::HealthUp).await;
        }
        *lost_since = None;
        facts.send(Fact::Serving(message.status() == ServingStatus::Serving)).await;
    }
    None
}

/// Times at which a process gets liveness checks. Checks with the same period happen at the same moments, so that an idle supervisor wakes
/// once for all.
pub(crate) struct Rounds {
    /// Start of the first period.
    pub(crate) zero: Instant,
    pub(crate) daemon: Daemon,
    /// Policies by daemon. A reload changes them.
    pub(crate) how: watch::Receiver<BTreeMap<Daemon, LivenessPolicy>>,
}

impl Rounds {
    /// Waits for the next check. Returns the time at which it was due, and the policy.
    async fn next(&mut self) -> (Instant, LivenessPolicy) {
        loop {
            let how = self.how.borrow_and_update().get(&self.daemon).cloned().unwrap_or_default();
            let due = round_after(self.zero, Instant::now(), how.period.0);
            // Both branches are cancel-safe: a timer and a watch.
            tokio::select! {
                () = sleep_until(due) => return (due, how),
                Ok(()) = self.how.changed() => {}
            }
        }
    }
}

/// First time after `at` that is a whole number of periods after `zero`.
fn round_after(zero: Instant, at: Instant, period: Duration) -> Instant {
    let rounds = at.duration_since(zero).as_nanos() / period.as_nanos().max(1);
    zero + period * u32::try_from(rounds + 1).unwrap_or(u32::MAX)
}

/// Checks `wk.live` in each round, and reports each miss and the first answer after a miss. Never returns.
pub(crate) async fn live(channel: Channel, facts: FactSender, pid: u32, mut rounds: Rounds, counters: Arc<Counters>) {
    let began = Instant::now();
    // An earlier supervisor may have counted misses, so the first answer is reported.
    let mut missed = true;
    loop {
        let (due, how) = rounds.next().await;
        // Do not check a new process before a whole period has passed.
        if due < began + how.period.0 {
            continue;
        }
        let lag = due.elapsed();
        counters.engine_lag.observe(lag.as_secs_f64());
        let asked = Instant::now();
        let alive = check(&channel, how.timeout.0).await;
        if alive {
            counters.health_rtt.observe(asked.elapsed().as_secs_f64());
            if missed {
                missed = false;
                facts.send(Fact::Alive(Probe::Answered)).await;
            }
            continue;
        }
        // If the supervisor itself was late (host stalled, machine suspended), a miss says nothing about the daemon.
        let late = lag > how.timeout.0 || asked.elapsed() > how.timeout.0 + LAG_MAX;
        let outcome = silent(pid);
        if !late && outcome != Probe::Answered {
            missed = true;
            facts.send(Fact::Alive(outcome)).await;
        }
    }
}

/// Checks at once whether the process is alive. It must answer one of two checks, each with a timeout of one second.
pub(crate) async fn probe(channel: Channel, facts: FactSender, pid: u32) {
    let mut misses = Misses::default();
    loop {
        let began = Instant::now();
        if check(&channel, CHECK_TIMEOUT).await {
            return facts.send(Fact::Probed(Probe::Answered)).await;
        }
        // Wait for the full second, even if the check fails earlier with an error.
        sleep(CHECK_TIMEOUT.saturating_sub(began.elapsed())).await;
        match misses.one(began.elapsed()) {
            // The supervisor was late itself, so the missing answer does not prove a hang.
            Some(Verdict::Unknown) => return facts.send(Fact::Probed(Probe::Answered)).await,
            Some(Verdict::Silent) => break,
            None => {}
        }
    }
    facts.send(Fact::Probed(silent(pid))).await;
}

/// Explains why a process does not answer.
fn silent(pid: u32) -> Probe {
    match proc::stat(pid).map(|stat| stat.state) {
        Some('T') => Probe::Stopped,
        _ if is_held(pid) => Probe::Answered,
        _ => Probe::Silent,
    }
}

async fn check(channel: &Channel, within: Duration) -> bool {
    let mut client = HealthClient::new(channel.clone());
    let asked = timeout(within, client.check(HealthCheckRequest { service: LIVE.into() })).await;
    match asked {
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
    fn all_are_asked_at_the_same_moments() {
        let (zero, period) = (Instant::now(), Duration::from_secs(10));
        let at = |ms| round_after(zero, zero + Duration::from_millis(ms), period).duration_since(zero);
        assert_eq!([at(0), at(3), at(9_999)], [period; 3]);
        assert_eq!([at(10_000), at(10_001)], [period * 2; 2], "strictly after the given time");
    }
}
