//! `cargo xtask bench`: measures a node that runs the programs of a release.
//!
//! Each benchmark prints one JSON line for each run, and a last one with the medians and the spread. Every benchmark
//! starts its own node in a new folder. CPU is the time that the scheduler has charged to each process. `cpu_share` is
//! the share of two cores that two busy threads got before the run.

mod app;
mod app_launch;
mod badges;
mod cgroup;
mod cluster;
mod conversations;
mod http;
mod idle;
mod low_load;
mod manager_pages;
mod messages;
mod node;
mod nodes;
mod original;
mod overload;
mod plugins;
mod pools;
mod procfs;
mod reactions;
mod reexec;
mod replacement;
mod report;
mod scrub;
mod search;
mod series;
mod settle;
mod soak;
mod startup;
mod throughput;
mod tokens;
mod wave;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::Value;
use xtask::build::{Profile, bin_dir, build_programs, target_dir};
use xtask::workspace::root;

use series::Series;

#[derive(Debug, Clone, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    benchmark: Benchmark,
    /// Runs of each benchmark; the last line has their medians
    #[arg(long, default_value_t = 5, global = true, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Measured time of a run with messages. Unit: seconds
    #[arg(long, default_value_t = 5, global = true)]
    seconds: u64,
    /// Lines added to the node's configuration
    #[arg(long, default_value = "", global = true)]
    config: String,
    /// Use the existing binaries without building them
    #[arg(long, global = true)]
    no_build: bool,
}

#[derive(Debug, Clone, Subcommand)]
enum Benchmark {
    /// Tables of the page on performance, as Markdown. With `--runs 1 --seconds 4` about 15 minutes. Needs root
    Report(report::ReportOptions),
    /// The load of an app: 6,000 chats, half of the receivers offline, webhooks, read marks and conversation syncs
    App(app::AppOptions),
    /// The load of an app on three nodes for an hour, with retention, a backup, a roll and a kill. Needs root
    Soak(soak::SoakOptions),
    /// Durable SEND, SENDACK, RECV, RECVACK between pairs
    Send(throughput::SendOptions),
    /// Latency of a single message, and of 64 messages in flight on 64 connections
    Latency,
    /// Costs on a quiet node: a single message, one message a second, idle time, a page of history
    #[command(name = "lone")]
    LowLoad {
        /// Program of the original server, whose single message and idle time are measured too
        #[arg(long, value_name = "FILE")]
        original: Option<PathBuf>,
        /// Folder with the programs of another build, to be measured alternately with this build
        #[arg(long = "against", value_name = "DIR")]
        baseline: Option<PathBuf>,
    },
    /// CPU time and latency at a fixed rate, with senders that do not wait for responses
    Rate {
        /// Messages a second
        #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..))]
        rate: u32,
        /// Folder with the programs of another build, to be measured alternately with this build
        #[arg(long = "against", value_name = "DIR")]
        baseline: Option<PathBuf>,
    },
    /// Goodput, latency and recovery when clients offer more than the nodes can store. Needs root
    Overload(overload::OverloadOptions),
    /// 15,000 clients log in at once and sync their conversations, beside users who send. A CPU quota needs root
    Wave(wave::WaveOptions),
    /// Scaling of the pools, whose workers each have a CPU quota: goodput, moves, a changing load. Needs root
    Pools(pools::PoolsOptions),
    /// Latency of personal messages beside a burst in a group of 100,000
    Burst {
        /// Folder with the programs of another build, to be measured alternately with this build
        #[arg(long = "against", value_name = "DIR")]
        baseline: Option<PathBuf>,
    },
    /// Latency of 20 users beside one user who sends a message a second on each of 2,000 connections
    Fairness {
        /// Folder with the programs of another build, to be measured alternately with this build
        #[arg(long = "against", value_name = "DIR")]
        baseline: Option<PathBuf>,
    },
    /// One group of 1,000 online members
    Fanout(throughput::FanoutOptions),
    /// PING and PONG in the gateway
    Echo,
    /// User memory of an idle connection, binary TCP and WebSocket, or after a burst of messages
    Idle(idle::IdleOptions),
    /// How long 10,000 clients wait while the gateway's program is replaced
    #[command(name = "exchange")]
    Reexec,
    /// Cold start to ready: empty, and with 1,000,000 messages in 10,000 channels after a clean stop
    Start {
        /// Folder with the programs of another build, to be measured alternately with this build
        #[arg(long = "against", value_name = "DIR")]
        baseline: Option<PathBuf>,
    },
    /// Latency of SENDACK with and without a scrub of 1,000,000 messages
    Scrub,
    /// 1,024 slot groups: start, idle CPU, memory
    Groups,
    /// CPU time of `/conversation/sync` for different numbers of conversations
    Conversations,
    /// CPU time of `/conversations/unread` for 100 users with 200 unread chats each
    Badges,
    /// CPU time of the badges of 100 members just after 0, 20,000 and 200,000 messages of their group have expired
    #[command(name = "expired")]
    BadgesAfterExpiry,
    /// CPU time of a reaction and of a message in a group with 300 online members, including what their devices fetch
    ReactionCost,
    /// Requests, time and CPU time to show the totals of a message with 5,000 reactions
    ReactionTotals,
    /// Notices to a member while 1,000 others react to one message within a second
    Reactions,
    /// CPU time of the requests that an app sends when it is opened: login, conversations, commands, history
    #[command(name = "opening")]
    AppLaunch {
        /// Program of the original server, to be measured alternately with this build
        #[arg(long, value_name = "FILE")]
        original: Option<PathBuf>,
        /// Folder with the programs of another build, to be measured alternately with this build
        #[arg(long = "against", value_name = "DIR", conflicts_with = "original")]
        baseline: Option<PathBuf>,
    },
    /// Searches in 100,000 messages of a user, and their effect on the SENDs of others
    Search {
        /// Messages of other users on the node
        #[arg(long, default_value_t = 10_000_000)]
        other_messages: u64,
    },
    /// Cost of a message with 0, 1 and 3 plugins
    Plugins,
    /// CPU time per message for different numbers of connections and channels
    #[command(name = "sizes")]
    Scaling,
    /// Pages of the manager, with 100 and with many users and channels
    Pages {
        /// Number of users, and also of channels, on the large node
        #[arg(long = "many", value_name = "MANY", default_value_t = 100_000)]
        user_count: u32,
    },
    /// Clusters whose nodes have equal CPU quotas: rates as multiples of one node, and pauses. Needs root
    Nodes(nodes::NodesOptions),
    /// Replacement of a dead node over slow links, under load: its duration, and the pauses of each shard. Needs root
    #[command(name = "replace")]
    Replacement(replacement::ReplacementOptions),
    /// `send`, `latency`, `fanout`, `echo`, `idle`, `start` and `groups`
    All,
}

