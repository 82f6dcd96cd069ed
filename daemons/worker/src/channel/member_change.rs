//! Handles changes of a channel's rows and lists: drops the cached data for permission checks, and updates the
//! receivers.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::List;
use wk_proto::cluster::v1::command::Change;
use wk_types::ChannelType;
use wk_types::channel::{CMD_SUFFIX, Recipients, recipients};

use super::handler::ChannelWorker;
use super::state::{Channel, ReceiverTagState};
use crate::limits::RECEIVERS_PER_DELIVER;

/// Effect of a change on the members of a channel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// No member joined or left.
    Unchanged,
    /// These users joined. Some may have been members before.
    Joined(Vec<String>),
    /// These users left, if they were members.
    Left(Vec<String>),
    /// Unknown, so the list must be read again.
    Unknown,
}

impl MemberChange {
    /// Effect of these commands on the members.
    #[must_use]
    pub fn from_commands(commands: &[pb::Command]) -> Self {
        let is_member_list = |list: Option<&pb::ListKey>| list.is_some_and(|list| list.list() == List::Subscribers);
        let to_change = |command: &pb::Command| match command.change.as_ref()? {
            Change::Add(change) if is_member_list(change.list.as_ref()) => Some(Self::Joined(change.members.clone())),
            Change::Remove(change) if is_member_list(change.list.as_ref()) => Some(Self::Left(change.members.clone())),
            Change::Clear(list) if is_member_list(Some(list)) => Some(Self::Unknown),
            _ => None,
        };
        let mut changes = commands.iter().filter_map(to_change);
        match (changes.next(), changes.next()) {
            (None, _) => Self::Unchanged,
            (Some(change), None) => change,
            _ => Self::Unknown,
        }
    }
}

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
                if !record_member_change(channel, change) {
                    channel.invalidate_receivers();
                }
            }
        }
    }

    /// Drops everything that is cached, because rows and lists of any channel or user may have changed.
    pub fn invalidate_all(&mut self) {
        self.row_versions.bump_all();
        self.channels.iter_mut().for_each(|(_, channel)| channel.invalidate());
        self.channels.mark_dirty_where(|_| true);
    }
}

/// Records a change of the members for the next message. Returns false if the members must be read again.
fn record_member_change(channel: &mut Channel, change: &MemberChange) -> bool {
    let (uids, joined) = match change {
        MemberChange::Unchanged => return true,
        MemberChange::Joined(uids) => (uids, true),
        MemberChange::Left(uids) => (uids, false),
        MemberChange::Unknown => return false,
    };
    let Recipients::Members(participant) = recipients(channel.key.kind, &channel.key.id) else { return true };
    if matches!(channel.receiver_tag, ReceiverTagState::Unknown) {
        return true;
    }
    // A user whose uid is part of the channel id receives messages without being a member.
    let changed = uids.iter().map(String::as_str).filter(|uid| Some(*uid) != participant);
    channel.member_delta.extend(changed.map(|uid| (uid.into(), joined)));
    // When there are more changes than receivers, a new read of the members is cheaper.
    !matches!(&channel.receiver_tag,
        ReceiverTagState::Ready(tag) if channel.member_delta.len() > tag.uid_count + RECEIVERS_PER_DELIVER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_single_member_change_is_applied_incrementally() {
        let change = |list: List, uid: &str| pb::ListChange {
            list: Some(pb::ListKey { list: list.into(), channel: None }),
            members: vec![uid.to_owned()],
        };
        let clear = Change::Clear(pb::ListKey { list: List::Subscribers.into(), channel: None });
        let classify = |changes: &[Change]| {
            MemberChange::from_commands(
                &changes
                    .iter()
                    .map(|change| pb::Command { change: Some(change.clone()), ..Default::default() })
                    .collect::<Vec<_>>(),
            )
        };
        let (joined, left) =
            (Change::Add(change(List::Subscribers, "a")), Change::Remove(change(List::Subscribers, "b")));
        let row = Change::Put(pb::PutRow::default());
        assert_eq!(classify(&[row.clone(), Change::Add(change(List::Deny, "a"))]), MemberChange::Unchanged);
        assert_eq!(classify(&[row, joined.clone()]), MemberChange::Joined(vec!["a".into()]));
        assert_eq!(classify(std::slice::from_ref(&left)), MemberChange::Left(vec!["b".into()]));
        assert_eq!((classify(&[clear]), classify(&[left, joined])), (MemberChange::Unknown, MemberChange::Unknown));
    }
}
