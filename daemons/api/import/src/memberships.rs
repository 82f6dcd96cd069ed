//! Updates the conversations of members who have left or returned on the old server between two runs. The owner of a
//! channel does this for other changes of its members, but an import bypasses it.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{Kinds, Membership, MergeMode};
use wk_types::ChannelType;
use wk_types::channel::CMD_SUFFIX;

use super::target::{ChannelHead, Target, TargetError, conversation_command};

/// Turns the conversations of these users into tombstones, which still give the commands that were imported so far.
pub(super) async fn record_left(target: &Target, channel: &pb::ChannelRef, uids: &[String]) -> Result<(), TargetError> {
    // Without memberships, the member list alone hides the conversation.
    if uids.is_empty() || !target.has_memberships() {
        return Ok(());
    }
    let heads = target.channel_heads(vec![channel.clone(), command_log(channel)]).await?;
    let leave = pb::ConversationChange {
        channel: Some(channel.clone()),
        merge_mode: MergeMode::Leave.into(),
        membership: Membership::Left.into(),
        read: heads.first().map(last_seq),
        commands: heads.get(1).map(last_seq),
        ..Default::default()
    };
    target.write(&Vec::from_iter(uids.iter().map(|uid| conversation_command(uid, leave.clone())))).await
}

/// Replaces the tombstones that any of these new members have, and keeps their positions.
pub(super) async fn record_returned(
    target: &Target,
    channel: &pb::ChannelRef,
    uids: &[String],
) -> Result<(), TargetError> {
    if uids.is_empty() {
        return Ok(());
    }
    let to_key = |uid: &String| pb::ConversationKey { uid: uid.clone(), channel: Some(channel.clone()) };
    let rows = target.conversations(&Vec::from_iter(uids.iter().map(to_key))).await?;
    let last_command_seq = target.channel_heads(vec![command_log(channel)]).await?.first().map_or(0, last_seq);
    let chat_kind = if channel.r#type == u32::from(ChannelType::TEMP.0) { Kinds::Unspecified } else { Kinds::Chat };
    let mut commands = Vec::new();
    for (uid, row) in uids.iter().zip(rows) {
        let Some(row) = row.filter(|row| row.membership() == Membership::Left) else { continue };
        let change = pb::ConversationChange {
            channel: Some(channel.clone()),
            kinds: row.kinds | chat_kind as i32,
            merge_mode: MergeMode::Change.into(),
            read: Some(row.read),
            deleted: Some(row.deleted),
            // If no command waits, the position of a tombstone is beyond all sequences.
            commands: Some(row.commands.min(last_command_seq)),
            ..Default::default()
        };
        commands.push(conversation_command(uid, change));
    }
    target.write(&commands).await
}

fn command_log(channel: &pb::ChannelRef) -> pb::ChannelRef {
    pb::ChannelRef { id: format!("{}{CMD_SUFFIX}", channel.id), r#type: channel.r#type }
}

fn last_seq(head: &ChannelHead) -> u32 {
    u32::try_from(head.seq).unwrap_or(u32::MAX)
}
