//! Replaces the payload of stored messages, and lists the edited messages (`docs/reference/http.md` §7).

use std::borrow::Cow;
use std::time::Duration;

use serde::Deserialize;
use serde_json::value::RawValue;
use wk_link::item::{EditNotice, Receivers};
use wk_link::record::StoredMessage;
use wk_message_text::{RECALL_TYPE, is_recall};
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::MessageChange;
use wk_rpc::CallError;
use wk_types::features::{LEVEL_EDITS, LEVEL_MESSAGE_CHANGES};
use wk_types::limits::PAYLOAD_BYTES_MAX;
use wk_types::{ChannelKey, MessageId, MessageSeq};

use crate::access::to_unavailable;
use crate::channel_log::{ChannelView, decode_messages, resolve_channel_strict, set_channel_id};
use crate::dto::{
    DataResponse, ListUpdatesRequest, MessageResp, MessageUpdate, RequestedId, UpdatedMessage, UpdatedMessages,
};
use crate::error::{ApiError, ErrorCode};
use crate::events::SETTING_STREAM;
use crate::events::append::find_stream;
use crate::events::stream_state::{fill_stream_state, read_stream_status, select_stream_messages};
use crate::history_start;
use crate::infra::memory_budget;
use crate::limits::{REQUEST_ID_BYTES_MAX, UPDATES_LIMIT_DEFAULT, UPDATES_LIMIT_MAX};
use crate::message_ids::{find_record, message_not_found};
use crate::node::queries::{channel_ref, propose};
use crate::node::{Announcement, Node, NodeError};
use crate::sending::SYNC_ONCE;
use crate::sync_commands::SyncCommand;

const EDIT_FAILED: &str = "编辑消息失败！";
const READ_FAILED: &str = "获取消息失败！";

fn coded_error(code: ErrorCode, text: impl Into<Cow<'static, str>>) -> ApiError {
    ApiError::Coded(code, text.into())
}

/// A user who may edit only their own messages.
#[derive(Debug, Clone, Copy)]
pub struct Author<'a> {
    pub uid: &'a str,
    /// Time after which a message cannot be edited any more.
    pub edit_window: Duration,
}

impl Author<'_> {
    fn check_may_edit(self, stored: &StoredMessage<'_>, now_s: i64) -> Result<(), ApiError> {
        // If `client_seq` is 0, a backend sent the message in the name of the user.
        if stored.message.from_uid != self.uid || stored.message.client_seq == 0 {
            return Err(coded_error(ErrorCode::NotAuthor, "only its author can edit this message"));
        }
        if self.is_edited_by_backend(stored) {
            return Err(coded_error(
                ErrorCode::EditedByBackend,
                "a backend has edited or recalled this message, so you cannot edit it",
            ));
        }
        let age_s = u64::try_from(now_s.saturating_sub(stored.timestamp_s)).unwrap_or(0);
        if age_s > self.edit_window.as_secs() {
            Err(coded_error(ErrorCode::EditWindowExpired, "this message is too old to be edited"))
        } else {
            Ok(())
        }
    }

    /// Whether a backend made the last edit. Edits from before feature level 7 do not say who made them; of those, only
    /// a recall by somebody else counts.
    fn is_edited_by_backend(self, stored: &StoredMessage<'_>) -> bool {
        match stored.last_edit.map(|last_edit| last_edit.change) {
            Some(MessageChange::Unspecified) => {
                Recall::parse(stored.message.payload).is_some_and(|recall| recall.revoker != self.uid)
            }
            change => change == Some(MessageChange::BackendEdit),
        }
    }
}

/// Payload of a recalled message (`docs/build/messages.md`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recall {
    /// Who has recalled the message, as the payload says. May be empty.
    pub revoker: String,
}

