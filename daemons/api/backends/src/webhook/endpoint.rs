//! One webhook endpoint: settings, client and health.

use std::collections::{HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use wk_business::config;
use wk_business::metrics::ApiMetrics;
use wk_config::events::DEFAULT_ENDPOINT;
use wk_journal::{Failure, Trouble};
use wk_proto::api::v1::Delivery;
use wk_rpc::clock::unix_ms;

use super::sender::{self, Post, Sender, SenderError};
use crate::limits::{DELIVERIES_KEPT, WEBHOOK_GONE_AFTER};

/// A request counts as recent for this long. Otherwise an endpoint with few events would show refusals from long ago. Unit: ms.
const RECENT_MS: u64 = 300_000;

/// A backend that receives events.
pub struct Endpoint {
    /// Settings from the configuration.
    pub settings: config::Endpoint,
    sender: Arc<dyn Sender>,
    metrics: ApiMetrics,
    health: Mutex<Health>,
    /// Latest requests, newest first.
    deliveries: Mutex<VecDeque<Delivery>>,
    /// Counts how often the endpoint's notices were skipped.
    skips: watch::Sender<u64>,
    /// Hashes of the different requests that were answered with 410 since the last accepted one.
    gone: Mutex<HashSet<u64>>,
}

/// Result of the latest requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// Time of the first failure since the last accepted request. 0: the last request was accepted. Unit: ms since 1970.
    pub failing_since_ms: u64,
    /// Error text of the last request. Empty if the request was accepted.
    pub error: String,
    /// The endpoint did not answer: it cannot be reached, or is too slow.
    pub away: bool,
    /// Last error of an event that is refused while others are accepted. Empty: there is none.
    pub refusal: String,
}

impl std::fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoint").field("settings", &self.settings).field("health", &*self.health.lock()).finish_non_exhaustive()
    }
}

impl Endpoint {
    /// Creates an endpoint with its client.
    ///
    /// # Errors
    /// [`SenderError::Client`].
    pub fn open(settings: &config::Endpoint, metrics: &ApiMetrics) -> Result<Arc<Self>, SenderError> {
        Ok(Self::over(sender::open(settings)?, settings.clone(), metrics.clone()))
    }

    /// Creates an endpoint with this client.
    pub(super) fn over(sender: Arc<dyn Sender>, settings: config::Endpoint, metrics: ApiMetrics) -> Arc<Self> {
        let deliveries = Mutex::new(VecDeque::with_capacity(DELIVERIES_KEPT));
        Arc::new(Self {
            settings,
            sender,
            metrics,
            health: Mutex::default(),
            deliveries,
            skips: watch::Sender::new(0),
            gone: Mutex::default(),
        })
    }

    pub fn name(&self) -> &str {
        &self.settings.name
    }

    /// Whether the endpoint has answered several different requests with 410, which means that it wants no more events. Such an endpoint gets no
    /// events until an operator has tested it. A single 410 may be about one event only.
    fn has_left(&self) -> bool {
        self.gone.lock().len() >= WEBHOOK_GONE_AFTER
    }

    /// Sends one request, without retries.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn send(&self, post: &Post<'_>) -> Result<(), Failure> {
        if self.has_left() {
            let reason = format!(
                "backend answered 410, which means that it wants nothing more; `wkctl webhook test {}` goes on when it is taken",
                self.name()
            );
            self.failed(&reason, false);
            return Err(Failure { trouble: Trouble::Away, reason, retry_after: None });
        }
        self.ask(post).await
    }

    /// Sends one request for an operator, even after answers of 410. If the endpoint accepts it, normal delivery resumes.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn ask(&self, post: &Post<'_>) -> Result<(), Failure> {
        let (at_ms, began) = (now_ms(), Instant::now());
        let mut away = false;
        let sent = self.sender.send(post).await.map_err(|err| {
            away = err.is_silence();
            // COMPAT: the original treats 410 like all other failures.
            if matches!(err, SenderError::Status(410)) && self.name() != DEFAULT_ENDPOINT {
                let mut hasher = DefaultHasher::new();
                post.body.hash(&mut hasher);
                self.gone.lock().insert(hasher.finish());
            }
            let failure = Failure::from(err);
            if self.has_left() { Failure { trouble: Trouble::Away, ..failure } } else { failure }
        });
        self.remember(Delivery {
            at_ms,
            event: post.event.to_owned(),
            bytes: u64::try_from(post.body.len()).unwrap_or(u64::MAX),
            took_ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
            error: sent.as_ref().err().map(|failure| failure.reason.clone()).unwrap_or_default(),
            again: post.replay.is_some(),
        });
        match &sent {
            Ok(()) => {
                self.gone.lock().clear();
                let mut health = self.health.lock();
                // Keep the refusal, because its event still waits. If this request was about that event, clear it.
                let refusal = if post.apart { String::new() } else { std::mem::take(&mut health.refusal) };
                *health = Health { refusal, ..Health::default() };
            }
            Err(failure) => {
                self.metrics.webhook_failures.inc();
                let mut health = self.health.lock();
                if post.apart && health.failing_since_ms == 0 {
                    health.refusal.clone_from(&failure.reason);
                } else {
                    drop(health);
                    self.failed(&failure.reason, away);
                }
            }
        }
        sent
    }

    fn failed(&self, reason: &str, away: bool) {
        let mut health = self.health.lock();
        if health.failing_since_ms == 0 {
            health.failing_since_ms = now_ms();
        }
        reason.clone_into(&mut health.error);
        health.away = away;
    }

    /// Clears the refusal after its event has become a dead letter.
    pub(super) fn forget_refusal(&self) {
        self.health.lock().refusal.clear();
    }

    /// Restores the health that the previous process saved, unless this process has newer results.
    pub(super) fn resume(&self, before: Health) {
        let is_new = self.deliveries.lock().is_empty();
        let mut health = self.health.lock();
        if health.failing_since_ms > 0 {
            health.failing_since_ms = health.failing_since_ms.min(before.failing_since_ms);
        } else if is_new {
            *health = before;
        }
    }

    /// Returns the number of recent requests, how many of them failed, and the latest error.
    pub(super) fn recent(&self) -> (u32, u32, String) {
        let (deliveries, since_ms) = (self.deliveries.lock(), now_ms().saturating_sub(RECENT_MS));
        let recent = || deliveries.iter().filter(|delivery| delivery.at_ms >= since_ms);
        let refused = || recent().filter(|delivery| !delivery.error.is_empty());
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        (count(recent().count()), count(refused().count()), refused().next().map(|last| last.error.clone()).unwrap_or_default())
    }

    fn remember(&self, delivery: Delivery) {
        let mut deliveries = self.deliveries.lock();
        deliveries.truncate(DELIVERIES_KEPT - 1);
        deliveries.push_front(delivery);
    }

    /// Returns the latest requests, newest first.
    pub(super) fn deliveries(&self) -> Vec<Delivery> {
        self.deliveries.lock().iter().cloned().collect()
    }

    /// Drops the notices in memory. Those in the spool are already removed.
    pub(super) fn skip_notices(&self) {
        self.skips.send_modify(|skips| *skips += 1);
    }

    /// Notifies of calls to [`Self::skip_notices`].
    pub(super) fn skips(&self) -> watch::Receiver<u64> {
        self.skips.subscribe()
    }

    /// Returns the result of the latest requests.
    #[must_use]
    pub fn health(&self) -> Health {
        self.health.lock().clone()
    }
}

fn now_ms() -> u64 {
    u64::try_from(unix_ms()).unwrap_or(0)
}
