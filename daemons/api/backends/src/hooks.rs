//! `hooks.beforeSend`: the backend decides for each message whether it may be sent (`webhook-protocol.md` §7).
//!
//! Channel workers send a check for each message. [`HookDispatcher`] batches the checks into requests. [`codec`]
//! encodes the requests and reads the responses. [`breaker`] is a circuit breaker, so that a backend that is down does
//! not delay every message.
//!
//! Invariants
//! - Every check is answered before its deadline: by the backend, or by `onTimeout`.
//! - A worker keeps its check until it has the response. If the api dies, the worker asks the next process.
//! - One message that makes the backend fail does not affect the others: a failed request is split in two, and each
//!   half is retried.

mod breaker;
mod client;
mod codec;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use wk_business::config::{ConfigError, validate_url};
use wk_business::metrics::{ApiMetrics, HookVerdict};
use wk_config::{BeforeSend, OnTimeout};
use wk_link::hook_responses::{HookResponder, RequestOrigin};
use wk_link::item::{Body as _, HookDecision, HookRequest};
use wk_link::{Delivery, LinkSet, Peer};
use wk_os::clock::monotonic_ms;
use wk_telemetry::Damaged;
use wk_telemetry::trace::{self, BEFORE_SEND_HOOK, RefusedMessage};
use wk_types::Reason;

use crate::limits::{
    HOOK_BATCH_MESSAGES_MAX, HOOK_CONCURRENCY, HOOK_DEADLINE_MARGIN, HOOK_QUEUE_CAPACITY, HOOK_STOP_GRACE,
    WEBHOOK_BODY_BYTES_MAX,
};
use crate::webhook::sender::SenderError;
use breaker::{Admission, Breaker};
use client::HookClient;
use codec::Decision;

/// Error in the configuration of the hook.
#[derive(Debug, thiserror::Error)]
pub enum HookSetupError {
    /// The URL is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The HTTP client cannot be created.
    #[error(transparent)]
    Client(#[from] SenderError),
}

/// A channel worker's request for a decision about one message.
#[derive(Debug)]
struct PendingCheck {
    requester: RequestOrigin,
    /// Deadline for sending the response.
    deadline: Instant,
    body: Bytes,
}

impl PendingCheck {
    /// Records that the hook has refused this message, for the manager's page about the message.
    fn trace_refusal(&self) {
        if let Ok(request) = HookRequest::decode(&self.body) {
            trace::record_refusal(request.message.message_id, || {
                Some(RefusedMessage { refused_by: BEFORE_SEND_HOOK.to_owned(), ..RefusedMessage::default() })
            });
        }
    }
}

/// Sends responses back to the workers.
#[derive(Debug, Clone)]
pub struct Responder {
    /// Links to the channel workers.
    pub links: LinkSet,
    /// Responses that the workers have not received yet.
    pub hook_responder: HookResponder,
}

/// Receives the checks of all workers.
#[derive(Debug)]
pub struct HookHandler {
    tx: Option<mpsc::Sender<PendingCheck>>,
    responder: Responder,
}

impl HookHandler {
    /// Accepts a check. If no hook is configured here, the message is allowed. That happens only while worker and api
    /// briefly have different configurations.
    pub fn accept(&self, peer: &Peer, item: &Delivery) {
        let Ok((requester, request)) = RequestOrigin::decode_hook(peer, item) else {
            Damaged::LinkItem.increment();
            tracing::error!(sender = peer.name(), "a hook request cannot be decoded");
            return peer.settle(item.position);
        };
        let Some(tx) = &self.tx else {
            return self.responder.hook_responder.send_verdict(&self.responder.links, requester, HookDecision::Allow);
        };
        let deadline = Instant::now()
            + Duration::from_millis(request.deadline_ms.saturating_sub(monotonic_ms()))
                .saturating_sub(HOOK_DEADLINE_MARGIN);
        // If the queue is full, the worker gets no response in time, and decides without the hook. If the api stops,
        // the worker asks the next process.
        drop(tx.try_send(PendingCheck { requester, deadline, body: item.body.clone() }));
    }
}

/// Creates the configured hook, and the task that sends its requests.
///
/// # Errors
/// [`HookSetupError`].
pub fn open(
    config: &BeforeSend,
    responder: Responder,
    metrics: &ApiMetrics,
) -> Result<(HookHandler, Option<HookDispatcher>), HookSetupError> {
    if config.url.is_empty() {
        return Ok((HookHandler { tx: None, responder }, None));
    }
    // Invalid keys were already refused when the configuration was read.
    let keys: Vec<Vec<u8>> = config.secret.iter().filter_map(wk_config::signing::decode_key).collect();
    let client = HookClient::new(
        validate_url("hooks.beforeSend.url", &config.url)?.expose().to_owned(),
        config.timeout,
        &keys,
        metrics.hook_last_response.clone(),
    )?;
    let (tx, rx) = mpsc::channel(HOOK_QUEUE_CAPACITY);
    let timeout_decision = match config.on_timeout {
        OnTimeout::Allow => Decision::Allow,
        OnTimeout::Refuse => Decision::Refuse(Reason::SYSTEM_ERROR),
    };
    let dispatcher = HookDispatcher {
        client: Arc::new(client),
        rx,
        queue: VecDeque::new(),
        in_flight: JoinSet::new(),
        breaker: Breaker::default(),
        timeout_decision,
        responder: responder.clone(),
        metrics: metrics.clone(),
    };
    Ok((HookHandler { tx: Some(tx), responder }, Some(dispatcher)))
}

/// Result of a finished request: its checks, each with the backend's response.
type BatchResult = Vec<(RequestOrigin, Option<Decision>)>;

/// Sends the checks to the backend.
#[derive(Debug)]
pub struct HookDispatcher {
    client: Arc<HookClient>,
    rx: mpsc::Receiver<PendingCheck>,
    queue: VecDeque<PendingCheck>,
    in_flight: JoinSet<BatchResult>,
    breaker: Breaker,
    /// Decision about a message for which the backend gives no response (`onTimeout`).
    timeout_decision: Decision,
    responder: Responder,
    metrics: ApiMetrics,
}

impl HookDispatcher {
    /// Sends requests until `stop`. Workers keep their unanswered checks, and ask the next process.
    pub async fn run(mut self, stop: CancellationToken) {
        loop {
            self.dispatch();
            let next_deadline = self.queue.front().map(|check| check.deadline);
            // Cancel-safe: each branch takes a whole check or finished request, or nothing.
            tokio::select! {
                Some(check) = self.rx.recv(), if self.queue.len() < HOOK_BATCH_MESSAGES_MAX => {
                    self.queue.push_back(check);
                    while self.queue.len() < HOOK_BATCH_MESSAGES_MAX
                        && let Ok(next) = self.rx.try_recv() {
                        self.queue.push_back(next);
                    }
                }
                Some(result) = self.in_flight.join_next() => self.handle_result(result.unwrap_or_default()),
                () = sleep_until(next_deadline.unwrap_or_else(Instant::now)), if next_deadline.is_some() => {}
                () = stop.cancelled() => break,
            }
        }
        let drain = async {
            while let Some(result) = self.in_flight.join_next().await {
                self.handle_result(result.unwrap_or_default());
            }
        };
        if timeout(HOOK_STOP_GRACE, drain).await.is_err() {
            tracing::debug!("pending hook requests are left to the next api process");
        }
    }

