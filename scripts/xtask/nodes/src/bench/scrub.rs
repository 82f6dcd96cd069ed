//! Benchmark of the scrub: latency of SENDACK on one node, alternately without and with a scrub at its default rate.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::Bench;
use super::messages::Workload;
use super::node::BenchNode;
use super::series::round;

/// Default of `storage.scrubRate`. `wkctl verify` runs the same scrub as the background, but at a known time.
const SCRUB_RATE: &str = "8MB";

impl Bench {
    pub(super) fn scrub(&self) -> anyhow::Result<()> {
        // The stop writes all messages to table files.
        let start = |dir: &Path| {
            self.start_populated(dir)?.stop()?;
            BenchNode::start(&self.bin_dir, dir, &self.config)
        };
        self.with_custom_node("scrub", |node| self.measure_scrub(node), start)
    }

    fn measure_scrub(&self, node: &BenchNode) -> anyhow::Result<()> {
        let cases = [("scrub-1", Workload::SINGLE), ("scrub-64", Workload { connections: 64, ..Workload::SEND })];
        cases.iter().try_for_each(|(name, workload)| self.run_series(name, |_| self.compare_p99(node, workload)))
    }

    fn compare_p99(&self, node: &BenchNode, workload: &Workload) -> anyhow::Result<Value> {
        let p99_ms = || self.run_load(node, workload, "scrub")?["p99_ms"].as_f64().context("the report has no p99_ms");
        let without = p99_ms()?;
        let mut scrub = node.wkctl().args(["verify", "--limit", SCRUB_RATE]).stdout(Stdio::null()).spawn()?;
        let with = p99_ms();
        let ended = scrub.try_wait()?;
        scrub.kill()?;
        scrub.wait()?;
        ensure!(ended.is_none(), "the scrub has ended before the measurement: reduce --seconds");
        let with = with?;
        Ok(json!({"p99_ms": without, "p99_scrub_ms": with, "ratio": round(with / without)}))
    }
}
