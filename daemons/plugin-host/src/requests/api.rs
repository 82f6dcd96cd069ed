//! The request `/api`, with which a plugin calls the HTTP API as a backend does (`plugin-protocol.md` §7.2).

use reqwest::Url;
use serde::Deserialize;
use tokio::time::timeout;
use wk_proto::api::v1 as pb;
use wk_proto::{Binding, wkplugin as plugin_pb};

use super::RequestError;
use crate::host::Host;
use crate::limits::{API_RESPONSE_BYTES_MAX, RESPONSE_TIMEOUT};

/// Body of `POST /plugin/unbind`.
#[derive(Deserialize)]
struct UnbindRequest {
    plugin_no: String,
    uid: String,
}

pub(super) async fn call(
    host: &Host,
    caller: &str,
    request: plugin_pb::HttpRequest,
) -> Result<plugin_pb::HttpResponse, RequestError> {
    let method = request.method.to_ascii_uppercase();
    let target = checked_target(&request)?;
    // The API refuses this route without the right of an operator. But a plugin may end its own bindings.
    if (method.as_str(), target.as_str()) == ("POST", "/plugin/unbind")
        && let Ok(UnbindRequest { plugin_no, uid }) = serde_json::from_slice(&request.body)
        && plugin_no == caller
    {
        return unbind(host, Binding { uid, plugin_no }).await;
    }
    let response = host.node_api().call_once(pb::Request { method, target, headers: Vec::new(), body: request.body });
    let pb::Response { status, headers, body } = response.await?;
    if body.len() > API_RESPONSE_BYTES_MAX {
        return Err(RequestError::new(format!("the response is larger than {} MiB", API_RESPONSE_BYTES_MAX >> 20)));
    }
    Ok(plugin_pb::HttpResponse {
        status: status.cast_signed(),
        headers: headers.into_iter().map(header_to_pair).collect(),
        body,
    })
}

fn header_to_pair(header: pb::Header) -> (String, String) {
    (header.name, String::from_utf8_lossy(&header.value).into_owned())
}

/// Returns the normalized path with the query. Routes of plugins are refused, because a plugin that calls itself would
/// use up the requests of the API.
fn checked_target(request: &plugin_pb::HttpRequest) -> Result<String, RequestError> {
    let mut url = match Url::parse(&format!("http://node{}", request.path)) {
        Ok(url) if request.path.starts_with('/') => url,
        _ => return Err(RequestError::new("the path must begin with /")),
    };
    let path = url.path().trim_start_matches('/');
    // No route of the API has an escape in its first segment.
    let first_segment = path.split('/').next().unwrap_or_default();
    if first_segment.contains('%') || first_segment.eq_ignore_ascii_case("plugins") && path.contains('/') {
        return Err(RequestError::new("routes of plugins are called with /plugin/httpForward"));
    }
    for (name, value) in &request.query {
        url.query_pairs_mut().append_pair(name, value);
    }
    Ok(url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path())))
}

async fn unbind(host: &Host, binding: Binding) -> Result<plugin_pb::HttpResponse, RequestError> {
    let change = async {
        host.cluster().propose(vec![binding.to_command(false)]).await?;
        host.bindings().reload(host.cluster()).await
    };
    let result = timeout(RESPONSE_TIMEOUT, change).await.map_err(|_| RequestError::new("no answer in time"))?;
    result.map_err(|err| RequestError::new(err.to_string()))?;
    tracing::info!(plugin_no = binding.plugin_no, uid = binding.uid, "a plugin has unbound a user");
    Ok(plugin_pb::HttpResponse { status: 200, body: r#"{"status":200}"#.into(), ..plugin_pb::HttpResponse::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(path: &str) -> Option<String> {
        checked_target(&plugin_pb::HttpRequest { path: path.into(), ..plugin_pb::HttpRequest::default() }).ok()
    }

    #[test]
    fn refuses_every_spelling_of_plugin_routes() {
        for path in [
            "/plugins/x/",
            "/plugins/x",
            "/Plugins/x/",
            "//plugins/x/",
            "/./plugins/x/",
            "/user/../plugins/x/",
            "/user/%2e%2E/plugins/x/",
            "/%70lugins/x/",
            "/plugins%2Fx/",
            "/plugins\\x/",
            "/plug\tins/x/",
            "plugins/x/",
            "http://node/plugins/x/",
            "@node/plugins/x/",
            "",
        ] {
            assert_eq!(target(path), None, "{path}");
        }
    }

    #[test]
    fn passes_other_paths_with_their_query() {
        for path in ["/plugins", "/plugins?type=ai/x", "/plugin/bind?uid=a%20b", "/channel/messagesync"] {
            assert_eq!(target(path).as_deref(), Some(path));
        }
        let query = [("uid".to_owned(), "王 &".to_owned())].into();
        let request = plugin_pb::HttpRequest { path: "/route?a=1".into(), query, ..plugin_pb::HttpRequest::default() };
        assert_eq!(checked_target(&request).unwrap(), "/route?a=1&uid=%E7%8E%8B+%26");
    }
}
