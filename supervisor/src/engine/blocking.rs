//! Runs work that may wait for a disk, without blocking the engine or its callers. It does not use tokio's `spawn_blocking`, which panics
//! when no more threads can be created, and a panic would end the supervisor.

use std::future::pending;
use std::sync::mpsc::sync_channel;
use std::thread::Builder;

use tokio::sync::{Semaphore, oneshot};

/// Limits the number of threads, because they count against the limits of all daemons.
static THREADS: Semaphore = Semaphore::const_new(8);

/// Runs `work` on a separate thread, or on this one if no thread can be started.
pub(crate) async fn blocking<T: Send + 'static, W: FnOnce() -> T + Send + 'static>(work: W) -> T {
    // The semaphore is never closed.
    let place = THREADS.acquire().await;
    let ((give, given), (tell, told)) = (sync_channel::<W>(1), oneshot::channel());
    let run = move || {
        // Hold the permit until the work is done, even if its caller is gone.
        let _place = place;
        if let Ok(work) = given.recv() {
            // An error means that the caller is gone.
            drop(tell.send(work()));
        }
    };
    if let Err(err) = Builder::new().name("aside".into()).spawn(run) {
        tracing::warn!(%err, "no thread could be started, running the work on this one");
        return work();
    }
    // This cannot fail or block: the thread waits for the work, and the queue has room.
    give.send(work).unwrap_or_default();
    match told.await {
        Ok(done) => done,
        // No result means that the thread has panicked, which ends the process.
        Err(_) => pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_is_done_by_another_thread() {
        let here = std::thread::current().id();
        assert_ne!(blocking(|| std::thread::current().id()).await, here);
    }
}
