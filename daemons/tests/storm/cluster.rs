//! Runs three whole nodes while one of them dies, hangs or loses its network. Clients and backends behave like apps:
//! they ask any known node for an address, repeat messages that were not acknowledged, and read missed ones. Clients of
//! the other nodes stay connected. Each node owns some shards, so each fault hits workers and leaders.

mod availability;
mod compose_setup;
mod delays;
mod faults;
pub(crate) mod growth;
mod harness;
mod reader;
pub(crate) mod replacement;
mod scarce_cpu;
mod send_plugin;
mod stall_monitor;
mod tunnels;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use tokio::task::JoinHandle;
use wk_config::Env;
use wk_testkit::load::Load;
use wk_testkit::load::check::Violation;
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::load::recorder::Recorder;
use wk_testkit::network::Network;
use wk_testkit::webhook_sink::WebhookSink;

use crate::cluster::faults::Fault;
use crate::cluster::harness::{ConfigStyle, NODE_COUNT, TestCluster, machine_number, node_id};
use crate::cluster::reader::ReadFindings;
use crate::cluster::stall_monitor::StallMonitor;
use crate::faults::RecoveryTimes;
use crate::model_workload::ModelWorkloads;
use crate::report::{self, fault_impact, print_report};
use crate::scenarios::ScenarioRun;
use crate::single_node::IDLE_TIMEOUT;
use crate::sink::{start_sink, webhook_config};

/// Faults in their order. The first ones, one of each kind, are part of every run.
const FAULTS: [Fault; 24] = [
    Fault::KillServingNode,
    Fault::HangServingNode,
    Fault::Partition(8),
    Fault::DiskRollback,
    Fault::ChangeAddress,
    Fault::Drain,
    Fault::HangFollower,
    Fault::CutFollowerLink,
    Fault::Partition(4),
    Fault::Partition(40),
    Fault::OneWayPartition(4),
    Fault::OneWayPartition(8),
    Fault::OneWayPartition(40),
    Fault::PartitionFollower(8),
    Fault::PartitionFollower(40),
    Fault::KillFollower,
    Fault::KillBothFollowers,
    Fault::KillClusterDaemon,
    Fault::HangClusterDaemon,
    Fault::KillFollowerClusterDaemon,
    Fault::RestartServingNode,
    Fault::PowerCut,
    Fault::PowerCutAll,
    Fault::Scale,
];
/// Faults for the run with the settings of the original server. Kills are enough here, because tests with a single node
/// cover the rest.
const NODE_KILLS: [Fault; NODE_COUNT] = [Fault::KillNode(0), Fault::KillNode(1), Fault::KillNode(2)];
const DAMAGES: [Fault; 3] = [Fault::DamageServingNode, Fault::DamageFollowerLog, Fault::DamageFollower];
/// The first three are one of each kind, and run by default.
const PARTIAL_FAULTS: [Fault; 5] = [
    Fault::CutServingLinks,
    Fault::StopServingDaemon("worker.channel"),
    Fault::BlockServingTunnels,
    Fault::StopServingDaemon("api"),
    Fault::BlockFollowerTunnels,
];
/// The first four are one of each kind, and run by default.
const DELAYS: [Fault; 9] = [
    Fault::SlowServingDisk,
    Fault::SlowServingLinks,
    Fault::FreezeFollowerWorker,
    Fault::StarveFollower,
    Fault::SlowFollowerDisk,
    Fault::DrainOnSlowNetwork,
    Fault::TooSlowNetwork,
    Fault::FreezeFollowerGateway,
    Fault::StarveAll,
];
/// Time within which everything must work again while a partial fault lasts.
const PARTIAL_FAULT_GAP_MAX: Duration = Duration::from_secs(15);
/// Longest time without an acknowledgement, unless `WK_STORM_LIMIT_MS` is set. Unit: ms.
const ACK_GAP_MS_MAX: u64 = 5_000;
/// The limit for the development profile. Three such nodes can use two cores completely, so it only checks that the
/// failover happens.
const ACK_GAP_DEV_MS_MAX: u64 = 30_000;
/// Every source must get an acknowledgement within this time after a fault.
const ACK_TIMEOUT: Duration = Duration::from_secs(90);
/// Time for which a backend and a client repeat a request.
const RETRY_TIMEOUT: Duration = Duration::from_secs(90);
/// If the test machine itself stalls for longer than this, a long pause of the server proves nothing.
const STALL_MAX: Duration = Duration::from_millis(300);
/// Maximum number of attempts of a fault when the machine stalls.
const ATTEMPTS_MAX: usize = 3;

