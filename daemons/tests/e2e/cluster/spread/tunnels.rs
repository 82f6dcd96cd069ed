//! The sockets that lead to other nodes outlive the supervisor, and are created again if they are deleted. Running
//! daemons keep their connections without them, so only a new daemon shows that they are missing.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::SystemTime;

use anyhow::ensure;
use wk_testkit::node::Node;

use super::{Client, KEY_COUNT, Login};

/// Returns the sockets that lead to node 1001, with the times of their creation.
async fn sockets_to_first_node(node: &Node) -> anyhow::Result<BTreeMap<PathBuf, SystemTime>> {
    let dir = PathBuf::from(node.status().await?.runtime_dir).join("s");
    let mut sockets = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("1001.") {
            sockets.insert(entry.path(), entry.metadata()?.modified()?);
        }
    }
    Ok(sockets)
}

pub(super) async fn check_new_worker_reaches_other_nodes([first, _, third]: &[Node; 3]) -> anyhow::Result<()> {
    let before = sockets_to_first_node(third).await?;
    third.wkctl_ok(&["reexec"]).await?;
    let after = sockets_to_first_node(third).await?;
    ensure!(!before.is_empty() && after == before, "the new supervisor has changed {before:?} to {after:?}");

    before.keys().try_for_each(fs::remove_file)?;
    third.wkctl_ok(&["restart", "worker.channel"]).await?;
    // The groups cover all shards, so the new worker has to send some of the SENDACKs to the first node.
    let mut client = Client::connect(first.tcp_addr().await?, &Login::new("ann")).await?;
    for n in 0..KEY_COUNT {
        let client_seq = client.send(&format!("g{n}"), 2, "after-restart", b"hi").await?;
        ensure!(client.wait_ack(client_seq).await?.reason.is_success(), "g{n}");
    }
    Ok(())
}
