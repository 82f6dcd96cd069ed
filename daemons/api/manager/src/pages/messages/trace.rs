//! Builds the trace diagram of one message from the steps that processes have recorded.

use wk_proto::lifecycle::v1::Step;
use wk_types::{Daemon, InstanceName, NodeId, Reason};

use crate::lang::Lang;

/// A step that one process has recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TraceEntry {
    /// `None`: there is only one node.
    pub(super) node: Option<NodeId>,
    pub(super) process: InstanceName,
    pub(super) step: Step,
    /// Time by the monotonic clock of this node. Unit: µs.
    pub(super) at_us: u64,
    pub(super) value: u32,
}

/// A row of the diagram. Positions are in percent of the whole time.
#[derive(Debug, PartialEq)]
pub(super) struct TraceRow {
    pub(super) process: String,
    pub(super) description: String,
    pub(super) duration: String,
    pub(super) x: String,
    pub(super) width: String,
    /// CSS class. `wait`: time spent waiting for the receivers' devices. `bad`: this step refused the message.
    pub(super) class: &'static str,
}

/// Result for a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct TraceOutcome {
    /// A process has recorded the message.
    pub(super) is_traced: bool,
    /// True if the trace includes the step `Accepted`. The times below are measured from that step.
    pub(super) has_start: bool,
    pub(super) refused: Option<Reason>,
    /// Time from acceptance to the answer to the sender. Unit: µs.
    pub(super) responded_us: Option<u64>,
    /// Time from acceptance until it was stored. Unit: µs.
    pub(super) stored_us: Option<u64>,
    /// Time from acceptance to the last confirmation by a receiver. Unit: µs.
    pub(super) received_us: Option<u64>,
    /// Number of connections to which the message was sent.
    pub(super) sent_conns: Option<u32>,
    /// Number of connections that have confirmed the message.
    pub(super) received_conns: u32,
    /// The message was passed on to its receivers.
    pub(super) distributed: bool,
}

impl TraceOutcome {
    /// Keeps only the refusal, which is certain even if steps are missing.
    pub(super) fn only_refusal(self) -> Self {
        Self { refused: self.refused, ..Self::default() }
    }
}

/// Returns the possible previous steps. The first one that was recorded counts as the previous step.
fn previous_steps(step: Step) -> &'static [Step] {
    match step {
        Step::Unspecified | Step::Accepted => &[],
        Step::Checked => &[Step::Accepted],
        Step::Taken => &[Step::Checked, Step::Accepted],
        Step::Stored => &[Step::Taken],
        Step::Decided => &[Step::Stored, Step::Taken],
        Step::Answered => &[Step::Decided, Step::Checked, Step::Accepted],
        Step::Distributed => &[Step::Stored, Step::Taken],
        Step::Sent => &[Step::Distributed],
        Step::Received => &[Step::Sent],
    }
}

/// Delays all steps of a node if one of them seems to precede its cause on another node. This happens because the
/// offsets of their clocks are estimates. The times within each node stay exact.
pub(super) fn restore_order(entries: &mut [TraceEntry]) {
    let original = entries.to_vec();
    for _ in 0..entries.len() {
        let Some((node, by_us)) = entries.iter().find_map(|entry| Some((entry.node, clock_skew_us(entries, entry)?)))
        else {
            return;
        };
        for entry in entries.iter_mut().filter(|entry| entry.node == node) {
            entry.at_us += by_us;
        }
    }
    // The times contradict each other, because a step was repeated.
    entries.copy_from_slice(&original);
}

/// Returns by how much `entry` seems to precede its cause on another node, if it does.
fn clock_skew_us(entries: &[TraceEntry], entry: &TraceEntry) -> Option<u64> {
    let first = |step: &Step| entries.iter().filter(|entry| entry.step == *step).min_by_key(|entry| entry.at_us);
    let cause = previous_steps(entry.step).iter().find_map(first)?;
    if cause.node != entry.node && cause.at_us > entry.at_us { Some(cause.at_us - entry.at_us) } else { None }
}

/// Returns the reason if this step has refused the message.
fn refusal(entry: &TraceEntry) -> Option<Reason> {
    let is_decision = matches!(entry.step, Step::Checked | Step::Decided | Step::Answered);
    let reason = Reason(u8::try_from(entry.value).unwrap_or(u8::MAX));
    if is_decision && !reason.is_success() { Some(reason) } else { None }
}

