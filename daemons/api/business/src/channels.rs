//! Channels: their rows, members, deny lists and allow lists.
//!
//! The data of a user is stored as a channel of type 1 whose id is the uid. It is owned by the user worker of the uid. Data of other channels is
//! owned by the channel worker of the channel. The owner also updates the conversations that a change affects. [`parts`] writes long lists,
//! [`members`] reads them.

mod members;
mod parts;

use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_types::ChannelType;
use wk_types::channel::{base_id, has_special_chars};
use wk_types::limits::ID_BYTES_MAX;

use crate::dto::{
    AllowRow, Allowlist, ChannelCreate, ChannelDelete, ChannelInfo, Denylist, ListClear, Status, SubscriberAdd, SubscriberRemove,
    TemporaryMembers,
};
use crate::error::{ApiError, INTERNAL, internal};
use crate::node::{Node, NodeError};
use crate::text::{fnv1a64, rfc3339, unix_ms};

pub use members::read_list;

const ID_EMPTY: &str = "频道ID不能为空！";
const ID_EMPTY_PLAIN: &str = "channel_id不能为空！";
const ID_SPECIAL: &str = "频道ID不能包含特殊字符！";
const TYPE_ZERO: &str = "频道类型不能为0！";
const UIDS_EMPTY: &str = "uids不能为空！";
const MEMBERS_EMPTY: &str = "订阅者不能为空！";
const NOT_PERSON: &str = "个人频道不支持添加订阅者！";
const ID_LONG: &str = "频道ID过长！";

/// Channel that a request names. For type 1 the id is a uid.
#[derive(Debug, Clone, Copy)]
pub struct Target<'a> {
    id: &'a str,
    kind: ChannelType,
}

impl Target<'static> {
    /// Key for lists of the whole cluster, such as the system accounts.
    pub const GLOBAL: Self = Self { id: "", kind: ChannelType(0) };
}

impl<'a> Target<'a> {
    fn new(id: &'a str, kind: u8) -> Result<Self, ApiError> {
        if id.len() > ID_BYTES_MAX { Err(ApiError::text(ID_LONG)) } else { Ok(Self { id, kind: ChannelType(kind) }) }
    }