impl Recall {
    /// Reads a payload. `None`: it is no recall.
    pub fn parse(payload: &[u8]) -> Option<Self> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Fields {
            r#type: Box<RawValue>,
            revoke: Box<RawValue>,
            revoker: Box<RawValue>,
        }
        let fields = serde_json::from_slice::<Fields>(payload)
            .ok()
            .filter(|fields| is_recall(fields.r#type.get(), fields.revoke.get()))?;
        Some(Self { revoker: serde_json::from_str(fields.revoker.get()).unwrap_or_default() })
    }

    /// Encodes the payload.
    pub fn to_payload(&self) -> Vec<u8> {
        let extra = [serde_json::json!({ "uid": self.revoker, "name": self.revoker })];
        let revoker = &self.revoker;
        let fields = serde_json::json!({ "type": RECALL_TYPE, "content": "{0} recalled a message", "extra": extra,
            "revoke": 1, "revoker": revoker });
        fields.to_string().into_bytes()
    }
}

/// Message that a request names.
struct EditTarget {
    id: MessageId,
    seq: MessageSeq,
    /// Refusal for a request that can only be a retry of the last edit. It applies if the request turns out to be a new
    /// one.
    error_unless_retry: Option<ApiError>,
    /// `client_msg_no` and state of the message's stream.
    stream: Option<(String, pb::Events)>,
}

/// Edited messages, in the order of their last edits.
pub(crate) struct EditedPage {
    pub(crate) messages: Vec<MessageResp>,
    /// Cursor for the next page. Unit: ms since 1970.
    pub(crate) last_ms: i64,
    pub(crate) has_more: bool,
}

/// `POST /message/update`. `author`: `None` for a backend, which may edit all messages.
///
/// # Errors
/// [`ApiError`]. The request can be repeated.
pub async fn update(
    node: &dyn Node,
    request: MessageUpdate,
    author: Option<Author<'_>>,
) -> Result<DataResponse<UpdatedMessage>, ApiError> {
    let channel = resolve_channel_strict(&request.login_uid, &request.channel_id, request.channel_type)?;
    let requested_id = request.message_idstr.unwrap_or(request.message_id);
    let expected_version = validate_request(&request, requested_id)?;
    if node.status().feature_level < LEVEL_EDITS {
        let text = "升级后可用！ This feature is enabled 10 minutes after the upgrade. In a cluster, enable it with `wkctl \
         nodes upgrade`";
        return Err(coded_error(ErrorCode::Unavailable, text));
    }
    if request.expected_content_epoch.0.is_some_and(|epoch| epoch != node.status().content_epoch) {
        return Err(coded_error(
            ErrorCode::ContentEpochConflict,
            "a backup was restored in the meantime: read the message again",
        ));
    }
    let EditTarget { id: message_id, seq: message_seq, error_unless_retry, stream } =
        find_editable(node, &channel, (requested_id, expected_version), author).await?;
    // After a timeout or between two keys, the backend could still add text to the message.
    let stream_to_close = stream.filter(|(_, events)| {
        !events.is_ended_by_backend() && (events.has_ended() || Recall::parse(&request.payload.0).is_some())
    });
    let edit_request = pb::EditRequest {
        channel: Some(channel_ref(&channel)),
        message_seq: u32::try_from(message_seq).unwrap_or(u32::MAX),
        expected_version,
        request_id: request.request_id,
        payload: request.payload.0.into(),
        change: if author.is_some() { MessageChange::UserEdit } else { MessageChange::BackendEdit }.into(),
    };
    let reply = node.call(edit_request).await.map_err(to_unavailable(EDIT_FAILED))?;
    match reply.result() {
        pb::EditResult::Done => {}
        pb::EditResult::Conflict => {
            return Err(error_unless_retry.unwrap_or_else(|| version_conflict(reply.version, expected_version)));
        }
        pb::EditResult::Missing => return Err(message_not_found()),
        pb::EditResult::Unspecified => return Err(to_unavailable(EDIT_FAILED)(CallError::Mismatch.into())),
    }
    let pb::EditReply { version, time_ms: updated_at_ms, .. } = reply;
    let channel_id = &*channel.id;
    let channel_type = channel.kind;
    let receivers = Receivers::NONE;
    node.announce(Announcement::Edit(&EditNotice {
        updated_at_ms,
        message_id,
        message_seq,
        version,
        channel_type,
        channel_id,
        receivers,
    }));
    if let Some((client_msg_no, _)) = stream_to_close {
        close_stream(node, &channel, &client_msg_no).await.map_err(to_unavailable(EDIT_FAILED))?;
    }
    if let Some(author) = author {
        SyncCommand::Extras.send(node, &channel, author.uid).await;
    }
    Ok(DataResponse::new(UpdatedMessage {
        message_id: message_id.to_string(),
        message_seq: message_seq.to_string(),
        version: version.to_string(),
        updated_at_ms,
    }))
}

/// Makes the node refuse all further events of a stream.
async fn close_stream(node: &dyn Node, channel: &ChannelKey, client_msg_no: &str) -> Result<(), NodeError> {
    let row = find_stream(node, client_msg_no).await?.filter(|row| row.channel == Some(channel_ref(channel)));
    if let Some(row) = row
        && node.status().feature_level >= LEVEL_MESSAGE_CHANGES
    {
        propose(node, vec![pb::StreamRow { deleted: true, ..row }.put_command(client_msg_no)]).await?;
        node.announce(Announcement::Deletion(&channel_ref(channel)));
    }
    Ok(())
}

fn version_conflict(version: u32, expected: u32) -> ApiError {
    coded_error(
        ErrorCode::VersionConflict,
        format!("the message has the version {version}, not {expected}: read it again"),
    )
}

/// Checks the fields of a request, without reading the message. Returns the expected version.
fn validate_request(request: &MessageUpdate, requested_id: RequestedId) -> Result<u32, ApiError> {
    if requested_id.literal <= 0 {
        return Err(ApiError::bad_request("message_id不能为空！"));
    }
    if !(1..=PAYLOAD_BYTES_MAX).contains(&request.payload.0.len()) {
        return Err(ApiError::bad_request("payload: expected 1 byte to 1 MiB, in base64"));
    }
    if request.request_id.len() > REQUEST_ID_BYTES_MAX {
        return Err(ApiError::Refused(format!("request_id: expected at most {REQUEST_ID_BYTES_MAX} bytes").into()));
    }
    let version = request.expected_version.0.and_then(|version| u32::try_from(version).ok());
    version
        .ok_or(ApiError::bad_request("expected_version: expected the version of the message, \"0\" when it has none"))
}

/// Finds a message, and checks that it can be edited.
async fn find_editable(
    node: &dyn Node,
    channel: &ChannelKey,
    (requested_id, expected_version): (RequestedId, u32),
    author: Option<Author<'_>>,
) -> Result<EditTarget, ApiError> {
    let records = find_record(node, channel, requested_id, EDIT_FAILED).await?;
    let to_api_error = to_unavailable(EDIT_FAILED);
    let messages = StoredMessage::read_all(&records).map_err(|_| to_api_error(CallError::Mismatch.into()))?;
    let Some(found @ StoredMessage { message_seq, message, .. }) = messages.first() else {
        return Err(message_not_found());
    };
    let error_unless_retry = match author.and_then(|author| author.check_may_edit(found, unix_ms() / 1000).err()) {
        Some(too_late @ ApiError::Coded(ErrorCode::EditWindowExpired, _)) if expected_version < found.version() => {
            Some(too_late)
        }
        Some(refusal) => return Err(refusal),
        None => None,
    };
    // The checks here are about the version that was read, so the edit must not apply to a later one.
    if expected_version > found.version() {
        return Err(version_conflict(found.version(), expected_version));
    }
    // Only commands and streams of backends count. Otherwise a user could set a flag, so that no moderator can recall
    // the message.
    if message.flags & SYNC_ONCE != 0 && message.client_seq == 0 {
        return Err(coded_error(ErrorCode::MessageNotUpdatable, "commands cannot be edited"));
    }
    let is_stream =
        message.setting & SETTING_STREAM != 0 && !message.client_msg_no.is_empty() && message.client_seq == 0;
    let mut stream = None;
    if is_stream {
        let events = read_stream_status(node, channel, message.client_msg_no).await.map_err(&to_api_error)?;
        // An event may have arrived between an earlier edit and its closing of the stream.
        let is_replaced = found.last_edit.is_some_and(|last| last.change == MessageChange::BackendEdit);
        if !events.is_editable() && !is_replaced {
            return Err(coded_error(ErrorCode::MessageNotUpdatable, "the stream has not ended yet"));
        }
        stream = Some((message.client_msg_no.to_owned(), events));
    }
    Ok(EditTarget { id: message.message_id, seq: *message_seq, error_unless_retry, stream })
}

/// `POST /channel/messageupdates`.
///
/// # Errors
/// [`ApiError`].
pub async fn list(node: &dyn Node, request: ListUpdatesRequest) -> Result<UpdatedMessages, ApiError> {
    let channel = resolve_channel_strict(&request.login_uid, &request.channel_id, request.channel_type)?;
    list_for_view(node, request, &ChannelView { channel, deleted_seq: 0 }).await
}

/// Like [`list`], without the messages that the reader has deleted.
///
/// # Errors
/// [`ApiError`].
pub async fn list_for_view(
    node: &dyn Node,
    request: ListUpdatesRequest,
    view: &ChannelView,
) -> Result<UpdatedMessages, ApiError> {
    // The epoch changes when a backup is restored. A client with another epoch may have edits that the restored backup
    // lacks.
    let epoch = node.status().content_epoch;
    let client_cursor = request.update_cursor;
    let is_same_epoch = client_cursor.epoch.is_none_or(|client_epoch| client_epoch == epoch);
    let cursor = if is_same_epoch { client_cursor.after_ms } else { None };
    let after_ms = i64::try_from(cursor.unwrap_or(0)).unwrap_or(i64::MAX);
    let limit = cursor.map_or(0, |_| updates_limit(request.limit));
    let EditedPage { messages: mut updates, last_ms, has_more } =
        read_edited(node, &request.login_uid, view, after_ms, limit).await?;
    fill_stream_state(node, select_stream_messages(&view.channel, &mut updates).collect(), "")
        .await
        .map_err(to_unavailable(READ_FAILED))?;
    set_channel_id(&mut updates, &request.channel_id);
    let next_update_cursor = format!("{last_ms}.{epoch}");
    Ok(UpdatedMessages { updates, next_update_cursor, more: has_more, reset_required: cursor.is_none() })
}

pub(crate) fn updates_limit(requested: u32) -> u32 {
    if requested == 0 { UPDATES_LIMIT_DEFAULT } else { requested.min(UPDATES_LIMIT_MAX) }
}

/// Reads up to `limit` messages that were edited after a time, and keeps those that `uid` sees.
pub(crate) async fn read_edited(
    node: &dyn Node,
    uid: &str,
    ChannelView { channel, deleted_seq }: &ChannelView,
    after_ms: i64,
    limit: u32,
) -> Result<EditedPage, ApiError> {
    let to_api_error = to_unavailable(READ_FAILED);
    let edited_request = pb::EditedRequest { channel: Some(channel_ref(channel)), after_ms, limit };
    let reply = if node.status().feature_level < LEVEL_EDITS {
        pb::EditedReply { last_ms: after_ms, ..pb::EditedReply::default() }
    } else {
        memory_budget::read(|| node.call(edited_request.clone()), |reply: &pb::EditedReply| reply.records.len())
            .await
            .map_err(&to_api_error)?
    };
    let mut messages = decode_messages(channel, &reply.records).map_err(&to_api_error)?;
    let hidden_seq = history_start::hidden_seq(node, uid, channel).await.map_err(&to_api_error)?;
    messages.retain(|message| message.message_seq > u64::from(hidden_seq.max(*deleted_seq)));
    Ok(EditedPage { messages, last_ms: reply.last_ms, has_more: reply.more })
}

#[cfg(test)]
mod tests {
    use wk_link::record::{EditInfo, Message};

