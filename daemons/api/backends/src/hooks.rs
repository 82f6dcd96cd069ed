//! `hooks.beforeSend`: the backend decides for each message whether it may be sent (`docs/protocol/webhooks.md` §7).
//!
//! Channel workers send a *question* for each message. [`Desk`] batches the questions into requests. [`mod@format`] encodes the requests and reads
//! the answers. [`breaker`] is a circuit breaker, so that a backend that is down does not delay every message.
//!
//! Invariants
//! - Every question is answered before its deadline: by the backend, or by `onTimeout`.
//! - A worker keeps its question until it has the answer. If the api dies, the worker asks the next process.
//! - One message that makes the backend fail does not affect the others: a failed request is split in two, and each half is retried.

mod backend;
mod breaker;
mod format;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use wk_business::config::{ConfigError, checked};
use wk_business::metrics::{ApiMetrics, Verdict};
use wk_config::{BeforeSend, OnTimeout};
use wk_link::item::{Answer, Ask, Body as _};
use wk_link::verdicts::{Asker, Verdicts};
use wk_link::{Delivery, LinkSet, Peer};
use wk_rpc::clock::monotonic_ms;
use wk_telemetry::trace::{self, HOOK, Whose};
use wk_types::Reason;

use crate::limits::{HOOK_MARGIN, HOOK_MESSAGES_MAX, HOOK_POSTS_MAX, HOOK_QUESTIONS_MAX, HOOK_STOP_GRACE, WEBHOOK_BODY_BYTES_MAX};
use crate::webhook::sender::SenderError;
use backend::Backend;
use breaker::{Breaker, May};
use format::Decision;

/// Error in the configuration of the hook.
#[derive(Debug, thiserror::Error)]
pub enum HookError {
    /// The URL is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The HTTP client cannot be created.
    #[error(transparent)]
    Client(#[from] SenderError),
}

/// A question of a channel worker.
#[derive(Debug)]
struct Question {
    asker: Asker,
    /// Deadline for sending the answer.
    until: Instant,
    body: Bytes,
}

impl Question {
    /// Records that the hook has refused this message, for the manager's page about the message.
    fn note(&self) {
        if let Ok(ask) = Ask::decode(&self.body) {
            trace::refused(ask.message.message_id, || Some(Whose { by: HOOK.to_owned(), ..Whose::default() }));
        }
    }
}

/// Sends answers back to the workers.
#[derive(Debug, Clone)]
pub struct Back {
    /// Links to the channel workers.
    pub links: LinkSet,
    /// Answers that the workers have not received yet.
    pub verdicts: Verdicts,
}

/// Receives the questions of all workers.
#[derive(Debug)]
pub struct Hooks {
    desk: Option<mpsc::Sender<Question>>,
    back: Back,
}

impl Hooks {
    /// Accepts a question. If no hook is configured here, the message is allowed. That happens only while worker and api briefly have
    /// different configurations.
    pub fn take(&self, peer: &Peer, item: &Delivery) {
        let Ok((asker, ask)) = Asker::of(peer, item) else {
            tracing::error!(sender = peer.name(), "a question cannot be read");
            return peer.settle(item.position);
        };
        let Some(desk) = &self.desk else { return self.back.verdicts.tell(&self.back.links, asker, Answer::Allow) };
        let until = Instant::now() + Duration::from_millis(ask.until_ms.saturating_sub(monotonic_ms())).saturating_sub(HOOK_MARGIN);
        // If the queue is full, the worker gets no answer in time, and decides without the hook. If the api stops, the worker asks the next
        // process.
        drop(desk.try_send(Question { asker, until, body: item.body.clone() }));
    }
}

/// Creates the configured hook, and the task that sends its requests.
///
/// # Errors
/// [`HookError`].
pub fn open(config: &BeforeSend, back: Back, metrics: &ApiMetrics) -> Result<(Hooks, Option<Desk>), HookError> {
    if config.url.is_empty() {
        return Ok((Hooks { desk: None, back }, None));
    }
    // Invalid keys were already refused when the configuration was read.
    let keys: Vec<Vec<u8>> = config.secret.iter().filter_map(wk_config::signing::key).collect();
    let backend = Backend::new(checked("hooks.beforeSend.url", &config.url)?, config.timeout, &keys, metrics.hook_last.clone())?;
    let (desk, incoming) = mpsc::channel(HOOK_QUESTIONS_MAX);
    let silence = match config.on_timeout {
        OnTimeout::Allow => Decision::Allow,
        OnTimeout::Refuse => Decision::Refuse(Reason::SYSTEM_ERROR),
    };
    let task = Desk {
        backend: Arc::new(backend),
        incoming,
        queue: VecDeque::new(),
        posts: JoinSet::new(),
        breaker: Breaker::default(),
        silence,
        back: back.clone(),
        metrics: metrics.clone(),
    };
    Ok((Hooks { desk: Some(desk), back }, Some(task)))
}

/// Result of a finished request: its questions, each with the backend's answer.
type Done = Vec<(Asker, Option<Decision>)>;

/// Sends the questions to the backend.
#[derive(Debug)]
pub struct Desk {
    backend: Arc<Backend>,
    incoming: mpsc::Receiver<Question>,
    queue: VecDeque<Question>,
    posts: JoinSet<Done>,
    breaker: Breaker,
    /// Decision about a message for which the backend gives no answer (`onTimeout`).
    silence: Decision,
    back: Back,
    metrics: ApiMetrics,
}

impl Desk {
    /// Sends requests until `stop`. Workers keep their unanswered questions, and ask the next process.
    pub async fn run(mut self, stop: CancellationToken) {
        loop {
            self.send();
            let late = self.queue.front().map(|question| question.until);
            // Cancel-safe: each branch takes a whole question or finished request, or nothing.
            tokio::select! {
                Some(question) = self.incoming.recv(), if self.queue.len() < HOOK_MESSAGES_MAX => {
                    self.queue.push_back(question);
                    while self.queue.len() < HOOK_MESSAGES_MAX
                        && let Ok(next) = self.incoming.try_recv() {
                        self.queue.push_back(next);
                    }
                }
                Some(done) = self.posts.join_next() => self.done(done.unwrap_or_default()),
                () = sleep_until(late.unwrap_or_else(Instant::now)), if late.is_some() => {}
                () = stop.cancelled() => break,
            }
        }
        let rest = async {
            while let Some(done) = self.posts.join_next().await {
                self.done(done.unwrap_or_default());
            }
        };
        if timeout(HOOK_STOP_GRACE, rest).await.is_err() {
            tracing::debug!("unanswered questions are left to the next api process");
        }
    }

