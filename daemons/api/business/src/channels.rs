//! Channels: their rows, members, deny lists and allow lists.
//!
//! The data of a user is stored as a channel of type 1 whose id is the uid. It is owned by the user worker of the uid.
//! Data of other channels is owned by the channel worker of the channel. The owner also updates the conversations that
//! a change affects. [`batched_writes`] writes long lists, [`members`] reads them.

mod batched_writes;
mod members;

use prost::Message as _;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_telemetry::OkOrReport as _;
use wk_types::ChannelType;
use wk_types::channel::{has_special_chars, strip_cmd_suffix};
use wk_types::limits::ID_BYTES_MAX;

use crate::dto::{
    Allowlist, AllowlistEntry, ChannelCreate, ChannelDelete, ChannelInfo, ClearListRequest, Denylist, Status,
    SubscriberAdd, SubscriberRemove, TemporaryMembers,
};
use crate::error::{ApiError, GENERIC_FAILURE, account_write_error, internal_error};
use crate::infra::text::{fnv1a64, rfc3339};
use crate::node::queries::lookup_all;
use crate::node::{Node, NodeError};

pub use members::read_list;

const ID_EMPTY: &str = "频道ID不能为空！";
const ID_FIELD_EMPTY: &str = "channel_id不能为空！";
const ID_HAS_SPECIAL_CHARS: &str = "频道ID不能包含特殊字符！";
const TYPE_ZERO: &str = "频道类型不能为0！";
const UIDS_EMPTY: &str = "uids不能为空！";
const MEMBERS_EMPTY: &str = "订阅者不能为空！";
const PERSON_UNSUPPORTED: &str = "个人频道不支持添加订阅者！";
const ID_TOO_LONG: &str = "频道ID过长！";

/// Channel that a request names. For type 1 the id is a uid.
#[derive(Debug, Clone, Copy)]
pub struct ChannelTarget<'a> {
    id: &'a str,
    kind: ChannelType,
}

impl ChannelTarget<'static> {
    /// Key for lists of the whole cluster, such as the system accounts.
    pub const GLOBAL: Self = Self { id: "", kind: ChannelType(0) };
}

impl<'a> ChannelTarget<'a> {
    fn new(id: &'a str, kind: u8) -> Result<Self, ApiError> {
        if id.len() > ID_BYTES_MAX {
            Err(ApiError::bad_request(ID_TOO_LONG))
        } else {
            Ok(Self { id, kind: ChannelType(kind) })
        }
    }

    /// Creates a target without checking the length of the id.
    pub fn new_unvalidated(id: &'a str, kind: u8) -> Self {
        Self { id, kind: ChannelType(kind) }
    }

    pub fn id(self) -> &'a str {
        self.id
    }

    pub fn kind(self) -> u8 {
        self.kind.0
    }

    fn is_person(self) -> bool {
        self.kind == ChannelType::PERSON
    }

    fn to_ref(self) -> pb::ChannelRef {
        pb::ChannelRef { id: self.id.to_owned(), r#type: self.kind.0.into() }
    }

    pub fn list_key(self, list: pb::List) -> pb::ListKey {
        pb::ListKey { list: list.into(), channel: Some(self.to_ref()) }
    }

    pub fn row_key(self) -> pb::RowKey {
        pb::RowKey { table: pb::Table::ChannelInfo.into(), id: self.id.to_owned(), sub: self.kind.0.into() }
    }

    pub fn command(self, change: Change) -> pb::Command {
        pb::Command { routing_id: strip_cmd_suffix(self.id).to_owned(), change: Some(change) }
    }

    pub fn put_command(self, row: &pb::ChannelInfoRow) -> pb::Command {
        self.command(Change::Put(pb::PutRow { key: Some(self.row_key()), value: row.encode_to_vec() }))
    }

    pub fn clear_command(self, list: pb::List) -> pb::Command {
        self.command(Change::Clear(self.list_key(list)))
    }

    /// Sends the commands to the worker that owns the channel.
    pub async fn submit(self, node: &dyn Node, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        if self.is_person() {
            node.change_user(self.id, commands).await
        } else {
            node.change_channel(strip_cmd_suffix(self.id), commands).await
        }
    }

    /// Reads the stored row, if there is one. Expired bans and mutes are removed from the result.
    pub async fn read_info(self, node: &dyn Node) -> Result<Option<pb::ChannelInfoRow>, NodeError> {
        let query = pb::Query { kind: Some(pb::query::Kind::Row(self.row_key())) };
        let Some(value) = lookup_all(node, vec![query]).await?.pop().and_then(|response| response.value) else {
            return Ok(None);
        };
        let row = pb::ChannelInfoRow::decode(&*value).ok_or_report_row("channel row", self.id);
        Ok(Some(row.ok_or(NodeError::MalformedRow)?.without_expired(unix_ms())))
    }

    /// Like [`Self::read_info`], before the whole row is replaced. A malformed row counts as absent, so that the write
    /// repairs it.
    pub async fn read_info_to_replace(self, node: &dyn Node) -> Result<Option<pb::ChannelInfoRow>, NodeError> {
        match self.read_info(node).await {
            Err(NodeError::MalformedRow) => Ok(None),
            result => result,
        }
    }
}

