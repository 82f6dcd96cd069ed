//! Metrics of the api daemon.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use wk_proto::Reason;
use wk_telemetry::{CounterVec, GaugeVec, Histogram, IntCounter, IntGauge, LATENCY_BUCKETS_S, Metrics};

/// Responses by class.
const CLASS_LABELS: [&str; 5] = ["ok", "refused", "unauthorized", "unavailable", "failed"];
/// Reasons for a 503.
const UNAVAILABLE_LABELS: [&str; 5] = ["starting", "quiescing", "requests", "bodies", "user"];

/// Results of the hook that is asked before a message is sent.
const VERDICT_LABELS: [&str; 4] = ["allowed", "refused", "changed", "unanswered"];

/// Result of the hook for one message. The order is that of the labels.
#[derive(Debug, Clone, Copy)]
pub enum HookVerdict {
    /// The message may be sent.
    Allowed,
    /// The message may not be sent.
    Refused,
    /// The message may be sent with another payload.
    Changed,
    /// There was no valid response in time.
    NoResponse,
}

/// Outcomes of searches.
const SEARCH_LABELS: [&str; 4] = ["complete", "partial", "refused", "replaced"];

/// Outcome of a user's search. The order is that of the labels.
#[derive(Debug, Clone, Copy)]
pub enum SearchOutcome {
    /// The page is full, or all messages were searched.
    Complete,
    /// The limit of time or size was reached first.
    Partial,
    /// The response is an error.
    Refused,
    /// A newer search of the user has replaced it.
    Replaced,
}

/// Class of a response. The order is that of the labels.
#[derive(Debug, Clone, Copy)]
pub enum ResponseClass {
    /// 1xx to 3xx.
    Ok,
    /// 4xx.
    Refused,
    /// 401.
    Unauthorized,
    /// 503.
    Unavailable,
    /// Other 5xx.
    Failed,
}

/// Reason for a 503. The order is that of the labels.
#[derive(Debug, Clone, Copy)]
pub enum UnavailableReason {
    /// The node does not accept clients yet.
    Starting,
    /// The node is stopping.
    Quiescing,
    /// [`crate::limits::REQUESTS_MAX`].
    RequestLimit,
    /// [`crate::limits::BODY_BUDGET_BYTES`].
    BodyBudget,
    /// [`crate::limits::CLIENT_REQUEST_BURST`].
    UserRateLimit,
}

/// Result of the last request to a backend. It is kept here because a metric cannot store an error text.
#[derive(Debug, Clone, Default)]
pub struct LastResponse(Arc<Mutex<ResponseState>>);

#[derive(Debug, Default)]
enum ResponseState {
    #[default]
    NoRequestYet,
    Valid,
    Malformed(String),
    Missing,
}

impl LastResponse {
    /// Records a response that was read.
    pub fn record_valid(&self) {
        *self.0.lock() = ResponseState::Valid;
    }

    /// Records a response that could not be read.
    pub fn record_malformed(&self, reason: &str) {
        *self.0.lock() = ResponseState::Malformed(reason.to_owned());
    }

    /// Records that there was no response.
    pub fn record_missing(&self) {
        *self.0.lock() = ResponseState::Missing;
    }

    /// Returns why the last response could not be read. `None`: it was read, or is missing.
    #[must_use]
    pub fn parse_error(&self) -> Option<String> {
        if let ResponseState::Malformed(reason) = &*self.0.lock() { Some(reason.clone()) } else { None }
    }

    /// Whether this process has sent a request yet.
    #[must_use]
    pub fn has_requested(&self) -> bool {
        !matches!(*self.0.lock(), ResponseState::NoRequestYet)
    }

    /// Whether the last request got no response.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        matches!(*self.0.lock(), ResponseState::Missing)
    }
}

/// Events that a webhook endpoint has not accepted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WebhookBacklog {
    /// Name of the endpoint.
    pub name: String,
    /// Waiting time of the oldest event. Unit: s.
    pub lag_s: i64,
    /// Why the endpoint is behind although it accepts its requests.
    pub lag_cause: Option<Reason>,
    /// Number of dead letters.
    pub dead_letters: i64,
}

/// Latest backlog of each webhook endpoint. The webhooks write it, and problems and alerts read it.
#[derive(Debug, Clone, Default)]
pub struct WebhookBacklogs(Arc<Mutex<BTreeMap<String, WebhookBacklog>>>);

impl WebhookBacklogs {
    /// Records how long the oldest event of an endpoint has waited, and the cause if one is known.
    pub fn set_lag(&self, name: &str, lag_s: i64, cause: Option<Reason>) {
        self.update(name, |backlog| {
            backlog.lag_s = lag_s;
            backlog.lag_cause = cause;
        });
    }

