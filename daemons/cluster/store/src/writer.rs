//! Group-commit thread of the log database (`docs/internals/storage.md` §2).
//!
//! The thread takes all queued items, up to the limits of a batch, writes and syncs them together, and then runs the
//! callbacks. Synced items do not wait for a timer: new items accumulate while the current batch is synced. Lazy items
//! are written with the next synced one, or after at most [`WRITER_LAZY_DELAY_MAX`] with a sync of their own. So all
//! batches on disk except the last one are complete. A broken batch that is followed by another one means damage, not a
//! power failure (`wal.rs`).
//!
//! The queue is limited by number and size of the items. When it is full, [`LogWriter::try_submit`] refuses and
//! [`LogWriter::submit`] waits. Both keep the order of accepted items. An empty queue accepts an item of any size.
//!
//! Callbacks must not block, and nothing else may write to the log database.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use thread_priority::{
    RealtimeThreadSchedulePolicy, ThreadPriority, ThreadPriorityValue, ThreadSchedulePolicy,
    set_thread_priority_and_policy, thread_native_id,
};
use wk_os::clock::micros;

use crate::error::StoreError;
use crate::limits::{
    WRITER_BATCH_BYTES_MAX, WRITER_BATCH_ITEMS_MAX, WRITER_LAZY_DELAY_MAX, WRITER_QUEUE_BYTES_MAX,
    WRITER_QUEUE_ITEMS_MAX,
};
use crate::log::{Durability, LogBackend, LogItem, LogWrite};

/// Called once on the writer thread, with the first failed write or sync. In production it ends the process.
pub type FatalHandler = Box<dyn FnOnce(&StoreError) + Send>;

/// Limits and callbacks of a log writer.
pub struct WriterOptions {
    /// Maximum number of items in a batch.
    pub batch_items_max: usize,
    /// Maximum size of a batch. A larger item is written alone. Unit: bytes.
    pub batch_bytes_max: usize,
    /// Maximum number of waiting items.
    pub queue_items_max: usize,
    /// Maximum size of the waiting items. Unit: bytes.
    pub queue_bytes_max: usize,
    /// Longest time that a lazy item waits for a synced one.
    pub lazy_delay_max: Duration,
    /// Called with the first failed write or sync.
    pub on_fatal: FatalHandler,
}

impl Default for WriterOptions {
    /// Uses the limits of [`crate::limits`]. A failure aborts the process.
    fn default() -> Self {
        Self {
            batch_items_max: WRITER_BATCH_ITEMS_MAX,
            batch_bytes_max: WRITER_BATCH_BYTES_MAX,
            queue_items_max: WRITER_QUEUE_ITEMS_MAX,
            queue_bytes_max: WRITER_QUEUE_BYTES_MAX.get(),
            lazy_delay_max: WRITER_LAZY_DELAY_MAX,
            on_fatal: Box::new(abort_process),
        }
    }
}

impl std::fmt::Debug for WriterOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriterOptions").field("batch_items_max", &self.batch_items_max).finish_non_exhaustive()
    }
}

/// Logs the failure and aborts the process. A failed sync may have dropped dirty pages, so later writes cannot be
/// trusted.
pub fn abort_process(error: &StoreError) {
    tracing::error!(err = wk_os::error::error_chain(error), "a database cannot be written, aborting");
    std::process::abort();
}

/// An item was not accepted.
#[derive(Debug, thiserror::Error)]
pub enum SubmitError {
    /// The queue is full. The item is returned.
    #[error("log queue is full")]
    Full(Box<LogItem>),
    /// The writer has stopped.
    #[error("log writer is stopped")]
    Stopped,
}