pub(crate) async fn run(run: &ScenarioRun) -> anyhow::Result<()> {
    run_faults(run, ConfigStyle::Documented, &FAULTS).await
}

/// Kills each node once under load.
pub(crate) async fn run_with_original_config(run: &ScenarioRun) -> anyhow::Result<()> {
    run_faults(run, ConfigStyle::OriginalCompose, &NODE_KILLS).await
}

pub(crate) async fn run_with_damaged_files(run: &ScenarioRun) -> anyhow::Result<()> {
    run_faults(run, ConfigStyle::FrequentScrub, &DAMAGES).await
}

/// Three replicas survive the loss of only one node, so the faults that hit several nodes are left out.
pub(crate) async fn run_with_three_replicas(run: &ScenarioRun) -> anyhow::Result<()> {
    let faults: Vec<Fault> = FAULTS.into_iter().filter(|fault| fault.keeps_quorum()).collect();
    run_faults(run, ConfigStyle::ThreeReplicas, &faults).await
}

pub(crate) async fn run_with_partial_faults(run: &ScenarioRun) -> anyhow::Result<()> {
    run_faults(run, ConfigStyle::ThreeReplicas, &PARTIAL_FAULTS).await
}

pub(crate) async fn run_with_delays(run: &ScenarioRun) -> anyhow::Result<()> {
    run_faults(run, ConfigStyle::Documented, &DELAYS).await
}

/// A cluster under load.
struct ClusterStorm {
    recorder: Arc<Recorder>,
    load: Load,
    workloads: ModelWorkloads,
    reader: JoinHandle<anyhow::Result<ReadFindings>>,
    _sink: Arc<WebhookSink>,
    cluster: TestCluster,
}

impl ClusterStorm {
    /// Starts the nodes and the load. `None`: the test cannot run on this machine.
    async fn start(
        run: &ScenarioRun,
        config_style: ConfigStyle,
        plan: LoadPlan,
        with_disks: bool,
    ) -> anyhow::Result<Option<Self>> {
        if !nix::unistd::geteuid().is_root() {
            wk_testkit::skip("simulating several machines needs root");
            return Ok(None);
        }
        let network = Network::new(machine_number(config_style.machine_count() - 1))?;
        let recorder = Recorder::new(plan);
        let sink = start_sink(&recorder, network.host_ip()).await?;
        let cluster = TestCluster::start(network, config_style, with_disks, &webhook_config(&sink)).await?;
        let load = Load::spawn(&recorder, cluster.backend_api()?, &cluster.resolver()?, run.seed).await;
        let load = load.map_err(|err| err.context(cluster.log_tail()))?;
        let workloads = ModelWorkloads::spawn(&recorder, &cluster.backend_api()?, run.seed);
        let reader = tokio::spawn(reader::run(Arc::clone(&recorder), cluster.reader_apis()?));
        Ok(Some(Self { recorder, load, workloads, reader, _sink: sink, cluster }))
    }

    /// Waits until all sources get acknowledgements after a fault.
    async fn wait_acks(&self, fault: &str, injected_us: u64) -> anyhow::Result<RecoveryTimes> {
        let ready_us = self.recorder.now_us();
        let acks = self.recorder.wait_acks_since(ready_us, ACK_TIMEOUT).await;
        acks.map_err(|sources| anyhow::anyhow!("sources {sources:?} get no acknowledgement"))?;
        Ok(RecoveryTimes { fault: fault.to_owned(), injected_us, ready_us, recovered_us: self.recorder.now_us() })
    }

    /// Ends the load. Fails with the details if there was a `failure`, or if a guarantee was broken.
    async fn finish(
        &mut self,
        run: &ScenarioRun,
        recoveries: &[RecoveryTimes],
        failure: Option<anyhow::Error>,
    ) -> anyhow::Result<()> {
        let check_result = Box::pin(check_results(self, run, recoveries)).await;
        let problems: Vec<String> =
            failure.into_iter().chain(check_result.err()).map(|err| format!("{err:#}")).collect();
        let problems = problems.join("\n");
        ensure!(
            problems.is_empty(),
            "{problems}\nrepeat with: {}\nthe nodes' story:{}\n{problems}",
            run.repro_command(),
            self.cluster.log_tail()
        );
        Ok(())
    }
}

