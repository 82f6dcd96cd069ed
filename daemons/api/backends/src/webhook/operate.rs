//! Reports the state of running endpoints to operators, and carries out their actions: test, skip and replay.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{MissedTickBehavior, interval};
use wk_business::config::{self, Address};
use wk_business::text::without_secrets;
use wk_config::events::{MSG_NOTIFY, MSG_OFFLINE, MSG_UPDATED, USER_ONLINE_STATUS};
use wk_journal::spool::Spool;
use wk_journal::{Failure, Following, Lag, Registered, Replay, Scope, Trouble};
use wk_proto::api::v1 as pb;
use wk_rpc::CallError;
use wk_rpc::clock::unix_ms;

use super::endpoint::Endpoint;
use super::failing::Failing;
use super::notify::Notify;
use super::sender::Post;
use super::{Parts, Ready, consumer};
use crate::endpoints::Endpoints;

/// An endpoint counts as slow if its oldest waiting event is older than this.
const SLOW_MS: u64 = 10_000;
/// Interval at which the gauges are updated.
const WATCH_EVERY: Duration = Duration::from_secs(10);
/// Number of rows from which the number of events in a spool is estimated.
const SAMPLE_ROWS: u32 = 8;

/// All running endpoints.
#[derive(Debug)]
pub struct RunningWebhooks {
    parts: Parts,
    running: Vec<Running>,
    scope: Scope,
}

#[derive(Debug)]
struct Running {
    endpoint: Arc<Endpoint>,
    /// `None`: the endpoint does not want messages.
    live: Option<Following>,
    replay: Replay,
}

/// Events that wait for an endpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Waiting {
    events: u64,
    /// How many of `events` are `msg.offline` or `user.onlinestatus`.
    notices: u64,
    /// Time of the oldest event. 0: nothing waits.
    oldest_ms: u64,
}

impl Waiting {
    fn with(self, other: Self) -> Self {
        let oldest = [self.oldest_ms, other.oldest_ms].into_iter().filter(|oldest| *oldest > 0).min();
        Self { events: self.events + other.events, notices: self.notices + other.notices, oldest_ms: oldest.unwrap_or(0) }
    }
}

impl RunningWebhooks {
    pub(super) fn start(parts: Parts, endpoints: Vec<Ready>, scope: Scope) -> Arc<Self> {
        let run = |ready: Ready| {
            let Ready { endpoint, live, replay } = ready;
            let live = live.map(|live| {
                let consumer = Notify::new(Arc::clone(&endpoint), None, parts.metrics.clone());
                live.start(consumer, parts.terms(&endpoint), &scope)
            });
            let unfinished = replay.map(|left| again(&parts, &endpoint, left, 0, &scope));
            let replay = Replay::new(parts.followers.clone(), &consumer(endpoint.name()), unfinished);
            Running { endpoint, live, replay }
        };
        let running = endpoints.into_iter().map(run).collect();
        let webhooks = Arc::new(Self { parts: parts.clone(), running, scope: scope.clone() });
        if !webhooks.running.is_empty() {
            scope.tasks.spawn(Arc::clone(&webhooks).watch());
        }
        webhooks
    }

