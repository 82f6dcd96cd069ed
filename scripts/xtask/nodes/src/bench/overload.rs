//! Benchmarks with an open loop, whose senders do not wait for responses: a fixed rate, overload, and a busy group.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::{Value, json};
use xtask::steps::spinner;

use super::Bench;
use super::cgroup::PERIOD_US;
use super::cluster::{BenchCluster, ClusterNode, ClusterSize, DEFAULT_SHARDS, check_sizes, interrupt_flag};
use super::messages::Workload;
use super::node::BenchNode;
use super::nodes::measure_load;
use super::series::{Series, as_f64, round};

const CONNECTIONS: usize = 4_000;
/// Users who send one message a second, beside the others.
const LIGHT_USERS: &str = "20";
/// Time in which the capacity is measured.
const CAPACITY_SECONDS: &str = "8";
/// Load before and after the measured time, as a share of the capacity.
const NORMAL_LOAD: f64 = 0.25;
/// During overload, admission control allows as many messages in flight as the nodes store in this time. Unit: s.
const ADMISSION_WINDOW_S: f64 = 0.25;
const BURST_MEMBERS: usize = 100_000;
const BURST_MESSAGES: u64 = 20_000;

#[derive(Debug, Clone, Args)]
pub(super) struct OverloadOptions {
    /// Size of the cluster: 1, or 3 to 9
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// CPU quota of all nodes together. It leaves the load generator enough to exceed the capacity. Unit: percent of a
    /// core
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(45..=10_000))]
    cpu_percent: u32,
    /// Offered loads, as multiples of the capacity
    #[arg(long, value_delimiter = ',', default_value = "3")]
    multiples: Vec<f64>,
    /// Folder with the programs of another build, to be measured alternately with this build
    #[arg(long = "against", value_name = "DIR")]
    baseline: Option<PathBuf>,
    /// Draw goodput and latency against the offered load into this PNG file. Needs gnuplot
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
}

impl OverloadOptions {
    /// Fails if the benchmark cannot run.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(self.multiples.iter().all(|multiple| *multiple > 0.0), "multiples must be greater than 0");
        if self.plot.is_some() {
            check_gnuplot()?;
        }
        check_sizes(&[self.nodes])
    }
}

impl Bench {
    /// CPU time and latency at a fixed rate.
    pub(super) fn fixed_rate(&self, rate: u32, baseline: Option<&Path>) -> anyhow::Result<()> {
        let workload = Workload { subcommand: "rate", rate, ..Workload::SEND };
        self.run_in_turns(&format!("rate-{rate}"), baseline, |bin_dir| {
            let start = |dir: &Path| BenchNode::start(bin_dir, dir, &self.config);
            self.with_custom_node("rate", |node| self.run_load(node, &workload, "rate"), start)
        })
        .map(drop)
    }

    /// Latency of personal messages while a burst in a large group is delivered.
    pub(super) fn burst(&self, baseline: Option<&Path>) -> anyhow::Result<()> {
        let burst = Workload { connections: 1, in_flight: 64, messages: BURST_MESSAGES, ..Workload::FANOUT };
        let chat = Workload { subcommand: "rate", connections: 2, rate: 20, ..Workload::SEND };
        let measure = |node: &BenchNode| {
            node.create_group("burst", BURST_MEMBERS)?;
            std::thread::scope(|scope| {
                let sender = scope.spawn(|| self.run_load(node, &burst, "burst"));
                let report = self.run_load(node, &chat, "chat");
                sender.join().ok().context("the sender of the burst has panicked")??;
                report
            })
        };
        self.run_in_turns("burst", baseline, |bin_dir| {
            self.with_custom_node("burst", measure, |dir| BenchNode::start(bin_dir, dir, &self.config))
        })
        .map(drop)
    }

    /// Latency of light users beside one user with many connections, each of which gets a copy of all their messages.
    pub(super) fn fairness(&self, baseline: Option<&Path>) -> anyhow::Result<()> {
        let extra_args = &["--one-user", "--light-users", LIGHT_USERS];
        let workload = Workload { subcommand: "rate", connections: 2_020, rate: 2_000, extra_args, ..Workload::SEND };
        self.run_in_turns("fairness", baseline, |bin_dir| {
            let start = |dir: &Path| BenchNode::start(bin_dir, dir, &self.config);
            self.with_custom_node("fairness", |node| self.run_load(node, &workload, "user"), start)
        })
        .map(drop)
    }

