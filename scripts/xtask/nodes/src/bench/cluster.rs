//! A cluster for a benchmark. Each node has its own network namespace and control group.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use serde::Deserialize;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use tempfile::TempDir;
use wk_testkit::network::Network;
use wk_testkit::poll::Poller;

use super::Bench;
use super::cgroup::Cgroup;
use super::procfs::Pids;
use super::startup::sleep;
use super::tokens::token_config;

pub(super) const TCP_PORT: u16 = 5100;
pub(super) const API_PORT: u16 = 5001;
const PEER_PORT: u16 = 11110;
/// Longest wait for a condition.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// Counts the rows that a node has written for messages, before compression.
const MESSAGE_BYTES_METRIC: &str = "wk_cluster_channel_apply_bytes_total";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Default of `cluster.slotGroupCount`.
pub(super) const DEFAULT_SHARDS: u16 = 16;

#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterSize {
    pub(super) nodes: u8,
    /// Number of nodes that keep the messages of each shard, at most `nodes`.
    pub(super) replication_factor: u8,
    pub(super) shards: u16,
}

/// A running cluster. A drop kills its nodes, and removes their data, namespaces and control groups.
#[derive(Debug)]
pub(super) struct BenchCluster<'a> {
    /// Folder of the nodes' programs.
    bin_dir: &'a Path,
    /// Set by a signal that asks this program to end.
    interrupted: &'a AtomicBool,
    pub(super) nodes: Vec<ClusterNode>,
    /// Dropped after the nodes.
    pub(super) network: Network,
    /// Number of nodes that keep the messages of each shard.
    replication_factor: u8,
    /// Time from the start of the first node until the shards were spread.
    pub(super) start_time: Duration,
}

/// A node of the cluster. The fields are dropped in their order, so the processes end before the rest is removed.
#[derive(Debug)]
pub(super) struct ClusterNode {
    pub(super) id: u32,
    command: Command,
    supervisor: Child,
    cgroup: Cgroup,
    ip: Ipv4Addr,
    dir: TempDir,
    runtime_base: TempDir,
}

/// Output of `wkctl nodes -o json`.
#[derive(Debug, Deserialize)]
struct NodeList {
    #[serde(default)]
    shards_moving: u32,
    nodes: Vec<Member>,
}

/// A node in the output of `wkctl nodes -o json`.
#[derive(Debug, Deserialize)]
pub(super) struct Member {
    pub(super) id: u32,
    pub(super) serves: bool,
    homes: Option<u32>,
    state: String,
    groups_missing: u32,
    takes_clients: bool,
}

impl Member {
    /// Number of shards that it owns. A shard that moves counts on both nodes.
    pub(super) fn shard_count(&self) -> u32 {
        self.homes.unwrap_or(0)
    }
}

impl<'a> BenchCluster<'a> {
    /// Starts the nodes. Returns when all are in sync and have their share of the shards.
    pub(super) fn start(
        bench: &Bench,
        bin_dir: &'a Path,
        size: ClusterSize,
        interrupted: &'a AtomicBool,
    ) -> anyhow::Result<Self> {
        Self::start_in(Network::new(size.nodes)?, bench, bin_dir, size, interrupted)
    }

    /// Like [`Self::start`], for a configuration that contains addresses of the network.
    pub(super) fn start_in(
        network: Network,
        bench: &Bench,
        bin_dir: &'a Path,
        size: ClusterSize,
        interrupted: &'a AtomicBool,
    ) -> anyhow::Result<Self> {
        let ClusterSize { nodes: node_count, replication_factor, .. } = size;
        let started = Instant::now();
        let mut cluster =
            Self { bin_dir, interrupted, nodes: Vec::new(), network, replication_factor, start_time: Duration::ZERO };
        cluster.check_interrupt()?;
        for number in 1..=node_count {
            cluster.nodes.push(ClusterNode::spawn(bench, bin_dir, &cluster.network, number, size)?);
            // The first node creates the cluster. The others join it together.
            if number == 1 {
                cluster.wait_ready()?;
            }
        }
        cluster.wait_ready()?;
        cluster.wait_balanced()?;
        cluster.start_time = started.elapsed();
        if replication_factor < node_count {
            cluster.wkctl(&["nodes", "copies", &replication_factor.to_string(), "--yes"])?;
            cluster.wait_balanced()?;
        }
        Ok(cluster)
    }

