//! Classifies commands by their effect on the members of a channel.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::List;
use wk_proto::cluster::v1::command::Change;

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
