//! Rules for conversations: which ones follow from a change of lists, and which ones the first message of a channel
//! creates (`docs/reference/semantics.md` §7.1).

use smallvec::SmallVec;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::{Kinds, List, MergeMode};
use wk_types::ChannelType;
use wk_types::channel::{
    CMD_SUFFIX, Recipients, SYSTEM_UID, person_channel_id, recipients, split_person_id, strip_cmd_suffix,
};

/// Kinds of conversations that the members of a channel have. Live channels have none. Data channels have no
/// conversation for commands, as in the original server.
pub fn kinds_for_members(channel_type: ChannelType) -> Kinds {
    match channel_type {
        ChannelType::LIVE => Kinds::Unspecified,
        ChannelType::TEMP => Kinds::Commands,
        ChannelType::DATA | ChannelType::PERSON => Kinds::Chat,
        _ => Kinds::Both,
    }
}

/// Conversation changes that follow from changes of lists, in order. Their positions are not filled in.
pub fn pending_updates(commands: &[pb::Command]) -> Vec<pb::AddPendingUpdate> {
    commands.iter().filter_map(pending_update).collect()
}

fn pending_update(command: &pb::Command) -> Option<pb::AddPendingUpdate> {
    let (change, is_add) = match command.change.as_ref()? {
        Change::Add(change) => (change, true),
        Change::Remove(change) => (change, false),
        // Before a member list is cleared, its members are removed. When other lists are cleared, conversations stay as
        // they are.
        _ => return None,
    };
    let list = change.list.as_ref()?;
    let channel = list.channel.clone()?;
    let channel_type = channel_type(&channel);
    let merge_mode = match (list.list(), is_add, channel_type == ChannelType::PERSON) {
        (List::Subscribers, true, false) => MergeMode::Join,
        (List::Subscribers, false, false) | (List::Deny, true, false) => MergeMode::Leave,
        // COMPAT: nothing is marked as read.
        (List::Deny, false, false) | (List::Allow, true, true) => MergeMode::IfMissing,
        _ => return None,
    };
    let is_noop = kinds_for_members(channel_type) == Kinds::Unspecified || change.members.is_empty();
    // A member on the deny list still gets the commands of the channel.
    let kinds = if list.list() == List::Deny && is_add { Kinds::Chat } else { Kinds::Unspecified };
    let uids = change.members.clone();
    (!is_noop).then(|| pb::AddPendingUpdate {
        channel: Some(channel),
        merge_mode: merge_mode.into(),
        uids,
        kinds: kinds.into(),
        ..pb::AddPendingUpdate::default()
    })
}

/// Converts a change for feature level 7, which keeps read receipts and hidden history apart from unread counts.
/// `is_member` tells for each of its users whether they were on the member list before the change; it is needed only
/// for [`MergeMode::Join`].
pub fn adapt_for_read_receipts(mut update: pb::AddPendingUpdate, is_member: &[bool]) -> Vec<pb::AddPendingUpdate> {
    match (update.merge_mode(), update.kinds()) {
        (MergeMode::Join, _) => {
            let mut is_member = is_member.iter();
            let (staying, entering) =
                std::mem::take(&mut update.uids).into_iter().partition(|_| is_member.next() == Some(&true));
            let to_update = |(merge_mode, uids): (MergeMode, Vec<String>)| {
                (!uids.is_empty()).then(|| pb::AddPendingUpdate {
                    merge_mode: merge_mode.into(),
                    uids,
                    ..update.clone()
                })
            };
            [(MergeMode::Stay, staying), (MergeMode::Enter, entering)].into_iter().filter_map(to_update).collect()
        }
        (MergeMode::Leave, Kinds::Chat) => {
            vec![pb::AddPendingUpdate { merge_mode: MergeMode::Suspend.into(), ..update }]
        }
        _ => vec![update],
    }
}

/// Commands that make the pending conversation changes in `update`.
pub fn to_commands(update: &pb::AddPendingUpdate) -> Vec<pb::Command> {
    let channel = update.channel.clone().unwrap_or_default();
    let channel_type = channel_type(&channel);
    let read =
        matches!(update.merge_mode(), MergeMode::Join | MergeMode::Enter | MergeMode::Stay).then_some(update.last_seq);
    let kinds = if update.kinds() == Kinds::Unspecified { kinds_for_members(channel_type) } else { update.kinds() };
    let uids = update.uids.iter().filter(|uid| *uid != SYSTEM_UID);
    uids.filter_map(|uid| {
        let mut channel = channel.clone();
        if channel_type == ChannelType::PERSON {
            if channel.id == *uid {
                return None;
            }
            channel.id = person_channel_id(&channel.id, uid);
        }
        let positions = pb::ConversationChange {
            read,
            commands: Some(update.last_command_seq),
            ..pb::ConversationChange::default()
        };
        Some(conversation_command(uid, channel, kinds, update.merge_mode(), positions))
    })
    .collect()
}

