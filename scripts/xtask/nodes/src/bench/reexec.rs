//! Benchmark of a reexec of the gateway while many clients are connected: how long the clients wait.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use anyhow::{Context, ensure};
use serde_json::Value;
use xtask::steps::spinner;

use super::Bench;
use super::node::BenchNode;
use super::tokens::load_command;

/// Connected clients, and how many of them send requests all the time.
const CONNECTIONS: usize = 10_000;
const PINGERS: usize = 200;
/// Delay between a response and the next request. Unit: ms.
const PING_DELAY_MS: usize = 10;
/// Reexecs in a run.
const REEXECS: usize = 10;

impl Bench {
    /// Longest wait of each client that sends requests, over all reexecs of a run.
    pub(super) fn reexec(&self) -> anyhow::Result<()> {
        self.run_series("exchange", |n| {
            let progress = spinner(&format!("exchange run {} of {}", n + 1, self.runs));
            let line = self.with_node("exchange", &self.config, |node| self.measure_reexecs(node));
            progress.finish_and_clear();
            line
        })
    }

    fn measure_reexecs(&self, node: &BenchNode) -> anyhow::Result<Value> {
        let mut command = load_command(&self.bin_dir);
        command.args(["exchange", "--addr", &node.address("tcp")?]);
        for (flag, value) in [("--connections", CONNECTIONS), ("--senders", PINGERS), ("--pause", PING_DELAY_MS)] {
            command.args([flag, &value.to_string()]);
        }
        let mut clients = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("run wk-load")?;
        let (mut stdin, stdout) = clients.stdin.take().zip(clients.stdout.take()).context("wk-load has no pipes")?;
        let mut stdout = BufReader::new(stdout).lines();
        let mut next_line = || stdout.next().context("wk-load has ended")?.context("read from wk-load");
        next_line()?;
        for _ in 0..REEXECS {
            let status =
                node.wkctl().args(["restart", "gateway"]).stdout(Stdio::null()).status().context("run wkctl")?;
            ensure!(status.success(), "the gateway's program was not replaced");
            writeln!(stdin)?;
            next_line()?;
        }
        drop(stdin);
        let report = next_line()?;
        ensure!(clients.wait()?.success(), "wk-load has failed");
        serde_json::from_str(&report).context("read the report of wk-load")
    }
}
