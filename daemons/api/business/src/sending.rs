//! Sends messages of backends.

mod batch_msg_nos;

use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};
use tokio::time::{Instant, timeout_at};
use wk_link::item::{Body as _, ChannelSend, Receivers};
use wk_link::record::Message;
use wk_types::channel::{
    CMD_SUFFIX, ONLINE_CMD_CHANNEL, SYSTEM_DEVICE_ID, has_special_chars, internal_id, split_person_id,
};
use wk_types::limits::{ID_BYTES_MAX, PAYLOAD_BYTES_MAX};
use wk_types::{ChannelKey, ChannelType, ConnId, MessageId, MessageSeq, Reason, SYSTEM_UID};

use self::batch_msg_nos::BatchMsgNos;
use crate::channels::set_temp_members;
use crate::dto::{BatchSendResult, MessageSend, MessageSendBatch, SendHeader, SendResult, SentMessage, Status};
use crate::error::{ApiError, BUSY, INVALID_CHANNEL_ID, PAYLOAD_TOO_LARGE, internal_error};
use crate::events::append::register_stream;
use crate::events::{SETTING_STREAM, idle};
use crate::infra::text::{fnv1a64, hex};
use crate::limits::{COMMAND_RECEIVERS_BYTES, SENDBATCH_CONCURRENCY, SENDBATCH_DEADLINE, SENDBATCH_TIME_LIMIT};
use crate::node::{Node, NodeError};
use crate::tags::{self, read_receivers};

const INVALID_TARGET: &str = "无法处理发送消息请求！";
const PAYLOAD_EMPTY: &str = "payload不能为空！";
const SEND_FAILED: &str = "发送消息失败！";
const SEND_TIMED_OUT: &str = "发送消息超时！";
/// Text of a refused message in a batch, followed by the reason code.
const REFUSED_PREFIX: &str = "消息被拒绝！reason ";
/// In Chinese and English, because people read it while they migrate to this server.
const IMPORTING: &str = "频道正在导入历史消息，暂时不能发送！ An import has closed this channel until its old messages are imported; \
 `wkctl import` shows the progress, `wkctl import --stop` opens it";

/// Flag of a message that is not stored.
pub(crate) const NO_PERSIST: u8 = 1;
/// Flag of a command message.
pub const SYNC_ONCE: u8 = 4;

const _: () =
    assert!(!SYSTEM_DEVICE_ID.is_empty(), "ChannelSend.system_device needs a system device id that is not empty");

/// Response of `/message/send`.
#[derive(Debug, PartialEq, Eq)]
pub enum SendResponse {
    /// The message went to a channel, or was refused.
    Channel(SendResult),
    /// The message went to a list of users.
    Subscribers(Status),
}

impl SendResponse {
    /// Reason why a rule, a hook or a plugin refused the message. `None`: it was sent.
    #[must_use]
    pub fn refusal_reason(&self) -> Option<Reason> {
        match self {
            Self::Channel(sent) => sent.data.reason.map(Reason),
            Self::Subscribers(_) => None,
        }
    }
}

/// Response of a channel's owner to a message.
#[derive(Debug, Clone, Copy)]
struct Outcome {
    /// For a repetition with the same number and payload, id and sequence are those of the first message.
    message_id: MessageId,
    message_seq: MessageSeq,
    reason: Reason,
}

impl Outcome {
    const NO_RECEIVERS: Self = Self { message_id: 0, message_seq: 0, reason: Reason::SUCCESS };
}

/// Message that is ready to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
struct OutgoingMessage {
    channel: ChannelKey,
    /// Channel id as the sender named it. Empty if it can be derived from the internal id.
    external_id: String,
    flags: u8,
    setting: u8,
    expire: u32,
    from_uid: String,
    client_msg_no: String,
    payload: Vec<u8>,
}

/// How the message of a `/message/send` request is delivered.
#[derive(Debug, PartialEq, Eq)]
enum DeliveryPlan {
    Channel(OutgoingMessage),
    /// Stored command to these users, through a temporary channel with this base id.
    Subscribers {
        temp_channel_id: String,
        members: Vec<String>,
        message: OutgoingMessage,
    },
    /// Message that is not stored, to the users of a tag.
    Tagged {
        tag: ChannelKey,
        message: OutgoingMessage,
    },
    /// Command that is not stored, to those of these users who are online.
    Online {
        receivers: Vec<String>,
        message: OutgoingMessage,
    },
}

