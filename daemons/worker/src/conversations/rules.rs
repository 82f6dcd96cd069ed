//! Rules for conversations: which ones follow from a change of lists, and which ones the first message of a channel creates
//! (`docs/protocol/semantics.md` §7.1).

use smallvec::SmallVec;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::{How, Kinds, List};
use wk_types::ChannelType;
use wk_types::channel::{CMD_SUFFIX, SYSTEM_UID, Source, base_id, person_channel_id, source};

/// Kinds of conversations that the members of a channel have. Live channels have none. Data channels have no conversation for commands, as in the
/// original server.
pub fn of_members(kind: ChannelType) -> Kinds {
    match kind {
        ChannelType::LIVE => Kinds::Unspecified,
        ChannelType::TEMP => Kinds::Commands,
        ChannelType::DATA | ChannelType::PERSON => Kinds::Chat,
        _ => Kinds::Both,
    }
}

/// Conversation changes that follow from changes of lists, in order. Their positions are not filled in.
pub fn owed(commands: &[pb::Command]) -> Vec<pb::Owe> {
    commands.iter().filter_map(owed_by).collect()
}

fn owed_by(command: &pb::Command) -> Option<pb::Owe> {
    let (change, adds) = match command.change.as_ref()? {
        Change::Add(change) => (change, true),
        Change::Remove(change) => (change, false),
        // Before a member list is cleared, its members are removed. When other lists are cleared, conversations stay as they are.
        _ => return None,
    };
    let list = change.list.as_ref()?;
    let channel = list.channel.clone()?;
    let kind = channel_type(&channel);
    let how = match (list.list(), adds, kind == ChannelType::PERSON) {
        (List::Subscribers, true, false) => How::Join,
        (List::Subscribers, false, false) | (List::Deny, true, false) => How::Leave,
        // COMPAT: nothing is marked as read.
        (List::Deny, false, false) | (List::Allow, true, true) => How::IfMissing,
        _ => return None,
    };
    let none = of_members(kind) == Kinds::Unspecified || change.members.is_empty();
    // A member on the deny list still gets the commands of the channel.
    let kinds = if list.list() == List::Deny && adds { Kinds::Chat } else { Kinds::Unspecified };
    let uids = change.members.clone();
    (!none).then(|| pb::Owe { channel: Some(channel), how: how.into(), uids, kinds: kinds.into(), ..pb::Owe::default() })
}

/// Converts a change for feature level 7, which keeps read receipts and hidden history apart from unread counts. `is_member` tells for each of its
/// users whether they were on the member list before the change; it is needed only for [`How::Join`].
pub fn with_receipts(mut owe: pb::Owe, is_member: &[bool]) -> Vec<pb::Owe> {
    match (owe.how(), owe.kinds()) {
        (How::Join, _) => {
            let mut is_member = is_member.iter();
            let (staying, entering) = std::mem::take(&mut owe.uids).into_iter().partition(|_| is_member.next() == Some(&true));
            let part = |(how, uids): (How, Vec<String>)| (!uids.is_empty()).then(|| pb::Owe { how: how.into(), uids, ..owe.clone() });
            [(How::Stay, staying), (How::Enter, entering)].into_iter().filter_map(part).collect()
        }
        (How::Leave, Kinds::Chat) => vec![pb::Owe { how: How::Suspend.into(), ..owe }],
        _ => vec![owe],
    }
}

/// Commands that make the pending conversation changes in `owe`.
pub fn payment(owe: &pb::Owe) -> Vec<pb::Command> {
    let channel = owe.channel.clone().unwrap_or_default();
    let kind = channel_type(&channel);
    let read = matches!(owe.how(), How::Join | How::Enter | How::Stay).then_some(owe.last);
    let kinds = if owe.kinds() == Kinds::Unspecified { of_members(kind) } else { owe.kinds() };
    let uids = owe.uids.iter().filter(|uid| *uid != SYSTEM_UID);
    uids.filter_map(|uid| {
        let mut channel = channel.clone();
        if kind == ChannelType::PERSON {
            if channel.id == *uid {
                return None;
            }
            channel.id = person_channel_id(&channel.id, uid);
        }
        let positions = pb::ConversationChange { read, commands: Some(owe.last_command), ..pb::ConversationChange::default() };
        Some(change(uid, channel, kinds, owe.how(), positions))
    })
    .collect()
}

/// Command that changes one conversation. `positions` has the positions to set.
pub fn change(uid: &str, channel: pb::ChannelRef, kinds: Kinds, how: How, positions: pb::ConversationChange) -> pb::Command {
    let change = pb::ConversationChange { uid: uid.to_owned(), channel: Some(channel), kinds: kinds.into(), how: how.into(), ..positions };
    pb::Command { routing_id: uid.to_owned(), change: Some(Change::Conversation(change)) }
}

/// Users who get their conversation with the first message of a channel, because they are on no member list. For a command log, `id` includes the
/// suffix.
pub fn named(kind: ChannelType, id: &str, person_allow_off: bool) -> SmallVec<[&str; 2]> {
    let is_command = id.ends_with(CMD_SUFFIX);
    let makes = match kind {
        // If allow lists of persons are checked, their entries create the conversations.
        ChannelType::PERSON => is_command || person_allow_off,
        // COMPAT: a chat with an agent begins when it is first read. Only members have the chat of a visitors channel.
        ChannelType::AGENT | ChannelType::VISITORS => is_command,
        ChannelType::CUSTOMER_SERVICE => true,
        _ => false,
    };
    let uids = match source(kind, id) {
        _ if !makes => Vec::new(),
        Source::Fixed(uids) => uids,
        Source::Members(named) => named.into_iter().collect(),
    };
    uids.into_iter().filter(|uid| !uid.is_empty() && *uid != SYSTEM_UID).collect()
}

