//! Reports the state of running endpoints to operators, and carries out their actions: test, skip and replay.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{MissedTickBehavior, interval};
use wk_business::config::{self, EndpointAddress};
use wk_config::events::{MSG_NOTIFY, MSG_OFFLINE, MSG_UPDATED, USER_ONLINE_STATUS};
use wk_journal::spool::Spool;
use wk_journal::{Failure, FailureKind, Lag, Registration, Replay, Subscription, TaskScope};
use wk_os::clock::{millis, unix_ms_u64};
use wk_proto::Reason;
use wk_proto::api::v1 as pb;
use wk_rpc::CallError;

use super::endpoint::Endpoint;
use super::health_file::HealthFile;
use super::notify::NotifyConsumer;
use super::sender::WebhookRequest;
use super::{RegisteredEndpoint, WebhookContext, consumer_name};
use crate::endpoints::Endpoints;

/// An endpoint counts as slow if its oldest waiting event is older than this.
const SLOW_LAG_MS: u64 = 10_000;
/// Like [`SLOW_LAG_MS`], for notices that keep arriving faster than they can be sent.
const GROWING_LAG_MS: u64 = 3_000;
/// Interval at which the gauges are updated.
const GAUGE_UPDATE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of rows from which the number of events in a spool is estimated.
const SPOOL_SAMPLE_ROWS: u32 = 8;

/// All running endpoints.
#[derive(Debug)]
pub struct RunningWebhooks {
    ctx: WebhookContext,
    endpoints: Vec<RunningEndpoint>,
    scope: TaskScope,
}

#[derive(Debug)]
struct RunningEndpoint {
    endpoint: Arc<Endpoint>,
    /// `None`: the endpoint does not want messages.
    live: Option<Subscription>,
    replay: Replay,
}

/// Events that wait for an endpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Backlog {
    events: u64,
    /// How many of `events` are `msg.offline` or `user.onlinestatus`.
    notices: u64,
    /// Time of the oldest event. 0: nothing waits.
    oldest_ms: u64,
    /// Name of that event.
    oldest_event: &'static str,
}

impl Backlog {
    fn merge(self, other: Self) -> Self {
        let oldest = [self, other].into_iter().filter(|part| part.oldest_ms > 0).min_by_key(|part| part.oldest_ms);
        Self { events: self.events + other.events, notices: self.notices + other.notices, ..oldest.unwrap_or_default() }
    }
}

impl RunningWebhooks {
    pub(super) fn start(ctx: WebhookContext, endpoints: Vec<RegisteredEndpoint>, scope: TaskScope) -> Arc<Self> {
        let running = endpoints.into_iter().map(|registered| start_endpoint(&ctx, registered, &scope)).collect();
        let webhooks = Arc::new(Self { ctx: ctx.clone(), endpoints: running, scope: scope.clone() });
        if !webhooks.endpoints.is_empty() {
            scope.tasks.spawn(Arc::clone(&webhooks).update_gauges());
        }
        webhooks
    }