/// `POST /message/send`. Returns when the message is stored, or refused by the rules. COMPAT: both responses have
/// status 200.
///
/// # Errors
/// [`ApiError`] for an illegal request, when the message was not stored, or after a timeout. After a timeout it may
/// still be stored.
pub async fn send(node: &dyn Node, request: MessageSend) -> Result<SendResponse, ApiError> {
    send_idempotent(node, request, new_client_msg_no()).await
}

/// Like [`send`]. `default_msg_no` is used as the `client_msg_no` if the request has none. A retry uses the same
/// number, so that the message is stored once.
///
/// # Errors
/// Same as [`send`].
pub async fn send_idempotent(
    node: &dyn Node,
    request: MessageSend,
    default_msg_no: String,
) -> Result<SendResponse, ApiError> {
    match plan_delivery(request, default_msg_no)? {
        DeliveryPlan::Channel(message) => {
            let sent = dispatch(node, &message, &[]).await.map_err(|err| send_error(&err))?;
            if message.setting & SETTING_STREAM != 0 && sent.reason.is_success() {
                let needs_idle_timeout =
                    message.flags & (NO_PERSIST | SYNC_ONCE) == 0 && idle::has_content_field(&message.payload);
                let register = register_stream(
                    node,
                    &message.channel,
                    &message.from_uid,
                    &message.client_msg_no,
                    sent.message_id,
                    needs_idle_timeout,
                );
                register.await.map_err(|err| send_error(&err))?;
            }
            Ok(channel_response(message.client_msg_no, sent))
        }
        DeliveryPlan::Subscribers { temp_channel_id, members, message } => {
            set_temp_members(node, &temp_channel_id, &members).await?;
            let sent = dispatch(node, &message, &[]).await.map_err(|err| send_error(&err))?;
            Ok(subscribers_response(message.client_msg_no, sent))
        }
        DeliveryPlan::Tagged { tag, message } => {
            let receivers = normalize_receivers(read_receivers(node, &tag).await?);
            let sent = dispatch_chunked(node, &message, &receivers).await?;
            Ok(channel_response(message.client_msg_no, sent))
        }
        DeliveryPlan::Online { receivers, message } => {
            let sent = dispatch_chunked(node, &message, &receivers).await?;
            Ok(subscribers_response(message.client_msg_no, sent))
        }
    }
}

fn channel_response(client_msg_no: String, Outcome { message_id, message_seq, reason }: Outcome) -> SendResponse {
    let refusal = if reason.is_success() { None } else { Some(reason.0) };
    let data = SentMessage { client_msg_no, message_id, message_idstr: message_id.to_string(), reason: refusal };
    SendResponse::Channel(SendResult { status: 200, data, message_id, message_seq, reason: reason.0 })
}

/// COMPAT: the response about a command to users has only a status, except when the command was refused.
fn subscribers_response(client_msg_no: String, outcome: Outcome) -> SendResponse {
    if outcome.reason.is_success() {
        SendResponse::Subscribers(Status::OK)
    } else {
        channel_response(client_msg_no, outcome)
    }
}

