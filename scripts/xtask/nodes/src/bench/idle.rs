//! Benchmark of the memory that an idle connection needs.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use serde_json::json;
use xtask::steps::{print_status, spinner};

use super::Bench;
use super::procfs::user_memory;
use super::report::{as_f64, round};

/// Idle connections in a run of `idle`.
const IDLE_CONNECTIONS: usize = 9_000;
/// Connections before the first measurement, so that memory that is allocated only once is not counted.
const WARM_UP_CONNECTIONS: usize = 100;

/// Client processes that hold connections. A drop ends them.
#[derive(Default)]
pub(super) struct IdleClients(Vec<Child>);

impl Drop for IdleClients {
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
        ["tcp", "ws"].into_iter().try_for_each(|transport| self.idle_for_transport(transport))
    }

    /// Starts a new node for each run, because a process does not give back memory that it has used once.
    fn idle_for_transport(&self, transport: &str) -> anyhow::Result<()> {
        let name = format!("idle-{transport}");
        self.run_series(&name, |_| {
            self.with_node(&name, &self.config, |node| {
                let progress = spinner(&format!("{name}: {IDLE_CONNECTIONS} connections"));
                let mut clients = IdleClients::default();
                let address = node.address(transport)?;
                self.open_idle_conns(&address, transport, 0, WARM_UP_CONNECTIONS, &mut clients)?;
                let before = user_memory(&node.pids());
                let opened =
                    self.open_idle_conns(&address, transport, WARM_UP_CONNECTIONS, IDLE_CONNECTIONS, &mut clients)?;
                ensure!(opened == IDLE_CONNECTIONS, "only {opened} connections");
                let after = user_memory(&node.pids());
                progress.finish_and_clear();
                let mut per_process = std::collections::BTreeMap::new();
                for (name, bytes) in &after {
                    let growth = bytes.saturating_sub(before.get(name).copied().unwrap_or(0));
                    per_process.insert(name.clone(), round(as_f64(growth) / as_f64(IDLE_CONNECTIONS as u64)));
                }
                let total = round(per_process.values().sum());
                Ok(json!({"connections_held": IDLE_CONNECTIONS, "bytes_per_connection": total,
                    "bytes_per_process": per_process}))
            })
        })
    }

    /// Starts one more client process with up to `count` connections. Returns how many it has opened.
    pub(super) fn open_idle_conns(
        &self,
        address: &str,
        transport: &str,
        first: usize,
        count: usize,
        clients: &mut IdleClients,
    ) -> anyhow::Result<usize> {
        let mut command = Command::new(self.bin_dir.join("wk-load"));
        command.args(["idle", "--addr", address, "--prefix", "idle", "--first", &first.to_string()]);
        command.args(["--connections", &count.to_string()]);
        if transport == "ws" {
            command.arg("--web-socket");
        }
        // The client process holds its connections until its input is closed.
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .context("run wk-load")?;
        let out = child.stdout.take().context("wk-load has no output")?;
        clients.0.push(child);
        let mut line = String::new();
        BufReader::new(out.take(4096)).read_line(&mut line).context("read from wk-load")?;
        let (opened, reason) = line.trim().split_once(' ').unwrap_or((line.trim(), ""));
        if !reason.is_empty() {
            print_status(&format!("  after {opened} connections: {reason}"));
        }
        opened.parse().with_context(|| format!("wk-load held no connection: {line}"))
    }
}
