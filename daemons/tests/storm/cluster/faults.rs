//! Faults in a cluster, and the recovery from them. One node serves, and the others are followers. Faults of followers
//! hit the first three nodes, which have the clients.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use nix::sys::signal::Signal;
use wk_testkit::damage::{FileFault, damage_table};
use wk_testkit::load::recorder::Recorder;
use wk_testkit::node::Node;
use wk_testkit::shards::{ShardCounts, wait_shard_counts};
use wk_testkit::wait_until;

use crate::cluster::delays::{LONG_ROUND_TRIP, SLOW_SYNC, SUPPORTED_ROUND_TRIP};
use crate::cluster::harness::{NODE_COUNT, TestCluster, machine_number, node_id};

/// Shortest time for which a node hangs, even if another one serves sooner.
const HANG_DURATION: Duration = Duration::from_secs(8);
/// Shortest time for which the followers do not reach each other.
const LINK_CUT_DURATION: Duration = Duration::from_secs(6);
/// Time for which both followers are down.
const NO_QUORUM_DURATION: Duration = Duration::from_secs(6);
/// Time between the snapshot of a disk and the rollback to this snapshot. Messages are sent meanwhile.
const DISK_SNAPSHOT_AGE: Duration = Duration::from_secs(5);

/// A fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// Kills all processes of the node that serves with SIGKILL.
    KillServingNode,
    /// Kills the node that serves, and starts it again at once.
    RestartServingNode,
    /// Stops all processes of the node that serves with SIGSTOP.
    HangServingNode,
    /// Stops all processes of another node with SIGSTOP. When it wakes up, its shards have other owners, so its workers
    /// must store nothing.
    HangFollower,
    /// Drops all packets between the two followers. Both still reach the node that serves.
    CutFollowerLink,
    /// Drops all packets between the node that serves and the last two of five nodes.
    CutServingLinks,
    /// The node that serves accepts no new connections of other nodes, and its channel worker is killed.
    BlockServingTunnels,
    /// Another node accepts no new connections of other nodes, and its channel worker is killed.
    BlockFollowerTunnels,
    /// Freezes the gateway of another node and its supervisor, and kills the push worker of the third node. Its
    /// successor waits for the sessions of that gateway.
    FreezeFollowerGateway,
    /// Freezes the push worker of another node and its supervisor.
    FreezeFollowerWorker,
    /// Stops this daemon of the node that serves.
    StopServingDaemon(&'static str),
    /// Kills the cluster daemon of the node that serves with SIGKILL.
    KillClusterDaemon,
    /// Stops the cluster daemon of the node that serves with SIGSTOP.
    HangClusterDaemon,
    /// Kills the cluster daemon of another node with SIGKILL.
    KillFollowerClusterDaemon,
    /// Disconnects the node that serves from the network for this many seconds.
    Partition(u64),
    /// Disconnects another node from the network for this many seconds.
    PartitionFollower(u64),
    /// Drops packets from the node that serves to the others for this many seconds. The other direction works.
    OneWayPartition(u64),
    /// An operator moves the work to another node.
    Drain,
    /// Adds a worker to each pool of the node that serves, and removes it again. This is no failure, but all nodes have
    /// to agree on each step.
    Scale,
    /// Cuts the power of the node that serves. Data that was not synced is lost.
    PowerCut,
    /// Cuts the power of all nodes at once, and starts them again.
    PowerCutAll,
    /// Kills the node that serves, and restarts it with a disk that is some seconds old, like a snapshot of its
    /// machine.
    DiskRollback,
    /// Stops another node, and restarts it with another address.
    ChangeAddress,
    /// Kills all processes of this node with SIGKILL, whether it serves or not.
    KillNode(usize),
    /// Kills all processes of another node with SIGKILL.
    KillFollower,
    /// Kills all processes of both other nodes with SIGKILL.
    KillBothFollowers,
    /// Flips a bit in the messages of the node that serves.
    DamageServingNode,
    /// Flips a bit in the messages of another node.
    DamageFollower,
    /// Kills another node, and starts it again with a raft log that cannot be opened.
    DamageFollowerLog,
    SlowServingDisk,
    SlowFollowerDisk,
    /// Delays all links of the node that serves, so that it cannot lead.
    SlowServingLinks,
    /// Delays all links as much as the cluster must tolerate, and drains the node that serves.
    DrainOnSlowNetwork,
    /// Delays all links so much that no node can lead.
    TooSlowNetwork,
    /// Gives another node so little CPU that it falls silent again and again.
    StarveFollower,
    /// Gives all nodes so little CPU that none can lead.
    StarveAll,
}

