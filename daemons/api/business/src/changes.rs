//! Replaces the payload of stored messages, and lists the edited messages (`docs/protocol/http.md` §7).

use std::borrow::Cow;
use std::time::Duration;

use wk_link::item::{EditNotice, Receivers};
use wk_link::record::Stored;
use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;
use wk_types::features::EDITS;
use wk_types::limits::PAYLOAD_BYTES_MAX;
use wk_types::{ChannelKey, MessageId, MessageSeq};

use crate::access::{View, unavailable};
use crate::dto::{AskedId, MessageUpdate, MessageUpdates, UpdatedMessage, UpdatedMessages, WithData};
use crate::error::{ApiError, Code};
use crate::events::view::{fill, is_open, streams};
use crate::history::{decode_page, name_as_asked, reference, strict_log};
use crate::ids::meant;
use crate::limits::{REQUEST_ID_BYTES_MAX, UPDATES_LIMIT, UPDATES_LIMIT_MAX};
use crate::node::Node;
use crate::sending::SETTING_STREAM;
use crate::text::unix_ms;
use crate::{beginnings, room};

const NOT_EDITED: &str = "编辑消息失败！";
const NOT_READ: &str = "获取消息失败！";
/// Flag of a command message.
const SYNC_ONCE: u8 = 4;

fn refuse(code: Code, text: impl Into<Cow<'static, str>>) -> ApiError {
    ApiError::Coded(code, text.into())
}

/// A user who may edit only their own messages.
#[derive(Debug, Clone, Copy)]
pub struct Author<'a> {
    pub uid: &'a str,
    /// Time after which a message cannot be edited any more.
    pub within: Duration,
}

impl Author<'_> {
    fn check(self, stored: &Stored<'_>, now_s: i64) -> Result<(), ApiError> {
        // If `client_seq` is 0, a backend sent the message in the name of the user.
        if stored.message.from_uid != self.uid || stored.message.client_seq == 0 {
            return Err(refuse(Code::NotYours, "only its author can edit this message"));
        }
        let age_s = u64::try_from(now_s.saturating_sub(stored.timestamp_s)).unwrap_or(0);
        if age_s > self.within.as_secs() { Err(refuse(Code::TooLate, "this message is too old to be edited")) } else { Ok(()) }
    }
}

/// `POST /message/update`. `author`: `None` for a backend, which may edit all messages.
///
/// # Errors
/// [`ApiError`]. The request can be repeated.
pub async fn update(node: &dyn Node, request: MessageUpdate, author: Option<Author<'_>>) -> Result<WithData<UpdatedMessage>, ApiError> {
    let channel = strict_log(&request.login_uid, &request.channel_id, request.channel_type)?;
    let asked = request.message_idstr.unwrap_or(request.message_id);
    let expected_version = checked(&request, asked)?;
    if node.features() < EDITS {
        let text = "升级后可用！ This comes 10 minutes after the upgrade, with several nodes by `wkctl nodes upgrade`";
        return Err(refuse(Code::Unavailable, text));
    }
    if request.expected_content_epoch.0.is_some_and(|epoch| epoch != node.content_epoch()) {
        return Err(refuse(Code::ContentEpochConflict, "a backup was restored since: read the message again"));
    }
    let (message_id, message_seq) = find(node, &channel, asked, author).await?;
    let ask = pb::EditRequest {
        channel: Some(reference(&channel)),
        message_seq: u32::try_from(message_seq).unwrap_or(u32::MAX),
        expected_version,
        request_id: request.request_id,
        payload: request.payload.0.into(),
    };
    let reply = node.edit(ask).await.map_err(unavailable(NOT_EDITED))?;
    match reply.result() {
        pb::EditResult::Done => {}
        pb::EditResult::Conflict => {
            let text = format!("the message has the version {}, not {expected_version}: read it again", reply.version);
            return Err(refuse(Code::VersionConflict, text));
        }
        pb::EditResult::Missing => return Err(missing()),
        pb::EditResult::Unspecified => return Err(unavailable(NOT_EDITED)(CallError::Mismatch.into())),
    }
    let pb::EditReply { version, time_ms: updated_at_ms, .. } = reply;
    let channel_id = &*channel.id;
    let channel_type = channel.kind;
    let receivers = Receivers::NONE;
    node.announce_edit(&EditNotice { updated_at_ms, message_id, message_seq, version, channel_type, channel_id, receivers });
    Ok(WithData::new(UpdatedMessage {
        message_id: message_id.to_string(),
        message_seq: message_seq.to_string(),
        version: version.to_string(),
        updated_at_ms,
    }))
}

/// Checks the fields of a request, without reading the message. Returns the expected version.
fn checked(request: &MessageUpdate, asked: AskedId) -> Result<u32, ApiError> {
    if asked.written <= 0 {
        return Err(ApiError::text("message_id不能为空！"));
    }
    if !(1..=PAYLOAD_BYTES_MAX).contains(&request.payload.0.len()) {
        return Err(ApiError::text("payload: expected 1 byte to 1 MiB, in base64"));
    }
    if request.request_id.len() > REQUEST_ID_BYTES_MAX {
        return Err(ApiError::Refused(format!("request_id: expected at most {REQUEST_ID_BYTES_MAX} bytes").into()));
    }
    let version = request.expected_version.0.and_then(|version| u32::try_from(version).ok());
    version.ok_or(ApiError::text("expected_version: expected the version of the message, \"0\" when it has none"))
}

