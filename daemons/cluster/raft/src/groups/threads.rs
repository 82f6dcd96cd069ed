//! Threads for groups. The raft tasks, the state machine and the queue of a group all stay on one thread, so that they
//! never wait for another one.

use std::io;
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use wk_store::GroupId;

/// Threads for groups. Dropping this value ends them, and drops their remaining tasks.
///
/// The runtimes have timers but no sockets. So waking a running one needs no system call.
#[derive(Debug)]
pub(crate) struct GroupThreads {
    threads: Vec<GroupThread>,
}

#[derive(Debug)]
struct GroupThread {
    runtime: Handle,
    /// Ends the thread when it is dropped.
    stop_tx: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl GroupThreads {
    /// Starts `count` threads, or none if `count` is 1. Then groups run on the thread that opens them.
    pub(crate) fn start(count: usize) -> io::Result<Self> {
        let mut threads = Vec::new();
        for n in 0..if count > 1 { count } else { 0 } {
            let runtime = Builder::new_current_thread().enable_time().build()?;
            let handle = runtime.handle().clone();
            let (stop_tx, stop_rx) = oneshot::channel();
            let thread = std::thread::Builder::new()
                .name(format!("wk-group-{n}"))
                .spawn(move || drop(runtime.block_on(stop_rx)))?;
            threads.push(GroupThread { runtime: handle, stop_tx, thread });
        }
        Ok(Self { threads })
    }

    /// Thread of a group. `None`: the group runs on the thread that opens it. Slot groups have odd numbers and channel
    /// groups even ones, so the number is halved to spread both kinds over all threads.
    pub(crate) fn runtime_for(&self, group: GroupId) -> Option<&Handle> {
        let pair_index = usize::try_from(group.0 / 2).unwrap_or(0);
        self.threads.get(pair_index.checked_rem(self.threads.len())?).map(|thread| &thread.runtime)
    }

    /// Returns a [`ThreadProbe`], which checks whether the threads respond.
    pub(crate) fn probe(&self) -> ThreadProbe {
        ThreadProbe(self.threads.iter().map(|thread| thread.runtime.clone()).collect())
    }
}

impl Drop for GroupThreads {
    fn drop(&mut self) {
        for GroupThread { stop_tx, thread, .. } in self.threads.drain(..) {
            drop(stop_tx);
            // This value may be dropped by a task on one of these threads, and a thread cannot join itself.
            if thread.thread().id() != std::thread::current().id() && thread.join().is_err() {
                tracing::error!("a thread of raft groups panicked");
            }
        }
    }
}

/// Checks whether the threads of the groups respond.
#[derive(Debug, Clone)]
pub struct ThreadProbe(Vec<Handle>);

impl ThreadProbe {
    /// Returns when each thread has answered. Never returns if one hangs. Returns at once if groups have no threads of
    /// their own.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn ping(&self) {
        for runtime in &self.0 {
            // The error is ignored: a thread that has ended has no work left.
            drop(runtime.spawn(std::future::ready(())).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn spreads_both_group_kinds_evenly_over_threads() {
        let threads = GroupThreads::start(3).unwrap();
        let id = |group| threads.runtime_for(GroupId(group)).unwrap().id();
        let count_on_first_thread = |first: u32| (0..12).filter(|shard| id(first + 2 * shard) == id(1)).count();
        assert_eq!((count_on_first_thread(1), count_on_first_thread(2)), (4, 4));
        for count in [0, 1] {
            assert!(GroupThreads::start(count).unwrap().runtime_for(GroupId(1)).is_none());
        }
    }

    #[tokio::test]
    async fn ping_waits_for_a_blocked_thread() {
        let threads = GroupThreads::start(2).unwrap();
        let probe = threads.probe();
        probe.ping().await;
        let (stop_tx, stop_rx) = mpsc::sync_channel::<()>(1);
        let blocker = threads.runtime_for(GroupId(2)).unwrap().spawn(async move { assert!(stop_rx.recv().is_err()) });
        let mut ping = Box::pin(probe.ping());
        for _ in 0..1000 {
            assert!((&mut ping).now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        drop(stop_tx);
        blocker.await.unwrap();
        ping.await;
        drop(threads);
        probe.ping().await;
    }
}
