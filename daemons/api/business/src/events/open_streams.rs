//! Leaves out the messages whose text still grows (`docs/reference/semantics.md` §12.6). The SDKs for phones keep the
//! first version of a message that they get, and would discard the finished one as a duplicate.

use wk_proto::cluster::v1 as pb;
use wk_types::ChannelKey;

use super::SETTING_STREAM;
use super::idle::has_content_field;
use super::stream_state::has_ended;
use crate::channel_log::decode_messages;
use crate::dto::MessageResp;
use crate::infra::memory_budget;
use crate::limits::OPEN_STREAM_AGE_MAX;
use crate::node::queries::channel_ref;
use crate::node::{Node, NodeError};

/// Removes the open streams from `messages`, and returns them. The stream fields must be filled in.
pub(crate) async fn take_open_streams(
    node: &dyn Node,
    channel: &ChannelKey,
    messages: &mut Vec<MessageResp>,
) -> Result<Vec<MessageResp>, NodeError> {
    let lacks_text =
        |message: &MessageResp| awaits_text(message) && !is_abandoned(message, node.status().clock.now_ms());
    let is_open = |message: &mut MessageResp| lacks_text(message) && !message.stream.as_deref().is_some_and(has_ended);
    let open = messages.extract_if(.., is_open).collect();
    // These have ended without a text, or between the reads of the message and of its stream.
    for message in messages.iter_mut().filter(|message| lacks_text(message)) {
        reload_payload(node, channel, message).await?;
    }
    Ok(open)
}

/// Whether the node will write the text of a stream into this message.
fn awaits_text(message: &MessageResp) -> bool {
    message.setting & SETTING_STREAM != 0
        && message.version.is_none()
        && !message.is_from_client
        && !message.client_msg_no.is_empty()
        && message.header.sync_once == 0
        && has_content_field(&message.payload)
}

fn is_abandoned(message: &MessageResp, now_ms: i64) -> bool {
    (now_ms / 1000).abs_diff(message.timestamp.into()) > OPEN_STREAM_AGE_MAX.as_secs()
}

async fn reload_payload(node: &dyn Node, channel: &ChannelKey, message: &mut MessageResp) -> Result<(), NodeError> {
    let seq = message.message_seq;
    let request =
        pb::ReadRequest { channel: Some(channel_ref(channel)), first: seq, last: seq, limit: 1, newest: true };
    let reply = memory_budget::read(|| node.call(request.clone()), |reply: &pb::ReadReply| reply.records.len()).await?;
    if let Some(current) = decode_messages(channel, &reply.records)?.pop() {
        message.payload = current.payload;
        message.version = current.version;
        message.updated_at_ms = current.updated_at_ms;
    }
    Ok(())
}
