//! Builds the trace diagram of one message from the steps that the node's processes have recorded.

use wk_proto::lifecycle::v1::Step;
use wk_types::{Daemon, InstanceName, Reason};

use super::super::lang::Lang;

/// A step that one process has recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TraceEntry {
    pub(super) process: InstanceName,
    pub(super) step: Step,
    /// Time of the clock that all processes of the machine share. Unit: µs.
    pub(super) at_us: u64,
    pub(super) number: u32,
}

/// A row of the diagram. Positions are in percent of the whole time.
#[derive(Debug, PartialEq)]
pub(super) struct TraceRow {
    pub(super) process: String,
    pub(super) what: String,
    pub(super) took: String,
    pub(super) x: String,
    pub(super) width: String,
    /// CSS class. `wait`: time spent waiting for the receivers' devices. `bad`: this step refused the message.
    pub(super) class: &'static str,
}

/// Result for a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    /// A process has recorded the message.
    pub(super) known: bool,
    /// True if the trace includes the step `Accepted`. The times below are measured from that step.
    pub(super) begins: bool,
    pub(super) refused: Option<Reason>,
    /// Time from acceptance to the answer to the sender. Unit: µs.
    pub(super) answered_us: Option<u64>,
    /// Time from acceptance until it was stored. Unit: µs.
    pub(super) stored_us: Option<u64>,
    /// Time from acceptance to the last confirmation by a receiver. Unit: µs.
    pub(super) received_us: Option<u64>,
    /// Number of connections to which the message was sent.
    pub(super) sent: Option<u32>,
    /// Number of connections that have confirmed the message.
    pub(super) received: u32,
    /// The message was passed on to its receivers.
    pub(super) distributed: bool,
}

/// Returns the possible previous steps. The first one that was recorded counts as the previous step.
fn before(step: Step) -> &'static [Step] {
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

/// Returns the reason if this step has refused the message.
fn refusal(entry: &TraceEntry) -> Option<Reason> {
    let answers = matches!(entry.step, Step::Checked | Step::Decided | Step::Answered);
    let reason = Reason(u8::try_from(entry.number).unwrap_or(u8::MAX));
    (answers && !reason.is_success()).then_some(reason)
}

pub(super) fn outcome(entries: &[TraceEntry]) -> Outcome {
    let first = entries.iter().map(|entry| entry.at_us).min().unwrap_or(0);
    let of = |step| entries.iter().filter(move |entry| entry.step == step);
    let after = |step| of(step).map(|entry| entry.at_us - first).max();
    Outcome {
        known: !entries.is_empty(),
        begins: of(Step::Accepted).next().is_some(),
        refused: entries.iter().find_map(refusal),
        answered_us: after(Step::Answered),
        stored_us: after(Step::Stored),
        received_us: after(Step::Received),
        sent: of(Step::Sent).map(|entry| entry.number).reduce(u32::saturating_add),
        received: of(Step::Received).map(|entry| entry.number).sum(),
        distributed: of(Step::Distributed).next().is_some(),
    }
}

/// Creates the rows of the diagram, one for each step, in order.
pub(super) fn lines(t: Lang, entries: &[TraceEntry], sender: &str) -> Vec<TraceRow> {
    let mut entries = entries.to_vec();
    entries.sort_by_key(|entry| (entry.step as i32, entry.at_us, entry.process));
    let first = entries.iter().map(|entry| entry.at_us).min().unwrap_or(0);
    let whole = entries.iter().map(|entry| entry.at_us - first).max().unwrap_or(0).max(1);
    // One decimal is enough for the diagram.
    let percent = |us: u64| format!("{}.{}%", us * 1000 / whole / 10, us * 1000 / whole % 10);
    let line = |entry: &TraceEntry| {
        let earlier =
            |step: &Step| entries.iter().filter(|other| other.step == *step && other.at_us <= entry.at_us).map(|other| other.at_us).max();
        let from = before(entry.step).iter().find_map(earlier).unwrap_or(entry.at_us);
        let class = match entry.step {
            _ if refusal(entry).is_some() => "bad",
            Step::Received => "wait",
            _ => "",
        };
        TraceRow {
            process: if entry.step == Step::Received { t.way_devices().to_owned() } else { entry.process.to_string() },
            what: what(t, entry, sender),
            took: if from == entry.at_us { String::new() } else { brief(t, entry.at_us - from) },
            x: percent((from - first).min(whole * 99 / 100)),
            width: percent((entry.at_us - from).max(whole / 100)),
            class,
        }
    };
    entries.iter().map(line).collect()
}

