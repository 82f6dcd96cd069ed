//! One webhook endpoint: settings, client and health.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use wk_business::config;
use wk_business::metrics::ApiMetrics;
use wk_config::events::DEFAULT_ENDPOINT;
use wk_journal::{Failure, FailureKind};
use wk_os::clock::{millis, unix_ms_u64};
use wk_proto::Reason;
use wk_proto::api::v1::Delivery;

use super::lag::LagMeter;
use super::sender::{self, Sender, SenderError, WebhookRequest};
use crate::limits::{DELIVERY_HISTORY_MAX, WEBHOOK_410_THRESHOLD};

/// A request counts as recent for this long. Otherwise an endpoint with few events would show refusals from long ago.
/// Unit: ms.
const RECENT_WINDOW_MS: u64 = 300_000;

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
    skip_tx: watch::Sender<u64>,
    /// Hashes of the different requests that were answered with 410 since the last accepted one.
    gone_body_hashes: Mutex<HashSet<u64>>,
    /// By event. `msg.notify` stands for `msg.updated` too.
    lag_meters: Mutex<BTreeMap<&'static str, LagMeter>>,
}

/// Result of the latest requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// Time of the first failure since the last accepted request. 0: the last request was accepted. Unit: ms
    /// since 1970.
    pub failing_since_ms: u64,
    /// Error text of the last request. Empty if the request was accepted.
    pub error: String,
    /// The endpoint did not answer: it cannot be reached, or is too slow.
    #[serde(rename = "away")]
    pub is_unreachable: bool,
    /// Last error of an event that is refused while others are accepted. Empty: there is none.
    pub refusal: String,
}

impl std::fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoint")
            .field("settings", &self.settings)
            .field("health", &*self.health.lock())
            .finish_non_exhaustive()
    }
}

impl Endpoint {
    /// Creates an endpoint with its client.
    ///
    /// # Errors
    /// [`SenderError::Client`].
    pub fn open(settings: &config::Endpoint, metrics: &ApiMetrics) -> Result<Arc<Self>, SenderError> {
        Ok(Self::with_sender(sender::open(settings)?, settings.clone(), metrics.clone()))
    }

    /// Creates an endpoint with this client.
    pub(super) fn with_sender(sender: Arc<dyn Sender>, settings: config::Endpoint, metrics: ApiMetrics) -> Arc<Self> {
        let deliveries = Mutex::new(VecDeque::with_capacity(DELIVERY_HISTORY_MAX));
        Arc::new(Self {
            settings,
            sender,
            metrics,
            health: Mutex::default(),
            deliveries,
            skip_tx: watch::Sender::new(0),
            gone_body_hashes: Mutex::default(),
            lag_meters: Mutex::default(),
        })
    }

    pub fn name(&self) -> &str {
        &self.settings.name
    }

    /// Whether the endpoint has answered several different requests with 410, which means that it wants no more events.
    /// Such an endpoint gets no events until an operator has tested it. A single 410 may be about one event only.
    pub(super) fn is_gone(&self) -> bool {
        self.gone_body_hashes.lock().len() >= WEBHOOK_410_THRESHOLD
    }

