//! Quiesces a node of separate systemd units: it accepts no new work and finishes the accepted work, as under the
//! supervisor. systemd stops `wk-quiesce.service` before all daemons, and its stop command runs this.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tonic::transport::Channel;
use wk_config::{Config, Env, runtime_bases};
use wk_rpc::table::NODE_SOCKET;
use wk_rpc::{RowState, Table};
use wk_types::{Exit, InstanceName};

use crate::failure::Failure;
use crate::limits::QUIESCE_DEADLINE;
use crate::quiesce::{self, InFlightCounts};

/// Longest wait for the node table. The daemon that serves it answers at once, unless the machine is overloaded.
/// Together with the following deadlines, this is less than the unit's `TimeoutStopSec=` of 30 s.
const NODE_TABLE_TIMEOUT: Duration = Duration::from_secs(8);

/// Quiesces the nodes of this machine that run as separate units. Never makes a stop fail: a node that does not answer
/// is skipped.
pub(crate) async fn run(runtime_dir: Option<&Path>, env: &Env) -> Result<Exit, Failure> {
    for socket in node_sockets(runtime_dir, env) {
        let mut node_table = wk_rpc::table::watch(&socket, "wkctl", 0);
        let first_table =
            tokio::time::timeout(NODE_TABLE_TIMEOUT, node_table.wait_for(|t| (t.epoch > 0).then(|| t.clone()))).await;
        let Ok(node_table) = first_table else {
            writeln!(io::stdout(), "{}: no node table was received, so nothing was quiesced", socket.display())?;
            continue;
        };
        let last_counts = std::cell::Cell::new(InFlightCounts::default());
        quiesce::run(lifecycle_channels(&node_table), QUIESCE_DEADLINE, |counts, _| {
            last_counts.set(counts);
            std::future::ready(())
        })
        .await;
        let remaining = last_counts.get();
        let unsettled = remaining.unsettled;
        let retries = remaining.retry_entries;
        let webhooks = remaining.pending_webhooks;
        writeln!(
            io::stdout(),
            "quiesced: lost {unsettled} · retry entries {retries} · pending webhooks {webhooks} · connections {}",
            remaining.connections
        )?;
    }
    Ok(Exit::Success)
}

/// Connections to the live processes.
fn lifecycle_channels(node_table: &Table) -> Vec<(InstanceName, Channel)> {
    let live = node_table
        .instances()
        .filter(|row| matches!(row.state, RowState::Ready | RowState::Degraded | RowState::Starting));
    live.map(|row| (row.name, wk_rpc::dial_lazy(row.health_socket.clone()))).collect()
}

/// Sockets of node tables: in the given folder, or one level below the runtime folders.
fn node_sockets(runtime_dir: Option<&Path>, env: &Env) -> Vec<PathBuf> {
    let uid = rustix::process::geteuid().as_raw();
    let bases = runtime_dir.map_or_else(|| runtime_bases(&Config::default(), env, uid), |dir| vec![dir.to_path_buf()]);
    let subdirs =
        bases.iter().filter_map(|b| fs::read_dir(b).ok()).flat_map(|entries| entries.flatten().map(|e| e.path()));
    let candidates = bases.iter().cloned().chain(subdirs).map(|dir| dir.join(NODE_SOCKET));
    candidates.filter(|socket| socket.exists()).collect()
}