impl Fault {
    pub(super) fn name(self) -> String {
        match self {
            Self::KillServingNode => "kill the serving node".into(),
            Self::RestartServingNode => "kill and start the serving node".into(),
            Self::HangServingNode => "hang the serving node".into(),
            Self::HangFollower => "hang a follower".into(),
            Self::CutFollowerLink => "cut the link between followers".into(),
            Self::CutServingLinks => "cut two links of the serving node".into(),
            Self::BlockServingTunnels => "no new tunnels to the serving node".into(),
            Self::BlockFollowerTunnels => "no new tunnels to a follower".into(),
            Self::FreezeFollowerGateway => "unresponsive gateway in a follower".into(),
            Self::FreezeFollowerWorker => "unresponsive worker in a follower".into(),
            Self::StopServingDaemon(daemon) => format!("stop the serving node's {daemon}"),
            Self::KillClusterDaemon => "kill the serving cluster daemon".into(),
            Self::HangClusterDaemon => "hang the serving cluster daemon".into(),
            Self::KillFollowerClusterDaemon => "kill a follower's cluster daemon".into(),
            Self::Partition(seconds) => format!("cut the serving node off for {seconds} s"),
            Self::PartitionFollower(seconds) => format!("cut a follower off for {seconds} s"),
            Self::OneWayPartition(seconds) => format!("serving node unheard for {seconds} s"),
            Self::Drain => "drain the serving node".into(),
            Self::Scale => "scale the serving node's pools".into(),
            Self::PowerCut => "power cut of the serving node".into(),
            Self::PowerCutAll => "power cut of all nodes".into(),
            Self::DiskRollback => "old disk in the serving node".into(),
            Self::ChangeAddress => "another address for a follower".into(),
            Self::KillNode(node) => format!("kill node {}", node_id(node)),
            Self::KillFollower => "kill a follower".into(),
            Self::KillBothFollowers => "kill both followers".into(),
            Self::DamageServingNode => "damage the serving node's messages".into(),
            Self::DamageFollower => "damage a follower's messages".into(),
            Self::DamageFollowerLog => "damage a follower's raft log".into(),
            Self::SlowServingDisk => "slow disk in the serving node".into(),
            Self::SlowFollowerDisk => "slow disk in a follower".into(),
            Self::SlowServingLinks => "slow links to the serving node".into(),
            Self::DrainOnSlowNetwork => "drain on a slow network".into(),
            Self::TooSlowNetwork => "network too slow for all".into(),
            Self::StarveFollower => "scarce CPU in a follower".into(),
            Self::StarveAll => "scarce CPU in all nodes".into(),
        }
    }

    /// Whether a node other than `serving` has to serve afterwards.
    pub(super) fn causes_failover(self, serving: usize) -> bool {
        match self {
            Self::KillNode(node) => node == serving,
            Self::KillServingNode
            | Self::HangServingNode
            | Self::Drain
            | Self::PowerCut
            | Self::DiskRollback
            | Self::CutServingLinks
            | Self::BlockServingTunnels
            | Self::StopServingDaemon(_)
            | Self::SlowServingDisk
            | Self::SlowServingLinks
            | Self::DrainOnSlowNetwork
            | Self::DamageServingNode => true,
            // A node counts as down after 2 s without an answer.
            Self::Partition(seconds) | Self::OneWayPartition(seconds) => seconds > 4,
            // The killed process may be back in time.
            Self::RestartServingNode
            | Self::PowerCutAll
            | Self::KillClusterDaemon
            | Self::HangClusterDaemon
            | Self::KillFollowerClusterDaemon
            | Self::KillFollower
            | Self::KillBothFollowers
            | Self::HangFollower
            | Self::CutFollowerLink
            | Self::BlockFollowerTunnels
            | Self::FreezeFollowerGateway
            | Self::FreezeFollowerWorker
            | Self::PartitionFollower(_)
            | Self::ChangeAddress
            | Self::DamageFollower
            | Self::DamageFollowerLog
            | Self::SlowFollowerDisk
            | Self::TooSlowNetwork
            | Self::StarveFollower
            | Self::StarveAll
            | Self::Scale => false,
        }
    }

    /// Whether all nodes stay reachable, and all shards must work while the fault lasts.
    pub(super) fn is_partial(self) -> bool {
        matches!(
            self,
            Self::CutServingLinks
                | Self::BlockServingTunnels
                | Self::BlockFollowerTunnels
                | Self::FreezeFollowerGateway
                | Self::FreezeFollowerWorker
                | Self::StopServingDaemon(_)
                | Self::SlowServingDisk
                | Self::SlowFollowerDisk
                | Self::SlowServingLinks
                | Self::DrainOnSlowNetwork
                | Self::StarveFollower
        )
    }

