//! Three nodes, each on its own simulated machine, set up as in `docs/cluster.md`.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use serde_json::Value;
use tempfile::TempDir;
use wk_lifecycle::Home;
use wk_proto::cluster::v1 as pb;
use wk_rpc::client::ReplyResult;
use wk_rpc::{ClusterData, Op};
use wk_testkit::client::{Client, Login};
use wk_testkit::disk::Disk;
use wk_testkit::http::Api;
use wk_testkit::network::{Machine, Network};
use wk_testkit::node::{Node, Options, PORTS};
use wk_types::channel::person_channel_id;

use crate::door::Doors;
use crate::nodes::original::{self, Gateway};
use crate::plan::{Channel, Plan};

/// Number of nodes.
pub(super) const NODES: usize = 3;
/// Timeout for the start of three nodes on one machine, and for a node to catch up.
const PATIENCE: Duration = Duration::from_secs(180);
/// Time after the last message within which all copies must be equal.
const EQUAL_WITHIN: Duration = Duration::from_secs(60);
/// Timeout of a request to one node. A disconnected node does not answer.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);
/// Timeout of a backend's request, which may be slow.
const BACKEND_WITHIN: Duration = Duration::from_secs(6);
/// Polling interval while the test looks for the node that serves.
const LOOK: Duration = Duration::from_millis(100);
/// Polling interval for comparing all copies. It is longer, because this check is expensive.
const LOOK_CLOSER: Duration = Duration::from_millis(500);
/// A copy counts as complete if it lags by at most this many entries. Some lag is normal, because messages are still being sent.
const BEHIND_MAX: u64 = 200;
/// Time within which a node that is back must accept clients.
const LOGIN_WITHIN: Duration = Duration::from_secs(20);
/// Messages of a channel in one answer.
const PAGE: u32 = 10_000;
/// Port for other nodes.
const PEERS: u16 = 11_110;
/// Port for other nodes after a move.
const PEERS_MOVED: u16 = 11_111;

/// Three running nodes.
pub(super) struct Lab {
    pub(super) nodes: Vec<Node>,
    /// API of each node.
    apis: Arc<[Api]>,
    /// Disks with the folders of the nodes, if their power can be cut.
    disks: Vec<Disk>,
    /// Other parts that must live as long as the nodes.
    beside: (Option<Gateway>, TempDir),
    /// Dropped after the nodes.
    pub(super) network: Network,
}

/// Source of the cluster settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Settings {
    /// Settings of `docs/cluster.md`.
    Own,
    /// Settings of the original's compose file.
    Original,
}

/// Raw messages of one node, for each channel of a plan.
type Copies = Vec<Vec<u8>>;

impl Lab {
    /// Starts all nodes at once and waits until each has a complete copy. `extra`: top-level keys for every node.
    /// `disks`: use disks whose power can be cut.
    pub(super) async fn start(network: Network, settings: Settings, disks: bool, extra: &str) -> anyhow::Result<Self> {
        let (folder, addresses) = (Node::folder()?, (0..NODES).map(|n| ip(&network, n)).collect::<Vec<_>>());
        let gateway = match settings {
            Settings::Own => None,
            Settings::Original => Some(Gateway::start(network.here(), &addresses).await?),
        };
        let hosts = folder.path().join("hosts");
        let names = (0..NODES).map(|n| format!("{} {}\n", addresses[n], original::name(number(n)))).collect::<String>();
        std::fs::write(&hosts, format!("127.0.0.1 localhost\n{names}"))?;
        let disk = |n: usize| Disk::new(&folder.path().join(n.to_string()));
        let disks = if disks { (0..NODES).map(disk).collect::<anyhow::Result<_>>()? } else { Vec::new() };
        let mut nodes = Vec::new();
        for n in 0..NODES {
            let (machine, options) =
                (network.machine(number(n)), Options { extra: format!("{extra}\n{}", cluster(settings, n, &addresses)) });
            let (machine, env) = match settings {
                Settings::Own => (machine, Vec::new()),
                Settings::Original => (Machine { hosts: Some(hosts.clone()), ..machine }, original::variables(number(n), network.here())),
            };
            let env: Vec<(&str, &str)> = env.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
            let folder = disks.get(n).map_or_else(Node::folder, |disk: &Disk| Node::folder_in(disk.place()))?;
            nodes.push(Node::spawn_in(folder, Some(machine), &options, &env)?);
        }
        let apis = addresses.iter().map(|ip| Api::any([url(*ip)], ANSWERS_WITHIN)).collect::<anyhow::Result<_>>()?;
        let lab = Self { nodes, apis, disks, beside: (gateway, folder), network };
        lab.whole().await.map_err(|err| err.context(lab.story()))?;
        let silent = |key: &&str| !lab.nodes.iter().all(|node| node.story().contains(&format!("no effect: {key}")));
        let unnamed: Vec<&str> = original::WITHOUT_EFFECT.into_iter().filter(silent).collect();
        ensure!(settings == Settings::Own || unnamed.is_empty(), "no node says that {unnamed:?} have no effect: {}", lab.story());
        Ok(lab)
    }

