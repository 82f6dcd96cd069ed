//! Metrics of the supervisor, and the page that merges the metrics of all daemons.

use std::time::Duration;

use wk_telemetry::{CounterGrid, CounterVec, Histogram, HistogramGrid, HistogramVec, IntCounter, LATENCY_BUCKETS_S, Metrics};
use wk_types::{Daemon, Exit};

use crate::observe::timing::{PHASES, phases};
use crate::table::cause::Cause;
use crate::table::{EndStep, Kind, Measure};

const CAUSES: [&str; 10] = ["exit", "signal", "unknown", "spawn", "start-timeout", "hang", "identity", "oom", "daemonised", "unready"];
const SIGNALS: [&str; 3] = ["term", "abort", "kill"];
const OPS: [&str; 5] = ["start", "stop", "restart", "roll", "scale"];
const RESULTS: [&str; 3] = ["ok", "cancelled", "failed"];

/// Histogram buckets for operations and stops. Unit: s.
const OP_BUCKETS_S: [f64; 10] = [0.01, 0.05, 0.1, 0.5, 1.0, 2.5, 5.0, 15.0, 60.0, 300.0];
/// Histogram buckets for the phases of a start. An exec takes about a millisecond, a long replay takes minutes. Unit: s.
const START_BUCKETS_S: [f64; 9] = [0.001, 0.005, 0.025, 0.1, 0.5, 2.5, 10.0, 60.0, 600.0];

#[derive(Debug)]
pub struct Counters {
    page: Metrics,
    crashes: CounterVec,
    restarts: CounterGrid,
    signals: CounterVec,
    escalations: CounterVec,
    misses: CounterVec,
    loops: CounterVec,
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
    pub events_folded: IntCounter,
    /// Events that are in memory but could not be written to the file.
    pub events_unwritten: IntCounter,
    /// Events that the systemd journal did not accept.
    pub journal_dropped: IntCounter,
    /// Logs that were over their size limit and were rotated.
    pub log_rotations: IntCounter,
}

impl Default for Counters {
    fn default() -> Self {
        let page = Metrics::new();
        let names = Daemon::ALL.map(Daemon::name);
        let (daemon, cause) = (("daemon", names.as_slice()), ("cause", CAUSES.as_slice()));
        let (op, result) = (("op", OPS.as_slice()), ("result", RESULTS.as_slice()));
        Self {
            crashes: page.counter_vec("wk_supervisor_crashes_total", "Processes that crashed, by cause.", "cause", &CAUSES),
            restarts: page.counter_grid("wk_supervisor_restarts_total", "Processes started after a crash, by its cause.", daemon, cause),
            signals: page.counter_vec("wk_supervisor_signals_total", "Signals sent to daemons.", "signal", &SIGNALS),
            escalations: page.counter_vec(
                "wk_supervisor_kill_escalations_total",
                "SIGKILLs because a milder signal did not end a daemon in time.",
                "daemon",
                &names,
            ),
            misses: page.counter_vec("wk_supervisor_health_misses_total", "Liveness checks that were not answered.", "daemon", &names),
            loops: page.counter_vec("wk_supervisor_crash_loops_total", "Crash loops that began.", "daemon", &names),
            start_seconds: page.histogram_grid(
                "wk_supervisor_start_seconds",
                "Time of a start: exec, init (to the first answer), wait (for what it requires), handshake, total. Unit: s.",
                &START_BUCKETS_S,
                daemon,
                ("phase", &PHASES),
            ),
            stop_seconds: page.histogram_vec("wk_supervisor_stop_seconds", "Time of a requested stop. Unit: s.", &OP_BUCKETS_S, daemon),
            op_seconds: page.histogram_grid(
                "wk_supervisor_op_seconds",
                "Time of starts, stops, restarts, rolls and scales, their waiting included. Unit: s.",
                &OP_BUCKETS_S,
                op,
                result,
            ),
            health_rtt: page.histogram("wk_supervisor_health_rtt_seconds", "Time of a liveness check. Unit: s.", LATENCY_BUCKETS_S),
            engine_lag: page.histogram(
                "wk_supervisor_engine_lag_seconds",
                "Delay of the supervisor in running checks that were due. Unit: s.",
                LATENCY_BUCKETS_S,
            ),
            stalls: page.counter("wk_supervisor_stall_reports_total", "Reports of a daemon that takes no messages from another."),
            adopted: page.counter("wk_supervisor_adopted_total", "Processes taken over from an earlier supervisor."),
            events_dropped: page.counter("wk_supervisor_events_dropped_total", "Events lost because the supervisor was behind."),
            events_folded: page
                .counter("wk_supervisor_events_folded_total", "Events of crash loops that were held back, to be reported as one."),
            events_unwritten: page.counter("wk_supervisor_events_unwritten_total", "Events that could not be written to events.jsonl."),
            log_rotations: page.counter("wk_supervisor_log_rotations_total", "Logs that reached their size limit and were rotated."),
            journal_dropped: page.counter("wk_supervisor_journal_dropped_total", "Events that the systemd journal did not take."),
            page,
        }
    }
}

