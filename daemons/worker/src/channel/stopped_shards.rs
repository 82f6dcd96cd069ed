//! Finds the messages that need a shard without a quorum, or with a damaged journal. They are refused. If they waited,
//! their senders could not remove later items from their outboxes either, and would soon stop sending to all shards.
//!
//! Workers and readers of the journal open shard by shard, and the planner does not move a stopped shard.

use wk_types::Bucket;

use super::buckets::Buckets;
use super::conversation_setup::{Conversations, user_ids};
use super::permissions::{Permission, Permissions};
use super::state::Channel;

/// Whether the channel's own shard is unavailable, or its next message needs conversations or lists that are in the
/// stopped shard of a user.
pub(super) fn needs_stopped_shard(
    channel: &Channel,
    buckets: &Buckets,
    permissions: &Permissions,
    conversations: &Conversations,
) -> bool {
    if buckets.refuses_messages(channel.bucket) {
        return true;
    }
    if !buckets.has_stopped() || !user_ids(&channel.key).any(|uid| buckets.is_stopped(Bucket::for_key(uid))) {
        return false;
    }
    if conversations.is_enabled() && !channel.conversation_state.is_ready() {
        return true;
    }
    channel.incoming.front().is_some_and(|front| matches!(permissions.check(channel, front), Permission::Unknown(_)))
}
