//! Requests of plugins to send and read messages.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use prost::Message as _;
use serde::Deserialize;
use serde_json::{Value, json};
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as cluster;
use wk_proto::wkplugin as plugin_pb;
use wk_telemetry::{Damaged, LogRateLimiter, OkOrReport as _};
use wk_types::channel::{CMD_SUFFIX, person_channel_id, split_person_id, strip_cmd_suffix};
use wk_types::{ChannelType, SYSTEM_UID};

use super::RequestError;
use crate::host::Host;
use crate::limits::{PAGE_BYTES_MAX, PAGE_MESSAGES_DEFAULT, PAGE_MESSAGES_MAX};
use crate::persist_hook::to_plugin_message;

/// A message that a plugin sends.
pub(super) struct OutgoingMessage {
    pub(super) from_uid: String,
    pub(super) channel_id: String,
    pub(super) channel_type: u32,
    pub(super) client_msg_no: String,
    /// `None`: the defaults of `/message/send` apply.
    pub(super) header: Option<plugin_pb::Header>,
    pub(super) payload: Bytes,
    /// True for the first message of a stream, whose text is added later by events.
    pub(super) is_stream: bool,
}

/// Response of `/message/send`.
#[derive(Deserialize)]
struct SendResponse {
    data: SendResponseData,
}

#[derive(Deserialize)]
struct SendResponseData {
    message_id: i64,
    /// Reason code, if a rule, a hook or a plugin has refused the message.
    reason: Option<u8>,
}

static REFUSAL_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(10));

impl OutgoingMessage {
    /// Sends the message like a backend does. Returns its message id. COMPAT: plugins get an id for a refused message,
    /// too.
    pub(super) async fn send(&self, host: &Host) -> Result<i64, RequestError> {
        let header = self.header.map(|header| {
            json!({
                "no_persist": u8::from(header.no_persist),
                "red_dot": u8::from(header.red_dot),
                "sync_once": u8::from(header.sync_once),
            })
        });
        let request = json!({
            "header": header,
            "client_msg_no": self.client_msg_no,
            "is_stream": u8::from(self.is_stream),
            "from_uid": self.from_uid,
            "channel_id": self.channel_id,
            "channel_type": self.channel_type,
            "payload": STANDARD.encode(&self.payload),
        });
        let SendResponseData { message_id, reason } =
            host.node_api().post::<SendResponse>("/message/send", &request).await?.data;
        if let Some(reason) = reason
            && let Some(suppressed) = REFUSAL_LOG.check()
        {
            tracing::warn!(
                reason,
                from_uid = self.from_uid,
                channel_id = self.channel_id,
                suppressed,
                "a message of a plugin was refused"
            );
        }
        Ok(message_id)
    }
}

/// Returns `from_uid`, or the system account if it is empty.
pub(super) fn sender_or_system(from_uid: &str) -> String {
    let from_uid = from_uid.trim();
    if from_uid.is_empty() { SYSTEM_UID } else { from_uid }.to_owned()
}

/// Returns `client_msg_no`, or a random number if it is empty. The number makes the request idempotent: a repeated
/// message is stored only once.
pub(super) fn msg_no_or_random(client_msg_no: &str) -> Result<String, RequestError> {
    if !client_msg_no.trim().is_empty() {
        return Ok(client_msg_no.to_owned());
    }
    let random = getrandom::u64().and_then(|high| Ok((high, getrandom::u64()?)));
    let (high, low) = random.map_err(|err| RequestError::new(format!("no randomness: {err}")))?;
    Ok(format!("{high:016x}{low:016x}0"))
}

pub(super) async fn send(host: &Host, request: plugin_pb::SendReq) -> Result<plugin_pb::SendResp, RequestError> {
    if request.payload.is_empty() {
        return Err(RequestError::new("payload is empty"));
    }
    if request.channel_id.trim().is_empty() {
        return Err(RequestError::new("channelId is empty"));
    }
    let is_agent_channel = request.channel_type == u32::from(ChannelType::AGENT.0);
    if request.channel_id.contains(['#', '&']) || request.channel_id.contains('@') && !is_agent_channel {
        return Err(RequestError::new("channelId is special char"));
    }
    let message = OutgoingMessage {
        from_uid: sender_or_system(&request.from_uid),
        channel_id: request.channel_id,
        channel_type: request.channel_type,
        client_msg_no: msg_no_or_random(&request.client_msg_no)?,
        header: request.header,
        payload: request.payload,
        is_stream: false,
    };
    Ok(plugin_pb::SendResp { message_id: message.send(host).await? })
}