pub(super) fn trace_outcome(entries: &[TraceEntry]) -> TraceOutcome {
    let start_us = entries.iter().map(|entry| entry.at_us).min().unwrap_or(0);
    let entries_of = |step| entries.iter().filter(move |entry| entry.step == step);
    let elapsed_us = |step| entries_of(step).map(|entry| entry.at_us - start_us).max();
    // The log overrules the refusal of a worker if the message is stored.
    let is_acknowledged = entries_of(Step::Answered).any(|entry| refusal(entry).is_none());
    TraceOutcome {
        is_traced: !entries.is_empty(),
        has_start: entries_of(Step::Accepted).next().is_some(),
        refused: if is_acknowledged { None } else { entries.iter().find_map(refusal) },
        responded_us: elapsed_us(Step::Answered),
        stored_us: elapsed_us(Step::Stored),
        received_us: elapsed_us(Step::Received),
        sent_conns: entries_of(Step::Sent).map(|entry| entry.value).reduce(u32::saturating_add),
        received_conns: entries_of(Step::Received).map(|entry| entry.value).sum(),
        distributed: entries_of(Step::Distributed).next().is_some(),
    }
}

/// Creates the rows of the diagram, one for each step, in order.
pub(super) fn trace_rows(t: Lang, entries: &[TraceEntry], sender: &str) -> Vec<TraceRow> {
    let mut entries = entries.to_vec();
    entries.sort_by_key(|entry| (entry.step as i32, entry.at_us, entry.process));
    let start_us = entries.iter().map(|entry| entry.at_us).min().unwrap_or(0);
    let total_us = entries.iter().map(|entry| entry.at_us - start_us).max().unwrap_or(0).max(1);
    // One decimal is enough for the diagram.
    let percent = |us: u64| format!("{}.{}%", us * 1000 / total_us / 10, us * 1000 / total_us % 10);
    let mut rows = Vec::new();
    for entry in &entries {
        let from_us = step_start_us(&entries, entry);
        let class = match entry.step {
            _ if refusal(entry).is_some() => "bad",
            Step::Received => "wait",
            _ => "",
        };
        rows.push(TraceRow {
            process: if entry.step == Step::Received {
                t.trace_devices().to_owned()
            } else {
                entry.node.map_or_else(|| entry.process.to_string(), |node| t.label_with_node(entry.process, node))
            },
            description: describe_step(t, entry, sender),
            duration: if from_us == entry.at_us { String::new() } else { format_latency(t, entry.at_us - from_us) },
            x: percent((from_us - start_us).min(total_us * 99 / 100)),
            width: percent((entry.at_us - from_us).max(total_us / 100)),
            class,
        });
    }
    rows
}

/// Returns when the step of `entry` began: at the last entry of the step before it.
fn step_start_us(entries: &[TraceEntry], entry: &TraceEntry) -> u64 {
    for step in previous_steps(entry.step) {
        let earlier = entries.iter().filter(|other| other.step == *step && other.at_us <= entry.at_us);
        if let Some(at_us) = earlier.map(|other| other.at_us).max() {
            return at_us;
        }
    }
    entry.at_us
}

fn describe_step(t: Lang, entry: &TraceEntry, sender: &str) -> String {
    if let Some(reason) = refusal(entry) {
        return t.trace_refused(format!("{}, {}", reason.0, reason.name()));
    }
    match entry.step {
        Step::Accepted if entry.process.daemon == Daemon::Api => t.trace_accepted_backend(sender),
        Step::Answered if entry.process.daemon == Daemon::Api => t.trace_backend_response().into(),
        Step::Accepted => t.trace_accepted(sender),
        Step::Checked => t.trace_checked(sender),
        Step::Taken => t.trace_reached_worker().into(),
        Step::Stored => t.trace_stored().into(),
        Step::Decided => t.trace_decided().into(),
        Step::Answered => t.trace_response(sender),
        Step::Distributed => t.trace_distributed(entry.value),
        Step::Sent => t.trace_sent(entry.value),
        Step::Received => t.trace_received(entry.value),
        Step::Unspecified => t.trace_other().into(),
    }
}

