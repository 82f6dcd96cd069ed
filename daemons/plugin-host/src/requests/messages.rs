//! Requests of plugins to send and read messages.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use prost::Message as _;
use serde::Deserialize;
use serde_json::{Value, json};
use wk_proto::wkplugin as kit;
use wk_telemetry::RateLimited;
use wk_types::channel::person_parts;
use wk_types::{ChannelType, SYSTEM_UID};

use super::Refusal;
use crate::host::Host;
use crate::limits::{MESSAGES_BYTES, MESSAGES_MAX, MESSAGES_PAGE};

/// A message that a plugin sends.
pub(super) struct Outgoing {
    pub(super) from_uid: String,
    pub(super) channel_id: String,
    pub(super) channel_type: u32,
    pub(super) client_msg_no: String,
    pub(super) header: kit::Header,
    pub(super) payload: Bytes,
    /// True for the first message of a stream, whose text is added later by events.
    pub(super) is_stream: bool,
}

/// Answer of `/message/send`.
#[derive(Deserialize)]
struct Sent {
    data: SentData,
}

#[derive(Deserialize)]
struct SentData {
    message_id: i64,
    /// Reason code, if a rule, a hook or a plugin has refused the message.
    reason: Option<u8>,
}

static REFUSED: RateLimited = RateLimited::every(Duration::from_secs(10));

impl Outgoing {
    /// Sends the message like a backend does. Returns its message id. COMPAT: plugins get an id for a refused message, too.
    pub(super) async fn send(&self, host: &Host) -> Result<i64, Refusal> {
        let request = json!({
            "header": {
                "no_persist": u8::from(self.header.no_persist),
                "red_dot": u8::from(self.header.red_dot),
                "sync_once": u8::from(self.header.sync_once),
            },
            "client_msg_no": self.client_msg_no,
            "is_stream": u8::from(self.is_stream),
            "from_uid": self.from_uid,
            "channel_id": self.channel_id,
            "channel_type": self.channel_type,
            "payload": STANDARD.encode(&self.payload),
        });
        let SentData { message_id, reason } = host.node_api().post::<Sent>("/message/send", &request).await?.data;
        if let Some(reason) = reason
            && let Some(suppressed) = REFUSED.pass()
        {
            tracing::warn!(reason, from_uid = self.from_uid, channel_id = self.channel_id, suppressed, "a message of a plugin was refused");
        }
        Ok(message_id)
    }
}

/// Returns `from_uid`, or the system account if it is empty.
pub(super) fn sender(from_uid: &str) -> String {
    let from_uid = from_uid.trim();
    if from_uid.is_empty() { SYSTEM_UID } else { from_uid }.to_owned()
}

/// Returns `client_msg_no`, or a random number if it is empty. The number makes the request idempotent: a repeated message is stored only once.
pub(super) fn number(client_msg_no: &str) -> Result<String, Refusal> {
    if !client_msg_no.trim().is_empty() {
        return Ok(client_msg_no.to_owned());
    }
    let random = getrandom::u64().and_then(|high| Ok((high, getrandom::u64()?)));
    let (high, low) = random.map_err(|err| Refusal::error(format!("no randomness: {err}")))?;
    Ok(format!("{high:016x}{low:016x}0"))
}

pub(super) async fn send(host: &Host, request: kit::SendReq) -> Result<kit::SendResp, Refusal> {
    if request.payload.is_empty() {
        return Err(Refusal::error("payload is empty"));
    }
    if request.channel_id.trim().is_empty() {
        return Err(Refusal::error("channelId is empty"));
    }
    let is_pair = request.channel_type == u32::from(ChannelType::AGENT.0);
    if request.channel_id.contains(['#', '&']) || request.channel_id.contains('@') && !is_pair {
        return Err(Refusal::error("channelId is special char"));
    }
    let outgoing = Outgoing {
        from_uid: sender(&request.from_uid),
        channel_id: request.channel_id,
        channel_type: request.channel_type,
        client_msg_no: number(&request.client_msg_no)?,
        header: request.header.unwrap_or_default(),
        payload: request.payload,
        is_stream: false,
    };
    Ok(kit::SendResp { message_id: outgoing.send(host).await? })
}

