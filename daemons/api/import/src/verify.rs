//! Last phase of a run: compares the imported data with the old server, and opens all channels for writing.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use futures_util::future::try_join;
use wk_business::conversations::{ReadPermits, sync};
use wk_business::dto::{Conversation, ConversationSync};
use wk_business::node::Node;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::List;
use wk_types::channel::{person_channel_id, strip_cmd_suffix};
use wk_types::{ChannelType, SYSTEM_UID};

use super::metadata_log::SourceChannelKey;
use super::progress::Category;
use super::responses::{Channel, Device, SyncedConversation, User};
use super::run::{ImportError, ImportRun, try_for_each};
use super::source::ListPosition;
use super::users::{device_key, is_valid_id};
use crate::limits::IMPORT_VERIFY_SAMPLE_SIZE;

/// The read position or the number of unread messages of a user differs from the old server.
const UNREAD_MISMATCH: &str = "unread messages differ";
/// The messages that the old server returns end before the newest sequence of the channel.
pub(super) const MESSAGES_MISSING: &str = "messages that the old server lists but does not return";
const MEMBERS_MISSING: &str = "members are missing";
const TOKENS_MISSING: &str = "tokens are missing";
/// Reasons for skipped data that count as errors. A run that reports one of them ends with the exit code `Incomplete`.
pub(super) const MISMATCH_REASONS: [&str; 4] = [UNREAD_MISMATCH, MESSAGES_MISSING, MEMBERS_MISSING, TOKENS_MISSING];

/// This node's member counts are exact only up to this number.
const EXACT_COUNT_MAX: u64 = 1_000;

/// Reads conversations of this node in the way that clients do.
#[derive(Clone)]
pub struct ConversationReader {
    pub node: Arc<dyn Node>,
    pub permits: ReadPermits,
    /// `conversation.userMaxCount`.
    pub conversations_max: usize,
}

impl std::fmt::Debug for ConversationReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConversationReader").finish_non_exhaustive()
    }
}

/// State of a user's conversation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ReadState {
    read_seq: u64,
    unread: u64,
    /// Sequence of the newest message.
    last_seq: u64,
}

type ReadStates = BTreeMap<SourceChannelKey, ReadState>;

impl ImportRun {
    /// Opens all channels for writing, or closes all of them if `keep_closed` is set. The first run compares all data
    /// before that. Finally checks the unread counts of a sample of users.
    pub(super) async fn verify_and_finish(&self) -> Result<(), ImportError> {
        // After the first run, users may have moved to this server and changed data here.
        let is_first_run = !self.checkpoint.lock().has_completed_run;
        if is_first_run {
            self.compare_all().await?;
        }
        self.target.invalidate_caches().await?;
        if self.keep_closed {
            self.close_all_channels().await?;
        } else {
            self.target.open_all_channels().await?;
        }
        let users = self
            .source
            .next_page::<User>(&["cluster", "users"], &mut ListPosition::default())
            .await?
            .unwrap_or_default();
        let stride = (users.len() / IMPORT_VERIFY_SAMPLE_SIZE).max(1);
        let uids = users.into_iter().map(|user| user.uid).filter(|uid| is_valid_id(uid) && uid != SYSTEM_UID);
        try_for_each(uids.step_by(stride).take(IMPORT_VERIFY_SAMPLE_SIZE).collect(), self.concurrency, |uid| {
            self.verify_unread(uid, is_first_run)
        })
        .await
    }

