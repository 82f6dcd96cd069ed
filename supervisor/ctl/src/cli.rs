//! The command line of `wkctl`: help, manual pages and completions come from these definitions.

mod backup;
pub(crate) mod help;
mod import;
mod integrations;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::builder::ArgPredicate;
use clap::{Parser, Subcommand};
use wk_os::clock::millis;
use wk_proto::supervisor::v1 as pb;

pub(crate) use backup::{BackupArgs, RestoreArgs, SalvageArgs, VerifyArgs};
pub(crate) use import::ImportArgs;
pub(crate) use integrations::{AlertCommand, PluginCommand, WebhookCommand};

use crate::logs::Level;
use crate::scale::PoolResize;
use crate::time_arg::parse_past_time;

/// Controls a WuKongIM node.
#[derive(Debug, Parser)]
#[command(name = "wkctl", version, about = "Controls a WuKongIM node", max_term_width = 100,
    after_help = help::EXIT_CODES)]
pub struct Cli {
    /// Runtime folder of the node, or the folder above it
    #[arg(long, global = true, value_name = "DIR")]
    pub(crate) runtime: Option<PathBuf>,
    /// Node id, when several nodes run on this machine
    #[arg(long, global = true, value_name = "ID")]
    pub(crate) node: Option<u16>,
    /// Output format
    #[arg(short, long, global = true, value_name = "FORMAT", value_enum, default_value = "table")]
    pub(crate) output: OutputFormat,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    /// For people
    Table,
    /// JSON with a stable schema; streams (-f, -w, operations, events, logs) print one object per line
    Json,
    /// The same data as YAML; streams print one document per item, and operations print only their result
    Yaml,
    /// Names only
    Name,
}

/// Options that all commands with an operation share.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct OpOptions {
    /// Stop waiting after this time (exit code 9); the operation continues
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) timeout: Option<Duration>,
    /// Fail (exit code 75) instead of waiting for a conflicting operation
    #[arg(long)]
    pub(crate) no_wait: bool,
    /// Cancel the operation if this command is interrupted
    #[arg(long)]
    pub(crate) cancel_on_disconnect: bool,
    /// Idempotency key: a command with the same key joins the same operation, even after it has finished
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub(crate) key: String,
    /// Only show what would be done
    #[arg(long)]
    pub(crate) dry_run: bool,
}

impl OpOptions {
    /// Request for an operation with the options that all commands share.
    pub(crate) fn to_request(&self) -> pb::OpRequest {
        let no_wait = self.no_wait;
        let cancel_on_disconnect = self.cancel_on_disconnect;
        let idempotency_key = self.key.clone();
        pb::OpRequest { no_wait, cancel_on_disconnect, idempotency_key, ..Default::default() }
    }

    /// Options for the next step of a command that began at `started_at`. All steps share the timeout.
    pub(crate) fn remaining_since(&self, started_at: Instant) -> Self {
        let elapsed = Duration::from_millis(millis(started_at.elapsed()));
        Self { timeout: self.timeout.map(|timeout| timeout.saturating_sub(elapsed)), ..self.clone() }
    }
}

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct CheckArgs {
    /// Treat unknown configuration keys as errors
    #[arg(long)]
    pub(crate) strict: bool,
    /// Has no effect: every check refuses settings that are unsafe in production
    #[arg(long, hide = true)]
    production: bool,
}