    /// Starts requests for the waiting questions. There is no batching delay: questions collect only while the limit of parallel requests is reached.
    fn send(&mut self) {
        let now = Instant::now();
        while self.queue.front().is_some_and(|question| question.until <= now) {
            self.queue.pop_front().into_iter().for_each(|question| self.answer(question.asker, None));
        }
        while !self.queue.is_empty() && self.posts.len() < HOOK_POSTS_MAX {
            let most = match self.breaker.may_ask(now) {
                May::All => HOOK_MESSAGES_MAX,
                May::One => 1,
                May::Nothing => {
                    for question in std::mem::take(&mut self.queue) {
                        self.answer(question.asker, None);
                    }
                    return;
                }
            };
            let mut bytes = 0;
            let fits = |question: &&Question| {
                bytes += question.body.len();
                bytes <= WEBHOOK_BODY_BYTES_MAX
            };
            let count = self.queue.iter().take(most).take_while(fits).count().max(1);
            let questions: Vec<Question> = self.queue.drain(..count).collect();
            let (backend, seconds) = (Arc::clone(&self.backend), self.metrics.hook_seconds.clone());
            self.posts.spawn(async move {
                let said = backend.ask(&questions).await;
                seconds.observe(now.elapsed().as_secs_f64());
                questions
                    .iter()
                    .zip(&said)
                    .filter(|(_, said)| matches!(said, Some(Decision::Refuse(_))))
                    .for_each(|(question, _)| question.note());
                questions.into_iter().map(|question| question.asker).zip(said).collect()
            });
        }
    }

    fn done(&mut self, done: Done) {
        if done.iter().any(|(_, said)| said.is_some()) {
            if self.breaker.answered() {
                self.metrics.hook_away.set(0);
                tracing::info!("the hook answers again: it is asked about every message");
            }
        } else if self.breaker.failed(Instant::now()) {
            self.metrics.hook_away.set(1);
            tracing::error!(instead = ?self.silence, "the hook does not answer: until it does, hooks.beforeSend.onTimeout decides about messages");
        }
        for (asker, said) in done {
            self.answer(asker, said);
        }
    }

    /// Sends the backend's answer to a worker. `None`: there was no answer.
    fn answer(&self, asker: Asker, said: Option<Decision>) {
        let answered = said.is_some();
        let said = said.unwrap_or_else(|| self.silence.clone());
        let (answer, verdict) = match &said {
            Decision::Allow => (Answer::Allow, Verdict::Allowed),
            Decision::Refuse(reason) => (Answer::Refuse(*reason), Verdict::Refused),
            Decision::Change(payload) => (Answer::Change(payload), Verdict::Changed),
        };
        self.metrics.judged(if answered { verdict } else { Verdict::Unanswered });
        self.back.verdicts.tell(&self.back.links, asker, answer);
    }
}
