//! Nodes that are short of CPU. Signals pause their processes, because the effect of a quota would depend on the speed
//! of the machine.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use wk_testkit::wait_until;

use crate::cluster::harness::{NODE_COUNT, POLL_INTERVAL, TestCluster, node_id, node_row, rows};

/// If three nodes take turns of this length, each answer to a heartbeat is too late for a leader's lease.
const TURN: Duration = Duration::from_millis(500);
/// A node that skips this many turns counts as silent.
const SILENT_TURNS: usize = 5;
/// Twice the lease of the serving node.
const SHARED_SHORTAGE_DURATION: Duration = Duration::from_secs(10);
/// Time for which a starved node must stay down. It answers twice meanwhile.
const STAYS_DOWN_FOR: Duration = Duration::from_secs(6);

/// Lets groups of processes run in turns, until it is dropped.
pub(super) struct Throttle {
    stop_tx: mpsc::SyncSender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Throttle {
    fn start(turns: Vec<Vec<u32>>) -> Self {
        let (stop_tx, stop_rx) = mpsc::sync_channel(1);
        let thread = std::thread::spawn(move || {
            let all = turns.concat();
            for pids in turns.iter().cycle() {
                signal(&all, Signal::SIGSTOP);
                signal(pids, Signal::SIGCONT);
                if stop_rx.recv_timeout(TURN) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
            signal(&all, Signal::SIGCONT);
        });
        Self { stop_tx, thread: Some(thread) }
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        // Both fail only if the thread has ended already.
        self.stop_tx.send(()).ok();
        drop(self.thread.take().map(JoinHandle::join));
    }
}

fn signal(pids: &[u32], signal: Signal) {
    // An instance without a process has the pid 0, which would mean our own process group.
    for pid in pids.iter().filter(|pid| **pid != 0) {
        // The process may have ended.
        kill(Pid::from_raw(pid.cast_signed()), signal).ok();
    }
}

fn starved_count(status: &Value) -> usize {
    let texts = rows(status, "troubles").filter_map(|problem| problem["text"].as_str());
    texts.filter(|text| text.contains("is short of CPU")).count()
}

impl TestCluster {
    /// Starves all cluster daemons for a while. The status must say so, and no process may restart.
    pub(super) async fn starve_all(&self) -> anyhow::Result<()> {
        let generations = self.generations().await?;
        let mut turns = Vec::new();
        for node in &self.nodes {
            turns.push(vec![node.instance("cluster@0").await?.pid]);
        }
        let throttle = Throttle::start(turns);
        tokio::time::sleep(SHARED_SHORTAGE_DURATION).await;
        drop(throttle);
        ensure!(self.generations().await? == generations, "processes have restarted");
        let status = self.status(0).await?;
        ensure!(starved_count(&status) == NODE_COUNT, "{status}");
        Ok(())
    }

    async fn generations(&self) -> anyhow::Result<Vec<u64>> {
        let mut generations = Vec::new();
        for node in &self.nodes {
            generations.extend(node.status().await?.instances.iter().map(|instance| instance.generation));
        }
        Ok(generations)
    }

    pub(super) fn starve(&mut self, node: usize) -> anyhow::Result<()> {
        let mut turns = vec![Vec::new(); SILENT_TURNS];
        turns.push(self.nodes[node].running_pids()?);
        self.throttle = Some(Throttle::start(turns));
        Ok(())
    }

    /// Freezes one daemon, while the cluster daemon stays fast. The supervisor is frozen too, because it would restart
    /// a stopped daemon, but not a starved one.
    pub(super) async fn freeze_daemon(&self, node: usize, name: &str) -> anyhow::Result<()> {
        let node = &self.nodes[node];
        let daemon = node.instance(name).await?.pid;
        signal(&[node.supervisor_pid().context("the supervisor runs")?, daemon], Signal::SIGSTOP);
        Ok(())
    }

    /// Checks that only the node with the frozen daemon is down, and that the events say why. Then ends the fault.
    pub(super) async fn check_and_thaw(&self, node: usize, via: usize) -> anyhow::Result<()> {
        let expected = format!("Node {} was lost: it kept the processes of other nodes waiting", node_id(node));
        let status = self.status(via).await?;
        ensure!(rows(&status, "nodes").all(|row| row["down"] == false || row["id"] == node_id(node)), "{status}");
        wait_until(&expected, async || {
            Ok(self.nodes[via].wkctl_ok(&["nodes", "events"]).await?.contains(&expected).then_some(()))
        })
        .await?;
        self.nodes[node].signal_all(Signal::SIGCONT)
    }

    /// Checks that a starved node stays down, and that its lost lease is reported. Then ends the shortage.
    pub(super) async fn check_and_end_starvation(&mut self, node: usize, via: usize) -> anyhow::Result<()> {
        let is_down = |status: &Value| node_row(status, node)["down"] == true;
        wait_until("a node that is down and short of CPU", async || {
            Ok(Some(self.status(via).await?).filter(|status| is_down(status) && starved_count(status) > 0))
        })
        .await?;
        let reported_at = Instant::now();
        while reported_at.elapsed() < STAYS_DOWN_FOR {
            let status = self.status(via).await?;
            ensure!(is_down(&status), "{status}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.throttle = None;
        let status = wait_until("a node that is up", async || {
            Ok(Some(self.status(via).await?).filter(|status| !is_down(status)))
        })
        .await?;
        let cause = &node_row(&status, node)["lease_expiries"]["last_cause"];
        ensure!(cause.as_str().is_some_and(|text| text.contains("marked as down")), "{status}");
        ensure!(self.nodes[node].instance("gateway@0").await?.lease_restarts > 0);
        let metrics = self.nodes[node].wkctl_ok(&["metrics"]).await?;
        let mut series = metrics.lines().filter(|line| line.starts_with("wk_cluster_lease_expiries_total"));
        ensure!(series.any(|line| line.contains("down") && !line.ends_with(" 0")), "{metrics}");
        Ok(())
    }
}