/// `POST /message/sendbatch`: sends one person message to each user. An invalid uid or a refused message fails only for
/// that user. Users whose message was not started within [`SENDBATCH_TIME_LIMIT`] fail too. `base_msg_no`: base of the
/// `client_msg_no`s of the messages, if the request has no number. A retry uses the same one.
///
/// # Errors
/// [`ApiError`] for an illegal request.
pub async fn send_batch(
    node: &dyn Node,
    request: MessageSendBatch,
    base_msg_no: &str,
) -> Result<BatchSendResult, ApiError> {
    if request.from_uid.trim().is_empty() {
        return Err(ApiError::bad_request("from_uid不能为空！"));
    }
    if request.subscribers.is_empty() {
        return Err(ApiError::bad_request("subscribers不能为空！"));
    }
    if request.payload.0.is_empty() {
        return Err(ApiError::bad_request(PAYLOAD_EMPTY));
    }
    // COMPAT: blank uids are skipped, and are not reported as failed.
    let uids: Vec<String> = request.subscribers.iter().filter(|uid| !uid.trim().is_empty()).cloned().collect();
    let started = Instant::now();
    let mut msg_nos = BatchMsgNos::new(&request, base_msg_no);
    let sends = uids.into_iter().map(|uid| {
        let message = request_for_user(&request, &uid);
        let client_msg_no = msg_nos.next_for(&uid);
        async move {
            let sent = if started.elapsed() < SENDBATCH_TIME_LIMIT {
                let sent =
                    timeout_at(started + SENDBATCH_DEADLINE, send_idempotent(node, message, client_msg_no)).await;
                sent.unwrap_or_else(|_| Err(ApiError::bad_request(SEND_TIMED_OUT)))
            } else {
                Err(ApiError::bad_request(BUSY))
            };
            let failure = match sent {
                Ok(sent) => sent.refusal_reason().map(|reason| format!("{REFUSED_PREFIX}{}", reason.0)),
                Err(err) => Some(err.to_string()),
            };
            (uid, failure)
        }
    });
    let results: Vec<_> = stream::iter(sends).buffered(SENDBATCH_CONCURRENCY).collect().await;
    let mut response = BatchSendResult::default();
    for (uid, reason) in results.into_iter().filter_map(|(uid, failure)| Some((uid, failure?))) {
        response.fail_uids.push(uid);
        response.reason.push(reason);
    }
    Ok(response)
}

/// Names every field, so that a new one of `/message/send` is not ignored here by accident.
fn request_for_user(request: &MessageSendBatch, uid: &str) -> MessageSend {
    MessageSend {
        header: request.header.clone(),
        from_uid: request.from_uid.clone(),
        channel_id: uid.to_owned(),
        channel_type: ChannelType::PERSON.0,
        expire: request.expire.0,
        payload: request.payload.clone(),
        // Each message gets a number of its own. The caller does not learn it, and so could not write to a stream.
        client_msg_no: String::new(),
        is_stream: 0,
        subscribers: Vec::new(),
        tag_key: String::new(),
    }
}

/// Validates a request, in the same order as the original server, and builds internal ids. `default_msg_no`:
/// `client_msg_no`, if the request has none.
fn plan_delivery(request: MessageSend, default_msg_no: String) -> Result<DeliveryPlan, ApiError> {
    if request.payload.0.is_empty() {
        return Err(ApiError::bad_request(PAYLOAD_EMPTY));
    }
    let has_channel = !request.channel_id.trim().is_empty();
    let has_members = !request.subscribers.is_empty();
    // A request names either a channel or users. Only commands can go to a list of users.
    if has_channel == has_members || has_members && request.header.sync_once != 1 {
        return Err(ApiError::bad_request(INVALID_TARGET));
    }
    if request.payload.0.len() > PAYLOAD_BYTES_MAX {
        return Err(ApiError::bad_request(PAYLOAD_TOO_LARGE));
    }
    let from_uid = if request.from_uid.trim().is_empty() { SYSTEM_UID.to_owned() } else { request.from_uid };
    if from_uid.len() > ID_BYTES_MAX
        || request.client_msg_no.len() > ID_BYTES_MAX
        || request.channel_id.len() > ID_BYTES_MAX
    {
        return Err(ApiError::bad_request(INVALID_CHANNEL_ID));
    }
    let client_msg_no = if request.client_msg_no.trim().is_empty() { default_msg_no } else { request.client_msg_no };
    let mut message = OutgoingMessage {
        channel: ChannelKey::new("", ChannelType::TEMP),
        external_id: String::new(),
        flags: header_flags(&request.header),
        setting: if request.is_stream == 1 { SETTING_STREAM } else { 0 },
        expire: request.expire,
        from_uid,
        client_msg_no,
        payload: request.payload.0,
    };
    if has_channel {
        let (channel, external_id) = resolve_channel(
            &request.channel_id,
            ChannelType(request.channel_type),
            &message.from_uid,
            request.header.sync_once == 1,
        )?;
        message.channel = channel;
        message.external_id = external_id;
        // COMPAT: only this channel can use a tag. All others use their members.
        let is_online_command = request.header.no_persist == 1 && &*message.channel.id == ONLINE_CMD_CHANNEL;
        if is_online_command && let Some(tag) = tags::decode_key(&request.tag_key) {
            return Ok(DeliveryPlan::Tagged { tag, message });
        }
        return Ok(DeliveryPlan::Channel(message));
    }
    if request.header.no_persist == 1 {
        message.channel = ChannelKey::new(ONLINE_CMD_CHANNEL, ChannelType::TEMP);
        return Ok(DeliveryPlan::Online { receivers: normalize_receivers(request.subscribers), message });
    }
    let temp_channel_id = fnv1a64(request.subscribers.join(",").as_bytes()).to_string();
    message.channel = ChannelKey::new(format!("{temp_channel_id}{CMD_SUFFIX}"), ChannelType::TEMP);
    Ok(DeliveryPlan::Subscribers { temp_channel_id, members: normalize_receivers(request.subscribers), message })
}

