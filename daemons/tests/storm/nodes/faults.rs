//! Faults in a cluster of three nodes, and their repair. The *home* is the node that serves. The other two nodes are *copies*.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use nix::sys::signal::Signal;
use wk_testkit::node::Node;

use crate::field::Field;
use crate::nodes::lab::{Lab, NODES, id, number};

/// Shortest time for which a node hangs, even if another one serves sooner.
const HANGS: Duration = Duration::from_secs(8);
/// Time for which both copies are down.
const WITHOUT_COPIES: Duration = Duration::from_secs(6);
/// Time between the snapshot of a disk and the rollback to this snapshot. Messages are sent meanwhile.
const DISK_AGE: Duration = Duration::from_secs(5);

/// A fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// Kills all processes of the node that serves with SIGKILL.
    Kill,
    /// Kills the node that serves, and starts it again at once.
    Restart,
    /// Stops all processes of the node that serves with SIGSTOP.
    Hang,
    /// Kills the cluster daemon of the node that serves with SIGKILL.
    KillCluster,
    /// Stops the cluster daemon of the node that serves with SIGSTOP.
    HangCluster,
    /// Kills the cluster daemon of another node with SIGKILL.
    KillCopyCluster,
    /// Disconnects the node that serves from the network for this many seconds.
    Cut(u64),
    /// Disconnects another node from the network for this many seconds.
    CutCopy(u64),
    /// Drops packets from the node that serves to the others for this many seconds. The other direction works.
    Mute(u64),
    /// An operator moves the work to another node.
    Drain,
    /// Adds a worker to each pool of the node that serves, and removes it again. This is no failure, but all nodes have to agree on each step.
    Scale,
    /// Cuts the power of the node that serves. Data that was not synced is lost.
    PowerCut,
    /// Cuts the power of all nodes at once, and starts them again.
    PowerCutOfAll,
    /// Kills the node that serves, and restarts it with a disk that is some seconds old, like a snapshot of its machine.
    OldDisk,
    /// Stops another node, and restarts it with another address.
    Move,
    /// Kills all processes of this node with SIGKILL, whether it serves or not.
    KillNode(usize),
    /// Kills all processes of another node with SIGKILL.
    KillCopy,
    /// Kills all processes of both other nodes with SIGKILL.
    KillCopies,
}

impl Fault {
    pub(super) fn name(self) -> String {
        match self {
            Self::Kill => "kill the home".into(),
            Self::Restart => "kill and start the home".into(),
            Self::Hang => "hang the home".into(),
            Self::KillCluster => "kill the home's cluster daemon".into(),
            Self::HangCluster => "hang the home's cluster daemon".into(),
            Self::KillCopyCluster => "kill a copy's cluster daemon".into(),
            Self::Cut(seconds) => format!("cut the home off for {seconds} s"),
            Self::CutCopy(seconds) => format!("cut a copy off for {seconds} s"),
            Self::Mute(seconds) => format!("home unheard for {seconds} s"),
            Self::Drain => "drain the home".into(),
            Self::Scale => "scale the home's pools".into(),
            Self::PowerCut => "power cut of the home".into(),
            Self::PowerCutOfAll => "power cut of all nodes".into(),
            Self::OldDisk => "old disk in the home".into(),
            Self::Move => "another address for a copy".into(),
            Self::KillNode(node) => format!("kill node {}", id(node)),
            Self::KillCopy => "kill a copy".into(),
            Self::KillCopies => "kill both copies".into(),
        }
    }

    /// Whether a node other than `home` has to serve afterwards.
    pub(super) fn moves(self, home: usize) -> bool {
        match self {
            Self::KillNode(node) => node == home,
            Self::Kill | Self::Hang | Self::Drain | Self::PowerCut | Self::OldDisk => true,
            // A node counts as down after 2 s without an answer.
            Self::Cut(seconds) | Self::Mute(seconds) => seconds > 4,
            // The killed process may be back in time.
            Self::Restart
            | Self::PowerCutOfAll
            | Self::KillCluster
            | Self::HangCluster
            | Self::KillCopyCluster
            | Self::KillCopy
            | Self::KillCopies
            | Self::CutCopy(_)
            | Self::Move
            | Self::Scale => false,
        }
    }

    /// Whether two nodes keep running.
    pub(super) fn leaves_a_majority(self) -> bool {
        !matches!(self, Self::KillCopies | Self::PowerCutOfAll)
    }

    /// Whether the nodes need simulated disks.
    pub(super) fn needs_disks(self) -> bool {
        matches!(self, Self::PowerCut | Self::PowerCutOfAll | Self::OldDisk)
    }

    /// Whether clients of this node may be disconnected.
    pub(super) fn disconnects(self, node: usize, home: usize) -> bool {
        match self {
            Self::KillNode(killed) => node == killed,
            Self::KillCopy | Self::KillCopyCluster | Self::CutCopy(_) | Self::Move => node == (home + 1) % NODES,
            // The node hands its work over, and keeps its clients.
            Self::Drain | Self::Scale => false,
            _ => node == home || !self.leaves_a_majority(),
        }
    }
}