    /// Whether two nodes keep working together.
    pub(super) fn keeps_quorum(self) -> bool {
        !matches!(self, Self::KillBothFollowers | Self::PowerCutAll | Self::TooSlowNetwork | Self::StarveAll)
    }

    /// Whether the nodes need simulated disks.
    pub(super) fn needs_disks(self) -> bool {
        matches!(self, Self::PowerCut | Self::PowerCutAll | Self::DiskRollback)
    }

    /// Whether clients of this node may be disconnected.
    pub(super) fn disconnects(self, node: usize, serving: usize) -> bool {
        match self {
            Self::KillNode(killed) => node == killed,
            Self::KillFollower
            | Self::HangFollower
            | Self::KillFollowerClusterDaemon
            | Self::PartitionFollower(_)
            | Self::DamageFollower
            | Self::DamageFollowerLog
            | Self::BlockFollowerTunnels
            | Self::FreezeFollowerGateway
            | Self::FreezeFollowerWorker
            | Self::StarveFollower
            | Self::ChangeAddress => node == (serving + 1) % NODE_COUNT,
            // The node hands its work over, and keeps its clients.
            Self::Drain | Self::DrainOnSlowNetwork | Self::Scale | Self::SlowServingDisk | Self::SlowFollowerDisk => {
                false
            }
            // A shared shortage changes no role.
            Self::StarveAll => false,
            // The cluster chooses the node that loses its clients: see `wait_follower_down`.
            Self::CutFollowerLink => false,
            _ => node == serving || !self.keeps_quorum(),
        }
    }
}

impl TestCluster {
    /// Applies the fault to the node `serving`. After a fault that blocks all messages, enough nodes are started again
    /// before this returns.
    pub(super) async fn inject(&mut self, fault: Fault, serving: usize, recorder: &Recorder) -> anyhow::Result<()> {
        let followers = [(serving + 1) % NODE_COUNT, (serving + 2) % NODE_COUNT];
        match fault {
            Fault::KillServingNode => self.nodes[serving].kill_all().await,
            Fault::RestartServingNode => {
                self.nodes[serving].kill_all().await?;
                self.nodes[serving].respawn()
            }
            Fault::HangServingNode => self.nodes[serving].signal_all(Signal::SIGSTOP),
            Fault::HangFollower => self.nodes[followers[0]].signal_all(Signal::SIGSTOP),
            Fault::CutFollowerLink => self.set_link_between(followers, false),
            Fault::CutServingLinks => self.set_links_to_last_two(serving, false),
            Fault::BlockServingTunnels => self.block_tunnels(serving).await,
            Fault::BlockFollowerTunnels => self.block_tunnels(followers[0]).await,
            Fault::FreezeFollowerGateway => {
                self.freeze_daemon(followers[0], "gateway@0").await?;
                self.nodes[followers[1]].signal("worker.push@0", Signal::SIGKILL).await
            }
            Fault::FreezeFollowerWorker => self.freeze_daemon(followers[0], "worker.push@0").await,
            Fault::StopServingDaemon(daemon) => {
                self.nodes[serving].wkctl_ok(&["stop", daemon, "--force-alone", "--fast"]).await.map(drop)
            }
            Fault::KillClusterDaemon => self.nodes[serving].signal("cluster@0", Signal::SIGKILL).await,
            Fault::HangClusterDaemon => self.nodes[serving].signal("cluster@0", Signal::SIGSTOP).await,
            Fault::KillFollowerClusterDaemon => self.nodes[followers[0]].signal("cluster@0", Signal::SIGKILL).await,
            Fault::Partition(_) => self.network.set_link_up(machine_number(serving), false),
            Fault::PartitionFollower(_) => self.network.set_link_up(machine_number(followers[0]), false),
            Fault::OneWayPartition(_) => self.set_reaches_others(serving, false),
            Fault::Drain => self.run_nodes_command(serving, "drain", serving).await,
            Fault::SlowServingDisk => self.set_sync_time(serving, SLOW_SYNC),
            Fault::SlowFollowerDisk => self.set_sync_time(followers[0], SLOW_SYNC),
            Fault::SlowServingLinks => self.slow_down_links(Some(serving), LONG_ROUND_TRIP).await,
            Fault::TooSlowNetwork => self.slow_down_links(None, LONG_ROUND_TRIP).await,
            Fault::StarveFollower => self.starve(followers[0]),
            Fault::StarveAll => self.starve_all().await,
            Fault::DrainOnSlowNetwork => {
                self.slow_down_links(None, SUPPORTED_ROUND_TRIP).await?;
                self.run_nodes_command(serving, "drain", serving).await
            }
            Fault::Scale => self.scale(serving, 2).await,
            Fault::PowerCut => self.cut_power(&[serving]).await,
            Fault::PowerCutAll => {
                let all: Vec<usize> = (0..NODE_COUNT).collect();
                self.cut_power(&all).await?;
                self.nodes.iter_mut().try_for_each(Node::respawn)
            }
            Fault::DiskRollback => {
                self.snapshot_disk(serving)?;
                tokio::time::sleep(DISK_SNAPSHOT_AGE).await;
                self.roll_back_disk(serving).await
            }
            Fault::ChangeAddress => {
                self.nodes[followers[0]].kill_all().await?;
                self.change_peer_port(followers[0])?;
                self.nodes[followers[0]].respawn()
            }
            Fault::KillNode(node) => self.nodes[node].kill_all().await,
            Fault::KillFollower => self.nodes[followers[0]].kill_all().await,
            Fault::DamageServingNode => self.damage_messages(serving).await,
            Fault::DamageFollower => self.damage_messages(followers[0]).await,
            Fault::DamageFollowerLog => {
                self.nodes[followers[0]].kill_all().await?;
                FileFault::Halve.apply(&self.nodes[followers[0]].dir().join("data/raft/CURRENT"))?;
                self.nodes[followers[0]].respawn()
            }
            Fault::KillBothFollowers => {
                for follower in followers {
                    self.nodes[follower].kill_all().await?;
                }
                let killed_us = recorder.now_us();
                tokio::time::sleep(NO_QUORUM_DURATION).await;
                let acked_sources = recorder.count_acked_since(killed_us);
                ensure!(
                    acked_sources == 0,
                    "{acked_sources} clients got acknowledgements while only one of three nodes was running"
                );
                self.nodes[followers[0]].respawn()
            }
        }
    }

