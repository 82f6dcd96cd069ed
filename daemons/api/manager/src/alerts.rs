//! Alerts for operators (`docs/operate/monitoring.md`): one message when a problem begins, and one when it ends.
//!
//! - [`mod@problems`] lists the current problems.
//! - [`tracker`] records which receivers were notified of each problem.
//! - [`message`] builds the text of an alert.
//! - [`send`] sends it to one receiver. The other three modules do no I/O.
//!
//! Receivers are independent: one that does not answer does not delay the others, and it later gets the alerts that are
//! still relevant. The tracker's state is saved after each message, so a message is repeated only if this process dies
//! between sending and saving.
//!
//! In a cluster, only the serving node sends alerts. That state is replicated to every node, so the next serving node
//! continues from it. A node that has lost contact with the others sends its own alert ([`source`]).
//!
//! Failures of this process itself are not reported here. The rules for Prometheus cover them.

mod message;
mod problems;
mod send;
mod service;
mod source;
mod texts;
mod tracker;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep};
use wk_business::config::Config;
use wk_business::infra::state_file;
use wk_config::{AlertReceiver, Language};
use wk_os::clock::{millis_i64, unix_ms};
use wk_telemetry::IntCounter;

use crate::lang::Lang;
use crate::limits::{ALERT_BACKOFF, HISTORY_INTERVAL};
use message::AlertContext;
use source::CheckResult;
pub use source::ProblemSource;
use tracker::ProblemTracker;

/// Sends alerts to the configured receivers. Clones share the state.
#[derive(Debug, Clone)]
pub struct Alerts(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    receivers: Vec<Receiver>,
    /// Problems shorter than this are not reported.
    min_duration: Duration,
    context: AlertContext,
    /// File with the state of the tracker.
    state_file: PathBuf,
    tracker: Mutex<ProblemTracker>,
    /// Held while the file is written.
    write_lock: tokio::sync::Mutex<()>,
    /// Changes after each check of the node.
    check_done: watch::Sender<()>,
}

#[derive(Debug)]
struct Receiver {
    settings: AlertReceiver,
    state: Mutex<DeliveryState>,
}

/// Delivery state since the start of this process.
#[derive(Debug, Clone, Default)]
struct DeliveryState {
    /// Time of the last message that the receiver accepted. 0: none yet. Unit: ms since 1970.
    delivered_ms: i64,
    /// Error of the last message, or the addresses that did not get it. Empty: no error.
    error: String,
}

impl Alerts {
    /// Opens the alerts of a serving node. Their state is stored in the data folder, and replicated to the other nodes.
    pub fn new(config: &Config, data_dir: &Path) -> Self {
        Self::with_state_file(config, data_dir.join("api").join("alerts"))
    }

    /// Opens the alerts of a node that has lost contact with the other nodes. The file name of their state begins with
    /// a dot, so that it is not replicated to other nodes.
    pub fn for_isolated_node(config: &Config, data_dir: &Path) -> Self {
        Self::with_state_file(config, data_dir.join("api").join(".alerts"))
    }

    fn with_state_file(config: &Config, state_file: PathBuf) -> Self {
        let settings = &config.alerts;
        let t = match settings.language {
            Language::English => Lang::English,
            Language::Chinese => Lang::Chinese,
        };
        let receiver = |settings: &AlertReceiver| Receiver { settings: settings.clone(), state: Mutex::default() };
        Self(Arc::new(Inner {
            receivers: settings.receivers.iter().map(receiver).collect(),
            min_duration: settings.after,
            context: AlertContext::new(t, config),
            state_file,
            tracker: Mutex::default(),
            write_lock: tokio::sync::Mutex::default(),
            check_done: watch::Sender::default(),
        }))
    }

    /// Returns whether any receiver is configured.
    pub fn is_enabled(&self) -> bool {
        !self.0.receivers.is_empty()
    }

    /// Sends alerts for ever, beginning with the state of the last process. Cancel-safe: an alert that is not yet saved
    /// as sent is sent again. `failures` counts failed messages.
    pub async fn run(self, source: ProblemSource, failures: IntCounter) {
        let inner = &*self.0;
        let state_file = self.0.state_file.clone();
        let loaded = tokio::task::spawn_blocking(move || state_file::read::<ProblemTracker>(&state_file)).await;
        let mut tracker = loaded.ok().flatten().unwrap_or_default();
        tracker.resume(
            unix_ms(),
            inner.context.node(),
            inner.receivers.iter().map(|receiver| receiver.settings.name.clone()).collect(),
        );
        *inner.tracker.lock() = tracker;
        join(
            inner.watch_problems(&source),
            join_all(inner.receivers.iter().map(|receiver| inner.notify_receiver(receiver, &failures))),
        )
        .await;
    }
}

impl Inner {
    async fn watch_problems(&self, source: &ProblemSource) {
        let mut tick = interval(self.min_duration.min(HISTORY_INTERVAL));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            let Some(CheckResult { problems, is_complete }) = source.check(self.context.t).await else { continue };
            let changed = self.tracker.lock().update(unix_ms(), problems, is_complete, self.min_duration_ms());
            if changed {
                self.save().await;
            }
            self.check_done.send_replace(());
        }
    }

    async fn notify_receiver(&self, receiver: &Receiver, failures: &IntCounter) {
        let name = &receiver.settings.name;
        let mut check_done = self.check_done.subscribe();
        let mut backoff = ALERT_BACKOFF;
        while check_done.changed().await.is_ok() {
            let pending = self.tracker.lock().pending_for(name, self.min_duration_ms());
            let Some(pending) = pending else { continue };
            match self.send(receiver, &message::build_alert(&self.context, &pending)).await {
                Ok(undelivered) => {
                    if !undelivered.is_empty() {
                        tracing::warn!(receiver = name, missed = undelivered, "an alert did not reach all addresses");
                    }
                    tracing::info!(
                        receiver = name,
                        began = pending.began.len(),
                        ended = pending.ended.len(),
                        "sent an alert"
                    );
                    self.tracker.lock().mark_notified(name, &pending);
                    self.save().await;
                    backoff.reset();
                    // Problems that begin during this time go into the same message.
                    sleep(self.min_duration).await;
                }
                Err(err) => {
                    failures.inc();
                    let delay = backoff.next_delay();
                    tracing::warn!(receiver = name, err, again_in = ?delay, "could not send an alert");
                    sleep(delay).await;
                }
            }
        }
    }

    /// Sends a message once, and saves the result in the receiver's state. Returns the addresses that did not get it.
    async fn send(&self, receiver: &Receiver, message: &message::AlertMessage) -> Result<String, String> {
        let result = send::send(&receiver.settings, message).await;
        let mut state = receiver.state.lock();
        match &result {
            Ok(undelivered) => *state = DeliveryState { delivered_ms: unix_ms(), error: undelivered.clone() },
            Err(err) => state.error.clone_from(err),
        }
        result
    }

    /// Saves the tracker for the next process.
    async fn save(&self) {
        let _guard = self.write_lock.lock().await;
        let tracker = self.tracker.lock().clone();
        let state_file = self.state_file.clone();
        let result = tokio::task::spawn_blocking(move || state_file::write(&state_file, &tracker)).await;
        if let Ok(Err(err)) = result {
            tracing::warn!(%err, path = %self.state_file.display(),
                "cannot save which alerts were sent: the next api process will repeat them");
        }
    }

    fn min_duration_ms(&self) -> i64 {
        millis_i64(self.min_duration)
    }
}
