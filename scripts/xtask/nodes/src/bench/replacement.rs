//! `bench replace`: one of four nodes with three copies dies, and the others rebuild its replicas over slow links.

use std::fs::File;
use std::io::Read as _;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use wk_testkit::http::Api;
use wk_testkit::load::Load;
use wk_testkit::load::check::Violation;
use wk_testkit::load::endpoint::{Endpoint, EndpointResolver};
use wk_testkit::load::plan::{LoadPlan, name_in_shard};
use wk_testkit::load::recorder::Recorder;
use wk_testkit::load::records::{SentMessage, SourceRecord};
use wk_testkit::poll::Poller;
use xtask::steps::print_status;

use super::Bench;
use super::cluster::{API_PORT, BenchCluster, ClusterNode, ClusterSize, DEFAULT_SHARDS, TCP_PORT, interrupt_flag};
use super::http::HttpClient;
use super::startup::sleep;

pub(super) const SIZE: ClusterSize = ClusterSize { nodes: 4, replication_factor: 3, shards: DEFAULT_SHARDS };
/// The delay keeps the pauses of the failover apart from those of the copying.
const ENV: &[(&str, &str)] = &[("WK_CLUSTER_REPLACEAFTER", "10s")];
/// Groups in each shard that are filled in parallel.
const FILL_GROUPS: usize = 4;
const FILL_PAYLOAD_BYTES: usize = 30_000;
/// Time between two messages of a group. All nodes share one disk, which a faster fill would overload.
const FILL_INTERVAL: Duration = Duration::from_millis(110);
/// Number of random payloads that the fill repeats. Together they are much larger than a compressed block.
const FILL_PAYLOADS: usize = 100;
/// Mean time between two messages of a user.
const SEND_INTERVAL: Duration = Duration::from_millis(200);
/// Longest queue of a link.
const LINK_QUEUE: Duration = Duration::from_millis(100);
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
const POLLER: Poller = Poller::new(Duration::from_secs(3_600)).every(Duration::from_secs(1));

#[derive(Debug, Clone, Args)]
pub(super) struct ReplacementOptions {
    /// Payloads that each node holds. Unit: MB
    #[arg(long, default_value_t = 2_000)]
    megabytes: usize,
    /// Bandwidth of each node, in each direction. Unit: Mbit/s
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    mbit: u32,
}

/// Longest times from a SEND to its SENDACK and to its delivery, by shard. Unit: ms.
#[derive(Debug)]
struct Pauses {
    ack_ms: Vec<u64>,
    delivery_ms: Vec<u64>,
}

impl Bench {
    pub(super) fn replacement(&self, options: &ReplacementOptions) -> anyhow::Result<()> {
        let interrupted = interrupt_flag()?;
        let bench = Self { bin_dir: self.bin_dir.clone(), config: self.config.clone(), env: ENV, ..*self };
        self.run_series("replace", |_| {
            let cluster = BenchCluster::start(&bench, &self.bin_dir, SIZE, &interrupted)?;
            fill(&cluster, options.megabytes)?;
            cluster.wait_balanced()?;
            cluster.network.limit_bandwidth(options.mbit, LINK_QUEUE)?;
            measure(&cluster)
        })
    }
}

/// Writes the same amount to each shard.
fn fill(cluster: &BenchCluster<'_>, node_megabytes: usize) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut random = vec![0; FILL_PAYLOAD_BYTES * FILL_PAYLOADS];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    let payloads: Vec<String> = random.chunks(FILL_PAYLOAD_BYTES).map(|bytes| STANDARD.encode(bytes)).collect();
    let node_replicas = usize::from(SIZE.shards) * usize::from(SIZE.replication_factor) / usize::from(SIZE.nodes);
    let count = node_megabytes * 1_000_000 / node_replicas / FILL_GROUPS / FILL_PAYLOAD_BYTES;
    thread::scope(|scope| {
        let mut writers = Vec::new();
        for (shard, node) in (0..SIZE.shards).zip(cluster.nodes.iter().cycle()) {
            for number in 0..FILL_GROUPS {
                let group = name_in_shard(&format!("fill{number}x"), shard, SIZE.shards);
                let payloads = payloads.iter().cycle().take(count);
                writers.push(scope.spawn(move || fill_group(cluster, node, &group, payloads)));
            }
        }
        writers.into_iter().try_for_each(|writer| writer.join().map_err(|_| anyhow!("a writer has panicked"))?)
    })?;
    print_status(&format!("filled in {:.0?}", started.elapsed()));
    Ok(())
}

