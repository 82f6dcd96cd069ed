//! Four nodes with three replicas lose two of their three voters under load. They survive that only if the vote and the
//! replicas of the first one have moved. Then both nodes return.

use std::time::{Duration, Instant};

use anyhow::ensure;
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::poll::Poller;

use crate::cluster::harness::{ConfigStyle, NODE_COUNT, SLOW_POLL_INTERVAL, node_id, node_row, rows};
use crate::cluster::{ACK_TIMEOUT, ClusterStorm, RETRY_TIMEOUT};
use crate::faults::RecoveryTimes;
use crate::report::print_report;
use crate::scenarios::ScenarioRun;

/// The fourth node, which has no vote in the node group at first.
const SPARE: usize = NODE_COUNT;
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run(run: &ScenarioRun) -> anyhow::Result<()> {
    let plan = LoadPlan { retry_timeout: RETRY_TIMEOUT, ..LoadPlan::small(run.seed) };
    let Some(mut storm) = ClusterStorm::start(run, ConfigStyle::Replacement, plan, false).await? else { return Ok(()) };
    let mut recoveries = Vec::new();
    let losses = lose_two_voters(&mut storm, &mut recoveries).await;
    storm.cluster.undo_all_faults()?;
    let returns = storm.cluster.wait_shards_spread().await;
    storm.finish(run, &recoveries, losses.and(returns).err()).await
}

async fn lose_two_voters(storm: &mut ClusterStorm, recoveries: &mut Vec<RecoveryTimes>) -> anyhow::Result<()> {
    let first = storm.cluster.wait_in_sync().await?;
    let killed_at = Instant::now();
    recoveries.push(kill(storm, first, "kill the serving node for good").await?);
    let check_replaced = async || {
        let status = storm.cluster.status(SPARE).await?;
        ensure!(rows(&status, "votes").all(|id| *id != node_id(first)), "the dead node votes: {status}");
        ensure!(node_row(&status, first)["replacement"] == "done", "{status}");
        ensure!(node_row(&status, first)["copies"] == 0, "{status}");
        ensure!(status["may_fail"] == 1, "{status}");
        Ok(())
    };
    let time_left = REPLACEMENT_TIMEOUT.saturating_sub(killed_at.elapsed());
    Poller::new(time_left).every(SLOW_POLL_INTERVAL).retry(check_replaced).await?;
    print_report(&format!("the dead node is replaced after {:.1?}", killed_at.elapsed()));
    recoveries.push(kill(storm, (first + 1) % NODE_COUNT, "kill a second voter").await?);
    let check_history = async || {
        let kinds = storm.cluster.nodes[SPARE].wkctl_ok(&["nodes", "events", "-o", "name"]).await?;
        let (_, after_loss) = kinds.split_once("node_lost").unwrap_or_default();
        for kind in ["shards_moved", "replicas_moving", "voters_changed", "node_lost"] {
            ensure!(after_loss.contains(kind), "no {kind} after the first loss: {kinds}");
        }
        Ok(())
    };
    Poller::DEFAULT.every(SLOW_POLL_INTERVAL).retry(check_history).await
}

/// Kills a node, and waits until everything works without it.
async fn kill(storm: &mut ClusterStorm, node: usize, fault: &str) -> anyhow::Result<RecoveryTimes> {
    let injected_us = storm.recorder.now_us();
    storm.cluster.nodes[node].kill_all().await?;
    storm.cluster.wait_available(SPARE, &storm.recorder, Instant::now() + ACK_TIMEOUT).await?;
    storm.wait_acks(fault, injected_us).await
}
