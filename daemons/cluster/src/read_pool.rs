//! Threads for reads that may touch many rows, so that they never delay consensus or other requests.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::thread::JoinHandle;

use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;
use wk_cluster_state::error::RequestRefusal;

use crate::limits::READER_QUEUE_MAX;

/// Runs one slice of a job. `Pending`: it needs another one.
type Job = Box<dyn FnMut() -> Poll<()> + Send>;

/// Difference in priority between slow readers and the rest of the process. Unit: steps of `nice`.
const NICE_INCREMENT: i32 = 10;

/// Priority of reader threads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Priority of the process.
    Normal,
    /// Lower priority (`nice`), so that other threads get the CPU first.
    Low,
}

impl Priority {
    /// Name of a thread. The kernel shows 15 bytes.
    fn thread_name(self, index: usize) -> String {
        match self {
            Self::Normal => format!("wk-reader-{index}"),
            Self::Low => format!("wk-slow-{index}"),
        }
    }

    /// Sets the priority of the calling thread.
    fn apply(self) {
        if self == Self::Low {
            // If this is refused, the reads compete with other threads.
            if let Err(err) = rustix::process::nice(NICE_INCREMENT) {
                tracing::debug!(%err, "priority of a reader thread cannot be lowered");
            }
        }
    }
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    closing: bool,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    /// Signals a new job, or the shutdown.
    has_work: Condvar,
}

/// Handle to the reader threads. After the last handle is dropped, they finish the queued jobs and end.
#[derive(Clone)]
pub struct ReadPool {
    shared: Arc<Shared>,
    _threads: Arc<JoinGuard>,
}

struct JoinGuard {
    shared: Arc<Shared>,
    handles: Vec<JoinHandle<()>>,
}

impl Drop for JoinGuard {
    fn drop(&mut self) {
        self.shared.queue.lock().closing = true;
        self.shared.has_work.notify_all();
        for handle in self.handles.drain(..) {
            if handle.thread().id() != std::thread::current().id() && handle.join().is_err() {
                tracing::error!("reader thread panicked");
            }
        }
    }
}

impl std::fmt::Debug for ReadPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadPool").field("waiting", &self.shared.queue.lock().jobs.len()).finish_non_exhaustive()
    }
}

impl ReadPool {
    /// Starts `count` threads.
    ///
    /// # Errors
    /// The system refused a thread.
    pub fn start(count: usize, priority: Priority) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let mut join_guard = JoinGuard { shared: Arc::clone(&shared), handles: Vec::with_capacity(count) };
        for index in 0..count {
            let thread_shared = Arc::clone(&shared);
            let handle = std::thread::Builder::new().name(priority.thread_name(index)).spawn(move || {
                priority.apply();
                thread_shared.run();
            })?;
            join_guard.handles.push(handle);
        }
        Ok(Self { shared, _threads: Arc::new(join_guard) })
    }

    /// Queues a job.
    ///
    /// # Errors
    /// The queue is full. Nothing was queued.
    pub fn submit(&self, job: impl FnOnce() + Send + 'static) -> Result<(), RequestRefusal> {
        let mut job = Some(job);
        self.submit_sliced(move || {
            if let Some(job) = job.take() {
                job();
            }
            Poll::Ready(())
        })
    }

    /// Queues a job that takes turns with the others: whenever it returns `Pending`, it goes to the end of the queue.
    ///
    /// # Errors
    /// The queue is full. Nothing was queued.
    pub fn submit_sliced(&self, job: impl FnMut() -> Poll<()> + Send + 'static) -> Result<(), RequestRefusal> {
        let mut queue = self.shared.queue.lock();
        if queue.jobs.len() >= READER_QUEUE_MAX || queue.closing {
            return Err(RequestRefusal::overloaded("too many reads wait"));
        }
        queue.jobs.push_back(Box::new(job));
        drop(queue);
        self.shared.has_work.notify_one();
        Ok(())
    }

    /// Runs a read on a reader thread, and waits for its result.
    ///
    /// # Errors
    /// The queue is full, or the read itself has failed.
    ///
    /// # Cancel safety
    /// Safe, but the read may still run.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> Result<T, RequestRefusal> + Send + 'static,
    ) -> Result<T, RequestRefusal> {
        let (result_tx, result_rx) = oneshot::channel();
        self.submit(move || {
            // The error is ignored: the caller may be gone.
            drop(result_tx.send(read()));
        })?;
        result_rx.await.unwrap_or_else(|_| Err(RequestRefusal::not_ready("reader ended")))
    }
}

impl Shared {
    fn run(&self) {
        loop {
            let mut queue = self.queue.lock();
            let mut job = loop {
                if let Some(job) = queue.jobs.pop_front() {
                    break job;
                }
                if queue.closing {
                    return;
                }
                self.has_work.wait(&mut queue);
            };
            drop(queue);
            if job().is_pending() {
                self.queue.lock().jobs.push_back(job);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn runs_reads_and_refuses_when_queue_is_full() {
        let pool = ReadPool::start(1, Priority::Low).unwrap();
        assert_eq!(pool.read(|| Ok(7)).await, Ok(7));
        let blocker = Arc::new(Mutex::new(()));
        let guard = blocker.lock();
        let job_blocker = Arc::clone(&blocker);
        pool.submit(move || drop(job_blocker.lock())).unwrap();
        let mut refused = false;
        for _ in 0..=READER_QUEUE_MAX {
            refused |= pool.submit(|| {}).is_err();
        }
        assert!(refused);
        drop(guard);
        while pool.read(|| Ok(())).await.is_err() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn short_job_overtakes_sliced_ones() {
        let pool = ReadPool::start(1, Priority::Low).unwrap();
        let is_done = Arc::new(Mutex::new(false));
        for _ in 0..4 {
            let is_done = Arc::clone(&is_done);
            pool.submit_sliced(move || if *is_done.lock() { Poll::Ready(()) } else { Poll::Pending }).unwrap();
        }
        assert_eq!(pool.read(|| Ok(7)).await, Ok(7));
        assert_eq!(Arc::strong_count(&is_done), 5, "the sliced jobs continue");
        *is_done.lock() = true;
    }
}
