//! Routes of the manager port.

use std::net::IpAddr;

use axum::Extension;
use axum::extract::{ConnectInfo, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use wk_business::client_info::PeerAddr;
use wk_business::dto::{Login, LoginResponse};
use wk_business::error::{ApiError, Problem, json_response};
use wk_business::node::diagnostics;
use wk_business::operators::SignInError;
use wk_manager::prometheus_charts::{self, ChartField};
use wk_os::clock::unix_s;

use super::query::{Query, lenient_number};
use super::{Api, HandlerResult, Utf8Body, ok, parse_body};

/// Redirects browsers to the pages. Programs get the answer of the original.
pub(super) async fn root(headers: HeaderMap) -> Response {
    let is_browser = headers
        .get(header::ACCEPT)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|accept| accept.contains("text/html"));
    if is_browser {
        return Redirect::to("/web/").into_response();
    }
    json_response(StatusCode::UNAUTHORIZED, &serde_json::json!({ "error": "Authorization header is required" }))
}

pub(super) async fn redirect_to_web() -> Response {
    let content_type = (header::CONTENT_TYPE, "text/html; charset=utf-8");
    (
        StatusCode::MOVED_PERMANENTLY,
        [(header::LOCATION, "/web/"), content_type],
        "<a href=\"/web/\">Moved Permanently</a>.",
    )
        .into_response()
}

/// Signs in an operator, and returns a token.
#[utoipa::path(post, path = "/manager/login", tag = "operators", request_body = Login,
    responses((status = 200, body = LoginResponse), (status = 400, body = Problem)))]
pub(super) async fn login(
    State(api): State<Api>,
    peer_addr: Option<Extension<ConnectInfo<PeerAddr>>>,
    headers: HeaderMap,
    Utf8Body(body): Utf8Body,
) -> HandlerResult {
    let Login { username, password } = parse_body(&body).await?;
    match (username.trim(), password.trim()) {
        (_, "") => return Err(ApiError::bad_request("密码不能为空")),
        ("", _) => return Err(ApiError::bad_request("用户名不能为空")),
        _ => {}
    }
    let peer_addr =
        peer_addr.map_or(IpAddr::from([0, 0, 0, 0]), |Extension(ConnectInfo(PeerAddr(address)))| address.ip());
    let client_ip = api.config.proxies.client_ip(peer_addr, &headers);
    match api.authenticator.sign_in(client_ip, &username, &password).await {
        Ok(operator) => {
            let (token, exp) = api.authenticator.issue_token(&operator);
            ok(&LoginResponse { username, token, exp, permissions: operator.rights.to_string() })
        }
        Err(SignInError::InvalidCredentials) => Err(ApiError::bad_request("用户名或密码错误")),
        Err(SignInError::RateLimited(retry_after)) => {
            Err(ApiError::Refused(format!("尝试次数过多，请在 {} 秒后重试", retry_after.as_secs() + 1).into()))
        }
    }
}

/// Returns the metrics of all processes of this node, in the Prometheus text format.
pub(super) async fn metrics(State(api): State<Api>) -> Response {
    diagnostics::metrics_response(api.admin.metrics(), &api.runtime_dir, &api.metrics).await
}

/// Chart of clients and their frames.
pub(super) async fn app_chart(State(api): State<Api>, query: Query) -> HandlerResult {
    chart(&api, &query, prometheus_charts::app_fields(lenient_number(query.first("node_id")))).await
}

/// Chart of the replicated logs.
pub(super) async fn cluster_chart(State(api): State<Api>, query: Query) -> HandlerResult {
    chart(&api, &query, prometheus_charts::cluster_fields()).await
}

/// Chart of the processes.
pub(super) async fn system_chart(State(api): State<Api>, query: Query) -> HandlerResult {
    chart(&api, &query, prometheus_charts::system_fields()).await
}

async fn chart(api: &Api, query: &Query, series: Vec<ChartField>) -> HandlerResult {
    let now_s = unix_s();
    ok(&prometheus_charts::query_chart(
        api.config.monitoring.prometheus_url.expose(),
        series,
        lenient_number(query.first("latest")),
        now_s,
    )
    .await)
}
