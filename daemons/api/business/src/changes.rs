//! Replaces the payload of stored messages, and lists the edited messages (`docs/protocol/http.md` §7).

use std::borrow::Cow;
use std::time::Duration;

use serde::Deserialize;
use wk_link::item::{Deliver, EditNotice, Receivers};
use wk_link::record::Stored;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::MessageChange;
use wk_rpc::CallError;
use wk_types::channel::{Source, named_id, source};
use wk_types::features::{CHANGES, EDITS};
use wk_types::limits::PAYLOAD_BYTES_MAX;
use wk_types::{ChannelKey, ChannelType, MessageId, MessageSeq};

use crate::access::{View, unavailable};
use crate::dto::{AskedId, Blob, MessageSend, MessageUpdate, MessageUpdates, SendHeader, UpdatedMessage, UpdatedMessages, WithData};
use crate::error::{ApiError, Code};
use crate::events::append::stream_of;
use crate::events::view::{fill, status, streams};
use crate::history::{decode_page, name_as_asked, reference, strict_log};
use crate::ids::meant;
use crate::limits::{REQUEST_ID_BYTES_MAX, UPDATES_LIMIT, UPDATES_LIMIT_MAX};
use crate::node::{Node, NodeError};
use crate::sending::{self, SETTING_STREAM, SYNC_ONCE};
use crate::text::unix_ms;
use crate::{beginnings, room};

const NOT_EDITED: &str = "编辑消息失败！";
const NOT_READ: &str = "获取消息失败！";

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
        if self.is_overruled(stored) {
            return Err(refuse(Code::EditedByBackend, "a backend has edited or recalled this message, so you cannot edit it"));
        }
        let age_s = u64::try_from(now_s.saturating_sub(stored.timestamp_s)).unwrap_or(0);
        if age_s > self.within.as_secs() { Err(refuse(Code::TooLate, "this message is too old to be edited")) } else { Ok(()) }
    }

    /// Whether a backend made the last edit. Edits from before feature level 7 do not say who made them; of those, only a recall by somebody else counts.
    fn is_overruled(self, stored: &Stored<'_>) -> bool {
        match stored.edited.map(|edited| edited.change) {
            Some(MessageChange::Unspecified) => Recall::of(stored.message.payload).is_some_and(|recall| recall.revoker != self.uid),
            change => change == Some(MessageChange::BackendEdit),
        }
    }
}

/// Payload of a recalled message (`docs/edits.md`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recall {
    /// Who has recalled the message, as the payload says. May be empty.
    pub revoker: String,
}

impl Recall {
    /// Message type of a recall.
    const TYPE: u32 = 1999;

    /// Reads a payload. `None`: it is no recall.
    pub fn of(payload: &[u8]) -> Option<Self> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Fields {
            r#type: serde_json::Value,
            revoke: serde_json::Value,
            revoker: serde_json::Value,
        }
        let fields = serde_json::from_slice::<Fields>(payload).ok().filter(|fields| fields.r#type == Self::TYPE || fields.revoke == 1)?;
        Some(Self { revoker: fields.revoker.as_str().unwrap_or_default().to_owned() })
    }

    /// Encodes the payload.
    pub fn payload(&self) -> Vec<u8> {
        let (extra, revoker) = ([serde_json::json!({ "uid": self.revoker, "name": self.revoker })], &self.revoker);
        let fields =
            serde_json::json!({ "type": Self::TYPE, "content": "{0} recalled a message", "extra": extra, "revoke": 1, "revoker": revoker });
        fields.to_string().into_bytes()
    }
}

