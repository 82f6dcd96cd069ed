//! State of the cluster for operators and tools (`docs/reference/http.md` §11).

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse as _;
use wk_business::cluster::channels::{self, ChannelFilter};
use wk_business::cluster::{self, Paging, Services, messages, users};
use wk_business::dto::{
    ChannelListEntry, ChannelReplica, ChannelReplicaConfig, ChannelState, ChannelStateRequest, ClusterInfo,
    ConversationListEntry, CountedList, DataResponse, DeviceListEntry, EventSync, ListPage, MessageListEntry,
    MigrateRequest, NodeChannelPage, NodeListEntry, RaftLogPage, SlotListEntry, SlotReplica, SlotState, Status,
    SyncedEvents, UserListEntry, decode_base64,
};
use wk_business::error::{ApiError, Problem};
use wk_business::limits::LIST_PAGE_SIZE_MAX;
use wk_proto::cluster::v1 as pb;
use wk_types::{ChannelKey, ChannelType};

use super::query::{self, Query, lenient_number};
use super::{Api, HandlerResult, Utf8Body, message, ok, parse_body};
use crate::http::auth::has_manager_token;

/// Selects a page of a list.
#[derive(Debug, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[expect(dead_code, reason = "it describes the query, which is read by name")]
struct ListQuery {
    /// Maximum number of entries, at most 1,000. 0 means 20.
    #[param(example = 20)]
    limit: u32,
    /// 0: all nodes.
    #[param(example = 0)]
    node_id: u64,
    /// `created_at` of the entry at which the previous page ended; 0: the first page.
    #[param(example = 0)]
    offset_created_at: i64,
    /// 1: towards newer entries.
    #[param(example = 0)]
    pre: u8,
}

impl Api {
    pub(crate) fn services(&self) -> Services<'_> {
        Services { admin: &*self.admin, node: &*self.node, config: &self.config, permits: &self.read_permits }
    }

    fn paging(&self, query: &Query) -> Result<Paging, ApiError> {
        self.check_node_id(lenient_number(query.first("node_id")))?;
        let offset = query.maybe_rounded_id("offset_created_at")?.literal;
        Ok(Paging::new(lenient_number(query.first("limit")), offset, query.first("pre") == "1"))
    }
}

/// All nodes.
#[utoipa::path(get, path = "/cluster/nodes", tag = "cluster",
    responses((status = 200, body = CountedList<NodeListEntry>), (status = 400, body = Problem)))]
pub(super) async fn nodes(State(api): State<Api>) -> HandlerResult {
    let data = cluster::nodes::list(api.services()).await?;
    ok(&CountedList { total: data.len(), data })
}

/// The serving node.
#[utoipa::path(get, path = "/cluster/node", tag = "cluster",
    responses((status = 200, body = NodeListEntry), (status = 400, body = Problem)))]
pub(super) async fn node(State(api): State<Api>) -> HandlerResult {
    ok(&cluster::nodes::list(api.services()).await?.first())
}

/// All nodes, without `term`, `uptime` and `config_version`.
#[utoipa::path(get, path = "/cluster/simpleNodes", tag = "cluster",
    responses((status = 200, body = CountedList<NodeListEntry>)))]
pub(super) async fn simple_nodes(State(api): State<Api>) -> HandlerResult {
    let data = cluster::nodes::simple_list(api.services()).await;
    ok(&CountedList { total: data.len(), data })
}

/// Configuration of the cluster.
#[utoipa::path(get, path = "/cluster/info", operation_id = "cluster_info", tag = "cluster",
    responses((status = 200, body = ClusterInfo), (status = 400, body = Problem)))]
pub(super) async fn info(State(api): State<Api>) -> HandlerResult {
    ok(&cluster::info(api.services()).await?)
}