async fn run_faults(run: &ScenarioRun, config_style: ConfigStyle, faults: &[Fault]) -> anyhow::Result<()> {
    let fault_filter = Env::from_process().get("WK_STORM_FAULT").unwrap_or_default().to_owned();
    let faults = faults.iter().copied().filter(|fault| fault.name().contains(&fault_filter)).collect::<Vec<_>>();
    let faults: Vec<Fault> = faults.into_iter().cycle().take(run.rounds).collect();
    let plan = LoadPlan { retry_timeout: RETRY_TIMEOUT, ..LoadPlan::small(run.seed) };
    let with_disks = faults.iter().any(|fault| fault.needs_disks());
    let Some(mut storm) = ClusterStorm::start(run, config_style, plan, with_disks).await? else { return Ok(()) };
    let gap_max = Duration::from_millis(crate::env_u64(
        "WK_STORM_LIMIT_MS",
        if ScenarioRun::is_release_build() { ACK_GAP_MS_MAX } else { ACK_GAP_DEV_MS_MAX },
    )?);
    let mut recoveries = Vec::new();
    let mut failure = None;
    let stall_monitor = StallMonitor::start();
    storm.cluster.sync_disks()?;
    for fault in faults {
        let gap_max = if fault.is_partial() { gap_max.max(PARTIAL_FAULT_GAP_MAX) } else { gap_max };
        match run_round_with_retry(&mut storm.cluster, &storm.recorder, fault, gap_max, &stall_monitor).await {
            Ok(recovery) => recoveries.push(recovery),
            Err(err) => {
                failure = Some(err.context(fault.name()));
                storm.cluster.undo_all_faults()?;
                break;
            }
        }
    }
    storm.finish(run, &recoveries, failure).await
}

/// Runs a fault, and checks that the pause of the server is within `gap_max`. If it is longer, but the machine itself
/// has stalled, repeats the fault.
async fn run_round_with_retry(
    cluster: &mut TestCluster,
    recorder: &Recorder,
    fault: Fault,
    gap_max: Duration,
    stall_monitor: &StallMonitor,
) -> anyhow::Result<RecoveryTimes> {
    for attempt in 1.. {
        stall_monitor.take_longest_stall();
        let recovery = run_round(cluster, recorder, fault, gap_max).await?;
        let stall = stall_monitor.take_longest_stall();
        let gap = Duration::from_secs_f64(fault_impact(&recovery, &recorder.records().0).ack_gap_ms / 1000.0);
        print_report(&format!(
            "{}: no acknowledgement for {gap:.1?}; the machine stood still for {stall:.0?}",
            fault.name()
        ));
        if gap <= gap_max || !fault.keeps_quorum() {
            return Ok(recovery);
        }
        ensure!(
            stall > STALL_MAX && attempt < ATTEMPTS_MAX,
            "no acknowledgement for {gap:.1?}, at most {gap_max:?} is allowed"
        );
    }
    unreachable!("the loop ends by itself")
}

