//! Benchmarks of starts: an empty node, one with a million messages, one with 1,024 slot groups.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use xtask::steps::spinner;

use super::Bench;
use super::messages::{STARTUP_MESSAGES, Workload};
use super::node::BenchNode;
use super::procfs::{memory_bytes, total_cpu_ns};
use super::series::{as_f64, round};

/// Slot groups of the benchmark `groups`.
const SLOT_GROUPS: u16 = 1024;
/// Duration of the measurement of an idle node.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// Pause before the measurement, because a node still has work to do just after it is ready.
const WARM_UP: Duration = Duration::from_secs(2);

impl Bench {
    /// New folder for the data of a node, in the target folder.
    pub(super) fn data_dir(&self, name: &str) -> PathBuf {
        self.bin_dir.join(format!("bench-{name}-{}", std::process::id()))
    }

    /// Runs `work` on a new node, which is stopped and deleted afterwards.
    pub(super) fn with_node<T>(
        &self,
        name: &str,
        config: &str,
        work: impl FnOnce(&BenchNode) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        self.with_custom_node(name, work, |dir| BenchNode::start(&self.bin_dir, dir, config))
    }

    pub(super) fn with_custom_node<T>(
        &self,
        name: &str,
        work: impl FnOnce(&BenchNode) -> anyhow::Result<T>,
        start: impl FnOnce(&Path) -> anyhow::Result<BenchNode>,
    ) -> anyhow::Result<T> {
        let dir = self.data_dir(name);
        let node = start(&dir)?;
        let outcome = work(&node);
        let stopped = node.stop();
        remove_dir(&dir)?;
        let outcome = outcome?;
        stopped?;
        Ok(outcome)
    }

    /// Time from a cold start to ready: of an empty node, and of one with many messages after a clean stop.
    pub(super) fn startup(&self, baseline: Option<&Path>) -> anyhow::Result<()> {
        self.run_in_turns("start-empty", baseline, |bin_dir| {
            let start = |dir: &Path| BenchNode::start(bin_dir, dir, &self.config);
            self.with_custom_node("start", |node| Ok(startup_report(node)), start)
        })?;
        let dir = self.data_dir("start-full");
        let outcome = self.start_populated(&dir).and_then(BenchNode::stop).and_then(|()| {
            self.run_in_turns("start-full", baseline, |bin_dir| {
                let node = BenchNode::start(bin_dir, &dir, &self.config)?;
                let line = startup_report(&node);
                node.stop().map(|()| line)
            })
        });
        remove_dir(&dir)?;
        outcome.map(drop)
    }

    /// Starts a new node, and stores [`STARTUP_MESSAGES`] in it.
    pub(super) fn start_populated(&self, dir: &Path) -> anyhow::Result<BenchNode> {
        let node = BenchNode::start(&self.bin_dir, dir, &self.config)?;
        let progress = spinner(&format!("store {STARTUP_MESSAGES} messages"));
        let report = self.run_load(&node, &Workload::POPULATE, "full")?;
        progress.finish_and_clear();
        let stored = report.get("messages").and_then(Value::as_u64).unwrap_or(0);
        ensure!(stored >= STARTUP_MESSAGES, "only {stored} messages were stored");
        Ok(node)
    }

    /// Measures starts with 1,024 slot groups. The first start creates the groups, and is marked as `fresh` in the
    /// results.
    pub(super) fn groups(&self) -> anyhow::Result<()> {
        let dir = self.data_dir("groups");
        let config = format!(
            "cluster: {{addr: \"127.0.0.1:0\", slotGroupCount: {SLOT_GROUPS}, slotCount: {SLOT_GROUPS}}}\n{}",
            self.config
        );
        let outcome = self.run_series("groups", |n| {
            let node = BenchNode::start(&self.bin_dir, &dir, &config)?;
            let line = measure_idle(&node, n == 0)?;
            node.stop()?;
            Ok(line)
        });
        remove_dir(&dir)?;
        outcome
    }
}

fn startup_report(node: &BenchNode) -> Value {
    json!({"start_ms": round(node.startup_time.as_secs_f64() * 1e3)})
}

/// Time of the start, idle CPU in percent of one core, and memory of `wk-cluster`.
fn measure_idle(node: &BenchNode, fresh: bool) -> anyhow::Result<Value> {
    let pids = node.pids();
    let cluster = *pids.get("cluster@0").context("no cluster daemon")?;
    let progress = spinner("watch an idle node");
    sleep(WARM_UP);
    let before = total_cpu_ns(&pids);
    let start = Instant::now();
    sleep(IDLE_TIME);
    let spent = Duration::from_nanos(total_cpu_ns(&pids).saturating_sub(before));
    let percent = round(spent.as_secs_f64() / start.elapsed().as_secs_f64() * 100.0);
    progress.finish_and_clear();
    let memory_mb = round(as_f64(memory_bytes(cluster, |status| status.vmrss)) / 1e6);
    Ok(json!({"start_ms": round(node.startup_time.as_secs_f64() * 1e3), "idle_cpu_percent": percent,
            "cluster_mb": memory_mb,
            "fresh": fresh}))
}

#[expect(clippy::disallowed_methods, reason = "a tool without a runtime that watches a program for a stated time")]
pub(super) fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}

fn remove_dir(dir: &Path) -> anyhow::Result<()> {
    fs::remove_dir_all(dir).with_context(|| format!("remove {}", dir.display()))
}
