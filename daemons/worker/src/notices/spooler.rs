//! Task that stores waiting notices in the spool, and keeps the [`NoticeFile`] current.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{MissedTickBehavior, sleep};
use tokio_util::sync::CancellationToken;
use wk_journal::spool::{Spool, SpoolItem, encode, split_into_rows};
use wk_link::sender::OnDone;
use wk_telemetry::LogRateLimiter;

use super::file::NoticeFile;
use super::queue::WaitQueue;
use crate::limits::{NOTICE_BATCH_BYTES, NOTICE_FILE_POLL_INTERVAL, NOTICE_QUEUE_BYTES_MAX, NOTICE_RETRY_DELAY};

static STORE_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(5));
static FILE_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(60));

/// State that the task shares with the sender of the notices.
pub(super) struct Spooler {
    pub(super) queue: Mutex<WaitQueue>,
    /// Time of the newest stored row. Reset to 0 when a notice has reported it to the api. Unit: ms since 1970.
    pub(super) newest_ms: AtomicU64,
    /// The last write has failed for a reason that lasts, such as a full disk.
    pub(super) is_refused: AtomicBool,
    /// Ends the task.
    pub(super) stop: CancellationToken,
    at_risk_count: watch::Sender<u64>,
    pushed: Notify,
    on_done: OnDone,
}

impl Spooler {
    pub(super) fn new(on_done: OnDone) -> Self {
        Self {
            queue: Mutex::new(WaitQueue::new(NOTICE_QUEUE_BYTES_MAX.get(), wk_os::clock::monotonic_ms())),
            newest_ms: AtomicU64::new(0),
            is_refused: AtomicBool::new(false),
            stop: CancellationToken::new(),
            at_risk_count: watch::Sender::new(0),
            pushed: Notify::new(),
            on_done,
        }
    }

    pub(super) fn push(&self, item: SpoolItem, token: u64) {
        self.queue.lock().push(item, token);
        self.pushed.notify_one();
    }

    /// Changes the queue, and reports the tokens that `change` returns.
    pub(super) fn update(&self, change: impl FnOnce(&mut WaitQueue) -> Vec<u64>) {
        let mut queue = self.queue.lock();
        let tokens = change(&mut queue);
        let count = queue.at_risk_count();
        drop(queue);
        self.at_risk_count.send_if_modified(|current| std::mem::replace(current, count) != count);
        if !tokens.is_empty() {
            (self.on_done)(&tokens);
        }
    }

    pub(super) async fn run(self: Arc<Self>, spools: Vec<Spool>, file: NoticeFile) {
        let file = Arc::new(Mutex::new(file));
        // Cancel safe: notices leave the queue only when they are stored.
        tokio::join!(self.stop.run_until_cancelled(self.store_all(&spools)), self.maintain_file(&file));
        let (items, _) = self.queue.lock().oldest(usize::MAX);
        let lost_count = self.queue.lock().losses.total();
        let notices = items.len();
        match run_blocking(&file, move |file| file.save(&items, lost_count)).await {
            Ok(()) if notices == 0 => {}
            Ok(()) => tracing::info!(notices, "waiting webhook events are saved for another worker"),
            Err(err) => tracing::error!(%err, notices, "webhook events are lost: they cannot be saved"),
        }
    }

    async fn store_all(&self, spools: &[Spool]) {
        loop {
            let (items, last_seq) = self.queue.lock().oldest(NOTICE_BATCH_BYTES);
            if items.is_empty() {
                self.pushed.notified().await;
                continue;
            }
            for spool in spools {
                self.store(spool, &items, last_seq).await;
            }
            self.update(|queue| queue.on_stored(last_seq));
        }
    }

    /// Repeats a write until it succeeds, or until the queue has dropped its notices.
    async fn store(&self, spool: &Spool, items: &[SpoolItem], last_seq: u64) {
        // Each attempt has the same positions, so a write with an unknown outcome is not stored twice.
        let rows: Vec<_> = split_into_rows(items).into_iter().map(|row| (spool.next_position(), encode(row))).collect();
        while self.queue.lock().has_any_until(last_seq) {
            match spool.write(rows.clone()).await {
                Ok(positions) => {
                    self.newest_ms.fetch_max(positions.last().map_or(0, |position| position.0), Ordering::AcqRel);
                    self.is_refused.store(false, Ordering::Relaxed);
                    return;
                }
                Err(failure) => {
                    self.is_refused.store(!failure.err.is_retryable(), Ordering::Relaxed);
                    if let Some(suppressed) = STORE_LOG.check() {
                        tracing::warn!(err = %failure.err, suppressed, "webhook events wait: they cannot be stored");
                    }
                    sleep(NOTICE_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Records the number of notices at risk, and takes over the files of processes that have ended.
    async fn maintain_file(&self, file: &Arc<Mutex<NoticeFile>>) {
        let mut at_risk_count = self.at_risk_count.subscribe();
        let mut poll = tokio::time::interval(NOTICE_FILE_POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // Cancel safe: only the waits are cancelled.
            let outcome = tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                _ = poll.tick() => self.adopt_orphans(file).await,
                Ok(()) = at_risk_count.changed() => {
                    let count = *at_risk_count.borrow_and_update();
                    run_blocking(file, move |file| file.set_at_risk(count)).await
                }
            };
            if let Err(err) = outcome
                && let Some(suppressed) = FILE_LOG.check()
            {
                tracing::warn!(%err, suppressed, "cannot use the folder of waiting webhook events");
            }
        }
    }

    async fn adopt_orphans(&self, file: &Arc<Mutex<NoticeFile>>) -> io::Result<()> {
        while let Some(orphan) = run_blocking(file, |file| file.take_orphan()).await? {
            self.update(|queue| {
                for item in orphan.items {
                    queue.adopt(item);
                }
                queue.losses.exit = queue.losses.exit.saturating_add(orphan.lost_count);
                Vec::new()
            });
            self.pushed.notify_one();
        }
        Ok(())
    }
}

async fn run_blocking<T: Send + 'static>(
    file: &Arc<Mutex<NoticeFile>>,
    call: impl FnOnce(&mut NoticeFile) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let file = Arc::clone(file);
    tokio::task::spawn_blocking(move || call(&mut file.lock())).await.map_err(io::Error::other).flatten()
}