    /// Creates a target without checking the length of the id.
    pub fn of_channel(id: &'a str, kind: u8) -> Self {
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

    fn reference(self) -> pb::ChannelRef {
        pb::ChannelRef { id: self.id.to_owned(), r#type: self.kind.0.into() }
    }

    pub fn list(self, list: pb::List) -> pb::ListKey {
        pb::ListKey { list: list.into(), channel: Some(self.reference()) }
    }

    pub fn row(self) -> pb::RowKey {
        pb::RowKey { table: pb::Table::ChannelInfo.into(), id: self.id.to_owned(), sub: self.kind.0.into() }
    }

    pub fn command(self, change: Change) -> pb::Command {
        pb::Command { routing_id: base_id(self.id).to_owned(), change: Some(change) }
    }

    pub fn put(self, row: &pb::ChannelInfoRow) -> pb::Command {
        self.command(Change::Put(pb::PutRow { key: Some(self.row()), value: row.encode_to_vec() }))
    }

    pub fn clear(self, list: pb::List) -> pb::Command {
        self.command(Change::Clear(self.list(list)))
    }

    /// Sends the commands to the worker that owns the channel.
    pub async fn change(self, node: &dyn Node, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        if self.is_person() { node.change_user(self.id, commands).await } else { node.change_channel(base_id(self.id), commands).await }
    }

    /// Reads the stored row, if there is one. Expired bans and mutes are removed from the result.
    pub async fn info(self, node: &dyn Node) -> Result<Option<pb::ChannelInfoRow>, NodeError> {
        let query = pb::Query { of: Some(pb::query::Of::Row(self.row())) };
        let answer = node.lookup(vec![query]).await?.pop().unwrap_or_default();
        if let Some(error) = answer.error {
            return Err(wk_rpc::CallError::from(error).into());
        }
        // A row that does not decode is treated as absent: the next write replaces it.
        Ok(answer.value.and_then(|bytes| pb::ChannelInfoRow::decode(&*bytes).ok()).map(|row| row.at(unix_ms())))
    }
}

/// Flags in a request for a channel. Only the value 1 sets a flag.
struct Flags {
    large: i64,
    ban: i64,
    disband: i64,
    send_ban: i64,
    allow_stranger: i64,
}

impl Flags {
    fn row(&self, old: Option<&pb::ChannelInfoRow>) -> pb::ChannelInfoRow {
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
pub fn named(mut uids: Vec<String>) -> Vec<String> {
    let mut seen = std::collections::HashSet::with_capacity(uids.len());
    let first: Vec<bool> = uids.iter().map(|uid| !uid.trim().is_empty() && seen.insert(uid.as_str())).collect();
    drop(seen);
    let mut first = first.into_iter();
    uids.retain(|_| first.next() == Some(true));
    uids
}

/// Checks the channel id and returns the members without blank and repeated uids.
fn members_of(channel_id: &str, subscribers: Vec<String>) -> Result<Vec<String>, ApiError> {
    if channel_id.trim().is_empty() {
        return Err(ApiError::text(ID_EMPTY));
    }
    if has_special_chars(channel_id) {
        return Err(ApiError::text(ID_SPECIAL));
    }
    let members = named(subscribers);
    if members.is_empty() {
        return Err(ApiError::text(MEMBERS_EMPTY));
    }
    Ok(members)
}

/// `POST /channel`: creates a channel, or overwrites its settings.
pub async fn create(node: &dyn Node, request: ChannelCreate) -> Result<Status, ApiError> {
    let refuse = |text| Err(ApiError::text(text));
    if request.channel_id.trim().is_empty() {
        return refuse(ID_EMPTY);
    }
    if request.channel_type == 0 {
        return refuse("频道类型错误！");
    }
    if has_special_chars(&request.channel_id) {
        return refuse(ID_SPECIAL);
    }
    let target = Target::new(&request.channel_id, request.channel_type)?;
    if target.is_person() && !request.subscribers.is_empty() {
        return refuse("不支持个人频道添加订阅者！");
    }
    let members = named(request.subscribers);
    const FAILED: &str = "创建或更新频道失败";
    let failed = |err: NodeError| internal(FAILED, &err);
    let old = target.info(node).await.map_err(failed)?;
    let flags = Flags {
        large: request.large,
        ban: request.ban,
        disband: request.disband,
        send_ban: request.send_ban,
        allow_stranger: request.allow_stranger,
    };
    let mut first = vec![target.put(&flags.row(old.as_ref()))];
    if request.reset == 1 && !target.is_person() {
        first.extend(target.drop_members(node, &members, FAILED).await?);
    }
    target.change_members(node, first, pb::List::Subscribers, true, &members).await.map_err(failed)?;
    Ok(Status::OK)
}

/// `POST /channel/info`. COMPAT: only the length of the id is checked. Without an id nothing is stored.
pub async fn put_info(node: &dyn Node, request: ChannelInfo) -> Result<Status, ApiError> {
    if request.channel_id.is_empty() {
        return Ok(Status::OK);
    }
    let failed = |err: NodeError| internal("添加或更新频道信息失败！", &err);
    let target = Target::new(&request.channel_id, request.channel_type)?;
    let old = target.info(node).await.map_err(failed)?;
    let flags = Flags {
        large: request.large,
        ban: request.ban,
        disband: request.disband,
        send_ban: request.send_ban,
        allow_stranger: request.allow_stranger,
    };
    target.change(node, vec![target.put(&flags.row(old.as_ref()))]).await.map_err(failed)?;
    Ok(Status::OK)
}

/// `POST /channel/delete`: sets `disband` on a stored channel. No data is deleted.
pub async fn delete(node: &dyn Node, request: ChannelDelete) -> Result<Status, ApiError> {
    let target = Target::new(&request.channel_id, request.channel_type)?;
    if target.is_person() {
        return Err(ApiError::text(NOT_PERSON));
    }
    if request.channel_id.is_empty() {
        return Ok(Status::OK);
    }
    let _turn = crate::bars::turn(target.id()).await;
    let Some(mut row) = target.info(node).await.map_err(|err| internal("查询频道信息失败！", &err))? else {
        return Ok(Status::OK);
    };
    row.disband = true;
    row.updated_at_ms = unix_ms();
    target.change(node, vec![target.put(&row)]).await.map_err(|err| internal("更新频道信息失败！", &err))?;
    Ok(Status::OK)
}

/// `POST /channel/subscriber_add`: creates the channel when it is missing.
pub async fn add_subscribers(node: &dyn Node, request: SubscriberAdd) -> Result<Status, ApiError> {
    let members = members_of(&request.channel_id, request.subscribers)?;
    if request.channel_type == ChannelType::PERSON.0 {
        return Err(ApiError::text(NOT_PERSON));
    }
    if request.temp_subscriber == 1 {
        return Err(ApiError::text("新版本临时订阅者已不支持！"));
    }
    let kind = if request.channel_type == 0 { ChannelType::GROUP.0 } else { request.channel_type };
    let target = Target::new(&request.channel_id, kind)?;
    let old = target.info(node).await.map_err(|err| internal("查询频道失败！", &err))?;
    let mut first = Vec::new();
    if old.is_none() {
        let flags = Flags { large: 0, ban: 0, disband: 0, send_ban: 0, allow_stranger: 0 };
        first.push(target.put(&flags.row(None)));
    }
    if request.reset == 1 {
        first.extend(target.drop_members(node, &members, "添加频道失败！").await?);
    }
    let added = target.change_members(node, first, pb::List::Subscribers, true, &members).await;
    added.map_err(|err| internal("添加频道失败！", &err))?;
    Ok(Status::OK)
}

/// `POST /channel/subscriber_remove`.
pub async fn remove_subscribers(node: &dyn Node, request: SubscriberRemove) -> Result<Status, ApiError> {
    let members = members_of(&request.channel_id, request.subscribers)?;
    let target = Target::new(&request.channel_id, request.channel_type)?;
    if target.is_person() {
        return Err(ApiError::text(NOT_PERSON));
    }
    let removed = target.change_members(node, Vec::new(), pb::List::Subscribers, false, &members).await;
    removed.map_err(|err| internal("移除订阅者失败！", &err))?;
    Ok(Status::OK)
}

/// `POST /channel/subscriber_remove_all`.
pub async fn clear_subscribers(node: &dyn Node, request: ListClear) -> Result<Status, ApiError> {
    check_clear(&request)?;
    if request.channel_type == ChannelType::PERSON.0 {
        return Err(ApiError::text("个人频道不支持此操作！"));
    }
    const FAILED: &str = "移除所有订阅者失败！";
    let target = Target::new(&request.channel_id, request.channel_type)?;
    let commands = target.drop_members(node, &[], FAILED).await?;
    target.change(node, commands).await.map_err(|err| internal(FAILED, &err))?;
    Ok(Status::OK)
}

/// `POST /channel/blacklist_remove_all`.
pub async fn clear_denylist(node: &dyn Node, request: ListClear) -> Result<Status, ApiError> {
    check_clear(&request)?;
    clear(node, &request, pb::List::Deny, "移除所有黑名单失败！").await
}

/// `POST /channel/whitelist_remove_all`.
pub async fn clear_allowlist(node: &dyn Node, request: ListClear) -> Result<Status, ApiError> {
    check_clear(&request)?;
    clear(node, &request, pb::List::Allow, "移除所有白名单失败！").await
}

fn check_clear(request: &ListClear) -> Result<(), ApiError> {
    if request.channel_id.is_empty() {
        return Err(ApiError::text(ID_EMPTY_PLAIN));
    }
    if request.channel_type == 0 {
        return Err(ApiError::text(TYPE_ZERO));
    }
    Ok(())
}

async fn clear(node: &dyn Node, request: &ListClear, list: pb::List, text: &'static str) -> Result<Status, ApiError> {
    let target = Target::new(&request.channel_id, request.channel_type)?;
    target.change(node, vec![target.clear(list)]).await.map_err(|err| internal(text, &err))?;
    Ok(Status::OK)
}

/// Kind of change to a deny or allow list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListVerb {
    Add,
    /// Replaces all users. An empty list removes them.
    Set,
    Remove,
}

/// `POST /channel/blacklist_{add,set,remove}`.
pub async fn denylist(node: &dyn Node, verb: ListVerb, request: Denylist) -> Result<Status, ApiError> {
    let uids = request.uids;
    match verb {
        ListVerb::Set if request.channel_id.trim().is_empty() => return Err(ApiError::text(ID_EMPTY)),
        ListVerb::Set => {}
        ListVerb::Add | ListVerb::Remove => {
            if request.channel_id.is_empty() {
                return Err(ApiError::text(ID_EMPTY_PLAIN));
            }
            if request.channel_type == 0 {
                return Err(ApiError::text(TYPE_ZERO));
            }
            if uids.is_empty() {
                return Err(ApiError::text(UIDS_EMPTY));
            }
        }
    }
    let target = Target::new(&request.channel_id, request.channel_type)?;
    write_list(node, target, pb::List::Deny, verb, named(uids), "移除所有黑名单失败！").await
}

/// `POST /channel/whitelist_{add,set,remove}`.
pub async fn allowlist(node: &dyn Node, verb: ListVerb, request: Allowlist) -> Result<Status, ApiError> {
    let uids = named(request.uids);
    match verb {
        ListVerb::Set if request.channel_id.trim().is_empty() => return Err(ApiError::text(ID_EMPTY)),
        ListVerb::Set => {}
        ListVerb::Add | ListVerb::Remove => {
            if request.channel_id.is_empty() {
                return Err(ApiError::text(ID_EMPTY_PLAIN));
            }
            if has_special_chars(&request.channel_id) {
                return Err(ApiError::text(ID_SPECIAL));
            }
            if request.channel_type == 0 {
                return Err(ApiError::text(TYPE_ZERO));
            }
            if uids.is_empty() {
                return Err(ApiError::text(UIDS_EMPTY));
            }
        }
    }
    let target = Target::new(&request.channel_id, request.channel_type)?;
    // COMPAT: the original's text is misspelt.
    write_list(node, target, pb::List::Allow, verb, uids, "移除所有白明单失败！").await
}

async fn write_list(
    node: &dyn Node,
    target: Target<'_>,
    list: pb::List,
    verb: ListVerb,
    uids: Vec<String>,
    set_failed: &'static str,
) -> Result<Status, ApiError> {
    let first = if verb == ListVerb::Set { vec![target.clear(list)] } else { Vec::new() };
    let text = if verb == ListVerb::Set { set_failed } else { INTERNAL };
    let written = target.change_members(node, first, list, verb != ListVerb::Remove, &uids).await;
    written.map_err(|err| internal(text, &err))?;
    Ok(Status::OK)
}

/// `POST /tmpchannel/subscriber_set`.
pub async fn put_temporary(node: &dyn Node, request: TemporaryMembers) -> Result<Status, ApiError> {
    if request.channel_id.is_empty() {
        return Err(ApiError::text(ID_EMPTY_PLAIN));
    }
    if has_special_chars(&request.channel_id) {
        return Err(ApiError::text(ID_SPECIAL));
    }
    let members = named(request.uids);
    if members.is_empty() {
        return Err(ApiError::text(UIDS_EMPTY));
    }
    // The command channel has the same members, which are stored under the base id.
    set_temporary(node, base_id(&request.channel_id), &members).await?;
    Ok(Status::OK)
}

/// Sets the members of a temporary channel (type 8). Such a channel delivers a command to a list of users.
pub async fn set_temporary(node: &dyn Node, channel_id: &str, members: &[String]) -> Result<(), ApiError> {
    let target = Target::new(channel_id, ChannelType::TEMP.0)?;
    let first = vec![target.clear(pb::List::Subscribers)];
    let set = target.change_members(node, first, pb::List::Subscribers, true, members).await;
    set.map_err(|err| internal("请求设置临时频道的订阅者失败！", &err))
}

/// `GET /channel/whitelist`: all rows in key order. COMPAT: without an id the list is empty.
pub async fn read_allowlist(node: &dyn Node, channel_id: &str, channel_type: u8) -> Result<Vec<AllowRow>, ApiError> {
    if channel_id.is_empty() {
        return Ok(Vec::new());
    }
    let members = read_list(node, pb::List::Allow, channel_id, channel_type, INTERNAL).await?;
    let row = |member: pb::Member| AllowRow {
        id: fnv1a64(member.uid.as_bytes()),
        created_at: rfc3339(member.created_at_ms),
        updated_at: rfc3339(member.updated_at_ms),
        uid: member.uid,
    };
    Ok(members.into_iter().map(row).collect())
}
