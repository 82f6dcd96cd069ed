//! Load generator: many clients of the binary protocol on one thread. It also reads from the kernel how much CPU time
//! the server has used.
//!
//! Each run prints one line of JSON. `cargo xtask bench` starts a node, runs this program several times and prints
//! medians.

mod app;
mod app_launch;
mod client;
mod cpu;
mod echo;
mod fanout;
mod http;
mod idle;
mod paced;
mod pauses;
mod rate;
mod reexec;
mod report;
mod route;
mod runner;
mod send;
mod wave;
mod ws;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

/// Load generator of the WuKongIM benchmarks.
#[derive(Debug, Parser)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Pairs of users: SEND, SENDACK, RECV, RECVACK.
    Send(Options),
    /// Like `send`, but the users send at random times and at a fixed total rate, without waiting for responses.
    Rate(Options),
    /// The traffic of an app. `setup` must run first, with the same `--prefix`, `--connections` and `--token`.
    App {
        #[arg(value_enum)]
        load: app::Load,
        #[command(flatten)]
        options: Options,
    },
    /// PING and PONG only.
    Echo(Options),
    /// One group; one member sends, all others receive.
    Fanout(Options),
    /// Connections that log in and stay silent until standard input ends. With `--messages`, each first receives that
    /// many, and confirms them after the last one.
    Idle(Options),
    /// Connections during a replacement of the gateway's program. `--senders` of them send PINGs.
    #[command(name = "exchange")]
    Reexec(Options),
    /// Users who open their apps again and again: a login, and then each `--request`.
    #[command(name = "opening")]
    AppLaunch(Options),
    /// Users who send at the rates that standard input gives. Finds lost, duplicated and reordered deliveries.
    Paced {
        /// Users in each channel.
        #[arg(long, default_value_t = 2)]
        members: usize,
        /// Interval at which messages become due. Unit: ms.
        #[arg(long, default_value_t = 2)]
        tick_ms: u64,
        #[command(flatten)]
        options: Options,
    },
    /// Pairs of users who send until standard input ends. Reports the longest wait of each for a SENDACK.
    Pauses(Options),
    /// All clients connect at once, and then send each `--request`, over `--in-flight` HTTP connections. Meanwhile,
    /// `--senders` other users send at `--rate`. The run ends after `--seconds` at the latest.
    Wave {
        /// TCP address for the senders.
        #[arg(long, value_name = "ADDR")]
        sender_addr: SocketAddr,
        /// A client gives up a login or a request after this time, and retries. Not set: never. Unit: seconds.
        #[arg(long)]
        timeout: Option<u64>,
        #[command(flatten)]
        options: Options,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Destination {
    /// Other users of the run.
    Online,
    /// Users who never log in.
    Offline,
    /// Each user writes to the group `<uid>-group`, which must exist.
    Group,
}

/// Options of a run.
#[derive(Debug, Clone, Args)]
struct Options {
    /// TCP addresses of the gateways, separated by commas. The users are spread evenly over them.
    #[arg(long = "addr", value_name = "ADDR", required = true, value_delimiter = ',')]
    addrs: Vec<SocketAddr>,
    /// For `app`, `opening`, `wave` and `--routed`: addresses of the HTTP APIs, in the order of `--addr`.
    #[arg(long = "api", value_name = "ADDR", value_delimiter = ',')]
    api_addrs: Vec<SocketAddr>,
    /// Each user connects to the node that `/route` names.
    #[arg(long, requires = "api_addrs")]
    routed: bool,
    /// For `opening` and `wave`: a POST request as `path=body`. `{uid}` in the body is the user. May be repeated.
    #[arg(long = "request", value_name = "REQUEST", value_parser = parse_request)]
    requests: Vec<(String, String)>,
    /// Number of connections.
    #[arg(long, default_value_t = 1000)]
    connections: usize,
    /// Number of the first user, so that several processes can share a prefix.
    #[arg(long, default_value_t = 0)]
    first: usize,
    /// Number of connections that send; 0: all.
    #[arg(long, default_value_t = 0)]
    senders: usize,
    /// Each sender writes in turn to this many users before it and after it; 0: only to its partner.
    #[arg(long, default_value_t = 0)]
    peers: usize,
    /// For `send`: who gets the messages.
    #[arg(long, value_enum, default_value_t = Destination::Online)]
    to: Destination,
    /// Send messages that the server does not store. In `fanout`, their receivers do not acknowledge them.
    #[arg(long)]
    no_persist: bool,
    /// Messages in flight per sending connection.
    #[arg(long, default_value_t = 1)]
    in_flight: usize,
    /// For `rate`: messages a second of all users together. For `fanout --until-delivered`: their limit; 0: none.
    #[arg(long, default_value_t = 0)]
    rate: u32,
    /// For `rate`: the rate before and after the measured time. The report then has the time of the recovery.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    normal_rate: Option<u32>,
    /// For `rate`: number of users who send one message a second instead. The report has their share of successes.
    #[arg(long, default_value_t = 0)]
    light_users: usize,
    /// All connections except those of the light users belong to one user.
    #[arg(long)]
    one_user: bool,
    /// Token of all users, as `/user/token` has stored it.
    #[arg(long, default_value = "")]
    token: String,
    /// `clients.secret` of the server. Without `--token`, each login gets a token that is signed with it.
    #[arg(long, env = "WK_CLIENTS_SECRET", hide_env_values = true)]
    secret: Option<String>,
    /// For `app`: address on which webhooks are received.
    #[arg(long, value_name = "ADDR")]
    backend: Option<SocketAddr>,
    /// For `app`: time that the backend takes for each webhook. Unit: ms.
    #[arg(long, default_value_t = 0)]
    backend_ms: u64,
    /// For `app mix`: follow each message by its id, wait for late deliveries and events, and report the missing ones.
    #[arg(long)]
    audit: bool,
    /// For `fanout`: a message is in flight until the members have received it, and not only until its SENDACK.
    #[arg(long)]
    until_delivered: bool,
    /// Pause of a sender after each SENDACK. Unit: ms.
    #[arg(long, default_value_t = 0)]
    pause: u64,
    /// Size of the payload before encryption. Unit: bytes.
    #[arg(long, default_value_t = 128)]
    payload: usize,
    /// End after this many messages; 0: end after `--seconds`. `fanout` only stops sending.
    #[arg(long, default_value_t = 0)]
    messages: u64,
    /// Repeat a failed login this many times.
    #[arg(long, default_value_t = 0)]
    login_retries: u32,
    /// For `idle` and `wave`: connect with WebSocket. `--addr` must be the WebSocket listener.
    #[arg(long)]
    web_socket: bool,
    /// Use TLS, and trust the certificate authority in this PEM file.
    #[arg(long, value_name = "FILE", value_parser = parse_ca_file)]
    tls: Option<TlsClient>,
    /// Measured time. Unit: seconds.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Server process whose CPU time is measured, as `name=pid`. May be repeated.
    #[arg(long = "pid", value_parser = parse_pid)]
    pids: Vec<(String, u32)>,
    /// Prefix of uids, so that runs do not share channels.
    #[arg(long, default_value = "load")]
    prefix: String,
    /// Group for `fanout`; it must exist with members `<prefix>0..<prefix>N`.
    #[arg(long, default_value = "bench")]
    group: String,
}

/// Opens TLS sessions.
#[derive(Clone)]
struct TlsClient(TlsConnector);

impl std::fmt::Debug for TlsClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TlsClient")
    }
}

