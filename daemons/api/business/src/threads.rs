//! Threads for work that may take long: requests for pages, lists and large answers, imports, alerts. Short requests stay on the thread of the
//! sockets and links.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::thread::available_parallelism;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::{JoinError, yield_now};
use tokio_util::context::TokioContext;
use tokio_util::task::AbortOnDropHandle;

use crate::limits::REQUEST_THREADS_MAX;

/// Difference in priority between the threads for clients and the rest of the process. Unit: steps of `nice`.
const CLIENT_STEPS: i32 = 10;

thread_local! {
    /// Set while this thread runs work of [`Threads::begin_here`]: whether the work wants to continue on another thread.
    static LEAVES: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Moves work that was started with [`Threads::begin_here`] to a thread of the pool. Call it before a long computation.
pub async fn leave() {
    if LEAVES.get().is_some() {
        LEAVES.set(Some(true));
        yield_now().await;
    }
}

/// A pool of threads for computation. Cheap to clone. The threads end with the last clone.
///
/// Sockets, timers and tasks of the work stay on the caller's runtime, so a long computation does not block them.
#[derive(Debug, Clone, Default)]
pub struct Threads {
    /// `None`: there are no threads, and the caller does the work.
    pool: Option<Arc<Pool>>,
}

#[derive(Debug)]
struct Pool {
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
    /// Whether the threads have a lower priority. If so, work never starts on the caller's thread.
    is_behind: bool,
}

impl Drop for Pool {
    fn drop(&mut self) {
        // The last clone may be dropped inside a runtime, which must not block on threads.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Threads {
    /// Creates one thread for each processor, up to [`REQUEST_THREADS_MAX`]. With a single processor there are none, because they would gain nothing.
    ///
    /// # Errors
    /// The runtime cannot be built.
    pub fn of_machine() -> io::Result<Self> {
        match available_parallelism().map_or(1, usize::from) {
            1 => Ok(Self::default()),
            processors => Self::start(processors.min(REQUEST_THREADS_MAX)),
        }
    }

    /// Creates threads for requests of clients. They have a low priority, so that messages and backends are served first even when all clients
    /// reconnect at once.
    ///
    /// # Errors
    /// See [`Threads::of_machine`].
    pub fn of_clients() -> io::Result<Self> {
        let behind = || {
            // If this is refused, the requests compete with other threads.
            if let Err(err) = rustix::process::nice(CLIENT_STEPS) {
                tracing::debug!(%err, "cannot lower the priority of a thread for clients");
            }
        };
        let processors = available_parallelism().map_or(1, usize::from);
        Self::build(processors.min(REQUEST_THREADS_MAX), "wk-client", true, behind)
    }

    /// Starts `count` threads.
    ///
    /// # Errors
    /// The runtime cannot be built.
    pub fn start(count: usize) -> io::Result<Self> {
        Self::build(count, "wk-request", false, || {})
    }

    #[expect(clippy::disallowed_methods, reason = "the threads share one queue, so that no request waits for a slow one")]
    fn build(count: usize, name: &str, is_behind: bool, begin: impl Fn() + Send + Sync + 'static) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(count).thread_name(name).on_thread_start(begin).build()?;
        Ok(Self { pool: Some(Arc::new(Pool { runtime: Some(runtime), is_behind })) })
    }

    /// Runs the work on one of the threads.
    ///
    /// # Errors
    /// The threads have ended.
    ///
    /// # Cancel safety
    /// If the future is dropped, the work ends at its next await.
    pub async fn run<W>(&self, work: W) -> Result<W::Output, JoinError>
    where
        W: Future<Output: Send + 'static> + Send + 'static,
    {
        match self.pool.as_ref().and_then(|pool| pool.runtime.as_ref()) {
            Some(runtime) => AbortOnDropHandle::new(runtime.spawn(TokioContext::new(work, Handle::current()))).await,
            None => Ok(work.await),
        }
    }

    /// Runs the work on the caller's thread until it calls [`leave`], and the rest on one of the threads. Moving short work to another thread would cost
    /// more than the work.
    ///
    /// # Errors
    /// The threads have ended.
    ///
    /// # Cancel safety
    /// Like [`Threads::run`].
    pub async fn begin_here<W>(&self, work: W) -> Result<W::Output, JoinError>
    where
        W: Future<Output: Send + 'static> + Send + 'static,
    {
        if self.pool.as_ref().is_some_and(|pool| pool.is_behind) {
            return self.run(work).await;
        }
        let mut work = Box::pin(work);
        let done = poll_fn(|cx| {
            let outer = LEAVES.replace(Some(false));
            let polled = work.as_mut().poll(cx);
            match (LEAVES.replace(outer), polled) {
                (_, Poll::Ready(output)) => Poll::Ready(Some(output)),
                (Some(true), Poll::Pending) => Poll::Ready(None),
                (_, Poll::Pending) => Poll::Pending,
            }
        });
        match done.await {
            Some(output) => Ok(output),
            None => self.run(work).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn work_has_the_timers_of_its_caller_and_another_thread() {
        let threads = Threads::start(1).unwrap();
        let here = std::thread::current().id();
        let began = Instant::now();
        let work = async {
            sleep(Duration::from_secs(3600)).await;
            tokio::spawn(async { std::thread::current().id() }).await.map(|spawned| (std::thread::current().id(), spawned))
        };
        let (there, spawned) = threads.run(work).await.unwrap().unwrap();
        assert!(there != here && spawned == here && began.elapsed() >= Duration::from_secs(3600));
        assert_eq!(Threads::default().run(async { std::thread::current().id() }).await.unwrap(), here);
    }

    #[tokio::test]
    async fn work_leaves_its_caller_before_a_long_computation() {
        let (threads, here) = (Threads::start(1).unwrap(), std::thread::current().id());
        let part = |is_long: bool| async move {
            yield_now().await;
            if is_long {
                leave().await;
            }
            std::thread::current().id()
        };
        assert_eq!(threads.begin_here(part(false)).await.unwrap(), here);
        let parts = async move { futures_util::future::join_all([part(true), part(true)]).await };
        assert!(threads.begin_here(parts).await.unwrap().iter().all(|there| *there != here));
        assert_eq!(Threads::default().begin_here(part(true)).await.unwrap(), here);
        assert_eq!(part(true).await, here);
    }

    #[tokio::test]
    async fn work_ends_with_its_caller() {
        let threads = Threads::start(1).unwrap();
        let (begin, begun) = oneshot::channel();
        let (held, ended) = oneshot::channel::<()>();
        let work = async move {
            let _held = held;
            begin.send(()).unwrap();
            std::future::pending::<()>().await;
        };
        let caller = tokio::spawn(async move { threads.run(work).await });
        begun.await.unwrap();
        caller.abort();
        assert!(ended.await.is_err(), "what the work held is dropped");
    }
}
