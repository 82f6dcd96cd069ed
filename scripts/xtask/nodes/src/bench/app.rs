//! `bench app`: the load of an app at a fixed rate, or at the highest that a server sustains. Each run has new servers.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use wk_testkit::network::Network;
use xtask::steps::{print_status, spinner};

use super::Bench;
use super::cluster::{
    API_PORT, BenchCluster, ClusterNode, ClusterSize, DEFAULT_SHARDS, TCP_PORT, check_sizes, interrupt_flag,
};
use super::node::BenchNode;
use super::nodes::join_addresses;
use super::original::OriginalServer;
use super::procfs::Pids;
use super::series::{Series, round};
use super::startup::sleep;
use super::tokens::load_command;

mod highest_rate;

const MARKS_IN_FLIGHT: &str = "200";
/// Time in which the servers finish their background work, and renew their cached metrics.
const SETTLE_TIME: Duration = Duration::from_millis(1_500);
/// Figures for each message or request: their names, and the series that are summed for them.
const COUNTERS: [(&str, &str, &str); 4] = [
    ("metadata_entries", "wk_cluster_slot_apply_entries_total", ""),
    ("barrier_requests", "wk_cluster_barrier_requests_total", ""),
    ("journal_reads", "wk_cluster_requests_total", "\"journal\""),
    ("cluster_requests", "wk_cluster_requests_total", ""),
];
const SUMMARY_KEYS: [&str; 7] =
    ["highest_per_s", "rate_per_s", "server_cpu_us", "p99_ms", "delivery_p99_ms", "push_p99_ms", "push_missing"];

#[derive(Debug, Clone, Args)]
pub(super) struct AppOptions {
    /// Sizes of the clusters: 1, or 3 to 9. Several nodes need root
    #[arg(long, value_delimiter = ',', default_value = "1", value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: Vec<u8>,
    /// Keep the messages of each shard on three nodes, instead of all
    #[arg(long)]
    three_copies: bool,
    /// What to measure
    #[arg(long, value_enum, default_value_t = Load::Mix)]
    load: Load,
    /// Messages or syncs a second, on all nodes together
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Search for the highest rate at which the p99 of deliveries is below 100 ms, and nothing is refused or missing
    #[arg(long, conflicts_with_all = ["rate", "load"])]
    highest_rate: bool,
    /// Time that the backend takes for each webhook. Unit: ms
    #[arg(long, default_value_t = 0)]
    backend_ms: u64,
    /// Further keys of the section `webhook`, such as 'batch: true, concurrency: 400'
    #[arg(long, default_value = "", value_name = "KEYS")]
    webhook: String,
    /// Folder with the programs of another build, to be measured alternately with this build
    #[arg(long = "against", value_name = "DIR")]
    baseline: Option<PathBuf>,
    /// Program of the original server, to be measured alternately with a single node of this build
    #[arg(long, value_name = "FILE")]
    original: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Load {
    /// Messages with both webhooks, a read mark for every 4 and a conversation sync for every 10
    Mix,
    /// Only read marks, 200 in flight
    Marks,
    /// Only conversation syncs
    Syncs,
}

impl Load {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

enum Programs<'a> {
    Build(&'a Path),
    Original(&'a Path),
}

/// Running servers. The addresses of several nodes are separated by commas.
pub(super) struct Endpoints {
    tcp: String,
    api: String,
    pids: Pids,
}

impl Endpoints {
    pub(super) fn for_cluster(cluster: &BenchCluster<'_>) -> Self {
        let members: Vec<&ClusterNode> = cluster.nodes.iter().collect();
        Self {
            tcp: join_addresses(&members, TCP_PORT),
            api: join_addresses(&members, API_PORT),
            pids: cluster.nodes.iter().flat_map(ClusterNode::pids).collect(),
        }
    }
}

type ReadMetrics<'a> = &'a dyn Fn() -> anyhow::Result<String>;

/// Settings of a server whose webhooks go to `backend`. `webhook_keys`: further keys of that section.
pub(super) fn app_config(backend: SocketAddr, webhook_keys: &str) -> String {
    format!(
        "tokenAuthOn: true\n\
         webhook: {{httpAddr: 'http://{backend}/', focusEvents: [msg.notify, msg.offline], {webhook_keys}}}\n"
    )
}

impl AppOptions {
    /// Fails if the benchmark cannot run.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(self.original.is_none() || self.nodes.contains(&1), "--original is compared with --nodes 1");
        if self.nodes == [1] { Ok(()) } else { check_sizes(&self.nodes) }
    }
}

impl Bench {
    pub(super) fn app(&self, options: &AppOptions) -> anyhow::Result<()> {
        let interrupted = interrupt_flag()?;
        let mut summary = Vec::new();
        for &nodes in &options.nodes {
            let mut servers = vec![(Programs::Build(&self.bin_dir), "")];
            servers.extend(options.baseline.as_deref().map(|dir| (Programs::Build(dir), "-against")));
            if nodes == 1
                && let Some(program) = options.original.as_deref()
            {
                servers.push((Programs::Original(program), "-original"));
            }
            let results = if options.highest_rate {
                self.search_highest_rates(options, &servers, nodes, &interrupted)?
            } else {
                self.run_app_in_turns(options, &servers, nodes, &interrupted)?
            };
            for medians in results {
                let figures = SUMMARY_KEYS.iter().filter_map(|key| Some(format!("{key} {}", medians.get(key)?)));
                let name = medians["bench"].as_str().unwrap_or_default();
                summary.push(format!("{name:<22} {}", figures.collect::<Vec<_>>().join(", ")));
            }
        }
        print_status(&summary.join("\n"));
        Ok(())
    }

