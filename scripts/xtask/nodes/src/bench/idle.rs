//! Benchmark of the memory that an idle connection needs: after its login, or after a burst of messages.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::{Value, json};
use xtask::steps::{print_status, spinner};

use super::Bench;
use super::http::HttpClient;
use super::node::BenchNode;
use super::procfs::user_memory;
use super::series::{as_f64, round};
use super::settle::wait_until_idle;
use super::startup::sleep;
use super::tokens::load_command;

/// Idle connections in a run of `idle`.
const IDLE_CONNECTIONS: usize = 9_000;
/// Connections before the first measurement, so that memory that is allocated only once is not counted.
const WARM_UP_CONNECTIONS: usize = 100;
/// Prefix of the uids, and id of the group that gets the burst.
const PREFIX: &str = "idle";
const BURST_MESSAGES: usize = 200;
const BURST_SENDER: &str = "speaker";

/// Memory of each process. Unit: bytes.
type Memory = BTreeMap<String, u64>;

#[derive(Debug, Clone, Default, Args)]
pub(super) struct IdleOptions {
    /// Each connection first gets 200 messages, and confirms them after the last one. Only binary TCP
    #[arg(long)]
    burst: bool,
    /// Time between the burst and the measurement. Unit: seconds
    #[arg(long, default_value_t = 60)]
    wait_seconds: u64,
    /// Folder with the programs of another build, to be measured alternately with this build
    #[arg(long = "against", value_name = "DIR")]
    baseline: Option<PathBuf>,
}

/// Client processes that hold connections. A drop ends them.
#[derive(Default)]
pub(super) struct IdleClients(Vec<Child>);

impl IdleClients {
    /// Starts one more client process. Returns how many connections it has opened.
    fn start(&mut self, mut command: Command) -> anyhow::Result<usize> {
        // The client process holds its connections until its input is closed.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        self.0.push(command.spawn().context("run wk-load")?);
        let line = self.read_line()?;
        let (opened, reason) = line.split_once(' ').unwrap_or((&line, ""));
        if !reason.is_empty() {
            print_status(&format!("  after {opened} connections: {reason}"));
        }
        opened.parse().with_context(|| format!("wk-load held no connection: {line}"))
    }

    /// Reads a line from the newest process. It must not have written a further one yet.
    fn read_line(&mut self) -> anyhow::Result<String> {
        let out = self.0.last_mut().and_then(|child| child.stdout.as_mut()).context("wk-load has no output")?;
        let mut line = String::new();
        BufReader::new(out.take(4096)).read_line(&mut line).context("read from wk-load")?;
        Ok(line.trim().to_owned())
    }
}

impl Drop for IdleClients {
    fn drop(&mut self) {
        for child in &mut self.0 {
            child.kill().ok();
            child.wait().ok();
        }
    }
}

impl Bench {
    /// Memory per idle connection: binary TCP and then WebSocket, or after a burst.
    pub(super) fn idle(&self, options: &IdleOptions) -> anyhow::Result<()> {
        let baseline = options.baseline.as_deref();
        if options.burst {
            // The clients send no PINGs, and must stay connected during the wait.
            let config = format!("connIdleTime: 24h\n{}", self.config);
            let wait = Duration::from_secs(options.wait_seconds);
            return self.run_on_new_nodes("idle-burst", baseline, &config, |node| self.measure_burst(node, wait));
        }
        for transport in ["tcp", "ws"] {
            let name = format!("idle-{transport}");
            self.run_on_new_nodes(&name, baseline, &self.config, |node| self.measure_idle(node, transport))?;
        }
        Ok(())
    }

    /// Starts a new node for each run, because a process does not give back memory that it has used once.
    fn run_on_new_nodes(
        &self,
        name: &str,
        baseline: Option<&Path>,
        config: &str,
        measure: impl Fn(&BenchNode) -> anyhow::Result<Value>,
    ) -> anyhow::Result<()> {
        let measure_with_progress = |node: &BenchNode| {
            let progress = spinner(&format!("{name}: {IDLE_CONNECTIONS} connections"));
            let line = measure(node);
            progress.finish_and_clear();
            line
        };
        self.run_in_turns(name, baseline, |bin_dir| {
            self.with_custom_node(name, measure_with_progress, |dir| BenchNode::start(bin_dir, dir, config))
        })
        .map(drop)
    }

