//! Handles changes of a channel's rows and lists: drops the cached data for permission checks, and updates the receivers.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::List;
use wk_proto::cluster::v1::command::Change;
use wk_types::ChannelType;
use wk_types::channel::{CMD_SUFFIX, Source, source};

use super::cache::{Chan, TagState};
use super::handle::Channels;
use crate::limits::RECEIVERS_PER_DELIVER;

/// Effect of a change on the members of a channel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Members {
    /// No member joined or left.
    Same,
    /// These users joined. Some may have been members before.
    Joined(Vec<String>),
    /// These users left, if they were members.
    Left(Vec<String>),
    /// Unknown, so the list must be read again.
    Unknown,
}

impl Members {
    /// Effect of these commands on the members.
    #[must_use]
    pub fn after(commands: &[pb::Command]) -> Self {
        let is_members = |list: Option<&pb::ListKey>| list.is_some_and(|list| list.list() == List::Subscribers);
        let of = |command: &pb::Command| match command.change.as_ref()? {
            Change::Add(change) if is_members(change.list.as_ref()) => Some(Self::Joined(change.members.clone())),
            Change::Remove(change) if is_members(change.list.as_ref()) => Some(Self::Left(change.members.clone())),
            Change::Clear(list) if is_members(Some(list)) => Some(Self::Unknown),
            _ => None,
        };
        let mut changes = commands.iter().filter_map(of);
        match (changes.next(), changes.next()) {
            (None, _) => Self::Same,
            (Some(change), None) => change,
            _ => Self::Unknown,
        }
    }
}

impl Channels {
    /// Handles a change of a channel's rows or lists in the cluster. Drops the cached facts of the channel and of its command channel, and
    /// updates their receivers.
    pub fn changed(&mut self, id: &str, kind: ChannelType, members: &Members) {
        let cmd = format!("{id}{CMD_SUFFIX}");
        for id in [id, &cmd] {
            if let Some(chan) = self.chans.find(id, kind).and_then(|index| self.chans.touch(index)) {
                chan.forget_facts();
                if !follow(chan, members) {
                    chan.forget_receivers();
                }
            }
        }
    }

    /// Drops everything that is cached, because rows and lists of any channel or person may have changed.
    pub fn forget(&mut self) {
        self.versions.raise_all();
        self.chans.iter_mut().for_each(|(_, chan)| chan.forget());
        self.chans.touch_all(|_| true);
    }
}

/// Notes a change of the members for the next message. Returns false if the members must be read again.
fn follow(chan: &mut Chan, members: &Members) -> bool {
    let (uids, joined) = match members {
        Members::Same => return true,
        Members::Joined(uids) => (uids, true),
        Members::Left(uids) => (uids, false),
        Members::Unknown => return false,
    };
    let Source::Members(named) = source(chan.key.kind, &chan.key.id) else { return true };
    if matches!(chan.tag, TagState::Unknown) {
        return true;
    }
    // A user whose uid is part of the channel id receives messages without being a member.
    let changed = uids.iter().map(String::as_str).filter(|uid| Some(*uid) != named);
    chan.since.extend(changed.map(|uid| (uid.into(), joined)));
    // When there are more changes than receivers, a new read of the members is cheaper.
    !matches!(&chan.tag, TagState::Ready(tag) if chan.since.len() > tag.uids + RECEIVERS_PER_DELIVER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_single_changes_of_members_are_followed() {
        let change = |list: List, uid: &str| pb::ListChange {
            list: Some(pb::ListKey { list: list.into(), channel: None }),
            members: vec![uid.to_owned()],
        };
        let clear = Change::Clear(pb::ListKey { list: List::Subscribers.into(), channel: None });
        let after = |changes: &[Change]| {
            Members::after(
                &changes.iter().map(|change| pb::Command { change: Some(change.clone()), ..Default::default() }).collect::<Vec<_>>(),
            )
        };
        let (joined, left) = (Change::Add(change(List::Subscribers, "a")), Change::Remove(change(List::Subscribers, "b")));
        let row = Change::Put(pb::PutRow::default());
        assert_eq!(after(&[row.clone(), Change::Add(change(List::Deny, "a"))]), Members::Same);
        assert_eq!(after(&[row, joined.clone()]), Members::Joined(vec!["a".into()]));
        assert_eq!(after(std::slice::from_ref(&left)), Members::Left(vec!["b".into()]));
        assert_eq!((after(&[clear]), after(&[left, joined])), (Members::Unknown, Members::Unknown));
    }
}
