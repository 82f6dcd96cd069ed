//! Routes about channels and their lists (`docs/reference/http.md` §5).

use axum::body::Bytes;
use axum::extract::{FromRequestParts, Path, State};
use axum::http::request::Parts;
use wk_business::channels::{self, ListOp};
use wk_business::conversations;
use wk_business::dto::{
    Allowlist, AllowlistEntry, ChannelCreate, ChannelDelete, ChannelInfo, ClearListRequest, Decode, Denylist,
    ReaderPage, Status, SubscriberAdd, SubscriberRemove, TemporaryMembers,
};
use wk_business::error::{ApiError, GENERIC_FAILURE, Problem};
use wk_proto::cluster::v1::List;

use super::query::{self, Query};
use super::{Api, HandlerResult, MALFORMED, Utf8Body, not_found, ok, parse_body, parse_or_malformed};

/// Decodes a request. An error has the decoder's text after [`MALFORMED`].
async fn parse_with_detail<T: Decode + Send + 'static>(body: &Bytes) -> Result<T, ApiError> {
    parse_body(body).await.map_err(|err| ApiError::Refused(format!("{MALFORMED}: {err}").into()))
}

/// Creates or overwrites a channel, and adds members.
#[utoipa::path(post, path = "/channel", tag = "channel", request_body = ChannelCreate,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn create(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::create(&*api.node, parse_with_detail(&body).await?).await?)
}

/// Lists the read positions and the online status of a channel's members, page by page.
#[utoipa::path(get, path = "/channel/readers", tag = "channel",
    params(
        ("channel_id" = String, Query, description = "Channel; for type 1 the other user", min_length = 1,
            example = "group1"),
        ("channel_type" = u8, Query, description = "Type", minimum = 1, example = 2),
        ("login_uid" = Option<String>, Query, description = "One of the two people of a person channel", example = ""),
        ("after" = Option<String>, Query, description = "Last member of the previous page; empty: first page",
            example = ""),
        ("limit" = Option<u32>, Query, description = "Maximum number of members, at most 1,000; default 100",
            example = 100),
    ),
    responses((status = 200, body = ReaderPage), (status = 400, body = Problem)))]
pub(super) async fn readers(State(api): State<Api>, query: Query) -> HandlerResult {
    query.check_names(&["channel_id", "channel_type", "login_uid", "after", "limit"])?;
    let uid_and_channel = (query.first("login_uid"), query.first("channel_id"));
    let page = (query.first("after"), query.strict_number("limit")?);
    ok(&conversations::list_readers(&*api.node, uid_and_channel, query.strict_number("channel_type")?, page).await?)
}

/// Creates or overwrites the flags of a channel, or of a user (type 1).
#[utoipa::path(post, path = "/channel/info", tag = "channel", request_body = ChannelInfo,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn info(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let request = parse_or_malformed(&body).await?;
    ok(&channels::put_info(&*api.node, request).await?)
}

/// Disbands a channel; messages and members stay.
#[utoipa::path(post, path = "/channel/delete", tag = "channel", request_body = ChannelDelete,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn delete(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::delete(&*api.node, parse_with_detail(&body).await?).await?)
}

/// Adds members; creates the channel when it is missing.
#[utoipa::path(post, path = "/channel/subscriber_add", tag = "channel", request_body = SubscriberAdd,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn subscriber_add(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::add_subscribers(&*api.node, parse_with_detail(&body).await?).await?)
}

/// Removes members.
#[utoipa::path(post, path = "/channel/subscriber_remove", tag = "channel", request_body = SubscriberRemove,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn subscriber_remove(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::remove_subscribers(&*api.node, parse_with_detail(&body).await?).await?)
}

/// Removes all members.
#[utoipa::path(post, path = "/channel/subscriber_remove_all", tag = "channel", request_body = ClearListRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn subscriber_remove_all(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::clear_subscribers(&*api.node, parse_with_detail(&body).await?).await?)
}

/// Replaces the members of a temporary channel (type 8).
#[utoipa::path(post, path = "/tmpchannel/subscriber_set", operation_id = "temporary", tag = "channel",
    request_body = TemporaryMembers,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn set_temp_members(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::put_temp_members(&*api.node, parse_with_detail(&body).await?).await?)
}

