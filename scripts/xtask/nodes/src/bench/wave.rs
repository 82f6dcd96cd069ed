//! Benchmark of a wave of logins: all clients connect at once, and then sync their conversations. Clients that give up
//! and retry are compared with clients that wait without limit. Each run has a new server.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use wk_testkit::cert_authority::CertAuthority;
use xtask::steps::spinner;

use super::Bench;
use super::node::BenchNode;
use super::original::OriginalServer;
use super::procfs::Pids;
use super::series::{Series, round};
use super::settle::wait_until_idle;
use super::startup::sleep;
use super::tokens::load_command;
use quota::{Limit, Quota};
use users::{PREFIX, TOKEN};

mod quota;
mod users;

/// Connected users who send during the wave, always over TCP.
const SENDERS: u32 = 20;
/// Time after which a client gives up, as the SDK for Android does. Unit: seconds.
const CLIENT_TIMEOUT_S: &str = "10";
/// The sync of `bench app`, in the format of `wk-load --request`.
const SYNC_REQUEST: &str = r#"/conversation/sync={"uid":"{uid}","version":1,"msg_count":1}"#;
/// Pause between the setup of the original and its wave. Its CPU time does not show when it is idle.
const ORIGINAL_SETTLE_TIME: Duration = Duration::from_secs(10);
const TOKEN_CONFIG: &str = "tokenAuthOn: true\n";
const CA_FILE: &str = "ca.pem";

#[derive(Debug, Clone, Args)]
pub(super) struct WaveOptions {
    /// Number of clients. The load generator and the gateway need a file descriptor for each
    #[arg(long, default_value_t = 15_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    clients: u32,
    #[arg(long, value_enum, default_value_t = Transport::Tcp)]
    transport: Transport,
    /// Processes with a CPU quota: a daemon such as `gateway`, whose instances each get their own, `all` for one shared
    /// quota, or `none`
    #[arg(long, value_name = "DAEMON", default_value = "worker.user")]
    limit: Limit,
    /// Size of the quota; by default 5 for a daemon, and 50 for `all`. Unit: percent of a core
    #[arg(long, value_parser = clap::value_parser!(u32).range(5..=10_000))]
    cpu_percent: Option<u32>,
    /// Behaviour of the clients. With both, the ratio of their times is printed
    #[arg(long, value_enum, value_delimiter = ',', default_value = "retry,wait")]
    modes: Vec<Mode>,
    /// A run ends after this time, and reports how many clients got in. Unit: seconds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    cap_seconds: u32,
    /// Messages a second of all 20 connected users together
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// HTTP connections for the syncs; 0: the clients only log in
    #[arg(long, default_value_t = 32)]
    sync_connections: u32,
    /// Folder with the programs of another build, to be measured alternately with this build
    #[arg(long = "against", value_name = "DIR")]
    baseline: Option<PathBuf>,
    /// Program of the original server, to be measured alternately with this build. Needs `--limit all` or `none`
    #[arg(long, value_name = "FILE")]
    original: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Transport {
    Tcp,
    Ws,
    Tls,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// Clients give up after 10 s, and retry
    Retry,
    /// Clients wait without limit. They retry only if the server refuses them or closes the connection
    Wait,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Server<'a> {
    ThisBuild,
    /// Folder of the programs.
    Baseline(&'a Path),
    Original(&'a Path),
}

/// Addresses and processes of a running server.
struct Endpoints {
    /// Address for the transport of the wave.
    wave: String,
    tcp: String,
    api: String,
    pids: Pids,
}

/// Settings that all runs share.
struct WaveBench<'a> {
    bench: &'a Bench,
    options: &'a WaveOptions,
    node_config: String,
    /// Folder of the TLS certificates.
    cert_dir: &'a Path,
}

impl WaveOptions {
    /// Fails if the benchmark cannot run.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(self.limit == Limit::None || nix::unistd::geteuid().is_root(), "a CPU quota needs root");
        if self.original.is_some() {
            ensure!(!matches!(self.limit, Limit::Daemon(_)), "the original is one process: use --limit all or none");
            ensure!(self.transport != Transport::Tls, "the original has no listener for TCP with TLS");
        }
        Ok(())
    }
}

impl Transport {
    /// Name of the listener in the status of a node.
    fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Ws => "ws",
            Self::Tls => "tls",
        }
    }
}