/// Flags in a request for a channel. Only the value 1 sets a flag.
struct ChannelFlags {
    large: i64,
    ban: i64,
    disband: i64,
    send_ban: i64,
    allow_stranger: i64,
}

impl ChannelFlags {
    fn to_row(&self, old: Option<&pb::ChannelInfoRow>) -> pb::ChannelInfoRow {
        let now = unix_ms();
        pb::ChannelInfoRow {
            ban: self.ban == 1,
            disband: self.disband == 1,
            send_ban: self.send_ban == 1,
            large: self.large == 1,
            allow_stranger: self.allow_stranger == 1,
            created_at_ms: old.map_or(now, |row| row.created_at_ms),
            updated_at_ms: now,
            // COMPAT: bans set by these requests do not expire.
            banned: None,
            muted: None,
        }
    }
}

/// Removes blank and repeated uids, and keeps the order.
pub fn normalize_uids(mut uids: Vec<String>) -> Vec<String> {
    let mut seen = std::collections::HashSet::with_capacity(uids.len());
    let should_keep: Vec<bool> = uids.iter().map(|uid| !uid.trim().is_empty() && seen.insert(uid.as_str())).collect();
    drop(seen);
    let mut should_keep = should_keep.into_iter();
    uids.retain(|_| should_keep.next() == Some(true));
    uids
}

/// Checks the channel id and returns the members without blank and repeated uids.
fn validate_members(channel_id: &str, subscribers: Vec<String>) -> Result<Vec<String>, ApiError> {
    if channel_id.trim().is_empty() {
        return Err(ApiError::bad_request(ID_EMPTY));
    }
    if has_special_chars(channel_id) {
        return Err(ApiError::bad_request(ID_HAS_SPECIAL_CHARS));
    }
    let members = normalize_uids(subscribers);
    if members.is_empty() {
        return Err(ApiError::bad_request(MEMBERS_EMPTY));
    }
    Ok(members)
}