/// Command that changes one conversation. `positions` has the positions to set.
pub fn conversation_command(
    uid: &str,
    channel: pb::ChannelRef,
    kinds: Kinds,
    merge_mode: MergeMode,
    positions: pb::ConversationChange,
) -> pb::Command {
    let change = pb::ConversationChange {
        uid: uid.to_owned(),
        channel: Some(channel),
        kinds: kinds.into(),
        merge_mode: merge_mode.into(),
        ..positions
    };
    pb::Command { routing_id: uid.to_owned(), change: Some(Change::Conversation(change)) }
}

/// Users who get their conversation with the first message of a channel, because they are on no member list. For a
/// command channel, `id` includes the suffix. `skips_allowlist`: a personal chat needs no entry in an allow list.
pub fn participants(channel_type: ChannelType, id: &str, skips_allowlist: bool) -> SmallVec<[&str; 2]> {
    let is_command = id.ends_with(CMD_SUFFIX);
    let creates = match channel_type {
        // If allow lists of users are checked, their entries create the conversations.
        ChannelType::PERSON => is_command || skips_allowlist,
        // COMPAT: a chat with an agent begins when it is first read. Only members have the chat of a visitors channel.
        ChannelType::AGENT | ChannelType::VISITORS => is_command,
        ChannelType::CUSTOMER_SERVICE => true,
        _ => false,
    };
    let uids = match recipients(channel_type, id) {
        _ if !creates => Vec::new(),
        Recipients::Fixed(uids) => uids,
        Recipients::Members(participant) => participant.into_iter().collect(),
    };
    uids.into_iter().filter(|uid| !uid.is_empty() && *uid != SYSTEM_UID).collect()
}

/// Whether a user of a personal chat is an account of `/user/systemuids_add`. Such a chat needs no entry in an allow
/// list.
pub fn has_system_account(id: &str, is_system_account: impl Fn(&str) -> bool) -> bool {
    split_person_id(id).is_some_and(|(a, b)| ![a, b].contains(&SYSTEM_UID) && [a, b].into_iter().any(is_system_account))
}

/// Kind of the conversations to which messages of this channel belong. Commands have a channel of their own.
pub fn kinds_for_channel(id: &str) -> Kinds {
    if id.ends_with(CMD_SUFFIX) { Kinds::Commands } else { Kinds::Chat }
}