/// Runs one fault. Before and after it, all nodes have complete replicas. Before it, each of them has shards and
/// clients.
async fn run_round(
    cluster: &mut TestCluster,
    recorder: &Recorder,
    fault: Fault,
    gap_max: Duration,
) -> anyhow::Result<RecoveryTimes> {
    // The original's settings have the mode `release`, in which a node that is back waits 30 s for shards. But each
    // node is killed only once there, and has its shards until then.
    let serving = match cluster.config_style {
        ConfigStyle::OriginalCompose => cluster.wait_in_sync().await?,
        _ => cluster.wait_shards_spread().await?,
    };
    // Earlier faults have driven the clients to the nodes that stayed up. If the fault hit the only node with clients,
    // the pause would be their own timeout, and no client would show that the other nodes keep working.
    if !cluster.has_shared_proxy() {
        recorder.rebalance_clients(NODE_COUNT, ACK_TIMEOUT).await?;
    }
    let injected_us = recorder.now_us();
    let injected_at = Instant::now();
    let connections_before = recorder.nodes_and_reconnects();
    cluster.inject(fault, serving, recorder).await?;
    let successor = if fault.causes_failover(serving) { cluster.wait_failover(serving).await? } else { serving };
    let marked_down = cluster.wait_follower_down(fault, serving).await?;
    // A slow node still works at first, so the probes begin when the cluster has reacted.
    let observer = (serving + 2) % NODE_COUNT;
    cluster.wait_delay_reported(fault, serving, observer).await?;
    if fault.is_partial() {
        // Messages continue during a drain, which takes long on a slow network.
        let since = if fault == Fault::DrainOnSlowNetwork { Instant::now() } else { injected_at };
        cluster.wait_available(observer, recorder, since + gap_max).await?;
        print_report(&format!("{}: all shards and webhooks work after {:.1?}", fault.name(), injected_at.elapsed()));
    }
    let may_disconnect = |node: usize| fault.disconnects(node, serving) || marked_down == Some(node);
    if fault == Fault::TooSlowNetwork {
        cluster.end_delays()?;
    }
    let ready_us = recorder.now_us();
    let wait_acks = async { (recorder.wait_acks_since(ready_us, ACK_TIMEOUT).await, recorder.now_us()) };
    let ((acks, recovered_us), heal_result) =
        tokio::join!(wait_acks, cluster.heal_network(fault, serving, injected_at));
    heal_result?;
    if let Err(sources) = acks {
        let descriptions: Vec<String> = sources.iter().map(|source| recorder.describe_source(*source)).collect();
        anyhow::bail!("{:.1?} after the fault: {}", injected_at.elapsed(), descriptions.join("\n"));
    }
    cluster.undo(fault, serving, injected_at).await?;
    cluster.wait_links_confirmed().await?;
    let serving_now = cluster.wait_in_sync().await?;
    if !cluster.has_shared_proxy() {
        for node in (0..cluster.nodes.len()).filter(|node| may_disconnect(*node)) {
            cluster.wait_accepts_clients(node).await?;
        }
    }
    ensure!(
        !fault.causes_failover(serving) || serving_now == successor,
        "node {} serves, and node {} did before the other one came back",
        node_id(serving_now),
        node_id(successor)
    );
    ensure!(
        fault.causes_failover(serving) || fault.disconnects(serving, serving) || serving_now == serving,
        "node {} serves now, although the fault did not affect the node that served before",
        node_id(serving_now)
    );
    let reconnected = connections_before
        .iter()
        .zip(recorder.nodes_and_reconnects())
        .filter(|((node, reconnects), (_, reconnects_now))| reconnects_now > reconnects && !may_disconnect(*node));
    let reconnected: Vec<usize> = reconnected.map(|((node, _), _)| *node).collect();
    ensure!(
        reconnected.is_empty() || cluster.has_shared_proxy(),
        "clients of nodes {reconnected:?} were disconnected, although the fault did not affect these nodes; node {} \
         served",
        node_id(serving)
    );
    Ok(RecoveryTimes { fault: fault.name(), injected_us, ready_us, recovered_us })
}

/// Checks that the data of clients, backends and nodes agree.
async fn check_results(
    storm: &mut ClusterStorm,
    run: &ScenarioRun,
    recoveries: &[RecoveryTimes],
) -> anyhow::Result<()> {
    let ClusterStorm { cluster, recorder, load, workloads, reader, .. } = storm;
    let mut findings = load.drain_and_check(IDLE_TIMEOUT).await?;
    let reads = reader.await??;
    print_report(&format!(
        "{} messages were read through another node at once; {} more reads failed",
        reads.answered, reads.failed
    ));
    findings.violations.extend(reads.violations);
    findings.violations.extend(send_plugin::check_stamps(&cluster.backend_api()?, &recorder.plan).await?);
    let rebuild = async {
        let serving = cluster.wait_in_sync().await?;
        cluster.nodes[serving].wkctl_ok(&["conversations", "rebuild"]).await.map(drop)
    };
    if let Err(err) = workloads.finish(rebuild).await {
        findings.violations.push(Violation::ConversationMismatch { reason: format!("{err:#}") });
    }
    print_report(&format!(
        "storm {}: {:?}\n{}",
        run.scenario,
        findings.counts,
        report::impact_table(recoveries, &recorder.records().0)
    ));
    let comparison = cluster.wait_replicas_equal(&recorder.plan).await;
    print_report(
        &comparison
            .as_ref()
            .map_or_else(|err| format!("{err:#}"), |messages| format!("{messages} messages are the same on all nodes")),
    );
    let violations = findings.format_violations();
    ensure!(violations.is_empty(), "{violations}");
    ensure!(reads.answered > 0, "no read through another node was answered");
    comparison.map(drop)
}
