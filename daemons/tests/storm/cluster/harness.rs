//! Three or more nodes, each on its own simulated machine, set up as in `docs/operate/cluster.md`.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use serde_json::Value;
use tempfile::TempDir;
use wk_lifecycle::NodeLease;
use wk_proto::cluster::v1 as pb;
use wk_rpc::client::ReplyResult;
use wk_rpc::{ClusterDataClient, Op};
use wk_testkit::client::{Client, Login};
use wk_testkit::disk::SimulatedDisk;
use wk_testkit::http::Api;
use wk_testkit::load::endpoint::EndpointResolver;
use wk_testkit::load::plan::{ChannelSpec, LoadPlan};
use wk_testkit::network::{Machine, Network, SlowLink};
use wk_testkit::node::{MACHINE_PORTS, Node, NodeOptions};
use wk_testkit::poll::{Attempt, Poller};
use wk_testkit::shards::{wait_shard_counts, wait_spread};
use wk_types::channel::person_channel_id;

use crate::cluster::compose_setup::{self, Proxy};
use crate::cluster::scarce_cpu::Throttle;
use crate::cluster::send_plugin;

/// Number of nodes at the start. Clients and backends use only these.
pub(super) const NODE_COUNT: usize = 3;
/// Timeout for the start of three nodes on one machine, and for a node to catch up.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(180);
/// Time after the last message within which all replicas must be equal.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a request to one node. A disconnected node does not answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a backend's request, which may be slow.
const BACKEND_TIMEOUT: Duration = Duration::from_secs(6);
/// Polling interval while the test looks for the node that serves.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Polling interval for comparing all replicas. It is longer, because this check is expensive.
pub(super) const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A replica counts as complete if it lags by at most this many entries. Some lag is normal, because messages are still
/// being sent.
const LAG_ENTRIES_MAX: u64 = 200;
/// Time within which a node that is back must accept clients.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Messages of a channel in one answer.
const READ_LIMIT: u32 = 10_000;
/// Name of the file that replaces `/etc/hosts` with the settings of the original.
const HOSTS_FILE: &str = "hosts";
/// Name of the file in the folder of a node that has the delay of its syncs.
pub(super) const WRITE_DELAY_FILE: &str = "write-delay-ms";
/// Port for other nodes.
pub(super) const PEER_PORT: u16 = 11_110;
/// Port for other nodes after a move.
const ALT_PEER_PORT: u16 = 11_111;
/// Raft timeouts with which nine nodes on one machine keep their leaders.
const SLOW_RAFT_CONFIG: &str = "raft:\n  heartbeat: 500ms\n  electionMin: 2s\n  electionMax: 5s\n";

/// Running nodes.
pub(super) struct TestCluster {
    pub(super) nodes: Vec<Node>,
    /// API of each node.
    apis: Vec<Api>,
    pub(super) config_style: ConfigStyle,
    /// Top-level keys in the configuration of every node.
    extra_yaml: String,
    /// Disks with the folders of the nodes, if their power can be cut.
    disks: Vec<SimulatedDisk>,
    /// Other parts that must live as long as the nodes.
    proxy_and_dir: (Option<Proxy>, TempDir),
    pub(super) slow_links: Vec<SlowLink>,
    pub(super) throttle: Option<Throttle>,
    /// Dropped after the nodes.
    pub(super) network: Network,
}

/// Source of the cluster settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConfigStyle {
    /// Settings of `docs/operate/cluster.md`.
    Documented,
    /// Settings of `docs/operate/cluster.md`, with a flush and a scrub every few seconds.
    FrequentScrub,
    /// Settings of the original's compose file.
    OriginalCompose,
    /// Settings of `docs/operate/cluster.md`, for a cluster that grows to nine nodes.
    NineNodes,
    /// Settings of `docs/operate/cluster.md`, for five nodes with `wkctl nodes copies 3`.
    ThreeReplicas,
    /// Like `ThreeReplicas`, with four nodes and `cluster.replaceAfter`.
    Replacement,
}

