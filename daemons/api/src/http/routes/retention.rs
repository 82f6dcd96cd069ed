//! Routes that delete messages (`docs/reference/http.md` §7). The original has none of them, so all requests are read
//! strictly.

use axum::extract::State;
use wk_business::dto::{
    ChannelRetention, ChannelRetentionInfo, ClearMessages, DeleteMessages, DeletedMessages, Status,
};
use wk_business::error::Problem;
use wk_business::retention;

use super::body::StrictJson;
use super::query::Query;
use super::{Api, HandlerResult, ok};

/// Deletes messages of a channel, selected by sequence, id or client number.
#[utoipa::path(post, path = "/messages/delete", operation_id = "delete_messages", tag = "message",
    request_body = DeleteMessages,
    responses((status = 200, body = DeletedMessages), (status = 400, body = Problem)))]
pub(super) async fn delete(State(api): State<Api>, StrictJson(request): StrictJson<DeleteMessages>) -> HandlerResult {
    ok(&retention::delete(&*api.node, request).await?)
}

/// Deletes the oldest messages of a channel, up to a sequence or a time, or all of them.
#[utoipa::path(post, path = "/channel/messages/clear", tag = "message", request_body = ClearMessages,
    responses((status = 200, body = DeletedMessages), (status = 400, body = Problem)))]
pub(super) async fn clear(State(api): State<Api>, StrictJson(request): StrictJson<ClearMessages>) -> HandlerResult {
    ok(&retention::clear(&*api.node, request).await?)
}

/// Sets the retention limits of a channel. They override the configuration.
#[utoipa::path(post, path = "/channel/retention", tag = "channel", request_body = ChannelRetention,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn set(State(api): State<Api>, StrictJson(request): StrictJson<ChannelRetention>) -> HandlerResult {
    ok(&retention::set(&*api.node, request).await?)
}

/// Retention limits of a channel: its own limits, and the limits in effect, which include the configuration.
#[utoipa::path(get, path = "/channel/retention", tag = "channel",
    params(
        ("channel_id" = String, Query, description = "Channel; for type 1 the other user", min_length = 1,
            example = "group1"),
        ("channel_type" = u8, Query, description = "Type", minimum = 1, example = 2),
        ("login_uid" = String, Query, description = "One of the two people of a person channel", example = "u1"),
    ),
    responses((status = 200, body = ChannelRetentionInfo), (status = 400, body = Problem)))]
pub(super) async fn limits(State(api): State<Api>, query: Query) -> HandlerResult {
    query.check_names(&["channel_id", "channel_type", "login_uid"])?;
    let uid_and_channel = (query.first("login_uid"), query.first("channel_id"));
    ok(&retention::get_limits(&*api.node, uid_and_channel, query.strict_number("channel_type")?).await?)
}
