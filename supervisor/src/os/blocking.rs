//! Runs work that may wait for a disk, without blocking the engine or its callers. It does not use tokio's
//! `spawn_blocking`, which panics when no more threads can be created, and a panic would end the supervisor.

use std::future::pending;
use std::sync::mpsc::sync_channel;
use std::thread::Builder;

use tokio::sync::{Semaphore, oneshot};

/// Limits the number of threads, because they count against the limits of all daemons.
static THREAD_PERMITS: Semaphore = Semaphore::const_new(8);

/// Runs `work` on a separate thread, or on this one if no thread can be started.
pub(crate) async fn run_blocking<T: Send + 'static, W: FnOnce() -> T + Send + 'static>(work: W) -> T {
    // The semaphore is never closed.
    let permit = THREAD_PERMITS.acquire().await;
    let (work_tx, work_rx) = sync_channel::<W>(1);
    let (result_tx, result_rx) = oneshot::channel();
    let run = move || {
        // Hold the permit until the work is done, even if its caller is gone.
        let _permit = permit;
        if let Ok(work) = work_rx.recv() {
            // An error means that the caller is gone.
            drop(result_tx.send(work()));
        }
    };
    if let Err(err) = Builder::new().name("aside".into()).spawn(run) {
        tracing::warn!(%err, "no thread could be started, running the work on this one");
        return work();
    }
    // The error is ignored: this cannot fail or block, because the thread waits and the queue has capacity.
    work_tx.send(work).ok();
    match result_rx.await {
        Ok(result) => result,
        // No result means that the thread has panicked, which ends the process.
        Err(_) => pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn runs_work_on_another_thread() {
        let test_thread = std::thread::current().id();
        assert_ne!(run_blocking(|| std::thread::current().id()).await, test_thread);
    }
}