impl ConfigStyle {
    /// Largest number of nodes.
    pub(super) fn machine_count(self) -> usize {
        match self {
            Self::Documented | Self::FrequentScrub | Self::OriginalCompose => NODE_COUNT,
            Self::Replacement => 4,
            Self::ThreeReplicas => 5,
            Self::NineNodes => 9,
        }
    }

    pub(super) fn shard_count(self) -> u64 {
        match self {
            Self::Documented | Self::FrequentScrub | Self::Replacement => 4,
            Self::ThreeReplicas => 5,
            Self::OriginalCompose | Self::NineNodes => 16,
        }
    }
}

/// Raw messages of one node, for each channel of a plan.
type ChannelRecords = Vec<Vec<u8>>;

impl TestCluster {
    /// Starts three nodes at once and waits until each has a complete replica and shards. `extra_yaml`: top-level keys
    /// for every node. `with_disks`: use disks whose power can be cut.
    pub(super) async fn start(
        network: Network,
        config_style: ConfigStyle,
        with_disks: bool,
        extra_yaml: &str,
    ) -> anyhow::Result<Self> {
        let dir = Node::create_dir()?;
        let addresses = (0..NODE_COUNT).map(|n| node_ip(&network, n)).collect::<Vec<_>>();
        let proxy = match config_style {
            ConfigStyle::OriginalCompose => Some(Proxy::start(network.host_ip(), &addresses).await?),
            _ => None,
        };
        let host_lines = (0..NODE_COUNT)
            .map(|n| format!("{} {}\n", addresses[n], compose_setup::host_name(machine_number(n))))
            .collect::<String>();
        std::fs::write(dir.path().join(HOSTS_FILE), format!("127.0.0.1 localhost\n{host_lines}"))?;
        let disk = |n: usize| SimulatedDisk::new(&dir.path().join(n.to_string()));
        let disk_count = if with_disks { config_style.machine_count() } else { 0 };
        let disks = (0..disk_count).map(disk).collect::<anyhow::Result<_>>()?;
        let mut cluster = Self {
            nodes: Vec::new(),
            apis: Vec::new(),
            config_style,
            extra_yaml: format!("{extra_yaml}\n{}", send_plugin::CONFIG),
            disks,
            proxy_and_dir: (proxy, dir),
            slow_links: Vec::new(),
            throttle: None,
            network,
        };
        for _ in 0..NODE_COUNT {
            cluster.spawn_node()?;
        }
        cluster.wait_in_sync().await.map_err(|err| err.context(cluster.log_tail()))?;
        let lacks_warning =
            |key: &&str| !cluster.nodes.iter().all(|node| node.log_tail().contains(&format!("no effect: {key}")));
        let unreported: Vec<&str> = compose_setup::IGNORED_SETTINGS.into_iter().filter(lacks_warning).collect();
        ensure!(
            config_style != ConfigStyle::OriginalCompose || unreported.is_empty(),
            "no node says that {unreported:?} have no effect: {}",
            cluster.log_tail()
        );
        if matches!(config_style, ConfigStyle::ThreeReplicas | ConfigStyle::Replacement) {
            cluster.grow_and_limit_replicas().await.map_err(|err| err.context(cluster.log_tail()))?;
        }
        cluster.wait_shards_spread().await.map_err(|err| err.context(cluster.log_tail()))?;
        Ok(cluster)
    }

    /// Starts the remaining nodes, and waits until each shard has only three replicas.
    async fn grow_and_limit_replicas(&mut self) -> anyhow::Result<()> {
        while self.nodes.len() < self.config_style.machine_count() {
            self.spawn_node()?;
        }
        let serving = self.wait_shards_spread().await?;
        self.nodes[serving].wkctl_ok(&["nodes", "copies", "3", "--yes"]).await?;
        self.wait_in_sync().await.map(drop)
    }

