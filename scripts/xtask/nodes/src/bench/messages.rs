//! Benchmarks with messages. They run wk-load against a node and use its report.

use std::process::Stdio;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use xtask::steps::spinner;

use super::Bench;
use super::node::BenchNode;
use super::procfs::Pids;
use super::tokens::load_command;

/// Messages of the benchmark `start`, in [`STARTUP_CHANNELS`] channels.
pub(super) const STARTUP_MESSAGES: u64 = 1_000_000;
/// Channels of the benchmark `start`.
pub(super) const STARTUP_CHANNELS: usize = 10_000;
/// Total number of messages in flight in the scaling benchmark. It is fixed, so that all runs have the same load.
const SCALING_IN_FLIGHT: usize = 1000;

/// Minimum number of messages of a run that only creates channels. wk-load compares sent with received messages, so
/// those in flight at the end must be a small part of all.
const SETUP_MESSAGES_MIN: u64 = 20_000;

/// Arguments of one run of wk-load.
#[derive(Debug, Clone, Copy)]
pub(super) struct Workload {
    /// Subcommand of wk-load.
    pub(super) subcommand: &'static str,
    pub(super) connections: usize,
    /// Connections that send. 0: all.
    pub(super) senders: usize,
    /// Messages in flight per sender.
    pub(super) in_flight: usize,
    /// Number of neighbours on each side to which a sender writes in turn. 0: only its partner.
    pub(super) peers: usize,
    pub(super) payload_bytes: usize,
    /// Pause of a sender after each SENDACK. Unit: ms.
    pub(super) pause_ms: u64,
    /// Number of messages after which the run ends. 0: it ends after a time.
    pub(super) messages: u64,
    /// Unit: messages a second.
    pub(super) rate: u32,
    pub(super) login_retries: usize,
    pub(super) extra_args: &'static [&'static str],
}

impl Workload {
    /// 1,000 connections that write to each other in pairs, with one message in flight each.
    pub(super) const SEND: Self = Self {
        subcommand: "send",
        connections: 1000,
        senders: 0,
        in_flight: 1,
        peers: 0,
        payload_bytes: 128,
        pause_ms: 0,
        messages: 0,
        rate: 0,
        login_retries: 0,
        extra_args: &[],
    };
    /// One pair of users with one message in flight.
    pub(super) const SINGLE: Self = Self { connections: 2, senders: 1, ..Self::SEND };
    /// One sender in a group of 1,000 members.
    pub(super) const FANOUT: Self = Self { subcommand: "fanout", ..Self::SEND };
    /// PING and PONG on 1,000 connections.
    pub(super) const ECHO: Self = Self { subcommand: "echo", ..Self::SEND };

    /// 1,000,000 messages in 10,000 channels.
    pub(super) const POPULATE: Self = Self {
        in_flight: 4,
        peers: STARTUP_CHANNELS / Self::SEND.connections,
        messages: STARTUP_MESSAGES,
        ..Self::SEND
    };

    /// Load for `channels` person channels: at most 1,000 senders, with 1,000 messages in flight in total.
    fn for_channels(channels: usize) -> Self {
        let connections = Self::SEND.connections;
        let senders = (2 * channels).min(connections);
        Self {
            senders,
            in_flight: SCALING_IN_FLIGHT / senders,
            peers: if channels < connections { 0 } else { channels / connections },
            ..Self::SEND
        }
    }
}

impl Bench {
    /// Runs one benchmark with messages on its own node.
    pub(super) fn run_workload(&self, name: &str, workload: &Workload) -> anyhow::Result<()> {
        self.with_node(name, &self.config, |node| {
            self.run_series(name, |n| {
                let prefix = format!("b{n}x");
                if workload.subcommand == "fanout" {
                    node.create_group(&prefix, workload.connections)?;
                }
                let progress = spinner(&format!("{name} run {} of {}", n + 1, self.runs));
                let report = self.run_load(node, workload, &prefix);
                progress.finish_and_clear();
                report
            })
        })
    }

