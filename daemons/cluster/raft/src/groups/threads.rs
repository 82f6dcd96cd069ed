//! Threads for groups. The raft tasks, the state machine and the queue of a group all stay on one thread, so that they never wait for another one.

use std::io;
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use wk_store::GroupId;

/// Threads for groups. Dropping this value ends them, and drops their remaining tasks.
///
/// The runtimes have timers but no sockets. So waking a running one needs no system call.
#[derive(Debug)]
pub(crate) struct Threads {
    all: Vec<Thread>,
}

#[derive(Debug)]
struct Thread {
    runtime: Handle,
    /// Ends the thread when it is dropped.
    end: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl Threads {
    /// Starts `count` threads, or none if `count` is 1. Then groups run on the thread that opens them.
    pub(crate) fn start(count: usize) -> io::Result<Self> {
        let mut all = Vec::new();
        for n in 0..if count > 1 { count } else { 0 } {
            let runtime = Builder::new_current_thread().enable_time().build()?;
            let (handle, (end, ended)) = (runtime.handle().clone(), oneshot::channel());
            let thread = std::thread::Builder::new().name(format!("wk-group-{n}")).spawn(move || drop(runtime.block_on(ended)))?;
            all.push(Thread { runtime: handle, end, thread });
        }
        Ok(Self { all })
    }

    /// Thread of a group. `None`: the group runs on the thread that opens it. Slot groups have odd numbers and channel groups even ones, so
    /// the number is halved to spread both kinds over all threads.
    pub(crate) fn of(&self, group: GroupId) -> Option<&Handle> {
        let pair = usize::try_from(group.0 / 2).unwrap_or(0);
        self.all.get(pair.checked_rem(self.all.len())?).map(|thread| &thread.runtime)
    }

    /// Returns a [`Pulse`], which checks whether the threads respond.
    pub(crate) fn pulse(&self) -> Pulse {
        Pulse(self.all.iter().map(|thread| thread.runtime.clone()).collect())
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        for Thread { end, thread, .. } in self.all.drain(..) {
            drop(end);
            // This value may be dropped by a task on one of these threads, and a thread cannot join itself.
            if thread.thread().id() != std::thread::current().id() && thread.join().is_err() {
                tracing::error!("a thread of raft groups panicked");
            }
        }
    }
}

/// Checks whether the threads of the groups respond.
#[derive(Debug, Clone)]
pub struct Pulse(Vec<Handle>);

impl Pulse {
    /// Returns when each thread has answered. Never returns if one hangs. Returns at once if groups have no threads of their own.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn felt(&self) {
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
    fn each_thread_gets_as_many_groups_of_both_kinds() {
        let threads = Threads::start(3).unwrap();
        let id = |group| threads.of(GroupId(group)).unwrap().id();
        let share = |first: u32| (0..12).filter(|shard| id(first + 2 * shard) == id(1)).count();
        assert_eq!((share(1), share(2)), (4, 4));
        for count in [0, 1] {
            assert!(Threads::start(count).unwrap().of(GroupId(1)).is_none());
        }
    }

    #[tokio::test]
    async fn a_thread_that_stands_still_has_no_pulse() {
        let threads = Threads::start(2).unwrap();
        let pulse = threads.pulse();
        pulse.felt().await;
        let (end, ended) = mpsc::sync_channel::<()>(1);
        let held = threads.of(GroupId(2)).unwrap().spawn(async move { assert!(ended.recv().is_err()) });
        let mut felt = Box::pin(pulse.felt());
        for _ in 0..1000 {
            assert!((&mut felt).now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        drop(end);
        held.await.unwrap();
        felt.await;
        drop(threads);
        pulse.felt().await;
    }
}