/// Command that creates the conversation of a user whose uid is part of the channel id, unless it exists. Everything up
/// to `read_seq` counts as read.
pub fn first_message_command(uid: &str, id: &str, channel_type: ChannelType, read_seq: u32) -> pb::Command {
    let channel = pb::ChannelRef { id: strip_cmd_suffix(id).to_owned(), r#type: u32::from(channel_type.0) };
    let positions = match kinds_for_channel(id) {
        Kinds::Commands => pb::ConversationChange { commands: Some(read_seq), ..pb::ConversationChange::default() },
        _ => pb::ConversationChange { read: Some(read_seq), ..pb::ConversationChange::default() },
    };
    conversation_command(uid, channel, kinds_for_channel(id), MergeMode::IfMissing, positions)
}

/// Type of a channel; 0 if the number is invalid.
pub fn channel_type(channel: &pb::ChannelRef) -> ChannelType {
    ChannelType(u8::try_from(channel.r#type).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list_command(list: List, channel_type: u8, add: bool, uids: &[&str]) -> pb::Command {
        let channel = Some(pb::ChannelRef { id: "u9".into(), r#type: channel_type.into() });
        let members = uids.iter().map(|uid| (*uid).to_owned()).collect();
        let change = pb::ListChange { list: Some(pb::ListKey { list: list.into(), channel }), members };
        pb::Command {
            routing_id: "u9".into(),
            change: Some(if add { Change::Add(change) } else { Change::Remove(change) }),
        }
    }

    /// How, kinds, channel, user, and the positions of read messages and commands.
    type Row = (MergeMode, Kinds, String, String, Option<u32>, Option<u32>);

    /// Conversations that follow from a command.
    fn resulting_rows(command: pb::Command) -> Vec<Row> {
        let updates = pending_updates(&[command]).into_iter().map(|update| pb::AddPendingUpdate {
            last_seq: 7,
            last_command_seq: 3,
            ..update
        });
        let commands: Vec<pb::Command> = updates.flat_map(|update| to_commands(&update)).collect();
        let row = |command: pb::Command| match command.change {
            Some(Change::Conversation(change)) if command.routing_id == change.uid => (
                change.merge_mode(),
                change.kinds(),
                change.channel.expect("a channel").id,
                change.uid,
                change.read,
                change.commands,
            ),
            other => unreachable!("{other:?}"),
        };
        commands.into_iter().map(row).collect()
    }

    #[test]
    fn list_changes_create_and_remove_conversations() {
        let single_row = |merge_mode, kinds, id: &str, read| {
            vec![(merge_mode, kinds, id.to_owned(), "u1".to_owned(), read, Some(3))]
        };
        assert_eq!(
            resulting_rows(list_command(List::Subscribers, 2, true, &["u1"])),
            single_row(MergeMode::Join, Kinds::Both, "u9", Some(7))
        );
        assert_eq!(
            resulting_rows(list_command(List::Subscribers, 7, true, &["u1"])),
            single_row(MergeMode::Join, Kinds::Chat, "u9", Some(7))
        );
        assert_eq!(
            resulting_rows(list_command(List::Subscribers, 8, true, &["u1"])),
            single_row(MergeMode::Join, Kinds::Commands, "u9", Some(7))
        );
        assert_eq!(
            resulting_rows(list_command(List::Subscribers, 2, false, &["u1"])),
            single_row(MergeMode::Leave, Kinds::Both, "u9", None)
        );
        assert_eq!(
            resulting_rows(list_command(List::Deny, 2, true, &["u1"])),
            single_row(MergeMode::Leave, Kinds::Chat, "u9", None)
        );
        assert_eq!(
            resulting_rows(list_command(List::Deny, 2, false, &["u1"])),
            single_row(MergeMode::IfMissing, Kinds::Both, "u9", None)
        );
        let pair = person_channel_id("u1", "u9");
        assert_eq!(
            resulting_rows(list_command(List::Allow, 1, true, &["u1", "u9", SYSTEM_UID])),
            single_row(MergeMode::IfMissing, Kinds::Chat, &pair, None)
        );
        for command in [
            list_command(List::Subscribers, 9, true, &["u1"]),
            list_command(List::Subscribers, 2, true, &[]),
            list_command(List::Allow, 2, true, &["u1"]),
            list_command(List::Allow, 1, false, &["u1"]),
            list_command(List::Deny, 1, true, &["u1"]),
            list_command(List::Deny, 1, false, &["u1"]),
            list_command(List::SystemUids, 0, true, &["u1"]),
        ] {
            assert_eq!(resulting_rows(command), []);
        }
    }

    #[test]
    fn participants_are_derived_from_channel_id() {
        let uids_for = |channel_type, id| participants(ChannelType(channel_type), id, true).join(",");
        assert_eq!((uids_for(1, "u2@u1"), uids_for(1, "u2@u1____cmd")), ("u2,u1".into(), "u2,u1".into()));
        assert_eq!(
            (uids_for(1, "u1@____system"), uids_for(1, "u1@u1"), uids_for(1, "odd")),
            ("u1".into(), "u1".into(), String::new())
        );
        assert_eq!(
            (uids_for(3, "v|shop"), uids_for(3, "v|shop____cmd"), uids_for(3, "shop")),
            ("v".into(), "v".into(), String::new())
        );
        assert_eq!((uids_for(10, "v"), uids_for(10, "v____cmd")), (String::new(), "v".into()));
        assert_eq!((uids_for(11, "u1@bot"), uids_for(11, "u1@bot____cmd")), (String::new(), "u1,bot".into()));
        assert_eq!((uids_for(2, "g____cmd"), uids_for(8, "t____cmd")), (String::new(), String::new()));
        let count_with_allowlist = |id| participants(ChannelType::PERSON, id, false).len();
        assert_eq!((count_with_allowlist("u2@u1"), count_with_allowlist("u2@u1____cmd")), (0, 2));
    }
}
