//! Decides whether a user is *entitled* to a conversation (`docs/reference/semantics.md` §7.1).
//!
//! From feature level 10 on, the owner of a channel records the membership in the conversation, so no list is read. A
//! row without a membership proves nothing: earlier releases have also created rows for users who are no members.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Membership;
use wk_types::channel::CMD_SUFFIX;
use wk_types::{ChannelKey, ChannelType};

use super::{head_query, read_recent_messages};
use crate::access::is_receiver_of;
use crate::limits::QUERIES_PER_LOOKUP;
use crate::node::queries::{channel_ref, lookup_all, to_channel_key};
use crate::node::{Node, NodeError};

/// Removes the items whose conversation has no membership, and is not justified by the lists of its channel.
pub(super) async fn retain_entitled<T: Send>(
    node: &dyn Node,
    uid: &str,
    kinds: pb::Kinds,
    items: &mut Vec<T>,
    row_of: fn(&T) -> Option<&pb::Conversation>,
) -> Result<(), NodeError> {
    let unchecked_channel = |item: &T| {
        let row = row_of(item).filter(|row| row.membership() == Membership::Unspecified)?;
        row.channel.as_ref().filter(|channel| channel.r#type != u32::from(ChannelType::PERSON.0)).map(to_channel_key)
    };
    let channels: Vec<ChannelKey> = items.iter().filter_map(unchecked_channel).collect();
    if !channels.is_empty() {
        let mut is_entitled = check_lists(node, uid, kinds, &channels).await?.into_iter();
        items.retain(|item| unchecked_channel(item).is_none() || is_entitled.next() == Some(true));
    }
    Ok(())
}

/// Returns for each channel whether its lists entitle the user to its chat, or to its commands.
pub(super) async fn check_lists(
    node: &dyn Node,
    uid: &str,
    kinds: pb::Kinds,
    channels: &[ChannelKey],
) -> Result<Vec<bool>, NodeError> {
    let is_chat = kinds == pb::Kinds::Chat;
    let mut is_entitled = is_receiver_of(node, uid, channels, is_chat).await?;
    if !is_chat {
        return Ok(is_entitled);
    }
    let mut may_lack_members = Vec::new();
    for (channel, is_entitled) in channels.iter().zip(&mut is_entitled) {
        *is_entitled |= matches!(channel.kind, ChannelType::PERSON | ChannelType::AGENT);
        if !*is_entitled && channel.kind.has_optional_members() {
            may_lack_members.push((channel, is_entitled));
        }
    }
    for chunk in may_lack_members.chunks_mut(QUERIES_PER_LOOKUP / 2) {
        let mut queries = Vec::new();
        for (channel, _) in &*chunk {
            let list = |list: pb::List| pb::ListKey { list: list.into(), channel: Some(channel_ref(channel)) };
            let denied = pb::MemberKey { list: Some(list(pb::List::Deny)), member: uid.to_owned() };
            let kinds = [pb::query::Kind::Count(list(pb::List::Subscribers)), pb::query::Kind::Contains(denied)];
            queries.extend(kinds.map(|kind| pb::Query { kind: Some(kind) }));
        }
        let responses = lookup_all(node, queries).await?;
        for ((_, is_entitled), pair) in chunk.iter_mut().zip(responses.chunks(2)) {
            **is_entitled = pair.iter().all(|response| response.number == 0);
        }
    }
    Ok(is_entitled)
}

/// Returns for each channel the last sequence that a sync may give to the user. `None`: all messages.
pub(super) async fn last_visible_seqs(
    node: &dyn Node,
    uid: &str,
    rows: &[(ChannelKey, Option<pb::Conversation>)],
) -> Result<Vec<Option<u32>>, NodeError> {
    let unchecked =
        rows.iter().filter(|(channel, row)| known_membership(channel, row.as_ref()) == Membership::Unspecified);
    let channels: Vec<_> = unchecked.map(|(channel, _)| ChannelKey::new(channel.routing_id(), channel.kind)).collect();
    let mut is_entitled = check_lists(node, uid, pb::Kinds::Chat, &channels).await?.into_iter();
    let mut last_seqs = Vec::with_capacity(rows.len());
    for (channel, row) in rows {
        last_seqs.push(match known_membership(channel, row.as_ref()) {
            Membership::Member => None,
            Membership::Denied => Some(0),
            Membership::Left => row.as_ref().map(|row| row.left),
            Membership::Unspecified => {
                if is_entitled.next() == Some(true) {
                    None
                } else {
                    Some(0)
                }
            }
        });
    }
    Ok(last_seqs)
}

/// Returns for each channel the time from which a removed member may see no edit. `None`: the user was not removed.
/// Unit: ms since 1970.
pub(super) async fn visible_edit_ends(
    node: &dyn Node,
    uid: &str,
    rows: &[(ChannelKey, Option<pb::Conversation>)],
) -> Result<Vec<Option<i64>>, NodeError> {
    let mut command_logs = Vec::new();
    for (channel, _) in rows.iter().filter(|(_, row)| tombstone(row).is_some()) {
        command_logs.push(ChannelKey::new([channel.routing_id(), CMD_SUFFIX].concat(), channel.kind));
    }
    let mut heads = read_recent_messages(node, &command_logs, |log| head_query(uid, log, 0), 0).await?.into_iter();
    let mut to_end_ms = |row: &pb::Conversation| {
        // The time of the row is that of the removal, unless the user has acknowledged commands since.
        let has_commands = heads.next().and_then(|recent| recent.head).is_some_and(|head| head.last > 0);
        if has_commands && row.commands > 0 { 0 } else { row.updated_at_ms }
    };
    Ok(rows.iter().map(|(_, row)| tombstone(row).map(&mut to_end_ms)).collect())
}

fn tombstone(row: &Option<pb::Conversation>) -> Option<&pb::Conversation> {
    row.as_ref().filter(|row| row.membership() == Membership::Left)
}

fn known_membership(channel: &ChannelKey, row: Option<&pb::Conversation>) -> Membership {
    match row {
        // The membership says nothing about the sequences of a command log.
        Some(row) if !channel.is_cmd() => row.membership(),
        _ => Membership::Unspecified,
    }
}