    /// Measures the capacity of this build with a closed loop, and then offers multiples of it to new clusters.
    pub(super) fn overload(&self, options: &OverloadOptions) -> anyhow::Result<()> {
        let interrupted = interrupt_flag()?;
        let size = ClusterSize { nodes: options.nodes, replication_factor: options.nodes, shards: DEFAULT_SHARDS };
        let measure = |bin_dir: &Path, subcommand: &str, args: &[&str]| {
            let progress = spinner(&format!("wk-load {subcommand} {}", args.join(" ")));
            let cluster = BenchCluster::start(self, bin_dir, size, &interrupted)?;
            let nodes: Vec<&ClusterNode> = cluster.nodes.iter().collect();
            let mut command = self.load_command(subcommand, &nodes, "partner0x", CONNECTIONS);
            command.args(args);
            cluster.set_quota(Some(PERIOD_US / 100 * options.cpu_percent / u32::from(options.nodes)))?;
            let line = measure_load(&cluster, command);
            progress.finish_and_clear();
            line
        };
        let measure_capacity = |name: &str, in_flight: f64| {
            let per_sender = (in_flight / as_f64(CONNECTIONS as u64)).ceil();
            let senders = (in_flight / per_sender).ceil().to_string();
            let args = ["--seconds", CAPACITY_SECONDS, "--senders", &senders, "--in-flight", &per_sender.to_string()];
            let mut series = Series::new(name);
            (0..self.runs).try_for_each(|_| series.add(measure(&self.bin_dir, "send", &args)?))?;
            series.finish()?["rate_per_s"].as_f64().context("no capacity")
        };
        let capacity = measure_capacity("overload-capacity", as_f64(CONNECTIONS as u64))?;
        // Fewer messages in flight make smaller batches, so this is the capacity that shedding can reach.
        let window_capacity = measure_capacity("overload-window-capacity", capacity * ADMISSION_WINDOW_S)?;
        let rate = |multiple: f64| (capacity * multiple).ceil().to_string();
        let mut points = Vec::new();
        for multiple in &options.multiples {
            let offered = rate(*multiple);
            let normal = rate(NORMAL_LOAD);
            let seconds = self.seconds.to_string();
            let args =
                ["--rate", &offered, "--normal-rate", &normal, "--light-users", LIGHT_USERS, "--seconds", &seconds];
            points.push(self.run_in_turns(
                &format!("overload-{multiple}"),
                options.baseline.as_deref(),
                |bin_dir| {
                    let mut line = measure(bin_dir, "rate", &args)?;
                    line["multiple"] = json!(round(line["rate_per_s"].as_f64().unwrap_or(0.0) / capacity));
                    line["window_multiple"] =
                        json!(round(line["rate_per_s"].as_f64().unwrap_or(0.0) / window_capacity));
                    Ok(line)
                },
            )?);
        }
        options.plot.as_deref().map_or(Ok(()), |file| draw(file, &plot_script(&points, options.baseline.as_deref())?))
    }
}

/// Returns a script for gnuplot. Each point has the medians of this build, and then those of the baseline.
fn plot_script(points: &[Vec<Value>], baseline: Option<&Path>) -> anyhow::Result<String> {
    let baseline_name = baseline.and_then(Path::file_name).map(|name| name.to_string_lossy().replace('\'', ""));
    let names: Vec<String> = ["this build".to_owned()].into_iter().chain(baseline_name).collect();
    let mut script = String::from(
        "set terminal pngcairo size 1200,440 font 'sans,11' noenhanced\nset multiplot layout 1,2\nset grid\n\
         set key top left Left reverse\nset xlabel 'offered messages a second'\nset xrange [0:]\n\
         set style data linespoints\nset linetype 1 lc '#0072b2' lw 2 pt 7\nset linetype 2 lc '#d55e00' lw 2 pt 5\n",
    );
    let mut goodput = Vec::new();
    let mut latency = Vec::new();
    for (index, name) in names.iter().enumerate() {
        writeln!(script, "$build{index} << END")?;
        for line in points.iter().filter_map(|builds| builds.get(index)) {
            let [offered, rate, p50, p99] = ["offered_per_s", "rate_per_s", "p50_ms", "p99_ms"].map(|key| &line[key]);
            writeln!(script, "{offered} {rate} {p50} {p99}")?;
        }
        writeln!(script, "END")?;
        let style = index + 1;
        goodput.push(format!("$build{index} using 1:2 lt {style} title '{name}'"));
        latency.push(format!("$build{index} using 1:3 lt {style} title '{name}, p50'"));
        latency.push(format!("$build{index} using 1:4 lt {style} dt 2 title '{name}, p99'"));
    }
    writeln!(script, "set title 'Successful SENDACKs within 5 s, a second'\nset yrange [0:]")?;
    writeln!(script, "plot {}", goodput.join(", "))?;
    writeln!(script, "set title 'Time to a successful SENDACK, ms'\nset yrange [1:100000]\nset logscale y")?;
    writeln!(script, "set key bottom right\nplot {}", latency.join(", "))?;
    Ok(script)
}

pub(super) fn check_gnuplot() -> anyhow::Result<()> {
    Command::new("gnuplot").arg("--version").output().context("--plot needs gnuplot").map(drop)
}

pub(super) fn draw(file: &Path, script: &str) -> anyhow::Result<()> {
    let output = std::fs::File::create(file).with_context(|| format!("create {}", file.display()))?;
    let mut gnuplot = Command::new("gnuplot").stdin(Stdio::piped()).stdout(output).spawn().context("run gnuplot")?;
    gnuplot.stdin.take().context("gnuplot has no pipe")?.write_all(script.as_bytes())?;
    let status = gnuplot.wait()?;
    ensure!(status.success(), "gnuplot ended with {status}");
    Ok(())
}
