//! Cache of the members who have deleted a chat, so that a notice of reactions needs no read for each member.
//!
//! The rows of a channel are read once. Later deletions are recorded as this process proposes them. That is complete on
//! the serving node, because other nodes forward these requests. Only an import bypasses it, so entries expire.
//! A sequence never decreases here: after a member has left and returned, it may be too high.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use wk_proto::cluster::v1 as pb;
use wk_rpc::Op;
use wk_types::ChannelKey;

use super::queries::to_channel_key;
use crate::limits::{DELETED_CHATS_SIZE_MAX, DELETED_CHATS_TTL};

/// A user has deleted a chat up to a sequence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ChatDeletion {
    pub(crate) channel: ChannelKey,
    pub(crate) uid: String,
    pub(crate) seq: u32,
}

/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct DeletedChats(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    channels: HashMap<ChannelKey, Entry>,
    /// Number of channels and users.
    size: usize,
}

#[derive(Debug, Default)]
struct Entry {
    /// `None`: not all members were read yet.
    loaded_at: Option<Instant>,
    seq_by_uid: HashMap<String, u32>,
}

impl ChatDeletion {
    /// Deletions that a request to the cluster makes.
    pub(super) fn from_op(op: &Op) -> Vec<Self> {
        let mut deletions = Vec::new();
        let Op::Propose(request) = op else { return deletions };
        for command in &request.commands {
            if let Some(pb::command::Change::Conversation(change)) = &command.change
                && let Some(channel) = &change.channel
                && let Some(seq) = change.deleted
            {
                deletions.push(Self { channel: to_channel_key(channel), uid: change.uid.clone(), seq });
            }
        }
        deletions
    }
}

impl DeletedChats {
    /// Records deletions in the channels that are cached or being loaded. A full cache is emptied.
    pub(crate) fn record(&self, deletions: &[ChatDeletion]) {
        if deletions.is_empty() {
            return;
        }
        let state = &mut *self.0.lock();
        for ChatDeletion { channel, uid, seq } in deletions {
            let Some(entry) = state.channels.get_mut(channel) else { continue };
            state.size += usize::from(!entry.seq_by_uid.contains_key(uid));
            let known_seq = entry.seq_by_uid.entry(uid.clone()).or_default();
            *known_seq = (*known_seq).max(*seq);
        }
        if state.size > DELETED_CHATS_SIZE_MAX {
            *state = State::default();
        }
    }

    /// Call it before the rows of a channel are read, so that no concurrent deletion is missed.
    pub(crate) fn begin_load(&self, channel: &ChannelKey) {
        let state = &mut *self.0.lock();
        if state.size >= DELETED_CHATS_SIZE_MAX {
            *state = State::default();
        }
        match state.channels.insert(channel.clone(), Entry::default()) {
            Some(old) => state.size -= old.seq_by_uid.len(),
            None => state.size += 1,
        }
    }

    /// Call it when the rows of all members are recorded.
    pub(crate) fn finish_load(&self, channel: &ChannelKey) {
        if let Some(entry) = self.0.lock().channels.get_mut(channel) {
            entry.loaded_at = Some(Instant::now());
        }
    }

    /// Users who may have deleted this message. `None`: the channel is not cached.
    pub(crate) fn users_without(&self, channel: &ChannelKey, message_seq: u64) -> Option<Vec<String>> {
        let state = self.0.lock();
        let entry = state.channels.get(channel)?;
        if entry.loaded_at?.elapsed() >= DELETED_CHATS_TTL {
            return None;
        }
        let users = entry.seq_by_uid.iter().filter(|(_, seq)| u64::from(**seq) >= message_seq);
        Some(users.map(|(uid, _)| uid.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::direct_node::fixtures::group;

    #[tokio::test(start_paused = true)]
    async fn deletion_during_a_load_is_kept_until_the_entry_expires() {
        let cache = DeletedChats::default();
        let team = group("team");
        let deletion = |seq| [ChatDeletion { channel: team.clone(), uid: "ben".to_owned(), seq }];
        cache.begin_load(&team);
        cache.record(&deletion(9));
        cache.record(&deletion(4));
        assert_eq!(cache.users_without(&team, 9), None);
        cache.finish_load(&team);
        assert_eq!(cache.users_without(&team, 9), Some(vec!["ben".to_owned()]));
        assert_eq!(cache.users_without(&team, 10), Some(Vec::new()));
        tokio::time::advance(DELETED_CHATS_TTL).await;
        assert_eq!(cache.users_without(&team, 10), None);
    }
}
