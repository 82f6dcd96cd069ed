//! Delays the appends that only tell a follower of a commit.
//!
//! openraft sends such a *commit notice* after each commit, which doubles the round trips of a group. No write waits
//! for it, and the next append carries the commit anyway. Only a read on the follower needs it at once.

use futures_util::stream::{Stream, StreamExt as _, unfold};
use tokio::sync::watch;
use wk_os::clock::until_next_tick;

use crate::append::AppendRequest;
use crate::limits::COMMIT_NOTICE_INTERVAL;

/// Index up to which followers must learn of commits at once. By default that applies to all commits.
#[derive(Debug)]
pub(crate) struct UrgentIndex(watch::Sender<u64>);

impl Default for UrgentIndex {
    fn default() -> Self {
        Self(watch::Sender::new(u64::MAX))
    }
}

impl UrgentIndex {
    pub(crate) fn clear(&self) {
        self.0.send_replace(0);
    }

    pub(crate) fn raise(&self, index: u64) {
        self.0.send_if_modified(|urgent| std::mem::replace(urgent, index.max(*urgent)) < index);
    }
}

/// Holds the commit notices of a stream until a tick that all groups share, and drops those that a later request
/// supersedes. openraft matches responses by log id, so it needs none for a dropped request.
///
/// The first request is never held: it is a heartbeat, or it checks the follower's log ([`crate::append`]).
pub(crate) fn coalesce<S>(requests: S, urgent: &UrgentIndex) -> impl Stream<Item = AppendRequest> + use<S>
where
    S: Stream<Item = AppendRequest> + Unpin,
{
    unfold((requests.fuse(), urgent.0.subscribe(), None), |(mut requests, mut urgent, sent_commit)| async move {
        let mut request = requests.next().await?;
        if let Some(sent_commit) = sent_commit {
            while request.entries.is_empty() {
                // Cancel-safe: a request is taken completely or not at all, and the other futures only wait.
                tokio::select! {
                    biased;
                    next = requests.next() => match next {
                        Some(next) => request = next,
                        None => break,
                    },
                    _ = urgent.wait_for(|index| *index > sent_commit) => break,
                    () = tokio::time::sleep(until_next_tick(COMMIT_NOTICE_INTERVAL)) => break,
                }
            }
        }
        let sent_commit = request.leader_commit.map_or(0, |id| id.index);
        Some((request, (requests, urgent, Some(sent_commit))))
    })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::stream::{BoxStream, iter, pending};
    use openraft::EntryPayload;

    use super::*;
    use crate::codec::log_id;
    use crate::types::{RawEntry, Vote};

    /// Takes the commit index and the number of entries of each request, and returns the commit indexes that are sent.
    fn sent(requests: &'static [(u64, usize)], urgent: &UrgentIndex) -> BoxStream<'static, u64> {
        let requests = iter(requests).map(|(commit, entries)| AppendRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: vec![RawEntry { log_id: log_id(1, 9), payload: EntryPayload::Blank }; *entries],
            leader_commit: Some(log_id(1, *commit)),
        });
        coalesce(requests.chain(pending()), urgent).map(|request| request.leader_commit.unwrap().index).boxed()
    }

    fn without_waiting(sent: &mut BoxStream<'static, u64>) -> Vec<u64> {
        std::iter::from_fn(|| sent.next().now_or_never().flatten()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn superseded_notices_are_dropped_and_the_last_one_follows() {
        let urgent = UrgentIndex::default();
        urgent.clear();
        let mut sent = sent(&[(1, 0), (2, 0), (3, 1), (4, 0), (5, 0)], &urgent);
        assert_eq!(without_waiting(&mut sent), [1, 3]);
        assert_eq!(tokio::time::timeout(2 * COMMIT_NOTICE_INTERVAL, sent.next()).await, Ok(Some(5)));
    }

    #[tokio::test(start_paused = true)]
    async fn read_releases_the_notice_that_it_needs() {
        let urgent = UrgentIndex::default();
        assert_eq!(without_waiting(&mut sent(&[(1, 1), (2, 0)], &urgent)), [1, 2], "nothing is held by default");
        urgent.clear();
        urgent.raise(1);
        let mut sent = sent(&[(1, 1), (2, 0)], &urgent);
        assert_eq!(without_waiting(&mut sent), [1]);
        urgent.raise(2);
        assert_eq!(without_waiting(&mut sent), [2]);
    }
}