/// Kind of the conversations to which messages of this log belong. Commands have a log of their own.
pub fn of_log(id: &str) -> Kinds {
    if id.ends_with(CMD_SUFFIX) { Kinds::Commands } else { Kinds::Chat }
}

/// Command that creates the conversation of a user whose uid is part of the channel id, unless it exists. Everything up to `before` counts as read.
pub fn first_message(uid: &str, id: &str, kind: ChannelType, before: u32) -> pb::Command {
    let channel = pb::ChannelRef { id: base_id(id).to_owned(), r#type: u32::from(kind.0) };
    let positions = match of_log(id) {
        Kinds::Commands => pb::ConversationChange { commands: Some(before), ..pb::ConversationChange::default() },
        _ => pb::ConversationChange { read: Some(before), ..pb::ConversationChange::default() },
    };
    change(uid, channel, of_log(id), How::IfMissing, positions)
}

/// Type of a channel; 0 if the number is invalid.
pub fn channel_type(channel: &pb::ChannelRef) -> ChannelType {
    ChannelType(u8::try_from(channel.r#type).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(list: List, kind: u8, add: bool, uids: &[&str]) -> pb::Command {
        let channel = Some(pb::ChannelRef { id: "u9".into(), r#type: kind.into() });
        let members = uids.iter().map(|uid| (*uid).to_owned()).collect();
        let change = pb::ListChange { list: Some(pb::ListKey { list: list.into(), channel }), members };
        pb::Command { routing_id: "u9".into(), change: Some(if add { Change::Add(change) } else { Change::Remove(change) }) }
    }

    /// How, kinds, channel, user, and the positions of read messages and commands.
    type Row = (How, Kinds, String, String, Option<u32>, Option<u32>);

    /// Conversations that follow from a command.
    fn follows(command: pb::Command) -> Vec<Row> {
        let owed = owed(&[command]).into_iter().map(|owe| pb::Owe { last: 7, last_command: 3, ..owe });
        let paid: Vec<pb::Command> = owed.flat_map(|owe| payment(&owe)).collect();
        let row = |command: pb::Command| match command.change {
            Some(Change::Conversation(c)) if command.routing_id == c.uid => {
                (c.how(), c.kinds(), c.channel.expect("a channel").id, c.uid, c.read, c.commands)
            }
            other => unreachable!("{other:?}"),
        };
        paid.into_iter().map(row).collect()
    }

    #[test]
    fn lists_make_and_take_conversations() {
        let one = |how, kinds, id: &str, read| vec![(how, kinds, id.to_owned(), "u1".to_owned(), read, Some(3))];
        assert_eq!(follows(list(List::Subscribers, 2, true, &["u1"])), one(How::Join, Kinds::Both, "u9", Some(7)));
        assert_eq!(follows(list(List::Subscribers, 7, true, &["u1"])), one(How::Join, Kinds::Chat, "u9", Some(7)));
        assert_eq!(follows(list(List::Subscribers, 8, true, &["u1"])), one(How::Join, Kinds::Commands, "u9", Some(7)));
        assert_eq!(follows(list(List::Subscribers, 2, false, &["u1"])), one(How::Leave, Kinds::Both, "u9", None));
        assert_eq!(follows(list(List::Deny, 2, true, &["u1"])), one(How::Leave, Kinds::Chat, "u9", None));
        assert_eq!(follows(list(List::Deny, 2, false, &["u1"])), one(How::IfMissing, Kinds::Both, "u9", None));
        let pair = person_channel_id("u1", "u9");
        assert_eq!(follows(list(List::Allow, 1, true, &["u1", "u9", SYSTEM_UID])), one(How::IfMissing, Kinds::Chat, &pair, None));
        for nothing in [
            list(List::Subscribers, 9, true, &["u1"]),
            list(List::Subscribers, 2, true, &[]),
            list(List::Allow, 2, true, &["u1"]),
            list(List::Allow, 1, false, &["u1"]),
            list(List::Deny, 1, true, &["u1"]),
            list(List::Deny, 1, false, &["u1"]),
            list(List::SystemUids, 0, true, &["u1"]),
        ] {
            assert_eq!(follows(nothing), []);
        }
    }

    #[test]
    fn ids_name_users_whom_no_list_has() {
        let of = |kind, id| named(ChannelType(kind), id, true).join(",");
        assert_eq!((of(1, "u2@u1"), of(1, "u2@u1____cmd")), ("u2,u1".into(), "u2,u1".into()));
        assert_eq!((of(1, "u1@____system"), of(1, "u1@u1"), of(1, "odd")), ("u1".into(), "u1".into(), String::new()));
        assert_eq!((of(3, "v|shop"), of(3, "v|shop____cmd"), of(3, "shop")), ("v".into(), "v".into(), String::new()));
        assert_eq!((of(10, "v"), of(10, "v____cmd")), (String::new(), "v".into()));
        assert_eq!((of(11, "u1@bot"), of(11, "u1@bot____cmd")), (String::new(), "u1,bot".into()));
        assert_eq!((of(2, "g____cmd"), of(8, "t____cmd")), (String::new(), String::new()));
        let strict = |id| named(ChannelType::PERSON, id, false).len();
        assert_eq!((strict("u2@u1"), strict("u2@u1____cmd")), (0, 2));
    }
}
