//! Alerts for operators (`docs/operate.md`): one message when a problem begins, and one when it ends.
//!
//! - [`mod@found`] lists the current problems.
//! - [`board`] records which receivers were notified of each problem. This record is called the *board*.
//! - [`message`] builds the text of an alert.
//! - [`send`] sends it to one receiver. The other three modules do no I/O.
//!
//! Receivers are independent: one that does not answer does not delay the others, and it later gets the alerts that are still relevant. The board is
//! saved after each message, so a message is repeated only if this process dies between sending and saving.
//!
//! In a cluster, only the serving node sends alerts. The board is copied to every node, so the next serving node continues from it. A node that has
//! lost contact with the others sends its own alert ([`source`]).
//!
//! Failures of this process itself are not reported here. The rules for Prometheus cover them.

mod board;
mod found;
mod message;
mod send;
mod service;
mod source;
mod texts;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep};
use wk_business::config::Config;
use wk_business::saved;
use wk_business::text::unix_ms;
use wk_config::{AlertReceiver, Language};
use wk_telemetry::IntCounter;

use super::pages::lang::Lang;
use crate::limits::{ALERT_PAUSES, PAST_EVERY};
use board::Board;
use message::Sender;
use source::Look;
pub use source::Source;

/// Sends alerts to the configured receivers. Clones share the state.
#[derive(Debug, Clone)]
pub struct Alerts(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    receivers: Vec<Receiver>,
    /// Problems shorter than this are not reported.
    after: Duration,
    sender: Sender,
    /// File of the board.
    file: PathBuf,
    board: Mutex<Board>,
    /// Held while the file is written.
    writing: tokio::sync::Mutex<()>,
    /// Changes after each check of the node.
    looks: watch::Sender<()>,
}

#[derive(Debug)]
struct Receiver {
    settings: AlertReceiver,
    state: Mutex<State>,
}

/// Delivery state since the start of this process.
#[derive(Debug, Clone, Default)]
struct State {
    /// Time of the last message that the receiver accepted. 0: none yet. Unit: ms since 1970.
    told_ms: i64,
    /// Error of the last message, or the addresses that did not get it. Empty: no error.
    error: String,
}

impl Alerts {
    /// Opens the alerts of a serving node. Their board is stored in the data folder, and copied to the other nodes.
    pub fn new(config: &Config, data: &Path) -> Self {
        Self::with_board(config, data.join("api").join("alerts"))
    }

    /// Opens the alerts of a node that has lost contact with the other nodes. The file name of their board begins with a dot, so that it is not
    /// copied to other nodes.
    pub fn when_lost(config: &Config, data: &Path) -> Self {
        Self::with_board(config, data.join("api").join(".alerts"))
    }

    fn with_board(config: &Config, file: PathBuf) -> Self {
        let settings = &config.alerts;
        let t = match settings.language {
            Language::English => Lang::English,
            Language::Chinese => Lang::Chinese,
        };
        let receiver = |settings: &AlertReceiver| Receiver { settings: settings.clone(), state: Mutex::default() };
        Self(Arc::new(Inner {
            receivers: settings.receivers.iter().map(receiver).collect(),
            after: settings.after,
            sender: Sender::new(t, config),
            file,
            board: Mutex::default(),
            writing: tokio::sync::Mutex::default(),
            looks: watch::Sender::default(),
        }))
    }

    /// Returns whether any receiver is configured.
    pub fn is_on(&self) -> bool {
        !self.0.receivers.is_empty()
    }

    /// Sends alerts for ever, beginning with the board of the last process. Cancel-safe: an alert that is not yet saved as sent is sent again.
    /// `failures` counts failed messages.
    pub async fn run(self, source: Source, failures: IntCounter) {
        let (parts, file) = (&*self.0, self.0.file.clone());
        let read = tokio::task::spawn_blocking(move || saved::read::<Board>(&file)).await;
        let mut board = read.ok().flatten().unwrap_or_default();
        board.go_on(unix_ms(), parts.sender.node(), parts.receivers.iter().map(|receiver| receiver.settings.name.clone()).collect());
        *parts.board.lock() = board;
        join(parts.watch(&source), join_all(parts.receivers.iter().map(|receiver| parts.tell(receiver, &failures)))).await;
    }
}

impl Inner {
    async fn watch(&self, source: &Source) {
        let mut tick = interval(self.after.min(PAST_EVERY));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            let Some(Look { found, whole }) = source.look(self.sender.t).await else { continue };
            let changed = self.board.lock().look(unix_ms(), found, whole, self.after_ms());
            if changed {
                self.write().await;
            }
            self.looks.send_replace(());
        }
    }

    async fn tell(&self, receiver: &Receiver, failures: &IntCounter) {
        let name = &receiver.settings.name;
        let mut looks = self.looks.subscribe();
        let mut pause = ALERT_PAUSES.0;
        while looks.changed().await.is_ok() {
            let news = self.board.lock().news(name, self.after_ms());
            let Some(news) = news else { continue };
            match self.send(receiver, &message::message(&self.sender, &news)).await {
                Ok(missed) => {
                    if !missed.is_empty() {
                        tracing::warn!(receiver = name, missed, "an alert did not reach all addresses");
                    }
                    tracing::info!(receiver = name, began = news.began.len(), ended = news.ended.len(), "sent an alert");
                    self.board.lock().heard(name, &news);
                    self.write().await;
                    pause = ALERT_PAUSES.0;
                    // Problems that begin during this time go into the same message.
                    sleep(self.after).await;
                }
                Err(err) => {
                    failures.inc();
                    tracing::warn!(receiver = name, err, again_in = ?pause, "could not send an alert");
                    sleep(pause).await;
                    pause = (pause * 2).min(ALERT_PAUSES.1);
                }
            }
        }
    }

    /// Sends a message once, and saves the result in the receiver's state. Returns the addresses that did not get it.
    async fn send(&self, receiver: &Receiver, message: &message::AlertMessage) -> Result<String, String> {
        let sent = send::send(&receiver.settings, message).await;
        let mut state = receiver.state.lock();
        match &sent {
            Ok(missed) => *state = State { told_ms: unix_ms(), error: missed.clone() },
            Err(err) => state.error.clone_from(err),
        }
        sent
    }

    /// Saves the board for the next process.
    async fn write(&self) {
        let _one = self.writing.lock().await;
        let (board, file) = (self.board.lock().clone(), self.file.clone());
        let written = tokio::task::spawn_blocking(move || saved::write(&file, &board)).await;
        if let Ok(Err(err)) = written {
            tracing::warn!(%err, path = %self.file.display(), "cannot save which alerts were sent: the next api process will repeat them");
        }
    }

    fn after_ms(&self) -> i64 {
        i64::try_from(self.after.as_millis()).unwrap_or(i64::MAX)
    }
}
