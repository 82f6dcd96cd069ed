//! Sends webhook events (*notices*) to the api of this node, which passes them on to the backend.
//!
//! The api settles a notice when the backend has it, or when it is stored. If the api is down or stuck and has not settled a notice after one second,
//! the worker stores it itself. If the event type must stay in order, later notices are stored too, until all earlier ones are stored.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::time::{Instant, sleep};
use wk_config::events::USER_ONLINE_STATUS;
use wk_journal::spool::{Item, ROW_BYTES, Spool, rows};
use wk_link::sender::{OnDone, Ticket};
use wk_link::{Keep, Kind, LinkSet, Outgoing};
use wk_rpc::CallError;
use wk_telemetry::RateLimited;
use wk_types::Bucket;

use crate::limits::{NOTICE_STORE_MAX, NOTICE_UNTAKEN_MS, NOTICES_STORING_MAX};

/// Pause before a retry of a failed store.
const PAUSE: Duration = Duration::from_millis(200);

static FAILURES: RateLimited = RateLimited::every(Duration::from_secs(5));

/// Notice in flight to the api.
#[derive(Debug)]
struct Waiting {
    ticket: Ticket,
    since_ms: u64,
    told: Told,
}

/// Notice with the token that is returned when it is done.
#[derive(Debug)]
struct Told {
    item: Item,
    token: u64,
}

/// State shared with the task that stores notices.
#[derive(Debug, Default)]
struct Storing {
    /// Notices that are not stored yet.
    count: AtomicUsize,
    /// Time of the newest stored row. Reset to 0 when a notice has reported it to the api. Unit: ms since 1970.
    newest_ms: AtomicU64,
}

/// Notices of one event type.
pub struct Notices {
    api: LinkSet,
    ordered: bool,
    waiting: VecDeque<Waiting>,
    storing: Arc<Storing>,
    store: mpsc::Sender<Told>,
    done: OnDone,
}

impl std::fmt::Debug for Notices {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Notices").field("waiting", &self.waiting.len()).field("storing", &self.storing).finish_non_exhaustive()
    }
}

impl Notices {
    /// Returns the sender for notices of `event`, and a task that stores notices in the `spools`, one for each webhook endpoint. The task ends when
    /// the sender is dropped. `api` must be started already. `done` is called with the tokens of the notices that this task has finished.
    pub fn new(api: LinkSet, event: &str, spools: Vec<Spool>, done: OnDone) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (store, told) = mpsc::channel(NOTICES_STORING_MAX);
        let storing = Arc::new(Storing::default());
        let ordered = event == USER_ONLINE_STATUS;
        let task = keep_storing(spools, told, Arc::clone(&storing), Arc::clone(&done));
        (Self { api, ordered, waiting: VecDeque::new(), storing, store, done }, task)
    }

    /// Time of the newest notice in the spool, to be reported with the next notice; 0: nothing to report.
    #[must_use]
    pub fn behind_ms(&self) -> u64 {
        if self.storing.count.load(Ordering::Acquire) > 0 { 0 } else { self.storing.newest_ms.swap(0, Ordering::AcqRel) }
    }

    /// Sends a notice. `token` is returned when the notice would survive a crash of every process; 0 if nothing waits for it.
    pub fn tell(&mut self, kind: Kind, body: Bytes, token: u64, now_ms: u64) {
        let told = Told { item: (kind, body.clone()), token };
        if self.ordered && self.storing.count.load(Ordering::Acquire) > 0 {
            return self.store(told);
        }
        let item = Outgoing { bucket: Bucket::default(), kind, body, keep: Keep::UntilSettled };
        let ticket = self.api.push_slot(0, item, token);
        self.waiting.push_back(Waiting { ticket, since_ms: now_ms, told });
    }

    /// Stores notices that the api has not settled in time.
    pub fn tick(&mut self, now_ms: u64) {
        let late = |waiting: &Waiting| waiting.since_ms.saturating_add(NOTICE_UNTAKEN_MS) <= now_ms;
        let mut untaken = false;
        while self.waiting.front().is_some_and(|waiting| late(waiting) || untaken && self.ordered) {
            let Some(waiting) = self.waiting.pop_front() else { return };
            if self.api.settle(waiting.ticket) {
                untaken = true;
                self.store(waiting.told);
            }
        }
    }

    /// Notices that are neither delivered to the backend nor stored.
    pub fn owed(&self) -> usize {
        self.api.owed() + self.storing.count.load(Ordering::Acquire)
    }

    fn store(&self, told: Told) {
        self.storing.count.fetch_add(1, Ordering::AcqRel);
        if let Err(TrySendError::Full(told) | TrySendError::Closed(told)) = self.store.try_send(told) {
            self.storing.count.fetch_sub(1, Ordering::AcqRel);
            lost(1, "too many wait");
            (self.done)(&[told.token]);
        }
    }
}

fn lost(notices: usize, why: &str) {
    if let Some(suppressed) = FAILURES.pass() {
        tracing::error!(notices, why, suppressed, "webhook events are lost: neither the api nor the cluster accepts them");
    }
}

/// True for an error that a retry cannot fix, such as a full disk, or a cluster that does not support a spool yet. The notices are then dropped, so
/// that later ones do not wait.
fn is_final(err: &CallError) -> bool {
    !err.retryable()
}

/// Stores notices for every endpoint and returns the time of the newest row. After an error, some endpoints may have them already.
async fn store(spools: &[Spool], items: &[Item]) -> Result<u64, CallError> {
    let (rows, mut newest_ms) = (rows(items), 0);
    for spool in spools {
        newest_ms = spool.put(&rows).await.map_err(|unwritten| unwritten.err)?.last().map_or(0, |place| place.0).max(newest_ms);
    }
    Ok(newest_ms)
}

async fn keep_storing(spools: Vec<Spool>, mut told: mpsc::Receiver<Told>, storing: Arc<Storing>, done: OnDone) {
    while let Some(first) = told.recv().await {
        let mut tokens = vec![first.token];
        let mut items = vec![first.item];
        let mut bytes = 0;
        while bytes < ROW_BYTES
            && let Ok(next) = told.try_recv()
        {
            bytes += next.item.1.len();
            tokens.push(next.token);
            items.push(next.item);
        }
        let until = Instant::now() + NOTICE_STORE_MAX;
        loop {
            match store(&spools, &items).await {
                Ok(newest_ms) => {
                    storing.newest_ms.store(newest_ms, Ordering::Release);
                    break;
                }
                Err(err) if is_final(&err) || Instant::now() >= until => {
                    lost(items.len(), &err.to_string());
                    break;
                }
                Err(_) => sleep(PAUSE).await,
            }
        }
        storing.count.fetch_sub(items.len(), Ordering::AcqRel);
        tokens.retain(|token| *token != 0);
        done(&tokens);
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::cluster::v1::{Code, Error};

    use super::*;

    #[test]
    fn only_a_cluster_that_is_away_is_waited_for() {
        let refused = |code: Code| CallError::from(Error { code: code.into(), ..Error::default() });
        assert!(!is_final(&CallError::NotSent) && !is_final(&CallError::UnknownOutcome) && !is_final(&refused(Code::Overloaded)));
        // A cluster of an earlier release rejects the command that stores notices.
        assert!(is_final(&refused(Code::Rejected)) && is_final(&refused(Code::DiskFull)));
    }
}
