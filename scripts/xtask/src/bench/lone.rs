//! Benchmark of a quiet node: cost of a single message, of one message a second, of being idle, and of a page of history.
//!
//! With `--against`, two builds are measured alternately, each time on a new node. Only the ratio of their times is meaningful.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::Bench;
use super::messages::Load;
use super::node::BenchNode;
use super::proc::cpu_of_all_ns;
use super::report::{Series, round};
use super::start::wait;
use crate::steps::spinner;

/// Parts of the benchmark, and the fields whose ratio between two builds is shown.
const PARTS: [(&str, &[&str]); 4] = [
    ("lone", &["server_cpu_us", "switches", "writes", "p50_ms", "p99_ms"]),
    ("lone-a-second", &["cpu_us_per_s", "switches", "writes", "p50_ms"]),
    ("lone-idle", &["cpu_us_per_s"]),
    ("lone-page", &["cpu_us", "ms"]),
];
/// Messages in a page of history.
const PAGE: usize = 100;
/// Number of pages that one measurement reads.
const PAGES: u32 = 300;
/// Pause before the measurement, because a node still has work to do just after it is ready.
const SETTLE: Duration = Duration::from_secs(2);

impl Bench {
    /// Measures the programs of this build, in turns with those of another build, if given.
    pub(super) fn lone(&self, against: Option<&Path>) -> anyhow::Result<()> {
        let builds: Vec<(&str, &Path)> = [("", self.bin.as_path())].into_iter().chain(against.map(|dir| ("-against", dir))).collect();
        let mut series = BTreeMap::new();
        for turn in 0..self.runs {
            for (build, bin) in &builds {
                let bar = spinner(&format!("lone{build}, turn {} of {}", turn + 1, self.runs));
                let lines = self.on("lone", |node| self.quiet(node), |dir| BenchNode::start(bin, dir, &self.config));
                bar.finish_and_clear();
                for ((part, _), line) in PARTS.iter().zip(lines?) {
                    let name = format!("{part}{build}");
                    series.entry(name.clone()).or_insert_with(|| Series::new(&name)).add(line)?;
                }
            }
        }
        let medians: BTreeMap<String, Value> =
            series.into_iter().map(|(name, series)| Ok((name, series.finish()?))).collect::<anyhow::Result<_>>()?;
        if against.is_some() {
            let mut ratios = Series::new("lone-ratio");
            ratios.add(ratios_of(&medians))?;
        }
        Ok(())
    }

    /// Measures one node. Returns a line for each of [`PARTS`].
    fn quiet(&self, node: &BenchNode) -> anyhow::Result<[Value; 4]> {
        wait(SETTLE);
        let (before, began) = (cpu_of_all_ns(&node.pids()), Instant::now());
        wait(Duration::from_secs(self.seconds));
        let spent = Duration::from_nanos(cpu_of_all_ns(&node.pids()).saturating_sub(before));
        let idle = json!({"cpu_us_per_s": round(spent.as_secs_f64() * 1e6 / began.elapsed().as_secs_f64())});
        let lone = self.load(node, &Load::LONE, "lone")?;
        let mut second = self.load(node, &Load { pause: 1000, ..Load::LONE }, "second")?;
        let number = |name: &str| second.get(name).and_then(Value::as_f64).with_context(|| format!("the report has no {name}"));
        let per_s = round(number("server_cpu_us")? * number("rate_per_s")?);
        if let Some(fields) = second.as_object_mut() {
            fields.insert("cpu_us_per_s".into(), json!(per_s));
        }
        Ok([lone, second, idle, page(node)?])
    }
}

/// Time and CPU time for one page of a group's history.
fn page(node: &BenchNode) -> anyhow::Result<Value> {
    let message = json!({"from_uid": "writer", "channel_id": "page", "channel_type": 2, "payload": "aGVsbG8="});
    for _ in 0..PAGE {
        node.post("/message/send", &message)?;
    }
    let ask = json!({"login_uid": "reader", "channel_id": "page", "channel_type": 2, "limit": PAGE});
    let answer: Value = serde_json::from_str(&node.post("/channel/messagesync", &ask)?)?;
    ensure!(answer["messages"].as_array().is_some_and(|messages| messages.len() == PAGE), "a page lacks messages");
    let (before, began) = (cpu_of_all_ns(&node.pids()), Instant::now());
    for _ in 0..PAGES {
        node.post("/channel/messagesync", &ask)?;
    }
    let spent = Duration::from_nanos(cpu_of_all_ns(&node.pids()).saturating_sub(before));
    let each = |time: Duration| time.as_secs_f64() * 1e3 / f64::from(PAGES);
    Ok(json!({"cpu_us": round(each(spent) * 1e3), "ms": round(each(began.elapsed()))}))
}

/// Ratio of this build to the other one, for each field in [`PARTS`].
fn ratios_of(medians: &BTreeMap<String, Value>) -> Value {
    let mut ratios = serde_json::Map::new();
    for (part, fields) in PARTS {
        for field in fields {
            let of = |name: &str| medians.get(name)?.get(field)?.as_f64();
            if let (Some(ours), Some(other)) = (of(part), of(&format!("{part}-against")).filter(|other| *other > 0.0)) {
                ratios.insert(format!("{part} {field}"), json!(round(ours / other)));
            }
        }
    }
    Value::Object(ratios)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_name_their_part() {
        let medians = BTreeMap::from([
            ("lone".to_owned(), json!({"server_cpu_us": 400.0, "p50_ms": 0.6})),
            ("lone-against".to_owned(), json!({"server_cpu_us": 1000.0, "p50_ms": 1.0})),
            ("lone-idle".to_owned(), json!({"cpu_us_per_s": 5.0})),
        ]);
        assert_eq!(ratios_of(&medians), json!({"lone server_cpu_us": 0.4, "lone p50_ms": 0.6}));
    }
}
