//! Reads single messages that a backend names (`docs/reference/http.md` §7).

use std::collections::HashSet;

use wk_proto::cluster::v1 as pb;
use wk_types::{ChannelKey, ChannelType};

use crate::channel_log::{decode_messages, internal_channel_key};
use crate::dto::{FindMessage, FindMessages, MessageResp, SyncedMessages};
use crate::error::{ApiError, internal_error};
use crate::history_start;
use crate::infra::memory_budget;
use crate::limits::FIND_MESSAGES_MAX;
use crate::message_ids::{resolve_fallback_ids, resolve_ids};
use crate::node::queries::channel_ref;
use crate::node::{Node, NodeError};

const READ_FAILED: &str = "查询消息失败！";
const ID_EMPTY: &str = "channel_id不能为空！";
const TYPE_ZERO: &str = "channel_type不能为0";

/// Key by which a message is found.
#[derive(Debug, Clone, PartialEq, Eq)]
enum LookupKey {
    Seq(u32),
    Id(i64),
    ClientMsgNo(String),
}

/// `POST /messages`: finds messages by sequence, then by id, then by `client_msg_no`. Missing messages are left out.
pub async fn find_all(node: &dyn Node, request: FindMessages) -> Result<SyncedMessages, ApiError> {
    if request.channel_id.trim().is_empty() {
        return Err(ApiError::bad_request(ID_EMPTY));
    }
    let channel = internal_channel_key(&request.channel_id, ChannelType(request.channel_type), &request.login_uid);
    let seqs = request.message_seqs.into_iter().map(LookupKey::Seq);
    let requested = [request.message_ids, request.message_idstrs].concat();
    let ids = resolve_ids(node, &channel, &requested, READ_FAILED).await?.into_iter().map(LookupKey::Id);
    let client_msg_nos = request.client_msg_nos.into_iter().map(LookupKey::ClientMsgNo);
    let keys: Vec<LookupKey> = seqs.chain(ids).chain(client_msg_nos).collect();
    if keys.len() > FIND_MESSAGES_MAX {
        return Err(ApiError::Refused(format!("at most {FIND_MESSAGES_MAX} messages at a time").into()));
    }
    let (mut messages, mut is_truncated) =
        find(node, &channel, &keys).await.map_err(|err| internal_error(READ_FAILED, &err))?;
    let found_ids: HashSet<i64> = messages.iter().map(|message| message.message_id).collect();
    let missing = requested.into_iter().filter(|requested| !found_ids.contains(&requested.literal));
    let fallback_ids = resolve_fallback_ids(node, &channel, missing, READ_FAILED).await?;
    if !fallback_ids.is_empty() {
        let keys = keys.into_iter().map(|key| match key {
            LookupKey::Id(id) => LookupKey::Id(fallback_ids.get(&id).copied().unwrap_or(id)),
            other => other,
        });
        (messages, is_truncated) =
            find(node, &channel, &keys.collect::<Vec<_>>()).await.map_err(|err| internal_error(READ_FAILED, &err))?;
    }
    let hidden_seq = history_start::hidden_seq(node, &request.login_uid, &channel)
        .await
        .map_err(|err| internal_error(READ_FAILED, &err))?;
    messages.retain(|message| message.message_seq > u64::from(hidden_seq));
    if is_truncated {
        memory_budget::mark_truncated();
    }
    Ok(SyncedMessages { messages, more: is_truncated.into(), ..SyncedMessages::default() })
}

