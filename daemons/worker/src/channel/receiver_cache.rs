//! The cached receivers of one channel, and the changes of its members.
//!
//! A message belongs to those who were members when it was stored. So each change has a position among the messages,
//! and takes effect when the distribution reaches it. A worker that reads the members during a backlog also gets the
//! changes since the oldest undelivered message, and undoes them until then.

use std::collections::VecDeque;
use std::sync::Arc;

use wk_proto::cluster::v1 as pb;
use wk_types::channel::{Recipients, recipients};
use wk_types::{ChannelKey, ChannelType};

use super::outgoing::OutgoingQueue;
use super::receiver_tag::{MemberDelta, PushOwners, ReceiverTag};
use crate::changes::members::MemberChange;
use crate::conversations::cluster::MemberHistory;
use crate::limits::RECEIVERS_PER_DELIVER;
use crate::types::Now;

/// A user who has joined or left.
#[derive(Debug, Clone)]
struct MemberUpdate {
    /// The update applies to the messages after this sequence.
    after_seq: u32,
    uid: Box<str>,
    is_member: bool,
}

#[derive(Debug, Default)]
enum TagState {
    #[default]
    Unknown,
    /// The members are being read. Holds the epoch of the permission cache at which the read began.
    Loading(u32),
    Ready(Arc<ReceiverTag>),
}

/// Times are monotonic ms.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct TagUsage {
    pub built_ms: u64,
    pub used_ms: u64,
    /// Number of messages distributed with the tag.
    pub uses: u64,
}

#[derive(Debug, Default)]
pub(super) struct ReceiverCache {
    state: TagState,
    /// Changes of members that the tag lacks, sorted by position. The first message after a change applies it to the
    /// tag. So a change is cheap, however large the channel and its backlog are.
    updates: VecDeque<MemberUpdate>,
    usage: TagUsage,
}

impl ReceiverCache {
    /// The tag, without the changes that no message has reached yet.
    pub(super) fn tag(&self) -> Option<&Arc<ReceiverTag>> {
        match &self.state {
            TagState::Ready(tag) => Some(tag),
            TagState::Unknown | TagState::Loading(_) => None,
        }
    }

    /// The tag with all changes of members. The push workers of the changed members are not valid.
    pub(super) fn latest_tag(&self) -> Option<Arc<ReceiverTag>> {
        let tag = self.tag()?;
        if self.updates.is_empty() {
            return Some(Arc::clone(tag));
        }
        let delta = self.updates.iter().map(|update| (update.uid.clone(), update.is_member)).collect();
        Some(Arc::new(tag.with_delta(&delta, &PushOwners::default())))
    }

    pub(super) fn usage(&self) -> TagUsage {
        self.usage
    }

    /// Number of uids in memory.
    pub(super) fn uid_count(&self) -> usize {
        self.updates.len() + self.tag().map_or(0, |tag| tag.uid_count)
    }

    pub(super) fn is_loading(&self) -> bool {
        matches!(self.state, TagState::Loading(_))
    }

    /// True if the cache waits for the read of the members that began at `epoch`.
    pub(super) fn is_waiting_for(&self, epoch: u32) -> bool {
        matches!(self.state, TagState::Loading(load_epoch) if load_epoch == epoch)
    }

    /// Drops the receivers. The next message reads the members again.
    pub(super) fn invalidate(&mut self) {
        self.state = TagState::Unknown;
        self.updates = VecDeque::new();
    }

    /// Drops a tag that was unused for `ttl_ms`.
    pub(super) fn expire(&mut self, ttl_ms: u64, now: Now) {
        if self.tag().is_some() && now.mono_ms >= self.usage.used_ms.saturating_add(ttl_ms) {
            self.invalidate();
        }
    }

    /// Records a change of the members for later messages, or drops the receivers if they must be read again.
    pub(super) fn on_member_change(&mut self, key: &ChannelKey, change: &MemberChange) {
        let change = match change {
            MemberChange::Unchanged => return,
            MemberChange::Known(change) => change,
            MemberChange::Unknown => return self.invalidate(),
        };
        let has_member_list = matches!(recipients(key.kind, &key.id), Recipients::Members(_));
        if has_member_list && !matches!(self.state, TagState::Unknown) {
            self.updates.extend(to_updates(change, key.is_cmd()));
        }
        // When there are more changes than receivers, a new read of the members is cheaper.
        if self.tag().is_some_and(|tag| self.updates.len() > tag.uid_count + RECEIVERS_PER_DELIVER) {
            self.invalidate();
        }
    }