    /// Updates the gauges until the process stops.
    async fn update_gauges(self: Arc<Self>) {
        let endpoints: Vec<_> = self.endpoints.iter().map(|running| Arc::clone(&running.endpoint)).collect();
        let mut health_file = HealthFile::load(self.ctx.health_file.clone(), &endpoints).await;
        let mut tick = interval(GAUGE_UPDATE_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.scope.stop.run_until_cancelled(tick.tick()).await.is_some() {
            health_file.save_if_changed(&endpoints).await;
            for (index, running) in self.endpoints.iter().enumerate() {
                let oldest_message_ms = running.live.as_ref().map_or(0, |live| secs_to_ms(live.oldest_timestamp_s()));
                let message_backlog =
                    Backlog { oldest_ms: oldest_message_ms, oldest_event: MSG_NOTIFY, ..Backlog::default() };
                let backlog = self
                    .notice_backlog(&running.endpoint)
                    .await
                    .map_or(message_backlog, |notices| notices.merge(message_backlog));
                let lag_ms = if backlog.oldest_ms == 0 { 0 } else { unix_ms_u64().saturating_sub(backlog.oldest_ms) };
                let lag_s = i64::try_from(lag_ms / 1_000).unwrap_or(i64::MAX);
                self.ctx.gauges.lag_seconds.at(index).set(lag_s);
                let cause = self.lag_cause(&running.endpoint, backlog);
                self.ctx.metrics.webhook_backlogs.set_lag(running.endpoint.name(), lag_s, cause);
                // For 10 minutes after an upgrade from a release without dead letters this call is refused. The gauge
                // then keeps its value.
                if let Ok(dead_letters) = self.ctx.cluster.list_dead_letters(running.endpoint.name(), None, 0).await {
                    let count = i64::try_from(dead_letters.count).unwrap_or(i64::MAX);
                    self.ctx.gauges.dead_letters.at(index).set(count);
                    self.ctx.metrics.webhook_backlogs.set_dead_letters(running.endpoint.name(), count);
                }
            }
        }
    }

    /// Counts the notices in the spool. The number is estimated from the oldest rows.
    async fn notice_backlog(&self, endpoint: &Endpoint) -> Result<Backlog, CallError> {
        let identity = self.ctx.identity;
        let mut total = Backlog::default();
        for (event, is_subscribed) in [
            (MSG_OFFLINE, endpoint.settings.wants_offline),
            (USER_ONLINE_STATUS, endpoint.settings.wants_online_status),
        ] {
            if !is_subscribed {
                continue;
            }
            let spool =
                Spool::new(self.ctx.cluster.clone(), endpoint.name(), event, identity.node, identity.incarnation);
            let page = spool.read_oldest(SPOOL_SAMPLE_ROWS).await?;
            let to_u64 = |items: usize| u64::try_from(items).unwrap_or(0);
            let sampled: u64 =
                page.rows.iter().map(|row| row.items.as_ref().map_or(1, |items| to_u64(items.len()))).sum();
            let bytes: u64 = page.rows.iter().map(|row| row.bytes).sum();
            let events = if page.has_more { sampled.saturating_mul(page.total_bytes) / bytes.max(1) } else { sampled };
            total = total.merge(Backlog {
                events,
                notices: events,
                oldest_ms: page.rows.first().map_or(0, |row| row.position.0),
                oldest_event: event,
            });
        }
        Ok(total)
    }

    /// Describes why an endpoint is behind although it accepts its requests.
    fn lag_cause(&self, endpoint: &Endpoint, backlog: Backlog) -> Option<Reason> {
        let lag_ms_min = match backlog.oldest_event {
            MSG_NOTIFY => SLOW_LAG_MS + millis(self.ctx.config.push_interval),
            _ => GROWING_LAG_MS,
        };
        let is_behind = backlog.oldest_ms > 0 && backlog.oldest_ms + lag_ms_min < unix_ms_u64();
        if is_behind { endpoint.lag_cause(backlog.oldest_event) } else { None }
    }

    async fn describe(&self, running: &RunningEndpoint) -> Result<pb::Endpoint, CallError> {
        let endpoint = &running.endpoint;
        let mut backlog = self.notice_backlog(&running.endpoint).await?;
        if let Some(live) = &running.live {
            backlog = backlog.merge(journal_backlog(live.lag().await?));
        }
        let health = endpoint.health();
        let (requests, refused, refusal) = endpoint.recent_stats();
        let lag_cause = self.lag_cause(endpoint, backlog);
        let (state, error) = if health.failing_since_ms > 0 {
            (pb::EndpointState::Down, health.error)
        } else if lag_cause.is_some() || backlog.oldest_ms > 0 && backlog.oldest_ms + SLOW_LAG_MS < unix_ms_u64() {
            (pb::EndpointState::Slow, health.refusal)
        } else {
            (pb::EndpointState::Ok, refusal)
        };
        let settings = &endpoint.settings;
        let subscribed = [
            (MSG_NOTIFY, settings.wants_notify),
            (MSG_OFFLINE, settings.wants_offline),
            (USER_ONLINE_STATUS, settings.wants_online_status),
            (MSG_UPDATED, settings.wants_updated),
        ];
        Ok(pb::Endpoint {
            name: settings.name.clone(),
            url: display_address(&settings.address),
            events: subscribed
                .into_iter()
                .filter(|(_, subscribed)| *subscribed)
                .map(|(event, _)| event.to_owned())
                .collect(),
            state: state.into(),
            since_ms: health.failing_since_ms,
            reason: endpoint.reason_for(&error),
            error,
            lag_cause,
            unreachable: health.is_unreachable,
            gone: endpoint.is_gone(),
            requests,
            refused,
            waiting: backlog.events,
            notices: backlog.notices,
            oldest_ms: backlog.oldest_ms,
            replay: running.replay.progress().await,
            keep_for_ms: millis(settings.retention),
            ..pb::Endpoint::default()
        })
    }

    fn find(&self, name: &str) -> Result<&RunningEndpoint, CallError> {
        self.endpoints
            .iter()
            .find(|running| running.endpoint.name() == name)
            .ok_or_else(|| rejected_error("there is no such endpoint"))
    }
}

fn start_endpoint(ctx: &WebhookContext, registered: RegisteredEndpoint, scope: &TaskScope) -> RunningEndpoint {
    let RegisteredEndpoint { endpoint, live, replay } = registered;
    let live = live.map(|live| {
        let consumer = NotifyConsumer::new(Arc::clone(&endpoint), None, ctx.metrics.clone());
        live.start(consumer, ctx.consumer_config(&endpoint), scope)
    });
    let unfinished = replay.map(|interrupted| start_replay(ctx, &endpoint, interrupted, 0, scope));
    let replay = Replay::new(ctx.consumers.clone(), &consumer_name(endpoint.name()), unfinished);
    RunningEndpoint { endpoint, live, replay }
}

/// Starts a replay, which sends stored messages once more.
fn start_replay(
    ctx: &WebhookContext,
    endpoint: &Arc<Endpoint>,
    registration: Registration,
    from_ms: u64,
    task_scope: &TaskScope,
) -> Subscription {
    let replay_id = format!("{from_ms}/{}", unix_ms_u64());
    let consumer = NotifyConsumer::new(Arc::clone(endpoint), Some(replay_id), ctx.metrics.clone());
    registration.start(consumer, ctx.replay_config(endpoint), task_scope)
}

fn journal_backlog(lag: Lag) -> Backlog {
    Backlog {
        events: lag.messages,
        notices: 0,
        oldest_ms: secs_to_ms(lag.oldest_timestamp_s),
        oldest_event: MSG_NOTIFY,
    }
}

pub(super) fn display_address(address: &EndpointAddress) -> String {
    match address {
        EndpointAddress::Grpc(address) => format!("grpc://{address}"),
        EndpointAddress::Http(url) => url.to_string(),
    }
}

fn rejected_error(detail: &str) -> CallError {
    CallError::Refused {
        code: wk_proto::cluster::v1::Code::Rejected,
        detail: detail.to_owned(),
        retry_after: Duration::ZERO,
    }
}

fn secs_to_ms(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000)
}