    /// Starts a node on the next machine, without waiting for it.
    pub(super) fn spawn_node(&mut self) -> anyhow::Result<()> {
        let n = self.nodes.len();
        let machine = self.network.machine(machine_number(n));
        let (machine, mut env) = match self.config_style {
            ConfigStyle::OriginalCompose => (
                Machine { hosts_file: Some(self.proxy_and_dir.1.path().join(HOSTS_FILE)), ..machine },
                compose_setup::node_env(machine_number(n), self.network.host_ip()),
            ),
            _ => (machine, Vec::new()),
        };
        let dir = self
            .disks
            .get(n)
            .map_or_else(Node::create_dir, |disk: &SimulatedDisk| Node::create_dir_in(disk.mount_point()))?;
        send_plugin::install(dir.path())?;
        env.push(("WK_FAULT_WRITE_DELAY_MS".into(), dir.path().join(WRITE_DELAY_FILE).display().to_string()));
        let env: Vec<(&str, &str)> = env.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let extra_yaml = format!("{}\n{}", self.extra_yaml, cluster_config(self.config_style, n, &self.network));
        self.apis.push(Api::with_failover([api_url(machine.ip)], PROBE_TIMEOUT)?);
        self.nodes.push(Node::spawn_in(dir, Some(machine), &NodeOptions { extra_yaml }, &env)?);
        Ok(())
    }

    /// Removes the node that was started last, like an operator, and then kills it.
    pub(super) async fn remove_last_node(&mut self) -> anyhow::Result<()> {
        let last = self.nodes.len() - 1;
        let mut serving = self.wait_in_sync().await?;
        let id = node_id(last);
        if serving == last {
            self.nodes[last].wkctl_ok(&["nodes", "drain", &id.to_string()]).await?;
            serving = self.wait_failover(last).await?;
        }
        self.nodes[serving].wkctl_ok(&["nodes", "remove", &id.to_string()]).await?;
        wait_shard_counts(&self.nodes[serving], "a removal", |counts| !counts.contains_key(&id)).await?;
        self.nodes[last].kill_all().await?;
        self.nodes.truncate(last);
        self.apis.truncate(last);
        Ok(())
    }

    /// Returns the addresses for clients.
    pub(super) fn resolver(&self) -> anyhow::Result<EndpointResolver> {
        Ok(EndpointResolver::Routed {
            nodes: self.apis[..NODE_COUNT].into(),
            history_api: self.backend_api()?,
            has_shared_proxy: self.has_shared_proxy(),
        })
    }

    /// Whether clients connect to one proxy, which passes them to any node.
    pub(super) fn has_shared_proxy(&self) -> bool {
        self.proxy_and_dir.0.is_some()
    }

    /// Returns the API for backends.
    pub(super) fn backend_api(&self) -> anyhow::Result<Api> {
        Api::with_failover((0..NODE_COUNT).map(|n| api_url(node_ip(&self.network, n))), BACKEND_TIMEOUT)
    }

    /// Returns the API of each machine, whether its node runs or not.
    pub(super) fn reader_apis(&self) -> anyhow::Result<Vec<Api>> {
        (0..self.config_style.machine_count())
            .map(|n| Api::with_failover([api_url(node_ip(&self.network, n))], BACKEND_TIMEOUT))
            .collect()
    }

    /// Returns the nodes that serve according to their cluster daemons, and that answer.
    async fn serving_nodes(&self) -> Vec<usize> {
        let is_healthy = async |api: &Api| api.get("/health").await.is_ok_and(|(code, _)| code == 200);
        let healthy = join_all(self.apis.iter().map(is_healthy)).await;
        let is_serving =
            |n: usize| NodeLease::read(&self.nodes[n].runtime_dir()).is_some_and(|lease| lease.is_held_by(node_id(n)));
        (0..self.nodes.len()).filter(|n| healthy[*n] && is_serving(*n)).collect()
    }