impl Options {
    fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

/// Address that user `index` connects to. `None`: there are no addresses.
fn pick_addr(addrs: &[SocketAddr], index: usize) -> Option<SocketAddr> {
    addrs.get(index.checked_rem(addrs.len())?).copied()
}

fn parse_ca_file(file: &str) -> Result<TlsClient, String> {
    let ca_cert = CertificateDer::from_pem_file(file).map_err(|e| format!("{file}: {e}"))?;
    let mut roots = RootCertStore::empty();
    roots.add(ca_cert).map_err(|e| e.to_string())?;
    let builder =
        ClientConfig::builder_with_provider(Arc::new(wk_tls::crypto_provider())).with_safe_default_protocol_versions();
    let mut config = builder.map_err(|e| e.to_string())?.with_root_certificates(roots).with_no_client_auth();
    // All clients share this configuration, but one must not resume the session of another.
    config.resumption = Resumption::disabled();
    Ok(TlsClient(TlsConnector::from(Arc::new(config))))
}

fn parse_request(text: &str) -> Result<(String, String), String> {
    let (path, body) = text.split_once('=').ok_or("expected path=body")?;
    Ok((path.to_owned(), body.to_owned()))
}

fn parse_pid(text: &str) -> Result<(String, u32), String> {
    let (name, pid) = text.split_once('=').ok_or("expected name=pid")?;
    Ok((name.to_owned(), pid.parse().map_err(|e| format!("{pid}: {e}"))?))
}

fn main() -> anyhow::Result<()> {
    let cli = Cli::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let report = runtime.block_on(async {
        match &cli.command {
            Command::Send(options) => send::run(options).await.map(Some),
            Command::Rate(options) => rate::run(options).await.map(Some),
            Command::App { load, options } => app::run(*load, options).await,
            Command::Echo(options) => echo::run(options).await.map(Some),
            Command::Fanout(options) => fanout::run(options).await.map(Some),
            Command::Idle(options) => idle::run(options).await.map(|()| None),
            Command::Reexec(options) => reexec::run(options).await.map(|()| None),
            Command::AppLaunch(options) => app_launch::run(options).await.map(Some),
            Command::Paced { members, tick_ms, options } => {
                paced::run(options, *members, Duration::from_millis(*tick_ms)).await.map(|()| None)
            }
            Command::Pauses(options) => pauses::run(options).await.map(|()| None),
            Command::Wave { sender_addr, timeout, options } => {
                wave::run(options, *sender_addr, timeout.map(Duration::from_secs)).await.map(|()| None)
            }
        }
    })?;
    if let Some(report) = report {
        print_line(&serde_json::to_string(&report)?);
    }
    Ok(())
}

#[expect(clippy::print_stdout, reason = "the result of this tool")]
fn print_line(line: &str) {
    println!("{line}");
}
