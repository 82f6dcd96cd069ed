//! `/route` and `/route/batch`: the addresses to which clients connect.

use std::sync::Arc;

use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use wk_business::dto::{Addresses, BatchAddresses};
use wk_business::error::{ApiError, Problem};
use wk_proto::node::v1 as pb;
use wk_rpc::Table;
use wk_types::Bucket;

use super::query::Query;
use super::{Api, HandlerResult, Utf8Body, ok, parse_or_malformed};

/// Query of `/route` and `/route/batch`.
#[derive(Debug, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct RouteQuery {
    /// 1: addresses in the internal network.
    #[param(example = 0)]
    intranet: i64,
    /// User who will connect. Only `/route` uses it, and only with `external.routeByUid`.
    #[param(example = "u1")]
    uid: Option<String>,
}

/// Chooses the addresses for users.
pub(super) struct AddressSelector {
    /// Addresses of this node.
    local: pb::Addresses,
    /// `None`: `external.routeByUid` is off.
    table: Option<Arc<Table>>,
    query: RouteQuery,
}

impl<S: Sync> FromRequestParts<S> for RouteQuery {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let query = Query::from_request_parts(parts, state).await?;
        Ok(Self { intranet: query.first("intranet").parse().unwrap_or(0), uid: Some(query.first("uid").to_owned()) })
    }
}

impl RouteQuery {
    /// Reads the query on the port for clients, which never reveals the internal network.
    pub(super) fn public(uri: &axum::http::Uri) -> Self {
        Self { intranet: 0, uid: Some(Query::parse(uri.query().unwrap_or_default()).first("uid").to_owned()) }
    }
}

impl AddressSelector {
    pub(super) fn new(public: [String; 4], intranet_tcp: &str, table: Option<Arc<Table>>, query: RouteQuery) -> Self {
        let [tcp, ws, wss, tls] = public;
        Self { local: pb::Addresses { tcp, ws, wss, tls, intranet_tcp: intranet_tcp.to_owned() }, table, query }
    }

    /// Returns the addresses for the user of the query.
    pub(super) fn for_query(&self) -> Addresses {
        self.requested(self.node_for(self.query.uid.as_deref().unwrap_or_default()))
    }

    /// Groups users by their addresses. COMPAT: without users there is still one group.
    pub(super) fn for_users(&self, uids: Vec<String>) -> Vec<BatchAddresses> {
        let mut groups = vec![(self.node_for(uids.first().map_or("", String::as_str)), Vec::new())];
        for uid in uids {
            let node = self.node_for(&uid);
            match groups.iter_mut().find(|(other, _)| *other == node) {
                Some((_, uids)) => uids.push(uid),
                None => groups.push((node, vec![uid])),
            }
        }
        let mut batches = Vec::with_capacity(groups.len());
        for (node, uids) in groups {
            let Addresses { tcp_addr, ws_addr, wss_addr, tls_addr } = self.requested(node);
            batches.push(BatchAddresses { tcp_addr, ws_addr, wss_addr, tls_addr, uids });
        }
        batches
    }

    /// The owner of a user's shard is only a hint, because every node accepts every user. It is not used if it lacks a
    /// kind of address that this node has, because the client may need that one.
    fn node_for(&self, uid: &str) -> &pb::Addresses {
        if !uid.is_empty()
            && let Some(table) = &self.table
            && let Some(owner_addrs) = table.shard_owner_client_addrs(Bucket::for_key(uid))
            && address_kinds(owner_addrs)
                .into_iter()
                .zip(address_kinds(&self.local))
                .all(|(there, here)| there || !here)
        {
            return owner_addrs;
        }
        &self.local
    }

    fn requested(&self, node: &pb::Addresses) -> Addresses {
        let pb::Addresses { tcp, ws, wss, tls, intranet_tcp } = node.clone();
        match self.query.intranet {
            1 => Addresses { tcp_addr: intranet_tcp, ..Addresses::default() },
            _ => Addresses { tcp_addr: tcp, ws_addr: ws, wss_addr: wss, tls_addr: tls },
        }
    }
}

/// Returns, for each kind of address, whether the node has one.
fn address_kinds(node: &pb::Addresses) -> [bool; 5] {
    [&node.tcp, &node.ws, &node.wss, &node.tls, &node.intranet_tcp].map(|addr| !addr.is_empty())
}

impl Api {
    pub(super) fn addresses(&self, query: RouteQuery) -> AddressSelector {
        let table = self.config.route_by_uid.then(|| self.node_table.get());
        AddressSelector::new(self.config.client_addrs(), &self.config.intranet_tcp_addr, table, query)
    }
}

/// Addresses for clients: those of this node, or with `external.routeByUid` those of the node that handles the user.
#[utoipa::path(get, path = "/route", tag = "system", params(RouteQuery), responses((status = 200, body = Addresses)))]
pub(super) async fn route(State(api): State<Api>, query: RouteQuery) -> HandlerResult {
    ok(&api.addresses(query).for_query())
}

/// Addresses for a list of users. The response has a single element, or with `external.routeByUid` one for each node.
#[utoipa::path(post, path = "/route/batch", tag = "system", params(RouteQuery),
    request_body(content = Vec<String>, example = json!(["u1", "u2"])),
    responses((status = 200, body = Vec<BatchAddresses>), (status = 400, body = Problem)))]
pub(super) async fn route_batch(State(api): State<Api>, query: RouteQuery, Utf8Body(body): Utf8Body) -> HandlerResult {
    let uids = parse_or_malformed(&body).await?;
    ok(&api.addresses(query).for_users(uids))
}
