//! Handles changes of a channel's rows and lists: drops the cached data for permission checks, and updates the
//! receivers.
//!
//! A message belongs to those who were members when it was stored. So each change has a position among the messages,
//! and takes effect when the distribution reaches it. A worker that reads the members during a backlog also gets the
//! changes since the oldest undelivered message, and undoes them until then.

use wk_proto::cluster::v1 as pb;
use wk_types::ChannelType;
use wk_types::channel::{CMD_SUFFIX, Recipients, recipients};

use super::handler::ChannelWorker;
use super::state::{Channel, MemberDelta, MemberUpdate, ReceiverTagState};
use crate::changes::members::MemberChange;
use crate::conversations::cluster::seq_to_u32;
use crate::limits::RECEIVERS_PER_DELIVER;

impl ChannelWorker {
    /// Handles a change of a channel's rows or lists in the cluster. Drops the cached permission data of the channel
    /// and of its command channel, and updates their receivers.
    pub fn invalidate(&mut self, id: &str, channel_type: ChannelType, change: &MemberChange) {
        let command_channel_id = format!("{id}{CMD_SUFFIX}");
        for id in [id, &command_channel_id] {
            if let Some(channel) =
                self.channels.find(id, channel_type).and_then(|index| self.channels.mark_dirty(index))
            {
                channel.invalidate_permissions();
                if !channel.record_member_change(change) {
                    channel.invalidate_receivers();
                }
            }
        }
    }

    /// Drops everything that is cached, because rows and lists of any channel or user may have changed.
    pub fn invalidate_all(&mut self) {
        self.row_versions.bump_all();
        for (_, channel) in self.channels.iter_mut() {
            channel.invalidate();
        }
        self.channels.mark_dirty_where(|_| true);
    }
}

impl Channel {
    /// Records a change of the members for later messages. Returns false if the members must be read again.
    fn record_member_change(&mut self, change: &MemberChange) -> bool {
        let change = match change {
            MemberChange::Unchanged => return true,
            MemberChange::Known(change) => change,
            MemberChange::Unknown => return false,
        };
        let has_member_list = matches!(recipients(self.key.kind, &self.key.id), Recipients::Members(_));
        if has_member_list && !matches!(self.receiver_tag, ReceiverTagState::Unknown) {
            self.member_updates.extend(to_updates(change, self.key.is_cmd()));
        }
        // When there are more changes than receivers, a new read of the members is cheaper.
        !matches!(&self.receiver_tag,
            ReceiverTagState::Ready(tag) if self.member_updates.len() > tag.uid_count + RECEIVERS_PER_DELIVER)
    }

    /// Undoes changes that the members which were just read include, until the distribution reaches them.
    pub(super) fn rewind_members(&mut self, changes: &[pb::MemberChange]) {
        let stored: Vec<_> = changes.iter().flat_map(|change| to_updates(change, self.key.is_cmd())).collect();
        let mut updates: Vec<_> = stored.iter().rev().map(undo).collect();
        updates.extend(stored);
        // Changes during the read may be in both lists. Applying them twice, in order, does no harm.
        updates.extend(self.member_updates.drain(..));
        updates.sort_by_key(|update| update.after_seq);
        self.member_updates = updates.into();
    }

    /// Takes the changes from before the next stored message, or all if none waits. `None`: there are none.
    pub(super) fn take_due_member_updates(&mut self) -> Option<MemberDelta> {
        self.member_updates.front()?;
        let next_seq = self.next_stored_seq().unwrap_or(u32::MAX);
        let count = self.member_updates.partition_point(|update| update.after_seq < next_seq);
        if count == 0 {
            return None;
        }
        Some(self.member_updates.drain(..count).map(|update| (update.uid, update.is_member)).collect())
    }

    /// Sequence of the oldest stored message that waits for its distribution.
    pub(super) fn next_stored_seq(&self) -> Option<u32> {
        self.outgoing.iter().find(|outgoing| outgoing.journal_index > 0).map(|outgoing| seq_to_u32(outgoing.seq))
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