/// Message that a request names.
struct Target {
    id: MessageId,
    seq: MessageSeq,
    /// Refusal for a request that can only be a retry of the last edit. It applies if the request turns out to be a new one.
    unless_retry: Option<ApiError>,
    /// Client number and state of the message's stream.
    stream: Option<(String, pb::Events)>,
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
    let Target { id: message_id, seq: message_seq, unless_retry, stream } = find(node, &channel, (asked, expected_version), author).await?;
    // After a timeout or between two keys, the backend could still add text to the message.
    let stream_to_close =
        stream.filter(|(_, events)| !events.is_final() && (events.has_ended() || Recall::of(&request.payload.0).is_some()));
    let ask = pb::EditRequest {
        channel: Some(reference(&channel)),
        message_seq: u32::try_from(message_seq).unwrap_or(u32::MAX),
        expected_version,
        request_id: request.request_id,
        payload: request.payload.0.into(),
        change: if author.is_some() { MessageChange::UserEdit } else { MessageChange::BackendEdit }.into(),
    };
    let reply = node.edit(ask).await.map_err(unavailable(NOT_EDITED))?;
    match reply.result() {
        pb::EditResult::Done => {}
        pb::EditResult::Conflict => return Err(unless_retry.unwrap_or_else(|| conflict(reply.version, expected_version))),
        pb::EditResult::Missing => return Err(missing()),
        pb::EditResult::Unspecified => return Err(unavailable(NOT_EDITED)(CallError::Mismatch.into())),
    }
    let pb::EditReply { version, time_ms: updated_at_ms, .. } = reply;
    let channel_id = &*channel.id;
    let channel_type = channel.kind;
    let receivers = Receivers::NONE;
    node.announce_edit(&EditNotice { updated_at_ms, message_id, message_seq, version, channel_type, channel_id, receivers });
    if let Some((client_msg_no, _)) = stream_to_close {
        close_stream(node, &channel, &client_msg_no).await.map_err(unavailable(NOT_EDITED))?;
    }
    if let Some(author) = author {
        notify_phones(node, &channel, author.uid).await;
    }
    Ok(WithData::new(UpdatedMessage {
        message_id: message_id.to_string(),
        message_seq: message_seq.to_string(),
        version: version.to_string(),
        updated_at_ms,
    }))
}

/// Makes the node refuse all further events of a stream.
async fn close_stream(node: &dyn Node, channel: &ChannelKey, client_msg_no: &str) -> Result<(), NodeError> {
    let row = stream_of(node, client_msg_no).await?.filter(|row| row.channel == Some(reference(channel)));
    if let Some(row) = row.filter(|_| node.features() >= CHANGES) {
        node.propose(vec![pb::StreamRow { deleted: true, ..row }.put(client_msg_no)]).await?;
        node.announce_deletion(&reference(channel));
    }
    Ok(())
}

/// Sends the command `syncMessageExtra`, after which the mobile SDKs fetch the edits of a channel. It is not stored, because they also fetch them
/// when a chat is opened. An empty `sender` is the system account.
pub async fn notify_phones(node: &dyn Node, channel: &ChannelKey, sender: &str) {
    // The two users of a chat know it under different names. An empty list means all members.
    let commands: Vec<(Vec<String>, &str)> = match source(channel.kind, &channel.id) {
        Source::Fixed(uids) => uids.into_iter().map(|uid| (vec![uid.to_owned()], name_for(channel, uid))).collect(),
        Source::Members(_) => vec![(Vec::new(), &channel.id)],
    };
    for (subscribers, channel_id) in commands {
        let param = serde_json::json!({ "channel_id": channel_id, "channel_type": channel.kind.0 });
        let request = MessageSend {
            header: SendHeader { no_persist: 1, sync_once: 1, ..SendHeader::default() },
            client_msg_no: format!("{}{}", Deliver::EDIT_COMMAND, sending::fresh_number()),
            from_uid: sender.to_owned(),
            channel_id: if subscribers.is_empty() { channel_id.to_owned() } else { String::new() },
            channel_type: if subscribers.is_empty() { channel.kind.0 } else { 0 },
            subscribers,
            payload: Blob(serde_json::json!({ "type": 99, "cmd": "syncMessageExtra", "param": param }).to_string().into_bytes()),
            ..MessageSend::default()
        };
        if let Err(err) = sending::send(node, request).await {
            tracing::debug!(%err, channel_id, "cannot notify phones of an edit");
        }
    }
}