    /// Fails after Ctrl-C, so that the callers return and the cluster is dropped.
    pub(super) fn check_interrupt(&self) -> anyhow::Result<()> {
        ensure!(!self.interrupted.load(Ordering::Relaxed), "interrupted");
        Ok(())
    }

    /// Repeats `check` until it succeeds.
    pub(super) fn wait_until(&self, check: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.wait_with(Poller::new(WAIT_TIMEOUT).every(POLL_INTERVAL), check)
    }

    /// Like [`Self::wait_until`], with another timeout or interval.
    pub(super) fn wait_with(
        &self,
        poller: Poller,
        mut check: impl FnMut() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let result = poller.poll_blocking(|| self.check_interrupt().map(|()| check().into()));
        self.check_interrupt()?;
        result
            .map_err(|err| anyhow::anyhow!("{err:#}{}", self.nodes.iter().map(ClusterNode::output).collect::<String>()))
    }

    fn wait_ready(&mut self) -> anyhow::Result<()> {
        // A supervisor that refuses its configuration ends at once.
        sleep(POLL_INTERVAL);
        for node in &mut self.nodes {
            if let Some(status) = node.supervisor.try_wait()? {
                bail!("wksupervisor ended with {status}{}", node.output());
            }
        }
        self.nodes.iter().try_for_each(|node| self.wait_until(|| self.wkctl_on(node, &["status"]).map(drop)))
    }

    /// Waits until all nodes are in sync and have equal numbers of shards, and no replica moves.
    pub(super) fn wait_balanced(&self) -> anyhow::Result<()> {
        self.wait_until(|| {
            let NodeList { shards_moving, nodes: members } = self.node_list()?;
            ensure!(shards_moving == 0, "the replicas of {shards_moving} shards are moving");
            ensure!(is_balanced(&members, self.nodes.len()), "the shards are not spread: {members:?}");
            Ok(())
        })
    }

    pub(super) fn members(&self) -> anyhow::Result<Vec<Member>> {
        Ok(self.node_list()?.nodes)
    }

    fn node_list(&self) -> anyhow::Result<NodeList> {
        let output = self.wkctl(&["nodes", "-o", "json"])?;
        serde_json::from_str(&output).context("read the list of nodes")
    }

    /// Runs `wkctl` on the first node, and returns its output.
    pub(super) fn wkctl(&self, args: &[&str]) -> anyhow::Result<String> {
        self.wkctl_on(self.nodes.first().context("no node")?, args)
    }

    pub(super) fn wkctl_on(&self, node: &ClusterNode, args: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(self.bin_dir.join("wkctl"));
        command.arg("--runtime").arg(node.runtime_base.path().join(node.id.to_string())).args(args);
        let output = command.stdin(Stdio::null()).output().context("run wkctl")?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "wkctl {} on node {}: {stdout}{stderr}", args.join(" "), node.id);
        Ok(stdout)
    }

    /// The metrics of all nodes, one node after the other.
    pub(super) fn metrics(&self) -> anyhow::Result<String> {
        self.nodes.iter().map(|node| self.wkctl_on(node, &["metrics"])).collect()
    }

    /// Sets the CPU quota of every node. `None`: no limit. Unit: µs per period.
    pub(super) fn set_quota(&self, quota_us: Option<u32>) -> anyhow::Result<()> {
        self.nodes.iter().try_for_each(|node| node.cgroup.set_quota(quota_us))
    }

    /// Largest share of one complete replica of the messages that a node has stored. Sizes of files would not show it,
    /// because they depend on the raft log, on flushes, and on how far compactions have compressed them.
    pub(super) fn largest_message_share(&self) -> anyhow::Result<f64> {
        let mut bytes = Vec::new();
        for node in &self.nodes {
            bytes.push(parse_message_bytes(&self.wkctl_on(node, &["metrics"])?)?);
        }
        Ok(largest_share(&bytes, self.replication_factor))
    }

    /// Size of the data of each node. Unit: bytes.
    pub(super) fn disk_bytes(&self) -> BTreeMap<String, u64> {
        self.nodes.iter().map(|node| (node.id.to_string(), allocated_bytes(&node.dir.path().join("data")))).collect()
    }
}