/// Changes of the cluster's configuration, or of the rows of a slot, newest first. Values are left out.
#[utoipa::path(get, path = "/cluster/logs", tag = "cluster",
    params(
        ("node_id" = u64, Query, description = "0: this node", example = 0),
        ("log_type" = u8, Query, description = "1: configuration, 2: a slot", example = 2),
        ("slot" = u16, Query, description = "Slot", example = 1),
        ("next" = u64, Query, description = "`next` of a page, to get older entries", example = 0),
        ("pre" = u64, Query, description = "`pre` of a page, to get newer entries", example = 0),
        ("limit" = u32, Query, description = "Page size, at most 1,000; 0 means 20", example = 20),
    ),
    responses((status = 200, body = RaftLogPage), (status = 400, body = Problem)))]
pub(super) async fn log(State(api): State<Api>, query: Query) -> HandlerResult {
    let limit = u32::try_from(api.paging(&query)?.limit).unwrap_or(1);
    let slot = if query.first("log_type") == "2" { Some(query.first("slot")) } else { None };
    let page = pb::LogRequest {
        group: 0,
        before: lenient_number(query.first("next")),
        after: lenient_number(query.first("pre")),
        limit,
    };
    ok(&cluster::raft_log_page(api.services(), slot, page).await?)
}

/// Channels with messages, newest first. The list is the same for every node.
#[utoipa::path(get, path = "/cluster/nodes/{id}/channels", tag = "cluster",
    params(
        ("id" = u64, Path, description = "Node", example = 1001),
        ("channel_id" = String, Query, description = "Internal id; empty: all", example = ""),
        ("channel_type" = u8, Query, description = "0: all", example = 0),
        ListQuery,
    ),
    responses((status = 200, body = NodeChannelPage), (status = 400, body = Problem)))]
pub(super) async fn node_channels(State(api): State<Api>, Path(id): Path<String>, query: Query) -> HandlerResult {
    api.check_node_id(id.parse().ok().filter(|id| *id != 0).unwrap_or(u64::MAX))?;
    let page = api.paging(&query)?;
    ok(&channels::list_on_node(api.services(), &channel_filter(&query)?, page).await?)
}

/// Slots by number.
#[utoipa::path(get, path = "/cluster/slots", tag = "cluster",
    params(("ids" = String, Query, description = "Slot numbers, separated by commas", example = "0,1")),
    responses((status = 200, body = Vec<SlotListEntry>), (status = 400, body = Problem)))]
pub(super) async fn slots(State(api): State<Api>, query: Query) -> HandlerResult {
    ok(&cluster::slots(api.services(), query.first("ids")).await?)
}

/// All slots.
#[utoipa::path(get, path = "/cluster/allslot", tag = "cluster",
    responses((status = 200, body = CountedList<SlotListEntry>), (status = 400, body = Problem)))]
pub(super) async fn all_slots(State(api): State<Api>) -> HandlerResult {
    ok(&cluster::all_slots(api.services()).await?)
}

/// State of the log of a slot.
#[utoipa::path(get, path = "/cluster/slots/{id}/config", tag = "cluster",
    params(("id" = u16, Path, description = "Slot", example = 1)),
    responses((status = 200, body = SlotState), (status = 400, body = Problem)))]
pub(super) async fn slot_state(State(api): State<Api>, Path(id): Path<String>) -> HandlerResult {
    ok(&cluster::slot_state(api.services(), &id).await?)
}

/// A slot on all its nodes.
#[utoipa::path(get, path = "/cluster/slots/{id}/replicas", tag = "cluster",
    params(("id" = u16, Path, description = "Slot", example = 1)),
    responses((status = 200, body = Vec<SlotReplica>), (status = 400, body = Problem)))]
pub(super) async fn slot_replicas(State(api): State<Api>, Path(id): Path<String>) -> HandlerResult {
    ok(&cluster::slot_replicas(api.services(), &id).await?)
}

/// A slot on this node.
#[utoipa::path(get, path = "/cluster/slots/{id}/localReplica", tag = "cluster",
    params(("id" = u16, Path, description = "Slot", example = 1)),
    responses((status = 200, body = SlotReplica), (status = 400, body = Problem)))]
pub(super) async fn slot_replica(State(api): State<Api>, Path(id): Path<String>) -> HandlerResult {
    ok(&cluster::slot_replica(api.services(), &id).await?)
}