impl Lab {
    /// Applies the fault to the node `home`. After a fault that blocks all messages, enough nodes are started again before this returns.
    pub(super) async fn strike(&mut self, fault: Fault, home: usize, field: &Field) -> anyhow::Result<()> {
        let copies = [(home + 1) % NODES, (home + 2) % NODES];
        match fault {
            Fault::Kill => self.nodes[home].kill_all().await,
            Fault::Restart => {
                self.nodes[home].kill_all().await?;
                self.nodes[home].spawn_again()
            }
            Fault::Hang => self.nodes[home].signal_all(Signal::SIGSTOP),
            Fault::KillCluster => self.nodes[home].signal("cluster@0", Signal::SIGKILL).await,
            Fault::HangCluster => self.nodes[home].signal("cluster@0", Signal::SIGSTOP).await,
            Fault::KillCopyCluster => self.nodes[copies[0]].signal("cluster@0", Signal::SIGKILL).await,
            Fault::Cut(_) => self.network.plug(number(home), false),
            Fault::CutCopy(_) => self.network.plug(number(copies[0]), false),
            Fault::Mute(_) => copies.into_iter().try_for_each(|copy| self.network.hears(number(copy), number(home), false)),
            Fault::Drain => self.operate(home, "drain", home).await,
            Fault::Scale => self.scale(home, 2).await,
            Fault::PowerCut => self.cut_power(&[home]).await,
            Fault::PowerCutOfAll => {
                let all: Vec<usize> = (0..NODES).collect();
                self.cut_power(&all).await?;
                self.nodes.iter_mut().try_for_each(Node::spawn_again)
            }
            Fault::OldDisk => {
                self.save_disk(home)?;
                tokio::time::sleep(DISK_AGE).await;
                self.turn_back(home).await
            }
            Fault::Move => {
                self.nodes[copies[0]].kill_all().await?;
                self.move_node(copies[0])?;
                self.nodes[copies[0]].spawn_again()
            }
            Fault::KillNode(node) => self.nodes[node].kill_all().await,
            Fault::KillCopy => self.nodes[copies[0]].kill_all().await,
            Fault::KillCopies => {
                for copy in copies {
                    self.nodes[copy].kill_all().await?;
                }
                let died_us = field.now_us();
                tokio::time::sleep(WITHOUT_COPIES).await;
                let fresh = field.fresh(died_us);
                ensure!(fresh == 0, "{fresh} clients got acknowledgements while only one of three nodes was running");
                self.nodes[copies[0]].spawn_again()
            }
        }
    }

    /// Repairs the network when the duration of the fault is over.
    pub(super) async fn heal(&self, fault: Fault, home: usize, struck: Instant) -> anyhow::Result<()> {
        if let Fault::Cut(seconds) | Fault::CutCopy(seconds) | Fault::Mute(seconds) = fault {
            tokio::time::sleep(Duration::from_secs(seconds).saturating_sub(struck.elapsed())).await;
            (0..NODES).try_for_each(|node| self.network.plug(number(node), true))?;
            (0..NODES).filter(|copy| *copy != home).try_for_each(|copy| self.network.hears(number(copy), number(home), true))?;
        }
        Ok(())
    }

    /// Undoes the faults that do not end by themselves.
    pub(super) async fn undo(&mut self, fault: Fault, home: usize, struck: Instant) -> anyhow::Result<()> {
        let copies = [(home + 1) % NODES, (home + 2) % NODES];
        match fault {
            Fault::Kill | Fault::PowerCut | Fault::OldDisk => self.nodes[home].spawn_again(),
            Fault::Hang => {
                tokio::time::sleep(HANGS.saturating_sub(struck.elapsed())).await;
                self.nodes[home].signal_all(Signal::SIGCONT)
            }
            // The node is already back, or its supervisor restarts the process.
            Fault::Restart
            | Fault::PowerCutOfAll
            | Fault::KillCluster
            | Fault::HangCluster
            | Fault::KillCopyCluster
            | Fault::Cut(_)
            | Fault::CutCopy(_)
            | Fault::Mute(_)
            | Fault::Move => Ok(()),
            Fault::Drain => self.operate(self.served_by_another(home).await?, "resume", home).await,
            Fault::Scale => self.scale(home, 1).await,
            Fault::KillNode(node) => self.nodes[node].spawn_again(),
            Fault::KillCopy => self.nodes[copies[0]].spawn_again(),
            Fault::KillCopies => self.nodes[copies[1]].spawn_again(),
        }
    }

    /// Sets the number of workers in each pool of a node.
    async fn scale(&self, node: usize, workers: u16) -> anyhow::Result<()> {
        for pool in ["worker.user", "worker.channel", "worker.push"] {
            self.nodes[node].must_wkctl(&["scale", &format!("{pool}={workers}")]).await.with_context(|| format!("scale {pool}"))?;
        }
        Ok(())
    }

    /// Runs `wkctl nodes VERB ID` on the node `at`.
    async fn operate(&self, at: usize, verb: &str, node: usize) -> anyhow::Result<()> {
        let done = self.nodes[at].must_wkctl(&["nodes", verb, &id(node).to_string()]).await;
        done.map(drop).with_context(|| format!("{verb} node {}", id(node)))
    }
}
