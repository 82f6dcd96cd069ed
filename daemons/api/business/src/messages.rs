//! Reads single messages that a backend names (`docs/protocol/http.md` §7).

use std::collections::HashSet;

use wk_proto::cluster::v1 as pb;
use wk_types::{ChannelKey, ChannelType};

use crate::dto::{FindMessage, FindMessages, MessageResp, SyncedMessages};
use crate::error::{ApiError, internal};
use crate::history::{decode_page, log_of, reference};
use crate::ids::{meant, meant_instead};
use crate::limits::{FIND_MESSAGES_MAX, SYNC_BYTES_MAX};
use crate::node::{Node, NodeError};
use crate::{beginnings, room};

const NOT_READ: &str = "查询消息失败！";
const ID_EMPTY: &str = "channel_id不能为空！";
const TYPE_ZERO: &str = "channel_type不能为0";

/// Key by which a message is found.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Name {
    Seq(u32),
    Id(i64),
    Number(String),
}

/// `POST /messages`: finds messages by sequence, then by id, then by client number. Missing messages are left out.
pub async fn find_all(node: &dyn Node, request: FindMessages) -> Result<SyncedMessages, ApiError> {
    if request.channel_id.trim().is_empty() {
        return Err(ApiError::text(ID_EMPTY));
    }
    let channel = log_of(&request.channel_id, ChannelType(request.channel_type), &request.login_uid);
    let seqs = request.message_seqs.into_iter().map(Name::Seq);
    let asked = [request.message_ids, request.message_idstrs].concat();
    let ids = meant(node, &channel, &asked, NOT_READ).await?.into_iter().map(Name::Id);
    let numbers = request.client_msg_nos.into_iter().map(Name::Number);
    let names: Vec<Name> = seqs.chain(ids).chain(numbers).collect();
    if names.len() > FIND_MESSAGES_MAX {
        return Err(ApiError::Refused(format!("at most {FIND_MESSAGES_MAX} messages at a time").into()));
    }
    let mut messages = find(node, &channel, &names).await.map_err(|err| internal(NOT_READ, &err))?;
    let there: HashSet<i64> = messages.iter().map(|message| message.message_id).collect();
    let missing = asked.into_iter().filter(|asked| !there.contains(&asked.written));
    let instead = meant_instead(node, &channel, missing, NOT_READ).await?;
    if !instead.is_empty() {
        let names = names.into_iter().map(|name| match name {
            Name::Id(id) => Name::Id(instead.get(&id).copied().unwrap_or(id)),
            other => other,
        });
        messages = find(node, &channel, &names.collect::<Vec<_>>()).await.map_err(|err| internal(NOT_READ, &err))?;
    }
    let end = beginnings::of_one(node, &request.login_uid, &channel).await.map_err(|err| internal(NOT_READ, &err))?;
    messages.retain(|message| message.message_seq > u64::from(end));
    Ok(SyncedMessages { messages, ..SyncedMessages::default() })
}

/// `POST /message`: finds a message by id or by client number. If both are given, both must match.
pub async fn find_one(node: &dyn Node, request: FindMessage) -> Result<Option<MessageResp>, ApiError> {
    let kind = ChannelType(request.channel_type);
    if request.channel_id.trim().is_empty() {
        return Err(ApiError::text(ID_EMPTY));
    }
    if kind.0 == 0 {
        return Err(ApiError::text(TYPE_ZERO));
    }
    if kind == ChannelType::PERSON && request.login_uid.trim().is_empty() {
        return Err(ApiError::text("login_uid不能为空！"));
    }
    let channel = log_of(&request.channel_id, kind, &request.login_uid);
    let (number, asked) = (request.client_msg_no, request.message_idstr.unwrap_or(request.message_id));
    let name = match meant(node, &channel, &[asked], NOT_READ).await?.first() {
        None | Some(0) if number.is_empty() => return Ok(None),
        None | Some(0) => Name::Number(number.clone()),
        Some(id) => Name::Id(*id),
    };
    let is_id = matches!(name, Name::Id(_));
    let mut found = find(node, &channel, &[name]).await.map_err(|err| internal(NOT_READ, &err))?;
    if found.is_empty()
        && is_id
        && let Some(id) = meant_instead(node, &channel, std::iter::once(asked), NOT_READ).await?.into_values().next()
    {
        found = find(node, &channel, &[Name::Id(id)]).await.map_err(|err| internal(NOT_READ, &err))?;
    }
    let end = beginnings::of_one(node, &request.login_uid, &channel).await.map_err(|err| internal(NOT_READ, &err))?;
    found.retain(|message| message.message_seq > u64::from(end));
    Ok(found.into_iter().find(|message| number.is_empty() || message.client_msg_no == number))
}

/// `GET /message/byclientmsgno`: returns the newest message with this client number. A person channel is named by its internal id.
pub async fn by_number(node: &dyn Node, channel_id: &str, kind: ChannelType, number: &str) -> Result<Option<MessageResp>, ApiError> {
    if channel_id.trim().is_empty() {
        return Err(ApiError::text("channel_id不能为空"));
    }
    if kind.0 == 0 {
        return Err(ApiError::text(TYPE_ZERO));
    }
    if number.trim().is_empty() {
        return Err(ApiError::text("client_msg_no不能为空"));
    }
    let names = [Name::Number(number.to_owned())];
    let found = find(node, &ChannelKey::new(channel_id, kind), &names).await;
    Ok(found.map_err(|err| internal(NOT_READ, &err))?.pop())
}

fn question(channel: &ChannelKey, names: &[Name]) -> pb::FindRequest {
    let mut request = pb::FindRequest { channel: Some(reference(channel)), ..pb::FindRequest::default() };
    for name in names {
        match name {
            Name::Seq(seq) => request.seqs.push(*seq),
            Name::Id(id) => request.message_ids.push(*id),
            Name::Number(number) => request.client_msg_nos.push(number.clone()),
        }
    }
    request
}

/// Finds messages, in the order of `names`. `names` must have the sequences first, then the ids, then the client numbers. Reading stops once the
/// answer has [`SYNC_BYTES_MAX`].
async fn find(node: &dyn Node, channel: &ChannelKey, names: &[Name]) -> Result<Vec<MessageResp>, NodeError> {
    let mut rest = names;
    let mut found = Vec::new();
    let mut bytes = 0;
    while !rest.is_empty() && bytes < SYNC_BYTES_MAX {
        let reply = room::read(|| node.find(question(channel, rest)), |reply: &pb::FindReply| reply.records.len()).await?;
        bytes += reply.records.len();
        found.extend(decode_page(channel, &reply.records)?);
        let done = usize::try_from(reply.done).unwrap_or(usize::MAX).clamp(1, rest.len());
        rest = rest.get(done..).unwrap_or_default();
    }
    Ok(found)
}