/// Always refused: single slots cannot be moved to another node. Needs the right `slotMigrate`.
#[utoipa::path(post, path = "/cluster/slots/{id}/migrate", tag = "cluster",
    params(("id" = u16, Path, description = "Slot", example = 1)),
    request_body = MigrateRequest, responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn migrate_slot(
    State(api): State<Api>,
    Path(id): Path<String>,
    Utf8Body(body): Utf8Body,
) -> HandlerResult {
    ok(&cluster::migrate_slot(&api.config, &id, &parse_body(&body).await?)?)
}

/// Has no effect: the serving node leads all slots. Needs the right `slotElection`.
#[utoipa::path(post, path = "/cluster/slots/{id}/election", tag = "cluster",
    params(("id" = u16, Path, description = "Slot", example = 1)),
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn elect(Path(id): Path<String>) -> HandlerResult {
    ok(&cluster::elect(&id)?)
}

/// Messages of all channels that match all filters, newest first.
#[utoipa::path(get, path = "/cluster/messages", tag = "cluster",
    params(
        ("limit" = u32, Query, description = "Page size, at most 1,000; 0 means 20", example = 20),
        ("node_id" = u64, Query, description = "0: all nodes", example = 0),
        ("channel_id" = String, Query, description = "Internal id; empty: all", example = ""),
        ("channel_type" = u8, Query, description = "Type of `channel_id`; 0: any", example = 0),
        ("from_uid" = String, Query, description = "Sender", example = ""),
        ("client_msg_no" = String, Query, description = "Client number", example = ""),
        ("message_id" = i64, Query, description = "Id", example = 0),
        ("payload" = String, Query, description = "Part of the payload, in base64", example = "aGk="),
        ("offset_message_id" = i64, Query, description = "Id of the message at which the previous page ended",
            example = 0),
        ("offset_message_seq" = u32, Query, description = "Sequence of that message", example = 0),
        ("pre" = u8, Query, description = "1: towards newer messages", example = 0),
    ),
    responses((status = 200, body = CountedList<MessageListEntry>), (status = 400, body = Problem)))]
pub(super) async fn list_messages(State(api): State<Api>, query: Query) -> HandlerResult {
    api.check_node_id(lenient_number(query.first("node_id")))?;
    let text = |name: &str| query.first(name).to_owned();
    let channel_type = query::lenient_channel_type(query.first("channel_type"));
    let channel = match query.first("channel_id") {
        "" => None,
        id => Some(pb::ChannelRef { id: id.to_owned(), r#type: channel_type.into() }),
    };
    let id = query.maybe_rounded_id("message_id")?;
    let offset_id = query.maybe_rounded_id("offset_message_id")?;
    let position = pb::SearchCursor {
        message_id: offset_id.literal,
        seq: query.strict_number("offset_message_seq")?,
        channel: None,
    };
    let is_first_page = position.message_id == 0 && position.seq == 0;
    let limit = match query::lenient_count(query.first("limit")) {
        0 => 20,
        limit => u32::min(limit, u32::try_from(LIST_PAGE_SIZE_MAX).unwrap_or(u32::MAX)),
    };
    let search = pb::SearchRequest {
        channel,
        from_uid: text("from_uid"),
        client_msg_no: text("client_msg_no"),
        // An unescaped `+` in a query is decoded as a space.
        payload: decode_base64(&query.first("payload").replace(' ', "+"))?,
        newer: !is_first_page && query.first("pre") == "1",
        cursor: if is_first_page { None } else { Some(position) },
        limit,
        ..pb::SearchRequest::default()
    };
    ok(&messages::search(api.services(), search, id, offset_id).await?)
}

/// Like `/message/eventsync`: returns the latest event of each key of a stream message.
#[utoipa::path(post, path = "/cluster/message/eventsync", tag = "cluster", request_body = EventSync,
    responses((status = 200, body = DataResponse<SyncedEvents>), (status = 400, body = Problem)))]
pub(super) async fn events(api: State<Api>, body: Utf8Body) -> HandlerResult {
    message::event_sync(api, body).await
}