    /// Records the number of dead letters of an endpoint.
    pub fn set_dead_letters(&self, name: &str, count: i64) {
        self.update(name, |backlog| backlog.dead_letters = count);
    }

    /// Returns the backlogs of all endpoints that were measured, sorted by name.
    #[must_use]
    pub fn list(&self) -> Vec<WebhookBacklog> {
        self.0.lock().values().cloned().collect()
    }

    fn update(&self, name: &str, change: impl FnOnce(&mut WebhookBacklog)) {
        let mut backlogs = self.0.lock();
        let backlog = backlogs
            .entry(name.to_owned())
            .or_insert_with(|| WebhookBacklog { name: name.to_owned(), ..WebhookBacklog::default() });
        change(backlog);
    }
}

/// All metrics of this daemon.
#[derive(Debug, Clone)]
pub struct ApiMetrics {
    requests: CounterVec,
    unavailable: CounterVec,
    searches: CounterVec,
    /// Time from the request's headers to the response. Unit: s.
    pub request_seconds: Histogram,
    /// Requests in flight.
    pub requests_in_flight: IntGauge,
    /// Open connections on all ports.
    pub connections: IntGauge,
    /// Messages that were refused because of overload.
    pub sends_shed: IntCounter,
    /// Retried calls to owners.
    pub owner_retries: IntCounter,
    /// Requests that were forwarded again, because the serving node failed while it handled them.
    pub forward_retries: IntCounter,
    /// Messages that the backend has confirmed.
    pub webhook_messages: IntCounter,
    /// Notices of workers that the backend has confirmed.
    pub webhook_notices: IntCounter,
    /// Notices that were dropped: too old, or too many.
    pub webhook_notices_dropped: IntCounter,
    /// Time at which the last one was dropped. Unit: s since 1970.
    pub webhook_last_loss: IntGauge,
    /// Failed webhook requests. Each is retried.
    pub webhook_failures: IntCounter,
    /// Journal records that were skipped because they could not be read.
    pub webhook_unreadable_records: IntCounter,
    /// Messages that were read from the journal and are not confirmed yet.
    pub webhook_pending: IntGauge,
    /// Time of one webhook request. Unit: s.
    pub webhook_seconds: Histogram,
    hook_messages: CounterVec,
    /// Duration of one request to `hooks.beforeSend`. Unit: s.
    pub hook_seconds: Histogram,
    /// 1: the hook does not respond, and messages are sent without it.
    pub hook_down: IntGauge,
    /// Lag and dead letters of each webhook endpoint.
    pub webhook_backlogs: WebhookBacklogs,
    /// Last response of the hook.
    pub hook_last_response: LastResponse,
    /// 1: the datasource has not sent the list of system accounts.
    pub datasource_down: IntGauge,
    /// Last response of the datasource about a channel.
    pub datasource_last_response: LastResponse,
    /// Daemons that did not respond when metrics were gathered.
    pub gather_failures: IntCounter,
    /// Alerts that could not be delivered.
    pub alert_failures: IntCounter,
    /// Reads of users with more than [`crate::limits::CONVERSATIONS_MAX`] conversations.
    pub conversations_truncated: IntCounter,
}

/// Metrics of each webhook endpoint, in the order of the configuration.
#[derive(Debug)]
pub struct EndpointMetrics {
    /// Age of the oldest event that waits. Unit: s.
    pub lag_seconds: GaugeVec,
    /// Dead letters.
    pub dead_letters: GaugeVec,
}

impl EndpointMetrics {
    /// Registers the metrics for endpoints with these names.
    pub fn new(metrics: &Metrics, names: &[&str]) -> Self {
        Self {
            lag_seconds: metrics.gauge_vec(
                "wk_api_webhook_lag_seconds",
                "How long the oldest event has waited for an endpoint. Unit: s.",
                "endpoint",
                names,
            ),
            dead_letters: metrics.gauge_vec(
                "wk_api_webhook_dead",
                "Events that an endpoint refused permanently: dead letters.",
                "endpoint",
                names,
            ),
        }
    }
}