    /// Flips a bit in a table file of a running node, and waits until the node restarts to replace its data.
    async fn damage_messages(&self, node: usize) -> anyhow::Result<()> {
        let node = &self.nodes[node];
        let mut damaged = None::<PathBuf>;
        let generation = node.instance("cluster@0").await?.generation;
        wait_until("a repair", async || {
            if node.instance("cluster@0").await?.generation > generation {
                return Ok(Some(()));
            }
            // There may be no file yet, or a compaction has read it just before.
            if !damaged.as_ref().is_some_and(|file| file.exists()) {
                damaged = damage_table(&node.dir().join("data/cluster/data"), "msg").ok();
            }
            Ok(None)
        })
        .await
    }

    /// Drops or passes the packets from one node to all others.
    pub(super) fn set_reaches_others(&self, from: usize, is_reachable: bool) -> anyhow::Result<()> {
        (0..self.nodes.len())
            .filter(|to| *to != from)
            .try_for_each(|to| self.network.set_reachable(machine_number(to), machine_number(from), is_reachable))
    }

    /// Cuts or repairs the link between two nodes, in both directions.
    fn set_link_between(&self, nodes: [usize; 2], is_up: bool) -> anyhow::Result<()> {
        let [first, second] = nodes.map(machine_number);
        self.network.set_reachable(first, second, is_up)?;
        self.network.set_reachable(second, first, is_up)
    }

    fn set_links_to_last_two(&self, node: usize, is_up: bool) -> anyhow::Result<()> {
        let others = (0..self.nodes.len()).rev().filter(|other| *other != node);
        others.take(2).try_for_each(|other| self.set_link_between([node, other], is_up))
    }

    /// If the fault lasts until a follower is marked as down, waits until that follower has lost its shards, and
    /// returns it.
    pub(super) async fn wait_follower_down(&self, fault: Fault, serving: usize) -> anyhow::Result<Option<usize>> {
        let followers = [(serving + 1) % NODE_COUNT, (serving + 2) % NODE_COUNT];
        let candidates = match fault {
            Fault::HangFollower
            | Fault::KillFollower
            | Fault::BlockFollowerTunnels
            | Fault::FreezeFollowerGateway
            | Fault::FreezeFollowerWorker
            | Fault::StarveFollower => &followers[..1],
            Fault::CutFollowerLink => &followers[..],
            _ => return Ok(None),
        };
        let find_down =
            |counts: &ShardCounts| candidates.iter().copied().find(|node| counts.get(&node_id(*node)) == Some(&0));
        let description = "a follower without shards";
        let counts = wait_shard_counts(&self.nodes[serving], description, |counts| find_down(counts).is_some()).await?;
        Ok(find_down(&counts))
    }

