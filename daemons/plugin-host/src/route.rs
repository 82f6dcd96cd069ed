//! HTTP requests to the routes of plugins.

use std::collections::BTreeMap;

use prost::Message as _;
use tokio::time::Instant;
use wk_proto::plugin::v1 as pb;
use wk_proto::wkplugin as plugin_pb;

use crate::calls::ReadyPlugin;
use crate::conn::CallError;
use crate::host::Host;
use crate::registry::Method;

/// Headers that apply to a single connection, and so must not be forwarded.
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Sends a request to a plugin. Header names are converted to the form that plugins expect. Headers that apply only to
/// one connection are removed from the request and the response.
pub(crate) async fn call_route(
    host: &Host,
    plugin: &ReadyPlugin,
    mut request: plugin_pb::HttpRequest,
    deadline: Instant,
) -> Result<plugin_pb::HttpResponse, CallError> {
    request.headers =
        strip_hop_by_hop(request.headers).map(|(name, value)| (canonical_header_name(&name), value)).collect();
    let response = host.call(plugin, Method::Route, request.encode_to_vec().into(), deadline).await?;
    let mut response = plugin_pb::HttpResponse::decode(response).map_err(|_| CallError::BadResponse)?;
    response.headers = strip_hop_by_hop(response.headers).collect();
    Ok(response)
}

fn strip_hop_by_hop(headers: BTreeMap<String, String>) -> impl Iterator<Item = (String, String)> {
    let connection_headers: Vec<String> = headers
        .iter()
        .filter(|(name, _)| name.eq_ignore_ascii_case("connection"))
        .flat_map(|(_, value)| value.split(',').map(|name| name.trim().to_ascii_lowercase()))
        .collect();
    headers.into_iter().filter(move |(name, _)| {
        let name = name.to_ascii_lowercase();
        !HOP_BY_HOP.contains(&name.as_str()) && !connection_headers.contains(&name)
    })
}

/// Converts a request for plugins. If a header or query parameter has several values, the first one is used.
pub(crate) fn to_plugin_request(request: pb::RouteRequest) -> plugin_pb::HttpRequest {
    let first_values = |pairs: Vec<pb::Pair>| pairs.into_iter().rev().map(|pair| (pair.name, pair.value)).collect();
    let pb::RouteRequest { method, path, headers, query, body, .. } = request;
    plugin_pb::HttpRequest { method, path, headers: first_values(headers), query: first_values(query), body }
}

/// Converts a plugin's response for the HTTP client. Status 0 is replaced by a real one. The Go kit returns 0 if it
/// does not support the method, or if the plugin has no routes.
pub(crate) fn to_route_reply(response: plugin_pb::HttpResponse, method: &str, has_routes: bool) -> pb::RouteReply {
    let status = match response.status {
        0 if !matches!(method, "GET" | "POST") => 405,
        0 if !has_routes => 404,
        0 => 200,
        status => u32::try_from(status).ok().filter(|status| (100..600).contains(status)).unwrap_or(502),
    };
    let headers = response.headers.into_iter().map(|(name, value)| pb::Pair { name, value }).collect();
    pb::RouteReply { status, headers, body: response.body }
}

/// Converts a header name to the form that plugins look up, such as `Content-Type`. An invalid name stays unchanged.
fn canonical_header_name(name: &str) -> String {
    if !name.bytes().all(|b| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b)) {
        return name.to_owned();
    }
    let mut is_word_start = true;
    let mut canonical = String::with_capacity(name.len());
    for c in name.chars() {
        canonical.push(if is_word_start { c.to_ascii_uppercase() } else { c.to_ascii_lowercase() });
        is_word_start = c == '-';
    }
    canonical
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_names_are_canonicalized() {
        let vectors: serde_json::Value =
            serde_json::from_str(include_str!("../testdata/protocol/vectors.json")).unwrap();
        for vector in vectors["http_header_names"].as_array().unwrap() {
            assert_eq!(canonical_header_name(vector["in"].as_str().unwrap()), vector["out"]);
        }
    }

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let headers =
            [("Connection", "close, X-Hop"), ("x-hop", "1"), ("Upgrade", "h2c"), ("Content-Type", "text/html")];
        let forwarded: Vec<_> =
            strip_hop_by_hop(headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into()).collect();
        assert_eq!(forwarded, [("Content-Type".to_owned(), "text/html".to_owned())]);
    }

    #[test]
    fn zero_and_invalid_status_codes_are_replaced() {
        let status = |status, method, has_routes| {
            to_route_reply(plugin_pb::HttpResponse { status, ..Default::default() }, method, has_routes).status
        };
        assert_eq!([status(0, "PUT", true), status(0, "GET", false), status(0, "GET", true)], [405, 404, 200]);
        assert_eq!([status(201, "GET", true), status(-1, "GET", true), status(999, "GET", true)], [201, 502, 502]);
    }
}