const NOT_SUBSCRIBED_ERROR: &str = "this endpoint does not subscribe to msg.notify or msg.updated";

#[tonic::async_trait]
impl Endpoints for RunningWebhooks {
    fn names(&self) -> Vec<String> {
        self.endpoints.iter().map(|running| running.endpoint.name().to_owned()).collect()
    }

    async fn list(&self) -> Result<Vec<pb::Endpoint>, CallError> {
        let mut endpoints = Vec::with_capacity(self.endpoints.len());
        for running in &self.endpoints {
            endpoints.push(self.describe(running).await?);
        }
        Ok(endpoints)
    }

    async fn send(&self, name: &str, event: &str, body: Bytes, for_agent: bool) -> Result<(), Failure> {
        match self.find(name) {
            Ok(running) => {
                running
                    .endpoint
                    .force_send(&WebhookRequest { event, body, for_agent, replay_id: None, isolated: false })
                    .await
            }
            Err(err) => Err(Failure { kind: FailureKind::Unavailable, reason: err.to_string(), retry_after: None }),
        }
    }

    fn deliveries(&self, name: &str) -> Vec<pb::Delivery> {
        self.find(name).map(|running| running.endpoint.deliveries()).unwrap_or_default()
    }

    async fn skip(&self, name: &str) -> Result<pb::SkipReply, CallError> {
        let running = self.find(name)?;
        let mut skipped = self.notice_backlog(&running.endpoint).await?;
        let config::Endpoint { wants_offline, wants_online_status, .. } = &running.endpoint.settings;
        for (event, is_subscribed) in [(MSG_OFFLINE, *wants_offline), (USER_ONLINE_STATUS, *wants_online_status)] {
            if is_subscribed {
                let identity = self.ctx.identity;
                Spool::new(self.ctx.cluster.clone(), name, event, identity.node, identity.incarnation).clear().await?;
            }
        }
        running.endpoint.skip_notices();
        if let Some(live) = &running.live {
            skipped = skipped.merge(journal_backlog(live.skip_backlog().await?));
        }
        tracing::info!(endpoint = name, events = skipped.events, "the endpoint's waiting events were skipped");
        Ok(pb::SkipReply { waiting: skipped.events, oldest_ms: skipped.oldest_ms, notices: skipped.notices })
    }

    async fn replay(&self, name: &str, from_ms: u64) -> Result<pb::ReplayReply, CallError> {
        let running = self.find(name)?;
        if running.live.is_none() {
            return Err(rejected_error(NOT_SUBSCRIBED_ERROR));
        }
        let start =
            |registration, from_ms| start_replay(&self.ctx, &running.endpoint, registration, from_ms, &self.scope);
        let from_ms = running.replay.begin(from_ms, start).await?;
        tracing::info!(endpoint = name, from_ms, "replaying messages");
        Ok(pb::ReplayReply { from_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displayed_address_omits_secrets() {
        let http = |url: &str| display_address(&EndpointAddress::Http(url.into()));
        assert_eq!(http("https://u:p@b:8443/hook?token=1#x"), "https://b:8443");
        assert_eq!(
            (http("http://b"), display_address(&EndpointAddress::Grpc("b:1".into()))),
            ("http://b".into(), "grpc://b:1".into())
        );
    }

    #[test]
    fn merged_backlog_keeps_the_oldest_time() {
        let backlog = |events, oldest_ms| Backlog { events, oldest_ms, ..Backlog::default() };
        assert_eq!(backlog(1, 0).merge(backlog(2, 7)).merge(backlog(3, 9)), backlog(6, 7));
        assert_eq!(Backlog::default().merge(Backlog::default()), Backlog::default());
    }
}