    /// Repairs the network when the duration of the fault is over.
    pub(super) async fn heal_network(&self, fault: Fault, serving: usize, injected_at: Instant) -> anyhow::Result<()> {
        if let Fault::Partition(seconds) | Fault::PartitionFollower(seconds) | Fault::OneWayPartition(seconds) = fault {
            tokio::time::sleep(Duration::from_secs(seconds).saturating_sub(injected_at.elapsed())).await;
            (0..self.nodes.len()).try_for_each(|node| self.network.set_link_up(machine_number(node), true))?;
            self.set_reaches_others(serving, true)?;
        }
        Ok(())
    }

    /// Undoes the faults that do not end by themselves.
    pub(super) async fn undo(&mut self, fault: Fault, serving: usize, injected_at: Instant) -> anyhow::Result<()> {
        let followers = [(serving + 1) % NODE_COUNT, (serving + 2) % NODE_COUNT];
        match fault {
            Fault::KillServingNode | Fault::PowerCut | Fault::DiskRollback => self.nodes[serving].respawn(),
            Fault::HangServingNode => {
                tokio::time::sleep(HANG_DURATION.saturating_sub(injected_at.elapsed())).await;
                self.nodes[serving].signal_all(Signal::SIGCONT)
            }
            Fault::HangFollower => {
                tokio::time::sleep(HANG_DURATION.saturating_sub(injected_at.elapsed())).await;
                self.nodes[followers[0]].signal_all(Signal::SIGCONT)
            }
            Fault::CutFollowerLink => {
                tokio::time::sleep(LINK_CUT_DURATION.saturating_sub(injected_at.elapsed())).await;
                self.set_link_between(followers, true)
            }
            Fault::CutServingLinks => self.set_links_to_last_two(serving, true),
            Fault::BlockServingTunnels => self.check_and_unblock_tunnels(serving).await,
            Fault::BlockFollowerTunnels => self.check_and_unblock_tunnels(followers[0]).await,
            Fault::FreezeFollowerGateway | Fault::FreezeFollowerWorker => {
                self.check_and_thaw(followers[0], serving).await
            }
            Fault::StopServingDaemon(daemon) => self.nodes[serving].wkctl_ok(&["start", daemon]).await.map(drop),
            Fault::StarveFollower => self.check_and_end_starvation(followers[0], serving).await,
            // The node is already back, or its supervisor restarts the process.
            Fault::RestartServingNode
            | Fault::PowerCutAll
            | Fault::KillClusterDaemon
            | Fault::HangClusterDaemon
            | Fault::KillFollowerClusterDaemon
            | Fault::Partition(_)
            | Fault::PartitionFollower(_)
            | Fault::OneWayPartition(_)
            | Fault::StarveAll
            | Fault::ChangeAddress => Ok(()),
            // The node repairs itself.
            Fault::DamageServingNode | Fault::DamageFollower | Fault::DamageFollowerLog => Ok(()),
            Fault::Drain | Fault::DrainOnSlowNetwork => {
                self.end_delays()?;
                self.run_nodes_command(self.wait_failover(serving).await?, "resume", serving).await
            }
            Fault::SlowServingDisk | Fault::SlowFollowerDisk | Fault::SlowServingLinks | Fault::TooSlowNetwork => {
                self.end_delays()
            }
            Fault::Scale => self.scale(serving, 1).await,
            Fault::KillNode(node) => self.nodes[node].respawn(),
            Fault::KillFollower => self.nodes[followers[0]].respawn(),
            Fault::KillBothFollowers => self.nodes[followers[1]].respawn(),
        }
    }

    /// Sets the number of workers in each pool of a node.
    async fn scale(&self, node: usize, workers: u16) -> anyhow::Result<()> {
        for pool in ["worker.user", "worker.channel", "worker.push"] {
            self.nodes[node]
                .wkctl_ok(&["scale", &format!("{pool}={workers}")])
                .await
                .with_context(|| format!("scale {pool}"))?;
        }
        Ok(())
    }

    /// Runs `wkctl nodes VERB ID` on the node `via`.
    async fn run_nodes_command(&self, via: usize, verb: &str, node: usize) -> anyhow::Result<()> {
        let result = self.nodes[via].wkctl_ok(&["nodes", verb, &node_id(node).to_string()]).await;
        result.map(drop).with_context(|| format!("{verb} node {}", node_id(node)))
    }
}
