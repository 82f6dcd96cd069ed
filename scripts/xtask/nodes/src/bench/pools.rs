//! Benchmarks of scaling a pool. Each of its workers has a small CPU quota, so that two cores model a larger machine.
//! All rates are deliveries a second.

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};

use super::Bench;
use super::cluster::interrupt_flag;
use super::overload::check_gnuplot;
use super::procfs::descriptor_count;
use super::series::round;
use super::tokens::load_command;
use load::{PoolLoad, SENDERS, Sample};
use quota::WorkerQuota;

mod follow;
mod load;
mod quota;

const POOL_SIZES: [usize; 3] = [1, 2, 4];
/// Offered load during a move, as a multiple of the capacity.
const OVERLOAD: f64 = 3.0;
/// Load of the connected users during a wave, as a multiple of the capacity.
const WAVE_LOAD: f64 = 0.25;
/// Default quota in a wave, the same as in `bench wave`. Unit: percent of a core.
const WAVE_CPU_PERCENT: f64 = 5.0;
/// Longest duration of a wave. Unit: seconds.
const WAVE_SECONDS: u32 = 90;
/// Interval at which messages become due. Unit: ms.
const TICK_MS: f64 = 2.0;
/// Time for which the load continues after a move.
const AFTER_MOVE: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Args)]
pub(super) struct PoolsOptions {
    #[command(subcommand)]
    measure: Measure,
    /// Pools to measure; by default all, and `user` for `follow`
    #[arg(long, value_enum, value_delimiter = ',', global = true)]
    pools: Vec<Pool>,
    /// CPU quota of each worker, 0.5 to 100; by default 1, 2 for `follow`, and 5 in a wave. Unit: percent of a core
    #[arg(long, global = true)]
    cpu_percent: Option<f64>,
    /// Users in each channel, a divisor of 500; 2: personal chats. Deliveries to groups cost a push worker so little
    /// that two cores cannot saturate several
    #[arg(long, default_value_t = 2, global = true)]
    members: usize,
}

#[derive(Debug, Clone, Subcommand)]
enum Measure {
    /// Goodput with 1, 2 and 4 workers
    Goodput,
    /// Time that `wkctl scale` takes for a second worker, after `--seconds` of threefold overload
    Move {
        /// Clients of a wave of logins, during which the pool `user` is scaled too; 0: no wave
        #[arg(long, default_value_t = 15_000)]
        wave_clients: u32,
    },
    /// A pool of 1 to 4 workers under a load that triples, and later drops again
    Follow(FollowOptions),
}

#[derive(Debug, Clone, Args)]
struct FollowOptions {
    /// Busy share of one worker under the first load. Unit: percent
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(10..=80))]
    base_percent: u32,
    /// Duration of the tripled load. Unit: seconds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    peak_seconds: u32,
    /// Longest wait until the pool has shrunk. Unit: seconds
    #[arg(long, default_value_t = 600)]
    shrink_seconds: u32,
    /// Draw load, workers and latency of the last run into this SVG file. Needs gnuplot
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Pool {
    User,
    Channel,
    Push,
}

/// Settings that all runs with one pool share.
struct PoolBench<'a> {
    bench: &'a Bench,
    pool: Pool,
    cpu_percent: f64,
    members: usize,
    tick_ms: f64,
    interrupted: Arc<AtomicBool>,
}

impl PoolsOptions {
    /// Fails if the benchmark cannot run.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(nix::unistd::geteuid().is_root(), "a CPU quota needs root");
        ensure!(
            self.cpu_percent.is_none_or(|percent| (0.5..=100.0).contains(&percent)),
            "--cpu-percent must be 0.5 to 100"
        );
        ensure!(self.members >= 2, "--members must be at least 2");
        ensure!(SENDERS.is_multiple_of(self.members), "--members must be a divisor of {SENDERS}");
        if matches!(self.measure, Measure::Follow(FollowOptions { plot: Some(_), .. })) {
            check_gnuplot()?;
        }
        Ok(())
    }
}

impl Pool {
    fn name(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Channel => "channel",
            Self::Push => "push",
        }
    }
}

impl Bench {
    pub(super) fn pools(&self, options: &PoolsOptions) -> anyhow::Result<()> {
        let (default_pools, default_percent) = match options.measure {
            Measure::Follow(_) => ([Pool::User].as_slice(), 2.0),
            _ => (Pool::value_variants(), 1.0),
        };
        let pools = if options.pools.is_empty() { default_pools } else { &options.pools };
        let cpu_percent = options.cpu_percent.unwrap_or(default_percent);
        let tick_ms = match options.measure {
            // Wakeups must become as rare as CPU time. Otherwise they alone keep every worker busy, whatever its load.
            Measure::Follow(_) => TICK_MS * 100.0 / cpu_percent,
            _ => TICK_MS,
        };
        let members = options.members;
        for &pool in pools {
            let interrupted = interrupt_flag()?;
            let pool_bench = PoolBench { bench: self, pool, cpu_percent, members, tick_ms, interrupted };
            match &options.measure {
                Measure::Goodput => pool_bench.goodput()?,
                Measure::Move { wave_clients } => {
                    pool_bench.run_series("move", "1", |load| pool_bench.move_under_overload(load))?;
                    if pool == Pool::User && *wave_clients > 0 {
                        let cpu_percent = options.cpu_percent.unwrap_or(WAVE_CPU_PERCENT);
                        let wave_bench = PoolBench { cpu_percent, ..pool_bench };
                        wave_bench.run_series("move-wave", "1", |load| wave_bench.move_in_wave(load, *wave_clients))?;
                    }
                }
                Measure::Follow(follow_options) => {
                    pool_bench.run_series("follow", "{min: 1, max: 4}", |load| follow::run(load, follow_options))?;
                }
            }
        }
        Ok(())
    }
}

