//! Connections to daemons that answer `wkctl` directly, on the socket that other daemons use.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use tokio::time::timeout;
use tonic::transport::Channel;
use wk_config::Env;
use wk_proto::lifecycle::v1::WaitsRequest;
use wk_proto::lifecycle::v1::lifecycle_client::LifecycleClient;
use wk_rpc::table::{RowState, watch, watch_among};
use wk_rpc::{Row, Table, dial_lazy};
use wk_types::{Daemon, Exit};

use crate::failure::Failure;
use crate::limits::CALL_TIMEOUT;
use crate::systemd;

/// Longest wait for a daemon that is restarting.
const BACK_WITHIN: Duration = Duration::from_secs(5);
/// Longest wait until the cluster daemon reports the other nodes. If it hangs, it is restarted within this time.
const CLUSTER_WITHIN: Duration = Duration::from_secs(20);

/// Finds the active process of a daemon, perhaps on another node, and connects to it.
pub(crate) async fn dial(daemon: Daemon, runtime: Option<&Path>, node: Option<u16>, env: &Env) -> Result<Channel, Failure> {
    let node_socket = systemd::node_socket(runtime, node, env)?;
    let works = |table: &Table| {
        let mut rows = table.everywhere(daemon).filter(|(place, row)| row.dialable() && table.works(daemon, place.node()));
        rows.next().map(|(_, row)| row.link_socket.clone())
    };
    let away = || {
        let text =
            format!("{daemon} does not run, and only it can answer: look at `wkctl why {daemon}`, with several nodes at `wkctl nodes`");
        Failure::new(Exit::Unreachable, text)
    };
    let (mut table, known) = (watch(&node_socket, "wkctl", 0), |table: &Table| (table.epoch > 0).then_some(()));
    timeout(BACK_WITHIN, table.wait_for(known)).await.map_err(|_| away())?;
    if let Some(why) = waits(&table.get()).await {
        return Err(Failure::new(Exit::Unreachable, format!("this node has not started yet: it {why}")));
    }
    // The cluster daemon is asked on this node, because each node has one. Other daemons may work on another node.
    if daemon != Daemon::Cluster && table.get().instances_of(Daemon::Cluster).any(Row::dialable) {
        let mut among = watch_among(&node_socket, "wkctl", 0, 0);
        if timeout(CLUSTER_WITHIN, among.wait_for(known)).await.is_ok() {
            table = among;
        }
    }
    let socket = timeout(BACK_WITHIN, table.wait_for(works)).await.map_err(|_| away())?;
    // Connect once directly, because only this error tells whether the permission is missing.
    match UnixStream::connect(&socket) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let text = format!("{}: permission denied; only root and the user of the node may use it", socket.display());
            Err(Failure::new(Exit::Denied, text))
        }
        _ => Ok(dial_lazy(socket)),
    }
}

/// Returns what the cluster daemon of this node waits for, if it is still starting. Other daemons cannot answer until it is ready.
async fn waits(table: &Table) -> Option<String> {
    let row = table.instances_of(Daemon::Cluster).find(|row| row.state == RowState::Starting)?;
    let mut cluster = LifecycleClient::new(dial_lazy(row.health_socket.clone()));
    let reply = timeout(CALL_TIMEOUT, cluster.waits(WaitsRequest { known: "?".into() })).await.ok()?.ok()?;
    Some(reply.into_inner().why).filter(|why| !why.is_empty())
}