    /// Syncs all disks, so that everything written until now survives.
    pub(super) fn sync_disks(&self) -> anyhow::Result<()> {
        self.disks.iter().try_for_each(SimulatedDisk::sync)
    }

    /// Cuts the power of these nodes at once.
    pub(super) async fn cut_power(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        nodes.iter().try_for_each(|n| self.nodes[*n].signal_all(Signal::SIGKILL))?;
        for n in nodes {
            self.nodes[*n].kill_all().await?;
            self.disks[*n].cut_power()?;
            // On a real machine, the runtime folder is in memory and is lost with the power.
            std::fs::remove_dir_all(self.nodes[*n].dir().join("r"))?;
        }
        Ok(())
    }

    /// Saves a snapshot of a node's disk. The node is stopped meanwhile.
    pub(super) fn snapshot_disk(&self, node: usize) -> anyhow::Result<()> {
        self.nodes[node].signal_all(Signal::SIGSTOP)?;
        let saved = self.disks[node].save_snapshot();
        self.nodes[node].signal_all(Signal::SIGCONT)?;
        saved
    }

    /// Kills a node and replaces its disk with the saved snapshot.
    pub(super) async fn roll_back_disk(&mut self, node: usize) -> anyhow::Result<()> {
        self.nodes[node].kill_all().await?;
        let disk = &self.disks[node];
        // The kernel closes the files of dead processes with a delay.
        wk_testkit::wait_until("a disk that no process uses", async || Ok(disk.restore_snapshot().ok())).await?;
        // The runtime folder in the snapshot belongs to dead processes.
        Ok(std::fs::remove_dir_all(self.nodes[node].dir().join("r"))?)
    }

    /// Changes the port at which a stopped node listens for other nodes. Only the configuration file of this node is
    /// changed.
    pub(super) fn change_peer_port(&self, node: usize) -> anyhow::Result<()> {
        let file = self.nodes[node].dir().join("wukongim.yaml");
        let ip = node_ip(&self.network, node);
        let text = std::fs::read_to_string(&file)?;
        let peer_addr = |port| format!("{ip}:{port}");
        let ports =
            if text.contains(&peer_addr(PEER_PORT)) { [PEER_PORT, ALT_PEER_PORT] } else { [ALT_PEER_PORT, PEER_PORT] };
        Ok(std::fs::write(file, text.replace(&peer_addr(ports[0]), &peer_addr(ports[1])))?)
    }

    /// Checks that a new client can log in at this node.
    pub(super) async fn wait_accepts_clients(&self, node: usize) -> anyhow::Result<()> {
        let [tcp, ..] = MACHINE_PORTS;
        let addr = SocketAddr::from((node_ip(&self.network, node), tcp));
        let log_in = async || Client::connect(addr, &Login::new("comes-back")).await.map(drop);
        let result = Poller::new(LOGIN_TIMEOUT).every(POLL_INTERVAL).retry(log_in).await;
        result.map_err(|err| err.context(format!("node {} is back and takes no clients", node_id(node))))
    }

    /// Undoes all possible faults.
    pub(super) fn undo_all_faults(&mut self) -> anyhow::Result<()> {
        self.end_delays()?;
        self.throttle = None;
        self.network.clear_firewalls()?;
        for n in 0..self.nodes.len() {
            self.network.set_link_up(machine_number(n), true)?;
            self.set_reaches_others(n, true)?;
            self.nodes[n].signal_all(Signal::SIGCONT)?;
            if self.nodes[n].running_pids()?.is_empty() {
                self.nodes[n].respawn()?;
            }
        }
        Ok(())
    }

    /// Waits until another node serves.
    pub(super) async fn wait_failover(&self, previous: usize) -> anyhow::Result<usize> {
        let find = async || Ok(self.serving_nodes().await.into_iter().find(|serving| *serving != previous));
        Poller::new(CLUSTER_TIMEOUT).every(POLL_INTERVAL).until("another serving node", find).await
    }

