//! Finds the processes that answer for a daemon in the node table. `wkctl` does that itself if it may read the table,
//! and otherwise the supervisor does.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use tokio::time::timeout;
use wk_proto::supervisor::v1 as pb;
use wk_rpc::table::{NodeTableWatch, RowState, startup_wait_reason, watch, watch_in_cluster};
use wk_rpc::{InstanceRow, Table};
use wk_types::{Daemon, Exit};

use crate::limits::CALL_TIMEOUT;

/// Header of a call that the supervisor forwards: the file name of the daemon's socket.
pub const SOCKET_HEADER: &str = "wk-socket";

/// Longest wait for a daemon that is restarting.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for a daemon of the serving node in a cluster. Another node takes over within this time.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait until the cluster daemon reports the other nodes. If it hangs, it is restarted within this time.
const CLUSTER_TABLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest time of [`locate`].
pub(crate) const LOCATE_TIMEOUT: Duration =
    RESTART_TIMEOUT.saturating_add(CALL_TIMEOUT).saturating_add(CLUSTER_TABLE_TIMEOUT).saturating_add(FAILOVER_TIMEOUT);

/// Finds the cluster daemon of this node, the api or the plugin host of the serving node, or the workers of a pool on
/// all nodes.
pub async fn locate(node_socket: &Path, daemon: Daemon) -> pb::LocateReply {
    match find_rows(node_socket, daemon).await {
        Ok(rows) => pb::LocateReply { sockets: rows.iter().map(to_socket).collect(), ..Default::default() },
        Err(message) => pb::LocateReply { code: Exit::Unreachable.code().into(), message, sockets: Vec::new() },
    }
}

fn to_socket(row: &InstanceRow) -> pb::DaemonSocket {
    pb::DaemonSocket {
        instance: row.name.to_string(),
        incarnation: row.incarnation,
        path: row.link_socket.display().to_string(),
    }
}

async fn find_rows(node_socket: &Path, daemon: Daemon) -> Result<Vec<InstanceRow>, String> {
    let not_running = format!(
        "{daemon} does not run, and this command needs it: see `wkctl why {daemon}`, and in a cluster `wkctl nodes`"
    );
    let Some(mut node_table) = loaded(watch(node_socket, "wkctl", 0), RESTART_TIMEOUT).await else {
        return Err(not_running);
    };
    if let Some(reason) = startup_wait_reason(&node_table.get()).await {
        return Err(format!("this node has not started yet: it {reason}"));
    }
    // The cluster daemon is asked on this node, because each node has one. Other daemons may work on another node.
    let mut cluster_table = None;
    if daemon != Daemon::Cluster && node_table.get().local_instances(Daemon::Cluster).any(InstanceRow::is_dialable) {
        cluster_table = loaded(watch_in_cluster(node_socket, "wkctl", 0), CLUSTER_TABLE_TIMEOUT).await;
    }
    if matches!(daemon, Daemon::Worker(_)) {
        return Ok(cluster_table.and_then(|table| bucket_owners(&table.get(), daemon)).unwrap_or_default());
    }
    node_table = cluster_table.unwrap_or(node_table);
    let limit = if node_table.get().cluster_node_id().0 == 0 { RESTART_TIMEOUT } else { FAILOVER_TIMEOUT };
    let serving_row = |table: &Table| table.serving_row(daemon).filter(|row| row.is_dialable()).cloned();
    timeout(limit, node_table.wait_for(serving_row)).await.map(|row| vec![row]).map_err(|_| not_running)
}

/// Waits for the first table of a watch.
async fn loaded(mut watch: NodeTableWatch, limit: Duration) -> Option<NodeTableWatch> {
    timeout(limit, watch.wait_for(|table| (table.epoch > 0).then_some(()))).await.ok()?;
    Some(watch)
}

/// `None`: buckets are moving, or one has no running owner.
fn bucket_owners(table: &Table, pool: Daemon) -> Option<Vec<InstanceRow>> {
    if table.is_moving(pool) {
        return None;
    }
    let owners: BTreeSet<_> = table.owners(pool).map(|[current, _]| current).collect::<Option<_>>()?;
    owners.into_iter().map(|addr| table.row(pool, addr).filter(|row| row.is_dialable()).cloned()).collect()
}

/// Whether the cluster daemon of this node runs, and has finished its start.
pub(crate) async fn is_cluster_started(node_socket: &Path) -> bool {
    let Some(node_table) = loaded(watch(node_socket, "wkctl", 0), RESTART_TIMEOUT).await else { return false };
    node_table.get().local_instances(Daemon::Cluster).any(|row| row.is_dialable() && row.state != RowState::Starting)
}
