//! `bench soak`: the load of an app on three nodes for a long time, to find losses, leaks and growing lag.
//!
//! Each minute is one run of `wk-load` with new connections, beside the [`long_lived`] clients. A minute lasts longer
//! if it has to wait for its operation, or for late deliveries and events. The operations come early, because a
//! restarted process would hide its growth. [`verdict`] decides whether the run has passed.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use serde::Deserialize as _;
use serde_json::{Value, json};
use wk_testkit::network::Network;
use xtask::steps::print_status;

use super::Bench;
use super::app::{Endpoints, app_config};
use super::cluster::{BenchCluster, ClusterNode, ClusterSize, DEFAULT_SHARDS, interrupt_flag};
use super::procfs::{Pids, descriptor_count, user_memory};
use super::series::{Series, as_f64, round};
use super::startup::sleep;
use long_lived::LongLivedClients;
use verdict::{LoadReport, LongLivedReport, Minute};

mod long_lived;
mod verdict;

pub(super) const NODES: u8 = 3;
/// Measured time of a round. Logins, the warm-up and the last webhooks fill the rest of a minute. Unit: seconds.
const ROUND_SECONDS: &str = "55";
/// The long-lived clients pause before the round ends, because their webhooks need its backend.
const LONG_LIVED_SEND_TIME: Duration = Duration::from_secs(50);
/// Time in which the gateways close the connections of a round, before their descriptors are counted.
const SETTLE_TIME: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time from the start of a round to its operation.
const OPERATION_DELAY: Duration = Duration::from_secs(10);
/// Time for which the killed node stays down.
const DOWNTIME: Duration = Duration::from_secs(20);
/// The caches are small, so that they fill within minutes. Their default sizes would hide a leak for days.
const CONFIG: &str = "retention: {maxAge: 5m}\nstorage: {cache: 16MB}\n";
/// Lets retention remove messages of the last hour, and shrinks the write buffers of the raft log to 8 MiB.
const ENV: &[(&str, &str)] = &[("WK_FAULT_RETENTION_HOUR_MS", "300000"), ("WK_FAULT_LOG_BUFFER_BYTES", "8388608")];
/// Figures that are taken from the report of `wk-load`.
const LOAD_KEYS: [&str; 9] = [
    "rate_per_s",
    "server_cpu_us",
    "p99_ms",
    "delivery_p99_ms",
    "notify_p99_ms",
    "push_p99_ms",
    "requests_failed",
    "refused",
    "closed",
];

#[derive(Debug, Clone, Args)]
pub(super) struct SoakOptions {
    /// Length of the run. In a short run, caches that are still filling can count as growth
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(16..))]
    minutes: u32,
    /// Messages a second, on all nodes together
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
}

/// A running test. The clients end before the cluster.
struct Soak<'a> {
    bench: &'a Bench,
    long_lived: Vec<LongLivedClients>,
    cluster: BenchCluster<'a>,
    backend: SocketAddr,
    rate: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Backup,
    /// Replaces the supervisor and the daemons of each node.
    Roll,
    /// Kills the serving node, and starts it again.
    Kill,
}

impl Operation {
    fn in_minute(minute: usize) -> Option<Self> {
        match minute {
            3 => Some(Self::Backup),
            5 => Some(Self::Roll),
            7 => Some(Self::Kill),
            _ => None,
        }
    }

    /// Returns the id of the node that it has killed.
    fn run(self, cluster: &mut BenchCluster<'_>) -> anyhow::Result<Option<u32>> {
        let mut killed_node = None;
        match self {
            Self::Backup => {
                let dir = tempfile::tempdir()?;
                let file = dir.path().join("node.tar");
                cluster.wkctl(&["backup", &file.to_string_lossy()])?;
            }
            Self::Roll => {
                for node in &cluster.nodes {
                    cluster.wkctl_on(node, &["reexec"])?;
                    cluster.wkctl_on(node, &["roll"])?;
                    cluster.wait_balanced()?;
                }
            }
            Self::Kill => {
                let serving = cluster.members()?.into_iter().find(|member| member.serves).context("no node serves")?;
                let node = cluster.nodes.iter_mut().find(|node| node.id == serving.id).context("an unknown node")?;
                node.kill()?;
                killed_node = Some(node.id);
                sleep(DOWNTIME);
                node.respawn()?;
            }
        }
        cluster.wait_balanced()?;
        Ok(killed_node)
    }
}