/// Id under which a user knows a chat of two. For an agent channel, that is the agent for its user, and the internal id for the agent.
fn name_for<'a>(channel: &'a ChannelKey, uid: &str) -> &'a str {
    let agent = channel.id.strip_prefix(uid).and_then(|rest| rest.strip_prefix('@')).filter(|_| channel.kind == ChannelType::AGENT);
    agent.unwrap_or_else(|| named_id(channel.kind, &channel.id, "", uid))
}

fn conflict(version: u32, expected: u32) -> ApiError {
    refuse(Code::VersionConflict, format!("the message has the version {version}, not {expected}: read it again"))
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

/// Finds a message, and checks that it can be edited.
async fn find(
    node: &dyn Node,
    channel: &ChannelKey,
    (asked, expected): (AskedId, u32),
    author: Option<Author<'_>>,
) -> Result<Target, ApiError> {
    let ids = meant(node, channel, &[asked], NOT_EDITED).await;
    // The cluster did not answer, or the id could mean several messages.
    let ids = ids.map_err(|err| if err == ApiError::text(NOT_EDITED) { refuse(Code::Unavailable, NOT_EDITED) } else { err })?;
    let request = pb::FindRequest { channel: Some(reference(channel)), message_ids: ids, ..pb::FindRequest::default() };
    let failed = unavailable(NOT_EDITED);
    let reply = room::read(|| node.find(request.clone()), |reply: &pb::FindReply| reply.records.len()).await.map_err(&failed)?;
    let stored = Stored::read_all(&reply.records).map_err(|_| failed(CallError::Mismatch.into()))?;
    let Some(found @ Stored { message_seq, message, .. }) = stored.first() else { return Err(missing()) };
    let unless_retry = match author.and_then(|author| author.check(found, unix_ms() / 1000).err()) {
        Some(late @ ApiError::Coded(Code::TooLate, _)) if expected < found.version() => Some(late),
        Some(refusal) => return Err(refusal),
        None => None,
    };
    // The checks here are about the version that was read, so the edit must not apply to a later one.
    if expected > found.version() {
        return Err(conflict(found.version(), expected));
    }
    // Only commands and streams of backends count. Otherwise a user could set a flag, so that no moderator can recall the message.
    if message.flags & SYNC_ONCE != 0 && message.client_seq == 0 {
        return Err(refuse(Code::MessageNotUpdatable, "commands cannot be edited"));
    }
    let is_stream = message.setting & SETTING_STREAM != 0 && !message.client_msg_no.is_empty() && message.client_seq == 0;
    let mut stream = None;
    if is_stream {
        let events = status(node, channel, message.client_msg_no).await.map_err(&failed)?;
        // An event may have arrived between an earlier edit and its closing of the stream.
        let is_replaced = found.edited.is_some_and(|last| last.change == MessageChange::BackendEdit);
        if !events.is_finished() && !is_replaced {
            return Err(refuse(Code::MessageNotUpdatable, "the stream has not ended yet"));
        }
        stream = Some((message.client_msg_no.to_owned(), events));
    }
    Ok(Target { id: message.message_id, seq: *message_seq, unless_retry, stream })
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
    use wk_link::record::{Edited, Message};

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
        let after = |change, revoker: &str| {
            let payload = Recall { revoker: revoker.into() }.payload();
            let edited = Some(Edited { version: 1, time_ms: 0, request: 0, change });
            check_one("ann", 1000, &Stored { message: Message { payload: &payload, ..message }, edited, ..stored })
        };
        let closed = Some(Code::EditedByBackend);
        assert_eq!([after(MessageChange::BackendEdit, "ann"), after(MessageChange::UserEdit, "mod")], [closed, None]);
        assert_eq!(
            [after(MessageChange::Unspecified, "mod"), after(MessageChange::Unspecified, "ann")],
            [closed, None],
            "edits of release 0.3"
        );
    }
}