    /// Returns the medians of each server. `servers` has the end of the name of each series.
    fn run_app_in_turns(
        &self,
        options: &AppOptions,
        servers: &[(Programs<'_>, &str)],
        nodes: u8,
        interrupted: &AtomicBool,
    ) -> anyhow::Result<Vec<Value>> {
        let mut turns = Vec::new();
        for (programs, suffix) in servers {
            turns.push((programs, Series::new(&format!("app-{}-{nodes}{suffix}", options.load.name()))));
        }
        for _ in 0..self.runs {
            for (programs, series) in &mut turns {
                series.add(self.run_app(options, programs, nodes, interrupted)?)?;
            }
        }
        turns.into_iter().map(|(_, series)| series.finish()).collect()
    }

    /// Searches for one server after the other, and judges each rate by the medians of its runs. Returns the medians at
    /// the highest rate of each.
    fn search_highest_rates(
        &self,
        options: &AppOptions,
        servers: &[(Programs<'_>, &str)],
        nodes: u8,
        interrupted: &AtomicBool,
    ) -> anyhow::Result<Vec<Value>> {
        let mut results = Vec::new();
        for (programs, suffix) in servers {
            let line = highest_rate::search(|rate| {
                let options = AppOptions { rate, ..options.clone() };
                let run = || self.run_app(&options, programs, nodes, interrupted);
                let mut series = Series::new(&format!("app-mix-{nodes}{suffix}-at-{rate}"));
                for _ in 0..self.runs {
                    // One run that breaks off must not cost the whole search.
                    let line = run().or_else(|err| {
                        print_status(&format!("  repeat the run at {rate} messages a second: {err:#}"));
                        run()
                    });
                    series.add(line?)?;
                }
                series.finish()
            })?;
            results.push(Series::new(&format!("app-highest-{nodes}{suffix}")).print(&line)?);
        }
        Ok(results)
    }

    /// Starts the servers, and measures them once.
    fn run_app(
        &self,
        options: &AppOptions,
        programs: &Programs<'_>,
        nodes: u8,
        interrupted: &AtomicBool,
    ) -> anyhow::Result<Value> {
        ensure!(!interrupted.load(Ordering::Relaxed), "interrupted");
        let network = if nodes > 1 { Some(Network::new(nodes)?) } else { None };
        let host_ip = network.as_ref().map_or(Ipv4Addr::LOCALHOST, Network::host_ip);
        let backend = TcpListener::bind((host_ip, 0))?.local_addr()?;
        let config = app_config(backend, &options.webhook) + &self.config;
        let measure = |endpoints: Endpoints, read_metrics: ReadMetrics<'_>| {
            self.measure_app(options, &endpoints, read_metrics, backend, nodes)
        };
        match (programs, network) {
            (Programs::Original(program), _) => {
                let server = OriginalServer::start(program, self.data_dir("original"), &config)?;
                let endpoints = Endpoints { tcp: server.tcp.clone(), api: server.api.clone(), pids: server.pids() };
                measure(endpoints, &|| Ok(String::new()))
            }
            (Programs::Build(bin_dir), None) => {
                let measure_node = |node: &BenchNode| {
                    let endpoints =
                        Endpoints { tcp: node.address("tcp")?, api: node.address("api")?, pids: node.pids() };
                    measure(endpoints, &|| Ok(String::from_utf8(node.wkctl().arg("metrics").output()?.stdout)?))
                };
                self.with_custom_node("app", measure_node, |dir| BenchNode::start(bin_dir, dir, &config))
            }
            (Programs::Build(bin_dir), Some(network)) => {
                let replication_factor = if options.three_copies { 3 } else { nodes };
                let size = ClusterSize { nodes, replication_factor, shards: DEFAULT_SHARDS };
                let bench = Self { bin_dir: self.bin_dir.clone(), config, ..*self };
                let progress = spinner(&format!("start {nodes} nodes"));
                let cluster = BenchCluster::start_in(network, &bench, bin_dir, size, interrupted)?;
                progress.finish_and_clear();
                measure(Endpoints::for_cluster(&cluster), &|| cluster.metrics())
            }
        }
    }

    /// Returns the command for one part of the load.
    pub(super) fn app_command(&self, load: &str, endpoints: &Endpoints, backend: SocketAddr) -> Command {
        let mut command = load_command(&self.bin_dir);
        command.args(["app", load, "--addr", &endpoints.tcp, "--api", &endpoints.api, "--prefix", "partner0x"]);
        command.args(["--token", "benchmark", "--login-retries", "3", "--in-flight", MARKS_IN_FLIGHT]);
        command.args(["--backend", &backend.to_string()]);
        command.args(endpoints.pids.iter().map(|(name, pid)| format!("--pid={name}={pid}")));
        command
    }

    fn measure_app(
        &self,
        options: &AppOptions,
        endpoints: &Endpoints,
        read_metrics: ReadMetrics<'_>,
        backend: SocketAddr,
        nodes: u8,
    ) -> anyhow::Result<Value> {
        let run_load = |load: &str| {
            let progress = spinner(&format!("wk-load app {load}"));
            let mut command = self.app_command(load, endpoints, backend);
            command.args(["--backend-ms", &options.backend_ms.to_string()]);
            command.args(["--rate", &options.rate.to_string(), "--seconds", &self.seconds.to_string()]);
            let output = command.stderr(Stdio::inherit()).output().context("run wk-load")?;
            sleep(SETTLE_TIME);
            progress.finish_and_clear();
            ensure!(output.status.success(), "wk-load ended with {}", output.status);
            Ok(output.stdout)
        };
        run_load("setup")?;
        let before = read_metrics()?;
        let report = run_load(&options.load.name())?;
        let after = read_metrics()?;
        let mut line: Value = serde_json::from_slice(&report).context("read the report of wk-load")?;
        let total = line["total"].as_f64().filter(|total| *total > 0.0).context("nothing was completed")?;
        let counters: &[_] = if after.is_empty() { &[] } else { &COUNTERS };
        for &(key, name, label) in counters {
            // Every node applies each entry.
            let replica_count = if key == "metadata_entries" { f64::from(nodes) } else { 1.0 };
            let count = sum_series(&after, name, label) - sum_series(&before, name, label);
            line[key] = json!(round(count / replica_count / total));
        }
        Ok(line)
    }
}

/// Sum of the series of a metric whose labels contain `label`.
fn sum_series(metrics: &str, name: &str, label: &str) -> f64 {
    let samples = metrics.lines().filter(|line| line.starts_with(name) && line.contains(label));
    samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}