    /// Returns the addresses for clients.
    pub(super) fn doors(&self) -> anyhow::Result<Doors> {
        Ok(Doors::Named { nodes: Arc::clone(&self.apis), history: self.backend()?, shared: self.shares_a_gateway() })
    }

    /// Whether clients connect to one gateway, which passes them to any node.
    pub(super) fn shares_a_gateway(&self) -> bool {
        self.beside.0.is_some()
    }

    /// Returns the API for backends.
    pub(super) fn backend(&self) -> anyhow::Result<Api> {
        Api::any((0..NODES).map(|n| url(ip(&self.network, n))), BACKEND_WITHIN)
    }

    /// Returns the nodes that serve according to their cluster daemons, and that answer.
    async fn serving(&self) -> Vec<usize> {
        let healthy = async |api: &Api| api.get("/health").await.is_ok_and(|(code, _)| code == 200);
        let healthy = join_all(self.apis.iter().map(healthy)).await;
        let serves = |n: usize| Home::read(&self.nodes[n].runtime()).is_some_and(|home| home.serves(id(n)));
        (0..NODES).filter(|n| healthy[*n] && serves(*n)).collect()
    }

    /// Syncs all disks, so that everything written until now survives.
    pub(super) fn sync(&self) -> anyhow::Result<()> {
        self.disks.iter().try_for_each(Disk::sync)
    }

    /// Cuts the power of these nodes at once.
    pub(super) async fn cut_power(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        nodes.iter().try_for_each(|n| self.nodes[*n].signal_all(Signal::SIGKILL))?;
        for n in nodes {
            self.nodes[*n].kill_all().await?;
            self.disks[*n].cut()?;
            // On a real machine, the runtime folder is in memory and is lost with the power.
            std::fs::remove_dir_all(self.nodes[*n].dir().join("r"))?;
        }
        Ok(())
    }

    /// Saves a copy of a node's disk. The node is stopped meanwhile.
    pub(super) fn save_disk(&self, node: usize) -> anyhow::Result<()> {
        self.nodes[node].signal_all(Signal::SIGSTOP)?;
        let saved = self.disks[node].save();
        self.nodes[node].signal_all(Signal::SIGCONT)?;
        saved
    }

    /// Kills a node and replaces its disk with the saved copy.
    pub(super) async fn turn_back(&mut self, node: usize) -> anyhow::Result<()> {
        self.nodes[node].kill_all().await?;
        let disk = &self.disks[node];
        // The kernel closes the files of dead processes with a delay.
        wk_testkit::until("a disk that no process uses", async || Ok(disk.turn_back().ok())).await?;
        // The runtime folder in the copy belongs to dead processes.
        Ok(std::fs::remove_dir_all(self.nodes[node].dir().join("r"))?)
    }

    /// Changes the port at which a stopped node listens for other nodes. Only the configuration file of this node is changed.
    pub(super) fn move_node(&self, node: usize) -> anyhow::Result<()> {
        let (file, ip) = (self.nodes[node].dir().join("wukongim.yaml"), ip(&self.network, node));
        let (text, of) = (std::fs::read_to_string(&file)?, |port| format!("{ip}:{port}"));
        let ports = if text.contains(&of(PEERS)) { [PEERS, PEERS_MOVED] } else { [PEERS_MOVED, PEERS] };
        Ok(std::fs::write(file, text.replace(&of(ports[0]), &of(ports[1])))?)
    }

    /// Checks that a new client can log in at this node. The login is handled by the workers of the node that serves.
    pub(super) async fn takes_clients(&self, node: usize) -> anyhow::Result<()> {
        let [tcp, ..] = PORTS;
        let (door, began) = (SocketAddr::from((ip(&self.network, node), tcp)), Instant::now());
        let visit = async || Client::connect(door, &Login::new("comes-back")).await.map(drop);
        loop {
            let why = match tokio::time::timeout(LOGIN_WITHIN, visit()).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(err)) => format!("{err:#}"),
                Err(_) => "no answer".to_owned(),
            };
            ensure!(began.elapsed() < LOGIN_WITHIN, "node {} is back and takes no clients: {why}", id(node));
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Undoes all possible faults.
    pub(super) fn mend(&mut self) -> anyhow::Result<()> {
        for n in 0..NODES {
            self.network.plug(number(n), true)?;
            (0..NODES).filter(|to| *to != n).try_for_each(|to| self.network.hears(number(to), number(n), true))?;
            self.nodes[n].signal_all(Signal::SIGCONT)?;
            if self.nodes[n].leftovers()?.is_empty() {
                self.nodes[n].spawn_again()?;
            }
        }
        Ok(())
    }

