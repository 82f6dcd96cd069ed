//! Routes for probes.

use std::path::Path;

use axum::extract::{FromRequestParts, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use serde::Serialize;
use tokio::time::timeout;
use wk_business::dto::MigrationState;
use wk_business::error::{ApiError, Problem, json_response};
use wk_business::node::queries::lookup;
use wk_business::node::{NodeError, diagnostics};
use wk_lifecycle::NodeLease;
use wk_proto::cluster::v1 as pb;
use wk_rpc::Table;
use wk_types::Daemon;

use super::query::Query;
use super::{Api, HandlerResult, ok};
use crate::http::readiness::{Readiness, readiness};
use crate::limits::{HEALTH_DEADLINE, READY_DEADLINE};

/// Body of `/health` and `/healthz`.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub(super) struct Health {
    /// `ok` or `error`.
    status: &'static str,
    /// Reason of the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<&'static str>,
}

/// Whether the cluster is available.
#[utoipa::path(get, path = "/health", tag = "system",
    responses((status = 200, body = Health), (status = 500, body = Health)))]
pub(super) async fn health(State(api): State<Api>) -> Response {
    let row = pb::RowKey { table: pb::Table::System.into(), id: "health".into(), sub: 0 };
    let query = pb::Query { kind: Some(pb::query::Kind::Row(row)) };
    let message = match timeout(HEALTH_DEADLINE, lookup(&*api.node, vec![query])).await {
        Ok(Ok(results)) => match results.first().and_then(|result| result.error.as_ref()) {
            Some(error) => cluster_error_text(error.code()),
            None => return json_response(StatusCode::OK, &Health { status: "ok", message: None }),
        },
        Ok(Err(NodeError::Cluster(err))) => cluster_error_text(err.code()),
        Ok(Err(_)) | Err(_) => "slot not ready",
    };
    json_response(StatusCode::INTERNAL_SERVER_ERROR, &Health { status: "error", message: Some(message) })
}

fn cluster_error_text(code: pb::Code) -> &'static str {
    match code {
        pb::Code::NoLeader | pb::Code::NotLeader => "slot leader not found",
        _ => "slot not ready",
    }
}

/// Whether this process is alive.
#[utoipa::path(get, path = "/healthz", tag = "system", responses((status = 200, body = Health)))]
pub(super) async fn healthz() -> Response {
    json_response(StatusCode::OK, &Health { status: "ok", message: None })
}

/// Whether this node accepts clients and requests, and which components block it. A nearly full disk is reported, but
/// the node stays ready, because only writes fail. Problems of other nodes are not reported.
#[utoipa::path(get, path = "/readyz", tag = "system", params(ReadyQuery),
    responses((status = 200, body = Readiness), (status = 400, body = Problem), (status = 503, body = Readiness)))]
pub(super) async fn readyz(State(api): State<Api>, query: ReadyQuery) -> Response {
    let table = api.node_table.get();
    readiness_response(query.restrict(readiness(api.request_gate.phase(), &table), &api.runtime_dir), &table).await
}

/// Answers `/readyz` while this process starts. The query is only checked.
pub(super) async fn readyz_starting(_: ReadyQuery) -> Response {
    json_response(StatusCode::SERVICE_UNAVAILABLE, &starting())
}

/// Like [`readyz_starting`], but without details, for unauthenticated callers.
pub(super) async fn readyz_starting_brief(_: ReadyQuery) -> Response {
    brief_readiness_response(&starting())
}

fn starting() -> Readiness {
    Readiness::starting(Daemon::Api, "waits for other daemons or other nodes: see `wkctl status`")
}

/// Query of `/readyz`.
#[derive(Debug, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ReadyQuery {
    /// `whole`: the node is also not ready while it joins the cluster, or catches up after its start.
    #[param(example = "whole")]
    copy: Option<String>,
}

impl<S: Sync> FromRequestParts<S> for ReadyQuery {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let query = Query::parse(parts.uri.query().unwrap_or_default());
        if !query.names().any(|name| name == "copy") {
            return Ok(Self { copy: None });
        }
        match query.first("copy") {
            "whole" => Ok(Self { copy: Some("whole".to_owned()) }),
            _ => Err(ApiError::bad_request("the parameter copy can only be `whole`")),
        }
    }
}

impl ReadyQuery {
    /// Adds the condition of this query to `readiness`. `runtime_dir`: folder with the lease file.
    pub(super) fn restrict(&self, readiness: Readiness, runtime_dir: &Path) -> Readiness {
        if self.copy.is_some() && readiness.status == "ready" && !has_caught_up(runtime_dir) {
            return Readiness::starting(Daemon::Cluster, "joins the cluster, or catches up with it: see `wkctl nodes`");
        }
        readiness
    }
}

fn has_caught_up(runtime_dir: &Path) -> bool {
    // A single node has no lease file. A file that cannot be read proves nothing.
    NodeLease::try_read(runtime_dir).is_ok_and(|lease| lease.is_none_or(|lease| !lease.is_catching_up))
}

/// Builds the answer, with the problems of this node's cluster daemon.
pub(super) async fn readiness_response(mut readiness: Readiness, table: &Table) -> Response {
    if readiness.status == "ready"
        && let Ok(Some(problem)) = timeout(READY_DEADLINE, diagnostics::cluster_problem(table)).await
    {
        readiness = Readiness::from_problem(problem);
    }
    json_response(
        if readiness.status == "ready" { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE },
        &readiness,
    )
}

/// State of the migration from an older version. The response is constant, because this server has no such migration.
#[utoipa::path(get, path = "/migrate/result", tag = "system", responses((status = 200, body = MigrationState)))]
pub(super) async fn migrate_result() -> HandlerResult {
    // COMPAT: answer of the original when no migration was configured.
    ok(&MigrationState { status: "running", step: "", last_err: None, try_count: 0 })
}

/// Builds a short answer for unauthenticated callers. It names no processes, and does not query them.
pub(super) fn brief_readiness_response(readiness: &Readiness) -> Response {
    let code = if readiness.status == "ready" { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json_response(code, &Readiness { status: readiness.status, blocking: Vec::new() })
}