impl Mode {
    fn name(self) -> &'static str {
        match self {
            Self::Retry => "retry",
            Self::Wait => "wait",
        }
    }
}

impl Server<'_> {
    /// End of the names of its series.
    fn suffix(self) -> &'static str {
        match self {
            Self::ThisBuild => "",
            Self::Baseline(_) => "-against",
            Self::Original(_) => "-original",
        }
    }
}

impl Bench {
    pub(super) fn wave(&self, options: &WaveOptions) -> anyhow::Result<()> {
        let cert_dir = tempfile::tempdir()?;
        let mut node_config = TOKEN_CONFIG.to_owned();
        if options.transport == Transport::Tls {
            node_config += &write_certificates(cert_dir.path())?;
        }
        node_config += &self.config;
        let wave_bench = WaveBench { bench: self, options, node_config, cert_dir: cert_dir.path() };
        let mut servers = vec![Server::ThisBuild];
        servers.extend(options.baseline.as_deref().map(Server::Baseline));
        servers.extend(options.original.as_deref().map(Server::Original));
        let name = format!("wave-{}", options.transport.name());
        let mut turns = Vec::new();
        for mode in &options.modes {
            for server in &servers {
                turns.push((*server, *mode, Series::new(&format!("{name}-{}{}", mode.name(), server.suffix()))));
            }
        }
        for _ in 0..self.runs {
            for (server, mode, series) in &mut turns {
                wave_bench.run(*server, *mode, series)?;
            }
        }
        let mut medians = Vec::new();
        for (server, mode, series) in turns {
            medians.push((server, mode, series.finish()?));
        }
        print_ratios(&name, &medians)
    }
}

impl WaveBench<'_> {
    fn run(&self, server: Server<'_>, mode: Mode, series: &mut Series) -> anyhow::Result<()> {
        match server {
            Server::ThisBuild => self.run_build(&self.bench.bin_dir, mode, series),
            Server::Baseline(bin_dir) => self.run_build(bin_dir, mode, series),
            Server::Original(program) => self.run_original(program, mode, series),
        }
    }

    fn run_build(&self, bin_dir: &Path, mode: Mode, series: &mut Series) -> anyhow::Result<()> {
        // A drop of the quota kills its processes, so it must outlive the node.
        let mut quota = Quota::default();
        let measure = |node: &BenchNode| {
            let endpoints = Endpoints {
                wave: node.address(self.options.transport.name())?,
                tcp: node.address("tcp")?,
                api: node.address("api")?,
                pids: node.pids(),
            };
            users::create(&endpoints.api, self.options.clients, SENDERS)?;
            wait_until_idle(node)?;
            series.add(self.measure(&endpoints, mode, &mut quota)?)?;
            // All clients have just left. The node could not stop in time while it works off their sessions.
            wait_until_idle(node)
        };
        self.bench.with_custom_node("wave", measure, |dir| BenchNode::start(bin_dir, dir, &self.node_config))
    }

    fn run_original(&self, program: &Path, mode: Mode, series: &mut Series) -> anyhow::Result<()> {
        let mut quota = Quota::default();
        let server = OriginalServer::start(program, self.bench.data_dir("original"), TOKEN_CONFIG)?;
        let wave = if self.options.transport == Transport::Ws { server.ws.clone() } else { server.tcp.clone() };
        let endpoints = Endpoints { wave, tcp: server.tcp.clone(), api: server.api.clone(), pids: server.pids() };
        users::create(&endpoints.api, self.options.clients, SENDERS)?;
        sleep(ORIGINAL_SETTLE_TIME);
        series.add(self.measure(&endpoints, mode, &mut quota)?)
    }

    /// Runs one wave under the quota, and returns the report of wk-load.
    fn measure(&self, endpoints: &Endpoints, mode: Mode, quota: &mut Quota) -> anyhow::Result<Value> {
        let options = self.options;
        let mut command = load_command(&self.bench.bin_dir);
        command.args(["wave", "--addr", &endpoints.wave, "--sender-addr", &endpoints.tcp, "--api", &endpoints.api]);
        command.args(["--prefix", PREFIX, "--token", TOKEN, "--login-retries", "3"]);
        let numbers = [
            ("--connections", options.clients),
            ("--senders", SENDERS),
            ("--rate", options.rate),
            ("--seconds", options.cap_seconds),
            ("--in-flight", options.sync_connections.max(1)),
        ];
        for (flag, value) in numbers {
            command.args([flag, &value.to_string()]);
        }
        if options.sync_connections > 0 {
            command.args(["--request", SYNC_REQUEST]);
        }
        if mode == Mode::Retry {
            command.args(["--timeout", CLIENT_TIMEOUT_S]);
        }
        if options.transport == Transport::Ws {
            command.arg("--web-socket");
        }
        if options.transport == Transport::Tls {
            command.arg("--tls").arg(self.cert_dir.join(CA_FILE));
        }
        command.args(endpoints.pids.iter().map(|(name, pid)| format!("--pid={name}={pid}")));
        quota.apply(&options.limit, options.cpu_percent, &endpoints.pids)?;
        let progress = spinner(&format!("wave of {} clients that {}", options.clients, mode.name()));
        let output = command.stderr(Stdio::inherit()).output();
        progress.finish_and_clear();
        quota.lift()?;
        let output = output.context("run wk-load")?;
        ensure!(output.status.success(), "wk-load ended with {}", output.status);
        serde_json::from_slice(&output.stdout).context("read the report of wk-load")
    }
}