fn fill_group<'a>(
    cluster: &BenchCluster<'_>,
    node: &ClusterNode,
    group: &str,
    payloads: impl Iterator<Item = &'a String>,
) -> anyhow::Result<()> {
    let mut api = HttpClient::connect(&node.address(API_PORT))?;
    api.post_with_retry("/channel", &json!({"channel_id": group, "channel_type": 2, "subscribers": ["filler"]}))?;
    for payload in payloads {
        let body = format!(r#"{{"from_uid":"filler","channel_id":"{group}","channel_type":2,"payload":"{payload}"}}"#);
        let started = Instant::now();
        // The nodes refuse messages while their compactions are behind, and close connections if that lasts.
        cluster.wait_with(POLLER, || {
            let result = api.post_text("/message/send", &body);
            if result.is_err() {
                api = HttpClient::connect(&node.address(API_PORT))?;
            }
            let response: Value = serde_json::from_str(&result?)?;
            ensure!(response["reason"] == 1, "{response}");
            Ok(())
        })?;
        sleep(FILL_INTERVAL.saturating_sub(started.elapsed()));
    }
    Ok(())
}

/// Kills the last node under load, and waits for its replacement.
fn measure(cluster: &BenchCluster<'_>) -> anyhow::Result<Value> {
    let (dead, survivors) = cluster.nodes.split_last().context("no node")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let plan = LoadPlan::per_shard(SIZE.shards);
    // A refused message is repeated, so that a refusal counts as a pause.
    let recorder =
        Recorder::new(LoadPlan { send_interval: SEND_INTERVAL, in_flight_max: 1, repeats_refused: true, ..plan });
    let held_bytes = dead.database_bytes();
    let earlier_losses = count_losses(cluster)?;
    let mut load = runtime.block_on(start_load(&recorder, survivors))?;
    let killed_us = recorder.now_us();
    let copying_us = thread::scope(|scope| {
        // The load runs until the sender is dropped.
        let (_running, ended) = oneshot::channel::<()>();
        scope.spawn(|| runtime.block_on(ended));
        dead.kill()?;
        wait_replaced(cluster, dead, &recorder)
    })?;
    let replaced_us = recorder.now_us();
    let findings = runtime.block_on(load.drain_and_check(DELIVERY_TIMEOUT))?;
    print_status(&findings.format_violations());
    let (sources, _) = recorder.records();
    let failover = Pauses::between(&sources, killed_us, copying_us);
    let copying = Pauses::between(&sources, copying_us, u64::MAX);
    Ok(json!({
        "held_mb": held_bytes / 1_000_000,
        "replaced_s": (replaced_us - killed_us) / 1_000_000,
        "copying_s": (replaced_us - copying_us) / 1_000_000,
        "failover_ack_ms": failover.ack_ms,
        "failover_delivery_ms": failover.delivery_ms,
        "copying_ack_ms": copying.ack_ms,
        "copying_delivery_ms": copying.delivery_ms,
        "nodes_lost": count_losses(cluster)?.saturating_sub(earlier_losses),
        "acknowledged": findings.counts.acked,
        "lost": findings.violations.iter().filter(|violation| matches!(violation, Violation::Lost { .. })).count(),
        "violations": findings.violations.len(),
    }))
}

/// Returns the time at which the copying began. Unit: µs of the run.
fn wait_replaced(cluster: &BenchCluster<'_>, dead: &ClusterNode, recorder: &Recorder) -> anyhow::Result<u64> {
    let mut copying_us = recorder.now_us();
    cluster.wait_with(POLLER, || {
        let polled_us = recorder.now_us();
        let status: Value = serde_json::from_str(&cluster.wkctl(&["nodes", "-o", "json"])?)?;
        let mut rows = status["nodes"].as_array().into_iter().flatten();
        let progress = &rows.find(|row| row["id"] == dead.id).context("the dead node is no member")?["replacement"];
        if progress == "pending" {
            copying_us = polled_us;
        }
        ensure!(progress == "done", "{status}");
        ensure!(status["shards_moving"] == 0, "{status}");
        ensure!(status["may_fail"] == 1, "{status}");
        Ok(())
    })?;
    Ok(copying_us)
}

async fn start_load(recorder: &Arc<Recorder>, nodes: &[ClusterNode]) -> anyhow::Result<Load> {
    let mut endpoints = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        endpoints.push(Endpoint::tcp(index, node.address(TCP_PORT).parse()?));
    }
    let api = Api::new(format!("http://{}", nodes.first().context("no node")?.address(API_PORT)))?;
    Load::spawn(recorder, api, &EndpointResolver::Fixed(endpoints), 1).await
}

/// Number of times that a node was unreachable or marked as down.
fn count_losses(cluster: &BenchCluster<'_>) -> anyhow::Result<usize> {
    Ok(cluster.wkctl(&["nodes", "events", "-o", "name"])?.matches("node_lost").count())
}

impl Pauses {
    /// Pauses of the messages that were sent in this time.
    fn between(sources: &[SourceRecord], from_us: u64, to_us: u64) -> Self {
        let mut ack_ms = vec![0; SIZE.shards.into()];
        let mut delivery_ms = ack_ms.clone();
        let record = |longest_ms: &mut [u64], sent: &SentMessage, at_us: u64| {
            if (from_us..to_us).contains(&sent.at_us) {
                longest_ms[sent.channel] = longest_ms[sent.channel].max((at_us - sent.at_us) / 1_000);
            }
        };
        for source in sources {
            for sent in &source.sent {
                if let Some(ack) = sent.ack() {
                    record(&mut ack_ms, sent, ack.at_us);
                }
            }
            for delivery in &source.deliveries {
                if let Some(key) = delivery.key {
                    let sent = &sources[usize::from(key.source)].sent[key.index as usize];
                    record(&mut delivery_ms, sent, delivery.at_us);
                }
            }
        }
        Self { ack_ms, delivery_ms }
    }
}