    pub(super) fn begin_load(&mut self, epoch: u32) {
        self.state = TagState::Loading(epoch);
        self.updates.clear();
    }

    /// Builds the tag from the members that were read.
    pub(super) fn on_loaded(&mut self, key: &ChannelKey, history: &MemberHistory, owners: &PushOwners, now: Now) {
        let members = &history.members;
        let extra_uid = match recipients(key.kind, &key.id) {
            Recipients::Members(extra_uid) => extra_uid.filter(|uid| !members.iter().any(|member| member == uid)),
            Recipients::Fixed(_) => None,
        };
        let mut tag = ReceiverTag::build(members.iter().map(String::as_str).chain(extra_uid), owners);
        if key.kind == ChannelType::DATA {
            tag = tag.with_all_workers(owners);
        }
        self.state = TagState::Ready(Arc::new(tag));
        self.usage = TagUsage { built_ms: now.mono_ms, used_ms: now.mono_ms, uses: 0 };
        self.rewind(&history.changes, key.is_cmd());
    }

    /// Sets the receivers that the channel id names, and counts their first use.
    pub(super) fn set_fixed(&mut self, tag: Arc<ReceiverTag>, now: Now) {
        self.state = TagState::Ready(tag);
        self.usage = TagUsage { built_ms: now.mono_ms, used_ms: now.mono_ms, uses: 1 };
    }

    /// Returns the members at the first message of `queue`, if they are known, and counts the use.
    pub(super) fn use_tag(
        &mut self,
        channel_type: ChannelType,
        queue: &OutgoingQueue,
        owners: &PushOwners,
        now: Now,
    ) -> Option<Arc<ReceiverTag>> {
        let mut tag = Arc::clone(self.tag().filter(|tag| tag.owners_version == owners.version)?);
        if let Some(delta) = self.take_due_updates(queue) {
            let updated = tag.with_delta(&delta, owners);
            tag = Arc::new(if channel_type == ChannelType::DATA { updated.with_all_workers(owners) } else { updated });
            self.state = TagState::Ready(Arc::clone(&tag));
        }
        self.usage.used_ms = now.mono_ms;
        self.usage.uses += 1;
        Some(tag)
    }

    /// Undoes changes that the members which were just read include, until the distribution reaches them.
    fn rewind(&mut self, changes: &[pb::MemberChange], is_command_log: bool) {
        let stored: Vec<_> = changes.iter().flat_map(|change| to_updates(change, is_command_log)).collect();
        let mut updates: Vec<_> = stored.iter().rev().map(undo).collect();
        updates.extend(stored);
        // Changes during the read may be in both lists. Applying them twice, in order, does no harm.
        updates.extend(self.updates.drain(..));
        updates.sort_by_key(|update| update.after_seq);
        self.updates = updates.into();
    }

    /// Takes the changes from before the next stored message, or all if none waits. `None`: there are none.
    fn take_due_updates(&mut self, queue: &OutgoingQueue) -> Option<MemberDelta> {
        if self.updates.is_empty() {
            return None;
        }
        let next_seq = queue.next_stored_seq().unwrap_or(u32::MAX);
        let count = self.updates.partition_point(|update| update.after_seq < next_seq);
        if count == 0 {
            return None;
        }
        Some(self.updates.drain(..count).map(|update| (update.uid, update.is_member)).collect())
    }
}

fn to_updates(change: &pb::MemberChange, is_command_log: bool) -> impl Iterator<Item = MemberUpdate> {
    let after_seq = if is_command_log { change.last_command_seq } else { change.last_seq };
    let joined = change.joined.iter().map(|uid| (uid, true));
    let left = change.left.iter().map(|uid| (uid, false));
    joined.chain(left).map(move |(uid, is_member)| MemberUpdate { after_seq, uid: uid.as_str().into(), is_member })
}

/// The opposite update, which applies to all messages.
fn undo(update: &MemberUpdate) -> MemberUpdate {
    MemberUpdate { after_seq: 0, is_member: !update.is_member, ..update.clone() }
}