fn missing() -> ApiError {
    refuse(Code::MessageNotFound, "the channel has no such message")
}

/// Id and sequence of a message that can be edited.
async fn find(
    node: &dyn Node,
    channel: &ChannelKey,
    asked: AskedId,
    author: Option<Author<'_>>,
) -> Result<(MessageId, MessageSeq), ApiError> {
    let ids = meant(node, channel, &[asked], NOT_EDITED).await;
    // The cluster did not answer, or the id could mean several messages.
    let ids = ids.map_err(|err| if err == ApiError::text(NOT_EDITED) { refuse(Code::Unavailable, NOT_EDITED) } else { err })?;
    let request = pb::FindRequest { channel: Some(reference(channel)), message_ids: ids, ..pb::FindRequest::default() };
    let failed = unavailable(NOT_EDITED);
    let reply = room::read(|| node.find(request.clone()), |reply: &pb::FindReply| reply.records.len()).await.map_err(&failed)?;
    let stored = Stored::read_all(&reply.records).map_err(|_| failed(CallError::Mismatch.into()))?;
    let Some(found @ Stored { message_seq, message, .. }) = stored.first() else { return Err(missing()) };
    author.map_or(Ok(()), |author| author.check(found, unix_ms() / 1000))?;
    if message.flags & SYNC_ONCE != 0 {
        return Err(refuse(Code::MessageNotUpdatable, "commands cannot be edited"));
    }
    // Only streams of backends count. Otherwise a user could set the stream bit, so that no moderator can recall the message.
    let is_stream = message.setting & SETTING_STREAM != 0 && !message.client_msg_no.is_empty() && message.client_seq == 0;
    if is_stream && is_open(node, channel, message.client_msg_no).await.map_err(&failed)? {
        return Err(refuse(Code::MessageNotUpdatable, "the stream has not ended yet"));
    }
    Ok((message.message_id, *message_seq))
}

/// `POST /channel/messageupdates`.
///
/// # Errors
/// [`ApiError`].
pub async fn list(node: &dyn Node, request: MessageUpdates) -> Result<UpdatedMessages, ApiError> {
    let channel = strict_log(&request.login_uid, &request.channel_id, request.channel_type)?;
    list_view(node, request, &View { channel, deleted: 0 }).await
}

/// Like [`list`], without the messages that the reader has deleted.
///
/// # Errors
/// [`ApiError`].
pub async fn list_view(node: &dyn Node, request: MessageUpdates, View { channel, deleted }: &View) -> Result<UpdatedMessages, ApiError> {
    // The epoch changes when a backup is restored. A client with another epoch may have edits that the restored backup lacks.
    let epoch = node.content_epoch();
    let asked = request.update_cursor;
    let failed = unavailable(NOT_READ);
    let cursor = asked.after_ms.filter(|_| asked.epoch.is_none_or(|known| known == epoch));
    let after_ms = i64::try_from(cursor.unwrap_or(0)).unwrap_or(i64::MAX);
    let limit = match (cursor, request.limit) {
        (None, _) => 0,
        (_, 0) => UPDATES_LIMIT,
        (_, limit) => limit.min(UPDATES_LIMIT_MAX),
    };
    let ask = pb::EditedRequest { channel: Some(reference(channel)), after_ms, limit };
    let reply = if node.features() < EDITS {
        pb::EditedReply { last_ms: after_ms, ..pb::EditedReply::default() }
    } else {
        room::read(|| node.edited(ask.clone()), |reply: &pb::EditedReply| reply.records.len()).await.map_err(&failed)?
    };
    let mut updates = decode_page(channel, &reply.records).map_err(&failed)?;
    let end = beginnings::of_one(node, &request.login_uid, channel).await.map_err(&failed)?;
    updates.retain(|message| message.message_seq > u64::from(end.max(*deleted)));
    fill(node, streams(channel, &mut updates).collect(), "").await.map_err(&failed)?;
    name_as_asked(&mut updates, &request.channel_id);
    let next_update_cursor = format!("{}.{epoch}", reply.last_ms);
    Ok(UpdatedMessages { updates, next_update_cursor, more: reply.more, reset_required: cursor.is_none() })
}

#[cfg(test)]
mod tests {
    use wk_link::record::Message;

    use super::*;

    #[test]
    fn authors_edit_their_own_messages_for_a_while() {
        let message = Message {
            message_id: 1,
            flags: 0,
            setting: 0,
            expire: 0,
            client_seq: 1,
            from_uid: "ann",
            client_msg_no: "",
            topic: "",
            stream_no: "",
            payload: b"x",
        };
        let stored = Stored { message_seq: 1, timestamp_s: 1000, message, edited: None };
        let check_one =
            |uid: &str, now_s: i64, stored: &Stored<'_>| match (Author { uid, within: Duration::from_secs(60) }).check(stored, now_s) {
                Err(ApiError::Coded(code, _)) => Some(code),
                other => other.err().map(|err| panic!("{err}")),
            };
        let check = |uid: &str, now_s: i64| check_one(uid, now_s, &stored);
        assert_eq!([check("ann", 1060), check("ann", 1061), check("ben", 1000)], [None, Some(Code::TooLate), Some(Code::NotYours)]);
        assert_eq!(check("ann", 900), None, "the clock of another node");
        let by_backend = Stored { message: Message { client_seq: 0, ..message }, ..stored };
        assert_eq!(check_one("ann", 1000, &by_backend), Some(Code::NotYours), "a backend wrote it in the name of ann");
    }
}