    /// Waits until another node serves.
    pub(super) async fn served_by_another(&self, than: usize) -> anyhow::Result<usize> {
        let began = Instant::now();
        loop {
            if let Some(home) = self.serving().await.into_iter().find(|home| *home != than) {
                return Ok(home);
            }
            ensure!(began.elapsed() < PATIENCE, "no other node serves");
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Waits until one node serves and all three have complete copies. Returns the one that serves.
    pub(super) async fn whole(&self) -> anyhow::Result<usize> {
        let began = Instant::now();
        loop {
            let serving = self.serving().await;
            let said = match serving.as_slice() {
                [home] => match self.lacks(*home).await {
                    Ok(None) => return Ok(*home),
                    Ok(Some(what)) => what,
                    Err(err) => format!("{err:#}"),
                },
                _ => format!("nodes that serve: {serving:?}"),
            };
            ensure!(began.elapsed() < PATIENCE, "three whole copies: not in time: {said}");
            tokio::time::sleep(LOOK_CLOSER).await;
        }
    }

    /// Returns what is missing on some node, according to the node `asked`.
    async fn lacks(&self, asked: usize) -> anyhow::Result<Option<String>> {
        let all: Value = serde_json::from_str(&self.nodes[asked].must_wkctl(&["nodes", "-o", "json"]).await?)?;
        let nodes = all["nodes"].as_array().context("nodes")?;
        let whole = |node: &Value| {
            node["state"] == "up"
                && node["groups_missing"] == 0
                && node["entries_behind"].as_u64().is_some_and(|behind| behind <= BEHIND_MAX)
        };
        Ok((nodes.len() != NODES || !nodes.iter().all(whole)).then(|| all.to_string()))
    }

    /// Waits until the copies of all nodes have the same messages with the same sequences. Returns the number of messages.
    pub(super) async fn equal(&self, plan: &Plan) -> anyhow::Result<u32> {
        let began = Instant::now();
        loop {
            let mut copies = Vec::new();
            for node in &self.nodes {
                copies.push(copy(node, plan).await?);
            }
            let (first, count) = &copies[0];
            let Some(other) = copies.iter().position(|(copy, _)| copy != first) else { return Ok(*count) };
            if began.elapsed() > EQUAL_WITHIN {
                let differs = (0..first.len()).filter(|channel| first.get(*channel) != copies[other].0.get(*channel));
                let differs: Vec<_> = differs.map(|channel| &plan.channels[channel]).collect();
                bail!("nodes {} and {} have different messages in {differs:?}", id(0), id(other));
            }
            tokio::time::sleep(LOOK_CLOSER).await;
        }
    }

    /// Returns the last log lines of all nodes.
    pub(super) fn story(&self) -> String {
        (0..NODES).map(|n| format!("\n===== node {}{}", id(n), self.nodes[n].story())).collect()
    }
}

/// Returns the messages in the copy of one node, and their number.
async fn copy(node: &Node, plan: &Plan) -> anyhow::Result<(Copies, u32)> {
    let data = ClusterData::connect(wk_rpc::table::watch(node.runtime().join(wk_rpc::table::NODE_SOCKET), "test", 0));
    let (mut copies, mut all) = (Copies::new(), 0);
    for channel in &plan.channels {
        let (id, r#type) = match channel {
            Channel::Person(a, b) => (person_channel_id(&plan.users[*a], &plan.users[*b]), 1),
            Channel::Group { id, .. } => (id.clone(), 2),
        };
        let channel = Some(pb::ChannelRef { id, r#type });
        let read = pb::ReadRequest { channel, first: 1, last: 0, limit: PAGE, newest: false };
        let ReplyResult::Read(read) = data.call(Op::Read(read), PATIENCE).await? else { bail!("unexpected reply to a read") };
        ensure!(read.count < PAGE && u64::from(read.count) == read.last_seq, "{} of {} messages", read.count, read.last_seq);
        all += read.count;
        copies.push(read.records.into());
    }
    Ok((copies, all))
}

/// Returns the section `cluster` of the configuration. The original's settings are environment variables.
fn cluster(settings: Settings, n: usize, addresses: &[Ipv4Addr]) -> String {
    if settings == Settings::Original {
        return format!("cluster:\n  addr: tcp://0.0.0.0:{PEERS}");
    }
    let all: Vec<String> = addresses.iter().enumerate().map(|(n, ip)| format!("{}@{ip}:{PEERS}", id(n))).collect();
    format!(
        "cluster:\n  nodeId: {}\n  addr: tcp://{}:{PEERS}\n  token: sixteen letters.\n  slotGroupCount: 4\n  initNodes: [{}]",
        id(n),
        addresses[n],
        all.join(", ")
    )
}

/// `cluster.nodeId` of a node.
pub(super) fn id(n: usize) -> u16 {
    1001 + u16::from(number(n)) - 1
}

/// Returns the number of the node's machine.
pub(super) fn number(n: usize) -> u8 {
    u8::try_from(n + 1).unwrap_or(u8::MAX)
}

fn url(ip: Ipv4Addr) -> String {
    let [_, _, http] = PORTS;
    format!("http://{ip}:{http}")
}

fn ip(network: &Network, n: usize) -> Ipv4Addr {
    network.machine(number(n)).ip
}
