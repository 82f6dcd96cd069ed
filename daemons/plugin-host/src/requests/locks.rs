//! Requests for named locks (`docs/build/locks.md`).

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use wk_proto::wkplugin as plugin_pb;

use super::RequestError;
use crate::host::Host;

/// Response of `/lock/acquire`.
#[derive(Deserialize)]
struct Granted {
    number: u64,
}

pub(super) async fn acquire(host: &Host, request: plugin_pb::LockReq) -> Result<plugin_pb::LockResp, RequestError> {
    let body = json!({"name": request.name, "holder": request.holder, "seconds": request.seconds});
    let granted: Option<Granted> = host.node_api().post_unless_conflict("/lock/acquire", &body).await?;
    Ok(plugin_pb::LockResp { number: granted.map(|granted| granted.number) })
}

pub(super) async fn release(host: &Host, request: plugin_pb::UnlockReq) -> Result<(), RequestError> {
    let body = json!({"name": request.name, "number": request.number});
    host.node_api().post::<IgnoredAny>("/lock/release", &body).await.map(drop)
}