/// Writes a certificate with its key and its authority. Returns the configuration of a TLS listener that uses them.
fn write_certificates(dir: &Path) -> anyhow::Result<String> {
    let authority = CertAuthority::new("bench")?;
    let (certificate, key) = authority.issue()?;
    fs::write(dir.join(CA_FILE), authority.pem())?;
    fs::write(dir.join("cert.pem"), certificate)?;
    fs::write(dir.join("key.pem"), key)?;
    let dir = dir.display();
    Ok(format!("tlsAddr: tcp://127.0.0.1:0\ntls: {{certFile: {dir}/cert.pem, keyFile: {dir}/key.pem}}\n"))
}

/// Prints the times of clients that retry divided by those of clients that wait, and the CPU time of other servers
/// divided by that of this build.
fn print_ratios(name: &str, medians: &[(Server<'_>, Mode, Value)]) -> anyhow::Result<()> {
    let find = |server, mode| medians.iter().find(|entry| entry.0 == server && entry.1 == mode).map(|entry| &entry.2);
    for (server, mode, line) in medians {
        let suffix = server.suffix();
        if *mode == Mode::Retry
            && let Some(reference) = find(*server, Mode::Wait)
        {
            Series::new(&format!("{name}-time-ratio{suffix}")).add(ratios(line, reference, &["login_s", "sync_s"]))?;
        }
        if *server != Server::ThisBuild
            && let Some(ours) = find(Server::ThisBuild, *mode)
        {
            let cpu_ratios = ratios(line, ours, &["server_cpu_us", "gross_cpu_us"]);
            Series::new(&format!("{name}-{}-cpu-ratio{suffix}", mode.name())).add(cpu_ratios)?;
        }
    }
    Ok(())
}

/// Divides fields of `line` by those of `reference`. `capped`: one of them has ended before all clients were done.
fn ratios(line: &Value, reference: &Value, keys: &[&str]) -> Value {
    let is_capped = |line: &Value| line["synced"] != line["clients"];
    let mut ratios = json!({"capped": is_capped(line) || is_capped(reference)});
    for key in keys {
        if let Some(value) = line[key].as_f64()
            && let Some(reference_value) = reference[key].as_f64()
        {
            ratios[key] = json!(round(value / reference_value));
        }
    }
    ratios
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_says_if_a_run_was_capped() {
        let complete = json!({"clients": 10, "synced": 10, "login_s": 20.0});
        let capped = json!({"clients": 10, "synced": 4, "login_s": 60.0});
        assert_eq!(ratios(&complete, &complete, &["login_s"]), json!({"capped": false, "login_s": 1.0}));
        assert_eq!(ratios(&capped, &complete, &["login_s"]), json!({"capped": true, "login_s": 3.0}));
    }
}
