//! Tunnels that do not open while raft works, and what the status must say about them.

use anyhow::ensure;
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::cluster::harness::{NODE_COUNT, PEER_PORT, TestCluster, machine_number, node_id, rows};

impl TestCluster {
    /// The worker is killed so that the other nodes need new tunnels.
    pub(super) async fn block_tunnels(&self, node: usize) -> anyhow::Result<()> {
        self.network.block_new_connections(machine_number(node), PEER_PORT)?;
        self.nodes[node].signal("worker.channel@0", Signal::SIGKILL).await
    }

    /// Checks that the status names the fault, and that only its node is down.
    pub(super) async fn check_and_unblock_tunnels(&self, node: usize) -> anyhow::Result<()> {
        let status = self.status((node + 1) % NODE_COUNT).await?;
        let is_named = |problem: &Value| {
            let text = problem["text"].as_str().unwrap_or_default();
            problem["node"] == node_id(node) && text.starts_with("gets no new connections")
        };
        ensure!(rows(&status, "troubles").any(is_named), "{status}");
        ensure!(rows(&status, "nodes").all(|row| row["down"] == (row["id"] == node_id(node))), "{status}");
        self.network.clear_firewalls()
    }
}
