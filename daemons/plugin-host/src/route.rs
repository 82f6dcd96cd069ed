//! HTTP requests to the routes of plugins.

use std::collections::BTreeMap;

use prost::Message as _;
use tokio::time::Instant;
use wk_proto::plugin::v1 as pb;
use wk_proto::wkplugin as kit;

use crate::calls::Callee;
use crate::conn::CallError;
use crate::host::Host;
use crate::registry::Method;

/// Headers that apply to a single connection, and so must not be forwarded.
const HOP_BY_HOP: [&str; 8] =
    ["connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "te", "trailer", "transfer-encoding", "upgrade"];

/// Sends a request to a plugin. Header names are converted to the form that plugins expect. Headers that apply only to one connection are removed
/// from the request and the response.
pub(crate) async fn ask(
    host: &Host,
    callee: &Callee,
    mut request: kit::HttpRequest,
    deadline: Instant,
) -> Result<kit::HttpResponse, CallError> {
    request.headers = end_to_end(request.headers).map(|(name, value)| (canonical(&name), value)).collect();
    let answer = host.call(callee, Method::Route, request.encode_to_vec().into(), deadline).await?;
    let mut answer = kit::HttpResponse::decode(answer).map_err(|_| CallError::Unreadable)?;
    answer.headers = end_to_end(answer.headers).collect();
    Ok(answer)
}

fn end_to_end(headers: BTreeMap<String, String>) -> impl Iterator<Item = (String, String)> {
    let named: Vec<String> = headers
        .iter()
        .filter(|(name, _)| name.eq_ignore_ascii_case("connection"))
        .flat_map(|(_, value)| value.split(',').map(|name| name.trim().to_ascii_lowercase()))
        .collect();
    headers.into_iter().filter(move |(name, _)| {
        let name = name.to_ascii_lowercase();
        !HOP_BY_HOP.contains(&name.as_str()) && !named.contains(&name)
    })
}

/// Converts a request for plugins. If a header or query parameter has several values, the first one is used.
pub(crate) fn request(request: pb::RouteRequest) -> kit::HttpRequest {
    let firsts = |pairs: Vec<pb::Pair>| pairs.into_iter().rev().map(|pair| (pair.name, pair.value)).collect();
    let pb::RouteRequest { method, path, headers, query, body, .. } = request;
    kit::HttpRequest { method, path, headers: firsts(headers), query: firsts(query), body }
}

/// Converts a plugin's response for the HTTP client. Status 0 is replaced by a real one. The Go kit returns 0 if it does not support the method, or
/// if the plugin has no routes.
pub(crate) fn reply(answer: kit::HttpResponse, method: &str, has_routes: bool) -> pb::RouteReply {
    let status = match answer.status {
        0 if !matches!(method, "GET" | "POST") => 405,
        0 if !has_routes => 404,
        0 => 200,
        status => u32::try_from(status).ok().filter(|status| (100..600).contains(status)).unwrap_or(502),
    };
    let pair = |(name, value)| pb::Pair { name, value };
    pb::RouteReply { status, headers: answer.headers.into_iter().map(pair).collect(), body: answer.body }
}

/// Converts a header name to the form that plugins look up, such as `Content-Type`. An invalid name stays unchanged.
fn canonical(name: &str) -> String {
    if !name.bytes().all(|b| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b)) {
        return name.to_owned();
    }
    let mut first = true;
    let letter = |c: char| {
        let c = if first { c.to_ascii_uppercase() } else { c.to_ascii_lowercase() };
        first = c == '-';
        c
    };
    name.chars().map(letter).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_have_the_names_that_plugins_look_for() {
        let vectors: serde_json::Value = serde_json::from_str(include_str!("../testdata/protocol/vectors.json")).unwrap();
        for vector in vectors["http_header_names"].as_array().unwrap() {
            assert_eq!(canonical(vector["in"].as_str().unwrap()), vector["out"]);
        }
    }

    #[test]
    fn headers_of_a_connection_stay_there() {
        let headers = [("Connection", "close, X-Hop"), ("x-hop", "1"), ("Upgrade", "h2c"), ("Content-Type", "text/html")];
        let kept: Vec<_> = end_to_end(headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into()).collect();
        assert_eq!(kept, [("Content-Type".to_owned(), "text/html".to_owned())]);
    }

    #[test]
    fn a_plugin_without_an_answer_has_a_status() {
        let status = |status, method, has_routes| reply(kit::HttpResponse { status, ..Default::default() }, method, has_routes).status;
        assert_eq!([status(0, "PUT", true), status(0, "GET", false), status(0, "GET", true)], [405, 404, 200]);
        assert_eq!([status(201, "GET", true), status(-1, "GET", true), status(999, "GET", true)], [201, 502, 502]);
    }
}
