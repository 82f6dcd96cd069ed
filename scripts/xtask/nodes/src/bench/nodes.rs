//! Benchmark of clusters of different sizes on one machine. Every node gets the same CPU quota and the same load, so
//! that the rates show what more machines would add.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum};
use serde_json::{Map, Value, json};
use xtask::steps::{Steps, print_status};

use super::Bench;
use super::cgroup::PERIOD_US;
use super::cluster::{
    API_PORT, BenchCluster, ClusterNode, ClusterSize, DEFAULT_SHARDS, Member, TCP_PORT, check_sizes, interrupt_flag,
};
use super::http::HttpClient;
use super::procfs::{total_cpu_ns, user_memory};
use super::series::{Series, as_f64, round};
use super::startup::sleep;
use super::tokens::load_command;

/// Users of the loads `messages` and `deliveries`, for each node.
const CONNECTIONS: usize = 1000;
/// Prefix of the uids of the load `messages`. With it, each shard gets 27 to 35 of 500 channels. CRC32 is linear,
/// so these nearly equal ids are skewed for some lengths: a prefix of six letters gives 11 to 51.
const SENDER_PREFIX: &str = "partner";
/// Messages in flight on each connection.
const MESSAGES_IN_FLIGHT: usize = 4;
/// Messages to the group that are not yet delivered.
const GROUP_MESSAGES_IN_FLIGHT: usize = 16;
/// Users who open their apps at the same time, for each node.
const READERS: usize = 200;
/// Prefix of the uids of these users.
const READER_PREFIX: &str = "reader";
/// Groups of each of these users.
const READER_GROUPS: usize = 200;
/// Groups whose history is read in an opening, and their number of messages. The other groups have one message.
const HISTORY_GROUPS: usize = 3;
const HISTORY_MESSAGES: usize = 15;
/// Senders whose pauses are measured, and the time between their messages. Unit: ms.
const PAUSE_SENDERS: usize = 60;
const PAUSE_INTERVAL_MS: usize = 100;
/// Time in which a cluster finishes the work of the previous step.
const SETTLE_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Args)]
pub(super) struct NodesOptions {
    /// Sizes of the clusters: 1, or 3 to 9. Multiples are printed after a cluster of 1
    #[arg(long, value_delimiter = ',', default_value = "1,3,5", value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: Vec<u8>,
    /// Copies of the messages in clusters with more nodes than this. `all,3` measures such clusters both ways
    #[arg(long, value_enum, value_delimiter = ',', default_value = "all")]
    copies: Vec<ReplicationFactor>,
    /// CPU quota of each node. Unit: percent of a core
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(5..=10_000))]
    cpu_percent: u32,
    /// Number of shards (`cluster.slotGroupCount`)
    #[arg(long, default_value_t = DEFAULT_SHARDS, value_parser = clap::value_parser!(u16).range(9..=1024))]
    shards: u16,
    /// Messages a second for each node in the load `rate`
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Users connect to the node that `/route` names for them, instead of any node
    #[arg(long)]
    routed: bool,
    /// What to measure
    #[arg(long, value_enum, value_delimiter = ',', default_value = "idle,openings,deliveries,rate,messages,pauses")]
    loads: Vec<Load>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ReplicationFactor {
    All,
    #[value(name = "3")]
    Three,
    #[value(name = "5")]
    Five,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Load {
    /// No clients, without the quota
    Idle,
    /// Openings of the app: login, 200 conversations, commands, three histories
    Openings,
    /// Deliveries to a group with 1,000 members on each node
    Deliveries,
    /// Stored messages at a fixed rate, without the quota
    Rate,
    /// Stored messages between pairs of users
    Messages,
    /// Waits for a SENDACK without a fault, during a drain, and after a kill. Runs last, once, and without the quota
    Pauses,
}

impl NodesOptions {
    /// Fails if the benchmark cannot run.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        check_sizes(&self.nodes)
    }

    /// Number of nodes and replication factor of each cluster to measure.
    fn clusters(&self) -> Vec<(u8, u8)> {
        let mut clusters = Vec::new();
        for &node_count in &self.nodes {
            let factors = self.copies.iter().map(|factor| match factor {
                ReplicationFactor::All => node_count,
                ReplicationFactor::Three => node_count.min(3),
                ReplicationFactor::Five => node_count.min(5),
            });
            clusters.extend(factors.collect::<BTreeSet<u8>>().into_iter().rev().map(|factor| (node_count, factor)));
        }
        clusters
    }
}