    /// Updates the gauges until the process stops.
    async fn watch(self: Arc<Self>) {
        let endpoints: Vec<_> = self.running.iter().map(|running| Arc::clone(&running.endpoint)).collect();
        let mut failing = Failing::resume(self.parts.failing.clone(), &endpoints).await;
        let mut tick = interval(WATCH_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.scope.stop.run_until_cancelled(tick.tick()).await.is_some() {
            failing.keep(&endpoints).await;
            for (at, running) in self.running.iter().enumerate() {
                let messages = running.live.as_ref().map_or(0, |live| millis(live.oldest_s()));
                let known = Waiting { oldest_ms: messages, ..Waiting::default() };
                let waiting = self.notices(&running.endpoint).await.map_or(known, |notices| notices.with(known));
                let lag_ms = if waiting.oldest_ms == 0 { 0 } else { now_ms().saturating_sub(waiting.oldest_ms) };
                self.parts.gauges.lag_seconds.at(at).set(i64::try_from(lag_ms / 1_000).unwrap_or(i64::MAX));
                // For 10 minutes after an upgrade from a release without dead letters this call is refused. The gauge then keeps its value.
                if let Ok(dead) = self.parts.cluster.dead(running.endpoint.name(), None, 0).await {
                    self.parts.gauges.dead.at(at).set(i64::try_from(dead.count).unwrap_or(i64::MAX));
                }
            }
        }
    }

    /// Counts the notices in the spool. The number is estimated from the oldest rows.
    async fn notices(&self, endpoint: &Endpoint) -> Result<Waiting, CallError> {
        let (me, mut all) = (self.parts.me, Waiting::default());
        for (event, wanted) in [(MSG_OFFLINE, endpoint.settings.offline), (USER_ONLINE_STATUS, endpoint.settings.online)] {
            if !wanted {
                continue;
            }
            let spool = Spool::new(self.parts.cluster.clone(), endpoint.name(), event, me.node, me.incarnation);
            let oldest = spool.oldest(SAMPLE_ROWS).await?;
            let count = |items: usize| u64::try_from(items).unwrap_or(0);
            let seen: u64 = oldest.rows.iter().map(|row| row.items.as_ref().map_or(1, |items| count(items.len()))).sum();
            let bytes: u64 = oldest.rows.iter().map(|row| row.bytes).sum();
            let events = if oldest.more { seen.saturating_mul(oldest.bytes) / bytes.max(1) } else { seen };
            all = all.with(Waiting { events, notices: events, oldest_ms: oldest.rows.first().map_or(0, |row| row.place.0) });
        }
        Ok(all)
    }

    async fn describe(&self, running: &Running) -> Result<pb::Endpoint, CallError> {
        let (endpoint, mut waiting) = (&running.endpoint, self.notices(&running.endpoint).await?);
        if let Some(live) = &running.live {
            waiting = waiting.with(messages(live.lag().await?));
        }
        let (health, (requests, refused, refusal)) = (endpoint.health(), endpoint.recent());
        let (state, error) = if health.failing_since_ms > 0 {
            (pb::EndpointState::Down, health.error)
        } else if waiting.oldest_ms > 0 && waiting.oldest_ms + SLOW_MS < now_ms() {
            (pb::EndpointState::Slow, health.refusal)
        } else {
            (pb::EndpointState::Ok, refusal)
        };
        let settings = &endpoint.settings;
        let wanted = [
            (MSG_NOTIFY, settings.notify),
            (MSG_OFFLINE, settings.offline),
            (USER_ONLINE_STATUS, settings.online),
            (MSG_UPDATED, settings.updated),
        ];
        Ok(pb::Endpoint {
            name: settings.name.clone(),
            url: shown(&settings.address),
            events: wanted.into_iter().filter(|(_, wanted)| *wanted).map(|(event, _)| event.to_owned()).collect(),
            state: state.into(),
            since_ms: health.failing_since_ms,
            error,
            away: health.away,
            requests,
            refused,
            waiting: waiting.events,
            notices: waiting.notices,
            oldest_ms: waiting.oldest_ms,
            replay: running.replay.progress().await,
            keep_for_ms: u64::try_from(settings.keep_for.as_millis()).unwrap_or(0),
            ..pb::Endpoint::default()
        })
    }

    fn find(&self, name: &str) -> Result<&Running, CallError> {
        self.running.iter().find(|running| running.endpoint.name() == name).ok_or_else(|| refused("there is no such endpoint"))
    }
}

/// Starts a replay, which sends stored messages once more.
fn again(parts: &Parts, endpoint: &Arc<Endpoint>, registered: Registered, from_ms: u64, scope: &Scope) -> Following {
    let mark = format!("{from_ms}/{}", now_ms());
    let consumer = Notify::new(Arc::clone(endpoint), Some(mark), parts.metrics.clone());
    registered.start(consumer, parts.terms_again(endpoint), scope)
}

fn messages(lag: Lag) -> Waiting {
    Waiting { events: lag.messages, notices: 0, oldest_ms: millis(lag.oldest_s) }
}

pub(super) fn shown(address: &Address) -> String {
    match address {
        Address::Grpc(address) => format!("grpc://{address}"),
        Address::Http(url) => without_secrets(url),
    }
}

fn refused(detail: &str) -> CallError {
    CallError::Refused { code: wk_proto::cluster::v1::Code::Rejected, detail: detail.to_owned(), retry_after: Duration::ZERO }
}

fn millis(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000)
}