    /// Starts requests for the waiting checks. There is no batching delay: checks collect only while the limit of
    /// parallel requests is reached.
    fn dispatch(&mut self) {
        let now = Instant::now();
        while self.queue.front().is_some_and(|check| check.deadline <= now) {
            self.queue.pop_front().into_iter().for_each(|check| self.respond(check.requester, None));
        }
        while !self.queue.is_empty() && self.in_flight.len() < HOOK_CONCURRENCY {
            let batch_max = match self.breaker.admit(now) {
                Admission::All => HOOK_BATCH_MESSAGES_MAX,
                Admission::Probe => 1,
                Admission::Reject => {
                    for check in std::mem::take(&mut self.queue) {
                        self.respond(check.requester, None);
                    }
                    return;
                }
            };
            let mut bytes = 0;
            let fits = |check: &&PendingCheck| {
                bytes += check.body.len();
                bytes <= WEBHOOK_BODY_BYTES_MAX
            };
            let count = self.queue.iter().take(batch_max).take_while(fits).count().max(1);
            let checks: Vec<PendingCheck> = self.queue.drain(..count).collect();
            let client = Arc::clone(&self.client);
            let latency = self.metrics.hook_seconds.clone();
            self.in_flight.spawn(async move {
                let decisions = client.check(&checks).await;
                latency.observe(now.elapsed().as_secs_f64());
                checks
                    .iter()
                    .zip(&decisions)
                    .filter(|(_, decision)| matches!(decision, Some(Decision::Refuse(_))))
                    .for_each(|(check, _)| check.trace_refusal());
                checks.into_iter().map(|check| check.requester).zip(decisions).collect()
            });
        }
    }

    fn handle_result(&mut self, result: BatchResult) {
        if result.iter().any(|(_, decision)| decision.is_some()) {
            if self.breaker.record_success() {
                self.metrics.hook_down.set(0);
                tracing::info!("the hook responds again and is called for every message");
            }
        } else if self.breaker.record_failure(Instant::now()) {
            self.metrics.hook_down.set(1);
            tracing::error!(decision = ?self.timeout_decision,
                "the hook does not respond: until it does, hooks.beforeSend.onTimeout decides about messages");
        }
        for (requester, decision) in result {
            self.respond(requester, decision);
        }
    }

    /// Sends the backend's response to a worker. `None`: there was no response.
    fn respond(&self, requester: RequestOrigin, decision: Option<Decision>) {
        let has_decision = decision.is_some();
        let decision = decision.unwrap_or_else(|| self.timeout_decision.clone());
        let (response, verdict) = match &decision {
            Decision::Allow => (HookDecision::Allow, HookVerdict::Allowed),
            Decision::Refuse(reason) => (HookDecision::Refuse(*reason), HookVerdict::Refused),
            Decision::Rewrite(payload) => (HookDecision::ReplacePayload(payload), HookVerdict::Changed),
        };
        self.metrics.count_verdict(if has_decision { verdict } else { HookVerdict::NoResponse });
        self.responder.hook_responder.send_verdict(&self.responder.links, requester, response);
    }
}