impl Bench {
    /// Prints a line for each minute, and the medians of each quarter of the run. A failed minute does not end the run.
    pub(super) fn soak(&self, options: &SoakOptions) -> anyhow::Result<()> {
        let interrupted = interrupt_flag()?;
        let network = Network::new(NODES)?;
        let backend = TcpListener::bind((network.host_ip(), 0))?.local_addr()?;
        let config = app_config(backend, "") + CONFIG + &self.config;
        let bench = Self { bin_dir: self.bin_dir.clone(), config, env: ENV, ..*self };
        let size = ClusterSize { nodes: NODES, replication_factor: NODES, shards: DEFAULT_SHARDS };
        let cluster = BenchCluster::start_in(network, &bench, &self.bin_dir, size, &interrupted)?;
        let status = self.app_command("setup", &Endpoints::for_cluster(&cluster), backend).status()?;
        ensure!(status.success(), "wk-load ended with {status}");
        let mut long_lived = Vec::new();
        for node in &cluster.nodes {
            long_lived.push(LongLivedClients::connect(&self.bin_dir, node)?);
        }
        let mut soak = Soak { bench: self, cluster, backend, rate: options.rate, long_lived };
        let started = Instant::now();
        let mut minutes = Vec::new();
        for quarter in 1..=4 {
            let mut series = Series::new(&format!("soak-quarter-{quarter}"));
            loop {
                let number = minutes.len() + 1;
                let (minute, line) = soak.run_minute(number).with_context(|| format!("minute {number}"))?;
                series.add(line)?;
                for failure in minute.failures() {
                    print_status(&failure);
                }
                minutes.push(minute);
                if started.elapsed() >= Duration::from_secs(15) * options.minutes * quarter {
                    break;
                }
            }
            series.finish()?;
        }
        // A failure of the status must not hide the verdict.
        let nodes = soak.cluster.wkctl(&["nodes"]).unwrap_or_else(|err| format!("{err:#}"));
        print_status(nodes.trim_end());
        print_status(&verdict::judge(&minutes)?);
        Ok(())
    }
}

impl Soak<'_> {
    /// Returns the facts for the verdict, and the line to print.
    fn run_minute(&mut self, number: usize) -> anyhow::Result<(Minute, Value)> {
        self.cluster.check_interrupt()?;
        let operation = Operation::in_minute(number);
        let mut command = self.bench.app_command("mix", &Endpoints::for_cluster(&self.cluster), self.backend);
        command.args(["--audit", "--rate", &self.rate.to_string(), "--seconds", ROUND_SECONDS]);
        let load = command.stdout(Stdio::piped()).spawn().context("run wk-load")?;
        let result = self.run_beside_load(operation);
        let output = load.wait_with_output()?;
        let (killed_node, long_lived) = result?;
        ensure!(output.status.success(), "wk-load ended with {}", output.status);
        let report: Value = serde_json::from_slice(&output.stdout).context("read the report of wk-load")?;
        let load = LoadReport::deserialize(&report).context("read the report of wk-load")?;
        sleep(SETTLE_TIME);
        let pids: Pids = self.cluster.nodes.iter().flat_map(ClusterNode::pids).collect();
        let memory_mb = megabytes_by_program(user_memory(&pids));
        let descriptors = descriptor_count(&pids) as u64;
        let mut line: Value = LOAD_KEYS.into_iter().map(|key| (key, report[key].clone())).collect();
        line["minute"] = json!(number);
        line["delivered"] = json!(load.audit.deliveries.arrived);
        line["undelivered"] = json!(load.audit.deliveries.missing);
        line["unanswered"] = json!(load.audit.sendacks.missing);
        line["notify_missing"] = json!(load.audit.notify_events.missing);
        line["push_missing"] = json!(load.audit.offline_events.missing);
        line["long_lived"] = json!(long_lived.iter().map(|report| report.reached).sum::<u64>());
        line["memory_mb"] = json!(memory_mb);
        line["descriptors"] = json!(descriptors);
        line["disk_mb"] = json!(self.cluster.disk_bytes().values().sum::<u64>() / 1_000_000);
        if let Some(operation) = operation {
            line["operation"] = json!(format!("{operation:?}").to_lowercase());
        }
        let minute = Minute {
            number,
            operation,
            nodes: self.cluster.nodes.iter().map(|node| node.id).collect(),
            killed_node,
            load,
            long_lived,
            memory_mb: memory_mb.values().sum(),
            descriptors,
            processes: pids.into_keys().collect(),
        };
        Ok((minute, line))
    }

    /// Runs the operation, while the long-lived clients send. Returns the id of a killed node, and the reports of the
    /// other nodes' clients.
    fn run_beside_load(&mut self, operation: Option<Operation>) -> anyhow::Result<(Option<u32>, Vec<LongLivedReport>)> {
        let started = Instant::now();
        for clients in &mut self.long_lived {
            clients.start_sending()?;
        }
        let mut killed_node = None;
        if let Some(operation) = operation {
            sleep(OPERATION_DELAY);
            killed_node = operation.run(&mut self.cluster).with_context(|| format!("{operation:?}"))?;
            self.long_lived.retain(|clients| Some(clients.node) != killed_node);
        }
        while started.elapsed() < LONG_LIVED_SEND_TIME {
            self.cluster.check_interrupt()?;
            sleep(POLL_INTERVAL);
        }
        let reports = self.long_lived.iter_mut().map(LongLivedClients::drain);
        Ok((killed_node, reports.collect::<anyhow::Result<_>>()?))
    }
}

/// Sums the bytes of processes, whose names have the form `node/program/pid`.
fn megabytes_by_program(bytes_by_process: BTreeMap<String, u64>) -> BTreeMap<String, f64> {
    let mut sums = BTreeMap::<String, u64>::new();
    for (name, bytes) in bytes_by_process {
        *sums.entry(name.split('/').nth(1).unwrap_or_default().to_owned()).or_default() += bytes;
    }
    sums.into_iter().map(|(program, bytes)| (program, round(as_f64(bytes) / 1e6))).collect()
}
