//! Holds reads of texts and counts while the new leader of a shard deletes its overdue messages.
//!
//! This step follows the read barrier, because only the barrier shows who leads, and how far that node has come.

use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt as _;
use tokio::time::sleep;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::group::channel_group_id;
use wk_proto::cluster::v1::request::Op;
use wk_rpc::requests::ExpiryWait;
use wk_store::DataDb;

use super::Dispatcher;
use super::data::PendingWork;
use crate::limits::{OVERDUE_BACKOFF, OVERDUE_EVENT_HOLD};
use crate::response::PendingResponse;
use crate::routing::{ReadSet, Route, Sharding};

/// Read for which this node has all replicas.
pub(super) struct LocalRead {
    pub(super) op: Op,
    /// Shards whose messages it reads.
    pub(super) shards: Vec<u16>,
    /// For a part of a list or search: the database, limited to its shards.
    pub(super) scope: Option<DataDb>,
    pub(super) is_backlogged: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Serve,
    /// Serve it although overdue messages may remain.
    ServeLate,
    Wait,
    /// The caller retries.
    Refuse,
}

/// Decides about a request that is held since `held_at`. `overdue_since`: start of the newest leadership among its
/// shards that has not caught up.
fn next_step(kind: ExpiryWait, overdue_since: Option<Instant>, held_at: Instant, now: Instant) -> Step {
    let Some(since) = overdue_since else { return Step::Serve };
    match kind {
        _ if now >= since + kind.limit() => Step::ServeLate,
        // Further changes of the leader must not hold a read beyond the deadline of its caller.
        ExpiryWait::Read if now >= held_at + kind.limit() => Step::ServeLate,
        ExpiryWait::Event if now >= held_at + OVERDUE_EVENT_HOLD => Step::Refuse,
        ExpiryWait::Read | ExpiryWait::Event => Step::Wait,
    }
}

impl Dispatcher {
    /// Starts a request on a node without other nodes. Returns the future that finishes it, if there is one.
    pub(super) fn execute_alone(
        self: &Arc<Self>,
        op: Op,
        responder: PendingResponse,
        is_backlogged: bool,
    ) -> Option<PendingWork> {
        if self.overdue.has_any()
            && ExpiryWait::of(&op).is_some()
            && let Route::Read(read_set) = Route::of(&op, Sharding::new(self.shards.shard_count()))
        {
            let read = LocalRead { op, shards: read_set.messages, scope: None, is_backlogged };
            return self.start_read(read, responder);
        }
        self.execute(op, responder, is_backlogged)
    }

    /// Starts a read that has passed its barrier. Returns the future that finishes it, if there is one.
    pub(super) fn start_read(self: &Arc<Self>, read: LocalRead, responder: PendingResponse) -> Option<PendingWork> {
        if let Some(kind) = ExpiryWait::of(&read.op)
            && read.shards.iter().any(|shard| self.overdue_since(*shard).is_some())
        {
            return Some(Arc::clone(self).hold_and_read(kind, read, responder).boxed());
        }
        self.run_read(read, responder)
    }

    fn run_read(self: &Arc<Self>, read: LocalRead, responder: PendingResponse) -> Option<PendingWork> {
        let Some(db) = read.scope else { return self.execute(read.op, responder, read.is_backlogged) };
        self.list(db, read.op, responder);
        None
    }

    /// Start of the leadership of a shard that has not caught up.
    fn overdue_since(&self, shard: u16) -> Option<Instant> {
        match self.overdue.leadership(shard) {
            Some(leadership) => leadership.overdue_since(),
            None => self.barrier_if_needed()?.overdue_since(channel_group_id(shard)),
        }
    }

    async fn hold_and_read(self: Arc<Self>, kind: ExpiryWait, mut read: LocalRead, responder: PendingResponse) {
        let held_at = Instant::now();
        let mut waiting = ReadSet { metadata: Vec::new(), messages: std::mem::take(&mut read.shards) };
        let mut overdue_since = self.drop_caught_up(&mut waiting.messages);
        let mut backoff = OVERDUE_BACKOFF;
        loop {
            match next_step(kind, overdue_since, held_at, Instant::now()) {
                Step::Serve => break,
                Step::ServeLate => break self.metrics.retention.late_reads.at(kind as usize).inc(),
                Step::Refuse => return responder.refuse(&RequestRefusal::not_ready("overdue messages remain")),
                Step::Wait => sleep(backoff.next_delay()).await,
            }
            // Reads that are released together must not occupy the thread of the stream.
            read.is_backlogged = true;
            let hold = if kind == ExpiryWait::Event { OVERDUE_EVENT_HOLD } else { kind.limit() };
            if let Some(barrier) = self.barrier_if_needed()
                && barrier.pass(&waiting, hold.saturating_sub(held_at.elapsed())).await.is_err()
            {
                // Nothing new is known. The first barrier stays valid for the read itself.
                continue;
            }
            overdue_since = self.drop_caught_up(&mut waiting.messages);
        }
        if let Some(work) = self.run_read(read, responder) {
            work.await;
        }
    }

    /// Keeps the shards that have not caught up. Returns the start of their newest leadership.
    fn drop_caught_up(&self, shards: &mut Vec<u16>) -> Option<Instant> {
        let mut newest = None;
        shards.retain(|shard| {
            let since = self.overdue_since(*shard);
            newest = newest.max(since);
            since.is_some()
        });
        newest
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// All times are seconds after the same start.
    fn step(kind: ExpiryWait, leader_since_s: Option<u64>, held_at_s: u64, now_s: u64) -> Step {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        next_step(kind, leader_since_s.map(at), at(held_at_s), at(now_s))
    }

    #[test]
    fn read_waits_for_five_seconds_of_a_leadership() {
        assert_eq!(step(ExpiryWait::Read, None, 0, 0), Step::Serve);
        assert_eq!(step(ExpiryWait::Read, Some(0), 3, 4), Step::Wait);
        assert_eq!(step(ExpiryWait::Read, Some(0), 3, 5), Step::ServeLate);
        assert_eq!(step(ExpiryWait::Read, Some(0), 90, 90), Step::ServeLate, "a shard that cannot delete");
        assert_eq!(step(ExpiryWait::Read, Some(4), 0, 5), Step::ServeLate, "a second change of the leader");
    }

    #[test]
    fn event_is_refused_for_a_minute_of_a_leadership() {
        assert_eq!(step(ExpiryWait::Event, None, 0, 2), Step::Serve);
        assert_eq!(step(ExpiryWait::Event, Some(0), 30, 30), Step::Wait);
        assert_eq!(step(ExpiryWait::Event, Some(0), 58, 59), Step::Refuse);
        assert_eq!(step(ExpiryWait::Event, Some(0), 59, 60), Step::ServeLate);
    }
}
