//! Prints the results: one line for each run, and a last one with the medians.

use std::fs;
use std::io::Write;
use std::process::Command;

use anyhow::Context;
use serde_json::{Map, Value, json};
use xtask::workspace::root;

/// Runs of one benchmark.
#[derive(Debug)]
pub(super) struct Series {
    name: String,
    runs: Vec<Value>,
}

impl Series {
    pub(super) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), runs: Vec::new() }
    }

    /// Prints the line of one run: the fields of `run`, with the names of the benchmark and the commit.
    pub(super) fn add(&mut self, run: Value) -> anyhow::Result<()> {
        let line = self.print(&run)?;
        self.runs.push(line);
        Ok(())
    }

    /// Prints and returns a line that does not count as a run.
    pub(super) fn print(&self, fields: &Value) -> anyhow::Result<Value> {
        let mut line = fields.as_object().cloned().unwrap_or_default();
        line.insert("bench".into(), json!(self.name));
        line.insert("commit".into(), json!(commit()));
        let line = Value::Object(line);
        writeln!(std::io::stdout(), "{line}")?;
        Ok(line)
    }

    /// Prints and returns the medians.
    pub(super) fn finish(self) -> anyhow::Result<Value> {
        let first = self.runs.first().and_then(Value::as_object).context("no run")?;
        let mut medians: Map<String, Value> =
            first.iter().map(|(key, value)| (key.clone(), median_of(&self.runs, key, value))).collect();
        let primary_key =
            ["rate_per_s", "bytes_per_connection", "start_ms"].into_iter().find(|key| first.contains_key(*key));
        if let Some(key) = primary_key {
            let values = self.runs.iter().filter_map(|run| run.get(key)?.as_f64());
            let (low, high) = values.fold((f64::MAX, 0.0_f64), |(low, high), value| (low.min(value), high.max(value)));
            medians.insert("spread".into(), json!([low, high]));
        }
        medians.insert("runs".into(), json!(self.runs.len()));
        medians.insert("machine".into(), json!(machine()));
        self.print(&Value::Object(medians))
    }
}

/// Median of a field over all runs. If the field is an object, the median of each of its numbers. Other values are
/// taken from the first run.
fn median_of(runs: &[Value], key: &str, first: &Value) -> Value {
    match first {
        Value::Number(_) => json!(median(runs.iter().filter_map(|run| run.get(key)?.as_f64()).collect())),
        Value::Object(parts) => {
            let mut medians = serde_json::Map::new();
            for name in parts.keys() {
                let values = runs.iter().filter_map(|run| run.get(key)?.get(name)?.as_f64()).collect();
                medians.insert(name.clone(), json!(median(values)));
            }
            Value::Object(medians)
        }
        other => other.clone(),
    }
}

pub(super) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

/// Rounds to two decimals, because the measurements are not more precise.
pub(super) fn round(x: f64) -> f64 {
    (x * 100.0).round() / 100.0
}

#[expect(clippy::cast_precision_loss, reason = "counts of a benchmark are far below 2^52")]
pub(super) fn as_f64(n: u64) -> f64 {
    n as f64
}

/// Number of cores, CPU model and kernel of this machine.
pub(super) fn machine() -> String {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": ").map(|(_, name)| name.to_owned()));
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    format!("{cores} x {}, Linux {}", model.unwrap_or_default(), kernel.trim())
}

/// Commit of the source tree.
pub(super) fn commit() -> String {
    let output = Command::new("git").args(["describe", "--always", "--dirty"]).current_dir(root()).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_by_key() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]).to_string(), "2");
        let runs = [1, 5, 2].map(|n| json!({"rate_per_s": n, "cpu": {"a": n * 2}, "unit": "x"}));
        assert_eq!(median_of(&runs, "rate_per_s", &json!(1)), json!(2.0));
        assert_eq!(median_of(&runs, "cpu", &json!({"a": 2})), json!({"a": 4.0}));
        assert_eq!(median_of(&runs, "unit", &json!("x")), json!("x"));
    }
}