    /// Like [`Self::wait_in_sync`], and waits until all nodes have equal shares of the shards.
    pub(super) async fn wait_shards_spread(&self) -> anyhow::Result<usize> {
        let ids: Vec<u16> = (0..self.nodes.len()).map(node_id).collect();
        wait_spread(&self.nodes[0], &ids, self.config_style.shard_count()).await?;
        self.wait_in_sync().await
    }

    /// Waits until every node has confirmed a new message of every other node. After a network fault, a connection
    /// can wait seconds for a TCP retransmission, and its node would be marked as down during the next fault.
    pub(super) async fn wait_links_confirmed(&self) -> anyhow::Result<()> {
        let started = Instant::now();
        for via in 0..self.nodes.len() {
            let check = async || {
                let elapsed = started.elapsed();
                let status = self.status(via).await?;
                let is_confirmed =
                    |node: &Value| node["silent_ms"].as_u64().is_some_and(|ms| Duration::from_millis(ms) < elapsed);
                let mut others = rows(&status, "nodes").filter(|node| node["id"] != node_id(via));
                ensure!(others.all(is_confirmed), "a link of node {} is silent: {status}", node_id(via));
                Ok(())
            };
            Poller::new(CLUSTER_TIMEOUT).every(POLL_INTERVAL).retry(check).await?;
        }
        Ok(())
    }

    /// Waits until one node serves and all have complete replicas. Returns the one that serves.
    pub(super) async fn wait_in_sync(&self) -> anyhow::Result<usize> {
        let check = async || match self.serving_nodes().await.as_slice() {
            [serving] => match self.sync_problem(*serving).await? {
                None => Ok(*serving),
                Some(problem) => bail!("the replicas are not complete: {problem}"),
            },
            candidates => bail!("nodes that serve: {candidates:?}"),
        };
        Poller::new(CLUSTER_TIMEOUT).every(SLOW_POLL_INTERVAL).retry(check).await
    }

    /// Output of `wkctl nodes -o json` on the node `via`.
    pub(super) async fn status(&self, via: usize) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.nodes[via].wkctl_ok(&["nodes", "-o", "json"]).await?)?)
    }

    /// Returns what is missing on some node, according to the node `via`.
    async fn sync_problem(&self, via: usize) -> anyhow::Result<Option<String>> {
        let status = self.status(via).await?;
        let nodes = status["nodes"].as_array().context("nodes")?;
        let is_in_sync = |node: &Value| {
            node["state"] == "up"
                && node["groups_missing"] == 0
                && node["entries_behind"].as_u64().is_some_and(|behind| behind <= LAG_ENTRIES_MAX)
        };
        let is_moving = status["shards_moving"].as_u64().is_some_and(|count| count > 0);
        Ok((is_moving || nodes.len() != self.nodes.len() || !nodes.iter().all(is_in_sync)).then(|| status.to_string()))
    }

    /// Waits until the replicas of all nodes have the same messages with the same sequences. Returns the number of
    /// messages.
    pub(super) async fn wait_replicas_equal(&self, plan: &LoadPlan) -> anyhow::Result<u32> {
        let compare = async || {
            let mut replicas = Vec::new();
            for node in &self.nodes {
                replicas.push(read_replica(node, plan).await?);
            }
            let (first, count) = &replicas[0];
            let Some(other) = replicas.iter().position(|(replica, _)| replica != first) else {
                return Ok(Attempt::Ready(*count));
            };
            let differing = (0..first.len()).filter(|channel| first.get(*channel) != replicas[other].0.get(*channel));
            let differing: Vec<_> = differing.map(|channel| &plan.channels[channel]).collect();
            Ok(Attempt::Pending(format!("nodes {} and {} differ in {differing:?}", node_id(0), node_id(other))))
        };
        Poller::new(CONVERGE_TIMEOUT).every(SLOW_POLL_INTERVAL).poll(compare).await
    }

    /// Returns the last log lines of all nodes.
    pub(super) fn log_tail(&self) -> String {
        (0..self.nodes.len()).map(|n| format!("\n===== node {}{}", node_id(n), self.nodes[n].log_tail())).collect()
    }
}