/// Settings and state that all benchmarks share.
#[derive(Debug)]
struct Bench {
    /// Folder of the programs.
    bin_dir: PathBuf,
    runs: u32,
    seconds: u64,
    config: String,
    /// Further variables for the nodes of a cluster.
    env: &'static [(&'static str, &'static str)],
}

pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    match &options.benchmark {
        Benchmark::Report(report_options) => report_options.check()?,
        Benchmark::App(app_options) => app_options.check()?,
        Benchmark::Soak(_) => cluster::check_sizes(&[soak::NODES])?,
        Benchmark::Nodes(nodes_options) => nodes_options.check()?,
        Benchmark::Replacement(_) => cluster::check_sizes(&[replacement::SIZE.nodes])?,
        Benchmark::Overload(overload_options) => overload_options.check()?,
        Benchmark::Wave(wave_options) => wave_options.check()?,
        Benchmark::Pools(pools_options) => pools_options.check()?,
        _ => {}
    }
    let root = root();
    let bin_dir = match &options.benchmark {
        _ if options.no_build => bin_dir(&target_dir(&root), Profile::Dist),
        _ => build_programs(&root, Profile::Dist, &["wk-load"])?,
    };
    let bench =
        Bench { bin_dir, runs: options.runs, seconds: options.seconds, config: options.config.clone(), env: &[] };
    match &options.benchmark {
        Benchmark::Report(report_options) => bench.report(report_options),
        Benchmark::App(app_options) => bench.app(app_options),
        Benchmark::Soak(soak_options) => bench.soak(soak_options),
        Benchmark::Send(send_options) => bench.send(send_options),
        Benchmark::Latency => bench.latency(),
        Benchmark::LowLoad { original, baseline } => bench.low_load(original.as_deref(), baseline.as_deref()),
        Benchmark::Rate { rate, baseline } => bench.fixed_rate(*rate, baseline.as_deref()),
        Benchmark::Overload(overload_options) => bench.overload(overload_options),
        Benchmark::Wave(wave_options) => bench.wave(wave_options),
        Benchmark::Pools(pools_options) => bench.pools(pools_options),
        Benchmark::Burst { baseline } => bench.burst(baseline.as_deref()),
        Benchmark::Fairness { baseline } => bench.fairness(baseline.as_deref()),
        Benchmark::Fanout(fanout_options) => bench.fanout(fanout_options),
        Benchmark::Echo => bench.run_workload("echo", &messages::Workload::ECHO),
        Benchmark::Idle(idle_options) => bench.idle(idle_options),
        Benchmark::Reexec => bench.reexec(),
        Benchmark::Start { baseline } => bench.startup(baseline.as_deref()),
        Benchmark::Scrub => bench.scrub(),
        Benchmark::Groups => bench.groups(),
        Benchmark::Conversations => bench.conversations(),
        Benchmark::Badges => bench.badges(),
        Benchmark::BadgesAfterExpiry => bench.badges_after_expiry(),
        Benchmark::ReactionCost => bench.reaction_cost(),
        Benchmark::ReactionTotals => bench.reaction_totals(),
        Benchmark::Reactions => bench.reactions(),
        Benchmark::AppLaunch { original, baseline } => bench.app_launch(original.as_deref(), baseline.as_deref()),
        Benchmark::Search { other_messages } => bench.search(*other_messages),
        Benchmark::Plugins => bench.plugins(),
        Benchmark::Scaling => bench.scaling(),
        Benchmark::Pages { user_count } => manager_pages::run(&root, &bench.bin_dir, *user_count),
        Benchmark::Nodes(nodes_options) => bench.nodes(nodes_options),
        Benchmark::Replacement(replacement_options) => bench.replacement(replacement_options),
        Benchmark::All => bench.all(),
    }
}

