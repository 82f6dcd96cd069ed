//! Builds the request for a dead letter that an operator sends again.

use bytes::Bytes;
use wk_config::events::MSG_UPDATED;
use wk_journal::FailureKind;
use wk_journal::dead_letters::{DeadLetterStore, ResendOutcome, Resender};
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as cluster;
use wk_proto::cluster::v1::MessageChange;
use wk_proto::cluster::v1::dead_letter::Content;
use wk_rpc::CallError;
use wk_telemetry::OkOrReport as _;
use wk_types::ChannelType;

use super::{Endpoints, offline_dead_letters};
use crate::webhook::notify::encode_message;

/// Sends dead letters to an endpoint again.
pub(super) struct DeadLetterResender<'a> {
    pub(super) endpoints: &'a dyn Endpoints,
    pub(super) dead_letters: &'a dyn DeadLetterStore,
    pub(super) name: &'a str,
}

#[tonic::async_trait]
impl Resender for DeadLetterResender<'_> {
    async fn send(&self, dead_letter: &cluster::DeadLetter) -> Result<ResendOutcome, CallError> {
        let (body, for_agent) = match &dead_letter.content {
            Some(Content::Body(body)) => {
                match offline_dead_letters::refresh_body(self.dead_letters, &dead_letter.event, body).await? {
                    Some(body) => (body.into(), false),
                    None => return Ok(ResendOutcome::Obsolete),
                }
            }
            Some(Content::Message(position)) => {
                match message_body(self.dead_letters, position, dead_letter.event == MSG_UPDATED).await? {
                    Some(found) => found,
                    None => return Ok(ResendOutcome::Obsolete),
                }
            }
            Some(Content::Skipped(_)) | None => {
                return Ok(ResendOutcome::Refused(
                    "these messages were skipped together: your backend can read them with /channel/messagesync".into(),
                ));
            }
        };
        Ok(match self.endpoints.send(self.name, &dead_letter.event, body, for_agent).await {
            Ok(()) => ResendOutcome::Accepted,
            Err(failure) if failure.kind == FailureKind::Unavailable => ResendOutcome::Unavailable(failure.reason),
            Err(failure) => ResendOutcome::Refused(failure.reason),
        })
    }
}

/// Builds the body for a message. Also returns true if the message is in an agent channel. `None`: the message has been
/// deleted.
async fn message_body(
    dead_letters: &dyn DeadLetterStore,
    position: &cluster::Position,
    is_update: bool,
) -> Result<Option<(Bytes, bool)>, CallError> {
    let reply = dead_letters
        .find_messages(cluster::FindRequest {
            channel: position.channel.clone(),
            seqs: vec![position.seq],
            ..Default::default()
        })
        .await?;
    let channel = position.channel.clone().unwrap_or_default();
    let channel_type = ChannelType(u8::try_from(channel.r#type).unwrap_or(0));
    let messages = StoredMessage::read_all(&reply.records).ok_or_report_row("message row", &channel.id);
    let Some(stored_message) = messages.unwrap_or_default().pop() else {
        return Ok(None);
    };
    let change = match stored_message.last_edit.map(|last_edit| last_edit.change) {
        _ if !is_update => MessageChange::Unspecified,
        Some(MessageChange::Unspecified) => MessageChange::BackendEdit,
        Some(change) => change,
        // Only the end of a stream is reported without an edit.
        None => MessageChange::StreamEnd,
    };
    Ok(encode_message(&channel, &stored_message, change)
        .map(|json| ([b"[", &json[..], b"]"].concat().into(), channel_type == ChannelType::AGENT)))
}