/// Returns the messages in the replicas of one node, and their number. It reads shards that it lacks from their owners.
async fn read_replica(node: &Node, plan: &LoadPlan) -> anyhow::Result<(ChannelRecords, u32)> {
    let client = ClusterDataClient::connect(wk_rpc::table::watch(
        node.runtime_dir().join(wk_rpc::table::NODE_SOCKET),
        "test",
        0,
    ));
    let mut records = ChannelRecords::new();
    let mut total = 0;
    for channel in &plan.channels {
        let (id, r#type) = match channel {
            ChannelSpec::Person(a, b) => (person_channel_id(&plan.users[*a], &plan.users[*b]), 1),
            ChannelSpec::Group { id, .. } => (id.clone(), 2),
        };
        let channel = Some(pb::ChannelRef { id, r#type });
        let request = pb::ReadRequest { channel, first: 1, last: 0, limit: READ_LIMIT, newest: false };
        let ReplyResult::Read(reply) = client.send_once(Op::Read(request), CLUSTER_TIMEOUT).await? else {
            bail!("unexpected reply to a read")
        };
        ensure!(
            reply.count < READ_LIMIT && u64::from(reply.count) == reply.last_seq,
            "{} of {} messages",
            reply.count,
            reply.last_seq
        );
        total += reply.count;
        records.push(reply.records.into());
    }
    Ok((records, total))
}

/// Returns the part of the configuration that concerns the cluster. The original's settings are environment variables.
fn cluster_config(config_style: ConfigStyle, n: usize, network: &Network) -> String {
    let tuning = match config_style {
        ConfigStyle::OriginalCompose => return format!("cluster:\n  addr: tcp://0.0.0.0:{PEER_PORT}"),
        ConfigStyle::Documented | ConfigStyle::ThreeReplicas | ConfigStyle::Replacement => "",
        ConfigStyle::FrequentScrub => "storage: {flushEvery: 5s, scrubEvery: 2s}\n",
        ConfigStyle::NineNodes => SLOW_RAFT_CONFIG,
    };
    let peer = |n: usize| format!("{}@{}:{PEER_PORT}", node_id(n), node_ip(network, n));
    let peers = if n < NODE_COUNT {
        format!("initNodes: [{}]", (0..NODE_COUNT).map(peer).collect::<Vec<_>>().join(", "))
    } else {
        format!("seed: {}", peer(0))
    };
    let replacement = if config_style == ConfigStyle::Replacement { "\n  replaceAfter: 10s" } else { "" };
    format!(
        "mode: test\n{tuning}cluster:\n  nodeId: {}\n  addr: tcp://{}:{PEER_PORT}\n  token: sixteen letters.\n  \
         slotGroupCount: {}\n  {peers}{replacement}",
        node_id(n),
        node_ip(network, n),
        config_style.shard_count()
    )
}

/// Elements of a list in the JSON of a status.
pub(super) fn rows<'a>(status: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> {
    status[key].as_array().into_iter().flatten()
}

/// The row of a node in the JSON of a status.
pub(super) fn node_row(status: &Value, node: usize) -> &Value {
    rows(status, "nodes").find(|row| row["id"] == node_id(node)).unwrap_or(&Value::Null)
}

/// `cluster.nodeId` of a node.
pub(super) fn node_id(n: usize) -> u16 {
    1001 + u16::from(machine_number(n)) - 1
}

/// Returns the number of the node's machine.
pub(super) fn machine_number(n: usize) -> u8 {
    u8::try_from(n + 1).unwrap_or(u8::MAX)
}

fn api_url(ip: Ipv4Addr) -> String {
    let [_, _, http] = MACHINE_PORTS;
    format!("http://{ip}:{http}")
}

fn node_ip(network: &Network, n: usize) -> Ipv4Addr {
    network.machine(machine_number(n)).ip
}