/// Counters of a log writer, for metrics. All except the queue sizes only grow.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriterStats {
    /// Number of synced batches.
    pub syncs: u64,
    /// Number of written items.
    pub items: u64,
    /// Size of the written items. Unit: bytes.
    pub bytes: u64,
    /// Total time of synced writes. Unit: µs.
    pub sync_micros: u64,
    /// Longest synced write. Unit: µs.
    pub sync_micros_max: u64,
    /// Number of items that were refused because the queue was full.
    pub refused: u64,
    /// Number of waiting items.
    pub queue_items: u64,
    /// Size of the waiting items. Unit: bytes.
    pub queue_bytes: u64,
    /// Duration of the current write so far. Zero: nothing is being written.
    pub current_write_time: Duration,
    /// Whether the thread has real-time priority.
    pub realtime: bool,
}

#[derive(Default)]
struct Counters {
    syncs: AtomicU64,
    items: AtomicU64,
    bytes: AtomicU64,
    sync_micros: AtomicU64,
    sync_micros_max: AtomicU64,
    refused: AtomicU64,
    realtime: AtomicU64,
    /// Start of the current write, relative to [`Shared::started`]. 0: nothing is being written. Unit: µs.
    write_start_micros: AtomicU64,
}

#[derive(Default)]
struct Queue {
    items: VecDeque<(LogItem, usize)>,
    bytes: usize,
    /// Number of items that need a sync.
    sync_items: usize,
    /// Time at which the oldest lazy item must be written.
    lazy_deadline: Option<Instant>,
    /// Callers of `submit` that wait because the queue is full.
    waiters: Vec<Waker>,
    closing: bool,
    failed: bool,
}

struct Shared {
    queue: Mutex<Queue>,
    /// Signals that the thread has work.
    has_work: Condvar,
    counters: Counters,
    started: Instant,
    items_max: usize,
    bytes_max: usize,
    lazy_delay_max: Duration,
}

/// Handle of the group-commit thread. Clones share it. The thread stops with [`LogWriter::stop`], or when the last
/// clone is dropped.
#[derive(Clone)]
pub struct LogWriter {
    shared: Arc<Shared>,
    thread_guard: Arc<ThreadGuard>,
}

/// Stops the thread when the last handle is dropped.
struct ThreadGuard {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl ThreadGuard {
    fn stop(&self) {
        self.shared.queue.lock().closing = true;
        self.shared.has_work.notify_one();
        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && thread.thread().id() != std::thread::current().id()
            && thread.join().is_err()
        {
            tracing::error!("log writer thread panicked");
        }
    }
}

impl Drop for ThreadGuard {
    fn drop(&mut self) {
        self.stop();
    }
}

impl LogWriter {
    /// Starts the thread, which writes to `backend`.
    ///
    /// # Errors
    /// The system refused a thread.
    pub fn start(backend: Arc<dyn LogBackend>, options: WriterOptions) -> std::io::Result<Self> {
        let shared = Arc::new(Shared {
            queue: Mutex::new(Queue::default()),
            has_work: Condvar::new(),
            counters: Counters::default(),
            started: Instant::now(),
            items_max: options.queue_items_max,
            bytes_max: options.queue_bytes_max,
            lazy_delay_max: options.lazy_delay_max,
        });
        let worker = Worker {
            shared: Arc::clone(&shared),
            backend,
            items_max: options.batch_items_max,
            bytes_max: options.batch_bytes_max,
            on_fatal: Some(options.on_fatal),
        };
        let thread = std::thread::Builder::new().name("wk-log-writer".into()).spawn(move || worker.run())?;
        let thread_guard = ThreadGuard { shared: Arc::clone(&shared), thread: Mutex::new(Some(thread)) };
        Ok(Self { shared, thread_guard: Arc::new(thread_guard) })
    }

    /// Queues an item, or returns it if the queue is full.
    pub fn try_submit(&self, item: LogItem) -> Result<(), SubmitError> {
        let result = self.shared.push(item, None);
        if matches!(result, Err(SubmitError::Full(_))) {
            self.shared.counters.refused.fetch_add(1, Ordering::Relaxed);
        }
        result
    }