/// Channels with settings, newest first.
#[utoipa::path(get, path = "/cluster/channels", tag = "cluster",
    params(
        ("channel_id" = String, Query, description = "Internal id; empty: all", example = ""),
        ("channel_type" = u8, Query, description = "0: all", example = 0),
        ("ban" = u8, Query, description = "0 or 1; absent: all", example = 0),
        ("disband" = u8, Query, description = "0 or 1; absent: all", example = 0),
        ("subscriber_count_gte" = u64, Query,
            description = "Minimum number of members; also `allowlist_…`, `denylist_…`", example = 0),
        ("subscriber_count_lte" = u64, Query,
            description = "Maximum number of members; also `allowlist_…`, `denylist_…`", example = 100),
        ListQuery,
    ),
    responses((status = 200, body = ListPage<ChannelListEntry>), (status = 400, body = Problem)))]
pub(super) async fn list_channels(State(api): State<Api>, query: Query) -> HandlerResult {
    let page = api.paging(&query)?;
    ok(&channels::list(api.services(), &channel_filter(&query)?, page).await?)
}

/// Reads the filters of a list of channels.
fn channel_filter(query: &Query) -> Result<ChannelFilter, ApiError> {
    let flag = |name| Some(query.first(name)).filter(|text| !text.is_empty()).map(|text| text == "1");
    Ok(ChannelFilter {
        channel_id: query.first("channel_id").to_owned(),
        channel_type: query::lenient_channel_type(query.first("channel_type")),
        ban: flag("ban"),
        disband: flag("disband"),
        count_ranges: [
            count_range(query, "subscriber")?,
            count_range(query, "allowlist")?,
            count_range(query, "denylist")?,
        ],
    })
}

fn count_range(query: &Query, name: &str) -> Result<(Option<u64>, Option<u64>), ApiError> {
    Ok((
        query.strict_optional_number(&format!("{name}_count_gte"))?,
        query.strict_optional_number(&format!("{name}_count_lte"))?,
    ))
}

/// Users who were given a token, newest first.
#[utoipa::path(get, path = "/cluster/users", tag = "cluster",
    params(("uid" = String, Query, description = "Empty: all", example = ""), ListQuery),
    responses((status = 200, body = ListPage<UserListEntry>), (status = 400, body = Problem)))]
pub(super) async fn users(State(api): State<Api>, query: Query) -> HandlerResult {
    let page = api.paging(&query)?;
    ok(&users::list_users(api.services(), query.first("uid"), page).await?)
}

/// Tokens of users, newest first. They are shown to callers with the manager token only.
#[utoipa::path(get, path = "/cluster/devices", tag = "cluster",
    params(
        ("uid" = String, Query, description = "Empty: all", example = ""),
        ("device_flag" = u8, Query, description = "Class of devices; absent: all", example = 0),
        ListQuery,
    ),
    responses((status = 200, body = ListPage<DeviceListEntry>), (status = 400, body = Problem)))]
pub(super) async fn devices(State(api): State<Api>, headers: HeaderMap, query: Query) -> HandlerResult {
    let page = api.paging(&query)?;
    let show_tokens = has_manager_token(&headers, &api.config.manager_token);
    ok(&users::list_devices(
        api.services(),
        query.first("uid"),
        query.strict_optional_number("device_flag")?,
        page,
        show_tokens,
    )
    .await?)
}

/// Conversations of a user, or of all users who have a token.
#[utoipa::path(get, path = "/cluster/conversations", tag = "cluster",
    params(
        ("uid" = String, Query, description = "Empty: all", example = ""),
        ("limit" = u32, Query, description = "Page size, at most 1,000; 0 means 20", example = 20),
        ("current_page" = u32, Query, description = "Page number, starting at 1", example = 1),
        ("node_id" = u64, Query, description = "0: all nodes", example = 0),
    ),
    responses((status = 200, body = CountedList<ConversationListEntry>), (status = 400, body = Problem)))]
pub(super) async fn conversations(State(api): State<Api>, query: Query) -> HandlerResult {
    let page = api.paging(&query)?;
    ok(&users::list_conversations(
        api.services(),
        query.first("uid"),
        lenient_number(query.first("current_page")),
        page.limit,
    )
    .await?)
}

