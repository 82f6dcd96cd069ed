//! Reports chats that have left the list of a user (`docs/reference/semantics.md` §7.4).

use std::collections::HashSet;

use wk_proto::cluster::v1 as pb;
use wk_types::limits::ID_BYTES_MAX;
use wk_types::sync_filter::user_facing_id;
use wk_types::{ChannelKey, ChannelType, SYSTEM_UID};

use super::membership::retain_entitled;
use super::named::NamedChats;
use super::{is_chat, read_rows, resolve_channel, with_channel_key};
use crate::dto::{Conversation, Removal};
use crate::node::queries::{channel_ref, to_channel_key};
use crate::node::{Node, NodeError};

/// Builds the response for a conversation that has left the list.
pub(super) fn to_removal(uid: &str, entry: pb::SyncEntry) -> Option<Conversation> {
    let (channel, row) = with_channel_key(entry.conversation?)?;
    Some(Conversation {
        channel_id: user_facing_id(uid, &channel.id, channel.kind).to_owned(),
        channel_type: channel.kind.0,
        removed: Some(if is_chat(&row) { Removal::Deleted } else { Removal::Left }),
        ..Conversation::default()
    })
}

/// Channels that the client names, although a list of all chats has no entry for them. Channels that no sync lists are
/// left out.
pub(super) fn unlisted_channels(uid: &str, named: &NamedChats<'_>, entries: &[pb::SyncEntry]) -> Vec<ChannelKey> {
    let mut channels = Vec::new();
    for (id, kind) in named.missing_from(entries) {
        if id != SYSTEM_UID && id.len() <= ID_BYTES_MAX && ChannelType(kind) != ChannelType::TEMP {
            channels.extend(resolve_channel(uid, id, kind).ok());
        }
    }
    channels
}

/// Returns a removal for each of these channels in which the user has no chat. Its tombstone may have expired.
pub(super) async fn forgotten_entries(
    node: &dyn Node,
    uid: &str,
    channels: &[ChannelKey],
) -> Result<Vec<pb::SyncEntry>, NodeError> {
    if uid.len() > ID_BYTES_MAX {
        return Ok(Vec::new());
    }
    let rows = read_rows(node, uid, channels).await?;
    let mut chats: Vec<_> = rows.into_iter().filter_map(|(_, row)| row).filter(is_chat).collect();
    retain_entitled(node, uid, pb::Kinds::Chat, &mut chats, |row| Some(row)).await?;
    let existing: HashSet<_> = chats.iter().filter_map(|row| row.channel.as_ref()).map(to_channel_key).collect();
    let to_entry = |channel| pb::SyncEntry {
        conversation: Some(pb::Conversation { channel: Some(channel_ref(channel)), ..Default::default() }),
        has_new_state: true,
        ..Default::default()
    };
    Ok(channels.iter().filter(|channel| !existing.contains(*channel)).map(to_entry).collect())
}