impl ApiMetrics {
    /// Registers the metrics.
    pub fn new(metrics: &Metrics) -> Self {
        Self {
            requests: metrics.counter_vec(
                "wk_api_requests_total",
                "Completed requests, by class of the response.",
                "class",
                &CLASS_LABELS,
            ),
            unavailable: metrics.counter_vec(
                "wk_api_unavailable_total",
                "Requests answered 503, by reason.",
                "reason",
                &UNAVAILABLE_LABELS,
            ),
            searches: metrics.counter_vec("wk_api_searches_total", "Searches of users.", "outcome", &SEARCH_LABELS),
            request_seconds: metrics.histogram(
                "wk_api_request_seconds",
                "Time from request to response. Unit: s.",
                LATENCY_BUCKETS_S,
            ),
            requests_in_flight: metrics.gauge("wk_api_requests_in_flight", "Requests in flight."),
            connections: metrics.gauge("wk_api_connections", "Open HTTP connections."),
            sends_shed: metrics.counter("wk_api_sends_shed_total", "Messages refused because the node was overloaded."),
            owner_retries: metrics.counter(
                "wk_api_owner_retries_total",
                "Retried calls to workers that were unavailable or were moving users or channels.",
            ),
            forward_retries: metrics.counter(
                "wk_api_passed_again_total",
                "Requests that were forwarded again, because the serving node failed while it handled them.",
            ),
            webhook_messages: metrics.counter("wk_api_webhook_messages_total", "Messages that webhooks have accepted."),
            webhook_notices: metrics.counter(
                "wk_api_webhook_notices_total",
                "Notices about users that webhooks have accepted: offline, online status.",
            ),
            webhook_notices_dropped: metrics.counter(
                "wk_api_webhook_lost_total",
                "Notices about users that no webhook will get: too old, or too many.",
            ),
            webhook_last_loss: metrics
                .gauge("wk_api_webhook_last_loss_seconds", "Time of the last such loss, since 1970. 0: none."),
            webhook_failures: metrics
                .counter("wk_api_webhook_failures_total", "Requests to webhooks that failed. Each is retried."),
            webhook_unreadable_records: metrics.counter(
                "wk_api_webhook_poison_total",
                "Records of stored messages that could not be read for webhooks.",
            ),
            webhook_pending: metrics
                .gauge("wk_api_webhook_pending", "Messages that were read for webhooks and not accepted yet."),
            webhook_seconds: metrics.histogram(
                "wk_api_webhook_seconds",
                "Time of a request to a webhook. Unit: s.",
                LATENCY_BUCKETS_S,
            ),
            hook_messages: metrics.counter_vec(
                "wk_api_hook_messages_total",
                "Messages checked by hooks.beforeSend, by verdict.",
                "verdict",
                &VERDICT_LABELS,
            ),
            hook_seconds: metrics.histogram(
                "wk_api_hook_seconds",
                "Time of a request to hooks.beforeSend. Unit: s.",
                LATENCY_BUCKETS_S,
            ),
            hook_down: metrics
                .gauge("wk_api_hook_away", "1 while hooks.beforeSend does not respond and is not called for messages."),
            webhook_backlogs: WebhookBacklogs::default(),
            hook_last_response: LastResponse::default(),
            datasource_last_response: LastResponse::default(),
            datasource_down: metrics.gauge("wk_api_datasource_away", "1 while the datasource does not answer."),
            gather_failures: metrics
                .counter("wk_api_gather_failures_total", "Processes that did not answer when metrics were gathered."),
            alert_failures: metrics
                .counter("wk_api_alert_failures_total", "Alerts that their receivers did not accept. Each is retried."),
            conversations_truncated: metrics.counter(
                "wk_api_conversations_cut_total",
                "Lists for operators that left conversations out, because a user has more than 200,000.",
            ),
        }
    }

    /// Whether the hook did not respond the last time. [`Self::hook_down`] is set only after many failures.
    #[must_use]
    pub fn is_hook_unresponsive(&self) -> bool {
        self.hook_last_response.is_missing()
            || self.hook_down.get() == 1 && self.hook_last_response.parse_error().is_none()
    }

    /// Whether the datasource did not respond the last time.
    #[must_use]
    pub fn is_datasource_unresponsive(&self) -> bool {
        self.datasource_last_response.is_missing() || self.datasource_down.get() == 1
    }

    /// Counts a message that was sent to the hook.
    pub fn count_verdict(&self, verdict: HookVerdict) {
        self.hook_messages.at(verdict as usize).inc();
    }

    /// Returns the number of messages for each result of the hook, in the order of [`HookVerdict`].
    pub fn verdict_counts(&self) -> [u64; 4] {
        std::array::from_fn(|verdict| self.hook_messages.at(verdict).get())
    }

    /// Counts a response.
    pub fn count_response(&self, class: ResponseClass) {
        self.requests.at(class as usize).inc();
    }

    /// Counts a search.
    pub fn count_search(&self, outcome: SearchOutcome) {
        self.searches.at(outcome as usize).inc();
    }

    /// Counts a 503.
    pub fn count_unavailable(&self, reason: UnavailableReason) {
        self.unavailable.at(reason as usize).inc();
    }
}
