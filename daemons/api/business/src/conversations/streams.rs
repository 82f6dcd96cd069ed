//! Stream messages among the newest messages of conversations (`docs/reference/semantics.md` §12.6).

use wk_types::ChannelKey;

use super::read_rows;
use crate::channel_log::ChannelView;
use crate::dto::{Conversation, MessageResp, MessageSync};
use crate::error::{ApiError, internal_error};
use crate::events::open_streams::OpenStreamFilter;
use crate::events::stream_state::{fill_stream_state, select_stream_messages};
use crate::history;
use crate::limits::PREVIEW_SEARCH_MESSAGES;
use crate::node::{Node, NodeError};

pub(super) const MESSAGES_READ_FAILED: &str = "获取最近消息失败！";

/// Adds the current state of stream messages to the conversations of `uid`. If open streams are left out, the
/// conversations look as if these had not begun. `omit_open`: `omit_open_streams` of the request.
pub(super) async fn with_stream_state(
    node: &dyn Node,
    uid: &str,
    mut conversations: Vec<(ChannelKey, Conversation)>,
    omit_open: Option<bool>,
) -> Result<Vec<Conversation>, ApiError> {
    let messages = conversations
        .iter_mut()
        .flat_map(|(channel, conversation)| select_stream_messages(channel, &mut conversation.recents))
        .collect();
    fill_stream_state(node, messages, "").await.map_err(to_api_error)?;
    let mut filter = OpenStreamFilter::new(uid, omit_open);
    for (channel, conversation) in &mut conversations {
        omit_open_streams(node, uid, &mut filter, channel, conversation).await?;
    }
    Ok(conversations.into_iter().map(|(_, conversation)| conversation).collect())
}

async fn omit_open_streams(
    node: &dyn Node,
    uid: &str,
    filter: &mut OpenStreamFilter<'_>,
    channel: &ChannelKey,
    conversation: &mut Conversation,
) -> Result<(), ApiError> {
    let mut open = filter.take(node, channel, &mut conversation.recents).await.map_err(to_api_error)?;
    let Some(oldest_open) = open.last() else { return Ok(()) };
    if conversation.recents.is_empty() && oldest_open.message_seq > 1 {
        let mut older = Box::pin(read_up_to(node, uid, channel, oldest_open.message_seq - 1)).await?;
        open.extend(filter.take(node, channel, &mut older).await.map_err(to_api_error)?);
        conversation.recents.extend(older.pop());
    }
    // A phone counts the message when it arrives, at the end of the stream.
    for message in open.iter().filter(|message| message.message_seq > u64::from(conversation.readed_to_msg_seq)) {
        conversation.unread = conversation.unread.saturating_sub((message.header.red_dot == 1).into());
    }
    conversation.describe_newest_message();
    conversation.mention_seq.take_if(|seq| *seq > conversation.last_msg_seq);
    Ok(())
}

/// Reads the newest messages up to `seq` that the user sees, in ascending order.
async fn read_up_to(node: &dyn Node, uid: &str, channel: &ChannelKey, seq: u64) -> Result<Vec<MessageResp>, ApiError> {
    let mut rows = read_rows(node, uid, std::slice::from_ref(channel)).await.map_err(to_api_error)?;
    let deleted_seq = rows.pop().and_then(|(_, row)| row).map_or(0, |row| row.deleted);
    let request = MessageSync {
        login_uid: uid.to_owned(),
        start_message_seq: seq,
        limit: PREVIEW_SEARCH_MESSAGES,
        omit_open_streams: Some(false),
        ..MessageSync::default()
    };
    Ok(history::sync_for_view(node, request, &ChannelView { channel: channel.clone(), deleted_seq }).await?.messages)
}

fn to_api_error(err: NodeError) -> ApiError {
    internal_error(MESSAGES_READ_FAILED, &err)
}
