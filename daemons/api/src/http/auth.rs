//! Authentication and rights of callers: the manager token, sessions of operators and their rights
//! (`docs/reference/http.md` §2.4, §10).

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use wk_business::error::{ApiError, Problem, json_response};
use wk_business::infra::text::constant_time_eq;
use wk_business::operators::Rights;
use wk_business::operators::rights::{may_expose_messages, written_manager_resource, written_resource};
use wk_config::Secret;

use crate::http::cross_origin::is_forbidden_origin;
use crate::http::routes::Api;

/// Paths of probes, which need no token.
pub(crate) const PROBE_PATHS: [&str; 2] = ["/healthz", "/readyz"];

/// Whether this is the path of a probe.
pub fn is_probe(path: &str) -> bool {
    PROBE_PATHS.contains(&path)
}

/// Name of the operator whose token was in a request.
#[derive(Debug, Clone)]
pub struct OperatorName(pub Arc<str>);

/// Marks a request of another process of this node, which needs no token. Requests from the network never have it.
#[derive(Debug, Clone, Copy)]
pub struct InternalRequest;

/// Settings of [`require_token`].
#[derive(Debug, Clone)]
pub struct AuthConfig {
    /// `managerToken`.
    pub token: Secret,
    /// `allowedOrigins`.
    pub allowed_origins: Arc<[String]>,
}

/// Whether the header `token` is the manager token. False if none is configured.
pub(crate) fn has_manager_token(headers: &HeaderMap, token: &Secret) -> bool {
    let presented = headers.get("token").map(HeaderValue::as_bytes).unwrap_or_default();
    !token.is_empty() && constant_time_eq(token.expose().as_bytes(), presented)
}

/// Middleware for [`token_refusal`].
pub async fn require_token(State(auth): State<AuthConfig>, request: Request, next: Next) -> Response {
    match token_refusal(&request, &auth.token, &auth.allowed_origins) {
        Some(refusal) => refusal,
        None => next.run(request).await,
    }
}

/// Checks the token and the rights of a request on the business port, and adds the caller to it. `None`: it passes.
pub(crate) fn authorize_backend(api: &Api, request: &mut Request) -> Option<Response> {
    if let Some(refusal) = token_refusal(request, &api.config.manager_token, &api.config.allowed_origins) {
        return Some(refusal);
    }
    let rights = identify_caller(api, request);
    let is_forbidden =
        written_resource(request.method(), request.uri().path()).is_some_and(|resource| !rights.can_write(resource));
    request.extensions_mut().insert(rights);
    if is_forbidden { Some(ApiError::Forbidden.into_response()) } else { None }
}

/// Returns 401 unless the header `token` is the configured token. Requests with [`InternalRequest`] pass. Without a
/// configured token all requests pass, except for those from web pages of other machines.
fn token_refusal(request: &Request, token: &Secret, allowed_origins: &[String]) -> Option<Response> {
    let is_internal = request.extensions().get::<InternalRequest>().is_some();
    if token.is_empty()
        && !is_internal
        && !is_probe(request.uri().path())
        && is_forbidden_origin(request, allowed_origins)
    {
        let msg = "a web page from another host may not call this API without a token: set managerToken and let a \
            backend call it, or list the origin of the page in allowedOrigins";
        return Some(json_response(StatusCode::FORBIDDEN, &Problem::new(msg, 403)));
    }
    if token.is_empty() || is_internal || is_probe(request.uri().path()) || has_manager_token(request.headers(), token)
    {
        return None;
    }
    let mut response = json_response(
        StatusCode::UNAUTHORIZED,
        &Problem::new("the header token must contain the managerToken of the configuration", 401),
    );
    if is_docs(request.uri().path()) {
        if has_basic_auth_token(request.headers(), token) {
            return None;
        }
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"password: managerToken\""));
    }
    Some(response)
}

/// Whether this is a page of the documentation. Browsers cannot send the header `token`, but they can ask for a
/// password.
fn is_docs(path: &str) -> bool {
    path == "/docs" || path.starts_with("/docs/")
}

/// Whether the password of basic authentication is the manager token. Any user name is accepted.
fn has_basic_auth_token(headers: &HeaderMap, token: &Secret) -> bool {
    let credentials = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Basic "));
    let credentials = credentials.and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default();
    let password = credentials.iter().position(|byte| *byte == b':').and_then(|colon| credentials.get(colon + 1..));
    password.is_some_and(|password| constant_time_eq(token.expose().as_bytes(), password))
}

/// Returns the rights of a request on the business port: a session token gives the rights of its owner, the manager
/// token those of a backend.
fn identify_caller(api: &Api, request: &mut Request) -> Rights {
    match api.authenticator.verify_token(&session_token(request)) {
        Ok(operator) => {
            request.extensions_mut().insert(OperatorName(operator.name));
            operator.rights
        }
        Err(_) if api.config.manager_token.is_empty() => Rights::default(),
        Err(_) => Rights::for_backend(),
    }
}

/// Refuses requests to the manager port without the manager token or the session token of an operator.
pub async fn require_operator(State(api): State<Api>, mut request: Request, next: Next) -> Response {
    let rights = if has_manager_token(request.headers(), &api.config.manager_token) {
        Rights::all()
    } else {
        let token = session_token(&request);
        // COMPAT: texts of the original.
        if token.is_empty() && !request.headers().contains_key(header::AUTHORIZATION) {
            return unauthorized_response("Authorization header is required");
        }
        match api.authenticator.verify_token(&token) {
            Ok(operator) => {
                request.extensions_mut().insert(OperatorName(operator.name));
                operator.rights
            }
            Err(err) => return unauthorized_response(&err.to_string()),
        }
    };
    let path = request.uri().path();
    let changed_resource = written_manager_resource(request.method(), path);
    if changed_resource.is_some_and(|resource| !rights.can_write(resource))
        || may_expose_messages(path) && !rights.can_read_messages()
    {
        return ApiError::Forbidden.into_response();
    }
    request.extensions_mut().insert(rights);
    next.run(request).await
}

fn unauthorized_response(error: &str) -> Response {
    json_response(StatusCode::UNAUTHORIZED, &serde_json::json!({ "error": error }))
}

/// Returns the session token. COMPAT: it is in the header `Authorization`, or else in the query.
fn session_token(request: &Request) -> String {
    let header = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()).map(str::to_owned);
    let text = header.or_else(|| authorization_parameter(request)).unwrap_or_default();
    text.strip_prefix("Bearer ").unwrap_or(&text).to_owned()
}

fn authorization_parameter(request: &Request) -> Option<String> {
    let mut parameters = form_urlencoded::parse(request.uri().query()?.as_bytes());
    parameters.find(|(key, _)| key == "Authorization").map(|(_, value)| value.into_owned())
}