    /// Sends one request, without retries.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn send(&self, request: &WebhookRequest<'_>) -> Result<(), Failure> {
        if self.is_gone() {
            let reason = format!(
                "backend answered 410 (Gone), so delivery is paused; it resumes when the backend accepts `wkctl \
                 webhook test {}`",
                self.name()
            );
            self.record_failure(&reason, false);
            return Err(Failure { kind: FailureKind::Unavailable, reason, retry_after: None });
        }
        self.force_send(request).await
    }

    /// Sends one request for an operator, even after responses of 410. If the endpoint accepts it, normal delivery
    /// resumes.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn force_send(&self, request: &WebhookRequest<'_>) -> Result<(), Failure> {
        let at_ms = unix_ms_u64();
        let started = Instant::now();
        let mut is_unreachable = false;
        let mut reason = None;
        let result = self.sender.send(request).await.map_err(|err| {
            (is_unreachable, reason) = (err.is_unreachable(), err.reason().to_field());
            // COMPAT: the original treats 410 like all other failures.
            if matches!(err, SenderError::Status(410)) && self.name() != DEFAULT_ENDPOINT {
                let mut hasher = DefaultHasher::new();
                request.body.hash(&mut hasher);
                self.gone_body_hashes.lock().insert(hasher.finish());
            }
            let failure = Failure::from(err);
            if self.is_gone() { Failure { kind: FailureKind::Unavailable, ..failure } } else { failure }
        });
        self.record_delivery(Delivery {
            at_ms,
            event: request.event.to_owned(),
            bytes: u64::try_from(request.body.len()).unwrap_or(u64::MAX),
            took_ms: millis(started.elapsed()),
            error: result.as_ref().err().map(|failure| failure.reason.clone()).unwrap_or_default(),
            reason,
            is_replay: request.replay_id.is_some(),
        });
        match &result {
            Ok(()) => {
                self.gone_body_hashes.lock().clear();
                let mut health = self.health.lock();
                // Keep the refusal, because its event still waits. If this request was about that event, clear it.
                let refusal = if request.isolated { String::new() } else { std::mem::take(&mut health.refusal) };
                *health = Health { refusal, ..Health::default() };
            }
            Err(failure) => {
                self.metrics.webhook_failures.inc();
                let mut health = self.health.lock();
                if request.isolated && health.failing_since_ms == 0 {
                    health.refusal.clone_from(&failure.reason);
                } else {
                    drop(health);
                    self.record_failure(&failure.reason, is_unreachable);
                }
            }
        }
        result
    }

    fn record_failure(&self, reason: &str, is_unreachable: bool) {
        let mut health = self.health.lock();
        if health.failing_since_ms == 0 {
            health.failing_since_ms = unix_ms_u64();
        }
        reason.clone_into(&mut health.error);
        health.is_unreachable = is_unreachable;
    }

    /// Clears the refusal after its event has become a dead letter.
    pub(super) fn clear_refusal(&self) {
        self.health.lock().refusal.clear();
    }

    /// Restores the health that the previous process saved, unless this process has newer results.
    pub(super) fn restore_health(&self, previous: Health) {
        let has_no_deliveries = self.deliveries.lock().is_empty();
        let mut health = self.health.lock();
        if health.failing_since_ms > 0 {
            health.failing_since_ms = health.failing_since_ms.min(previous.failing_since_ms);
        } else if has_no_deliveries {
            *health = previous;
        }
    }

    /// Returns the code and values of an error of a recent request.
    pub(super) fn reason_for(&self, error: &str) -> Option<Reason> {
        self.deliveries.lock().iter().find(|delivery| delivery.error == error)?.reason.clone()
    }

    /// Returns the number of recent requests, how many of them failed, and the latest error.
    pub(super) fn recent_stats(&self) -> (u32, u32, String) {
        let deliveries = self.deliveries.lock();
        let since_ms = unix_ms_u64().saturating_sub(RECENT_WINDOW_MS);
        let recent = || deliveries.iter().filter(|delivery| delivery.at_ms >= since_ms);
        let refused = || recent().filter(|delivery| !delivery.error.is_empty());
        let to_u32 = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        (
            to_u32(recent().count()),
            to_u32(refused().count()),
            refused().next().map(|last| last.error.clone()).unwrap_or_default(),
        )
    }

    fn record_delivery(&self, delivery: Delivery) {
        let mut deliveries = self.deliveries.lock();
        deliveries.truncate(DELIVERY_HISTORY_MAX - 1);
        deliveries.push_front(delivery);
    }

    /// Returns the latest requests, newest first.
    pub(super) fn deliveries(&self) -> Vec<Delivery> {
        self.deliveries.lock().iter().cloned().collect()
    }

    pub(super) fn update_lag(&self, event: &'static str, update: impl FnOnce(&mut LagMeter, Instant)) {
        let now = Instant::now();
        update(self.lag_meters.lock().entry(event).or_insert_with(|| LagMeter::new(now)), now);
    }

    /// Describes what these events wait for. `None`: nothing lasting, or the retries of failed requests.
    pub(super) fn lag_cause(&self, event: &str) -> Option<Reason> {
        let (_, failed_requests, _) = self.recent_stats();
        if failed_requests > 0 || self.health() != Health::default() {
            return None;
        }
        self.lag_meters.lock().get(event)?.cause(self.settings.concurrency, Instant::now())
    }

    /// Drops the notices in memory. Those in the spool are already removed.
    pub(super) fn skip_notices(&self) {
        self.skip_tx.send_modify(|count| *count += 1);
    }

    /// Notifies of calls to [`Self::skip_notices`].
    pub(super) fn subscribe_skips(&self) -> watch::Receiver<u64> {
        self.skip_tx.subscribe()
    }

    /// Returns the result of the latest requests.
    #[must_use]
    pub fn health(&self) -> Health {
        self.health.lock().clone()
    }
}
