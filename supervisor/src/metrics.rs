//! Metrics of the supervisor, and the page that merges the metrics of all daemons.

use std::time::Duration;

use wk_telemetry::{
    CounterGrid, CounterVec, Histogram, HistogramGrid, HistogramVec, IntCounter, LATENCY_BUCKETS_S, Metrics,
};
use wk_types::{CrashCause, Daemon, Exit};

use crate::process_table::cause::FailureCause;
use crate::process_table::timing::{PHASES, phases};
use crate::process_table::{Measurement, OpKind, TerminationStep};
const SIGNALS: [&str; 3] = ["term", "abort", "kill"];
const OPS: [&str; 5] = ["start", "stop", "restart", "roll", "scale"];
const RESULTS: [&str; 3] = ["ok", "cancelled", "failed"];

/// Histogram buckets for operations and stops. Unit: s.
const OP_BUCKETS_S: [f64; 10] = [0.01, 0.05, 0.1, 0.5, 1.0, 2.5, 5.0, 15.0, 60.0, 300.0];
/// Histogram buckets for the phases of a start. An exec takes about a millisecond, a long replay takes minutes. Unit:
/// s.
const START_BUCKETS_S: [f64; 9] = [0.001, 0.005, 0.025, 0.1, 0.5, 2.5, 10.0, 60.0, 600.0];

#[derive(Debug)]
pub struct Counters {
    registry: Metrics,
    crashes: CounterVec,
    restarts: CounterGrid,
    signals: CounterVec,
    escalations: CounterVec,
    health_misses: CounterVec,
    crash_loops: CounterVec,
    start_seconds: HistogramGrid,
    stop_seconds: HistogramVec,
    op_seconds: HistogramGrid,
    /// Round trip time of answered liveness checks.
    pub health_rtt: Histogram,
    /// Delay of the engine's thread in handling liveness checks that were due.
    pub engine_lag: Histogram,
    /// Reports that a connection between daemons makes no progress.
    pub stalls: IntCounter,
    /// Processes taken over from an earlier supervisor.
    pub adopted: IntCounter,
    /// Events dropped because the queue was full.
    pub events_dropped: IntCounter,
    /// Events of crash loops that were held back, to be reported as one event.
    pub events_coalesced: IntCounter,
    /// Events that are in memory but could not be written to the file.
    pub events_unwritten: IntCounter,
    /// Events that the systemd journal did not accept.
    pub journal_dropped: IntCounter,
    /// Logs that were over their size limit and were rotated.
    pub log_rotations: IntCounter,
}

impl Default for Counters {
    fn default() -> Self {
        let registry = Metrics::new();
        let names = Daemon::ALL.map(Daemon::name);
        let causes = CrashCause::ALL.map(CrashCause::name);
        let daemon = ("daemon", names.as_slice());
        let cause = ("cause", causes.as_slice());
        let op = ("op", OPS.as_slice());
        let result = ("result", RESULTS.as_slice());
        Self {
            crashes: registry.counter_vec(
                "wk_supervisor_crashes_total",
                "Processes that crashed, by cause.",
                "cause",
                &causes,
            ),
            restarts: registry.counter_grid(
                "wk_supervisor_restarts_total",
                "Processes started after a crash, by its cause.",
                daemon,
                cause,
            ),
            signals: registry.counter_vec(
                "wk_supervisor_signals_total",
                "Signals sent to daemons.",
                "signal",
                &SIGNALS,
            ),
            escalations: registry.counter_vec(
                "wk_supervisor_kill_escalations_total",
                "SIGKILLs because a milder signal did not end a daemon in time.",
                "daemon",
                &names,
            ),
            health_misses: registry.counter_vec(
                "wk_supervisor_health_misses_total",
                "Liveness checks that were not answered.",
                "daemon",
                &names,
            ),
            crash_loops: registry.counter_vec(
                "wk_supervisor_crash_loops_total",
                "Crash loops that began.",
                "daemon",
                &names,
            ),
            start_seconds: registry.histogram_grid(
                "wk_supervisor_start_seconds",
                "Time of a start: exec, init (to the first answer), wait (for what it requires), handshake, total. \
                 Unit: s.",
                &START_BUCKETS_S,
                daemon,
                ("phase", &PHASES),
            ),
            stop_seconds: registry.histogram_vec(
                "wk_supervisor_stop_seconds",
                "Time of a requested stop. Unit: s.",
                &OP_BUCKETS_S,
                daemon,
            ),
            op_seconds: registry.histogram_grid(
                "wk_supervisor_op_seconds",
                "Time of starts, stops, restarts, rolls and scales, their waiting included. Unit: s.",
                &OP_BUCKETS_S,
                op,
                result,
            ),
            health_rtt: registry.histogram(
                "wk_supervisor_health_rtt_seconds",
                "Time of a liveness check. Unit: s.",
                LATENCY_BUCKETS_S,
            ),
            engine_lag: registry.histogram(
                "wk_supervisor_engine_lag_seconds",
                "Delay of the supervisor in running checks that were due. Unit: s.",
                LATENCY_BUCKETS_S,
            ),
            stalls: registry.counter(
                "wk_supervisor_stall_reports_total",
                "Reports that a daemon accepts no messages from another.",
            ),
            adopted: registry
                .counter("wk_supervisor_adopted_total", "Processes taken over from an earlier supervisor."),
            events_dropped: registry
                .counter("wk_supervisor_events_dropped_total", "Events lost because the supervisor was behind."),
            events_coalesced: registry.counter(
                "wk_supervisor_events_folded_total",
                "Events of crash loops that were held back, to be reported as one.",
            ),
            events_unwritten: registry
                .counter("wk_supervisor_events_unwritten_total", "Events that could not be written to events.jsonl."),
            log_rotations: registry
                .counter("wk_supervisor_log_rotations_total", "Logs that reached their size limit and were rotated."),
            journal_dropped: registry
                .counter("wk_supervisor_journal_dropped_total", "Events that the systemd journal did not take."),
            registry,
        }
    }
}