    /// Reads all lists once more. Imports data that was added in the meantime, and reports data that is still missing.
    async fn compare_all(&self) -> Result<(), ImportError> {
        let mut position = ListPosition::default();
        while let Some(mut users) = self.source.next_page::<User>(&["cluster", "users"], &mut position).await? {
            users.retain(|user| is_valid_id(&user.uid));
            let created = self.create_user_rows(&users).await?;
            self.import_user_data(&created).await?;
            self.progress.add_done(users.len());
        }
        let mut position = ListPosition::default();
        while let Some(mut devices) = self.source.next_page::<Device>(&["cluster", "devices"], &mut position).await? {
            self.write_devices(&devices).await?;
            devices.retain(|device| is_valid_id(&device.uid) && device_key(device).is_some());
            let rows = self.target.read_rows(devices.iter().filter_map(device_key).collect()).await?;
            let missing = devices.iter().zip(rows).filter(|(_, row)| row.is_none());
            missing.for_each(|(device, _)| self.progress.record_skipped(TOKENS_MISSING, &device.uid));
            self.progress.add_done(devices.len());
        }
        let nodes = self.checkpoint.lock().nodes.clone();
        for node in nodes {
            self.import_messages(node, ListPosition::default()).await?;
        }
        let mut position = ListPosition::default();
        while let Some(channels) = self.source.next_page::<Channel>(&["cluster", "channels"], &mut position).await? {
            self.progress.add_done(channels.len());
            let channels =
                channels.into_iter().filter(|channel| ChannelType(channel.channel_type) != ChannelType::PERSON);
            let (channels, remote): (Vec<_>, Vec<_>) =
                channels.filter_map(|channel| with_member_count(&channel)).unzip();
            let local = self.target.member_counts(channels.clone()).await?;
            let is_mismatch = |(remote, local): (u64, u64)| remote.min(EXACT_COUNT_MAX) != local.min(EXACT_COUNT_MAX);
            let mismatched =
                channels.into_iter().zip(remote.into_iter().zip(local)).filter(|(_, counts)| is_mismatch(*counts));
            try_for_each(mismatched.map(|(channel, _)| channel).collect(), self.concurrency, |channel| {
                self.verify_members(channel)
            })
            .await?;
        }
        Ok(())
    }

    /// Imports the members of a channel once more, and reports the channel if some are still missing.
    async fn verify_members(&self, channel: pb::ChannelRef) -> Result<(), ImportError> {
        let Some(remote) = self.fetch_list(&channel, "subscribers").await? else { return Ok(()) };
        self.import_user_data(&remote).await?;
        self.write_list(Category::Members, List::Subscribers, &channel, Some(remote.clone())).await?;
        let local = self
            .target
            .read_members(&pb::ListKey { list: List::Subscribers.into(), channel: Some(channel.clone()) })
            .await?;
        if remote.iter().any(|uid| is_valid_id(uid) && !local.contains(uid)) {
            self.progress.record_skipped(MEMBERS_MISSING, &channel.id);
        }
        Ok(())
    }

    /// Compares the unread messages of a user, as clients show them.
    async fn verify_unread(&self, uid: String, is_first_run: bool) -> Result<(), ImportError> {
        let mut mismatch = None;
        // The old server is still in use, so only a difference that is found twice counts.
        for _ in 0..2 {
            self.write_conversations(&uid, &self.fetch_conversations(&uid).await?).await?;
            let (remote, local) = match try_join(self.source_read_states(&uid), self.target_read_states(&uid)).await? {
                (Some(remote), Some(local)) => (remote, local),
                _ => return Ok(()),
            };
            mismatch = find_read_mismatch(&remote, &local, is_first_run).cloned();
            if mismatch.is_none() && is_first_run {
                mismatch = self.find_missing_conversation(&uid, &remote, &local).await?;
            }
            if mismatch.is_none() {
                break;
            }
        }
        if let Some((channel, channel_type)) = mismatch {
            self.progress.record_skipped(UNREAD_MISMATCH, &format!("{uid} in {channel} (type {channel_type})"));
        }
        self.progress.add_done(1);
        Ok(())
    }

    async fn source_read_states(&self, uid: &str) -> Result<Option<ReadStates>, ImportError> {
        Ok(self.sync_conversations(uid).await?.map(|rows| rows.into_iter().map(source_read_state).collect()))
    }

    /// `None`: this node cannot answer now.
    async fn target_read_states(&self, uid: &str) -> Result<Option<ReadStates>, ImportError> {
        let request = ConversationSync { uid: uid.to_owned(), msg_count: 1, ..ConversationSync::default() };
        let rows = sync(
            &*self.conversation_reader.node,
            &self.conversation_reader.permits,
            self.conversation_reader.conversations_max,
            request,
        )
        .await
        .ok();
        Ok(rows.map(|rows| rows.into_iter().map(target_read_state).collect()))
    }

