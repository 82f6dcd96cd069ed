//! Authentication and rights of callers: the manager token, sessions of operators and their rights (`docs/protocol/http.md` §2.4, §10).

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use wk_business::error::{ApiError, Problem, json};
use wk_business::operators::Rights;
use wk_business::operators::rights::{changed, changed_by_operators, may_have_texts};
use wk_business::text::same;
use wk_config::Secret;

use crate::http::foreign::is_foreign_page;
use crate::http::routes::Api;

/// Paths of probes, which need no token.
const OPEN_PATHS: [&str; 2] = ["/healthz", "/readyz"];

/// Whether this is the path of a probe.
pub fn is_probe(path: &str) -> bool {
    OPEN_PATHS.contains(&path)
}

/// Name of the operator whose token was in a request.
#[derive(Debug, Clone)]
pub struct Caller(pub Arc<str>);

/// Marks a request of another process of this node, which needs no token. Requests from the network never have it.
#[derive(Debug, Clone, Copy)]
pub struct FromNode;

/// Settings of [`require_token`].
#[derive(Debug, Clone)]
pub struct Guard {
    /// `managerToken`.
    pub token: Secret,
    /// `allowedOrigins`.
    pub allowed_origins: Arc<[String]>,
}

/// Whether the header `token` is the manager token. False if none is configured.
pub(crate) fn shows_manager_token(headers: &HeaderMap, token: &Secret) -> bool {
    let given = headers.get("token").map(HeaderValue::as_bytes).unwrap_or_default();
    !token.is_empty() && same(token.expose().as_bytes(), given)
}

/// Answers 401 unless the header `token` is the configured token. Requests with [`FromNode`] pass. Without a configured token all requests pass,
/// except for those from web pages of other machines.
pub async fn require_token(State(guard): State<Guard>, request: Request, next: Next) -> Response {
    let token = &guard.token;
    let from_node = request.extensions().get::<FromNode>().is_some();
    if token.is_empty() && !from_node && !is_probe(request.uri().path()) && is_foreign_page(&request, &guard.allowed_origins) {
        let msg = "a web page of another machine may not call this API without a token: set managerToken and let a backend call it, \
                   or list the origin of the page in allowedOrigins";
        return json(StatusCode::FORBIDDEN, &Problem::new(msg, 403));
    }
    if token.is_empty() || from_node || is_probe(request.uri().path()) || shows_manager_token(request.headers(), token) {
        return next.run(request).await;
    }
    let mut refused =
        json(StatusCode::UNAUTHORIZED, &Problem::new("the header token has to be the managerToken of the configuration", 401));
    if is_docs(request.uri().path()) {
        if shows_as_password(request.headers(), token) {
            return next.run(request).await;
        }
        refused.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"password: managerToken\""));
    }
    refused
}

/// Whether this is a page of the documentation. Browsers cannot send the header `token`, but they can ask for a password.
fn is_docs(path: &str) -> bool {
    path == "/docs" || path.starts_with("/docs/")
}

/// Whether the password of basic authentication is the manager token. Any user name is accepted.
fn shows_as_password(headers: &HeaderMap, token: &Secret) -> bool {
    let shown = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Basic "));
    let shown = shown.and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default();
    let password = shown.iter().position(|byte| *byte == b':').and_then(|colon| shown.get(colon + 1..));
    password.is_some_and(|password| same(token.expose().as_bytes(), password))
}

/// Sets the rights of a request on the business port: a session token gives the rights of its owner, the manager token those of a backend.
pub async fn know_caller(State(api): State<Api>, mut request: Request, next: Next) -> Response {
    let rights = match api.sign_in.bearer(&session_token(&request)) {
        Ok(operator) => {
            request.extensions_mut().insert(Caller(operator.name));
            operator.rights
        }
        Err(_) if api.config.manager_token.is_empty() => Rights::default(),
        Err(_) => Rights::of_backend(),
    };
    request.extensions_mut().insert(rights);
    next.run(request).await
}

/// Refuses requests to the manager port without the manager token or the session token of an operator.
pub async fn require_operator(State(api): State<Api>, mut request: Request, next: Next) -> Response {
    let rights = if shows_manager_token(request.headers(), &api.config.manager_token) {
        Rights::all()
    } else {
        let shown = session_token(&request);
        // COMPAT: texts of the original.
        let refused = |error: &str| json(StatusCode::UNAUTHORIZED, &serde_json::json!({ "error": error }));
        if shown.is_empty() && !request.headers().contains_key(header::AUTHORIZATION) {
            return refused("Authorization header is required");
        }
        match api.sign_in.bearer(&shown) {
            Ok(operator) => {
                request.extensions_mut().insert(Caller(operator.name));
                operator.rights
            }
            Err(err) => return refused(&err.to_string()),
        }
    };
    let path = request.uri().path();
    let changed = changed_by_operators(request.method(), path);
    if changed.is_some_and(|resource| !rights.change(resource)) || may_have_texts(path) && !rights.read_texts() {
        return ApiError::Forbidden.into_response();
    }
    request.extensions_mut().insert(rights);
    next.run(request).await
}

/// Refuses changes on the business port for which the caller has no right.
pub async fn require_right(request: Request, next: Next) -> Response {
    let rights = request.extensions().get::<Rights>();
    let refused = changed(request.method(), request.uri().path()).is_some_and(|resource| !rights.is_some_and(|own| own.change(resource)));
    if refused { ApiError::Forbidden.into_response() } else { next.run(request).await }
}

/// Returns the session token. COMPAT: it is in the header `Authorization`, or else in the query.
fn session_token(request: &Request) -> String {
    let header = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()).map(str::to_owned);
    let query = || form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes()).into_owned().collect::<Vec<_>>();
    let text = header.or_else(|| query().into_iter().find(|(key, _)| key == "Authorization").map(|(_, value)| value)).unwrap_or_default();
    text.strip_prefix("Bearer ").unwrap_or(&text).to_owned()
}