    /// Queues an item, and waits while the queue is full.
    ///
    /// # Errors
    /// [`SubmitError::Stopped`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, the item was not queued, and its callback never runs.
    pub async fn submit(&self, item: LogItem) -> Result<(), SubmitError> {
        let mut item = Some(item);
        poll_fn(move |context| {
            let Some(next) = item.take() else {
                return Poll::Ready(Err(SubmitError::Stopped));
            };
            match self.shared.push(next, Some(context.waker())) {
                Err(SubmitError::Full(rejected)) => {
                    item = Some(*rejected);
                    Poll::Pending
                }
                result => Poll::Ready(result),
            }
        })
        .await
    }

    /// Writes all queued items, and ends the thread. Later items are refused. Blocks until the last sync has ended.
    pub fn stop(&self) {
        self.thread_guard.stop();
    }

    #[must_use]
    pub fn stats(&self) -> WriterStats {
        let (queue_items, queue_bytes) = {
            let queue = self.shared.queue.lock();
            (queue.items.len() as u64, queue.bytes as u64)
        };
        let counters = &self.shared.counters;
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let write_start_micros = Some(get(&counters.write_start_micros)).filter(|start_micros| *start_micros > 0);
        WriterStats {
            syncs: get(&counters.syncs),
            items: get(&counters.items),
            bytes: get(&counters.bytes),
            sync_micros: get(&counters.sync_micros),
            sync_micros_max: get(&counters.sync_micros_max),
            refused: get(&counters.refused),
            queue_items,
            queue_bytes,
            current_write_time: write_start_micros.map_or(Duration::ZERO, |start_micros| {
                self.shared.started.elapsed().saturating_sub(Duration::from_micros(start_micros))
            }),
            realtime: get(&counters.realtime) != 0,
        }
    }
}

impl std::fmt::Debug for LogWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogWriter").field("stats", &self.stats()).finish()
    }
}

impl Shared {
    fn push(&self, item: LogItem, waker: Option<&Waker>) -> Result<(), SubmitError> {
        let bytes = item.write.bytes();
        let mut queue = self.queue.lock();
        if queue.closing || queue.failed {
            return Err(SubmitError::Stopped);
        }
        let full = queue.items.len() >= self.items_max || queue.bytes + bytes > self.bytes_max;
        if full && !queue.items.is_empty() {
            if let Some(waker) = waker {
                queue.waiters.push(waker.clone());
            }
            return Err(SubmitError::Full(Box::new(item)));
        }
        let notify = match item.write.durability {
            Durability::Synced => {
                queue.sync_items += 1;
                queue.sync_items == 1
            }
            Durability::Lazy if queue.lazy_deadline.is_none() => {
                queue.lazy_deadline = Some(Instant::now() + self.lazy_delay_max);
                true
            }
            Durability::Lazy => false,
        };
        queue.bytes += bytes;
        queue.items.push_back((item, bytes));
        // A full queue of lazy items must be written now, without waiting for the timer.
        let notify = notify || queue.items.len() >= self.items_max || queue.bytes >= self.bytes_max;
        drop(queue);
        if notify {
            self.has_work.notify_one();
        }
        Ok(())
    }
}

struct Worker {
    shared: Arc<Shared>,
    backend: Arc<dyn LogBackend>,
    items_max: usize,
    bytes_max: usize,
    on_fatal: Option<FatalHandler>,
}

impl Worker {
    fn run(mut self) {
        self.shared.counters.realtime.store(u64::from(raise_priority()), Ordering::Relaxed);
        while let Some(items) = self.next_batch() {
            if let Err((error, items)) = self.write(items) {
                self.fail(&error, items);
                return;
            }
        }
    }