impl PoolBench<'_> {
    /// Runs `measure` on a new node for each run. `size`: the configured size of the pool.
    fn run_series(
        &self,
        name: &str,
        size: &str,
        measure: impl Fn(&mut PoolLoad<'_>) -> anyhow::Result<Value>,
    ) -> anyhow::Result<()> {
        let pool = self.pool.name();
        let config = format!("supervisor: {{cgroup: \"off\"}}\nworkers: {{{pool}: {size}}}\n{}", self.bench.config);
        self.bench.run_series(&format!("pools-{name}-{pool}"), |_| {
            // A drop of the quota kills its processes, so it must outlive the node.
            let quota = WorkerQuota::new(pool, self.cpu_percent);
            self.bench.with_node("pools", &config, |node| {
                let mut load = PoolLoad::start(self, node, &quota)?;
                let mut line = quota.apply_during(node, || measure(&mut load))?;
                line["messages"] = load.finish()?;
                line["cpu_percent"] = json!(self.cpu_percent);
                Ok(line)
            })
        })
    }

    fn goodput(&self) -> anyhow::Result<()> {
        self.run_series("goodput", "1", |load| {
            let mut line = json!({});
            let mut single_rate = None;
            for workers in POOL_SIZES {
                load.drain()?;
                load.scale(workers)?;
                // With the same users, each channel would get larger batches, and the goodput would grow too much.
                load.senders = SENDERS * workers;
                let sample = load.saturate(self.bench.seconds)?;
                let multiple = sample.rate_per_s / *single_rate.get_or_insert(sample.rate_per_s);
                line["multiples"][workers.to_string()] = json!(round(multiple));
                line[format!("workers_{workers}")] = json!(sample);
            }
            Ok(line)
        })
    }

    fn move_under_overload(&self, load: &mut PoolLoad<'_>) -> anyhow::Result<Value> {
        let capacity = load.saturate(self.bench.seconds)?.rate_per_s;
        let before = load.offer(capacity * OVERLOAD, Duration::from_secs(self.bench.seconds))?;
        measure_move(load, capacity, &before)
    }

    fn move_in_wave(&self, load: &mut PoolLoad<'_>, clients: u32) -> anyhow::Result<Value> {
        let capacity = load.saturate(self.bench.seconds)?.rate_per_s;
        let pids = load.node.pids();
        let wave_descriptors = descriptor_count(&pids) + clients as usize * 3 / 4;
        let addr = load.node.address("tcp")?;
        let mut command = load_command(&self.bench.bin_dir);
        command.args(["wave", "--addr", &addr, "--sender-addr", &addr, "--prefix", "wave", "--timeout", "10"]);
        command.args(["--senders", "20", "--rate", "50", "--connections", &clients.to_string()]);
        command.args(["--seconds", &WAVE_SECONDS.to_string()]).stdout(Stdio::null());
        let mut wave = command.spawn().context("run wk-load")?;
        let mut measure = || {
            while descriptor_count(&pids) < wave_descriptors {
                ensure!(wave.try_wait()?.is_none(), "the wave has ended before the move");
                load.offer(capacity * WAVE_LOAD, Duration::from_millis(500))?;
            }
            let before = load.offer(capacity * WAVE_LOAD, Duration::from_secs(1))?;
            let mut line = measure_move(load, capacity, &before)?;
            line["wave_outlasted_move"] = json!(wave.try_wait()?.is_none());
            anyhow::Ok(line)
        };
        let outcome = measure();
        wave.kill()?;
        wave.wait()?;
        outcome
    }
}

/// Adds a second worker, while the load of `before` continues.
fn measure_move(load: &mut PoolLoad<'_>, capacity: f64, before: &Sample) -> anyhow::Result<Value> {
    let start = Instant::now();
    let outcome = load.scale(2);
    let move_s = round(start.elapsed().as_secs_f64());
    let during = load.sample()?;
    let after = load.offer(before.offered_per_s, AFTER_MOVE)?;
    let error = outcome.err().map(|err| format!("{err:#}"));
    Ok(json!({"move_s": move_s, "error": error, "capacity_per_s": capacity, "before": before, "during": during,
        "after": after}))
}