/// `POST /channel`: creates a channel, or overwrites its settings.
pub async fn create(node: &dyn Node, request: ChannelCreate) -> Result<Status, ApiError> {
    if request.channel_id.trim().is_empty() {
        return Err(ApiError::bad_request(ID_EMPTY));
    }
    if request.channel_type == 0 {
        return Err(ApiError::bad_request("频道类型错误！"));
    }
    if has_special_chars(&request.channel_id) {
        return Err(ApiError::bad_request(ID_HAS_SPECIAL_CHARS));
    }
    let target = ChannelTarget::new(&request.channel_id, request.channel_type)?;
    if target.is_person() && !request.subscribers.is_empty() {
        return Err(ApiError::bad_request("不支持个人频道添加订阅者！"));
    }
    let members = normalize_uids(request.subscribers);
    const FAILED: &str = "创建或更新频道失败";
    let to_api_error = |err: NodeError| internal_error(FAILED, &err);
    let old = target.read_info_to_replace(node).await.map_err(to_api_error)?;
    let flags = ChannelFlags {
        large: request.large,
        ban: request.ban,
        disband: request.disband,
        send_ban: request.send_ban,
        allow_stranger: request.allow_stranger,
    };
    let mut commands = vec![target.put_command(&flags.to_row(old.as_ref()))];
    if request.reset == 1 && !target.is_person() {
        commands.extend(target.prepare_reset(node, pb::List::Subscribers, &members, FAILED).await?);
    }
    target.change_members(node, commands, pb::List::Subscribers, true, &members).await.map_err(to_api_error)?;
    Ok(Status::OK)
}

/// `POST /channel/info`. COMPAT: only the length of the id is checked. Without an id nothing is stored.
pub async fn put_info(node: &dyn Node, request: ChannelInfo) -> Result<Status, ApiError> {
    if request.channel_id.is_empty() {
        return Ok(Status::OK);
    }
    let is_account_write = request.channel_type == ChannelType::PERSON.0 || request.ban == 1;
    let convert = if is_account_write { account_write_error } else { internal_error };
    let to_api_error = |err: NodeError| convert("添加或更新频道信息失败！", &err);
    let target = ChannelTarget::new(&request.channel_id, request.channel_type)?;
    let old = target.read_info_to_replace(node).await.map_err(to_api_error)?;
    let flags = ChannelFlags {
        large: request.large,
        ban: request.ban,
        disband: request.disband,
        send_ban: request.send_ban,
        allow_stranger: request.allow_stranger,
    };
    target.submit(node, vec![target.put_command(&flags.to_row(old.as_ref()))]).await.map_err(to_api_error)?;
    Ok(Status::OK)
}

/// `POST /channel/delete`: sets `disband` on a stored channel. No data is deleted.
pub async fn delete(node: &dyn Node, request: ChannelDelete) -> Result<Status, ApiError> {
    let target = ChannelTarget::new(&request.channel_id, request.channel_type)?;
    if target.is_person() {
        return Err(ApiError::bad_request(PERSON_UNSUPPORTED));
    }
    if request.channel_id.is_empty() {
        return Ok(Status::OK);
    }
    let _permit = crate::infra::row_locks::lock_row(target.id()).await;
    let Some(mut row) = target.read_info(node).await.map_err(|err| internal_error("查询频道信息失败！", &err))?
    else {
        return Ok(Status::OK);
    };
    row.disband = true;
    row.updated_at_ms = unix_ms();
    target
        .submit(node, vec![target.put_command(&row)])
        .await
        .map_err(|err| internal_error("更新频道信息失败！", &err))?;
    Ok(Status::OK)
}

/// `POST /channel/subscriber_add`: creates the channel when it is missing.
pub async fn add_subscribers(node: &dyn Node, request: SubscriberAdd) -> Result<Status, ApiError> {
    let members = validate_members(&request.channel_id, request.subscribers)?;
    if request.channel_type == ChannelType::PERSON.0 {
        return Err(ApiError::bad_request(PERSON_UNSUPPORTED));
    }
    if request.temp_subscriber == 1 {
        return Err(ApiError::bad_request("新版本临时订阅者已不支持！"));
    }
    let kind = if request.channel_type == 0 { ChannelType::GROUP.0 } else { request.channel_type };
    let target = ChannelTarget::new(&request.channel_id, kind)?;
    let old = target.read_info(node).await.map_err(|err| internal_error("查询频道失败！", &err))?;
    let mut commands = Vec::new();
    if old.is_none() {
        let flags = ChannelFlags { large: 0, ban: 0, disband: 0, send_ban: 0, allow_stranger: 0 };
        commands.push(target.put_command(&flags.to_row(None)));
    }
    if request.reset == 1 {
        commands.extend(target.prepare_reset(node, pb::List::Subscribers, &members, "添加频道失败！").await?);
    }
    let result = target.change_members(node, commands, pb::List::Subscribers, true, &members).await;
    result.map_err(|err| internal_error("添加频道失败！", &err))?;
    Ok(Status::OK)
}