fn what(t: Lang, entry: &TraceEntry, sender: &str) -> String {
    if let Some(reason) = refusal(entry) {
        return t.way_refused(format!("{}, {}", reason.0, reason.name()));
    }
    match entry.step {
        Step::Accepted if entry.process.daemon == Daemon::Api => t.way_accepted_backend(sender),
        Step::Answered if entry.process.daemon == Daemon::Api => t.way_answered_backend().into(),
        Step::Accepted => t.way_accepted(sender),
        Step::Checked => t.way_checked(sender),
        Step::Taken => t.way_taken().into(),
        Step::Stored => t.way_stored().into(),
        Step::Decided => t.way_decided().into(),
        Step::Answered => t.way_answered(sender),
        Step::Distributed => t.way_distributed(entry.number),
        Step::Sent => t.way_sent(entry.number),
        Step::Received => t.way_received(entry.number),
        Step::Unspecified => t.way_other().into(),
    }
}

/// Formats a time: `3.1 ms`, `240 ms`, `1.20 s`.
pub(super) fn brief(t: Lang, us: u64) -> String {
    match us {
        0..100_000 => t.way_ms(format!("{}.{}", us / 1000, us % 1000 / 100)),
        100_000..1_000_000 => t.way_ms(us / 1000),
        _ => t.span(us / 1000),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in super::super) fn entry(process: &str, step: Step, at_us: u64, number: u32) -> TraceEntry {
        TraceEntry { process: process.parse().unwrap(), step, at_us, number }
    }

    /// The steps of a delivered message. Processes answer in any order.
    pub(in super::super) fn whole() -> Vec<TraceEntry> {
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
    fn lines_follow_the_message() {
        let lines = lines(Lang::English, &whole(), "ann");
        assert_eq!(lines.len(), 9);
        let picture: Vec<_> = lines.iter().map(|line| (&*line.process, &*line.took, &*line.x)).collect();
        assert_eq!(
            picture[..4],
            [
                ("gateway@0", "", "0.0%"),
                ("worker.user@0", "0.3 ms", "0.0%"),
                ("worker.channel@0", "0.2 ms", "3.0%"),
                ("cluster@0", "2.6 ms", "5.0%")
            ]
        );
        assert_eq!((&*lines[8].took, &*lines[8].width, lines[8].class), ("6.0 ms", "60.0%", "wait"));
    }

    #[test]
    fn the_outcome_counts_from_the_begin() {
        let whole = outcome(&whole());
        assert_eq!((whole.stored_us, whole.received_us, whole.sent, whole.received), (Some(3_100), Some(10_000), Some(3), 2));
        assert_eq!(whole.refused, None);
        assert_eq!(outcome(&[]), Outcome::default());
    }

    #[test]
    fn a_refusal_ends_the_way() {
        let entries = [
            entry("gateway@0", Step::Accepted, 5, 0),
            entry("worker.user@0", Step::Checked, 900, 25),
            entry("gateway@0", Step::Answered, 950, 25),
        ];
        assert_eq!(outcome(&entries).refused, Some(Reason::SEND_BAN));
        let lines = lines(Lang::English, &entries, "ann");
        assert_eq!((lines[1].class, lines[2].class), ("bad", "bad"));
    }

    #[test]
    fn a_part_of_the_way_is_drawn_as_well() {
        let one = [entry("worker.push@0", Step::Sent, 7, 1)];
        let lines = lines(Lang::English, &one, "ann");
        assert_eq!((&*lines[0].x, &*lines[0].width, &*lines[0].took), ("0.0%", "0.0%", ""));
        assert_eq!([0, 99_999, 250_000, 1_200_000].map(|us| brief(Lang::English, us)), ["0.0 ms", "99.9 ms", "250 ms", "1.20 s"]);
    }
}