/// Removes repeated uids and keeps the order. Empty and overlong uids are removed too, because no such user can log in.
fn normalize_receivers(subscribers: Vec<String>) -> Vec<String> {
    let mut seen = std::collections::HashSet::new();
    subscribers
        .into_iter()
        .filter(|uid| !uid.is_empty() && uid.len() <= ID_BYTES_MAX && seen.insert(uid.clone()))
        .collect()
}

/// Splits receivers into parts of limited size, in order. Each part is sent in an item of its own. Without receivers
/// there is no part.
fn split_receivers(receivers: &[String]) -> Vec<&[String]> {
    let mut chunks = Vec::new();
    let mut rest = receivers;
    let mut end = 0;
    let mut bytes = 0;
    while let Some(uid) = rest.get(end) {
        bytes += uid.len();
        end += 1;
        if bytes > COMMAND_RECEIVERS_BYTES || end == rest.len() {
            let (chunk, others) = rest.split_at(end);
            chunks.push(chunk);
            rest = others;
            end = 0;
            bytes = 0;
        }
    }
    chunks
}

/// Returns the internal channel of a message, and the id as the sender named it if that cannot be derived.
fn resolve_channel(
    external_id: &str,
    kind: ChannelType,
    from_uid: &str,
    sync_once: bool,
) -> Result<(ChannelKey, String), ApiError> {
    // An agent answers with the internal id of the channel, which contains an `@` (`docs/reference/semantics.md` §1).
    let is_internal_agent_id =
        kind == ChannelType::AGENT && split_person_id(external_id).is_some_and(|(a, b)| a == from_uid || b == from_uid);
    if has_special_chars(external_id) && !is_internal_agent_id {
        return Err(ApiError::bad_request(INVALID_CHANNEL_ID));
    }
    let mut id = internal_id(kind, external_id, from_uid).into_owned();
    let has_command_log = kind != ChannelType::TEMP && external_id != ONLINE_CMD_CHANNEL;
    if sync_once && has_command_log && !id.ends_with(CMD_SUFFIX) {
        id.push_str(CMD_SUFFIX);
    }
    let sender_channel_id = if kind == ChannelType::AGENT { external_id.to_owned() } else { String::new() };
    Ok((ChannelKey::new(id, kind), sender_channel_id))
}

/// Header flags as stored in the log: 1 noPersist, 2 redDot, 4 syncOnce. A flag is set only by the value 1.
fn header_flags(header: &SendHeader) -> u8 {
    let flags = u8::from(header.no_persist == 1) | u8::from(header.sync_once == 1) << 2;
    // COMPAT: the original counts every stored message as unread, so its backends often send no header.
    let has_red_dot = header.red_dot.map_or(flags == 0, |red_dot| red_dot == 1);
    flags | u8::from(has_red_dot) << 1
}

/// Creates a `client_msg_no` for a message without one: 32 hexadecimal digits and `0`.
pub fn new_client_msg_no() -> String {
    let mut bytes = [0_u8; 16];
    // Without randomness this number may repeat, but the message id stays unique.
    if let Err(err) = getrandom::fill(&mut bytes) {
        tracing::error!(%err, "cannot generate a random client_msg_no");
    }
    format!("{}0", hex(&bytes))
}

/// Gives the message an id and sends it to the channel's owner. `receivers`: empty for the channel's members.
async fn dispatch(node: &dyn Node, outgoing: &OutgoingMessage, receivers: &[String]) -> Result<Outcome, NodeError> {
    let message_id = node.next_message_id().await?;
    let ack = node.send(outgoing.channel.bucket(), message_id, encode(outgoing, message_id, receivers)).await?;
    Ok(Outcome { message_id: ack.stored_id, message_seq: ack.message_seq, reason: ack.reason })
}