/// `POST /channel/subscriber_remove`.
pub async fn remove_subscribers(node: &dyn Node, request: SubscriberRemove) -> Result<Status, ApiError> {
    let members = validate_members(&request.channel_id, request.subscribers)?;
    let target = ChannelTarget::new(&request.channel_id, request.channel_type)?;
    if target.is_person() {
        return Err(ApiError::bad_request(PERSON_UNSUPPORTED));
    }
    let result = target.change_members(node, Vec::new(), pb::List::Subscribers, false, &members).await;
    result.map_err(|err| internal_error("移除订阅者失败！", &err))?;
    Ok(Status::OK)
}

/// `POST /channel/subscriber_remove_all`.
pub async fn clear_subscribers(node: &dyn Node, request: ClearListRequest) -> Result<Status, ApiError> {
    validate_clear(&request)?;
    if request.channel_type == ChannelType::PERSON.0 {
        return Err(ApiError::bad_request("个人频道不支持此操作！"));
    }
    clear_list(node, &request, pb::List::Subscribers, "移除所有订阅者失败！").await
}

/// `POST /channel/blacklist_remove_all`.
pub async fn clear_denylist(node: &dyn Node, request: ClearListRequest) -> Result<Status, ApiError> {
    validate_clear(&request)?;
    clear_list(node, &request, pb::List::Deny, "移除所有黑名单失败！").await
}

/// `POST /channel/whitelist_remove_all`.
pub async fn clear_allowlist(node: &dyn Node, request: ClearListRequest) -> Result<Status, ApiError> {
    validate_clear(&request)?;
    clear_list(node, &request, pb::List::Allow, "移除所有白名单失败！").await
}

fn validate_clear(request: &ClearListRequest) -> Result<(), ApiError> {
    if request.channel_id.is_empty() {
        return Err(ApiError::bad_request(ID_FIELD_EMPTY));
    }
    if request.channel_type == 0 {
        return Err(ApiError::bad_request(TYPE_ZERO));
    }
    Ok(())
}

async fn clear_list(
    node: &dyn Node,
    request: &ClearListRequest,
    list: pb::List,
    error_text: &'static str,
) -> Result<Status, ApiError> {
    let target = ChannelTarget::new(&request.channel_id, request.channel_type)?;
    write_list(node, target, list, ListOp::Set, Vec::new(), error_text).await
}

/// Kind of change to a deny or allow list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListOp {
    Add,
    /// Replaces all users. An empty list removes them.
    Set,
    Remove,
}

/// `POST /channel/blacklist_{add,set,remove}`.
pub async fn update_denylist(node: &dyn Node, op: ListOp, request: Denylist) -> Result<Status, ApiError> {
    let uids = request.uids;
    match op {
        ListOp::Set if request.channel_id.trim().is_empty() => return Err(ApiError::bad_request(ID_EMPTY)),
        ListOp::Set => {}
        ListOp::Add | ListOp::Remove => {
            if request.channel_id.is_empty() {
                return Err(ApiError::bad_request(ID_FIELD_EMPTY));
            }
            if request.channel_type == 0 {
                return Err(ApiError::bad_request(TYPE_ZERO));
            }
            if uids.is_empty() {
                return Err(ApiError::bad_request(UIDS_EMPTY));
            }
        }
    }
    let target = ChannelTarget::new(&request.channel_id, request.channel_type)?;
    write_list(node, target, pb::List::Deny, op, normalize_uids(uids), "移除所有黑名单失败！").await
}

