//! Sends events to backends (`docs/protocol/webhooks.md`).
//!
//! Parts
//! - An [`endpoint`] is a backend with its client ([`sender`], [`grpc`]), whose requests are signed ([`signature`]).
//! - `msg.notify` and `msg.updated` come from the journal, which [`wk_journal`] follows in commit order. [`notify`] sends them.
//! - `msg.offline` and `user.onlinestatus` come from workers, and are called [`notices`].
//! - [`operate`] has the state and the actions for operators. [`super::endpoints`] sends dead letters again.
//!
//! Invariants
//! - At least once: a cursor moves only past messages that the endpoint has clearly accepted ([`sender`]), or that are stored as dead letters.
//! - Endpoints do not delay each other: each has its own cursors, queues and request limit, and a pause after a failure does not count towards the
//!   limit.
//! - Events that no endpoint wants use no disk space, neither in the journal nor in the spool.
//!
//! Deliberately absent: adding endpoints while the api runs.

pub mod endpoint;
mod failing;
mod grpc;
mod names;
pub mod notices;
pub(crate) mod notify;
mod operate;
pub mod sender;
pub mod signature;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_config::events::{DEFAULT_ENDPOINT, MSG_NOTIFY};
use wk_journal::{Followers, Meters, Pace, Patience, Registered, Scope, Terms};
use wk_rpc::{CallError, ClusterData};

use endpoint::Endpoint;
use notices::Me;
pub use operate::RunningWebhooks;
use wk_business::config::Webhook as Config;
use wk_business::limits::KEEP_FOR_MAX;
use wk_business::metrics::{ApiMetrics, EndpointMetrics};
use wk_business::node::owners::Owners;

use crate::limits::WEBHOOK_BODY_BYTES_MAX;

/// Name of the journal cursors of the endpoint `default`. It is also the prefix of the cursor names of all other endpoints.
const CONSUMER: &str = "webhook";
/// Name of the cursors that keep old messages in the journal, so that they can be replayed.
const KEPT: &str = "webhook/kept";

/// Name of an endpoint's cursors.
fn consumer(endpoint: &str) -> String {
    if endpoint == DEFAULT_ENDPOINT { CONSUMER.to_owned() } else { format!("{CONSUMER}:{endpoint}") }
}

/// Name of the cursors for an endpoint's replay.
fn replay(endpoint: &str) -> String {
    wk_journal::replay::cursors(&consumer(endpoint))
}

/// Parts that all endpoints share.
#[derive(Clone)]
pub struct Parts {
    /// Cluster that stores dead letters and spools.
    pub cluster: ClusterData,
    /// Reports the settings of the other nodes. `None`: there are none.
    pub nodes: Option<Owners>,
    /// Cursors in the journal.
    pub followers: Followers,
    /// Settings.
    pub config: Config,
    /// Counters of all endpoints together.
    pub metrics: ApiMetrics,
    /// Gauges of each endpoint.
    pub gauges: Arc<EndpointMetrics>,
    /// Identity of this process in spools and requests.
    pub me: Me,
    /// File that tells the next process which endpoints are failing.
    pub failing: PathBuf,
}

impl std::fmt::Debug for Parts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parts").field("config", &self.config).field("me", &self.me).finish_non_exhaustive()
    }
}

impl Parts {
    /// Delivery settings for a replay. A replay may send messages that are older than `keep_for` of the endpoint, so a longer age is allowed.
    fn terms_again(&self, endpoint: &Endpoint) -> Terms {
        let mut terms = self.terms(endpoint);
        terms.patience.keep_for = self.config.replay_for.saturating_add(KEEP_FOR_MAX);
        terms
    }

    fn terms(&self, endpoint: &Endpoint) -> Terms {
        Terms {
            pace: Pace { messages: self.config.batch_messages, bytes: WEBHOOK_BODY_BYTES_MAX, interval: self.config.push_interval },
            patience: Patience {
                refusals: self.config.refusals_max,
                keep_for: endpoint.settings.keep_for,
                endpoint: endpoint.name().to_owned(),
                event: MSG_NOTIFY.to_owned(),
            },
            meters: Meters { pending: self.metrics.webhook_pending.clone(), unreadable: self.metrics.webhook_poison.clone() },
        }
    }
}

/// An endpoint that is registered with the journal.
struct Ready {
    endpoint: Arc<Endpoint>,
    /// `None`: the endpoint does not want messages.
    live: Option<Registered>,
    /// A replay that an earlier process did not finish.
    replay: Option<Registered>,
}

/// Endpoints that are registered with the journal and ready to run.
pub struct Prepared {
    parts: Parts,
    endpoints: Vec<Ready>,
}

impl std::fmt::Debug for Prepared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Prepared").field("parts", &self.parts).finish_non_exhaustive()
    }
}

/// Registers the endpoints that want messages with the journal of every group, and unregisters the other endpoints.
///
/// # Errors
/// Cursors could not be loaded or saved. The caller should retry.
pub async fn prepare(parts: &Parts, endpoints: &[Arc<Endpoint>]) -> Result<Prepared, CallError> {
    let followers = &parts.followers;
    let mut ready = Vec::with_capacity(endpoints.len());
    for endpoint in endpoints {
        let (consumer, replay) = (consumer(endpoint.name()), replay(endpoint.name()));
        let (live, replay) = if endpoint.settings.notify || endpoint.settings.updated {
            (Some(followers.register(&consumer).await?), followers.unfinished(&replay).await?)
        } else {
            unregister(followers, &consumer).await?;
            unregister(followers, &replay).await?;
            (None, None)
        };
        ready.push(Ready { endpoint: Arc::clone(endpoint), live, replay });
    }
    if endpoints.iter().all(|endpoint| endpoint.name() != DEFAULT_ENDPOINT) {
        unregister(followers, CONSUMER).await?;
        unregister(followers, &replay(DEFAULT_ENDPOINT)).await?;
    }
    if parts.config.replay_for == Duration::ZERO || ready.iter().all(|ready| ready.live.is_none()) {
        unregister(followers, KEPT).await?;
    }
    Ok(Prepared { parts: parts.clone(), endpoints: ready })
}

async fn unregister(followers: &Followers, consumer: &str) -> Result<(), CallError> {
    let cursors = followers.remove(consumer).await?;
    if cursors > 0 {
        tracing::info!(consumer, cursors, "webhooks are off: their cursors are removed");
    }
    Ok(())
}

impl Prepared {
    /// Runs every endpoint until `stop`. Messages that are not confirmed by then stay in the journal for the next process.
    pub fn start(self, tasks: &TaskTracker, stop: &CancellationToken) -> Arc<RunningWebhooks> {
        let Self { parts, endpoints } = self;
        let settling = names::settle(parts.clone());
        let stopped = stop.clone();
        tasks.spawn(async move { stopped.run_until_cancelled(settling).await });
        if parts.config.replay_for > Duration::ZERO && endpoints.iter().any(|ready| ready.live.is_some()) {
            let followers = parts.followers.clone();
            let time = parts.config.replay_for;
            let stopped = stop.clone();
            tasks.spawn(async move { followers.keep(KEPT, time, &stopped).await });
        }
        RunningWebhooks::start(parts, endpoints, Scope { tasks: tasks.clone(), stop: stop.clone() })
    }
}

#[cfg(test)]
mod tests;
