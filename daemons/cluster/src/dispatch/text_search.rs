//! Runs text searches on their own low-priority threads, so that no other request waits for them.
//! Searches take turns in short slices, so that a small one does not wait for the end of long ones.
//!
//! The api has checked the permissions, and names the channels. This is an operation of its own, because an older
//! cluster daemon would ignore a new list of channels, and search those of everybody. A search does not fill the block
//! cache, so the rows that sending needs stay there. When its caller disconnects, the api cancels it by its id.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::limits::SEARCH_TIMEOUT;
use wk_cluster_state::query::TextSearch;
use wk_os::clock::micros;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_store::DataDb;

use super::Dispatcher;
use crate::limits::{
    CANCELLED_SEARCHES_MAX, PROCESSORS_PER_TEXT_SEARCH_THREAD, SEARCH_QUEUE_TIMEOUT, TEXT_SEARCH_SLICE,
    TEXT_SEARCH_TIME_LIMIT, TEXT_SEARCHES_PAUSED_MAX,
};
use crate::metrics::{RefusalReason, TextSearchMetrics};
use crate::read_pool::{Priority, ReadPool};
use crate::response::PendingResponse;

/// Threads for text searches.
#[derive(Debug)]
pub struct TextSearchPool {
    threads: ReadPool,
    /// Ids of the most recently cancelled searches. A cancellation may overtake its search.
    cancelled: Arc<Mutex<VecDeque<u64>>>,
    pause_permits: Arc<Semaphore>,
}

/// A search with its time limits.
struct SlicedSearch {
    search: TextSearch,
    queued_at: Instant,
    time_limit: Duration,
    /// Time to respond. `None`: the channels are not open yet.
    deadline: Option<Instant>,
    /// Total time of the slices so far.
    busy: Duration,
    pause_permit: Option<OwnedSemaphorePermit>,
}

impl TextSearchPool {
    /// # Errors
    /// The system refused a thread.
    pub fn start() -> io::Result<Self> {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = ReadPool::start((processors / PROCESSORS_PER_TEXT_SEARCH_THREAD).max(1), Priority::Low)?;
        Ok(Self {
            threads,
            cancelled: Arc::default(),
            pause_permits: Arc::new(Semaphore::new(TEXT_SEARCHES_PAUSED_MAX)),
        })
    }

    fn cancel(&self, id: u64) {
        let mut cancelled = self.cancelled.lock();
        cancelled.truncate(CANCELLED_SEARCHES_MAX - 1);
        cancelled.push_front(id);
    }
}

impl SlicedSearch {
    fn new(db: &DataDb, request: pb::TextSearchRequest) -> Result<Self, RequestRefusal> {
        let time_limit = match Duration::from_millis(request.timeout_ms.into()) {
            Duration::ZERO => TEXT_SEARCH_TIME_LIMIT,
            requested => requested.min(TEXT_SEARCH_TIME_LIMIT),
        };
        let search = TextSearch::new(db.without_cache_fill(), request)?;
        let queued_at = Instant::now();
        Ok(Self { search, queued_at, time_limit, deadline: None, busy: Duration::ZERO, pause_permit: None })
    }

    fn run_slice(
        &mut self,
        pause_permits: &Arc<Semaphore>,
        metrics: &TextSearchMetrics,
    ) -> Poll<Result<ReplyResult, RequestRefusal>> {
        let started = Instant::now();
        if self.busy.is_zero() && started > self.queued_at + SEARCH_QUEUE_TIMEOUT {
            return Poll::Ready(Err(overloaded()));
        }
        self.pause_permit = self.pause_permit.take().or_else(|| Arc::clone(pause_permits).try_acquire_owned().ok());
        let outcome = self.run_steps(started + TEXT_SEARCH_SLICE);
        let elapsed = started.elapsed();
        self.busy += elapsed;
        metrics.busy_micros.inc_by(micros(elapsed));
        metrics.messages_read.inc_by(std::mem::take(&mut self.search.messages_read));
        ready!(outcome)?;
        let reply = pb::TextSearchReply { busy_us: micros(self.busy), ..self.search.take_page() };
        Poll::Ready(Ok(ReplyResult::TextSearch(reply)))
    }

    /// `Ready`: the page is complete, or the time is up. At least one batch is read, so that each page advances.
    fn run_steps(&mut self, slice_end: Instant) -> Poll<Result<(), RequestRefusal>> {
        while self.search.is_opening() {
            if self.queued_at.elapsed() > SEARCH_TIMEOUT {
                let too_large =
                    RequestRefusal::too_large("there are too many channels to search through all of them: name one");
                return Poll::Ready(Err(if self.busy > SEARCH_TIMEOUT / 2 { too_large } else { overloaded() }));
            }
            self.search.step()?;
            // This pause needs no permit: there are no hits in memory yet, and no cursor to respond with.
            if Instant::now() > slice_end {
                return Poll::Pending;
            }
        }
        // Opening very many channels must not use up all the time, or each page would advance by only one batch.
        let deadline = (self.queued_at + self.time_limit).max(Instant::now() + self.time_limit / 2);
        let deadline = if self.pause_permit.is_some() { *self.deadline.get_or_insert(deadline) } else { slice_end };
        while self.search.step()? {
            match Instant::now() {
                now if now > deadline => break,
                now if now > slice_end => return Poll::Pending,
                _ => {}
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl Dispatcher {
    /// Starts or cancels a search in the shards that `db` covers.
    pub(super) fn search_text(&self, db: &DataDb, request: pb::TextSearchRequest, responder: PendingResponse) {
        let pool = &self.text_search_pool;
        if request.cancel {
            pool.cancel(request.id);
            return responder.respond(ReplyResult::TextSearch(pb::TextSearchReply::default()));
        }
        let id = request.id;
        let metrics = self.metrics.text_search.clone();
        let cancelled = Arc::clone(&pool.cancelled);
        let pause_permits = Arc::clone(&pool.pause_permits);
        let mut search = match SlicedSearch::new(db, request) {
            Ok(search) => search,
            Err(refusal) => return responder.refuse(&refusal),
        };
        // Shared with the job, so that the request can still be refused when the queue is full.
        let responder = Arc::new(Mutex::new(Some(responder)));
        let respond = move |result| {
            if let Some(responder) = responder.lock().take() {
                responder.finish(result);
            }
        };
        let refuse = respond.clone();
        let job = move || {
            let is_cancelled = id != 0 && cancelled.lock().contains(&id);
            let outcome =
                if is_cancelled { Poll::Ready(Err(overloaded())) } else { search.run_slice(&pause_permits, &metrics) };
            outcome.map(&respond)
        };
        if let Err(refusal) = pool.threads.submit_sliced(job) {
            self.metrics.count_refusal(RefusalReason::ReadersBusy);
            refuse(Err(refusal));
        }
    }
}

fn overloaded() -> RequestRefusal {
    RequestRefusal::overloaded("too many searches wait")
}
