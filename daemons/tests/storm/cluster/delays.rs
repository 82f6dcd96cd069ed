//! Slow disks and slow links, and what the status must say about them.

use std::time::Duration;

use anyhow::ensure;
use serde_json::Value;
use wk_testkit::wait_until;

use crate::cluster::faults::Fault;
use crate::cluster::harness::{NODE_COUNT, TestCluster, WRITE_DELAY_FILE, machine_number, node_id, rows};

/// Too long to win an election, but too short to count as a disk that cannot store.
pub(super) const SLOW_SYNC: Duration = Duration::from_secs(1);
/// A cluster must work with this round trip.
pub(super) const SUPPORTED_ROUND_TRIP: Duration = Duration::from_millis(300);
/// No leader keeps its lease with this round trip, but no node is silent.
pub(super) const LONG_ROUND_TRIP: Duration = Duration::from_millis(1_300);

impl TestCluster {
    pub(super) fn set_sync_time(&self, node: usize, time: Duration) -> anyhow::Result<()> {
        Ok(std::fs::write(self.nodes[node].dir().join(WRITE_DELAY_FILE), time.as_millis().to_string())?)
    }

    /// Delays the links of `node`, or all links.
    pub(super) async fn slow_down_links(&mut self, node: Option<usize>, round_trip: Duration) -> anyhow::Result<()> {
        let links = (0..self.nodes.len()).flat_map(|one| (0..one).map(move |other| [one, other]));
        for ends in links.filter(|ends| node.is_none_or(|node| ends.contains(&node))) {
            self.slow_links.push(self.network.slow_link(ends.map(machine_number), round_trip).await?);
        }
        Ok(())
    }

    pub(super) fn end_delays(&mut self) -> anyhow::Result<()> {
        self.slow_links.clear();
        (0..self.nodes.len()).try_for_each(|node| self.set_sync_time(node, Duration::ZERO))
    }

    /// Waits until the status of node `via` names the delay, and shows the right reaction to it.
    pub(super) async fn wait_delay_reported(&self, fault: Fault, serving: usize, via: usize) -> anyhow::Result<()> {
        let (slow_node, cause) = match fault {
            Fault::SlowServingDisk => (serving, "for each write to its disk"),
            Fault::SlowFollowerDisk => ((serving + 1) % NODE_COUNT, "for each write to its disk"),
            Fault::SlowServingLinks | Fault::TooSlowNetwork => (serving, "a round trip"),
            _ => return Ok(()),
        };
        let is_named = |problem: &Value| {
            problem["node"] == node_id(slow_node) && problem["text"].as_str().is_some_and(|text| text.contains(cause))
        };
        let status = wait_until("a status that names the delay", async || {
            let status = self.status(via).await?;
            let node = rows(&status, "nodes").find(|node| node["id"] == node_id(slow_node)).unwrap_or(&Value::Null);
            let has_reacted = match fault {
                Fault::TooSlowNetwork => {
                    let named_shards = rows(&status, "outages").flat_map(|outage| rows(outage, "shards")).count();
                    status["nothing_stored"] != "" && status["shards"] == named_shards
                }
                // The first delay can look like silence. The node is then marked as down, and as up again without
                // shards, before its round trips have been long enough to count.
                Fault::SlowServingLinks => node["homes"] == 0 && node["down"] == true,
                _ => node["homes"] == 0,
            };
            let is_reported = has_reacted && rows(&status, "troubles").any(is_named);
            Ok(is_reported.then_some(status))
        })
        .await?;
        let down_count = rows(&status, "nodes").filter(|node| node["down"] == true).count();
        ensure!(down_count == usize::from(fault == Fault::SlowServingLinks) && status["may_fail"] == 0, "{status}");
        if fault == Fault::TooSlowNetwork {
            let api = &self.reader_apis()?[via];
            let is_unready = async || Ok(api.get("/readyz").await.ok().filter(|(code, _)| *code == 503));
            wait_until("a node that is not ready", is_unready).await?;
        }
        Ok(())
    }
}