/// Sends a message that is not stored to these users, in parts of limited size. Returns a refusal if a part was
/// refused.
async fn dispatch_chunked(
    node: &dyn Node,
    outgoing: &OutgoingMessage,
    receivers: &[String],
) -> Result<Outcome, ApiError> {
    let sent = try_join_all(split_receivers(receivers).into_iter().map(|chunk| dispatch(node, outgoing, chunk))).await;
    let sent = sent.map_err(|err| send_error(&err))?;
    let refusal = sent.iter().find(|outcome| !outcome.reason.is_success());
    Ok(refusal.or(sent.first()).copied().unwrap_or(Outcome::NO_RECEIVERS))
}

/// Encodes the item for the channel's owner.
fn encode(outgoing: &OutgoingMessage, message_id: MessageId, receivers: &[String]) -> bytes::Bytes {
    let (count, list) = Receivers::encode_list(receivers.iter().map(String::as_str));
    let item = ChannelSend {
        conn: ConnId::NONE,
        accepted_ms: wk_os::clock::monotonic_ms(),
        system_device: true,
        channel_type: outgoing.channel.kind,
        channel_id: &outgoing.channel.id,
        sender_channel_id: &outgoing.external_id,
        receivers: Receivers::new(count, &list),
        message: Message {
            message_id,
            flags: outgoing.flags,
            setting: outgoing.setting,
            expire: outgoing.expire,
            client_seq: 0,
            from_uid: &outgoing.from_uid,
            client_msg_no: &outgoing.client_msg_no,
            topic: "",
            stream_no: "",
            payload: &outgoing.payload,
        },
    };
    let mut body = bytes::BytesMut::with_capacity(256 + outgoing.payload.len() + list.len());
    item.encode(&mut body);
    body.freeze()
}

