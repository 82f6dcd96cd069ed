//! The message log of a channel: which channel a request names, and how its records become messages.

use wk_link::record::StoredMessage;
use wk_rpc::CallError;
use wk_telemetry::Damaged;
use wk_types::channel::person_channel_id;
use wk_types::limits::ID_BYTES_MAX;
use wk_types::{ChannelKey, ChannelType};

use crate::dto::MessageResp;
use crate::error::ApiError;
use crate::node::NodeError;

pub(crate) const CHANNEL_ID_REQUIRED: &str = "channel_id不能为空！";
pub(crate) const LOGIN_UID_REQUIRED: &str = "login_uid不能为空！";

/// A channel as one reader sees it: without the messages that this reader has deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChannelView {
    pub channel: ChannelKey,
    /// Messages up to this sequence are hidden, because the reader has deleted them. 0: none.
    pub deleted_seq: u32,
}

pub fn internal_channel_key(channel_id: &str, kind: ChannelType, login_uid: &str) -> ChannelKey {
    if kind == ChannelType::PERSON {
        ChannelKey::new(person_channel_id(login_uid, channel_id), kind)
    } else {
        ChannelKey::new(channel_id, kind)
    }
}

/// Returns the channel that a request names, for routes that the original does not have. Missing values are refused,
/// never guessed.
pub fn resolve_channel_strict(login_uid: &str, channel_id: &str, channel_type: u8) -> Result<ChannelKey, ApiError> {
    let kind = ChannelType(channel_type);
    if channel_id.trim().is_empty() {
        return Err(ApiError::bad_request(CHANNEL_ID_REQUIRED));
    }
    if kind.0 == 0 {
        return Err(ApiError::bad_request("channel_type不能为0"));
    }
    if kind == ChannelType::PERSON && login_uid.trim().is_empty() {
        return Err(ApiError::bad_request(LOGIN_UID_REQUIRED));
    }
    if channel_id.len().max(login_uid.len()) > 2 * ID_BYTES_MAX {
        return Err(ApiError::bad_request("频道ID过长！"));
    }
    Ok(internal_channel_key(channel_id, kind, login_uid))
}

/// Decodes the messages of a reply.
///
/// # Errors
/// [`CallError::Mismatch`] for broken records, which must not look like an empty page.
pub fn decode_messages(channel: &ChannelKey, records: &[u8]) -> Result<Vec<MessageResp>, NodeError> {
    let messages = StoredMessage::read_all(records).map_err(|err| {
        Damaged::Row.increment();
        tracing::error!(%err, ?channel, "cannot decode the records of a read");
        CallError::Mismatch
    })?;
    Ok(messages.iter().map(|stored| MessageResp::new(&channel.id, channel.kind, stored)).collect())
}

/// Gives messages the channel id from the request. Without this, a message from Ann to Ben has the channel id `ben`,
/// even when Ben reads his chat with `ann` (COMPAT). The SDK for browsers refuses such messages from version 1.4 on.
/// Backends that use this SDK send the user in both `uid` and `login_uid`.
pub fn set_channel_id(messages: &mut [MessageResp], channel_id: &str) {
    messages.iter_mut().for_each(|message| channel_id.clone_into(&mut message.channel_id));
}
