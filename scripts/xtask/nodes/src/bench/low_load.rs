//! Benchmark of a quiet node: cost of a single message, of one message a second, of being idle, and of a page of
//! history.
//!
//! With `--against`, two builds are measured alternately, each time on a new node. Only the ratio of their times is
//! meaningful.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use xtask::steps::spinner;

use super::Bench;
use super::messages::Workload;
use super::node::BenchNode;
use super::original::OriginalServer;
use super::procfs::{Pids, proportional_memory, total_cpu_ns};
use super::series::{Series, as_f64, round};
use super::startup::sleep;

/// Cases of the benchmark, and the fields whose ratio between two builds is shown.
const CASES: [(&str, &[&str]); 4] = [
    ("lone", &["server_cpu_us", "switches", "writes", "p50_ms", "p99_ms"]),
    ("lone-a-second", &["cpu_us_per_s", "switches", "writes", "p50_ms"]),
    ("lone-idle", &["cpu_us_per_s"]),
    ("lone-page", &["cpu_us", "ms"]),
];
/// Messages in a page of history.
const PAGE_MESSAGES: usize = 100;
/// Number of pages that one measurement reads.
const PAGE_REQUESTS: u32 = 300;
/// Pause before the measurement, because a node still has work to do just after it is ready.
const WARM_UP: Duration = Duration::from_secs(2);

impl Bench {
    /// Measures the programs of this build, in turns with those of another build and with the original, if given.
    pub(super) fn low_load(&self, original: Option<&Path>, baseline: Option<&Path>) -> anyhow::Result<()> {
        let builds: Vec<(&str, &Path)> =
            [("", self.bin_dir.as_path())].into_iter().chain(baseline.map(|dir| ("-against", dir))).collect();
        let mut series = BTreeMap::new();
        for round in 0..self.runs {
            for (build, bin_dir) in &builds {
                let progress = spinner(&format!("lone{build}, turn {} of {}", round + 1, self.runs));
                let lines = self.with_custom_node(
                    "lone",
                    |node| self.measure_low_load(node),
                    |dir| BenchNode::start(bin_dir, dir, &self.config),
                );
                progress.finish_and_clear();
                for ((case, _), line) in CASES.iter().zip(lines?) {
                    let name = format!("{case}{build}");
                    series.entry(name.clone()).or_insert_with(|| Series::new(&name)).add(line)?;
                }
            }
            if let Some(program) = original {
                for (name, line) in self.measure_quiet_original(program)? {
                    series.entry(name.to_owned()).or_insert_with(|| Series::new(name)).add(line)?;
                }
            }
        }
        let medians: BTreeMap<String, Value> =
            series.into_iter().map(|(name, series)| Ok((name, series.finish()?))).collect::<anyhow::Result<_>>()?;
        if baseline.is_some() {
            let mut ratios = Series::new("lone-ratio");
            ratios.add(baseline_ratios(&medians))?;
        }
        Ok(())
    }

    /// CPU time and memory of a server that has just started.
    fn measure_empty_server(&self, pids: &Pids) -> anyhow::Result<Value> {
        sleep(WARM_UP);
        let before = total_cpu_ns(pids);
        let start = Instant::now();
        sleep(Duration::from_secs(self.seconds));
        let spent = Duration::from_nanos(total_cpu_ns(pids).saturating_sub(before));
        Ok(json!({
            "cpu_us_per_s": round(spent.as_secs_f64() * 1e6 / start.elapsed().as_secs_f64()),
            "memory_mb": round(as_f64(proportional_memory(pids)?) / 1e6),
        }))
    }

    /// Returns the lines of the original, with the names of their series.
    fn measure_quiet_original(&self, program: &Path) -> anyhow::Result<[(&'static str, Value); 2]> {
        let server = OriginalServer::start(program, self.data_dir("original"), "tokenAuthOn: false")?;
        let idle = self.measure_empty_server(&server.pids())?;
        let workload = Workload { login_retries: 3, ..Workload::SINGLE };
        let single = self.run_load_at(&server.tcp, &server.pids(), &workload, "lone")?;
        Ok([("lone-original", single), ("lone-idle-original", idle)])
    }

    /// Measures one node. Returns a line for each of [`CASES`].
    fn measure_low_load(&self, node: &BenchNode) -> anyhow::Result<[Value; 4]> {
        let idle = self.measure_empty_server(&node.pids())?;
        let single = self.run_load(node, &Workload::SINGLE, "lone")?;
        let mut one_per_second = self.run_load(node, &Workload { pause_ms: 1000, ..Workload::SINGLE }, "second")?;
        let field = |name: &str| {
            one_per_second.get(name).and_then(Value::as_f64).with_context(|| format!("the report has no {name}"))
        };
        let per_s = round(field("server_cpu_us")? * field("rate_per_s")?);
        if let Some(fields) = one_per_second.as_object_mut() {
            fields.insert("cpu_us_per_s".into(), json!(per_s));
        }
        Ok([single, one_per_second, idle, measure_history_page(node)?])
    }
}

/// Time and CPU time for one page of a group's history.
fn measure_history_page(node: &BenchNode) -> anyhow::Result<Value> {
    let message = json!({"from_uid": "writer", "channel_id": "page", "channel_type": 2, "payload": "aGVsbG8="});
    for _ in 0..PAGE_MESSAGES {
        node.post("/message/send", &message)?;
    }
    let request = json!({"login_uid": "reader", "channel_id": "page", "channel_type": 2, "limit": PAGE_MESSAGES});
    let response: Value = serde_json::from_str(&node.post("/channel/messagesync", &request)?)?;
    ensure!(
        response["messages"].as_array().is_some_and(|messages| messages.len() == PAGE_MESSAGES),
        "a page lacks messages"
    );
    let before = total_cpu_ns(&node.pids());
    let start = Instant::now();
    for _ in 0..PAGE_REQUESTS {
        node.post("/channel/messagesync", &request)?;
    }
    let spent = Duration::from_nanos(total_cpu_ns(&node.pids()).saturating_sub(before));
    Ok(json!({"cpu_us": round(ms_per_page(spent) * 1e3), "ms": round(ms_per_page(start.elapsed()))}))
}

fn ms_per_page(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3 / f64::from(PAGE_REQUESTS)
}

/// Ratio of this build to the other one, for each field in [`CASES`].
fn baseline_ratios(medians: &BTreeMap<String, Value>) -> Value {
    let mut ratios = serde_json::Map::new();
    for (case, fields) in CASES {
        for field in fields {
            let median = |name: &str| medians.get(name)?.get(field)?.as_f64();
            if let Some(ours) = median(case)
                && let Some(other) = median(&format!("{case}-against")).filter(|other| *other > 0.0)
            {
                ratios.insert(format!("{case} {field}"), json!(round(ours / other)));
            }
        }
    }
    Value::Object(ratios)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_keys_include_case_name() {
        let medians = BTreeMap::from([
            ("lone".to_owned(), json!({"server_cpu_us": 400.0, "p50_ms": 0.6})),
            ("lone-against".to_owned(), json!({"server_cpu_us": 1000.0, "p50_ms": 1.0})),
            ("lone-idle".to_owned(), json!({"cpu_us_per_s": 5.0})),
        ]);
        assert_eq!(baseline_ratios(&medians), json!({"lone server_cpu_us": 0.4, "lone p50_ms": 0.6}));
    }
}
