//! System accounts: users who may write to every channel (`docs/reference/semantics.md` §13).

use wk_proto::cluster::v1::List;

use crate::channels::{ChannelTarget, normalize_uids, read_list};
use crate::dto::{Status, SystemUids};
use crate::error::{ApiError, internal_error};
use crate::node::Node;

/// Key of the list of system accounts.
const LIST_KEY: ChannelTarget<'static> = ChannelTarget::GLOBAL;

/// `POST /user/systemuids_add`: stores the accounts. When this returns, every channel worker uses the new list.
pub async fn add(node: &dyn Node, request: SystemUids) -> Result<Status, ApiError> {
    update_list(node, request, true, "添加系统账号失败！", "添加系统账号到缓存失败！").await
}

/// `POST /user/systemuids_remove`.
pub async fn remove(node: &dyn Node, request: SystemUids) -> Result<Status, ApiError> {
    update_list(node, request, false, "移除系统账号失败！", "移除系统账号从缓存失败！").await
}

async fn update_list(
    node: &dyn Node,
    request: SystemUids,
    add: bool,
    store_error: &'static str,
    reload_error: &'static str,
) -> Result<Status, ApiError> {
    let uids = normalize_uids(request.uids);
    LIST_KEY
        .change_members(node, Vec::new(), List::SystemUids, add, &uids)
        .await
        .map_err(|err| internal_error(store_error, &err))?;
    // Reload also when the request names no users: a repeated call then reaches workers that an earlier call has
    // missed.
    node.reload_system_uids().await.map_err(|err| internal_error(reload_error, &err))?;
    Ok(Status::OK)
}

/// `POST /user/systemuids_{add_to,remove_from}_cache`: every channel worker reads the stored list again.
///
/// COMPAT: nodes of the original server use this route to notify each other of changes. This server uses only the
/// stored list. The users in the request are ignored, because the caller has stored them before.
pub async fn reload(node: &dyn Node, _: SystemUids) -> Result<Status, ApiError> {
    node.reload_system_uids().await.map_err(|err| internal_error("添加系统账号到缓存失败！", &err))?;
    Ok(Status::OK)
}

/// `GET /user/systemuids`: the accounts in key order, without the built-in one.
pub async fn list(node: &dyn Node) -> Result<Vec<String>, ApiError> {
    let members = read_list(node, List::SystemUids, "", 0, "获取系统账号失败！").await?;
    Ok(members.into_iter().map(|member| member.uid).collect())
}
