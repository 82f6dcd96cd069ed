//! Sends events to backends (`docs/reference/webhook-protocol.md`).
//!
//! Parts
//! - An [`endpoint`] is a backend with its client ([`sender`], [`grpc`]), whose requests are signed ([`signature`]).
//! - `msg.notify` and `msg.updated` come from the journal, which [`wk_journal`] follows in commit order. [`notify`]
//!   sends them.
//! - `msg.offline` and `user.onlinestatus` come from workers, and are called [`notices`].
//! - [`admin`] has the state and the actions for operators, and [`lag`] finds out why an endpoint is behind.
//!   [`super::endpoints`] sends dead letters again.
//!
//! Invariants
//! - At least once: a cursor moves only past messages that the endpoint has clearly accepted ([`sender`]), or that are
//!   stored as dead letters.
//! - Endpoints do not delay each other: each has its own cursors, queues and request limit, and a pause after a failure
//!   does not count towards the limit.
//! - Events that no endpoint wants use no disk space, neither in the journal nor in the spool.
//!
//! Deliberately absent: adding endpoints while the api runs.

mod admin;
mod cleanup;
pub mod endpoint;
mod grpc;
mod health_file;
mod lag;
pub mod notices;
pub(crate) mod notify;
pub mod sender;
pub mod signature;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_config::events::{DEFAULT_ENDPOINT, MSG_NOTIFY};
use wk_journal::{
    BatchLimits, ConsumerConfig, ConsumerRegistry, DeadLetterPolicy, FeedMetrics, Registration, TaskScope,
};
use wk_rpc::{CallError, ClusterDataClient};

pub use admin::RunningWebhooks;
use endpoint::Endpoint;
use notices::ProcessIdentity;
use wk_business::config::WebhookConfig;
use wk_business::limits::WEBHOOK_RETENTION_MAX;
use wk_business::metrics::{ApiMetrics, EndpointMetrics};
use wk_business::node::owners::Owners;

use crate::limits::WEBHOOK_BODY_BYTES_MAX;

/// Name of the journal cursors of the endpoint `default`. It is also the prefix of the cursor names of all other
/// endpoints.
const DEFAULT_CONSUMER: &str = "webhook";
/// Name of the cursors that keep old messages in the journal, so that they can be replayed.
const REPLAY_WINDOW_CONSUMER: &str = "webhook/kept";

/// Name of an endpoint's cursors.
fn consumer_name(endpoint: &str) -> String {
    if endpoint == DEFAULT_ENDPOINT { DEFAULT_CONSUMER.to_owned() } else { format!("{DEFAULT_CONSUMER}:{endpoint}") }
}

/// Name of the cursors for an endpoint's replay.
fn replay_consumer_name(endpoint: &str) -> String {
    wk_journal::replay::consumer_name(&consumer_name(endpoint))
}

/// Dependencies that all endpoints share.
#[derive(Clone)]
pub struct WebhookContext {
    /// Cluster that stores dead letters and spools.
    pub cluster: ClusterDataClient,
    /// Reports the settings of the other nodes. `None`: there are none.
    pub owners: Option<Owners>,
    /// Cursors in the journal.
    pub consumers: ConsumerRegistry,
    /// Settings.
    pub config: WebhookConfig,
    /// Counters of all endpoints together.
    pub metrics: ApiMetrics,
    /// Gauges of each endpoint.
    pub gauges: Arc<EndpointMetrics>,
    /// Identity of this process in spools and requests.
    pub identity: ProcessIdentity,
    /// File that tells the next process which endpoints are failing.
    pub health_file: PathBuf,
}

impl std::fmt::Debug for WebhookContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WebhookContext")
            .field("config", &self.config)
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

impl WebhookContext {
    /// Delivery settings for a replay. A replay may send messages that are older than `retention` of the endpoint, so a
    /// longer age is allowed.
    fn replay_config(&self, endpoint: &Endpoint) -> ConsumerConfig {
        let mut config = self.consumer_config(endpoint);
        config.dead_letter_policy.retention = self.config.replay_window.saturating_add(WEBHOOK_RETENTION_MAX);
        config
    }