impl Bench {
    /// Measures each load on each size of cluster. A failed measurement does not stop the others.
    pub(super) fn nodes(&self, options: &NodesOptions) -> anyhow::Result<()> {
        let interrupted = interrupt_flag()?;
        let mut steps = Steps::default();
        let mut single_node_rates: BTreeMap<Load, f64> = BTreeMap::new();
        let mut summary = Vec::new();
        for (node_count, replication_factor) in options.clusters() {
            let suffix =
                if replication_factor < node_count { format!("-copies-{replication_factor}") } else { String::new() };
            let mut started = None;
            steps.run(&format!("start a cluster of {node_count}{suffix}"), || {
                let size = ClusterSize { nodes: node_count, replication_factor, shards: options.shards };
                started = Some(BenchCluster::start(self, &self.bin_dir, size, &interrupted)?);
                Ok(())
            });
            let Some(cluster) = started else { continue };
            for &load in options.loads.iter().filter(|load| **load != Load::Pauses) {
                let name = format!("nodes-{node_count}{suffix}-{load:?}").to_lowercase();
                steps.run(&name, || {
                    let baseline = single_node_rates.get(&load).copied();
                    let medians = self.measure_series(&cluster, load, options, Series::new(&name), baseline)?;
                    if node_count == 1 {
                        single_node_rates.extend(medians["rate_per_s"].as_f64().map(|rate| (load, rate)));
                    }
                    summary.push(summarize(&name, &medians));
                    Ok(())
                });
            }
            if node_count > 1 && options.loads.contains(&Load::Pauses) {
                for fault in [Fault::Baseline, Fault::Drain, Fault::Kill] {
                    let name = format!("nodes-{node_count}{suffix}-{fault:?}").to_lowercase();
                    steps.run(&name, || {
                        let line = self.measure_pauses(&cluster, fault)?;
                        summary.push(summarize(&name, &line));
                        Series::new(&name).add(line)
                    });
                }
            }
            ensure!(!interrupted.load(Ordering::Relaxed), "interrupted");
        }
        print_status(&summary.join("\n"));
        steps.finish()
    }

    /// Prints the runs of one load, and returns their medians. `baseline`: rate of a single node.
    fn measure_series(
        &self,
        cluster: &BenchCluster<'_>,
        load: Load,
        options: &NodesOptions,
        mut series: Series,
        baseline: Option<f64>,
    ) -> anyhow::Result<Value> {
        for run_index in 0..self.runs {
            cluster.set_quota(None)?;
            cluster.wait_balanced()?;
            let command = self.prepare_load(cluster, load, options, run_index)?;
            sleep(SETTLE_TIME);
            cluster.check_interrupt()?;
            let is_limited = !matches!(load, Load::Idle | Load::Rate);
            let cpu_percent = is_limited.then_some(options.cpu_percent);
            cluster.set_quota(cpu_percent.map(|percent| PERIOD_US / 100 * percent))?;
            let mut line = match command {
                Some(command) => measure_load(cluster, command)?,
                None => measure_idle(cluster, Duration::from_secs(self.seconds)),
            };
            cluster.set_quota(None)?;
            if let Some((rate, baseline)) = line["rate_per_s"].as_f64().zip(baseline) {
                line["multiple"] = json!(round(rate / baseline));
            }
            if load == Load::Messages {
                // Followers may still be applying the last entries.
                sleep(SETTLE_TIME);
                line["largest_message_share"] = json!(round(cluster.largest_message_share()?));
            }
            // Unequal numbers show that a node was marked as down during the run.
            let shard_counts: BTreeMap<String, u32> =
                cluster.members()?.iter().map(|member| (member.id.to_string(), member.shard_count())).collect();
            line["homes"] = json!(shard_counts);
            line["disk_bytes"] = json!(cluster.disk_bytes());
            line["cpu_percent"] = json!(cpu_percent);
            series.add(line)?;
        }
        series.finish()
    }