fn index(daemon: Daemon) -> usize {
    Daemon::ALL.iter().position(|d| *d == daemon).expect("every daemon is in the list of all")
}

fn index_of(cause: &Cause) -> usize {
    CAUSES.iter().position(|c| *c == cause.label()).expect("every label is in the list of causes")
}

impl Counters {
    pub fn crash(&self, cause: &Cause) {
        self.crashes.at(index_of(cause)).inc();
    }

    pub fn crash_loop(&self, daemon: Daemon) {
        self.loops.at(index(daemon)).inc();
    }

    /// Counts a measurement of the table.
    pub fn measure(&self, daemon: Daemon, measure: &Measure) {
        let row = index(daemon);
        match measure {
            Measure::Restarted(cause) => self.restarts.at(row, index_of(cause)).inc(),
            Measure::Started(times) => {
                for (column, time) in phases(times).into_iter().flatten().enumerate() {
                    self.start_seconds.at(row, column).observe(time.as_secs_f64());
                }
            }
            Measure::Stopped(time) => self.stop_seconds.at(row).observe(time.as_secs_f64()),
            Measure::Escalated => self.escalations.at(row).inc(),
            Measure::Missed => self.misses.at(row).inc(),
        }
    }

    pub fn signal(&self, step: EndStep) {
        // [`EndStep`] has the order of `SIGNALS`.
        self.signals.at(step as usize).inc();
    }

    pub fn op(&self, kind: Kind, exit: Exit, age: Duration) {
        let Some(row) = OPS.iter().position(|op| *op == kind.name()) else { return };
        let column = match exit {
            Exit::Done => 0,
            Exit::Cancelled => 1,
            _ => 2,
        };
        self.op_seconds.at(row, column).observe(age.as_secs_f64());
    }

    pub fn text(&self) -> String {
        self.page.gather()
    }
}

/// Merges several metrics pages. Samples of a family stay together, and each gets the label `instance` of its process.
pub fn merge(pages: &[(String, String)]) -> String {
    wk_telemetry::merge(pages.iter().map(|(instance, page)| (format!("instance=\"{instance}\""), page.as_str())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::cause::Exit;

    #[test]
    fn every_word_of_the_closed_sets_has_its_place() {
        let counters = Counters::default();
        for daemon in Daemon::ALL {
            counters.measure(daemon, &Measure::Missed);
        }
        for kind in [Kind::Start, Kind::Stop, Kind::Restart, Kind::Roll, Kind::Scale(Daemon::Api, 1)] {
            counters.op(kind, wk_types::Exit::Cancelled, Duration::from_secs(1));
        }
        let causes = [
            Cause::Exit(Exit::Code(1)),
            Cause::Exit(Exit::Signal { signal: 9, core: false }),
            Cause::Exit(Exit::OutOfMemory),
            Cause::Exit(Exit::Unknown),
            Cause::Spawn { text: String::new(), permanent: false },
            Cause::StartTimeout,
            Cause::Hang("".into()),
            Cause::Identity(String::new()),
            Cause::Daemonised,
            Cause::Unready,
        ];
        for cause in causes {
            counters.crash(&cause);
            counters.measure(Daemon::Api, &Measure::Restarted(cause));
        }
        let page = counters.text();
        let ones = |family: &str| page.lines().filter(|l| l.starts_with(family) && l.ends_with(" 1")).count();
        assert_eq!((ones("wk_supervisor_crashes_total"), ones("wk_supervisor_restarts_total")), (10, 10), "{page}");
        assert_eq!((ones("wk_supervisor_health_misses_total"), ones("wk_supervisor_op_seconds_count")), (7, 5), "{page}");
    }

    #[test]
    fn families_of_all_processes_stay_together() {
        let page = |n: u32| format!("# HELP a Text.\n# TYPE a counter\na {n}\n# HELP b Text.\n# TYPE b gauge\nb{{x=\"y\"}} {n}\n");
        let merged = merge(&[("cluster@0".into(), page(1)), ("api@0".into(), page(2))]);
        assert_eq!(
            merged,
            "# HELP a Text.\n# TYPE a counter\na{instance=\"cluster@0\"} 1\na{instance=\"api@0\"} 2\n\
             # HELP b Text.\n# TYPE b gauge\nb{instance=\"cluster@0\",x=\"y\"} 1\nb{instance=\"api@0\",x=\"y\"} 2\n"
        );
    }
}
