//! Six nodes in three zones keep three replicas, and lose the zone of the serving node.

use anyhow::{Context, ensure};
use wk_testkit::node::Node;

use super::lost_quorum::{name_in, prepare, send_to};
use super::replication_factor::{SHARDS, cluster_status, start_nodes};

#[tokio::test]
async fn every_shard_survives_the_loss_of_a_zone() -> anyhow::Result<()> {
    let zones = ["east", "East", "west", "west", "north", "north"];
    let mut nodes = start_nodes(&zones.map(|zone| format!("  zone: {zone}\n"))).await?;
    let run = async {
        prepare(&nodes).await?;
        let table = nodes[2].wkctl_ok(&["nodes"]).await?;
        ensure!(table.contains("ZONE") && table.contains("A whole zone may fail."), "{table}");
        for node in &mut nodes[..2] {
            node.kill_all().await?;
        }
        send_to(&nodes[2], &(0..SHARDS).collect(), "second").await?;
        for shard in 0..SHARDS {
            ensure!(nodes[4].api().await?.history("ann", &name_in(shard, "g"), 2).await?.len() == 2);
        }
        let status = cluster_status(&nodes[2]).await?;
        ensure!(status["zone_may_fail"] == false && status["nodes"][1]["zone"] == "east", "{status}");
        anyhow::Ok(())
    };
    let result = Box::pin(run).await;
    result.with_context(|| nodes.iter().skip(2).map(Node::log_tail).collect::<String>())
}
