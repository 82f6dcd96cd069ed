//! A cluster grows from three nodes to nine under load, and shrinks to three again. Clients use the first three nodes.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::shards::wait_shard_counts;

use crate::cluster::harness::{ConfigStyle, NODE_COUNT, node_id};
use crate::cluster::{ClusterStorm, RETRY_TIMEOUT};
use crate::faults::RecoveryTimes;
use crate::report::print_report;
use crate::scenarios::ScenarioRun;

/// Mean time between two sends of one connection. The load is light, because nine nodes share the machine.
const SEND_INTERVAL: Duration = Duration::from_millis(400);
/// The same with the development profile. More sends would overload two slow cores, so that moves of shards exceed
/// their timeout and are cancelled.
const DEV_SEND_INTERVAL: Duration = Duration::from_secs(2);
/// With nine nodes, no node owns more shards than this.
const SHARDS_PER_NODE_MAX: u64 = 2;

pub(crate) async fn run(run: &ScenarioRun) -> anyhow::Result<()> {
    let send_interval = if ScenarioRun::is_release_build() { SEND_INTERVAL } else { DEV_SEND_INTERVAL };
    let plan = LoadPlan { retry_timeout: RETRY_TIMEOUT, send_interval, ..LoadPlan::small(run.seed) };
    let Some(mut storm) = ClusterStorm::start(run, ConfigStyle::NineNodes, plan, false).await? else { return Ok(()) };
    let mut recoveries = Vec::new();
    let failure = grow_and_shrink(&mut storm, &mut recoveries).await.err();
    print_report(&format!("{} reconnects", storm.recorder.reconnect_count()));
    storm.finish(run, &recoveries, failure).await
}

async fn grow_and_shrink(storm: &mut ClusterStorm, recoveries: &mut Vec<RecoveryTimes>) -> anyhow::Result<()> {
    let extra_nodes = NODE_COUNT..ConfigStyle::NineNodes.machine_count();
    for node in extra_nodes.clone() {
        let injected_us = storm.recorder.now_us();
        storm.cluster.spawn_node()?;
        let recovery = wait_settled(storm, "add a node", injected_us).await;
        recoveries.push(recovery.with_context(|| format!("add node {}", node_id(node)))?);
    }
    let is_even = |shard_count: &u64| (1..=SHARDS_PER_NODE_MAX).contains(shard_count);
    let description = "one or two shards on each node";
    let counts = wait_shard_counts(&storm.cluster.nodes[0], description, |counts| counts.values().all(is_even)).await?;
    ensure!(counts.len() == extra_nodes.end, "{counts:?}");
    print_report(&format!("shards by node: {counts:?}"));
    for node in extra_nodes.rev() {
        let injected_us = storm.recorder.now_us();
        let description = || format!("remove node {}", node_id(node));
        storm.cluster.remove_last_node().await.with_context(description)?;
        recoveries.push(wait_settled(storm, "remove a node", injected_us).await.with_context(description)?);
    }
    Ok(())
}

/// Waits until all nodes have their shares of the shards, and all sources get acknowledgements.
async fn wait_settled(storm: &ClusterStorm, change: &str, injected_us: u64) -> anyhow::Result<RecoveryTimes> {
    storm.cluster.wait_shards_spread().await?;
    storm.wait_acks(change, injected_us).await
}