    fn consumer_config(&self, endpoint: &Endpoint) -> ConsumerConfig {
        ConsumerConfig {
            batch_limits: BatchLimits {
                messages_max: self.config.batch_size,
                bytes_max: WEBHOOK_BODY_BYTES_MAX,
                linger: self.config.push_interval,
            },
            dead_letter_policy: DeadLetterPolicy {
                refusals_max: self.config.refusals_max,
                retention: endpoint.settings.retention,
                endpoint: endpoint.name().to_owned(),
                event: MSG_NOTIFY.to_owned(),
            },
            metrics: FeedMetrics {
                pending: self.metrics.webhook_pending.clone(),
                unreadable: self.metrics.webhook_unreadable_records.clone(),
            },
        }
    }
}

/// An endpoint that is registered with the journal.
struct RegisteredEndpoint {
    endpoint: Arc<Endpoint>,
    /// `None`: the endpoint does not want messages.
    live: Option<Registration>,
    /// A replay that an earlier process did not finish.
    replay: Option<Registration>,
}

/// Endpoints that are registered with the journal and ready to run.
pub struct PreparedWebhooks {
    ctx: WebhookContext,
    endpoints: Vec<RegisteredEndpoint>,
}

impl std::fmt::Debug for PreparedWebhooks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PreparedWebhooks").field("ctx", &self.ctx).finish_non_exhaustive()
    }
}

/// Registers the endpoints that want messages with the journal of every group, and unregisters the other endpoints.
///
/// # Errors
/// Cursors could not be loaded or saved. The caller should retry.
pub async fn prepare(ctx: &WebhookContext, endpoints: &[Arc<Endpoint>]) -> Result<PreparedWebhooks, CallError> {
    let consumers = &ctx.consumers;
    let mut registered = Vec::with_capacity(endpoints.len());
    for endpoint in endpoints {
        let consumer = consumer_name(endpoint.name());
        let replay_consumer = replay_consumer_name(endpoint.name());
        let (live, replay) = if endpoint.settings.wants_notify || endpoint.settings.wants_updated {
            (Some(consumers.register(&consumer).await?), consumers.unfinished_replay(&replay_consumer).await?)
        } else {
            unregister(consumers, &consumer).await?;
            unregister(consumers, &replay_consumer).await?;
            (None, None)
        };
        registered.push(RegisteredEndpoint { endpoint: Arc::clone(endpoint), live, replay });
    }
    if endpoints.iter().all(|endpoint| endpoint.name() != DEFAULT_ENDPOINT) {
        unregister(consumers, DEFAULT_CONSUMER).await?;
        unregister(consumers, &replay_consumer_name(DEFAULT_ENDPOINT)).await?;
    }
    if ctx.config.replay_window == Duration::ZERO || registered.iter().all(|registered| registered.live.is_none()) {
        unregister(consumers, REPLAY_WINDOW_CONSUMER).await?;
    }
    Ok(PreparedWebhooks { ctx: ctx.clone(), endpoints: registered })
}

async fn unregister(consumers: &ConsumerRegistry, consumer: &str) -> Result<(), CallError> {
    // No endpoint waits for a shard without a quorum. Its cursors are removed at the next start.
    let (cursors, _) = consumers.remove_where_possible(consumer).await?;
    if cursors > 0 {
        tracing::info!(consumer, cursors, "webhooks are off: their cursors are removed");
    }
    Ok(())
}

impl PreparedWebhooks {
    /// Runs every endpoint until `stop`. Messages that are not confirmed by then stay in the journal for the next
    /// process.
    pub fn start(self, tasks: &TaskTracker, stop: &CancellationToken) -> Arc<RunningWebhooks> {
        let Self { ctx, endpoints } = self;
        let cleanup = cleanup::run(ctx.clone());
        let task_stop = stop.clone();
        tasks.spawn(async move { task_stop.run_until_cancelled(cleanup).await });
        if ctx.config.replay_window > Duration::ZERO && endpoints.iter().any(|registered| registered.live.is_some()) {
            let consumers = ctx.consumers.clone();
            let window = ctx.config.replay_window;
            let task_stop = stop.clone();
            tasks.spawn(async move { consumers.retain_for(REPLAY_WINDOW_CONSUMER, window, &task_stop).await });
        }
        RunningWebhooks::start(ctx, endpoints, TaskScope { tasks: tasks.clone(), stop: stop.clone() })
    }
}

#[cfg(test)]
mod tests;
