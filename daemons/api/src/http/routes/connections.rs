//! Client connections and statistics of the cluster (`docs/reference/http.md` §9).

use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use wk_business::connections::{self, ConnzQuery};
use wk_business::dto::{CloseConnectionRequest, ConnectionList, LoggerSettings, Status, VarzResponse, VarzSettings};
use wk_business::error::{ApiError, Problem};
use wk_types::Daemon;

use super::query::{Query, lenient_count, lenient_number};
use super::{Api, HandlerResult, Utf8Body, ok, parse_body};

/// Query of `/connz`.
#[derive(Debug, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ConnzParams {
    /// Part of the uid; empty: all users.
    #[param(example = "")]
    uid: String,
    /// `id`, `inMsg`, `outMsg`, `inMsgBytes`, `outMsgBytes`, `inPacket`, `outPacket`, `inPacketBytes`,
    /// `outPacketBytes`, `pendingBytes`, `uptime`, `idle` or `protoVersion`. Append `Desc` for descending order.
    #[param(example = "inMsgDesc")]
    sort: String,
    /// Number of connections to skip.
    #[param(example = 0)]
    offset: u32,
    /// Maximum number of connections, at most 1,000. 0 means 20.
    #[param(example = 20)]
    limit: u32,
    /// 0: all nodes.
    #[param(example = 0)]
    node_id: u64,
}

impl<S: Sync> FromRequestParts<S> for ConnzParams {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let query = Query::from_request_parts(parts, state).await?;
        Ok(Self {
            uid: query.first("uid").to_owned(),
            sort: query.first("sort").to_owned(),
            offset: lenient_count(query.first("offset")),
            limit: lenient_count(query.first("limit")),
            node_id: lenient_number(query.first("node_id")),
        })
    }
}

/// Client connections, sorted and page by page.
#[utoipa::path(get, path = "/connz", tag = "monitoring", params(ConnzParams),
    responses((status = 200, body = ConnectionList), (status = 400, body = Problem)))]
pub(super) async fn connz(State(api): State<Api>, query: ConnzParams) -> HandlerResult {
    let ConnzParams { uid, sort, offset, limit, node_id } = query;
    ok(&connections::list(&*api.admin, api.config.node, ConnzQuery { uid, sort, offset, limit, node_id }).await?)
}

/// Tells a client that it is kicked and closes its connection after 2 s.
#[utoipa::path(post, path = "/conn/kick", tag = "monitoring", request_body = CloseConnectionRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn kick(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    close(&api, parse_body(&body).await?, false).await
}

/// Closes a connection without notifying the client.
#[utoipa::path(post, path = "/conn/remove", tag = "monitoring", request_body = CloseConnectionRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn remove(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    close(&api, parse_body(&body).await?, true).await
}

async fn close(api: &Api, request: CloseConnectionRequest, silent: bool) -> HandlerResult {
    api.check_node_id(request.op_node_id)?;
    ok(&connections::close(&*api.admin, api.config.node, request, silent).await?)
}

/// Query of `/varz`.
#[derive(Debug, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct VarzParams {
    /// `conn`: include the connections that sent the most messages.
    #[param(example = "conn")]
    show: String,
    /// Maximum number of these connections. 0 means 20.
    #[param(example = 20)]
    conn_limit: u32,
    /// 0: all nodes.
    #[param(example = 0)]
    node_id: u64,
}

impl<S: Sync> FromRequestParts<S> for VarzParams {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let query = Query::from_request_parts(parts, state).await?;
        let conn_limit = lenient_count(query.first("conn_limit"));
        let node_id = lenient_number(query.first("node_id"));
        Ok(Self { show: query.first("show").to_owned(), conn_limit, node_id })
    }
}

/// Statistics of the cluster, or of one node.
#[utoipa::path(get, path = "/varz", tag = "monitoring", params(VarzParams),
    responses((status = 200, body = VarzResponse), (status = 400, body = Problem)))]
pub(super) async fn varz(State(api): State<Api>, query: VarzParams) -> HandlerResult {
    let VarzParams { show, conn_limit: limit, node_id } = query;
    let mut stats = wk_business::varz::fetch(&*api.admin, &api.config, node_id).await?;
    if show == "conn" {
        let filter = ConnzQuery { sort: "inMsgDesc".to_owned(), limit, node_id, ..ConnzQuery::default() };
        stats.conns = connections::list(&*api.admin, api.config.node, filter).await?.connections;
    }
    ok(&stats)
}

/// Shows which features are enabled.
#[utoipa::path(get, path = "/varz/setting", tag = "monitoring", responses((status = 200, body = VarzSettings)))]
pub(super) async fn setting(State(api): State<Api>) -> HandlerResult {
    let settings = &api.config.monitoring;
    ok(&VarzSettings {
        logger: LoggerSettings { trace_on: settings.trace_on.into(), loki_on: 0 },
        prometheus_on: (!settings.prometheus_url.is_empty()).into(),
        stress_on: settings.stress_on.into(),
    })
}

impl Api {
    /// Refuses the id of a node that is unknown or down, in a request whose result is the same for all nodes.
    pub(super) fn check_node_id(&self, node_id: u64) -> Result<(), ApiError> {
        let table = self.node_table.get();
        let is_up = table.addrs(Daemon::Gateway).iter().any(|address| u64::from(address.node().0) == node_id);
        if is_up || self.is_local_node(node_id) { Ok(()) } else { Err(ApiError::bad_request("node not found")) }
    }

    /// Whether a request is for this node. COMPAT: 0 means this node.
    pub(super) fn is_local_node(&self, node_id: u64) -> bool {
        node_id == 0 || node_id == u64::from(self.config.node.0)
    }
}
