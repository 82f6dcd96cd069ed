//! Deadline for hooks and backends while buckets move (`docs/internals/delivery.md` §8).
//!
//! All messages of a bucket must be settled before the bucket gets another owner. A message that waits for a hook or
//! for rows of the backend is not settled. So during a move, a backend has less time to respond than usual. After that
//! time, the message continues as if there were no response.
//!
//! An automatic move has no such deadline: nobody has asked for it, so no message may skip its check because of it.

use wk_link::routes::BucketSet;
use wk_rpc::Table;
use wk_types::{Bucket, Daemon, Pool};

use super::registry::{ChannelIndex, ChannelRegistry};
use super::state::Channel;
use crate::limits::{MOVE_HOOK_TIMEOUT_MIN_MS, MOVE_HOOK_TIMEOUT_MS};
use crate::types::Now;

/// Move of buckets in progress.
#[derive(Debug)]
struct BucketMove {
    channel_buckets: BucketSet,
    user_buckets: BucketSet,
    /// End of the time that the move waits for responses. Unit: monotonic ms.
    deadline_ms: u64,
}

impl BucketMove {
    /// True when the move waits for messages of this channel: the channel itself moves, or the sender of one of its
    /// messages does. All queued messages count, because the sender's message cannot finish before those in front of
    /// it.
    fn is_waiting_for(&self, channel: &Channel) -> bool {
        if self.channel_buckets.contains(channel.bucket) {
            return true;
        }
        if self.user_buckets.is_empty() {
            return false;
        }
        let from_clients = channel.incoming.iter().filter(|incoming| !incoming.conn.is_none());
        from_clients
            .filter_map(|incoming| incoming.decode_message())
            .any(|message| self.user_buckets.contains(Bucket::for_key(message.from_uid)))
    }
}

#[derive(Debug, Default)]
pub(super) struct MoveDeadline {
    /// Channels or users that are moving between workers.
    bucket_move: Option<BucketMove>,
}

impl MoveDeadline {
    /// Records the move that a node table shows, or its end.
    pub(super) fn on_table(&mut self, table: &Table, now: Now) {
        let channel_buckets = buckets_with_deadline(table, Daemon::Worker(Pool::Channel));
        let user_buckets = buckets_with_deadline(table, Daemon::Worker(Pool::User));
        // All steps of a move share one deadline.
        let deadline_ms = self
            .bucket_move
            .as_ref()
            .map_or(now.mono_ms.saturating_add(MOVE_HOOK_TIMEOUT_MS), |bucket_move| bucket_move.deadline_ms);
        self.bucket_move = if channel_buckets.is_empty() && user_buckets.is_empty() {
            None
        } else {
            Some(BucketMove { channel_buckets, user_buckets, deadline_ms })
        };
    }

    /// True when a move waits for the response to a request about this channel, and the time for this response has run
    /// out.
    pub(super) fn is_overdue(
        &self,
        channels: &ChannelRegistry,
        channel_index: ChannelIndex,
        sent_ms: u64,
        now: Now,
    ) -> bool {
        let Some(bucket_move) = &self.bucket_move else { return false };
        bucket_move.deadline_ms <= now.mono_ms
            && sent_ms.saturating_add(MOVE_HOOK_TIMEOUT_MIN_MS) <= now.mono_ms
            && channels.get_if_loaded(channel_index).is_some_and(|channel| bucket_move.is_waiting_for(channel))
    }
}

fn buckets_with_deadline(table: &Table, pool: Daemon) -> BucketSet {
    BucketSet::from_fn(|bucket| table.is_bucket_moving(pool, bucket) && !table.is_move_automatic(pool, bucket))
}
