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

/// Leaves the open streams out of one response, if its reader must not get them.
pub(crate) struct OpenStreamFilter<'a> {
    uid: &'a str,
    /// `None`: the reader's connections decide, as soon as there is an open stream.
    omits: Option<bool>,
}

impl<'a> OpenStreamFilter<'a> {
    /// `omits`: `omit_open_streams` of the request.
    pub(crate) fn new(uid: &'a str, omits: Option<bool>) -> Self {
        Self { uid, omits }
    }

    /// Removes the open streams from `messages`, and returns them. The stream fields must be filled in.
    pub(crate) async fn take(
        &mut self,
        node: &dyn Node,
        channel: &ChannelKey,
        messages: &mut Vec<MessageResp>,
    ) -> Result<Vec<MessageResp>, NodeError> {
        let lacks_text =
            |message: &MessageResp| awaits_text(message) && !is_abandoned(message, node.status().clock.now_ms());
        if self.omits.is_none() && messages.iter().any(lacks_text) {
            self.omits = Some(Box::pin(may_have_phone_online(node, self.uid)).await);
        }
        if self.omits != Some(true) {
            return Ok(Vec::new());
        }
        let is_open =
            |message: &mut MessageResp| lacks_text(message) && !message.stream.as_deref().is_some_and(has_ended);
        let open = messages.extract_if(.., is_open).collect();
        // These have ended without a text, or between the reads of the message and of its stream.
        for message in messages.iter_mut().filter(|message| lacks_text(message)) {
            reload_payload(node, channel, message).await?;
        }
        Ok(open)
    }
}

/// Whether the user has a connection without events. In doubt it has one: a phone would keep the empty text for good,
/// while a browser only misses it until its next read.
async fn may_have_phone_online(node: &dyn Node, uid: &str) -> bool {
    if uid.is_empty() {
        return false;
    }
    match node.online_conns(vec![uid.to_owned()]).await {
        Ok(conns) => conns.iter().any(|conn| conn.lacks_events),
        Err(err) => {
            tracing::debug!(%err, "cannot look up the connections of a reader");
            true
        }
    }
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
