//! Requests of plugins to the HTTP routes of other plugins.

use tokio::time::Instant;
use wk_proto::wkplugin as kit;

use super::Refusal;
use crate::host::Host;
use crate::limits::ANSWER_WITHIN;
use crate::registry::Absent;
use crate::route;

pub(super) async fn http(host: &Host, caller: &str, request: kit::ForwardHttpReq) -> Result<kit::HttpResponse, Refusal> {
    let here = i64::from(host.node().0);
    if request.to_node_id < 0 {
        return Err(Refusal::error("broadcast forward is not supported"));
    }
    if request.to_node_id != 0 && request.to_node_id != here {
        return Err(Refusal::error("node not found"));
    }
    // The Go kit leaves `plugin_no` empty when a plugin calls its own routes.
    let no = if request.plugin_no.is_empty() { caller } else { &request.plugin_no };
    let deadline = Instant::now() + ANSWER_WITHIN;
    let callee = tokio::time::timeout_at(deadline, host.callee(no)).await.map_err(|_| Refusal::error("plugin not running"))?;
    let callee = callee.map_err(|absent| match absent {
        Absent::Unknown => Refusal::error("plugin not found"),
        Absent::Disabled | Absent::Offline | Absent::Warming(_) => Refusal::error("plugin not running"),
    })?;
    let request = request.request.unwrap_or_default();
    route::ask(host, &callee, request, deadline).await.map_err(|err| Refusal::error(err.to_string()))
}
