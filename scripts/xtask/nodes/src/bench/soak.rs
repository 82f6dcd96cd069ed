//! `bench soak`: the load of an app on three nodes for a long time, to find leaks and growing lag.
//!
//! Each minute is one run of `wk-load` with new connections. The operations come early, because a restarted process
//! would hide its growth.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::{SocketAddr, TcpListener};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::{Value, json};
use wk_testkit::network::Network;

use super::Bench;
use super::app::{Endpoints, app_config};
use super::cluster::{BenchCluster, ClusterNode, ClusterSize, DEFAULT_SHARDS, interrupt_flag};
use super::procfs::{Pids, descriptor_count, user_memory};
use super::series::{Series, as_f64, round};
use super::startup::sleep;

pub(super) const NODES: u8 = 3;
/// Measured time of a round. Logins, the warm-up and the last webhooks fill the rest of a minute. Unit: seconds.
const ROUND_SECONDS: &str = "55";
/// Time from the start of a round to its operation.
const OPERATION_DELAY: Duration = Duration::from_secs(10);
/// Time for which the killed node stays down.
const DOWNTIME: Duration = Duration::from_secs(20);
/// The caches are small, so that they fill within minutes. Their default sizes would hide a leak for days.
const CONFIG: &str = "retention: {maxAge: 5m}\nstorage: {cache: 16MB}\n";
/// Lets retention remove messages of the last hour, and shrinks the write buffers of the raft log to 8 MiB.
const ENV: &[(&str, &str)] = &[("WK_FAULT_RETENTION_HOUR_MS", "300000"), ("WK_FAULT_LOG_BUFFER_BYTES", "8388608")];
/// Figures that are taken from the report of `wk-load`.
const LOAD_KEYS: [&str; 12] = [
    "rate_per_s",
    "server_cpu_us",
    "p99_ms",
    "delivery_p99_ms",
    "notify_p99_ms",
    "push_p99_ms",
    "notify_missing",
    "push_missing",
    "requests_failed",
    "refused",
    "unanswered",
    "closed",
];

#[derive(Debug, Clone, Args)]
pub(super) struct SoakOptions {
    /// Length of the run
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(16..))]
    minutes: u32,
    /// Messages a second, on all nodes together
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
}

#[derive(Debug, Clone, Copy)]
enum Operation {
    Backup,
    /// Replaces the supervisor and the daemons of each node.
    Roll,
    /// Kills the serving node, and starts it again.
    Kill,
}

impl Operation {
    fn in_minute(minute: u32) -> Option<Self> {
        match minute {
            3 => Some(Self::Backup),
            5 => Some(Self::Roll),
            7 => Some(Self::Kill),
            _ => None,
        }
    }

    fn run(self, cluster: &mut BenchCluster<'_>) -> anyhow::Result<()> {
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
                sleep(DOWNTIME);
                node.respawn()?;
            }
        }
        cluster.wait_balanced()
    }
}

impl Bench {
    /// Prints a line for each minute, and the medians of each quarter of the run.
    pub(super) fn soak(&self, options: &SoakOptions) -> anyhow::Result<()> {
        let interrupted = interrupt_flag()?;
        let network = Network::new(NODES)?;
        let backend = TcpListener::bind((network.host_ip(), 0))?.local_addr()?;
        let config = app_config(backend, "") + CONFIG + &self.config;
        let bench = Self { bin_dir: self.bin_dir.clone(), config, env: ENV, ..*self };
        let size = ClusterSize { nodes: NODES, replication_factor: NODES, shards: DEFAULT_SHARDS };
        let mut cluster = BenchCluster::start_in(network, &bench, &self.bin_dir, size, &interrupted)?;
        let status = self.app_command("setup", &Endpoints::for_cluster(&cluster), backend).status()?;
        ensure!(status.success(), "wk-load ended with {status}");
        let started = Instant::now();
        let mut minute = 0;
        for quarter in 1..=4 {
            let mut series = Series::new(&format!("soak-quarter-{quarter}"));
            while started.elapsed() < Duration::from_secs(15) * options.minutes * quarter {
                cluster.check_interrupt()?;
                minute += 1;
                let mut line = self.soak_round(&mut cluster, backend, options.rate, Operation::in_minute(minute))?;
                line["minute"] = json!(minute);
                series.add(line)?;
            }
            series.finish()?;
        }
        Ok(write!(std::io::stderr(), "{}", cluster.wkctl(&["nodes"])?)?)
    }

    fn soak_round(
        &self,
        cluster: &mut BenchCluster<'_>,
        backend: SocketAddr,
        rate: u32,
        operation: Option<Operation>,
    ) -> anyhow::Result<Value> {
        let mut command = self.app_command("mix", &Endpoints::for_cluster(cluster), backend);
        command.args(["--rate", &rate.to_string(), "--seconds", ROUND_SECONDS]);
        let load = command.stdout(Stdio::piped()).spawn().context("run wk-load")?;
        let result = operation.map(|operation| {
            sleep(OPERATION_DELAY);
            operation.run(cluster).with_context(|| format!("{operation:?}"))
        });
        let output = load.wait_with_output()?;
        result.transpose()?;
        ensure!(output.status.success(), "wk-load ended with {}", output.status);
        let report: Value = serde_json::from_slice(&output.stdout).context("read the report of wk-load")?;
        let mut line: Value = LOAD_KEYS.into_iter().map(|key| (key, report[key].clone())).collect();
        let pids: Pids = cluster.nodes.iter().flat_map(ClusterNode::pids).collect();
        line["memory_mb"] = json!(megabytes_by_program(user_memory(&pids)));
        line["descriptors"] = json!(descriptor_count(&pids));
        line["disk_mb"] = json!(cluster.disk_bytes().values().sum::<u64>() / 1_000_000);
        if let Some(operation) = operation {
            line["operation"] = json!(format!("{operation:?}").to_lowercase());
        }
        Ok(line)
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