/// `POST /channel/whitelist_{add,set,remove}`.
pub async fn update_allowlist(node: &dyn Node, op: ListOp, request: Allowlist) -> Result<Status, ApiError> {
    let uids = normalize_uids(request.uids);
    match op {
        ListOp::Set if request.channel_id.trim().is_empty() => return Err(ApiError::bad_request(ID_EMPTY)),
        ListOp::Set => {}
        ListOp::Add | ListOp::Remove => {
            if request.channel_id.is_empty() {
                return Err(ApiError::bad_request(ID_FIELD_EMPTY));
            }
            if has_special_chars(&request.channel_id) {
                return Err(ApiError::bad_request(ID_HAS_SPECIAL_CHARS));
            }
            if request.channel_type == 0 {
                return Err(ApiError::bad_request(TYPE_ZERO));
            }
            if uids.is_empty() {
                return Err(ApiError::bad_request(UIDS_EMPTY));
            }
        }
    }
    let target = ChannelTarget::new(&request.channel_id, request.channel_type)?;
    // COMPAT: the original's text is misspelt.
    write_list(node, target, pb::List::Allow, op, uids, "移除所有白明单失败！").await
}

async fn write_list(
    node: &dyn Node,
    target: ChannelTarget<'_>,
    list: pb::List,
    op: ListOp,
    uids: Vec<String>,
    set_error_text: &'static str,
) -> Result<Status, ApiError> {
    let commands =
        if op == ListOp::Set { target.prepare_reset(node, list, &uids, set_error_text).await? } else { Vec::new() };
    let error_text = if op == ListOp::Set { set_error_text } else { GENERIC_FAILURE };
    let result = target.change_members(node, commands, list, op != ListOp::Remove, &uids).await;
    result.map_err(|err| internal_error(error_text, &err))?;
    Ok(Status::OK)
}

/// `POST /tmpchannel/subscriber_set`.
pub async fn put_temp_members(node: &dyn Node, request: TemporaryMembers) -> Result<Status, ApiError> {
    if request.channel_id.is_empty() {
        return Err(ApiError::bad_request(ID_FIELD_EMPTY));
    }
    if has_special_chars(&request.channel_id) {
        return Err(ApiError::bad_request(ID_HAS_SPECIAL_CHARS));
    }
    let members = normalize_uids(request.uids);
    if members.is_empty() {
        return Err(ApiError::bad_request(UIDS_EMPTY));
    }
    // The command channel has the same members, which are stored under the base id.
    set_temp_members(node, strip_cmd_suffix(&request.channel_id), &members).await?;
    Ok(Status::OK)
}

/// Sets the members of a temporary channel (type 8). Such a channel delivers a command to a list of users.
pub async fn set_temp_members(node: &dyn Node, channel_id: &str, members: &[String]) -> Result<(), ApiError> {
    let target = ChannelTarget::new(channel_id, ChannelType::TEMP.0)?;
    const FAILED: &str = "请求设置临时频道的订阅者失败！";
    let commands = target.prepare_reset(node, pb::List::Subscribers, members, FAILED).await?;
    let result = target.change_members(node, commands, pb::List::Subscribers, true, members).await;
    result.map_err(|err| internal_error(FAILED, &err))
}

/// `GET /channel/whitelist`: all rows in key order. COMPAT: without an id the list is empty.
pub async fn read_allowlist(
    node: &dyn Node,
    channel_id: &str,
    channel_type: u8,
) -> Result<Vec<AllowlistEntry>, ApiError> {
    if channel_id.is_empty() {
        return Ok(Vec::new());
    }
    let members = read_list(node, pb::List::Allow, channel_id, channel_type, GENERIC_FAILURE).await?;
    Ok(members.into_iter().map(to_allowlist_entry).collect())
}

fn to_allowlist_entry(member: pb::Member) -> AllowlistEntry {
    AllowlistEntry {
        id: fnv1a64(member.uid.as_bytes()),
        created_at: rfc3339(member.created_at_ms),
        updated_at: rfc3339(member.updated_at_ms),
        uid: member.uid,
    }
}