    fn measure_idle(&self, node: &BenchNode, transport: &str) -> anyhow::Result<Value> {
        let mut clients = IdleClients::default();
        let address = node.address(transport)?;
        self.open_idle_conns(&address, transport, 0, WARM_UP_CONNECTIONS, &mut clients)?;
        let before = user_memory(&node.pids());
        let opened = self.open_idle_conns(&address, transport, WARM_UP_CONNECTIONS, IDLE_CONNECTIONS, &mut clients)?;
        ensure!(opened == IDLE_CONNECTIONS, "only {opened} connections");
        Ok(report(&before, &user_memory(&node.pids())))
    }

    /// The messages are stored, because only those wait for a RECVACK. They go to one group, so only 200 are stored.
    /// An earlier burst, with most members offline, creates the conversations and fills the caches of the group.
    fn measure_burst(&self, node: &BenchNode, wait: Duration) -> anyhow::Result<Value> {
        let mut members: Vec<String> = (0..IDLE_CONNECTIONS).map(|n| format!("{PREFIX}{n}")).collect();
        members.push(BURST_SENDER.to_owned());
        node.post("/channel", &json!({"channel_id": PREFIX, "channel_type": 2, "subscribers": members}))?;
        let mut warm_up_clients = self.open_burst_conns(node, WARM_UP_CONNECTIONS)?;
        send_burst(node, &mut warm_up_clients)?;
        wait_until_idle(node)?;
        drop(warm_up_clients);
        wait_until_idle(node)?;
        let before = user_memory(&node.pids());
        let mut clients = self.open_burst_conns(node, IDLE_CONNECTIONS)?;
        let connected = user_memory(&node.pids());
        send_burst(node, &mut clients)?;
        let confirmed = user_memory(&node.pids());
        sleep(wait);
        let mut line = report(&before, &user_memory(&node.pids()));
        line["bytes_before_burst"] = report(&before, &connected)["bytes_per_connection"].take();
        line["bytes_before_wait"] = report(&before, &confirmed)["bytes_per_connection"].take();
        Ok(line)
    }

    fn open_burst_conns(&self, node: &BenchNode, count: usize) -> anyhow::Result<IdleClients> {
        let mut command = self.idle_command(&node.address("tcp")?, 0, count);
        command.args(["--messages", &BURST_MESSAGES.to_string()]);
        let mut clients = IdleClients::default();
        let opened = clients.start(command)?;
        ensure!(opened == count, "only {opened} connections");
        Ok(clients)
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
        let mut command = self.idle_command(address, first, count);
        if transport == "ws" {
            command.arg("--web-socket");
        }
        clients.start(command)
    }

    fn idle_command(&self, address: &str, first: usize, count: usize) -> Command {
        let mut command = load_command(&self.bin_dir);
        command.args(["idle", "--addr", address, "--prefix", PREFIX, "--first", &first.to_string()]);
        command.args(["--connections", &count.to_string()]);
        command
    }
}

/// Returns when all `clients` have confirmed the burst.
fn send_burst(node: &BenchNode, clients: &mut IdleClients) -> anyhow::Result<()> {
    let message = json!({"header": {"red_dot": 1}, "from_uid": BURST_SENDER, "channel_id": PREFIX, "channel_type": 2,
        "payload": "eHh4".repeat(36)});
    let mut http = HttpClient::connect(&node.address("api")?)?;
    for _ in 0..BURST_MESSAGES {
        // The node refuses messages while its deliveries are behind.
        http.post_with_retry("/message/send", &message)?;
    }
    ensure!(clients.read_line()? == "confirmed", "the clients have not received the burst");
    Ok(())
}

/// Growth of the memory for each connection, in total and by process.
fn report(before: &Memory, after: &Memory) -> Value {
    let mut per_process = BTreeMap::new();
    for (name, bytes) in after {
        let growth = bytes.saturating_sub(before.get(name).copied().unwrap_or(0));
        per_process.insert(name.clone(), round(as_f64(growth) / as_f64(IDLE_CONNECTIONS as u64)));
    }
    let total = round(per_process.values().sum());
    json!({"connections_held": IDLE_CONNECTIONS, "bytes_per_connection": total, "bytes_per_process": per_process})
}
