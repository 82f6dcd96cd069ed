//! Result of one run.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::Options;
use crate::app::Findings;
use crate::cpu::{ProcSnapshot, as_f64, process_cpu_ns, round_to_3_decimals};

/// Result of one run. Rates per second, times in ms, CPU in µs per message.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    pub(crate) bench: &'static str,
    pub(crate) connections: usize,
    pub(crate) in_flight: usize,
    pub(crate) messages: u64,
    pub(crate) refused: u64,
    pub(crate) received: u64,
    pub(crate) rate_per_s: f64,
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) cpu_us_per_msg: BTreeMap<String, f64>,
    pub(crate) server_cpu_us: f64,
    /// CPU time of the server's busiest threads.
    pub(crate) threads_us: BTreeMap<String, f64>,
    /// Highest possible rate if the busiest thread had a whole core. More processors cannot raise it.
    pub(crate) busiest_per_s: f64,
    pub(crate) client_cpu_us: f64,
    /// Context switches of the server's processes per message.
    pub(crate) switches: f64,
    /// Writes of the server's processes per message. Each one wakes another thread or process, or goes to a file.
    pub(crate) writes: f64,
    pub(crate) cpu_share: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) audit: Option<Findings>,
    /// Figures that only this kind of run has.
    #[serde(flatten)]
    pub(crate) details: BTreeMap<&'static str, f64>,
}

/// Numbers that a run has counted.
#[derive(Debug, Default)]
pub(crate) struct RunCounts {
    pub(crate) messages: u64,
    pub(crate) refused: u64,
    /// RECVs, each answered with a RECVACK.
    pub(crate) received: u64,
    /// Unit: µs.
    pub(crate) latencies_us: Vec<u32>,
}

/// Counters at the beginning and end of the measured time.
#[derive(Debug)]
pub(crate) struct Measurement {
    pub(crate) before: ProcSnapshot,
    pub(crate) after: ProcSnapshot,
    pub(crate) client_cpu_ns: u64,
    pub(crate) elapsed: Duration,
    pub(crate) cpu_share: f64,
}

impl Measurement {
    /// Runs a future. Returns the counters from before and after it, and its output.
    pub(crate) async fn run<T>(options: &Options, cpu_share: f64, work: impl Future<Output = T>) -> (Self, T) {
        let before = ProcSnapshot::read(&options.pids);
        let client_before = process_cpu_ns(std::process::id());
        let start = Instant::now();
        let output = work.await;
        let elapsed = start.elapsed();
        let after = ProcSnapshot::read(&options.pids);
        let client_cpu_ns = process_cpu_ns(std::process::id()) - client_before;
        (Self { before, after, client_cpu_ns, elapsed, cpu_share }, output)
    }
}

impl Report {
    pub(crate) fn new(
        bench: &'static str,
        connections: usize,
        in_flight: usize,
        mut counts: RunCounts,
        measurement: &Measurement,
    ) -> Self {
        let cpu = measurement.after.cpu_per_message(&measurement.before, counts.messages);
        let (switches, writes) = measurement.after.wakeups_per_message(&measurement.before, counts.messages);
        let threads_us = measurement.after.busiest_threads(&measurement.before, counts.messages);
        let busiest_us = threads_us.values().copied().fold(0.0, f64::max);
        counts.latencies_us.sort_unstable();
        Self {
            bench,
            connections,
            in_flight,
            messages: counts.messages,
            refused: counts.refused,
            received: counts.received,
            rate_per_s: round_to_3_decimals(as_f64(counts.messages) / measurement.elapsed.as_secs_f64()),
            p50_ms: percentile(&counts.latencies_us, 50),
            p99_ms: percentile(&counts.latencies_us, 99),
            server_cpu_us: round_to_3_decimals(cpu.values().sum()),
            cpu_us_per_msg: cpu,
            threads_us,
            busiest_per_s: if busiest_us > 0.0 { (1e6 / busiest_us).round() } else { 0.0 },
            client_cpu_us: round_to_3_decimals(
                as_f64(measurement.client_cpu_ns) / 1e3 / as_f64(counts.messages.max(1)),
            ),
            switches,
            writes,
            cpu_share: measurement.cpu_share,
            audit: None,
            details: BTreeMap::new(),
        }
    }
}

/// Percentile of sorted µs, in ms; 0 without samples.
pub(crate) fn percentile(sorted: &[u32], percent: usize) -> f64 {
    let index = (sorted.len() * percent / 100).min(sorted.len().saturating_sub(1));
    round_to_3_decimals(f64::from(sorted.get(index).copied().unwrap_or(0)) / 1e3)
}