impl ClusterNode {
    fn spawn(bench: &Bench, bin_dir: &Path, network: &Network, number: u8, size: ClusterSize) -> anyhow::Result<Self> {
        let id = node_id(number);
        let dir = tempfile::Builder::new().prefix("bench-nodes-").tempdir_in(&bench.bin_dir)?;
        // Socket paths must be short, so the runtime folder is not below the target folder.
        let runtime_base = tempfile::Builder::new().prefix("wk").tempdir()?;
        let machine = network.machine(number);
        let cgroup = Cgroup::create(&format!("wk-bench-{}-{id}", std::process::id()))?;
        let file = dir.path().join("wukongim.yaml");
        let seed_ip = (size.nodes > 1).then(|| network.machine(1).ip);
        let config = render_config(dir.path(), number, machine.ip, seed_ip, size.shards);
        fs::write(&file, token_config(&bench.config) + &config + &bench.config)?;
        let log = File::create(dir.path().join("supervisor.out"))?;
        let mut command = cgroup.command("nsenter");
        command.arg(format!("--net={}", machine.namespace.display())).arg(bin_dir.join("wksupervisor"));
        command.args(["run", "--config"]).arg(&file).arg("--runtime").arg(runtime_base.path());
        command.env("WK_BIN_DIR", bin_dir).env("WK_FAULT_STABLE_AFTER_MS", "1000");
        command.env("WK_EXTERNAL_ROUTEBYUID", "true").envs(bench.env.iter().copied());
        // In its own process group, the supervisor does not get the Ctrl-C of the terminal.
        command.process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let supervisor = command.spawn().context("start wksupervisor")?;
        Ok(Self { id, command, supervisor, cgroup, ip: machine.ip, dir, runtime_base })
    }

    pub(super) fn address(&self, port: u16) -> String {
        format!("{}:{port}", self.ip)
    }

    /// All processes of the node, by names of the form `node/program/pid`.
    pub(super) fn pids(&self) -> Pids {
        let mut pids = Pids::new();
        for pid in self.cgroup.pids() {
            let program = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            pids.insert(format!("{}/{}/{pid}", self.id, program.trim()), u64::from(pid));
        }
        pids
    }

    /// Size of the node's database, without the raft log. Unit: bytes.
    pub(super) fn database_bytes(&self) -> u64 {
        allocated_bytes(&self.dir.path().join("data/cluster"))
    }

    /// Kills all processes of the node.
    pub(super) fn kill(&self) -> anyhow::Result<()> {
        self.cgroup.kill_all()
    }

    /// Starts a killed node again, without waiting for it.
    pub(super) fn respawn(&mut self) -> anyhow::Result<()> {
        self.supervisor.wait()?;
        self.supervisor = self.command.spawn().context("start wksupervisor")?;
        Ok(())
    }

    /// Output of the supervisor, for error messages.
    fn output(&self) -> String {
        let text = fs::read_to_string(self.dir.path().join("supervisor.out")).unwrap_or_default();
        format!("\n--- node {}\n{}", self.id, text.trim_end())
    }
}

impl Drop for ClusterNode {
    fn drop(&mut self) {
        // The supervisor may not have joined its control group yet. The drop of that group ends the daemons.
        self.supervisor.kill().ok();
        self.supervisor.wait().ok();
    }
}

/// Fails if clusters of these sizes cannot be started.
pub(super) fn check_sizes(node_counts: &[u8]) -> anyhow::Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "this benchmark needs root, because it creates a network namespace and a control group for each node"
    );
    ensure!(!node_counts.contains(&2), "the second of two nodes gets no shards: choose 1, or 3 to 9 nodes");
    Ok(())
}

/// Returns a flag that is set by the signals that ask this program to end.
pub(super) fn interrupt_flag() -> anyhow::Result<Arc<AtomicBool>> {
    let interrupted = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&interrupted))?;
    }
    Ok(interrupted)
}

fn node_id(number: u8) -> u32 {
    1000 + u32::from(number)
}