fn daemon_index(daemon: Daemon) -> usize {
    Daemon::ALL.iter().position(|d| *d == daemon).expect("Daemon::ALL contains every daemon")
}

impl Counters {
    pub fn record_crash(&self, cause: &FailureCause) {
        self.crashes.at(cause.kind() as usize).inc();
    }

    pub fn record_crash_loop(&self, daemon: Daemon) {
        self.crash_loops.at(daemon_index(daemon)).inc();
    }

    /// Counts a measurement of the table.
    pub fn record_measurement(&self, daemon: Daemon, measurement: &Measurement) {
        let row = daemon_index(daemon);
        match measurement {
            Measurement::Restarted(cause) => self.restarts.at(row, cause.kind() as usize).inc(),
            Measurement::Started(times) => {
                for (column, time) in phases(times).into_iter().flatten().enumerate() {
                    self.start_seconds.at(row, column).observe(time.as_secs_f64());
                }
            }
            Measurement::Stopped(time) => self.stop_seconds.at(row).observe(time.as_secs_f64()),
            Measurement::KillEscalated => self.escalations.at(row).inc(),
            Measurement::CheckMissed => self.health_misses.at(row).inc(),
        }
    }

    pub fn record_signal(&self, step: TerminationStep) {
        // [`TerminationStep`] has the order of `SIGNALS`.
        self.signals.at(step as usize).inc();
    }

    pub fn record_op(&self, op_kind: OpKind, exit: Exit, duration: Duration) {
        let Some(row) = OPS.iter().position(|op| *op == op_kind.name()) else { return };
        let column = match exit {
            Exit::Success => 0,
            Exit::Cancelled => 1,
            _ => 2,
        };
        self.op_seconds.at(row, column).observe(duration.as_secs_f64());
    }

    pub fn render(&self) -> String {
        self.registry.gather()
    }
}

/// Merges several metrics pages. Samples of a family stay together, and each gets the label `instance` of its process.
pub fn merge(pages: &[(String, String)]) -> String {
    wk_telemetry::merge_metrics(
        pages.iter().map(|(instance, page)| (format!("instance=\"{instance}\""), page.as_str())),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process_table::cause::ProcessExit;

    #[test]
    fn every_label_value_has_a_series() {
        let counters = Counters::default();
        for daemon in Daemon::ALL {
            counters.record_measurement(daemon, &Measurement::CheckMissed);
        }
        for op_kind in [OpKind::Start, OpKind::Stop, OpKind::Restart, OpKind::Roll, OpKind::Scale(Daemon::Api, 1)] {
            counters.record_op(op_kind, wk_types::Exit::Cancelled, Duration::from_secs(1));
        }
        let causes = [
            FailureCause::Exit(ProcessExit::Code(1)),
            FailureCause::Exit(ProcessExit::Signal { signal: 9, core: false }),
            FailureCause::Exit(ProcessExit::OutOfMemory),
            FailureCause::Exit(ProcessExit::Unknown),
            FailureCause::Spawn { text: String::new(), permanent: false },
            FailureCause::StartTimeout,
            FailureCause::Hang("".into()),
            FailureCause::Identity(String::new()),
            FailureCause::Daemonised,
            FailureCause::Unready,
        ];
        for cause in causes {
            counters.record_crash(&cause);
            counters.record_measurement(Daemon::Api, &Measurement::Restarted(cause));
        }
        let page = counters.render();
        let count_ones = |family: &str| page.lines().filter(|l| l.starts_with(family) && l.ends_with(" 1")).count();
        assert_eq!(
            (count_ones("wk_supervisor_crashes_total"), count_ones("wk_supervisor_restarts_total")),
            (10, 10),
            "{page}"
        );
        assert_eq!(
            (count_ones("wk_supervisor_health_misses_total"), count_ones("wk_supervisor_op_seconds_count")),
            (7, 5),
            "{page}"
        );
    }

    #[test]
    fn merge_keeps_metric_families_together() {
        let page = |n: u32| {
            format!("# HELP a Text.\n# TYPE a counter\na {n}\n# HELP b Text.\n# TYPE b gauge\nb{{x=\"y\"}} {n}\n")
        };
        let merged = merge(&[("cluster@0".into(), page(1)), ("api@0".into(), page(2))]);
        assert_eq!(
            merged,
            "# HELP a Text.\n# TYPE a counter\na{instance=\"cluster@0\"} 1\na{instance=\"api@0\"} 2\n\
             # HELP b Text.\n# TYPE b gauge\nb{instance=\"cluster@0\",x=\"y\"} 1\nb{instance=\"api@0\",x=\"y\"} 2\n"
        );
    }
}
