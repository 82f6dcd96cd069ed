//! `bench send` and `bench fanout`. Their options cover the loads with which other servers are compared.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use serde_json::json;
use xtask::steps::spinner;

use super::Bench;
use super::http::HttpClient;
use super::messages::Workload;
use super::original::OriginalServer;
use super::procfs::Pids;
use super::series::Series;

/// Members of each group of [`Destination::Group`].
const GROUP_MEMBERS: usize = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Destination {
    /// The users write to each other in pairs
    Online,
    /// Users who never log in
    Offline,
    /// Each user has a group of 100, whose other members are offline
    Group,
}

#[derive(Debug, Clone, Args)]
struct LoadSize {
    /// Number of connections
    #[arg(long, default_value_t = 1000)]
    connections: usize,
    /// Messages in flight per sender
    #[arg(long, default_value_t = 1)]
    in_flight: usize,
    /// Size of the payload before encryption. Unit: bytes
    #[arg(long, default_value_t = 128)]
    payload: usize,
}

#[derive(Debug, Clone, Args)]
pub(super) struct SendOptions {
    #[command(flatten)]
    size: LoadSize,
    /// Who gets the messages
    #[arg(long, value_enum, default_value_t = Destination::Online)]
    to: Destination,
    /// Program of the original server, to be measured alternately with this build
    #[arg(long, value_name = "FILE")]
    original: Option<PathBuf>,
}

#[derive(Debug, Clone, Args)]
pub(super) struct FanoutOptions {
    #[command(flatten)]
    size: LoadSize,
    /// A message is in flight until the members have received it, and not only until its SENDACK
    #[arg(long)]
    until_delivered: bool,
    /// Limit for the messages a second; 0: none
    #[arg(long, default_value_t = 0, requires = "until_delivered")]
    rate: u32,
    /// Send messages that are not stored, and that their receivers do not acknowledge
    #[arg(long, requires = "until_delivered")]
    no_persist: bool,
}

impl LoadSize {
    fn apply(&self, workload: Workload) -> Workload {
        Workload { connections: self.connections, in_flight: self.in_flight, payload_bytes: self.payload, ..workload }
    }
}

impl Bench {
    /// Each run has a new server, so that the background work of one does not slow down the other.
    pub(super) fn send(&self, options: &SendOptions) -> anyhow::Result<()> {
        const PREFIX: &str = "sender";
        let extra_args = match options.to {
            Destination::Online => &["--to", "online"],
            Destination::Offline => &["--to", "offline"],
            Destination::Group => &["--to", "group"],
        };
        let workload = options.size.apply(Workload { extra_args, ..Workload::SEND });
        let measure = |api: &str, tcp: &str, pids: &Pids, login_retries| {
            if options.to == Destination::Group {
                create_groups(api, PREFIX, workload.connections)?;
            }
            let progress = spinner("send messages");
            let report = self.run_load_at(tcp, pids, &Workload { login_retries, ..workload }, PREFIX);
            progress.finish_and_clear();
            report
        };
        let mut ours = Series::new("send");
        let mut original = options.original.as_ref().map(|program| (program, Series::new("send-original")));
        for _ in 0..self.runs {
            ours.add(self.with_node("send", &self.config, |node| {
                measure(&node.address("api")?, &node.address("tcp")?, &node.pids(), 0)
            })?)?;
            if let Some((program, series)) = &mut original {
                let server = OriginalServer::start(program, self.data_dir("original"), "tokenAuthOn: false")?;
                // The original sometimes closes a connection during its login.
                series.add(measure(&server.api, &server.tcp, &server.pids(), 3)?)?;
            }
        }
        ours.finish()?;
        original.map_or(Ok(()), |(_, series)| series.finish().map(drop))
    }

    pub(super) fn fanout(&self, options: &FanoutOptions) -> anyhow::Result<()> {
        let extra_args: &[&str] = match (options.until_delivered, options.no_persist) {
            (true, true) => &["--until-delivered", "--no-persist"],
            (true, false) => &["--until-delivered"],
            (false, _) => &[],
        };
        let workload = options.size.apply(Workload { rate: options.rate, extra_args, ..Workload::FANOUT });
        self.run_workload("fanout", &workload)
    }
}

/// Creates the groups that `wk-load send --to group` writes to.
fn create_groups(api: &str, prefix: &str, count: usize) -> anyhow::Result<()> {
    let mut http = HttpClient::connect(api)?;
    (0..count).map(|index| format!("{prefix}{index}")).try_for_each(|uid| {
        let members: Vec<String> = (1..GROUP_MEMBERS).map(|n| format!("{uid}-{n}")).chain([uid.clone()]).collect();
        let group = json!({"channel_id": format!("{uid}-group"), "channel_type": 2, "subscribers": members});
        http.post_with_retry("/channel", &group)
    })
}
