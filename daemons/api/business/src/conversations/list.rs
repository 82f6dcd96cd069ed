//! The list of conversations in the form of the original's version 3 (`docs/reference/http.md` §8). It is a view of the
//! pages of `/conversation/sync`.

use super::ReadPermits;
use super::sync::sync_page;
use crate::config::Config;
use crate::dto::{
    Conversation, ConversationList, ConversationSync, ListConversations, ListedConversation, ListedMessage,
};
use crate::error::ApiError;
use crate::node::Node;

/// `POST /conversation/list`.
pub async fn list(
    node: &dyn Node,
    permits: &ReadPermits,
    config: &Config,
    request: ListConversations,
) -> Result<ConversationList, ApiError> {
    let (page, page_size) = match request.cursor.trim() {
        "" => (1, request.limit),
        cursor => parse_cursor(cursor).ok_or(ApiError::bad_request("cursor: expected the `next_cursor` of a page"))?,
    };
    let sync = ConversationSync {
        login_uid: request.uid.clone(),
        uid: request.uid,
        msg_count: 1,
        page: page.into(),
        page_size: page_size.into(),
        omit_open_streams: request.omit_open_streams,
        ..ConversationSync::default()
    };
    let found = sync_page(node, permits, config.conversations_max, sync).await?;
    Ok(ConversationList {
        conversations: found.items.into_iter().filter_map(to_listed).collect(),
        deletes: [],
        next_cursor: if found.has_more { format!("{}-{page_size}", page.saturating_add(1)) } else { String::new() },
        done: !found.has_more,
    })
}

/// Returns the number and the size of a page.
fn parse_cursor(cursor: &str) -> Option<(u32, u32)> {
    let (page, page_size) = cursor.split_once('-')?;
    Some((page.parse().ok().filter(|page| *page > 1)?, page_size.parse().ok()?))
}

fn to_listed(mut conversation: Conversation) -> Option<ListedConversation> {
    let server_timestamp_ms = conversation.timestamp * 1000;
    Some(ListedConversation {
        channel_id: conversation.channel_id,
        channel_type: conversation.channel_type,
        unread: conversation.unread,
        mention_seq: conversation.mention_seq,
        active_at: server_timestamp_ms * 1_000_000,
        last_message: ListedMessage { message: conversation.recents.pop()?, server_timestamp_ms },
    })
}