    /// Waits for work, and returns the next batch. `None`: the writer should end.
    fn next_batch(&self) -> Option<Vec<LogItem>> {
        let mut queue = self.shared.queue.lock();
        loop {
            let full = queue.items.len() >= self.shared.items_max || queue.bytes >= self.shared.bytes_max;
            let is_due = queue.lazy_deadline.is_some_and(|deadline| deadline <= Instant::now());
            if queue.sync_items > 0
                || (full || is_due || queue.closing || !queue.waiters.is_empty()) && !queue.items.is_empty()
            {
                break;
            }
            if queue.closing {
                return None;
            }
            match queue.lazy_deadline {
                Some(deadline) => {
                    self.shared.has_work.wait_until(&mut queue, deadline);
                }
                None => self.shared.has_work.wait(&mut queue),
            }
        }
        let mut items = Vec::with_capacity(queue.items.len().min(self.items_max));
        let mut bytes = 0;
        while let Some((_, next_bytes)) = queue.items.front()
            && items.len() < self.items_max
            && (items.is_empty() || bytes + next_bytes <= self.bytes_max)
        {
            let Some((item, size)) = queue.items.pop_front() else { break };
            bytes += size;
            queue.bytes -= size;
            if item.write.durability == Durability::Synced {
                queue.sync_items -= 1;
            }
            items.push(item);
        }
        if queue.items.is_empty() {
            queue.lazy_deadline = None;
        }
        let waiters = std::mem::take(&mut queue.waiters);
        drop(queue);
        waiters.into_iter().for_each(Waker::wake);
        Some(items)
    }

    /// Writes one batch. If that fails, the items are returned, because their callbacks must not run before the fatal
    /// handler.
    fn write(&self, items: Vec<LogItem>) -> Result<(), (StoreError, Vec<LogItem>)> {
        let writes: Vec<&LogWrite> = items.iter().map(|item| &item.write).collect();
        let bytes: usize = writes.iter().map(|write| write.bytes()).sum();
        let start = Instant::now();
        let counters = &self.shared.counters;
        counters.write_start_micros.store(micros(start.duration_since(self.shared.started)).max(1), Ordering::Relaxed);
        let written = self.backend.write(&writes, Durability::Synced);
        counters.write_start_micros.store(0, Ordering::Relaxed);
        if let Err(error) = written {
            return Err((error, items));
        }
        let elapsed_us = micros(start.elapsed());
        counters.syncs.fetch_add(1, Ordering::Relaxed);
        counters.sync_micros.fetch_add(elapsed_us, Ordering::Relaxed);
        counters.sync_micros_max.fetch_max(elapsed_us, Ordering::Relaxed);
        counters.items.fetch_add(items.len() as u64, Ordering::Relaxed);
        counters.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        for done in items.into_iter().filter_map(|item| item.done) {
            done(Ok(()));
        }
        Ok(())
    }

    /// Refuses all further items, and calls the fatal handler. Callbacks run only if the handler returns, as it does in
    /// tests.
    fn fail(&mut self, error: &StoreError, failed: Vec<LogItem>) {
        let (queued, waiters) = {
            let mut queue = self.shared.queue.lock();
            queue.failed = true;
            queue.bytes = 0;
            queue.sync_items = 0;
            (std::mem::take(&mut queue.items), std::mem::take(&mut queue.waiters))
        };
        if let Some(on_fatal) = self.on_fatal.take() {
            on_fatal(error);
        }
        waiters.into_iter().for_each(Waker::wake);
        let queued = queued.into_iter().map(|(item, _)| item);
        for done in failed.into_iter().chain(queued).filter_map(|item| item.done) {
            done(Err(StoreError::Stopped));
        }
    }
}

/// Requests SCHED_RR priority 1, so that a busy CPU does not delay the syncs for which all clients wait. This needs
/// CAP_SYS_NICE or an rtprio limit. Without them the thread keeps its normal priority.
fn raise_priority() -> bool {
    let Ok(value) = ThreadPriorityValue::try_from(1) else {
        return false;
    };
    set_thread_priority_and_policy(
        thread_native_id(),
        ThreadPriority::Crossplatform(value),
        ThreadSchedulePolicy::Realtime(RealtimeThreadSchedulePolicy::RoundRobin),
    )
    .is_ok()
}