fn channel_key((id, kind): (String, String)) -> ChannelKey {
    ChannelKey::new(id, ChannelType(query::lenient_channel_type(&kind)))
}

/// Replica configuration of a channel.
#[utoipa::path(get, path = "/cluster/channels/{channel_id}/{channel_type}/config", tag = "cluster",
    params(
        ("channel_id" = String, Path, description = "Internal id", example = "group1"),
        ("channel_type" = u8, Path, description = "Type", example = 2),
    ),
    responses((status = 200, body = ChannelReplicaConfig), (status = 400, body = Problem)))]
pub(super) async fn channel_config(State(api): State<Api>, Path(name): Path<(String, String)>) -> HandlerResult {
    ok(&channels::config(api.services(), &channel_key(name)).await?)
}

/// A channel on all its nodes.
#[utoipa::path(get, path = "/cluster/channels/{channel_id}/{channel_type}/replicas", tag = "cluster",
    params(
        ("channel_id" = String, Path, description = "Internal id", example = "group1"),
        ("channel_type" = u8, Path, description = "Type", example = 2),
    ),
    responses((status = 200, body = Vec<ChannelReplica>), (status = 400, body = Problem)))]
pub(super) async fn channel_replicas(State(api): State<Api>, Path(name): Path<(String, String)>) -> HandlerResult {
    ok(&channels::replicas(api.services(), &channel_key(name)).await?)
}

/// A channel on this node.
#[utoipa::path(get, path = "/cluster/channels/{channel_id}/{channel_type}/localReplica", tag = "cluster",
    params(
        ("channel_id" = String, Path, description = "Internal id", example = "group1"),
        ("channel_type" = u8, Path, description = "Type", example = 2),
    ),
    responses((status = 200, body = ChannelReplica), (status = 400, body = Problem)))]
pub(super) async fn channel_replica(State(api): State<Api>, Path(name): Path<(String, String)>) -> HandlerResult {
    ok(&channels::replica(api.services(), &channel_key(name)).await?)
}

/// States of the logs of channels.
#[utoipa::path(post, path = "/cluster/channel/status", tag = "cluster", request_body = ChannelStateRequest,
    responses((status = 200, body = Vec<ChannelState>), (status = 400, body = Problem)))]
pub(super) async fn channel_states(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&channels::states(api.services(), parse_body(&body).await?).await?)
}

/// Always refused: single channels cannot be moved to another node. Needs the right `clusterchannelMigrate`.
#[utoipa::path(post, path = "/cluster/channels/{channel_id}/{channel_type}/migrate", tag = "cluster",
    params(
        ("channel_id" = String, Path, description = "Internal id", example = "group1"),
        ("channel_type" = u8, Path, description = "Type", example = 2),
    ),
    request_body = MigrateRequest, responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn migrate_channel(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&cluster::migrate_channel(&api.config, &parse_body(&body).await?)?)
}

/// Has no effect: channels are always running. Needs the right `clusterchannelStart`.
#[utoipa::path(post, path = "/cluster/channels/{channel_id}/{channel_type}/start", tag = "cluster",
    params(
        ("channel_id" = String, Path, description = "Internal id", example = "group1"),
        ("channel_type" = u8, Path, description = "Type", example = 2),
    ),
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn start_channel() -> HandlerResult {
    ok(&cluster::set_channel_running(true)?)
}

/// Always refused: a channel cannot be stopped. Ban it instead.
#[utoipa::path(post, path = "/cluster/channels/{channel_id}/{channel_type}/stop", tag = "cluster",
    params(
        ("channel_id" = String, Path, description = "Internal id", example = "group1"),
        ("channel_type" = u8, Path, description = "Type", example = 2),
    ),
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn stop_channel() -> HandlerResult {
    ok(&cluster::set_channel_running(false)?)
}

/// Always returns 200, and does nothing else.
#[utoipa::path(get, path = "/cluster/devtools/checkLogConflict", tag = "cluster", responses((status = 200)))]
pub(super) async fn check_logs() -> HandlerResult {
    Ok(StatusCode::OK.into_response())
}
