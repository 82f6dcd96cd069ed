//! Asks a cluster daemon that is starting what it waits for.

use tokio::time::timeout;
use wk_proto::lifecycle::v1::WaitsRequest;
use wk_proto::lifecycle::v1::lifecycle_client::LifecycleClient;
use wk_types::Daemon;

use super::{RowState, Table};
use crate::dial::dial_lazy;
use crate::limits::CONTROL_DEADLINE;

/// Returns what the cluster daemon of this node waits for, if it is still starting. The text begins with "waits".
pub async fn startup_wait_reason(table: &Table) -> Option<String> {
    let row = table.local_instances(Daemon::Cluster).find(|row| row.state == RowState::Starting)?;
    let mut cluster = LifecycleClient::new(dial_lazy(row.health_socket.clone()));
    let reply = timeout(CONTROL_DEADLINE, cluster.waits(WaitsRequest { known: "?".into() })).await.ok()?.ok()?;
    Some(reply.into_inner().why).filter(|reason| !reason.is_empty())
}
