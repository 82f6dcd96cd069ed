//! Routes for tags (`docs/reference/http.md` §9). A *tag* is the cached list of a channel's receivers.

use axum::extract::State;
use wk_business::dto::{Status, TagInfo, TagListEntry, TagRemove};
use wk_business::error::Problem;
use wk_business::tags;

use super::query::{Query, lenient_channel_type, lenient_number};
use super::{Api, HandlerResult, Utf8Body, ok, parse_body};

/// Returns the channel that a query names, by its tag key or by its id.
fn requested_channel(query: &Query) -> Option<wk_types::ChannelKey> {
    tags::resolve_channel(
        query.first("tag_key"),
        query.first("channel_id"),
        lenient_channel_type(query.first("channel_type")),
    )
}

/// Cached receivers of a channel. Only channels with recent messages have them.
#[utoipa::path(get, path = "/tag", tag = "monitoring",
    params(
        ("tag_key" = String, Query, description = "Key of the tag; empty: select by channel", example = ""),
        ("channel_id" = String, Query, description = "Internal id", example = "group1"),
        ("channel_type" = u8, Query, description = "Type", example = 2),
    ),
    responses((status = 200, body = TagInfo), (status = 400, body = Problem)))]
pub(super) async fn tag(State(api): State<Api>, query: Query) -> HandlerResult {
    ok(&tags::get(&*api.admin, api.config.node, requested_channel(&query)).await?)
}

/// Cached receivers of one channel, or of up to 1,000 channels.
#[utoipa::path(get, path = "/tags", operation_id = "list_tags", tag = "monitoring",
    params(
        ("tag_key" = String, Query, description = "Key of the tag; empty: select by channel", example = ""),
        ("channel_id" = String, Query, description = "Internal id; empty: any", example = ""),
        ("channel_type" = u8, Query, description = "Type", example = 0),
        ("node_id" = u64, Query, description = "0: all nodes", example = 0),
    ),
    responses((status = 200, body = Vec<TagListEntry>), (status = 400, body = Problem)))]
pub(super) async fn list(State(api): State<Api>, query: Query) -> HandlerResult {
    api.check_node_id(lenient_number(query.first("node_id")))?;
    let channel = requested_channel(&query);
    if channel.is_none() && !query.first("tag_key").is_empty() {
        return ok(&Vec::<TagListEntry>::new());
    }
    ok(&tags::list(&*api.admin, &api.config, channel).await?)
}

/// Drops the cached receivers of a channel. They are loaded again for its next message.
#[utoipa::path(post, path = "/tag/remove", operation_id = "remove_tag", tag = "monitoring", request_body = TagRemove,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn remove(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let request: TagRemove = parse_body(&body).await?;
    api.check_node_id(request.node_id)?;
    ok(&tags::remove(&*api.admin, &request).await?)
}
