//! Rules for conversations: which ones a pending update changes, and which ones the first message of a channel
//! creates (`docs/reference/semantics.md` §7.1).

use smallvec::SmallVec;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::{Kinds, List, Membership, MergeMode};
use wk_types::ChannelType;
use wk_types::channel::{CMD_SUFFIX, Recipients, SYSTEM_UID, person_channel_id, recipients, strip_cmd_suffix};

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

/// The update for a command that adds friends to the allow list of a user.
pub fn friends_update(command: &pb::Command) -> Option<pb::AddPendingUpdate> {
    let Change::Add(change) = command.change.as_ref()? else { return None };
    let list = change.list.as_ref().filter(|list| list.list() == List::Allow)?;
    let channel = list.channel.clone().filter(|channel| channel_type(channel) == ChannelType::PERSON)?;
    // COMPAT: nothing is marked as read.
    let merge_mode = MergeMode::IfMissing.into();
    Some(pb::AddPendingUpdate {
        channel: Some(channel),
        merge_mode,
        uids: change.members.clone(),
        ..Default::default()
    })
}

/// Commands that make the pending conversation changes in `update`.
pub fn to_commands(update: &pb::AddPendingUpdate) -> Vec<pb::Command> {
    let channel = update.channel.clone().unwrap_or_default();
    let channel_type = channel_type(&channel);
    let has_position = update.membership() != Membership::Unspecified
        || matches!(update.merge_mode(), MergeMode::Join | MergeMode::Enter | MergeMode::Stay);
    let positions = pb::ConversationChange {
        read: has_position.then_some(update.last_seq),
        commands: Some(update.last_command_seq),
        membership: update.membership,
        ..pb::ConversationChange::default()
    };
    let kinds = if update.kinds() == Kinds::Unspecified { kinds_for_members(channel_type) } else { update.kinds() };
    let mut commands = Vec::with_capacity(update.uids.len());
    let mut add = |uid: &str, channel: &pb::ChannelRef| {
        if uid != SYSTEM_UID {
            commands.push(conversation_command(uid, channel.clone(), kinds, update.merge_mode(), positions.clone()));
        }
    };
    for uid in &update.uids {
        if channel_type != ChannelType::PERSON {
            add(uid, &channel);
        } else if *uid != channel.id && uid != SYSTEM_UID {
            let pair = pb::ChannelRef { id: person_channel_id(&channel.id, uid), r#type: channel.r#type };
            add(uid, &pair);
            add(&channel.id, &pair);
        }
    }
    commands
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
/// command channel, `id` includes the suffix.
pub fn participants(channel_type: ChannelType, id: &str) -> SmallVec<&str, 2> {
    let uids = match recipients(channel_type, id) {
        _ if !has_uids_in_id(channel_type) => Vec::new(),
        Recipients::Fixed(uids) => uids,
        Recipients::Members(participant) => participant.into_iter().collect(),
    };
    uids.into_iter().filter(|uid| !uid.is_empty() && *uid != SYSTEM_UID).collect()
}

pub fn has_uids_in_id(channel_type: ChannelType) -> bool {
    matches!(
        channel_type,
        ChannelType::PERSON | ChannelType::AGENT | ChannelType::CUSTOMER_SERVICE | ChannelType::VISITORS
    )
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

    #[test]
    fn new_friends_get_the_conversation_on_both_sides() {
        let owners = |list: List, kind: ChannelType| {
            let channel = Some(pb::ChannelRef { id: "u9".into(), r#type: kind.0.into() });
            let members = ["u1", "u9", SYSTEM_UID].map(String::from).into();
            let change = pb::ListChange { list: Some(pb::ListKey { list: list.into(), channel }), members };
            let update = friends_update(&pb::Command { routing_id: "u9".into(), change: Some(Change::Add(change)) });
            update.iter().flat_map(to_commands).map(|command| command.routing_id).collect::<Vec<_>>()
        };
        assert_eq!(owners(List::Allow, ChannelType::PERSON), ["u1", "u9"]);
        assert!(owners(List::Allow, ChannelType::GROUP).is_empty());
        assert!(owners(List::Deny, ChannelType::PERSON).is_empty());
    }

    #[test]
    fn participants_are_derived_from_channel_id() {
        let uids_for = |channel_type, id| participants(ChannelType(channel_type), id).join(",");
        assert_eq!((uids_for(1, "u2@u1"), uids_for(1, "u2@u1____cmd")), ("u2,u1".into(), "u2,u1".into()));
        assert_eq!(
            (uids_for(1, "u1@____system"), uids_for(1, "u1@u1"), uids_for(1, "odd")),
            ("u1".into(), "u1".into(), String::new())
        );
        assert_eq!(
            (uids_for(3, "v|shop"), uids_for(3, "v|shop____cmd"), uids_for(3, "shop")),
            ("v".into(), "v".into(), String::new())
        );
        assert_eq!((uids_for(10, "v"), uids_for(10, "v____cmd")), ("v".into(), "v".into()));
        assert_eq!((uids_for(11, "u1@bot"), uids_for(11, "u1@bot____cmd")), ("u1,bot".into(), "u1,bot".into()));
        assert_eq!((uids_for(2, "g____cmd"), uids_for(8, "t____cmd")), (String::new(), String::new()));
    }
}
