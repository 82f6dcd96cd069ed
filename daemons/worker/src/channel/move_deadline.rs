//! Deadline for hooks and backends while buckets move (`docs/links-and-moves.md` §8).
//!
//! All messages of a bucket must be settled before the bucket gets another owner. A message that waits for a hook or for rows of the backend is
//! not settled. So during a move, a backend has less time to answer than usual. After that time, the message continues as if there were no
//! answer.

use wk_link::routes::BucketSet;
use wk_rpc::Table;
use wk_types::{Bucket, Daemon, Pool};

use super::cache::Chan;
use super::handle::Channels;
use crate::limits::{MOVE_ANSWER_MS, MOVE_WAITS_MS};
use crate::origin::Now;

/// Move of buckets in progress.
#[derive(Debug)]
pub(super) struct Moving {
    channels: BucketSet,
    users: BucketSet,
    /// End of the time that the move waits for answers. Unit: monotonic ms.
    until_ms: u64,
}

impl Moving {
    /// True when the move waits for messages of this channel: the channel itself moves, or the sender of one of its messages does. All queued
    /// messages count, because the sender's message cannot finish before those in front of it.
    fn waits_for(&self, chan: &Chan) -> bool {
        let moves = |uid: &str| self.users.has(Bucket::of(uid));
        let of_clients = || chan.incoming.iter().filter(|incoming| !incoming.conn.is_none()).filter_map(|incoming| incoming.message());
        self.channels.has(chan.bucket) || !self.users.is_empty() && of_clients().any(|message| moves(message.from_uid))
    }
}

impl Channels {
    /// Notes the move that a node table shows, or its end.
    pub fn note_move(&mut self, table: &Table, now: Now) {
        let of = |pool| BucketSet::of(|bucket| table.moves(Daemon::Worker(pool), bucket));
        let (channels, users) = (of(Pool::Channel), of(Pool::User));
        // All steps of a move share one deadline.
        let until_ms = self.moving.as_ref().map_or(now.mono_ms.saturating_add(MOVE_WAITS_MS), |moving| moving.until_ms);
        self.moving = (!channels.is_empty() || !users.is_empty()).then_some(Moving { channels, users, until_ms });
    }

    /// True when a move waits for the answer to a question about this channel, and the time for this answer has run out.
    pub(super) fn is_in_the_way(&self, chan: usize, asked_ms: u64, now: Now) -> bool {
        let over = |moving: &&Moving| moving.until_ms <= now.mono_ms && asked_ms.saturating_add(MOVE_ANSWER_MS) <= now.mono_ms;
        let moving = self.moving.as_ref().filter(over);
        moving.zip(self.chans.get(chan)).is_some_and(|(moving, chan)| moving.waits_for(chan))
    }
}