/// `seed_ip`: address of the first node of the cluster. `None`: the node is alone.
fn render_config(dir: &Path, number: u8, ip: Ipv4Addr, seed_ip: Option<Ipv4Addr>, shards: u16) -> String {
    let dir = dir.display();
    let id = node_id(number);
    // Only the mode `test` lets new nodes get shards early. Level 2 is the log level of the mode `release`.
    let mut config = format!(
        "mode: test\nlogger: {{level: 2}}\ndemo: {{on: false}}\nrootDir: {dir}\ndataDir: {dir}/data\n\
         addr: tcp://{ip}:{TCP_PORT}\nwsAddr: ws://{ip}:5200\nhttpAddr: {ip}:{API_PORT}\n\
         external: {{ip: {ip}}}\n\
         cluster:\n  nodeId: {id}\n  slotGroupCount: {shards}\n  addr: tcp://{ip}:{PEER_PORT}\n"
    );
    if let Some(seed_ip) = seed_ip {
        config.push_str("  token: benchmark-in-a-private-network-0\n");
        if number > 1 {
            config.push_str(&format!("  seed: {}@{seed_ip}:{PEER_PORT}\n", node_id(1)));
        }
    }
    config
}

fn is_balanced(members: &[Member], node_count: usize) -> bool {
    let fewest = members.iter().map(Member::shard_count).min().unwrap_or(0);
    let most = members.iter().map(Member::shard_count).max().unwrap_or(0);
    let is_ready = |member: &Member| member.state == "up" && member.groups_missing == 0 && member.takes_clients;
    members.len() == node_count
        && (node_count == 1 || (members.iter().all(is_ready) && fewest > 0 && most - fewest <= 1))
}

fn parse_message_bytes(metrics: &str) -> anyhow::Result<f64> {
    let line = metrics.lines().find(|line| line.starts_with(MESSAGE_BYTES_METRIC));
    let value = line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    value.with_context(|| format!("a node does not report {MESSAGE_BYTES_METRIC}"))
}

fn largest_share(bytes_by_node: &[f64], replication_factor: u8) -> f64 {
    let replica_bytes = bytes_by_node.iter().sum::<f64>() / f64::from(replication_factor);
    bytes_by_node.iter().copied().fold(0.0, f64::max) / replica_bytes
}

/// Disk space of all files below a folder.
fn allocated_bytes(dir: &Path) -> u64 {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry_bytes(&entry)).sum()
}

fn entry_bytes(entry: &fs::DirEntry) -> u64 {
    match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => allocated_bytes(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        // The node has just removed the file.
        Err(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(shard_counts: &[u32]) -> Vec<Member> {
        let member = |shard_count: &u32| Member {
            id: 1,
            serves: false,
            homes: Some(*shard_count),
            state: "up".to_owned(),
            groups_missing: 0,
            takes_clients: true,
        };
        shard_counts.iter().map(member).collect()
    }

    #[test]
    fn balanced_means_all_nodes_have_equal_shares() {
        assert!(is_balanced(&members(&[5, 6, 5]), 3));
        assert!(!is_balanced(&members(&[16, 6, 5]), 3));
        assert!(!is_balanced(&members(&[0, 0, 0]), 3));
        assert!(!is_balanced(&members(&[5, 6, 5]), 5));
    }

    #[test]
    fn message_share_is_relative_to_one_replica() {
        let metrics = format!("# TYPE {MESSAGE_BYTES_METRIC} counter\n{MESSAGE_BYTES_METRIC}{{slot=\"0\"}} 80\n");
        let bytes = parse_message_bytes(&metrics).unwrap();
        assert_eq!(largest_share(&[70.0, bytes, 75.0, 75.0], 3).to_string(), "0.8");
        assert!(parse_message_bytes("").is_err());
    }

    #[test]
    fn only_joining_nodes_have_a_seed() {
        let ip = Ipv4Addr::LOCALHOST;
        let config = |number, seed_ip| render_config(Path::new("/d"), number, ip, seed_ip, DEFAULT_SHARDS);
        assert!(!config(1, None).contains("token:"));
        assert!(!config(1, Some(ip)).contains("seed:"));
        assert!(config(2, Some(ip)).ends_with("  seed: 1001@127.0.0.1:11110\n"));
    }
}