    use super::*;

    #[test]
    fn author_may_edit_own_message_within_edit_window() {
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
        let stored = StoredMessage { message_seq: 1, timestamp_s: 1000, message, last_edit: None };
        let check_stored = |uid: &str, now_s: i64, stored: &StoredMessage<'_>| match (Author {
            uid,
            edit_window: Duration::from_secs(60),
        })
        .check_may_edit(stored, now_s)
        {
            Err(ApiError::Coded(code, _)) => Some(code),
            other => other.err().map(|err| panic!("{err}")),
        };
        let check = |uid: &str, now_s: i64| check_stored(uid, now_s, &stored);
        assert_eq!(
            [check("ann", 1060), check("ann", 1061), check("ben", 1000)],
            [None, Some(ErrorCode::EditWindowExpired), Some(ErrorCode::NotAuthor)]
        );
        assert_eq!(check("ann", 900), None, "the clock of another node");
        let by_backend = StoredMessage { message: Message { client_seq: 0, ..message }, ..stored };
        assert_eq!(
            check_stored("ann", 1000, &by_backend),
            Some(ErrorCode::NotAuthor),
            "a backend wrote it in the name of ann"
        );
        let check_after_edit = |change, revoker: &str| {
            let payload = Recall { revoker: revoker.into() }.to_payload();
            let edited = Some(EditInfo { version: 1, time_ms: 0, request_hash: 0, change });
            check_stored(
                "ann",
                1000,
                &StoredMessage { message: Message { payload: &payload, ..message }, last_edit: edited, ..stored },
            )
        };
        let backend_edit_error = Some(ErrorCode::EditedByBackend);
        assert_eq!(
            [check_after_edit(MessageChange::BackendEdit, "ann"), check_after_edit(MessageChange::UserEdit, "mod")],
            [backend_edit_error, None]
        );
        assert_eq!(
            [check_after_edit(MessageChange::Unspecified, "mod"), check_after_edit(MessageChange::Unspecified, "ann")],
            [backend_edit_error, None],
            "edits of release 0.3"
        );
    }
}