/// Formats a time: `3.1 ms`, `240 ms`, `1.20 s`.
pub(super) fn format_latency(t: Lang, us: u64) -> String {
    match us {
        0..100_000 => t.trace_ms(format!("{}.{}", us / 1000, us % 1000 / 100)),
        100_000..1_000_000 => t.trace_ms(us / 1000),
        _ => t.duration(us / 1000),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in super::super) fn entry(process: &str, step: Step, at_us: u64, value: u32) -> TraceEntry {
        TraceEntry { node: None, process: process.parse().unwrap(), step, at_us, value }
    }

    /// The steps of a delivered message. Processes answer in any order.
    pub(in super::super) fn full_trace() -> Vec<TraceEntry> {
        vec![
            entry("worker.push@0", Step::Sent, 5_000, 3),
            entry("worker.push@0", Step::Received, 11_000, 2),
            entry("gateway@0", Step::Accepted, 1_000, 0),
            entry("gateway@0", Step::Answered, 4_400, 1),
            entry("worker.user@0", Step::Checked, 1_300, 1),
            entry("worker.channel@0", Step::Taken, 1_500, 0),
            entry("cluster@0", Step::Stored, 4_100, 0),
            entry("worker.channel@0", Step::Decided, 4_200, 1),
            entry("worker.channel@0", Step::Distributed, 4_300, 4),
        ]
    }

    #[test]
    fn rows_follow_the_order_of_steps() {
        let rows = trace_rows(Lang::English, &full_trace(), "ann");
        assert_eq!(rows.len(), 9);
        let summary: Vec<_> = rows.iter().map(|row| (&*row.process, &*row.duration, &*row.x)).collect();
        assert_eq!(
            summary[..4],
            [
                ("gateway@0", "", "0.0%"),
                ("worker.user@0", "0.3 ms", "0.0%"),
                ("worker.channel@0", "0.2 ms", "3.0%"),
                ("cluster@0", "2.6 ms", "5.0%")
            ]
        );
        assert_eq!((&*rows[8].duration, &*rows[8].width, rows[8].class), ("6.0 ms", "60.0%", "wait"));
    }

    #[test]
    fn step_on_another_node_never_precedes_its_cause() {
        let on_node = |node, entry| TraceEntry { node: Some(NodeId(node)), ..entry };
        let mut entries = vec![
            on_node(2, entry("worker.user@0", Step::Checked, 900, 1)),
            on_node(2, entry("worker.channel@0", Step::Taken, 1_200, 0)),
            on_node(1, entry("gateway@0", Step::Accepted, 1_000, 0)),
        ];
        restore_order(&mut entries);
        assert_eq!(entries.iter().map(|entry| entry.at_us).collect::<Vec<_>>(), [1_000, 1_300, 1_000]);
        assert_eq!(trace_rows(Lang::English, &entries, "ann")[1].process, "worker.user@0, node 2");
    }

    #[test]
    fn outcome_times_start_at_acceptance() {
        let outcome = trace_outcome(&full_trace());
        assert_eq!(
            (outcome.stored_us, outcome.received_us, outcome.sent_conns, outcome.received_conns),
            (Some(3_100), Some(10_000), Some(3), 2)
        );
        assert_eq!(outcome.refused, None);
        assert_eq!(outcome.only_refusal(), TraceOutcome::default());
        assert_eq!(trace_outcome(&[]), TraceOutcome::default());
    }

    #[test]
    fn refusal_is_marked_in_the_trace() {
        let entries = [
            entry("gateway@0", Step::Accepted, 5, 0),
            entry("worker.user@0", Step::Checked, 900, 25),
            entry("gateway@0", Step::Answered, 950, 25),
        ];
        assert_eq!(trace_outcome(&entries).refused, Some(Reason::SEND_BAN));
        let rows = trace_rows(Lang::English, &entries, "ann");
        assert_eq!((rows[1].class, rows[2].class), ("bad", "bad"));
        assert_eq!(trace_outcome(&[entries[1], entry("gateway@0", Step::Answered, 950, 1)]).refused, None);
    }

    #[test]
    fn partial_trace_is_rendered() {
        let entries = [entry("worker.push@0", Step::Sent, 7, 1)];
        let rows = trace_rows(Lang::English, &entries, "ann");
        assert_eq!((&*rows[0].x, &*rows[0].width, &*rows[0].duration), ("0.0%", "0.0%", ""));
        assert_eq!(
            [0, 99_999, 250_000, 1_200_000].map(|us| format_latency(Lang::English, us)),
            ["0.0 ms", "99.9 ms", "250 ms", "1.20 s"]
        );
    }
}