/// Commands. The first paragraph of a comment is the summary in the overview ([`help`]).
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Shows the state of the daemons, clients and messages per second
    ///
    /// Exit code 0: all that should run are ready; 1: degraded; 3: all daemons are stopped; 69: no supervisor runs.
    /// Daemons that run without one are listed.
    Status {
        /// Daemons or instances
        names: Vec<String>,
        /// Redraw after each change
        #[arg(short, long)]
        watch: bool,
        /// For health checks: fail only if the node does not answer, or in the first minute of a start that does not
        /// wait for other nodes
        #[arg(long, conflicts_with_all = ["names", "watch"])]
        alive: bool,
        /// Also show the components of each daemon
        #[arg(long)]
        deep: bool,
        /// Show all columns even on a narrow terminal, including open files and the start count (GEN)
        #[arg(long)]
        wide: bool,
    },
    /// Shows a live view of the node; q ends it
    ///
    /// It has clients, messages per second, processes by CPU use, operations and recent events.
    Top,
    /// Starts the node, or the named daemons
    ///
    /// Also starts the daemons that they require. If no supervisor runs, starts the installed systemd unit. Without a
    /// unit, runs a supervisor in the background: with --config and --data, or else as at the last start.
    Start {
        /// Daemons or instances
        names: Vec<String>,
        /// Configuration file, for a node without a systemd unit; default: WK_CONFIG, or else ./wukongim.yaml
        #[arg(long, value_name = "FILE", conflicts_with_all = ["names", "no_rollback", "keep_going"])]
        config: Option<PathBuf>,
        /// Folder for data and logs, for a node without a systemd unit; overrides rootDir and dataDir
        #[arg(long, value_name = "DIR", conflicts_with_all = ["names", "no_rollback", "keep_going"])]
        data: Option<PathBuf>,
        /// If a daemon fails, keep the others running
        #[arg(long, conflicts_with = "keep_going")]
        no_rollback: bool,
        /// If a daemon fails, still start all that do not require it
        #[arg(long)]
        keep_going: bool,
        #[command(flatten)]
        op_options: OpOptions,
    },
    /// Stops the node, or the named daemons
    ///
    /// Without names, finishes the accepted work and stops all daemons in reverse order, also if their supervisor
    /// is dead. It warns first if the quorum of the cluster needs this node.
    Stop {
        /// Daemons or instances
        names: Vec<String>,
        /// First stop the daemons that require them
        #[arg(long, conflicts_with = "force_alone")]
        cascade: bool,
        /// Keep the daemons that require them running
        #[arg(long)]
        force_alone: bool,
        /// Shorten each stop deadline to one second
        #[arg(long)]
        fast: bool,
        /// Kill the processes at once
        #[arg(long)]
        now: bool,
        /// End the supervisor too
        #[arg(long)]
        supervisor: bool,
        #[command(flatten)]
        op_options: OpOptions,
    },
    /// Restarts the node, or the named daemons
    ///
    /// Named daemons restart one after another. Without names, the whole node stops and starts, which disconnects all
    /// clients; `wkctl roll` keeps them connected.
    Restart {
        /// Daemons or instances
        names: Vec<String>,
        /// Also restart the daemons that require them; these stop first and start last
        #[arg(long)]
        cascade: bool,
        /// Shorten each stop deadline to one second
        #[arg(long)]
        fast: bool,
        /// Kill the processes at once
        #[arg(long)]
        now: bool,
        /// Also show each step and its time when the whole node restarts
        #[arg(short, long)]
        verbose: bool,
        #[command(flatten)]
        op_options: OpOptions,
    },
    /// Restarts daemons one by one while clients stay connected
    ///
    /// Tries the installed programs first, and stops nothing if one cannot run. Stops at the first new
    /// process that fails, and returns to the previous programs. In both cases the exit code is 8.
    Roll {
        /// Daemons or instances
        names: Vec<String>,
        /// Instances of one daemon that may be down at the same time; default: 1, or as many as --surge adds
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
        max_unavailable: Option<u32>,
        /// Add N workers to each pool during its roll, so that the configured number is always ready
        #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true,
            value_parser = clap::value_parser!(u32).range(0..=63))]
        surge: u32,
        /// Stop after the first N instances, and print the command that continues
        #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
        canary: u32,
        /// Time that a new process must stay ready before the next one is replaced
        #[arg(long, value_name = "TIME", default_value = "2s", value_parser = humantime::parse_duration)]
        min_ready: Duration,
        #[command(flatten)]
        op_options: OpOptions,
    },
    /// Sets the number of workers in pools, or adds or removes some
    ///
    /// The new number overrides the configuration until POOL=auto, or until the configured size changes. Several pools
    /// are checked first, and then scaled one after another.
    Scale {
        /// worker.push=4 sets the number, =+1 adds a worker, =-1 removes one, =auto returns to the configuration
        #[arg(value_name = "POOL=N", required = true, value_delimiter = ',')]
        pools: Vec<PoolResize>,
        #[command(flatten)]
        op_options: OpOptions,
    },
    /// Explains why a daemon is not ready
    ///
    /// Shows the root cause, the last exit, log lines and restart backoff. After a crash, shows the lines before it
    /// and where the core dump is. For a stopped node, shows how it ended.
    Why {
        /// Daemon or instance; default: one that keeps the node from being ready
        name: Option<String>,
    },
    /// Shows the event log
    Events {
        /// Daemons or instances
        names: Vec<String>,
        /// Keep printing new events
        #[arg(short, long)]
        follow: bool,
        /// Only show newer events; takes an age (10m) or a time (2026-05-01 08:00, with or without a time zone)
        #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
        since: Option<u64>,
    },
    /// Shows the logs of the daemons, merged by time
    ///
    /// The name `supervisor` selects the supervisor's own log.
    Logs {
        /// Daemons or instances; default: all
        names: Vec<String>,
        /// Keep printing new lines
        #[arg(short, long)]
        follow: bool,
        /// Number of lines from each log; with --since, the default is 10000
        #[arg(short = 'n', long, default_value_t = 100, default_value_if("since", ArgPredicate::IsPresent, "10000"))]
        lines: u32,
        /// Only show newer lines; takes an age or a time, as for `events`
        #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
        since: Option<u64>,
        /// Only show lines of this level and more serious ones
        #[arg(short, long, value_enum, ignore_case = true)]
        level: Option<Level>,
    },
    /// Shows how long each daemon took in the last start
    Analyze {
        /// View to show
        #[arg(value_enum, default_value = "table")]
        view: AnalyzeView,
    },
    /// Shows the dependencies between the daemons
    Graph {
        /// Format of the graph
        #[arg(long, value_enum, default_value = "tree")]
        format: GraphFormat,
        /// Also show the current states
        #[arg(long)]
        live: bool,
    },
    /// Reads the configuration again
    ///
    /// Policies, deadlines and pool sizes apply at once, other keys when their daemons restart.
    Reload {
        /// Also do a rolling restart of the daemons that read a changed key
        #[arg(long)]
        apply: bool,
        /// Only show what would change
        #[arg(long)]
        dry_run: bool,
        /// Process id of the supervisor, for ExecReload= of its systemd unit
        #[arg(long, hide = true)]
        pid: Option<u32>,
    },
    /// Shows the settings of the running node
    ///
    /// Shows the source of each value, and the changes that are not in effect yet. Secrets are hidden.
    Config {
        /// Key, section or WK_* variable; default: all keys
        key: Option<String>,
    },
    /// Runs `wksupervisor check` on the configuration of the node
    ///
    /// Reads the file and the variables that the next reload or start would read. Exit code 78: it has found errors.
    Check(CheckArgs),
    /// Keeps daemons from being restarted
    ///
    /// Instances on hold are not restarted, not killed when they hang, and skipped by rolls.
    Hold {
        /// Daemons or instances
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Undoes `hold`
    Unhold {
        /// Daemons or instances
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Forgets crashes, and starts failed daemons at once
    ///
    /// Also starts instances that wait for a restart. After a fallback, the next process runs the installed program.
    Reset {
        /// Daemons or instances
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Sends a signal to a daemon
    Signal {
        /// Daemon or instance
        name: String,
        /// Name or number: USR1, SIGUSR1, 10
        #[arg(value_parser = parse_signal)]
        signal: i32,
    },
    /// Lists, waits for or cancels operations
    Op {
        #[command(subcommand)]
        command: OpCommand,
    },
    /// Writes a backup of the running node to one file
    #[command(after_help = backup::BACKUP_EXIT_CODES)]
    Backup(BackupArgs),
    /// Restores a backup, or checks that it is intact
    ///
    /// The node must be stopped, and its data folder must be empty.
    #[command(after_help = backup::RESTORE_EXIT_CODES)]
    Restore(RestoreArgs),
    /// Reads all data of the running node, to find damaged files
    #[command(after_help = backup::VERIFY_EXIT_CODES)]
    Verify(VerifyArgs),
    /// Copies the readable data of a damaged node into a new folder
    ///
    /// The node must be stopped. Its data folder is only read.
    #[command(after_help = backup::SALVAGE_EXIT_CODES)]
    Salvage(SalvageArgs),
    /// Imports the data of a running original WuKongIM 2.2
    ///
    /// Imports users, channels and messages. A second run imports what is new.
    #[command(after_help = import::IMPORT_EXIT_CODES)]
    Import(ImportArgs),
    /// Shows, drains or removes the nodes of the cluster
    ///
    /// Without a command, shows the nodes, whether their replicas are in sync, and any problems. SHARDS is the number
    /// of shards whose work a node does, and REPLICAS the number that it stores. A cluster has at most 16 nodes.
    /// Stop a node only while this says "One node may fail", or more.
    Nodes {
        #[command(subcommand)]
        command: Option<NodesCommand>,
    },
    /// Lists the named locks with their holders
    Locks,
    /// Repairs the conversations of users
    Conversations {
        #[command(subcommand)]
        command: ConversationsCommand,
    },
    /// Lists plugins with their state
    ///
    /// Also shows their version, calls, latency and last log lines.
    Plugins,
    /// Installs, configures, stops or removes a plugin
    Plugin {
        #[command(subcommand)]
        command: PluginCommand,
    },
    /// Lists webhooks with their state and backlog
    Webhooks,
    /// Tests a webhook, or handles the events that it did not accept
    Webhook {
        #[command(subcommand)]
        command: WebhookCommand,
    },
    /// Lists the receivers of alerts, and whether delivery works
    Alerts,
    /// Tests a receiver of alerts
    Alert {
        #[command(subcommand)]
        command: AlertCommand,
    },
    /// Manages access to the web pages for operators (port 5300)
    Manager {
        #[command(subcommand)]
        command: ManagerCommand,
    },
    /// Replaces the supervisor with the installed program
    ///
    /// All daemons keep running.
    Reexec,
    /// Before a node of systemd units stops, refuses new work and finishes the accepted work. Run by wk-quiesce.service
    #[command(hide = true)]
    Quiesce,
    /// Prints the metrics of all processes in Prometheus text format
    Metrics,
    /// Prints a completion script
    Completion {
        /// Shell
        #[arg(value_enum)]
        shell: Shell,
    },
    /// Prints the possible completions of a command line; called by the completion scripts
    #[command(hide = true)]
    Complete {
        /// Word break characters of bash (COMP_WORDBREAKS)
        #[arg(long)]
        breaks: Option<String>,
        /// The command line up to the cursor
        line: String,
    },
    /// Writes manual pages into a folder
    Man {
        /// Folder
        dir: PathBuf,
    },
}

/// Shells with completion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Shell {
    /// Source it, or put it into /usr/share/bash-completion/completions/wkctl
    Bash,
    /// Put it as _wkctl into a folder of $fpath
    Zsh,
    /// Put it into ~/.config/fish/completions/wkctl.fish
    Fish,
}

/// Commands about operations.
#[derive(Debug, Subcommand)]
pub(crate) enum OpCommand {
    /// Lists running, waiting and recently finished operations
    #[command(alias = "list")]
    Ls,
    /// Shows the output of an operation, waits until it ends, and returns its exit code
    Wait {
        /// Number of the operation
        id: u64,
        /// Wait this long at most (exit code 9)
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        timeout: Option<Duration>,
    },
    /// Cancels an operation; a start is rolled back, and a roll replaces no more instances
    Cancel {
        /// Number of the operation
        id: u64,
    },
}

/// Commands about the nodes of a cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum NodesCommand {
    /// Lists the nodes, like `wkctl nodes`
    #[command(alias = "ls")]
    List,
    /// Shows the history of the cluster: lost nodes, failovers, moves and repairs
    ///
    /// Every node keeps the last 500 events, and shows them also without a quorum.
    #[command(alias = "history")]
    Events {
        /// Only show newer events; takes an age (10m) or a time (2026-05-01 08:00, with or without a time zone)
        #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
        since: Option<u64>,
    },
    /// Enables the features that all nodes support; the previous release cannot be used afterwards
    Upgrade,
    /// Shows or sets the number of nodes that keep the messages of each shard
    ///
    /// By default all nodes keep all messages. With 3 or 5, each node needs less disk space, but fewer nodes may fail.
    /// The replicas move in the background. Users, channels and conversations stay on all nodes.
    Copies {
        /// New number of copies; without it, shows the current one
        #[arg(value_enum, ignore_case = true, allow_negative_numbers = true)]
        number: Option<ReplicationFactor>,
        /// Confirm a lower number, which deletes replicas
        #[arg(long)]
        yes: bool,
    },
    /// Moves the work of a node to the others and waits for that; the drained node keeps its replicas and its clients
    ///
    /// If its shards cannot be moved in four attempts, they fail over, and its clients have to reconnect. It
    /// warns first if the quorum needs this node, so that it must not be stopped.
    Drain {
        /// Node id
        #[arg(value_parser = clap::value_parser!(u16).range(1..=1023))]
        id: u16,
    },
    /// Undoes `drain`, so that the node is available for failover again; its shards return after 30 s
    Resume {
        /// Node id
        #[arg(value_parser = clap::value_parser!(u16).range(1..=1023))]
        id: u16,
    },
    /// Moves the shards of a node to the others, and removes it permanently; its id cannot be used again
    ///
    /// If `wkctl nodes copies` has set a number, this also waits until the replicas of the node have moved, which can
    /// take hours. To cancel the removal, interrupt this command and run `wkctl nodes resume`.
    ///
    /// With an address, the command is safe to repeat: it also drains a serving node, waits until the replicas of the
    /// other nodes are complete, and succeeds if no node has that address.
    ///
    /// With --force, it removes nodes that are lost for good, although shards have no majority without them. Each such
    /// shard continues from its most complete replica, so its newest messages may be lost. Without --yes, this only
    /// shows what would happen.
    Remove {
        /// Node id, or the address that `wkctl nodes` shows; several only with --force
        #[arg(value_name = "NODE", value_parser = parse_node, required = true, value_delimiter = ',')]
        nodes: Vec<NodeRef>,
        /// Remove nodes that no member can reach, and restart the shards that lost their majority with them
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation on a terminal; a forced removal always needs this
        #[arg(long)]
        yes: bool,
    },
}

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeRef {
    Id(u16),
    Address(wk_config::HostPort),
}