    /// Finds a conversation that the user does not have here, although its messages are imported.
    async fn find_missing_conversation(
        &self,
        uid: &str,
        remote: &ReadStates,
        local: &ReadStates,
    ) -> Result<Option<SourceChannelKey>, ImportError> {
        if remote.keys().all(|key| local.contains_key(key)) {
            return Ok(None);
        }
        // A conversation that the user has deleted is not missing.
        let rows = self.target.read_conversations(uid).await?;
        let stored: HashSet<_> =
            rows.iter().filter_map(|row| row.channel.as_ref()).map(|channel| (&*channel.id, channel.r#type)).collect();
        let missing: Vec<(&SourceChannelKey, &ReadState)> =
            remote.iter().filter(|(key, _)| !local.contains_key(*key)).collect();
        let channels: Vec<pb::ChannelRef> = missing.iter().map(|(key, _)| conversation_channel(uid, key)).collect();
        let heads = self.target.channel_heads(channels.clone()).await?;
        let mismatch = missing.into_iter().zip(channels.iter().zip(heads)).find(|((_, state), (channel, head))| {
            head.seq == state.last_seq && !stored.contains(&(&*channel.id, channel.r#type))
        });
        Ok(mismatch.map(|((key, _), _)| key.clone()))
    }
}

fn with_member_count(channel: &Channel) -> Option<(pb::ChannelRef, u64)> {
    let count = channel.subscriber_count?;
    let id = strip_cmd_suffix(&channel.channel_id);
    if !is_valid_id(id) {
        return None;
    }
    Some((pb::ChannelRef { id: id.to_owned(), r#type: channel.channel_type.into() }, count))
}

fn source_read_state(row: SyncedConversation) -> (SourceChannelKey, ReadState) {
    let state = ReadState { read_seq: row.readed_to_msg_seq, unread: row.unread, last_seq: row.last_msg_seq };
    ((row.channel_id, row.channel_type), state)
}

fn target_read_state(row: Conversation) -> (SourceChannelKey, ReadState) {
    let state = ReadState {
        read_seq: row.readed_to_msg_seq.into(),
        unread: row.unread.into(),
        last_seq: row.last_msg_seq.into(),
    };
    ((row.channel_id, row.channel_type), state)
}

fn conversation_channel(uid: &str, (id, channel_type): &SourceChannelKey) -> pb::ChannelRef {
    let id = if ChannelType(*channel_type) == ChannelType::PERSON { person_channel_id(uid, id) } else { id.clone() };
    pb::ChannelRef { id, r#type: (*channel_type).into() }
}

/// Finds a channel in which the read messages of a user differ from the old server. Skips channels whose newest message
/// differs between the servers.
///
/// A lower read position on this server is always a difference. During the first import (`is_first_run`), so is a
/// higher read position or a higher unread count. A lower unread count is allowed, because deleted and skipped messages
/// are not counted.
fn find_read_mismatch<'a>(
    remote: &'a ReadStates,
    local: &ReadStates,
    is_first_run: bool,
) -> Option<&'a SourceChannelKey> {
    for (key, remote) in remote {
        let Some(local) = local.get(key) else { continue };
        let disagrees = local.read_seq < remote.read_seq
            || is_first_run && (local.read_seq > remote.read_seq || local.unread > remote.unread);
        if local.last_seq == remote.last_seq && disagrees {
            return Some(key);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn higher_read_position_is_a_mismatch_only_in_first_run() {
        let states = |read_seq, unread, last_seq| {
            ReadStates::from([(("g".to_owned(), 2), ReadState { read_seq, unread, last_seq })])
        };
        let differs = |local: &ReadStates, is_first_run| {
            super::find_read_mismatch(&states(5, 4, 9), local, is_first_run).is_some()
        };
        assert!(differs(&states(4, 5, 9), false));
        assert!(differs(&states(6, 3, 9), true));
        assert!(differs(&states(5, 5, 9), true));
        assert!(!differs(&states(5, 4, 9), true));
        assert!(!differs(&states(6, 3, 9), false));
        assert!(!differs(&states(4, 6, 10), true));
        assert!(!differs(&ReadStates::new(), true));
        assert!(!differs(&states(5, 2, 9), true), "the user has deleted some");
    }
}