/// Adds users to the deny list of a channel, or of a user (type 1).
#[utoipa::path(post, path = "/channel/blacklist_add", tag = "deny list", request_body = Denylist,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn blacklist_add(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::update_denylist(&*api.node, ListOp::Add, parse_body(&body).await?).await?)
}

/// Replaces the deny list.
#[utoipa::path(post, path = "/channel/blacklist_set", tag = "deny list", request_body = Denylist,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn blacklist_set(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::update_denylist(&*api.node, ListOp::Set, parse_body(&body).await?).await?)
}

/// Removes users from the deny list.
#[utoipa::path(post, path = "/channel/blacklist_remove", tag = "deny list", request_body = Denylist,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn blacklist_remove(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::update_denylist(&*api.node, ListOp::Remove, parse_body(&body).await?).await?)
}

/// Clears the deny list.
#[utoipa::path(post, path = "/channel/blacklist_remove_all", tag = "deny list", request_body = ClearListRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn blacklist_remove_all(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::clear_denylist(&*api.node, parse_body(&body).await?).await?)
}

/// Adds users to the allow list of a channel, or of a user (type 1).
#[utoipa::path(post, path = "/channel/whitelist_add", tag = "allow list", request_body = Allowlist,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn whitelist_add(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::update_allowlist(&*api.node, ListOp::Add, parse_body(&body).await?).await?)
}

/// Replaces the allow list.
#[utoipa::path(post, path = "/channel/whitelist_set", tag = "allow list", request_body = Allowlist,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn whitelist_set(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::update_allowlist(&*api.node, ListOp::Set, parse_body(&body).await?).await?)
}

/// Removes users from the allow list.
#[utoipa::path(post, path = "/channel/whitelist_remove", tag = "allow list", request_body = Allowlist,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn whitelist_remove(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::update_allowlist(&*api.node, ListOp::Remove, parse_body(&body).await?).await?)
}

/// Clears the allow list.
#[utoipa::path(post, path = "/channel/whitelist_remove_all", tag = "allow list", request_body = ClearListRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn whitelist_remove_all(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::clear_allowlist(&*api.node, parse_body(&body).await?).await?)
}

/// A channel in a query.
#[derive(Debug, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ChannelQuery {
    /// Channel.
    #[param(min_length = 1, example = "group1")]
    pub(super) channel_id: String,
    /// Channel type. A value that is not a number counts as 0.
    #[param(minimum = 1, example = 2)]
    pub(super) channel_type: u8,
    /// User who reads.
    #[param(example = "u1")]
    pub(super) login_uid: String,
}

impl<S: Sync> FromRequestParts<S> for ChannelQuery {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let query = Query::from_request_parts(parts, state).await?;
        Ok(Self {
            channel_id: query.first("channel_id").to_owned(),
            channel_type: query::lenient_channel_type(query.first("channel_type")),
            login_uid: query.first("login_uid").to_owned(),
        })
    }
}

/// The allow list.
#[utoipa::path(get, path = "/channel/whitelist", tag = "allow list", params(ChannelQuery),
    responses((status = 200, body = Vec<AllowlistEntry>), (status = 400, body = Problem)))]
pub(super) async fn whitelist(State(api): State<Api>, query: ChannelQuery) -> HandlerResult {
    ok(&channels::read_allowlist(&*api.node, &query.channel_id, query.channel_type).await?)
}

/// Lists the uids of a channel's members, deny list or allow list.
#[utoipa::path(get, path = "/cluster/channels/{channel_id}/{channel_type}/{list}", tag = "cluster",
    params(
        ("channel_id" = String, Path, description = "Channel", example = "group1"),
        ("channel_type" = u8, Path, description = "Type", example = 2),
        ("list" = String, Path, description = "`subscribers`, `denylist` or `allowlist`", example = "subscribers"),
    ),
    responses((status = 200, body = Vec<String>), (status = 400, body = Problem), (status = 404)))]
pub(super) async fn members(
    State(api): State<Api>,
    Path((id, kind, list)): Path<(String, String, String)>,
) -> HandlerResult {
    let list = match list.as_str() {
        "subscribers" => List::Subscribers,
        "denylist" => List::Deny,
        "allowlist" => List::Allow,
        _ => return Ok(not_found().await),
    };
    let members =
        channels::read_list(&*api.node, list, &id, query::lenient_channel_type(&kind), GENERIC_FAILURE).await?;
    ok(&members.into_iter().map(|member| member.uid).collect::<Vec<_>>())
}
