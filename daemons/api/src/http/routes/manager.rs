//! Routes of the manager port.

use std::net::IpAddr;

use axum::Extension;
use axum::extract::{ConnectInfo, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use wk_business::client::Peer;
use wk_business::dto::{LoggedIn, Login};
use wk_business::error::{ApiError, Problem, json};
use wk_business::node::gather;
use wk_business::operators::Refused;
use wk_business::text::unix_ms;
use wk_manager::charts::{self, Member};

use super::query::{Query, number};
use super::{Answer, Api, Raw, ok, read};

/// Redirects browsers to the pages. Programs get the answer of the original.
pub(super) async fn front(headers: HeaderMap) -> Response {
    let person = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).is_some_and(|kinds| kinds.contains("text/html"));
    if person {
        return Redirect::to("/web/").into_response();
    }
    json(StatusCode::UNAUTHORIZED, &serde_json::json!({ "error": "Authorization header is required" }))
}

pub(super) async fn web() -> Response {
    let kind = (header::CONTENT_TYPE, "text/html; charset=utf-8");
    (StatusCode::MOVED_PERMANENTLY, [(header::LOCATION, "/web/"), kind], "<a href=\"/web/\">Moved Permanently</a>.").into_response()
}

/// Signs in an operator, and returns a token.
#[utoipa::path(post, path = "/manager/login", tag = "operators", request_body = Login,
    responses((status = 200, body = LoggedIn), (status = 400, body = Problem)))]
pub(super) async fn login(
    State(api): State<Api>,
    peer: Option<Extension<ConnectInfo<Peer>>>,
    headers: HeaderMap,
    Raw(body): Raw,
) -> Answer {
    let Login { username, password } = read(&body).await?;
    match (username.trim(), password.trim()) {
        (_, "") => return Err(ApiError::text("密码不能为空")),
        ("", _) => return Err(ApiError::text("用户名不能为空")),
        _ => {}
    }
    let peer = peer.map_or(IpAddr::from([0, 0, 0, 0]), |Extension(ConnectInfo(Peer(address)))| address.ip());
    let from = api.config.proxies.client(peer, &headers);
    match api.sign_in.check(from, &username, &password).await {
        Ok(operator) => {
            let (token, exp) = api.sign_in.token(&operator);
            ok(&LoggedIn { username, token, exp, permissions: operator.rights.to_string() })
        }
        Err(Refused::Wrong) => Err(ApiError::text("用户名或密码错误")),
        Err(Refused::Wait(time)) => Err(ApiError::Refused(format!("尝试次数过多，请在 {} 秒后重试", time.as_secs() + 1).into())),
    }
}

/// Returns the metrics of all daemons of this node, in the Prometheus text format.
pub(super) async fn metrics(State(api): State<Api>) -> Response {
    gather::answer(&api.monitor.metrics().await)
}

/// Chart of clients and their frames.
pub(super) async fn app_chart(State(api): State<Api>, query: Query) -> Answer {
    chart(&api, &query, charts::app(number(query.first("node_id")))).await
}

/// Chart of the replicated logs.
pub(super) async fn cluster_chart(State(api): State<Api>, query: Query) -> Answer {
    chart(&api, &query, charts::cluster()).await
}

/// Chart of the processes.
pub(super) async fn system_chart(State(api): State<Api>, query: Query) -> Answer {
    chart(&api, &query, charts::system()).await
}

async fn chart(api: &Api, query: &Query, members: Vec<Member>) -> Answer {
    let now_s = u64::try_from(unix_ms()).unwrap_or(0) / 1000;
    ok(&charts::chart(&api.config.shown.prometheus_url, members, number(query.first("latest")), now_s).await)
}
