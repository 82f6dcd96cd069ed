//! Threads for reads that may touch many rows, so that they never delay consensus or other requests.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use crate::error::Refusal;
use crate::limits::READER_QUEUE_MAX;

type Job = Box<dyn FnOnce() + Send>;

/// Difference in priority between slow readers and the rest of the process. Unit: steps of `nice`.
const LOW_STEPS: i32 = 10;

/// Priority of reader threads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Priority of the process.
    Usual,
    /// Lower priority (`nice`), so that other threads get the CPU first.
    Low,
}

impl Priority {
    /// Name of a thread. The kernel shows 15 bytes.
    fn thread(self, n: usize) -> String {
        match self {
            Self::Usual => format!("wk-reader-{n}"),
            Self::Low => format!("wk-slow-{n}"),
        }
    }

    /// Sets the priority of the calling thread.
    fn set(self) {
        if self == Self::Low {
            // If this is refused, the reads compete with other threads.
            if let Err(err) = rustix::process::nice(LOW_STEPS) {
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
    work: Condvar,
}

/// Handle to the reader threads. After the last handle is dropped, they finish the queued jobs and end.
#[derive(Clone)]
pub struct Readers {
    shared: Arc<Shared>,
    _threads: Arc<Threads>,
}

struct Threads {
    shared: Arc<Shared>,
    handles: Vec<JoinHandle<()>>,
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.shared.queue.lock().closing = true;
        self.shared.work.notify_all();
        for handle in self.handles.drain(..) {
            if handle.thread().id() != std::thread::current().id() && handle.join().is_err() {
                tracing::error!("reader thread panicked");
            }
        }
    }
}

impl std::fmt::Debug for Readers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Readers").field("waiting", &self.shared.queue.lock().jobs.len()).finish_non_exhaustive()
    }
}

impl Readers {
    /// Starts `count` threads.
    ///
    /// # Errors
    /// The system refused a thread.
    pub fn start(count: usize, priority: Priority) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let mut threads = Threads { shared: Arc::clone(&shared), handles: Vec::with_capacity(count) };
        for n in 0..count {
            let own = Arc::clone(&shared);
            let run = move || {
                priority.set();
                own.run();
            };
            threads.handles.push(std::thread::Builder::new().name(priority.thread(n)).spawn(run)?);
        }
        Ok(Self { shared, _threads: Arc::new(threads) })
    }

    /// Queues a job.
    ///
    /// # Errors
    /// The queue is full. Nothing was queued.
    pub fn submit(&self, job: impl FnOnce() + Send + 'static) -> Result<(), Refusal> {
        let mut queue = self.shared.queue.lock();
        if queue.jobs.len() >= READER_QUEUE_MAX || queue.closing {
            return Err(Refusal::overloaded("too many reads wait"));
        }
        queue.jobs.push_back(Box::new(job));
        drop(queue);
        self.shared.work.notify_one();
        Ok(())
    }

    /// Runs a read on a reader thread, and waits for its result.
    ///
    /// # Errors
    /// The queue is full, or the read itself has failed.
    ///
    /// # Cancel safety
    /// Safe, but the read may still run.
    pub async fn read<T: Send + 'static>(&self, read: impl FnOnce() -> Result<T, Refusal> + Send + 'static) -> Result<T, Refusal> {
        let (done, result) = oneshot::channel();
        self.submit(move || {
            // The error is ignored: the caller may be gone.
            drop(done.send(read()));
        })?;
        result.await.unwrap_or_else(|_| Err(Refusal::not_ready("reader ended")))
    }
}

impl Shared {
    fn run(&self) {
        loop {
            let mut queue = self.queue.lock();
            let job = loop {
                if let Some(job) = queue.jobs.pop_front() {
                    break job;
                }
                if queue.closing {
                    return;
                }
                self.work.wait(&mut queue);
            };
            drop(queue);
            job();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn runs_reads_and_refuses_over_the_bound() {
        let readers = Readers::start(1, Priority::Low).unwrap();
        assert_eq!(readers.read(|| Ok(7)).await, Ok(7));
        let gate = Arc::new(Mutex::new(()));
        let held = gate.lock();
        let blocked = Arc::clone(&gate);
        readers.submit(move || drop(blocked.lock())).unwrap();
        let mut refused = false;
        for _ in 0..=READER_QUEUE_MAX {
            refused |= readers.submit(|| {}).is_err();
        }
        assert!(refused);
        drop(held);
        while readers.read(|| Ok(())).await.is_err() {
            tokio::task::yield_now().await;
        }
    }
}
