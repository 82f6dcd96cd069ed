//! Routes about users (`docs/reference/http.md` §4).

use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use wk_business::dto::{
    DeviceQuit, EraseUser, ErasureReport, LiftRestrictionRequest, OnlineStatus, RestrictUserRequest, Status,
    SystemUids, UpdateToken, UserRestrictionPage,
};
use wk_business::error::Problem;
use wk_business::restrictions::{self, RestrictionKind};
use wk_business::{system_accounts, users};

use super::body::StrictJson;
use super::query::Query;
use super::{Api, HandlerResult, Utf8Body, ok, parse_body};
use crate::http::auth::OperatorName;

/// Registers or refreshes the token of a user's device class. The status is 19 for a banned user, and 24 for a
/// disbanded one.
#[utoipa::path(post, path = "/user/token", tag = "user", request_body = UpdateToken,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn token(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&users::set_token(&*api.node, parse_body(&body).await?).await?)
}

/// Clears tokens and disconnects the devices. After a 503 the tokens may still be valid: repeat the request.
#[utoipa::path(post, path = "/user/device_quit", tag = "user", request_body = DeviceQuit,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn device_quit(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&users::sign_out(&*api.node, parse_body(&body).await?, !api.config.clients.secret.is_empty()).await?)
}

/// Response of `/user/onlinestatus`.
#[derive(Debug, serde::Serialize, utoipa::ToSchema)]
#[serde(untagged)]
pub(super) enum OnlineStatusResult {
    /// One entry for each connection.
    Connections(Vec<OnlineStatus>),
    /// `{"status":200}`, if the request has no uids.
    EmptyRequest(Status),
}

/// Live connections of users; offline users are left out.
#[utoipa::path(post, path = "/user/onlinestatus", tag = "user",
    request_body(content = Vec<String>, example = json!(["u1", "u2"])),
    responses((status = 200, body = OnlineStatusResult), (status = 400, body = Problem)))]
pub(super) async fn onlinestatus(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let uids: Vec<String> = parse_body(&body).await?;
    if uids.is_empty() {
        // COMPAT: an empty request is answered with an object.
        return ok(&OnlineStatusResult::EmptyRequest(Status::OK));
    }
    ok(&OnlineStatusResult::Connections(users::online_status(&*api.node, uids).await?))
}

/// Makes users system accounts: they may write to every channel that is neither banned nor disbanded.
#[utoipa::path(post, path = "/user/systemuids_add", tag = "system accounts", request_body = SystemUids,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn systemuids_add(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&system_accounts::add(&*api.node, parse_body(&body).await?).await?)
}

/// Makes system accounts ordinary users again.
#[utoipa::path(post, path = "/user/systemuids_remove", tag = "system accounts", request_body = SystemUids,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn systemuids_remove(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&system_accounts::remove(&*api.node, parse_body(&body).await?).await?)
}

/// Makes the channel workers read the stored system accounts again.
#[utoipa::path(post, path = "/user/systemuids_add_to_cache", tag = "system accounts", request_body = SystemUids,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn systemuids_add_to_cache(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&system_accounts::reload(&*api.node, parse_body(&body).await?).await?)
}

/// Makes the channel workers read the stored system accounts again.
#[utoipa::path(post, path = "/user/systemuids_remove_from_cache", tag = "system accounts", request_body = SystemUids,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn systemuids_remove_from_cache(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&system_accounts::reload(&*api.node, parse_body(&body).await?).await?)
}

/// The system accounts, without the built-in one.
#[utoipa::path(get, path = "/user/systemuids", tag = "system accounts",
    responses((status = 200, body = Vec<String>), (status = 400, body = Problem)))]
pub(super) async fn systemuids(State(api): State<Api>) -> HandlerResult {
    ok(&system_accounts::list(&*api.node).await?)
}

/// Bans a user: all devices are disconnected, and no login is accepted until the ban is over.
#[utoipa::path(post, path = "/user/ban", tag = "user", request_body = RestrictUserRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn ban(
    State(api): State<Api>,
    caller: Option<Extension<OperatorName>>,
    StrictJson(request): StrictJson<RestrictUserRequest>,
) -> HandlerResult {
    ok(&restrictions::impose(&*api.node, &*api.admin, RestrictionKind::Ban, request, operator_name(caller.as_ref()))
        .await?)
}

/// Mutes a user: the user stays online, but every message is refused until the mute is over.
#[utoipa::path(post, path = "/user/mute", tag = "user", request_body = RestrictUserRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn mute(
    State(api): State<Api>,
    caller: Option<Extension<OperatorName>>,
    StrictJson(request): StrictJson<RestrictUserRequest>,
) -> HandlerResult {
    ok(&restrictions::impose(&*api.node, &*api.admin, RestrictionKind::Mute, request, operator_name(caller.as_ref()))
        .await?)
}

/// Lifts a ban before its end.
#[utoipa::path(post, path = "/user/unban", tag = "user", request_body = LiftRestrictionRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn unban(
    State(api): State<Api>,
    StrictJson(request): StrictJson<LiftRestrictionRequest>,
) -> HandlerResult {
    ok(&restrictions::lift(&*api.node, RestrictionKind::Ban, &request.uid).await?)
}

/// Lifts a mute before its end.
#[utoipa::path(post, path = "/user/unmute", tag = "user", request_body = LiftRestrictionRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn unmute(
    State(api): State<Api>,
    StrictJson(request): StrictJson<LiftRestrictionRequest>,
) -> HandlerResult {
    ok(&restrictions::lift(&*api.node, RestrictionKind::Mute, &request.uid).await?)
}

/// Active bans and mutes, newest first.
#[utoipa::path(get, path = "/user/bans", tag = "user",
    params(("from" = i64, Query, description = "`next` of the previous response", example = 0)),
    responses((status = 200, body = UserRestrictionPage), (status = 400, body = Problem)))]
pub(super) async fn bans(State(api): State<Api>, query: Query) -> HandlerResult {
    query.check_names(&["from"])?;
    ok(&restrictions::list_users(&*api.node, query.strict_number("from")?).await?)
}

/// Erases a user's messages, tokens, list entries and read positions. If `done` is false in the response, the erasure
/// continues in the background.
#[utoipa::path(post, path = "/user/erase", tag = "user", request_body = EraseUser,
    responses((status = 200, body = ErasureReport), (status = 400, body = Problem)))]
pub(super) async fn erase(
    State(api): State<Api>,
    caller: Option<Extension<OperatorName>>,
    StrictJson(request): StrictJson<EraseUser>,
) -> HandlerResult {
    ok(&api.erasures.start_and_wait(&*api.node, &request.uid, operator_name(caller.as_ref())).await?)
}

/// Returns the proof of an erasure: what was deleted, and when. `asked` is 0 if no erasure was requested.
#[utoipa::path(get, path = "/user/erase", operation_id = "erased", tag = "user",
    params(("uid" = String, Query, description = "User", min_length = 1, example = "u9")),
    responses((status = 200, body = ErasureReport), (status = 400, body = Problem)))]
pub(super) async fn erasure_report(State(api): State<Api>, query: Query) -> HandlerResult {
    query.check_names(&["uid"])?;
    let uid = query.first("uid");
    restrictions::check_uid(uid)?;
    ok(&api.erasures.wait_for_report(uid, Duration::ZERO).await?)
}

/// Returns the name of the operator whose session was in a request. Empty: a backend.
fn operator_name(caller: Option<&Extension<OperatorName>>) -> &str {
    caller.map_or("", |Extension(caller)| &caller.0)
}
