//! Asks the local cluster daemon whether its start waits, and for what.

use tokio::time::timeout;
use wk_proto::lifecycle::v1::WaitsRequest;
use wk_proto::lifecycle::v1::lifecycle_client::LifecycleClient;
use wk_types::Daemon;

use super::{RowState, Table};
use crate::dial::dial_lazy;
use crate::limits::WAIT_REASON_TIMEOUT;

/// Returns what the cluster daemon of this node waits for, if it is still starting. The text begins with "waits".
pub async fn startup_wait_reason(table: &Table) -> Option<String> {
    // Under systemd, the daemon hosts the table, and always counts as ready in it.
    let mut rows = table.local_instances(Daemon::Cluster);
    let row = rows.find(|row| matches!(row.state, RowState::Starting | RowState::Ready))?;
    let mut cluster = LifecycleClient::new(dial_lazy(row.health_socket.clone()));
    let reply = timeout(WAIT_REASON_TIMEOUT, cluster.waits(WaitsRequest { known: "?".into() })).await.ok()?.ok()?;
    Some(reply.into_inner().why).filter(|reason| !reason.is_empty())
}