/// Runs the most frequent work of a node, to collect profiles for the compiler. The sandbox is off, so that the
/// programs can write the profiles.
pub(crate) fn run_pgo_workload(bin_dir: &Path) -> anyhow::Result<()> {
    let bench = Bench {
        bin_dir: bin_dir.to_owned(),
        runs: 1,
        seconds: 10,
        config: "supervisor:\n  sandbox: off\n".to_owned(),
        env: &[],
    };
    bench.run_workload("send", &messages::Workload::SEND)?;
    bench.run_workload("fanout", &messages::Workload::FANOUT)?;
    bench.app_launch(None, None)?;
    bench.latency()
}

impl Bench {
    fn all(&self) -> anyhow::Result<()> {
        self.run_workload("send", &messages::Workload::SEND)?;
        self.latency()?;
        self.run_workload("fanout", &messages::Workload::FANOUT)?;
        self.run_workload("echo", &messages::Workload::ECHO)?;
        self.idle(&idle::IdleOptions::default())?;
        self.startup(None)?;
        self.groups()
    }

    /// Repeats `run`, and prints its lines and the medians.
    fn run_series(&self, name: &str, mut run: impl FnMut(u32) -> anyhow::Result<Value>) -> anyhow::Result<()> {
        let mut series = Series::new(name);
        for run_index in 0..self.runs {
            series.add(run(run_index)?)?;
        }
        series.finish().map(drop)
    }

    /// Like [`Self::run_series`], alternately with the programs of this build and those in `baseline`. Returns the
    /// medians of each.
    fn run_in_turns(
        &self,
        name: &str,
        baseline: Option<&Path>,
        run: impl Fn(&Path) -> anyhow::Result<Value>,
    ) -> anyhow::Result<Vec<Value>> {
        let mut builds = vec![(self.bin_dir.as_path(), Series::new(name))];
        builds.extend(baseline.map(|bin_dir| (bin_dir, Series::new(&format!("{name}-against")))));
        for _ in 0..self.runs {
            builds.iter_mut().try_for_each(|(bin_dir, series)| series.add(run(bin_dir)?))?;
        }
        builds.into_iter().map(|(_, series)| series.finish()).collect()
    }
}
