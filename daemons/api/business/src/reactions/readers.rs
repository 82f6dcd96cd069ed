//! Divides the receivers of a channel into those who may read a message, and the others. These are the rules of
//! [`crate::access::authorize_read`], for all receivers at once. The channel worker leaves out users who are not
//! members, and banned users have no connections.

use tokio::sync::Semaphore;
use wk_proto::cluster::v1 as pb;
use wk_types::channel::{Recipients, recipients};
use wk_types::{ChannelKey, ChannelType};

use crate::history_start;
use crate::limits::{DELETED_CHATS_MEMBERS_MAX, DELETED_CHATS_PAGE_MEMBERS, REACTION_NOTICE_EXCEPTIONS_MAX};
use crate::node::deleted_chats::{ChatDeletion, DeletedChats};
use crate::node::queries::{channel_ref, conversation_query, lookup_all};
use crate::node::{Node, NodeError};
use crate::sync_commands::Audience;

#[derive(Debug, Default)]
pub(super) struct Readers<'a> {
    /// They may read the message, and all later ones.
    pub(super) full: Vec<Audience<'a>>,
    /// They may read the channel, but not this message.
    pub(super) partial: Vec<Audience<'a>>,
}

/// `None`: the readers cannot be found cheaply. `loads` limits the channels whose members are read at the same time.
pub(super) async fn find<'a>(
    node: &dyn Node,
    loads: &Semaphore,
    channel: &'a ChannelKey,
    message_seq: u64,
) -> Result<Option<Readers<'a>>, NodeError> {
    let uids = match recipients(channel.kind, &channel.id) {
        Recipients::Fixed(uids) => uids,
        Recipients::Members(_) if matches!(channel.kind, ChannelType::DATA | ChannelType::TEMP) => return Ok(None),
        Recipients::Members(visitor) => return find_members(node, loads, channel, visitor, message_seq).await,
    };
    let mut readers = Readers::default();
    for uid in uids {
        let is_hidden = is_hidden(node, uid, channel, message_seq).await?;
        let audiences = if is_hidden { &mut readers.partial } else { &mut readers.full };
        audiences.push(Audience::user(channel, uid));
    }
    Ok(Some(readers))
}

async fn find_members<'a>(
    node: &dyn Node,
    loads: &Semaphore,
    channel: &'a ChannelKey,
    visitor: Option<&str>,
    message_seq: u64,
) -> Result<Option<Readers<'a>>, NodeError> {
    let Some(cache) = node.deleted_chats() else { return Ok(None) };
    if cache.users_without(channel, u64::MAX).is_none() {
        let _permit = loads.acquire().await;
        load_deletions(node, cache, channel).await?;
    }
    let denied = scan(node, pb::List::Deny, channel, String::new(), REACTION_NOTICE_EXCEPTIONS_MAX).await?;
    let Some(mut hiding) = cache.users_without(channel, message_seq) else { return Ok(None) };
    if denied.more || hiding.len() > REACTION_NOTICE_EXCEPTIONS_MAX as usize {
        return Ok(None);
    }
    let mut except: Vec<String> = denied.members.into_iter().map(|member| member.uid).collect();
    hiding.retain(|uid| Some(uid.as_str()) != visitor);
    let mut partial = retain_members(node, channel, hiding).await?;
    if let Some(visitor) = visitor
        && is_hidden(node, visitor, channel, message_seq).await?
    {
        partial.push(visitor.to_owned());
    }
    partial.retain(|uid| !except.contains(uid));
    except.extend_from_slice(&partial);
    let mut readers = Readers { full: vec![Audience::Members { except }], partial: Vec::new() };
    if !partial.is_empty() {
        readers.partial.push(Audience::Users { uids: partial, channel_id: &channel.id });
    }
    Ok(Some(readers))
}

/// Whether a user has deleted the message, or it belongs to an erased user with the same uid.
async fn is_hidden(node: &dyn Node, uid: &str, channel: &ChannelKey, message_seq: u64) -> Result<bool, NodeError> {
    let conversation = lookup_all(node, vec![conversation_query(uid, channel)]);
    let (found, hidden_seq) = tokio::try_join!(conversation, history_start::hidden_seq(node, uid, channel))?;
    Ok(u64::from(found.first().map_or(0, deleted_seq).max(hidden_seq)) >= message_seq)
}

fn deleted_seq(response: &pb::QueryResult) -> u32 {
    response.conversation.as_ref().map_or(0, |row| row.deleted)
}

/// Removes the users who have left the channel.
async fn retain_members(node: &dyn Node, channel: &ChannelKey, uids: Vec<String>) -> Result<Vec<String>, NodeError> {
    if uids.is_empty() {
        return Ok(uids);
    }
    let queries = uids.iter().map(|uid| {
        let key = pb::MemberKey { list: Some(list_key(pb::List::Subscribers, channel)), member: uid.clone() };
        pb::Query { kind: Some(pb::query::Kind::Contains(key)) }
    });
    let found = lookup_all(node, queries.collect()).await?;
    Ok(uids.into_iter().zip(found).filter(|(_, response)| response.number > 0).map(|(uid, _)| uid).collect())
}

/// Fills the cache from the conversations of all members, unless they are too many.
async fn load_deletions(node: &dyn Node, cache: &DeletedChats, channel: &ChannelKey) -> Result<(), NodeError> {
    let count = pb::Query { kind: Some(pb::query::Kind::Count(list_key(pb::List::Subscribers, channel))) };
    if lookup_all(node, vec![count]).await?.iter().any(|count| count.number > DELETED_CHATS_MEMBERS_MAX) {
        return Ok(());
    }
    cache.begin_load(channel);
    let mut after = String::new();
    loop {
        let page = scan(node, pb::List::Subscribers, channel, after, DELETED_CHATS_PAGE_MEMBERS).await?;
        let Some(last) = page.members.last() else { break };
        after = last.uid.clone();
        let queries = page.members.iter().map(|member| conversation_query(&member.uid, channel));
        let found = lookup_all(node, queries.collect()).await?;
        let mut deletions = Vec::new();
        for (member, seq) in page.members.into_iter().zip(found.iter().map(deleted_seq)) {
            if seq > 0 {
                deletions.push(ChatDeletion { channel: channel.clone(), uid: member.uid, seq });
            }
        }
        cache.record(&deletions);
        if !page.more {
            break;
        }
    }
    cache.finish_load(channel);
    Ok(())
}

async fn scan(
    node: &dyn Node,
    list: pb::List,
    channel: &ChannelKey,
    after: String,
    limit: u32,
) -> Result<pb::ScanReply, NodeError> {
    node.call(pb::ScanRequest { list: Some(list_key(list, channel)), after, limit, changes_after: None }).await
}

fn list_key(list: pb::List, channel: &ChannelKey) -> pb::ListKey {
    pb::ListKey { list: list.into(), channel: Some(channel_ref(channel)) }
}
