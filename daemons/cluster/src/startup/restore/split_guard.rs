//! Keeps a restored node from beginning to serve beside another cluster (`docs/operate/backup.md` §2).
//!
//! A node opens its port before it probes the others. So of several restored nodes that start at once and reach each
//! other, at most one serves. After a node has served, it only reports the other cluster: an old machine that returns
//! must not stop it.

use std::fs;
use std::path::Path;
use std::time::Instant;

use tokio::time::sleep;
use wk_cluster_peer::limits::{RECONCILE_INTERVAL, RESTORE_PROBE_TIMEOUT};
use wk_cluster_peer::{PeerCluster, PeerConfig, PeerLinks};
use wk_os::file::{self, MODE_DEFAULT};

use super::{RestoreError, io_error};
use crate::control::foreign_peers::ForeignPeers;

/// Empty file that marks [`Origin::RestoredUnserved`].
const UNSERVED_FILE: &str = "restore-unserved";
/// Empty file that marks [`Origin::RestoredServed`].
const SERVED_FILE: &str = "restore-served";

/// Origin of the data in the folder of the cluster daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The node has created or joined its cluster.
    Regular,
    /// Restored or salvaged, and never ready since.
    RestoredUnserved,
    RestoredServed,
}

impl Origin {
    pub(crate) fn read(dir: &Path) -> Result<Self, RestoreError> {
        for (name, origin) in [(UNSERVED_FILE, Self::RestoredUnserved), (SERVED_FILE, Self::RestoredServed)] {
            let path = dir.join(name);
            if path.try_exists().map_err(io_error("read", &path))? {
                return Ok(origin);
            }
        }
        Ok(Self::Regular)
    }
}

pub(super) fn mark_unserved(dir: &Path) -> Result<(), RestoreError> {
    let path = dir.join(UNSERVED_FILE);
    file::replace(&path, MODE_DEFAULT, "").map_err(io_error("write", &path))
}

/// Call this before the node says that it is ready.
pub(crate) fn mark_served(dir: &Path) -> Result<(), RestoreError> {
    if Origin::read(dir)? != Origin::RestoredUnserved {
        return Ok(());
    }
    let path = dir.join(UNSERVED_FILE);
    fs::rename(&path, dir.join(SERVED_FILE)).and_then(|()| file::sync_dir(dir)).map_err(io_error("rename", &path))
}

/// Waits until every configured node that has answered for another cluster is emptied, without a time limit. Nodes that
/// never answer are retried for [`RESTORE_PROBE_TIMEOUT`]. `on_wait` is called with the reason for waiting.
pub(crate) async fn wait_for_peers(links: &PeerLinks, peers: &PeerConfig, on_wait: impl Fn(String)) {
    let deadline = Instant::now() + RESTORE_PROBE_TIMEOUT;
    let mut foreign = ForeignPeers::default();
    loop {
        let answers = links.probe_clusters(peers).await;
        let unknown = answers.iter().filter(|(_, cluster)| **cluster == PeerCluster::Unknown);
        let silent: Vec<String> = unknown.map(|(address, _)| address.clone()).collect();
        foreign.record(Instant::now(), answers);
        let addresses = foreign.addresses();
        if !addresses.is_empty() {
            on_wait(explain_wait(&addresses));
        } else if silent.is_empty() {
            break;
        } else if Instant::now() >= deadline {
            tracing::warn!(?silent, "the restored node serves without an answer from these nodes: start them empty");
            break;
        }
        sleep(RECONCILE_INTERVAL).await;
    }
}

fn explain_wait(addresses: &[String]) -> String {
    format!(
        "waits, because another cluster has answered at {}. To use the data that were restored here, stop the nodes \
         there, move their data folders away, and start them again; if they are gone for good, restart this node. To \
         keep that cluster instead, start this node with an empty data folder. For a trial, remove cluster.initNodes \
         and cluster.seed here",
        addresses.join(", ")
    )
}
