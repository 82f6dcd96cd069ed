//! Threads for work that may take long: requests for pages, lists and large responses, imports, alerts. Short requests
//! stay on the thread of the sockets and links.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread::available_parallelism;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::{JoinError, yield_now};
use tokio_util::task::AbortOnDropHandle;

use crate::limits::REQUEST_THREADS_MAX;

/// Difference in priority between the threads for clients and the rest of the process. Unit: steps of `nice`.
const CLIENT_NICE_INCREMENT: i32 = 10;

thread_local! {
    /// Set while this thread runs work of [`ThreadPool::run_inline_first`]: whether the work wants to continue on
    /// another thread.
    static WANTS_OFFLOAD: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Moves work that was started with [`ThreadPool::run_inline_first`] to a thread of the pool. Call it before a long
/// computation.
pub async fn move_to_pool() {
    if WANTS_OFFLOAD.get().is_some() {
        WANTS_OFFLOAD.set(Some(true));
        yield_now().await;
    }
}

/// A pool of threads for computation. Cheap to clone. The threads end with the last clone.
///
/// Sockets, timers and tasks of the work stay on the caller's runtime, so a long computation does not block them.
#[derive(Debug, Clone, Default)]
pub struct ThreadPool {
    /// `None`: there are no threads, and the caller does the work.
    inner: Option<Arc<PoolRuntime>>,
}

#[derive(Debug)]
struct PoolRuntime {
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
    /// Whether the threads have a lower priority. If so, work never starts on the caller's thread.
    is_low_priority: bool,
}

impl Drop for PoolRuntime {
    fn drop(&mut self) {
        // The last clone may be dropped inside a runtime, which must not block on threads.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Work that is polled and dropped in the context of the caller's runtime. Destructors of cancelled work may start
/// tasks and timers too, and the runtime of the pool has no timers.
struct InCallerRuntime<W> {
    /// `None` only while it is dropped.
    work: Option<Pin<Box<W>>>,
    caller: Handle,
}

impl<W> InCallerRuntime<W> {
    fn new(work: W) -> Self {
        Self { work: Some(Box::pin(work)), caller: Handle::current() }
    }
}

impl<W: Future> Future for InCallerRuntime<W> {
    type Output = W::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<W::Output> {
        let Self { work, caller } = self.get_mut();
        let _context = caller.enter();
        work.as_mut().map_or(Poll::Pending, |work| work.as_mut().poll(cx))
    }
}

impl<W> Drop for InCallerRuntime<W> {
    fn drop(&mut self) {
        let _context = self.caller.enter();
        self.work = None;
    }
}

impl ThreadPool {
    /// Creates one thread for each processor, up to [`REQUEST_THREADS_MAX`]. With a single processor there are none,
    /// because they would gain nothing.
    ///
    /// # Errors
    /// The runtime cannot be built.
    pub fn for_requests() -> io::Result<Self> {
        match available_parallelism().map_or(1, usize::from) {
            1 => Ok(Self::default()),
            processors => Self::start(processors.min(REQUEST_THREADS_MAX)),
        }
    }

    /// Creates threads for requests of clients. They have a low priority, so that messages and backends are served
    /// first even when all clients reconnect at once.
    ///
    /// # Errors
    /// See [`ThreadPool::for_requests`].
    pub fn for_clients() -> io::Result<Self> {
        let processors = available_parallelism().map_or(1, usize::from);
        Self::build(processors.min(REQUEST_THREADS_MAX), "wk-client", true, lower_thread_priority)
    }

    /// Starts `count` threads.
    ///
    /// # Errors
    /// The runtime cannot be built.
    pub fn start(count: usize) -> io::Result<Self> {
        Self::build(count, "wk-request", false, || {})
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the threads share one queue, so that no request waits for a slow one"
    )]
    fn build(
        count: usize,
        name: &str,
        is_low_priority: bool,
        on_thread_start: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(count)
            .thread_name(name)
            .on_thread_start(on_thread_start)
            .build()?;
        Ok(Self { inner: Some(Arc::new(PoolRuntime { runtime: Some(runtime), is_low_priority })) })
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
        match self.inner.as_ref().and_then(|inner| inner.runtime.as_ref()) {
            Some(runtime) => AbortOnDropHandle::new(runtime.spawn(InCallerRuntime::new(work))).await,
            None => Ok(work.await),
        }
    }

    /// Runs the work on the caller's thread until it calls [`move_to_pool`], and the rest on one of the threads. Moving
    /// short work to another thread would cost more than the work.
    ///
    /// # Errors
    /// The threads have ended.
    ///
    /// # Cancel safety
    /// Like [`ThreadPool::run`].
    pub async fn run_inline_first<W>(&self, work: W) -> Result<W::Output, JoinError>
    where
        W: Future<Output: Send + 'static> + Send + 'static,
    {
        if self.inner.as_ref().is_some_and(|inner| inner.is_low_priority) {
            return self.run(work).await;
        }
        let mut work = Box::pin(work);
        let inline_result = poll_fn(|cx| {
            let outer = WANTS_OFFLOAD.replace(Some(false));
            let polled = work.as_mut().poll(cx);
            match (WANTS_OFFLOAD.replace(outer), polled) {
                (_, Poll::Ready(output)) => Poll::Ready(Some(output)),
                (Some(true), Poll::Pending) => Poll::Ready(None),
                (_, Poll::Pending) => Poll::Pending,
            }
        });
        match inline_result.await {
            Some(output) => Ok(output),
            None => self.run(work).await,
        }
    }
}

fn lower_thread_priority() {
    // If this is refused, the requests compete with other threads.
    if let Err(err) = rustix::process::nice(CLIENT_NICE_INCREMENT) {
        tracing::debug!(%err, "cannot lower the priority of a thread for clients");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn work_runs_on_pool_with_the_callers_runtime() {
        let pool = ThreadPool::start(1).unwrap();
        let caller_thread = std::thread::current().id();
        let start = Instant::now();
        let work = async {
            sleep(Duration::from_secs(3600)).await;
            tokio::spawn(async { std::thread::current().id() })
                .await
                .map(|spawned_thread| (std::thread::current().id(), spawned_thread))
        };
        let (worker_thread, spawned_thread) = pool.run(work).await.unwrap().unwrap();
        assert!(worker_thread != caller_thread);
        assert!(spawned_thread == caller_thread);
        assert!(start.elapsed() >= Duration::from_secs(3600));
        assert_eq!(ThreadPool::default().run(async { std::thread::current().id() }).await.unwrap(), caller_thread);
    }

    #[tokio::test]
    async fn inline_work_moves_to_the_pool_on_request() {
        let pool = ThreadPool::start(1).unwrap();
        let caller_thread = std::thread::current().id();
        let task = |is_long: bool| async move {
            yield_now().await;
            if is_long {
                move_to_pool().await;
            }
            std::thread::current().id()
        };
        assert_eq!(pool.run_inline_first(task(false)).await.unwrap(), caller_thread);
        let tasks = async move { futures_util::future::join_all([task(true), task(true)]).await };
        assert!(
            pool.run_inline_first(tasks).await.unwrap().iter().all(|worker_thread| *worker_thread != caller_thread)
        );
        assert_eq!(ThreadPool::default().run_inline_first(task(true)).await.unwrap(), caller_thread);
        assert_eq!(task(true).await, caller_thread);
    }

    #[tokio::test]
    async fn work_is_cancelled_with_its_caller() {
        let pool = ThreadPool::start(1).unwrap();
        let (started_tx, started_rx) = oneshot::channel();
        let (dropped_tx, dropped_rx) = oneshot::channel::<()>();
        let work = async move {
            let _dropped_tx = dropped_tx;
            started_tx.send(()).unwrap();
            std::future::pending::<()>().await;
        };
        let caller = tokio::spawn(async move { pool.run(work).await });
        started_rx.await.unwrap();
        caller.abort();
        assert!(dropped_rx.await.is_err(), "cancelling the caller drops the future");
    }

    #[tokio::test]
    async fn cancelled_work_is_dropped_in_the_callers_runtime() {
        struct SendRuntimeOnDrop(Option<oneshot::Sender<Handle>>);
        impl Drop for SendRuntimeOnDrop {
            fn drop(&mut self) {
                self.0.take().unwrap().send(Handle::current()).unwrap();
            }
        }
        let pool = ThreadPool::start(1).unwrap();
        let (started_tx, started_rx) = oneshot::channel();
        let (runtime_tx, runtime_rx) = oneshot::channel();
        let work = async move {
            let _guard = SendRuntimeOnDrop(Some(runtime_tx));
            started_tx.send(()).unwrap();
            std::future::pending::<()>().await;
        };
        let shared_pool = pool.clone();
        let caller = tokio::spawn(async move { shared_pool.run(work).await });
        started_rx.await.unwrap();
        caller.abort();
        assert_eq!(runtime_rx.await.unwrap().runtime_flavor(), Handle::current().runtime_flavor());
    }
}
