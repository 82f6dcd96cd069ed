//! Benchmark of exchanging the gateway's program while many clients are connected: how long the clients wait.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use serde_json::Value;

use super::Bench;
use super::node::BenchNode;
use crate::steps::spinner;

/// Connected clients, and how many of them send requests all the time.
const CONNECTIONS: usize = 10_000;
const ASKING: usize = 200;
/// Pause between an answer and the next request. Unit: ms.
const PAUSE_MS: usize = 10;
/// Exchanges in a run.
const EXCHANGES: usize = 10;

impl Bench {
    /// Longest wait of each client that sends requests, over all exchanges of a run.
    pub(super) fn exchange(&self) -> anyhow::Result<()> {
        self.series("exchange", |n| {
            let bar = spinner(&format!("exchange run {} of {}", n + 1, self.runs));
            let line = self.on_node("exchange", &self.config, |node| self.exchanges(node));
            bar.finish_and_clear();
            line
        })
    }

    fn exchanges(&self, node: &BenchNode) -> anyhow::Result<Value> {
        let mut command = Command::new(self.bin.join("wk-load"));
        command.args(["exchange", "--addr", &node.address("tcp")?]);
        for (flag, number) in [("--connections", CONNECTIONS), ("--senders", ASKING), ("--pause", PAUSE_MS)] {
            command.args([flag, &number.to_string()]);
        }
        let mut clients = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("run wk-load")?;
        let (mut tell, said) = clients.stdin.take().zip(clients.stdout.take()).context("wk-load has no pipes")?;
        let mut said = BufReader::new(said).lines();
        let mut next = || said.next().context("wk-load has ended")?.context("read from wk-load");
        next()?;
        for _ in 0..EXCHANGES {
            let done = node.wkctl().args(["restart", "gateway"]).stdout(Stdio::null()).status().context("run wkctl")?;
            ensure!(done.success(), "the gateway's program was not replaced");
            writeln!(tell)?;
            next()?;
        }
        drop(tell);
        let report = next()?;
        ensure!(clients.wait()?.success(), "wk-load has failed");
        serde_json::from_str(&report).context("read the report of wk-load")
    }
}
