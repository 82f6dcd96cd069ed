//! Controls `wk-load paced`, and measures the pool under its load.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Stdio};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use procfs::{CurrentSI, KernelStats};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::PoolBench;
use super::quota::{WorkerQuota, WorkerTimes};
use crate::bench::node::BenchNode;
use crate::bench::series::{as_f64, round};
use crate::bench::startup::sleep;
use crate::bench::tokens::load_command;

/// Users who send, in the load for one worker.
pub(super) const SENDERS: usize = 500;
pub(super) const CONNECTIONS: usize = 4 * SENDERS;
/// With this prefix, the users are spread evenly over the buckets.
const PREFIX: &str = "partner0x";
/// Load that loads the channels before the workers get their quotas. Unit: deliveries a second.
const WARM_UP_RATE: f64 = 2000.0;
const WARM_UP: Duration = Duration::from_secs(3);
/// A rate or window that is never reached.
const UNLIMITED: f64 = 1e9;
/// A closed loop keeps the deliveries of this time outstanding. That is several periods of the quota, and too little
/// for admission control to refuse messages. Unit: s.
const WINDOW_S: f64 = 0.4;
/// Unit: deliveries.
const WINDOW_MIN: f64 = 100.0;
/// Steps in which a closed loop finds its window.
const WINDOW_STEPS: usize = 5;
const STEP: Duration = Duration::from_millis(500);
/// Deliveries count as lost when none has arrived for this time.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const SCALE_TIMEOUT: &str = "60s";

/// Figures of the time since the previous sample.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Sample {
    pub(super) offered_per_s: f64,
    pub(super) refused_per_s: f64,
    pub(super) rate_per_s: f64,
    /// Time until the delivery.
    pub(super) p99_ms: f64,
    /// Backlog of deliveries at the end.
    pub(super) outstanding: u64,
    /// Processes of the pool at the end.
    pub(super) workers: usize,
    /// Share of their quotas that the workers have used.
    pub(super) quota_share: f64,
    /// Mean share of the time in which the workers ran, or waited for a CPU.
    pub(super) busy_share: f64,
    /// Share of the machine's CPU time that was idle.
    pub(super) idle_share: f64,
    /// Counts since the start of the load.
    #[serde(skip_serializing)]
    pub(super) totals: Value,
}

/// The running load. A drop ends it.
pub(super) struct PoolLoad<'a> {
    pub(super) node: &'a BenchNode,
    pub(super) senders: usize,
    settings: &'a PoolBench<'a>,
    quota: &'a WorkerQuota,
    generator: Child,
    responses: BufReader<ChildStdout>,
    rate: f64,
    window: f64,
    usage: CpuUsage,
}

/// Counters at one time.
struct CpuUsage {
    time: Instant,
    workers: BTreeMap<u32, WorkerTimes>,
    idle_ms: u64,
}

impl<'a> PoolLoad<'a> {
    pub(super) fn start(
        settings: &'a PoolBench<'a>,
        node: &'a BenchNode,
        quota: &'a WorkerQuota,
    ) -> anyhow::Result<Self> {
        let members = settings.members;
        if members > 2 {
            let uids: Vec<String> = (0..CONNECTIONS).map(|n| format!("{PREFIX}{n}")).collect();
            for (n, subscribers) in uids.chunks(members).enumerate() {
                let id = format!("{PREFIX}group{n}");
                node.post("/channel", &json!({"channel_id": id, "channel_type": 2, "subscribers": subscribers}))?;
            }
        }
        let mut command = load_command(&settings.bench.bin_dir);
        command.args(["paced", "--addr", &node.address("tcp")?, "--prefix", PREFIX]);
        command.args(["--connections", &CONNECTIONS.to_string(), "--members", &members.to_string()]);
        command.args(["--tick-ms", &format!("{:.0}", settings.tick_ms)]);
        let usage = CpuUsage::read(quota)?;
        let mut generator = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("run wk-load")?;
        let responses = BufReader::new(generator.stdout.take().context("wk-load has no pipe")?);
        let mut load =
            Self { node, senders: CONNECTIONS, settings, quota, generator, responses, rate: 0.0, window: 0.0, usage };
        load.run(WARM_UP_RATE, WARM_UP_RATE * WINDOW_S, WARM_UP)?;
        load.drain()?;
        load.senders = SENDERS;
        Ok(load)
    }

    /// Open loop. The load continues afterwards.
    pub(super) fn offer(&mut self, rate: f64, duration: Duration) -> anyhow::Result<Sample> {
        self.run(rate, UNLIMITED, duration)
    }