fn now_ms() -> u64 {
    u64::try_from(unix_ms()).unwrap_or(0)
}

const NO_MESSAGES: &str = "this endpoint does not want msg.notify or msg.updated";

#[tonic::async_trait]
impl Endpoints for RunningWebhooks {
    fn names(&self) -> Vec<String> {
        self.running.iter().map(|running| running.endpoint.name().to_owned()).collect()
    }

    async fn list(&self) -> Result<Vec<pb::Endpoint>, CallError> {
        let mut endpoints = Vec::with_capacity(self.running.len());
        for running in &self.running {
            endpoints.push(self.describe(running).await?);
        }
        Ok(endpoints)
    }

    async fn send(&self, name: &str, event: &str, body: Bytes, agent: bool) -> Result<(), Failure> {
        match self.find(name) {
            Ok(running) => running.endpoint.ask(&Post { event, body, agent, replay: None, apart: false }).await,
            Err(err) => Err(Failure { trouble: Trouble::Away, reason: err.to_string(), retry_after: None }),
        }
    }

    fn deliveries(&self, name: &str) -> Vec<pb::Delivery> {
        self.find(name).map(|running| running.endpoint.deliveries()).unwrap_or_default()
    }

    async fn skip(&self, name: &str) -> Result<pb::SkipReply, CallError> {
        let running = self.find(name)?;
        let mut passed = self.notices(&running.endpoint).await?;
        let config::Endpoint { offline, online, .. } = &running.endpoint.settings;
        for (event, wanted) in [(MSG_OFFLINE, *offline), (USER_ONLINE_STATUS, *online)] {
            if wanted {
                let me = self.parts.me;
                Spool::new(self.parts.cluster.clone(), name, event, me.node, me.incarnation).clear().await?;
            }
        }
        running.endpoint.skip_notices();
        if let Some(live) = &running.live {
            passed = passed.with(messages(live.skip().await?));
        }
        tracing::info!(endpoint = name, events = passed.events, "the endpoint's waiting events were skipped");
        Ok(pb::SkipReply { waiting: passed.events, oldest_ms: passed.oldest_ms, notices: passed.notices })
    }

    async fn replay(&self, name: &str, from_ms: u64) -> Result<pb::ReplayReply, CallError> {
        let running = self.find(name)?;
        if running.live.is_none() {
            return Err(refused(NO_MESSAGES));
        }
        let start = |registered, from_ms| again(&self.parts, &running.endpoint, registered, from_ms, &self.scope);
        let from_ms = running.replay.begin(from_ms, start).await?;
        tracing::info!(endpoint = name, from_ms, "messages are sent once more");
        Ok(pb::ReplayReply { from_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_shown_without_its_secrets() {
        let http = |url: &str| shown(&Address::Http(url.into()));
        assert_eq!(http("https://u:p@b:8443/hook?token=1#x"), "https://b:8443/hook");
        assert_eq!((http("http://b"), shown(&Address::Grpc("b:1".into()))), ("http://b/".into(), "grpc://b:1".into()));
    }

    #[test]
    fn the_oldest_of_all_counts() {
        let waiting = |events, oldest_ms| Waiting { events, notices: 0, oldest_ms };
        assert_eq!(waiting(1, 0).with(waiting(2, 7)).with(waiting(3, 9)), waiting(6, 7));
        assert_eq!(Waiting::default().with(Waiting::default()), Waiting::default());
    }
}
