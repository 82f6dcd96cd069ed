//! Derives the changes of conversations from the memberships before and after a request. So requests that end in the
//! same lists have the same effect, whatever their commands are (`docs/reference/semantics.md` §7.1). Pure functions.

use std::collections::BTreeMap;

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::{Kinds, List, Membership, MergeMode};
use wk_types::ChannelType;
use wk_types::channel::{CMD_SUFFIX, recipients};
use wk_types::features::{LEVEL_CHAT_STATE, LEVEL_CONVERSATIONS, LEVEL_MESSAGE_CHANGES};

use super::rules::{channel_type, kinds_for_members};

/// The lists of a channel that contain a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Listing {
    pub is_member: bool,
    pub is_denied: bool,
}

/// One command on the member list or the deny list.
#[derive(Debug, Clone, Copy)]
enum Edit<'a> {
    Add(&'a [String]),
    Remove(&'a [String]),
    Clear,
}

/// The commands of a request that can change memberships.
#[derive(Debug)]
pub struct ListChange<'a> {
    pub channel: &'a pb::ChannelRef,
    edits: Vec<(List, Edit<'a>)>,
}

/// A user before and after a request.
#[derive(Debug, Clone, Copy)]
struct Transition {
    before: Listing,
    after: Listing,
}

impl Transition {
    fn set_listed(&mut self, list: List, is_listed: bool) {
        if list == List::Deny {
            self.after.is_denied = is_listed;
        } else {
            self.after.is_member = is_listed;
        }
    }
}

/// Effect of a request on the users that it concerns.
#[derive(Debug)]
pub struct Transitions<'a> {
    channel: &'a pb::ChannelRef,
    /// Last sequences of the channel and of its command log.
    last_seqs: (u32, u32),
    by_uid: BTreeMap<String, Transition>,
}

impl<'a> ListChange<'a> {
    /// `None`: no membership can change. The commands of a request are for one channel.
    pub fn from_commands(commands: &'a [pb::Command]) -> Option<Self> {
        let (channels, edits): (Vec<_>, _) = commands.iter().filter_map(parse_edit).unzip();
        Some(Self { channel: channels.first()?, edits })
    }

    /// Users that the commands name.
    pub fn named_uids(&self) -> impl Iterator<Item = &'a String> {
        self.edits.iter().flat_map(|(_, edit)| match *edit {
            Edit::Add(uids) | Edit::Remove(uids) => uids,
            Edit::Clear => &[],
        })
    }

    pub fn clears(&self, list: List) -> bool {
        self.edits.iter().any(|(edited, edit)| *edited == list && matches!(edit, Edit::Clear))
    }

    /// Applies the commands to the named users and those of the cleared lists.
    pub fn apply(&self, before: impl IntoIterator<Item = (String, Listing)>, last_seqs: (u32, u32)) -> Transitions<'a> {
        let mut by_uid = BTreeMap::new();
        for (uid, before) in before {
            by_uid.insert(uid, Transition { before, after: before });
        }
        for (list, edit) in &self.edits {
            let is_listed = matches!(edit, Edit::Add(_));
            match edit {
                Edit::Add(uids) | Edit::Remove(uids) => {
                    for uid in uids.iter() {
                        if let Some(user) = by_uid.get_mut(uid) {
                            user.set_listed(*list, is_listed);
                        }
                    }
                }
                Edit::Clear => {
                    for user in by_uid.values_mut() {
                        user.set_listed(*list, is_listed);
                    }
                }
            }
        }
        Transitions { channel: self.channel, last_seqs, by_uid }
    }
}