    /// Creates the data that a load needs, and returns its wk-load command. `None`: there is no load to generate.
    fn prepare_load(
        &self,
        cluster: &BenchCluster<'_>,
        load: Load,
        options: &NodesOptions,
        run_index: u32,
    ) -> anyhow::Result<Option<Command>> {
        let nodes: Vec<&ClusterNode> = cluster.nodes.iter().collect();
        let mut api = HttpClient::connect(&nodes.first().context("no node")?.address(API_PORT))?;
        let connections = CONNECTIONS * nodes.len();
        let mut command = match load {
            Load::Idle | Load::Pauses => return Ok(None),
            Load::Openings => {
                if run_index == 0 {
                    create_reader_groups(cluster, &mut api)?;
                }
                let mut command = self.load_command("opening", &nodes, READER_PREFIX, READERS * nodes.len());
                for (path, body) in opening_requests() {
                    command.args(["--request", &format!("{path}={body}")]);
                }
                command
            }
            Load::Deliveries => {
                let group = format!("member{run_index}x");
                create_group(&mut api, &group, &uids(&group, connections))?;
                let mut command = self.load_command("fanout", &nodes, &group, connections);
                command.args(["--group", &group, "--until-delivered"]);
                command.args(["--in-flight", &GROUP_MESSAGES_IN_FLIGHT.to_string()]);
                command
            }
            Load::Rate => {
                let mut command = self.load_command("rate", &nodes, &format!("{SENDER_PREFIX}0x"), connections);
                command.args(["--rate", &(options.rate as usize * nodes.len()).to_string()]);
                command
            }
            Load::Messages => {
                let mut command =
                    self.load_command("send", &nodes, &format!("{SENDER_PREFIX}{run_index}x"), connections);
                command.args(["--in-flight", &MESSAGES_IN_FLIGHT.to_string()]);
                command
            }
        };
        command.args(["--seconds", &self.seconds.to_string(), "--api", &join_addresses(&nodes, API_PORT)]);
        if options.routed {
            command.arg("--routed");
        }
        Ok(Some(command))
    }

    pub(super) fn load_command(
        &self,
        subcommand: &str,
        nodes: &[&ClusterNode],
        prefix: &str,
        connections: usize,
    ) -> Command {
        let mut command = load_command(&self.bin_dir);
        command.args([subcommand, "--addr", &join_addresses(nodes, TCP_PORT), "--prefix", prefix]);
        command.args(["--connections", &connections.to_string()]).stderr(Stdio::inherit());
        command
    }

