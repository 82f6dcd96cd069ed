//! Clients that stay connected to one node for the whole run, and write to each other. They run in `wk-load paced`.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::Deserialize;
use serde_json::json;

use super::POLL_INTERVAL;
use super::verdict::LongLivedReport;
use crate::bench::cluster::{API_PORT, ClusterNode, TCP_PORT};
use crate::bench::http::HttpClient;
use crate::bench::startup::sleep;
use crate::bench::tokens::load_command;

pub(super) const CONNECTIONS: u64 = 10;
/// Messages a second of all clients together. The senders are random, and each needs a turn in every minute.
const RATE: u32 = 4;
/// Limit of the outstanding deliveries, which is never reached.
const WINDOW: u32 = u32::MAX;
const TOKEN: &str = "benchmark";
/// Longest wait for the last SENDACKs and deliveries of a minute.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(40);

/// A drop closes the connections.
#[derive(Debug)]
pub(super) struct LongLivedClients {
    pub(super) node: u32,
    generator: Child,
    responses: BufReader<ChildStdout>,
    /// State at the start of the minute.
    before: Sample,
}

/// Response of `wk-load paced`.
#[derive(Debug, Default, Deserialize)]
struct Sample {
    /// Users who have received a message since the previous sample.
    reached_users: u64,
    /// Deliveries that are still expected.
    outstanding: u64,
    totals: Totals,
}

#[derive(Debug, Default, Deserialize)]
struct Totals {
    sent: u64,
    accepted: u64,
    refused: u64,
    disconnects: u64,
}

impl LongLivedClients {
    pub(super) fn connect(bin_dir: &Path, node: &ClusterNode) -> anyhow::Result<Self> {
        let prefix = format!("resident{}x", node.id);
        let mut api = HttpClient::connect(&node.address(API_PORT))?;
        for index in 0..CONNECTIONS {
            api.post("/user/token", &json!({"uid": format!("{prefix}{index}"), "token": TOKEN, "device_level": 1}))?;
        }
        let mut command = load_command(bin_dir);
        command.args(["paced", "--addr", &node.address(TCP_PORT), "--prefix", &prefix, "--token", TOKEN]);
        command.args(["--connections", &CONNECTIONS.to_string(), "--login-retries", "3", "--tick-ms", "100"]);
        let mut generator = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("run wk-load")?;
        let responses = BufReader::new(generator.stdout.take().context("wk-load has no pipe")?);
        let mut clients = Self { node: node.id, generator, responses, before: Sample::default() };
        // The first response comes when all have logged in.
        clients.set_rate(0)?;
        Ok(clients)
    }

    pub(super) fn start_sending(&mut self) -> anyhow::Result<()> {
        self.set_rate(RATE).map(drop)
    }

    /// Stops sending, and waits for the outstanding SENDACKs and deliveries. Reports the time since the previous drain.
    pub(super) fn drain(&mut self) -> anyhow::Result<LongLivedReport> {
        let started = Instant::now();
        let reached = self.set_rate(0)?.reached_users;
        loop {
            let sample = self.set_rate(0)?;
            let report = LongLivedReport {
                node: self.node,
                reached,
                closed: sample.totals.disconnects - self.before.totals.disconnects,
                refused: sample.totals.refused - self.before.totals.refused,
                unanswered: sample.totals.unanswered().saturating_sub(self.before.totals.unanswered()),
                undelivered: sample.outstanding.saturating_sub(self.before.outstanding),
            };
            if (report.unanswered == 0 && report.undelivered == 0) || started.elapsed() > DRAIN_TIMEOUT {
                self.before = sample;
                return Ok(report);
            }
            sleep(POLL_INTERVAL);
        }
    }

    fn set_rate(&mut self, rate: u32) -> anyhow::Result<Sample> {
        let input = self.generator.stdin.as_mut().context("wk-load has no pipe")?;
        writeln!(input, "{rate} {WINDOW} {CONNECTIONS}").context("write to wk-load paced")?;
        let mut line = String::new();
        self.responses.read_line(&mut line)?;
        serde_json::from_str(&line).context("read the response of wk-load paced")
    }
}

impl Drop for LongLivedClients {
    fn drop(&mut self) {
        // An error means that it has already ended.
        self.generator.kill().ok();
        self.generator.wait().ok();
    }
}

impl Totals {
    fn unanswered(&self) -> u64 {
        self.sent.saturating_sub(self.accepted + self.refused)
    }
}