    /// Closed loop that keeps the pool busy. The load continues afterwards.
    pub(super) fn saturate(&mut self, seconds: u64) -> anyhow::Result<Sample> {
        let mut window = WINDOW_MIN;
        for _ in 0..WINDOW_STEPS {
            // A step can be slow or fast by chance, so it has only half of the weight.
            window = window.midpoint(self.run(UNLIMITED, window, STEP)?.rate_per_s * WINDOW_S).max(WINDOW_MIN);
        }
        let sample = self.run(UNLIMITED, window, Duration::from_secs(seconds))?;
        ensure!(sample.rate_per_s > 0.0, "nothing was delivered: {sample:?}");
        Ok(sample)
    }

    /// Stops sending, and waits for the outstanding deliveries.
    pub(super) fn drain(&mut self) -> anyhow::Result<Sample> {
        let mut last_progress = Instant::now();
        loop {
            let sample = self.offer(0.0, STEP)?;
            if sample.rate_per_s > 0.0 {
                last_progress = Instant::now();
            }
            if sample.outstanding == 0 || last_progress.elapsed() > DRAIN_TIMEOUT {
                return Ok(sample);
            }
        }
    }

    /// Returns when the workers have their buckets.
    pub(super) fn scale(&self, workers: usize) -> anyhow::Result<()> {
        let size = format!("worker.{}={workers}", self.settings.pool.name());
        let output = self.node.wkctl().args(["scale", &size, "--timeout", SCALE_TIMEOUT]).output()?;
        ensure!(output.status.success(), "wkctl scale {size}: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }

    /// Returns the totals of the run, with the deliveries that never came.
    pub(super) fn finish(mut self) -> anyhow::Result<Value> {
        self.drain()?;
        // The last SENDACKs and duplicates can come after the last delivery.
        let Sample { mut totals, outstanding, .. } = self.offer(0.0, STEP)?;
        totals["lost"] = json!(outstanding);
        Ok(totals)
    }

    pub(super) fn sample(&mut self) -> anyhow::Result<Sample> {
        ensure!(!self.settings.interrupted.load(Ordering::Relaxed), "interrupted");
        let input = self.generator.stdin.as_mut().context("wk-load has no pipe")?;
        writeln!(input, "{} {:.0} {}", self.rate, self.window, self.senders).context("write to wk-load")?;
        let mut line = String::new();
        self.responses.read_line(&mut line)?;
        let sample: Sample = serde_json::from_str(&line).context("read the response of wk-load")?;
        let before = std::mem::replace(&mut self.usage, CpuUsage::read(self.quota)?);
        let seconds = self.usage.time.duration_since(before.time).as_secs_f64();
        let workers = self.usage.workers.len();
        let mut spent_ns = 0;
        let mut busy_ns = 0;
        for (pid, times) in &self.usage.workers {
            let earlier = before.workers.get(pid).copied().unwrap_or_default();
            spent_ns += times.cpu_ns.saturating_sub(earlier.cpu_ns);
            busy_ns += times.busy_ns.saturating_sub(earlier.busy_ns);
        }
        let worker_s = seconds * as_f64(workers.max(1) as u64);
        let machine_s = seconds * as_f64(std::thread::available_parallelism()?.get() as u64);
        let quota_share = round(as_f64(spent_ns) / 1e9 / (worker_s * self.quota.cores));
        let busy_share = round(as_f64(busy_ns) / 1e9 / worker_s);
        let idle_share = round(as_f64(self.usage.idle_ms.saturating_sub(before.idle_ms)) / 1e3 / machine_s);
        Ok(Sample { workers, quota_share, busy_share, idle_share, ..sample })
    }

    fn run(&mut self, rate: f64, window: f64, duration: Duration) -> anyhow::Result<Sample> {
        self.rate = rate;
        self.window = window;
        self.sample()?;
        sleep(duration);
        self.sample()
    }
}

impl Drop for PoolLoad<'_> {
    fn drop(&mut self) {
        // An error means that it has already ended.
        self.generator.kill().ok();
        self.generator.wait().ok();
    }
}

impl CpuUsage {
    fn read(quota: &WorkerQuota) -> anyhow::Result<Self> {
        let cpu = KernelStats::current()?.total;
        let idle_ms = cpu.idle_ms() + cpu.iowait_ms().unwrap_or(0);
        Ok(Self { time: Instant::now(), workers: quota.worker_times(), idle_ms })
    }
}