/// `POST /message`: finds a message by id or by `client_msg_no`. If both are given, both must match.
pub async fn find_one(node: &dyn Node, request: FindMessage) -> Result<Option<MessageResp>, ApiError> {
    let kind = ChannelType(request.channel_type);
    if request.channel_id.trim().is_empty() {
        return Err(ApiError::bad_request(ID_EMPTY));
    }
    if kind.0 == 0 {
        return Err(ApiError::bad_request(TYPE_ZERO));
    }
    if kind == ChannelType::PERSON && request.login_uid.trim().is_empty() {
        return Err(ApiError::bad_request("login_uid不能为空！"));
    }
    let channel = internal_channel_key(&request.channel_id, kind, &request.login_uid);
    let client_msg_no = request.client_msg_no;
    let requested = request.message_idstr.unwrap_or(request.message_id);
    let key = match resolve_ids(node, &channel, &[requested], READ_FAILED).await?.first() {
        None | Some(0) if client_msg_no.is_empty() => return Ok(None),
        None | Some(0) => LookupKey::ClientMsgNo(client_msg_no.clone()),
        Some(id) => LookupKey::Id(*id),
    };
    let is_id = matches!(key, LookupKey::Id(_));
    let (mut found, _) = find(node, &channel, &[key]).await.map_err(|err| internal_error(READ_FAILED, &err))?;
    if found.is_empty()
        && is_id
        && let Some(id) =
            resolve_fallback_ids(node, &channel, std::iter::once(requested), READ_FAILED).await?.into_values().next()
    {
        (found, _) =
            find(node, &channel, &[LookupKey::Id(id)]).await.map_err(|err| internal_error(READ_FAILED, &err))?;
    }
    let hidden_seq = history_start::hidden_seq(node, &request.login_uid, &channel)
        .await
        .map_err(|err| internal_error(READ_FAILED, &err))?;
    found.retain(|message| message.message_seq > u64::from(hidden_seq));
    Ok(found.into_iter().find(|message| client_msg_no.is_empty() || message.client_msg_no == client_msg_no))
}

/// `GET /message/byclientmsgno`: returns the newest message with this `client_msg_no`. A person channel is named by its
/// internal id.
pub async fn find_by_client_msg_no(
    node: &dyn Node,
    channel_id: &str,
    kind: ChannelType,
    client_msg_no: &str,
) -> Result<Option<MessageResp>, ApiError> {
    if channel_id.trim().is_empty() {
        return Err(ApiError::bad_request("channel_id不能为空"));
    }
    if kind.0 == 0 {
        return Err(ApiError::bad_request(TYPE_ZERO));
    }
    if client_msg_no.trim().is_empty() {
        return Err(ApiError::bad_request("client_msg_no不能为空"));
    }
    let keys = [LookupKey::ClientMsgNo(client_msg_no.to_owned())];
    let found = find(node, &ChannelKey::new(channel_id, kind), &keys).await;
    Ok(found.map_err(|err| internal_error(READ_FAILED, &err))?.0.pop())
}

fn find_request(channel: &ChannelKey, keys: &[LookupKey]) -> pb::FindRequest {
    let mut request = pb::FindRequest { channel: Some(channel_ref(channel)), ..pb::FindRequest::default() };
    for key in keys {
        match key {
            LookupKey::Seq(seq) => request.seqs.push(*seq),
            LookupKey::Id(id) => request.message_ids.push(*id),
            LookupKey::ClientMsgNo(client_msg_no) => request.client_msg_nos.push(client_msg_no.clone()),
        }
    }
    request
}

/// Finds messages, in the order of `keys`. `keys` must have the sequences first, then the ids, then the
/// `client_msg_no`s. Also returns whether keys were left out at [`memory_budget::response_bytes_max`].
async fn find(
    node: &dyn Node,
    channel: &ChannelKey,
    keys: &[LookupKey],
) -> Result<(Vec<MessageResp>, bool), NodeError> {
    let mut rest = keys;
    let mut found = Vec::new();
    let mut bytes = 0;
    while !rest.is_empty() && bytes < memory_budget::response_bytes_max() {
        let reply =
            memory_budget::read(|| node.call(find_request(channel, rest)), |reply: &pb::FindReply| reply.records.len())
                .await?;
        bytes += reply.records.len();
        found.extend(decode_messages(channel, &reply.records)?);
        let processed = usize::try_from(reply.done).unwrap_or(usize::MAX).clamp(1, rest.len());
        rest = rest.get(processed..).unwrap_or_default();
    }
    Ok((found, !rest.is_empty()))
}