/// Returns stored messages of channels. Plugins use internal channel ids, such as `a@b` for a personal chat.
pub(super) async fn channel_messages(
    host: &Host,
    request: plugin_pb::ChannelMessageBatchReq,
) -> Result<plugin_pb::ChannelMessageBatchResp, RequestError> {
    let mut response = plugin_pb::ChannelMessageBatchResp::default();
    let mut total_bytes = 0;
    for query in request.channel_message_reqs {
        let limit = if query.limit == 0 { PAGE_MESSAGES_DEFAULT } else { query.limit.min(PAGE_MESSAGES_MAX) };
        let mut messages =
            if total_bytes < PAGE_BYTES_MAX { fetch_page(host, &query, limit).await? } else { Vec::new() };
        let mut fitting_count = 0;
        for message in &messages {
            let fits = total_bytes < PAGE_BYTES_MAX;
            total_bytes += message.encoded_len();
            if !fits {
                break;
            }
            fitting_count += 1;
        }
        // A plugin asks for the next page only if the reply has `limit` messages. So if the page is cut, lower `limit`
        // to the number of messages in it.
        let limit = if total_bytes < PAGE_BYTES_MAX { limit } else { u32::try_from(fitting_count).unwrap_or(limit) };
        messages.truncate(fitting_count);
        let plugin_pb::ChannelMessageReq { channel_id, channel_type, start_message_seq, .. } = query;
        response.channel_message_resps.push(plugin_pb::ChannelMessageResp {
            channel_id,
            channel_type,
            start_message_seq,
            limit,
            messages,
        });
    }
    Ok(response)
}

async fn fetch_page(
    host: &Host,
    query: &plugin_pb::ChannelMessageReq,
    limit: u32,
) -> Result<Vec<plugin_pb::Message>, RequestError> {
    let channel = cluster::ChannelRef { id: normalized_id(query), r#type: query.channel_type };
    let mut messages = Vec::new();
    let mut bytes = 0;
    let mut request = cluster::ReadRequest {
        channel: Some(channel),
        first: query.start_message_seq.max(1),
        limit,
        ..Default::default()
    };
    // Messages get the id from the query.
    let requested = cluster::ChannelRef { id: query.channel_id.clone(), r#type: query.channel_type };
    while request.limit > 0 && bytes < PAGE_BYTES_MAX {
        let reply = host.cluster().call(request.clone()).await.map_err(|err| RequestError::new(err.to_string()))?;
        let page = StoredMessage::read_all(&reply.records).ok_or_report(Damaged::Row, "message row");
        let page = page.ok_or_else(|| RequestError::new("a stored message cannot be read"))?;
        let converted = page.iter().map(|stored| to_plugin_message(&requested, stored));
        messages.extend(converted.inspect(|message| bytes += message.encoded_len()));
        let Some(last) = page.last().filter(|last| last.message_seq < reply.last_seq) else { break };
        (request.first, request.limit) = (last.message_seq + 1, request.limit.saturating_sub(reply.count));
    }
    Ok(messages)
}

/// COMPAT: the users of a personal chat may be in any order, and one user alone means the chat with the system account.
fn normalized_id(query: &plugin_pb::ChannelMessageReq) -> String {
    let id = &query.channel_id;
    if query.channel_type != u32::from(ChannelType::PERSON.0) {
        return id.clone();
    }
    let (first, second) = split_person_id(id).unwrap_or((SYSTEM_UID, strip_cmd_suffix(id)));
    person_channel_id(first, second) + if id.ends_with(CMD_SUFFIX) { CMD_SUFFIX } else { "" }
}

/// Returns the channels of a user's conversations, with their internal ids.
pub(super) async fn conversation_channels(
    host: &Host,
    request: plugin_pb::ConversationChannelReq,
) -> Result<plugin_pb::ConversationChannelResp, RequestError> {
    if request.uid.trim().is_empty() {
        return Err(RequestError::new("uid is empty"));
    }
    let rows: Value = host.node_api().post("/conversation/channels", &json!({"uid": request.uid})).await?;
    Ok(plugin_pb::ConversationChannelResp {
        channels: rows.as_array().into_iter().flatten().filter_map(parse_channel).collect(),
    })
}

fn parse_channel(row: &Value) -> Option<plugin_pb::Channel> {
    let channel_type = u32::try_from(row["channel_type"].as_u64()?).ok()?;
    Some(plugin_pb::Channel { channel_id: row["channel_id"].as_str()?.to_owned(), channel_type })
}
