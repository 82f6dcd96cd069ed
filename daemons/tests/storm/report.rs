//! Report of a storm: pauses by fault, counts, violations, and the command that repeats it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;

use wk_testkit::load::records::SourceRecord;

use crate::faults::RecoveryTimes;
/// An answer that took longer than this counts as delayed by a fault. Unit: µs.
const DELAY_THRESHOLD_US: u64 = 150_000;

/// Effect of one fault on clients. Unit: ms.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FaultImpact {
    /// Longest time without an acknowledgement to any client.
    pub ack_gap_ms: f64,
    /// Longest time between a send and its answer.
    pub latency_max_ms: f64,
    /// Time until the instance was ready.
    pub ready_ms: f64,
    /// Time until every source had an acknowledgement.
    pub recovered_ms: f64,
    /// Number of sends around the fault, and of those that were delayed.
    pub sends: usize,
    pub delayed: usize,
}

/// Computes the impact of a fault from all answers.
pub(crate) fn fault_impact(recovery: &RecoveryTimes, sources: &[SourceRecord]) -> FaultImpact {
    let from = recovery.injected_us;
    let to = recovery.recovered_us;
    let mut ack_times_us = vec![from, to];
    let mut latency_max_us = 0;
    let mut sends = 0;
    let mut delayed = 0;
    for sent in sources.iter().flat_map(|s| &s.sent) {
        let Some(response) = sent.responses.first() else { continue };
        if (from..=to).contains(&response.at_us) && response.is_success() {
            ack_times_us.push(response.at_us);
        }
        if sent.at_us <= to && response.at_us >= from {
            let latency_us = response.at_us - sent.at_us;
            latency_max_us = latency_max_us.max(latency_us);
            sends += 1;
            delayed += usize::from(latency_us > DELAY_THRESHOLD_US);
        }
    }
    ack_times_us.sort_unstable();
    let gap_us = ack_times_us.windows(2).map(|w| w[1] - w[0]).max().unwrap_or(0);
    let ms = |us: u64| us as f64 / 1000.0;
    FaultImpact {
        ack_gap_ms: ms(gap_us),
        latency_max_ms: ms(latency_max_us),
        ready_ms: ms(recovery.ready_us - from),
        recovered_ms: ms(to - from),
        sends,
        delayed,
    }
}

/// The table of impacts by fault.
pub(crate) fn impact_table(recoveries: &[RecoveryTimes], sources: &[SourceRecord]) -> String {
    let mut rows: BTreeMap<String, Vec<FaultImpact>> = BTreeMap::new();
    for recovery in recoveries {
        rows.entry(recovery.fault.clone()).or_default().push(fault_impact(recovery, sources));
    }
    let mut text = format!(
        "{:<34} {:>6} {:>17} {:>17} {:>17} {:>17} {:>9}\n",
        "fault", "rounds", "gap p50/max ms", "wait p50/max ms", "ready p50/max ms", "flow p50/max ms", "delayed"
    );
    for (fault, impacts) in rows {
        let column = |value: fn(&FaultImpact) -> f64| {
            let mut values: Vec<f64> = impacts.iter().map(value).collect();
            values.sort_by(f64::total_cmp);
            format!("{:.0} / {:.0}", values[values.len() / 2], values[values.len() - 1])
        };
        let (sends, delayed): (usize, usize) = impacts.iter().fold((0, 0), |(s, d), p| (s + p.sends, d + p.delayed));
        let delayed_percent = 100.0 * delayed as f64 / sends.max(1) as f64;
        writeln!(
            text,
            "{fault:<34} {:>6} {:>17} {:>17} {:>17} {:>17} {delayed_percent:>8.0}%",
            impacts.len(),
            column(|p| p.ack_gap_ms),
            column(|p| p.latency_max_ms),
            column(|p| p.ready_ms),
            column(|p| p.recovered_ms)
        )
        .expect("a String takes everything");
    }
    text
}

/// Prints to stdout and bypasses the output capture of the test harness, because every run should show these numbers.
pub(crate) fn print_report(text: &str) {
    drop(writeln!(std::io::stdout(), "{text}"));
}