fn parse_node(text: &str) -> Result<NodeRef, &'static str> {
    if let Ok(id) = text.parse()
        && (1..=1023).contains(&id)
    {
        return Ok(NodeRef::Id(id));
    }
    wk_config::HostPort::parse_cluster_addr(text)
        .map(NodeRef::Address)
        .ok_or("expected an id in 1..=1023, or host:port")
}

/// Number of nodes that keep the messages of each shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ReplicationFactor {
    /// One node may fail
    #[value(name = "3")]
    Three,
    /// Two nodes may fail, if the cluster has at least five
    #[value(name = "5")]
    Five,
    /// Every node keeps all messages
    All,
}

/// Commands about conversations.
#[derive(Debug, Subcommand)]
pub(crate) enum ConversationsCommand {
    /// Creates missing conversations, with all messages marked as read; the job continues if this command is
    /// interrupted
    Rebuild,
}

/// Commands about the pages for operators.
#[derive(Debug, Subcommand)]
pub(crate) enum ManagerCommand {
    /// Makes a new password for admin and shows it once; all sessions of admin end
    Password {
        /// Read the new password from the first line of standard input
        #[arg(long)]
        stdin: bool,
    },
}

/// Views of a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum AnalyzeView {
    /// All phases of each component
    Table,
    /// Time that each component took itself, slowest first
    Blame,
    /// The chain of components that determined the total time
    CriticalChain,
    /// Timeline with a bar for each component
    Plot,
}

/// Forms of the graph.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum GraphFormat {
    /// For people
    Tree,
    /// Graphviz
    Dot,
    /// Mermaid, for documents
    Mermaid,
}

fn parse_signal(text: &str) -> Result<i32, String> {
    if let Ok(number) = text.parse::<i32>() {
        return if (1..=64).contains(&number) { Ok(number) } else { Err("signals are 1 to 64".into()) };
    }
    let upper = text.to_ascii_uppercase();
    let name = if upper.starts_with("SIG") { upper } else { format!("SIG{upper}") };
    let signal: nix::sys::signal::Signal = name.parse().map_err(|_| format!("there is no signal {text:?}"))?;
    Ok(signal as i32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn clap_definitions_are_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn parses_signal_by_name_or_number() {
        assert_eq!([parse_signal("usr1"), parse_signal("SIGUSR1"), parse_signal("10")], [Ok(10), Ok(10), Ok(10)]);
        assert!(parse_signal("nothing").is_err());
        assert!(parse_signal("99").is_err());
    }
}
