//! Runs text searches on their own low-priority threads, so that no other request waits for them.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use wk_base::clock::micros;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_store::DataDb;

use super::Dispatcher;
use crate::browse::TextSearch;
use crate::error::Refusal;
use crate::limits::{CANCELLED_SEARCHES_MAX, PROCESSORS_PER_TEXT_SEARCH_THREAD, SEARCH_QUEUE_TIMEOUT};
use crate::read_pool::{Priority, ReadPool};
use crate::response::PendingResponse;

/// Threads for text searches.
#[derive(Debug)]
pub struct TextSearchPool {
    threads: ReadPool,
    /// Ids of the most recently cancelled searches. A cancellation may overtake its search.
    cancelled: Arc<Mutex<VecDeque<u64>>>,
}

impl TextSearchPool {
    /// # Errors
    /// The system refused a thread.
    pub fn start() -> io::Result<Self> {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = ReadPool::start((processors / PROCESSORS_PER_TEXT_SEARCH_THREAD).max(1), Priority::Low)?;
        Ok(Self { threads, cancelled: Arc::default() })
    }

    fn cancel(&self, id: u64) {
        let mut cancelled = self.cancelled.lock();
        cancelled.truncate(CANCELLED_SEARCHES_MAX - 1);
        cancelled.push_front(id);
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
        let (db, cancelled, queued_at) = (db.without_cache_fill(), Arc::clone(&pool.cancelled), Instant::now());
        let metrics = self.metrics.text_search.clone();
        self.submit_read(&pool.threads, responder, move |_| {
            let is_cancelled = || request.id != 0 && cancelled.lock().contains(&request.id);
            if queued_at.elapsed() > SEARCH_QUEUE_TIMEOUT || is_cancelled() {
                return Err(Refusal::overloaded("too many searches wait"));
            }
            let (started, mut search) = (Instant::now(), TextSearch::new(&db, &request)?);
            let outcome = search.run(is_cancelled);
            let busy_us = micros(started.elapsed());
            metrics.messages_read.inc_by(search.messages_read);
            metrics.busy_micros.inc_by(busy_us);
            Ok(ReplyResult::TextSearch(pb::TextSearchReply { busy_us, ..outcome? }))
        });
    }
}
