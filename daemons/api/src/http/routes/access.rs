//! Routes with which backends and plugins apply the rights of a user (`http.md` §7). The port for clients
//! and the search use the same functions.

use axum::extract::State;
use wk_business::channel_log::ChannelView;
use wk_business::dto::{Access, AccessQuery, MessageSync, SyncedMessages};
use wk_business::error::{ApiError, Problem};
use wk_business::{access, history};
use wk_types::channel::CMD_SUFFIX;
use wk_types::limits::ID_BYTES_MAX;
use wk_types::{ChannelKey, ChannelType};

use super::body::StrictJson;
use super::{Api, HandlerResult, ok};
use crate::limits::MEMBER_CACHE_TTL;

/// Messages of a channel, as the client port would return them to `login_uid`.
#[utoipa::path(post, path = "/user/messagesync", operation_id = "sync_as_user", tag = "message",
    request_body = MessageSync,
    responses((status = 200, body = SyncedMessages), (status = 400, body = Problem), (status = 403, body = Problem),
        (status = 503, body = Problem)))]
pub(super) async fn sync(State(api): State<Api>, StrictJson(params): StrictJson<MessageSync>) -> HandlerResult {
    authorize_login_uid(&api, &params.login_uid).await?;
    read_history(&api, params).await
}

/// Whether `login_uid` may write to a channel. The status is 403 if the user is banned, or may not read it.
#[utoipa::path(post, path = "/user/access", operation_id = "user_access", tag = "user", request_body = AccessQuery,
    responses((status = 200, body = Access), (status = 400, body = Problem), (status = 403, body = Problem),
        (status = 503, body = Problem)))]
pub(super) async fn check(State(api): State<Api>, StrictJson(params): StrictJson<AccessQuery>) -> HandlerResult {
    let uid = &params.login_uid;
    authorize_login_uid(&api, uid).await?;
    let view = authorize_channel_read(&api, uid, &params.channel_id, params.channel_type).await?;
    let reason = access::send_reason(&*api.node, &api.config, uid, &view.channel).await?;
    ok(&Access { send_reason: reason.0 })
}

pub(super) async fn read_history(api: &Api, params: MessageSync) -> HandlerResult {
    let view = authorize_channel_read(api, &params.login_uid, &params.channel_id, params.channel_type).await?;
    ok(&history::sync_for_view(&*api.node, MessageSync { uid: params.login_uid.clone(), ..params }, &view).await?)
}

/// Calls [`access::authorize_read`], after the backend was asked for the members if `datasource.pull` is set.
pub(super) async fn authorize_channel_read(
    api: &Api,
    uid: &str,
    channel_id: &str,
    channel_type: u8,
) -> Result<ChannelView, ApiError> {
    pull_members(api, channel_id, channel_type).await;
    access::authorize_read(&*api.node, uid, channel_id, channel_type).await
}

/// With `datasource.pull`, asks the backend for the members of a channel, unless it was asked recently.
pub(super) async fn pull_members(api: &Api, channel_id: &str, channel_type: u8) {
    if let Some(puller) = &api.member_puller
        && (1..=ID_BYTES_MAX).contains(&channel_id.len())
        && !channel_id.ends_with(CMD_SUFFIX)
    {
        puller.refresh(std::iter::once(ChannelKey::new(channel_id, ChannelType(channel_type))), MEMBER_CACHE_TTL).await;
    }
}

async fn authorize_login_uid(api: &Api, uid: &str) -> Result<(), ApiError> {
    if uid.trim().is_empty() || uid.len() > ID_BYTES_MAX {
        return Err(ApiError::bad_request("login_uid is missing or too long"));
    }
    access::authorize_user(&*api.node, uid).await
}
