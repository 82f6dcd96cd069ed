//! Benchmark of the memory that an idle connection needs.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use serde_json::json;

use super::Bench;
use super::proc::user_memory;
use super::report::{as_f64, round};
use crate::steps::{say, spinner};

/// Idle connections in a run of `idle`.
const IDLE: usize = 9_000;
/// Connections before the first measurement, so that memory that is allocated only once is not counted.
const WARM: usize = 100;

/// Client processes that hold connections. A drop ends them.
#[derive(Default)]
pub(super) struct Silent(Vec<Child>);

impl Drop for Silent {
    fn drop(&mut self) {
        for child in &mut self.0 {
            child.kill().ok();
            child.wait().ok();
        }
    }
}

impl Bench {
    /// Memory per idle connection: binary TCP, then WebSocket.
    pub(super) fn idle(&self) -> anyhow::Result<()> {
        ["tcp", "ws"].into_iter().try_for_each(|kind| self.idle_of(kind))
    }

    /// Starts a new node for each run, because a process does not give back memory that it has used once.
    fn idle_of(&self, kind: &str) -> anyhow::Result<()> {
        let name = format!("idle-{kind}");
        self.series(&name, |_| {
            self.on_node(&name, &self.config, |node| {
                let bar = spinner(&format!("{name}: {IDLE} connections"));
                let mut clients = Silent::default();
                let address = node.address(kind)?;
                self.hold(&address, kind, 0, WARM, &mut clients)?;
                let before = user_memory(&node.pids());
                let held = self.hold(&address, kind, WARM, IDLE, &mut clients)?;
                ensure!(held == IDLE, "only {held} connections");
                let after = user_memory(&node.pids());
                bar.finish_and_clear();
                let per = |name: &String, bytes: &u64| {
                    let grown = bytes.saturating_sub(before.get(name).copied().unwrap_or(0));
                    (name.clone(), round(as_f64(grown) / as_f64(IDLE as u64)))
                };
                let parts: std::collections::BTreeMap<String, f64> = after.iter().map(|(name, bytes)| per(name, bytes)).collect();
                let all = round(parts.values().sum());
                Ok(json!({"connections_held": IDLE, "bytes_per_connection": all, "bytes_per_process": parts}))
            })
        })
    }

    /// Starts one more client process with up to `count` connections. Returns how many it has opened.
    pub(super) fn hold(&self, address: &str, kind: &str, first: usize, count: usize, clients: &mut Silent) -> anyhow::Result<usize> {
        let mut command = Command::new(self.bin.join("wk-load"));
        command.args(["idle", "--addr", address, "--prefix", "idle", "--first", &first.to_string()]);
        command.args(["--connections", &count.to_string()]);
        if kind == "ws" {
            command.arg("--web-socket");
        }
        // The client process holds its connections until its input is closed.
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit()).spawn().context("run wk-load")?;
        let out = child.stdout.take().context("wk-load has no output")?;
        clients.0.push(child);
        let mut line = String::new();
        BufReader::new(out.take(4096)).read_line(&mut line).context("read from wk-load")?;
        let (held, why) = line.trim().split_once(' ').unwrap_or((line.trim(), ""));
        if !why.is_empty() {
            say(&format!("  after {held} connections: {why}"));
        }
        held.parse().with_context(|| format!("wk-load held no connection: {line}"))
    }
}