impl Transitions<'_> {
    /// Users who begin or cease to receive messages. `None`: there are none.
    pub fn member_change(&self) -> Option<pb::MemberChange> {
        let (last_seq, last_command_seq) = self.last_seqs;
        let mut change =
            pb::MemberChange { channel: Some(self.channel.clone()), last_seq, last_command_seq, ..Default::default() };
        for (uid, user) in &self.by_uid {
            match self.memberships(uid, user).map(|membership| membership != Membership::Left) {
                [false, true] => change.joined.push(uid.clone()),
                [true, false] => change.left.push(uid.clone()),
                _ => {}
            }
        }
        if change.joined.is_empty() && change.left.is_empty() { None } else { Some(change) }
    }

    /// Changes of conversations, in the order in which they must be written.
    pub fn pending_updates(&self, conversations_on: bool, level: u32) -> Vec<pb::AddPendingUpdate> {
        if level < LEVEL_CONVERSATIONS || kinds_for_members(channel_type(self.channel)) == Kinds::Unspecified {
            return Vec::new();
        }
        let mut groups: BTreeMap<(MergeMode, Membership), Vec<String>> = BTreeMap::new();
        for (uid, user) in &self.by_uid {
            let [before, after] = self.memberships(uid, user);
            if let Some(merge_mode) = merge_mode(before, after, conversations_on) {
                groups.entry((merge_mode, after)).or_default().push(uid.clone());
            }
        }
        let mut updates = Vec::new();
        for ((merge_mode, membership), uids) in groups {
            let update = pb::AddPendingUpdate {
                channel: Some(self.channel.clone()),
                merge_mode: merge_mode.into(),
                membership: membership.into(),
                uids,
                last_seq: self.last_seqs.0,
                last_command_seq: self.last_seqs.1,
                kinds: Kinds::Unspecified.into(),
            };
            if level >= LEVEL_CHAT_STATE {
                updates.push(update);
            } else {
                updates.extend(without_membership(&update, level));
            }
        }
        updates
    }

    /// Membership of a user before and after the request.
    fn memberships(&self, uid: &str, user: &Transition) -> [Membership; 2] {
        let is_named = recipients(channel_type(self.channel), &self.channel.id).names(uid);
        [user.before, user.after].map(|listing| match (listing.is_member || is_named, listing.is_denied) {
            (false, _) => Membership::Left,
            (true, false) => Membership::Member,
            (true, true) => Membership::Denied,
        })
    }
}

/// `None`: the conversation stays as it is.
fn merge_mode(before: Membership, after: Membership, conversations_on: bool) -> Option<MergeMode> {
    use Membership::{Denied, Left, Member};
    match (before, after) {
        (Member | Denied, Left) => Some(MergeMode::Leave),
        (Member, Denied) => Some(MergeMode::Suspend),
        // With conversations off, existing ones can still be read. So removals and denials apply, but nothing else.
        _ if !conversations_on => None,
        (Left, Member | Denied) => Some(MergeMode::Enter),
        (Denied, Member) => Some(MergeMode::IfMissing),
        _ => None,
    }
}

/// COMPAT: expresses an update for a cluster below feature level 10.
fn without_membership(update: &pb::AddPendingUpdate, level: u32) -> Vec<pb::AddPendingUpdate> {
    let steps: &[MergeMode] = match (update.merge_mode(), update.membership()) {
        // The first step removes what an earlier stay may have left behind.
        (MergeMode::Enter, Membership::Denied) => &[MergeMode::Leave, MergeMode::Enter, MergeMode::Suspend],
        (MergeMode::Enter, _) => &[MergeMode::Leave, MergeMode::Enter],
        (merge_mode, _) => &[merge_mode],
    };
    let mut updates = Vec::new();
    for step in steps {
        let kinds = if *step == MergeMode::Suspend { Kinds::Chat } else { Kinds::Unspecified };
        let merge_mode = match step {
            MergeMode::Enter if level < LEVEL_MESSAGE_CHANGES => MergeMode::Join,
            MergeMode::Suspend if level < LEVEL_MESSAGE_CHANGES => MergeMode::Leave,
            _ => *step,
        };
        let membership = Membership::Unspecified.into();
        updates.push(pb::AddPendingUpdate {
            merge_mode: merge_mode.into(),
            kinds: kinds.into(),
            membership,
            ..update.clone()
        });
    }
    updates
}

/// The channel, list and edit of a command that can change memberships.
fn parse_edit(command: &pb::Command) -> Option<(&pb::ChannelRef, (List, Edit<'_>))> {
    let (key, edit) = match command.change.as_ref()? {
        Change::Add(change) => (change.list.as_ref()?, Edit::Add(&change.members)),
        Change::Remove(change) => (change.list.as_ref()?, Edit::Remove(&change.members)),
        Change::Clear(key) => (key, Edit::Clear),
        _ => return None,
    };
    let channel = key.channel.as_ref()?;
    // A command log uses the lists of its base channel.
    let has_members = channel_type(channel) != ChannelType::PERSON && !channel.id.ends_with(CMD_SUFFIX);
    if !has_members || !matches!(key.list(), List::Subscribers | List::Deny) {
        return None;
    }
    Some((channel, (key.list(), edit)))
}

#[cfg(test)]
mod tests;