/// Answer of `/channel/messagesync`.
#[derive(Deserialize)]
struct Synced {
    messages: Vec<Stored>,
}

#[derive(Deserialize)]
struct Stored {
    message_id: i64,
    message_seq: u64,
    client_msg_no: String,
    timestamp: i32,
    /// Uid of the sender; empty for the system account.
    from_uid: String,
    #[serde(default)]
    topic: String,
    payload: String,
}

/// Returns stored messages of channels. Plugins use internal channel ids, such as `a@b` for a personal chat.
pub(super) async fn stored(host: &Host, request: kit::ChannelMessageBatchReq) -> Result<kit::ChannelMessageBatchResp, Refusal> {
    let (mut answer, mut bytes) = (kit::ChannelMessageBatchResp::default(), 0);
    for asked in request.channel_message_reqs {
        let limit = if asked.limit == 0 { MESSAGES_PAGE } else { asked.limit.min(MESSAGES_MAX) };
        let mut messages = if bytes < MESSAGES_BYTES { page(host, &asked, limit).await? } else { Vec::new() };
        let fits = |message: &&kit::Message| {
            let fits = bytes < MESSAGES_BYTES;
            bytes += message.encoded_len();
            fits
        };
        let room = messages.iter().take_while(fits).count();
        // A plugin asks for the next page only if the reply has `limit` messages. So if the page is cut, lower `limit` to the number of messages in
        // it.
        let limit = if bytes < MESSAGES_BYTES { limit } else { u32::try_from(room).unwrap_or(limit) };
        messages.truncate(room);
        let kit::ChannelMessageReq { channel_id, channel_type, start_message_seq, .. } = asked;
        answer.channel_message_resps.push(kit::ChannelMessageResp { channel_id, channel_type, start_message_seq, limit, messages });
    }
    Ok(answer)
}

async fn page(host: &Host, asked: &kit::ChannelMessageReq, limit: u32) -> Result<Vec<kit::Message>, Refusal> {
    let person = person_parts(&asked.channel_id).filter(|_| asked.channel_type == u32::from(ChannelType::PERSON.0));
    let (reader, channel) = person.unwrap_or((SYSTEM_UID, &asked.channel_id));
    let request = json!({
        "login_uid": reader,
        "channel_id": channel,
        "channel_type": asked.channel_type,
        // Begin at 1, because 0 would return the newest messages.
        "start_message_seq": asked.start_message_seq.max(1),
        "limit": limit,
        "pull_mode": 1,
    });
    let synced: Synced = host.node_api().post("/channel/messagesync", &request).await?;
    let message = |stored: Stored| {
        Ok(kit::Message {
            message_id: stored.message_id,
            message_seq: stored.message_seq,
            client_msg_no: stored.client_msg_no,
            timestamp: stored.timestamp.cast_unsigned(),
            from: sender(&stored.from_uid),
            channel_id: asked.channel_id.clone(),
            channel_type: asked.channel_type,
            topic: stored.topic,
            payload: STANDARD.decode(stored.payload).map_err(|err| Refusal::error(err.to_string()))?.into(),
            ..kit::Message::default()
        })
    };
    synced.messages.into_iter().map(message).collect()
}

/// Returns the channels of a user's conversations, with their internal ids.
pub(super) async fn conversations(host: &Host, request: kit::ConversationChannelReq) -> Result<kit::ConversationChannelResp, Refusal> {
    if request.uid.trim().is_empty() {
        return Err(Refusal::error("uid is empty"));
    }
    let found: Value = host.node_api().post("/conversation/channels", &json!({"uid": request.uid})).await?;
    let channel = |row: &Value| {
        let kind = u32::try_from(row["channel_type"].as_u64()?).ok()?;
        Some(kit::Channel { channel_id: row["channel_id"].as_str()?.to_owned(), channel_type: kind })
    };
    Ok(kit::ConversationChannelResp { channels: found.as_array().into_iter().flatten().filter_map(channel).collect() })
}
