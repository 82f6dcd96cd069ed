//! Requests of plugins to the HTTP routes of other plugins.

use tokio::time::Instant;
use wk_proto::wkplugin as plugin_pb;

use super::RequestError;
use crate::host::Host;
use crate::limits::RESPONSE_TIMEOUT;
use crate::registry::Unavailable;
use crate::route;

pub(super) async fn forward_http(
    host: &Host,
    caller: &str,
    request: plugin_pb::ForwardHttpReq,
) -> Result<plugin_pb::HttpResponse, RequestError> {
    let local_node_id = i64::from(host.node().0);
    if request.to_node_id < 0 {
        return Err(RequestError::new("broadcast forward is not supported"));
    }
    if request.to_node_id != 0 && request.to_node_id != local_node_id {
        return Err(RequestError::new("node not found"));
    }
    // The Go kit leaves `plugin_no` empty when a plugin calls its own routes.
    let plugin_no = if request.plugin_no.is_empty() { caller } else { &request.plugin_no };
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let plugin = tokio::time::timeout_at(deadline, host.ready_plugin(plugin_no))
        .await
        .map_err(|_| RequestError::new("plugin not running"))?;
    let plugin = plugin.map_err(|reason| match reason {
        Unavailable::Unknown => RequestError::new("plugin not found"),
        Unavailable::Disabled | Unavailable::Offline | Unavailable::WarmingUp(_) => {
            RequestError::new("plugin not running")
        }
    })?;
    let request = request.request.unwrap_or_default();
    route::call_route(host, &plugin, request, deadline).await.map_err(|err| RequestError::new(err.to_string()))
}
