//! State that the handlers and the answers share.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use tokio::time::timeout;
use wk_plugin::Host;

use crate::binding::Binding;
use crate::counts::{Counts, DailyLimits, LimitDecision};
use crate::endpoint::Endpoint;
use crate::failure::{Failure, log};
use crate::limits::{FAILURES_BEFORE_PROBLEM, SAVE_TIMEOUT};
use crate::settings::Settings;
use crate::slots::{Admission, Slots};

/// File with the daily counts, in the folder of the plugin.
const COUNTS_FILE: &str = "counts.json";
const SECONDS_PER_DAY: u64 = 24 * 60 * 60;

#[derive(Default)]
pub(crate) struct State {
    pub(crate) binding: Binding,
    /// Number of answers in progress.
    pub(crate) running: AtomicUsize,
    /// Number of questions in the queue.
    pub(crate) waiting: AtomicUsize,
    config: Mutex<Arc<Config>>,
    /// Locked while the file is written, so that older counts cannot replace newer ones.
    counts: tokio::sync::Mutex<Counts>,
    /// The newest failure, and its time in seconds since 1970.
    last_failure: Mutex<Option<(u64, Failure)>>,
    /// Number of failed answers since the last successful one, or the last change of the settings.
    failures_in_a_row: AtomicU32,
    slots: Mutex<Slots>,
}

/// The settings, and the client that is made from them.
pub(crate) struct Config {
    pub(crate) settings: Settings,
    pub(crate) endpoint: Result<Endpoint, Failure>,
}

impl Default for Config {
    fn default() -> Self {
        Self::new(Settings::default())
    }
}

impl Config {
    fn new(settings: Settings) -> Self {
        Self { endpoint: Endpoint::new(&settings), settings }
    }

    /// Returns the reason why no question can be answered with these settings.
    pub(crate) fn problem(&self) -> Option<Failure> {
        self.settings.uid().err().or_else(|| self.endpoint.as_ref().err().cloned())
    }
}

impl State {
    pub(crate) fn config(&self) -> Arc<Config> {
        Arc::clone(&lock(&self.config))
    }

    /// Takes the current settings from the kit. Running answers keep the previous ones.
    pub(crate) fn update_config(&self, host: &Host) {
        let config = Config::new(host.config().unwrap_or_default());
        if let Some(problem) = config.problem() {
            log(&format!("cannot answer: {problem}"));
        }
        *lock(&self.config) = Arc::new(config);
        self.reset_failures(host);
    }

    pub(crate) fn acquire_slot(&self, uid: &str) -> Admission {
        lock(&self.slots).acquire(uid)
    }

    /// Ends the reported problem, unless the settings have one.
    pub(crate) fn reset_failures(&self, host: &Host) {
        self.failures_in_a_row.store(0, Ordering::Relaxed);
        host.set_problem(self.config().problem().map(|problem| problem.to_string()).as_deref());
    }

    pub(crate) fn record_failure(&self, host: &Host, failure: Failure) {
        log(&format!("an answer failed: {failure}"));
        if !failure.depends_on_the_question() {
            let count = self.failures_in_a_row.fetch_add(1, Ordering::Relaxed).saturating_add(1);
            if count >= FAILURES_BEFORE_PROBLEM {
                host.set_problem(Some(&format!("{count} answers in a row have failed: {failure}")));
            } else if failure.needs_the_operator() {
                host.set_problem(Some(&failure.to_string()));
            }
        }
        *lock(&self.last_failure) = Some((unix_seconds(), failure));
    }

    pub(crate) fn last_failure(&self) -> Option<(u64, Failure)> {
        lock(&self.last_failure).clone()
    }

    pub(crate) async fn load_counts(&self, host: &Host) {
        let mut counts = self.counts.lock().await;
        let file = tokio::fs::read(host.folder().join(COUNTS_FILE)).await;
        match file.and_then(|json| Ok(serde_json::from_slice(&json)?)) {
            Ok(stored) => *counts = stored,
            Err(err) if err.kind() == io::ErrorKind::NotFound => {}
            Err(err) => log(&format!("the daily counts begin anew: {COUNTS_FILE} cannot be read: {err}")),
        }
    }

    /// Locks the counts of today.
    pub(crate) async fn counts(&self) -> tokio::sync::MutexGuard<'_, Counts> {
        let mut counts = self.counts.lock().await;
        counts.set_day(unix_seconds() / SECONDS_PER_DAY);
        counts
    }

    /// Counts a question and stores the counts. See [`Counts::admit`].
    pub(crate) async fn admit(&self, host: &Host, uid: &str, settings: &Settings) -> LimitDecision {
        let mut counts = self.counts().await;
        let verdict = counts.admit(uid, DailyLimits { user: settings.daily, all: settings.daily_all });
        if verdict != LimitDecision::Ignore {
            save(&counts, &host.folder()).await;
        }
        verdict
    }

    /// See [`Counts::refund`].
    pub(crate) async fn refund(&self, host: &Host, uid: &str, may_be_billed: bool) {
        let mut counts = self.counts().await;
        counts.refund(uid, may_be_billed);
        save(&counts, &host.folder()).await;
    }
}

/// Replaces the file. After an error the limits still apply, until the next restart.
async fn save(counts: &Counts, dir: &Path) {
    let file = dir.join(COUNTS_FILE);
    let draft = dir.join(COUNTS_FILE).with_extension("tmp");
    let write = async {
        tokio::fs::write(&draft, serde_json::to_vec(counts)?).await?;
        tokio::fs::rename(&draft, &file).await
    };
    if let Err(err) = timeout(SAVE_TIMEOUT, write).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        log(&format!("the daily counts are not stored: {err}"));
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[expect(clippy::disallowed_methods, reason = "the only clock of this program")]
fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}