    /// Latency of a single message, and with 64 messages in flight.
    pub(super) fn latency(&self) -> anyhow::Result<()> {
        self.run_workload("latency-1", &Workload::SINGLE)?;
        self.run_workload("latency-64", &Workload { connections: 64, ..Workload::SEND })
    }

    /// CPU time per message for different numbers of connections and channels.
    pub(super) fn scaling(&self) -> anyhow::Result<()> {
        for connections in [100, 1000, 9000] {
            // Keep the total number of messages in flight constant, but give each connection at least one.
            let in_flight = (SCALING_IN_FLIGHT / connections).max(1);
            let workload = Workload { connections, in_flight, ..Workload::SEND };
            self.run_workload(&format!("sizes-connections-{connections}"), &workload)?;
        }
        [100, 10_000, 100_000].into_iter().try_for_each(|channels| self.measure_channel_count(channels))
    }

    /// CPU time per message with this many channels. The channels are created before the measurement.
    fn measure_channel_count(&self, channels: usize) -> anyhow::Result<()> {
        let name = format!("sizes-channels-{channels}");
        let workload = Workload::for_channels(channels);
        self.with_node(&name, &self.config, |node| {
            let progress = spinner(&format!("make {channels} channels"));
            let setup = self.run_load(
                node,
                &Workload { messages: (2 * channels as u64).max(SETUP_MESSAGES_MIN), ..workload },
                "made",
            );
            progress.finish_and_clear();
            setup?;
            self.run_series(&name, |n| {
                let progress = spinner(&format!("{name} run {} of {}", n + 1, self.runs));
                let report = self.run_load(node, &workload, "made");
                progress.finish_and_clear();
                report
            })
        })
    }

    /// Runs wk-load once and returns its report.
    pub(super) fn run_load(&self, node: &BenchNode, workload: &Workload, prefix: &str) -> anyhow::Result<Value> {
        self.run_load_at(&node.address("tcp")?, &node.pids(), workload, prefix)
    }

    /// Like [`Self::run_load`], for any server. `pids`: its processes.
    pub(super) fn run_load_at(
        &self,
        addr: &str,
        pids: &Pids,
        workload: &Workload,
        prefix: &str,
    ) -> anyhow::Result<Value> {
        let mut command = load_command(&self.bin_dir);
        command.arg(workload.subcommand).args(["--addr", addr, "--prefix", prefix, "--group", prefix]);
        command.args(workload.extra_args);
        let numbers = [
            ("--connections", workload.connections),
            ("--login-retries", workload.login_retries),
            ("--senders", workload.senders),
            ("--in-flight", workload.in_flight),
            ("--peers", workload.peers),
            ("--payload", workload.payload_bytes),
        ];
        for (flag, value) in numbers {
            command.args([flag, &value.to_string()]);
        }
        command.args([
            "--pause",
            &workload.pause_ms.to_string(),
            "--messages",
            &workload.messages.to_string(),
            "--rate",
            &workload.rate.to_string(),
            "--seconds",
            &self.seconds.to_string(),
        ]);
        for (name, pid) in pids {
            command.args(["--pid", &format!("{name}={pid}")]);
        }
        let output = command.stderr(Stdio::inherit()).output().context("run wk-load")?;
        ensure!(output.status.success(), "wk-load ended with {}", output.status);
        let mut report: Value = serde_json::from_slice(&output.stdout).context("read the report of wk-load")?;
        if let Some(fields) = report.as_object_mut() {
            fields.insert("payload".into(), json!(workload.payload_bytes));
        }
        Ok(report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channel_count_determines_senders_and_peers() {
        let shape = |channels| {
            let workload = Workload::for_channels(channels);
            (workload.senders, workload.in_flight, workload.peers)
        };
        assert_eq!(shape(100), (200, 5, 0));
        assert_eq!(shape(10_000), (1000, 1, 10));
        assert_eq!(shape(100_000), (1000, 1, 100));
        assert_eq!(Workload::POPULATE.peers, 10);
    }
}