fn send_error(err: &NodeError) -> ApiError {
    let text = match err {
        // This is counted and not logged, because it happens thousands of times a second.
        NodeError::Overloaded => return ApiError::Unavailable(BUSY),
        NodeError::Congested => BUSY,
        NodeError::SendFailed => SEND_FAILED,
        NodeError::Importing => IMPORTING,
        _ => SEND_TIMED_OUT,
    };
    internal_error(text, err)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dto::Blob;

    fn request(channel_id: &str, channel_type: u8) -> MessageSend {
        MessageSend {
            from_uid: "u1".into(),
            channel_id: channel_id.into(),
            channel_type,
            payload: Blob(b"hi".to_vec()),
            ..MessageSend::default()
        }
    }

    fn planned_message(request: MessageSend) -> OutgoingMessage {
        match plan_delivery(request, new_client_msg_no()) {
            Ok(DeliveryPlan::Channel(message)) => message,
            other => unreachable!("{other:?}"),
        }
    }

    fn plan_error(request: MessageSend) -> String {
        plan_delivery(request, new_client_msg_no()).unwrap_err().to_string()
    }

    #[test]
    fn missing_red_dot_is_set_except_for_commands_and_unstored_messages() {
        let flags = |header: &str| header_flags(&crate::dto::decode(header.as_bytes()).unwrap());
        assert_eq!(["{}", r#"{"red_dot":null}"#, r#"{"no_persist":0,"sync_once":0}"#].map(flags), [2; 3]);
        assert_eq!([r#"{"red_dot":0}"#, r#"{"no_persist":1}"#, r#"{"sync_once":1}"#].map(flags), [0, 1, 4]);
        assert_eq!(flags(r#"{"sync_once":1,"red_dot":1}"#), 6);
    }

    #[test]
    fn builds_internal_channel_ids() {
        assert_eq!(&*planned_message(request("u2", 1)).channel.id, "u2@u1");
        assert_eq!(&*planned_message(request("g1", 2)).channel.id, "g1");
        let agent = planned_message(request("bot", 11));
        assert_eq!((&*agent.channel.id, agent.external_id.as_str()), ("u1@bot", "bot"));
        assert_eq!(&*planned_message(request("ann@u1", 11)).channel.id, "ann@u1");
        let system = MessageSend { from_uid: " ".into(), ..request("u1", 1) };
        assert_eq!(&*planned_message(system).channel.id, "u1@____system");
    }

    #[test]
    fn commands_go_to_the_command_log() {
        let cmd = |id: &str, kind| {
            let header = SendHeader { sync_once: 1, ..SendHeader::default() };
            planned_message(MessageSend { header, ..request(id, kind) }).channel.id
        };
        assert_eq!(&*cmd("u2", 1), "u2@u1____cmd");
        assert_eq!(&*cmd("g1", 2), "g1____cmd");
        assert_eq!(&*cmd("g1____cmd", 2), "g1____cmd");
        assert_eq!(&*cmd("tmp", 8), "tmp");
        assert_eq!(&*cmd(ONLINE_CMD_CHANNEL, 8), ONLINE_CMD_CHANNEL);
    }

    #[test]
    fn refuses_in_the_order_of_the_original() {
        assert_eq!(plan_error(MessageSend::default()), "payload不能为空！");
        assert_eq!(plan_error(request("", 2)), "无法处理发送消息请求！");
        let to_users = |channel_id: &str, sync_once| MessageSend {
            header: SendHeader { sync_once, ..SendHeader::default() },
            subscribers: vec!["u1".into(), "u2".into()],
            ..request(channel_id, 0)
        };
        assert_eq!(plan_error(to_users("", 0)), "无法处理发送消息请求！");
        assert_eq!(plan_error(to_users("g1", 1)), "无法处理发送消息请求！");
        for id in ["a@b", "a#b", "a&b"] {
            assert_eq!(plan_error(request(id, 2)), "频道ID不合法！");
        }
        assert_eq!(plan_error(request("x@y", 11)), "频道ID不合法！");
        assert!(matches!(plan_delivery(to_users("", 1), new_client_msg_no()), Ok(DeliveryPlan::Subscribers { .. })));
    }

    #[test]
    fn stored_command_to_users_uses_a_temp_channel() {
        let Ok(DeliveryPlan::Subscribers { temp_channel_id, message, .. }) =
            plan_delivery(command_request(0), new_client_msg_no())
        else {
            unreachable!("it has subscribers")
        };
        assert_eq!(temp_channel_id, "17922244540036557902");
        assert_eq!(&*message.channel.id, "17922244540036557902____cmd");
        assert_eq!(message.flags, 4);
        assert_eq!(message.client_msg_no, "mine");
    }

    fn command_request(no_persist: i64) -> MessageSend {
        let header = SendHeader { sync_once: 1, no_persist, ..SendHeader::default() };
        MessageSend {
            header,
            client_msg_no: "mine".into(),
            subscribers: vec!["u1".into(), "u2".into()],
            ..request("", 0)
        }
    }

    #[test]
    fn online_command_lists_its_valid_receivers() {
        let mut request = command_request(1);
        request.subscribers.extend(["u1".to_owned(), String::new(), "x".repeat(ID_BYTES_MAX + 1)]);
        let Ok(DeliveryPlan::Online { receivers, message }) = plan_delivery(request, new_client_msg_no()) else {
            unreachable!("it is for online users")
        };
        assert_eq!(
            (&*message.channel.id, message.channel.kind, message.flags),
            ("systemcmdonline", ChannelType::TEMP, 1 | 4)
        );
        assert_eq!(receivers, ["u1", "u2"]);
        assert_eq!(message.client_msg_no, "mine");
    }

    #[test]
    fn receivers_are_split_into_bounded_chunks() {
        assert_eq!(split_receivers(&[]), [&[] as &[String]; 0]);
        let uids: Vec<String> = (0..10_000).map(|n| format!("{n:0>300}")).collect();
        let chunks = split_receivers(&uids);
        assert_eq!(chunks.concat(), uids);
        let bytes = |chunk: &&[String]| chunk.iter().map(String::len).sum::<usize>();
        assert!(chunks.len() > 1);
        assert!(chunks.iter().all(|chunk| bytes(chunk) <= COMMAND_RECEIVERS_BYTES + ID_BYTES_MAX));
    }

    #[test]
    fn sets_flags_and_default_client_msg_no() {
        let header = SendHeader { no_persist: 2, red_dot: Some(1), sync_once: 0 };
        let message = planned_message(MessageSend { header, is_stream: 1, ..request("g1", 2) });
        assert_eq!((message.flags, message.setting), (2, 2));
        assert_eq!(message.client_msg_no.len(), 33);
        assert!(message.client_msg_no.ends_with('0'));
        assert_eq!(planned_message(MessageSend { client_msg_no: "n".into(), ..request("g1", 2) }).client_msg_no, "n");
    }
}
