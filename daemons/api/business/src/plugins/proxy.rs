//! Routes and pages of plugins: forwards a request to the plugin, and returns its response.

use std::error::Error as _;

use axum::Extension;
use axum::body::Bytes;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use tonic::{Code, Status as GrpcStatus};
use wk_proto::plugin::v1 as pb;

use super::{PluginHost, is_plugin_absent};
use crate::error::{Problem, RequestExecuted, json_response};

/// Headers that are not forwarded: hop-by-hop headers (RFC 9110 §7.6.1), and the length, which is computed again.
const HOP_BY_HOP_HEADERS: [HeaderName; 7] = [
    header::CONNECTION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    header::PROXY_AUTHENTICATE,
    header::CONTENT_LENGTH,
];

/// A request to a plugin.
#[derive(Debug)]
pub struct PluginRequest {
    pub plugin_no: String,
    pub method: Method,
    /// Decoded, with a leading slash.
    pub path: String,
    pub headers: HeaderMap,
    /// Decoded.
    pub query: Vec<(String, String)>,
    pub body: Bytes,
}

pub async fn forward(host: &PluginHost, incoming: PluginRequest) -> Response {
    call_route(host, incoming).await.map_or_else(|refusal| error_response(&refusal), to_response)
}

/// Like [`forward`]. `None`: the plugin or its host does not run, or the host keeps the request from it.
pub async fn forward_if_running(host: &PluginHost, incoming: PluginRequest) -> Option<Response> {
    if !host.0.is_running() {
        return None;
    }
    match call_route(host, incoming).await {
        Ok(reply) => Some(to_response(reply)),
        // Only errors of the connection have a source.
        Err(refusal) if is_plugin_absent(&refusal) || refusal.source().is_some() => None,
        Err(refusal) => Some(error_response(&refusal)),
    }
}

async fn call_route(host: &PluginHost, incoming: PluginRequest) -> Result<pb::RouteReply, GrpcStatus> {
    let request = pb::RouteRequest {
        no: incoming.plugin_no,
        method: incoming.method.to_string(),
        path: incoming.path,
        headers: incoming.headers.iter().filter(|(name, _)| *name != header::HOST).map(to_header_pair).collect(),
        query: incoming.query.into_iter().map(|(name, value)| pb::Pair { name, value }).collect(),
        body: incoming.body,
    };
    host.call(|mut client| async move { client.route(request).await }).await
}

fn to_header_pair((name, value): (&HeaderName, &HeaderValue)) -> pb::Pair {
    pb::Pair {
        name: name.to_string(),
        // Plugins expect texts in UTF-8.
        value: String::from_utf8_lossy(value.as_bytes()).into_owned(),
    }
}

fn to_response(reply: pb::RouteReply) -> Response {
    let status = u16::try_from(reply.status).ok().and_then(|status| StatusCode::from_u16(status).ok());
    let status = status.filter(|status| !status.is_informational()).unwrap_or(StatusCode::BAD_GATEWAY);
    let mut headers = HeaderMap::new();
    for pair in reply.headers {
        // Leave out headers that HTTP does not allow.
        if let Ok(name) = HeaderName::try_from(pair.name)
            && let Ok(value) = HeaderValue::try_from(pair.value)
            && !HOP_BY_HOP_HEADERS.contains(&name)
        {
            headers.insert(name, value);
        }
    }
    (status, headers, Extension(RequestExecuted), reply.body).into_response()
}

/// COMPAT: for a missing plugin, the HTTP status is 400 and the status in the body is 404 or 503.
fn error_response(refusal: &GrpcStatus) -> Response {
    let text = refusal.message();
    if is_plugin_absent(refusal) {
        let status = if refusal.code() == Code::NotFound { 404 } else { 503 };
        return json_response(StatusCode::BAD_REQUEST, &Problem::new(text, status));
    }
    let status = if refusal.code() == Code::DeadlineExceeded {
        StatusCode::GATEWAY_TIMEOUT
    } else {
        StatusCode::INTERNAL_SERVER_ERROR
    };
    (status, text.to_owned()).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_drops_invalid_headers_and_statuses() {
        let pair = |name: &str, value: &str| pb::Pair { name: name.into(), value: value.into() };
        let headers = vec![
            pair("X-A", "1"),
            pair("Content-Length", "99"),
            pair("Connection", "x"),
            pair("bad name", "1"),
            pair("B", "a\nb"),
        ];
        let reply = |status| pb::RouteReply { status, headers: headers.clone(), body: Bytes::from_static(b"hi") };
        let response = to_response(reply(201));
        assert_eq!((response.status().as_u16(), &response.headers()["x-a"]), (201, &HeaderValue::from_static("1")));
        assert!(!response.headers().contains_key("connection"));
        assert!(!response.headers().contains_key("b"));
        assert_eq!(
            [to_response(reply(0)), to_response(reply(101)), to_response(reply(70_000))]
                .map(|response| response.status().as_u16()),
            [502; 3]
        );
    }

    #[test]
    fn refusal_statuses_match_the_original() {
        let status_for = |refusal: GrpcStatus| error_response(&refusal).status().as_u16();
        assert_eq!(status_for(GrpcStatus::not_found("plugin not found")), 400);
        assert_eq!(status_for(GrpcStatus::deadline_exceeded("late")), 504);
        assert_eq!(status_for(GrpcStatus::aborted("failed")), 500);
    }
}