    /// Longest wait of each sender during a fault of a node that does not serve. The senders use the other nodes.
    fn measure_pauses(&self, cluster: &BenchCluster<'_>, fault: Fault) -> anyhow::Result<Value> {
        cluster.set_quota(None)?;
        cluster.wait_balanced()?;
        sleep(SETTLE_TIME);
        let members = cluster.members()?;
        // The first node is spared, because `wkctl` talks to it.
        let first_id = cluster.nodes.first().context("no node")?.id;
        let candidates = members.iter().filter(|member| !member.serves && member.id != first_id);
        let target = candidates.max_by_key(|member| member.shard_count()).context("no follower")?;
        let target_node = cluster.nodes.iter().find(|node| node.id == target.id).context("an unknown member")?;
        let others: Vec<&ClusterNode> = cluster.nodes.iter().filter(|node| node.id != target.id).collect();
        let mut command = self.load_command("pauses", &others, "pause", PAUSE_SENDERS);
        command.args(["--pause", &PAUSE_INTERVAL_MS.to_string()]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut senders = command.spawn().context("run wk-load")?;
        let mut lines = BufReader::new(senders.stdout.take().context("wk-load has no pipe")?).lines();
        let mut next_line = || lines.next().context("wk-load has ended")?.context("read from wk-load");
        let outcome = next_line().and_then(|_| fault.inject(cluster, target_node));
        sleep(SETTLE_TIME);
        // This closes the standard input of wk-load, which then waits for its last SENDACKs and prints its report.
        let status = senders.wait()?;
        if fault == Fault::Drain {
            cluster.wkctl(&["nodes", "resume", &target.id.to_string()])?;
        }
        outcome?;
        ensure!(status.success(), "wk-load ended with {status}");
        let mut report: Value = serde_json::from_str(&next_line()?).context("read the report of wk-load")?;
        // A SEND needs two shards. This is the share of the senders for which neither is expected on the target.
        let other_share =
            1.0 - f64::from(target.shard_count()) / f64::from(members.iter().map(Member::shard_count).sum::<u32>());
        report["expected_unaffected_share"] = json!(round(other_share * other_share));
        Ok(report)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// No fault. It shows the waits that the load alone causes.
    Baseline,
    Drain,
    Kill,
}

impl Fault {
    /// Drains or kills a node, and returns when its shards have moved.
    fn inject(self, cluster: &BenchCluster<'_>, node: &ClusterNode) -> anyhow::Result<()> {
        match self {
            Self::Baseline => return Ok(()),
            Self::Drain => cluster.wkctl(&["nodes", "drain", &node.id.to_string()]).map(drop)?,
            Self::Kill => node.kill()?,
        }
        cluster.wait_until(|| {
            let has_shards = cluster.members()?.iter().any(|member| member.id == node.id && member.shard_count() > 0);
            ensure!(!has_shards, "node {} still has shards", node.id);
            Ok(())
        })
    }
}

/// Runs wk-load, and returns its rate with the CPU time of each node.
pub(super) fn measure_load(cluster: &BenchCluster<'_>, mut command: Command) -> anyhow::Result<Value> {
    for (name, pid) in cluster.nodes.iter().flat_map(ClusterNode::pids) {
        command.args(["--pid", &format!("{name}={pid}")]);
    }
    let output = command.output().context("run wk-load")?;
    ensure!(output.status.success(), "wk-load ended with {}", output.status);
    condense_report(&serde_json::from_slice(&output.stdout).context("read the report of wk-load")?)
}

/// Sums the CPU times in a report of wk-load by node and by program.
fn condense_report(report: &Value) -> anyhow::Result<Value> {
    // In an open loop, no goodput is a result too.
    let is_valid = |rate: &f64| *rate > 0.0 || report.get("offered_per_s").is_some();
    let rate = report["rate_per_s"].as_f64().filter(is_valid).context("nothing was completed")?;
    let mut by_node = BTreeMap::<&str, f64>::new();
    let mut by_program = BTreeMap::<&str, f64>::new();
    for (name, us) in report["cpu_us_per_msg"].as_object().into_iter().flatten() {
        let (program, _pid) = name.rsplit_once('/').context("a process without a pid")?;
        let (node, _) = program.split_once('/').context("a process without a node")?;
        *by_node.entry(node).or_default() += us.as_f64().unwrap_or(0.0);
        *by_program.entry(program).or_default() += us.as_f64().unwrap_or(0.0);
    }
    let mut line = json!({
        "cores": scale_values(&by_node, rate / 1e6),
        "node_cpu_us": scale_values(&by_node, 1.0),
        "program_cpu_us": scale_values(&by_program, 1.0),
        "client_cores": round(report["client_cpu_us"].as_f64().unwrap_or(0.0) * rate / 1e6),
    });
    let common_keys = ["rate_per_s", "refused", "p50_ms", "p99_ms", "server_cpu_us", "cpu_share"];
    let open_loop_keys =
        ["offered_per_s", "unanswered", "closed", "light_share", "light_refused", "recovery_s", "delivery_p99_ms"];
    for key in common_keys.into_iter().chain(open_loop_keys).filter(|key| report.get(key).is_some()) {
        line[key] = report[key].clone();
    }
    Ok(line)
}

fn scale_values(sums: &BTreeMap<&str, f64>, factor: f64) -> Map<String, Value> {
    sums.iter().map(|(name, us)| ((*name).to_owned(), json!(round(us * factor)))).collect()
}

/// Share of a core that each node uses without clients, and the memory of the largest node.
fn measure_idle(cluster: &BenchCluster<'_>, duration: Duration) -> Value {
    let start = Instant::now();
    let before: Vec<u64> = cluster.nodes.iter().map(|node| total_cpu_ns(&node.pids())).collect();
    sleep(duration);
    let mut cores = BTreeMap::new();
    for (node, before_ns) in cluster.nodes.iter().zip(before) {
        let spent_ms = as_f64(total_cpu_ns(&node.pids()).saturating_sub(before_ns)) / 1e6;
        cores.insert(node.id.to_string(), (spent_ms / start.elapsed().as_secs_f64()).round() / 1e3);
    }
    let memory_bytes = cluster.nodes.iter().map(|node| user_memory(&node.pids()).values().sum::<u64>()).max();
    json!({"cores": cores, "memory_mb": memory_bytes.unwrap_or(0) / 1_000_000, "start_s": cluster.start_time.as_secs()})
}

/// One line with the main figures of a measurement.
fn summarize(name: &str, line: &Value) -> String {
    let figures = ["rate_per_s", "multiple", "largest_message_share", "cores", "client_cores", "longest_ms"]
        .into_iter()
        .filter_map(|key| Some(format!("{key} {}", line.get(key)?)));
    format!("{name:<28} {}", figures.collect::<Vec<_>>().join(", "))
}

pub(super) fn join_addresses(nodes: &[&ClusterNode], port: u16) -> String {
    nodes.iter().map(|node| node.address(port)).collect::<Vec<_>>().join(",")
}

fn uids(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{prefix}{n}")).collect()
}

fn create_group(api: &mut HttpClient, id: &str, members: &[String]) -> anyhow::Result<()> {
    api.post("/channel", &json!({"channel_id": id, "channel_type": 2, "subscribers": members})).map(drop)
}

fn message_count(group: usize) -> usize {
    if group < HISTORY_GROUPS { HISTORY_MESSAGES } else { 1 }
}

/// Creates the groups of the users who open their apps, and waits until these users have all their conversations.
fn create_reader_groups(cluster: &BenchCluster<'_>, api: &mut HttpClient) -> anyhow::Result<()> {
    let readers = uids(READER_PREFIX, READERS * cluster.nodes.len());
    let mut members = readers.clone();
    members.push("speaker".to_owned());
    for group in 0..READER_GROUPS {
        cluster.check_interrupt()?;
        let id = format!("g{group}");
        create_group(api, &id, &members)?;
        let message = json!({
            "header": {"red_dot": 1}, "from_uid": "speaker", "channel_id": id, "channel_type": 2,
            "payload": "eHh4".repeat(36),
        });
        (0..message_count(group)).try_for_each(|_| api.post("/message/send", &message).map(drop))?;
    }
    readers.iter().try_for_each(|uid| {
        cluster.wait_until(|| {
            let response = api.post("/conversation/sync", &json!({"uid": uid, "msg_count": 1}))?;
            let count = serde_json::from_str::<Vec<Value>>(&response)?.len();
            ensure!(count == READER_GROUPS, "{uid} has {count} conversations");
            Ok(())
        })
    })
}

/// Paths and bodies of the requests of an app that is up to date. wk-load replaces `{uid}`.
fn opening_requests() -> Vec<(&'static str, Value)> {
    let last_seqs: Vec<String> = (0..READER_GROUPS).map(|n| format!("g{n}:2:{}", message_count(n))).collect();
    let conversations = json!({"uid": "{uid}", "version": 1, "last_msg_seqs": last_seqs.join("|"), "msg_count": 15});
    let mut requests =
        vec![("/conversation/sync", conversations), ("/message/sync", json!({"uid": "{uid}", "limit": 100}))];
    for group in 0..HISTORY_GROUPS {
        let id = format!("g{group}");
        let body = json!({"login_uid": "{uid}", "channel_id": id, "channel_type": 2, "limit": 15, "pull_mode": 1});
        requests.push(("/channel/messagesync", body));
    }
    requests
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_limited_only_in_larger_clusters() {
        let copies = vec![ReplicationFactor::All, ReplicationFactor::Three];
        let options = NodesOptions {
            nodes: vec![1, 3, 5],
            copies,
            cpu_percent: 30,
            shards: DEFAULT_SHARDS,
            rate: 1,
            routed: false,
            loads: Vec::new(),
        };
        assert_eq!(options.clusters(), [(1, 1), (3, 3), (5, 5), (5, 3)]);
    }

    #[test]
    fn cpu_time_is_summed_by_node_and_program() {
        let processes = json!({"1001/wk-worker/7": 10.0, "1001/wk-worker/8": 15.0, "1002/wk-cluster/9": 5.0});
        let line = condense_report(&json!({"rate_per_s": 10_000.0, "cpu_us_per_msg": processes})).unwrap();
        assert_eq!(line["node_cpu_us"], json!({"1001": 25.0, "1002": 5.0}));
        assert_eq!(line["program_cpu_us"], json!({"1001/wk-worker": 25.0, "1002/wk-cluster": 5.0}));
        assert_eq!(line["cores"], json!({"1001": 0.25, "1002": 0.05}));
        assert!(condense_report(&json!({"rate_per_s": 0.0})).is_err());
    }
}
