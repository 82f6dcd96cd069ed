//! Decides whether a soak run has passed. Pure: the facts of each minute in, the failures out.
//!
//! Only three things are excused: the connections of the killed node, refused messages during the kill, and failed HTTP
//! requests during the roll and the kill, because the load does not retry them. A count of zero is a failure too,
//! because it shows that nothing was checked.

use std::collections::BTreeSet;

use anyhow::ensure;
use serde::Deserialize;

use super::Operation;
use super::long_lived::CONNECTIONS;
use crate::bench::series::{as_f64, median};

/// Largest growth of memory and of descriptors in the second half. Unit: percent.
const GROWTH_PERCENT_MAX: f64 = 10.0;
/// Growth compares the medians of the first and the last sixth of the second half, because memory rises and falls with
/// each flush of a write buffer.
const WINDOWS_PER_HALF: usize = 6;
/// Unit: minutes.
const WINDOW_MIN: usize = 3;

#[derive(Debug)]
pub(super) struct Minute {
    pub(super) number: usize,
    pub(super) operation: Option<Operation>,
    /// Ids of the nodes, in the order of [`Audit::closed`].
    pub(super) nodes: Vec<u32>,
    pub(super) killed_node: Option<u32>,
    pub(super) load: LoadReport,
    /// One for each node that was never killed.
    pub(super) long_lived: Vec<LongLivedReport>,
    /// Of all processes together, as are the descriptors.
    pub(super) memory_mb: f64,
    pub(super) descriptors: u64,
    /// Names of the form `node/program/pid`.
    pub(super) processes: BTreeSet<String>,
}

/// Part of the report of `wk-load app mix --audit`. No field has a default, so an incomplete report is an error.
#[derive(Debug, Deserialize)]
pub(super) struct LoadReport {
    requests_failed: f64,
    pub(super) audit: Audit,
}

/// Counts of one round. A closed connection misses nothing.
#[derive(Debug, Deserialize)]
pub(super) struct Audit {
    /// Closed connections of each node.
    closed: Vec<u64>,
    refused: u64,
    pub(super) sendacks: Count,
    pub(super) deliveries: Count,
    pub(super) notify_events: Count,
    pub(super) offline_events: Count,
}

#[derive(Debug, Deserialize)]
pub(super) struct Count {
    pub(super) arrived: u64,
    pub(super) missing: u64,
}

/// Counts of one minute, for the long-lived clients of one node.
#[derive(Debug)]
pub(super) struct LongLivedReport {
    pub(super) node: u32,
    /// Connections that have received a message from their partner.
    pub(super) reached: u64,
    pub(super) closed: u64,
    pub(super) refused: u64,
    pub(super) unanswered: u64,
    pub(super) undelivered: u64,
}

impl Minute {
    pub(super) fn failures(&self) -> Vec<String> {
        let mut failures = self.load_failures();
        failures.extend(self.long_lived_failures());
        if self.memory_mb <= 0.0 || self.descriptors == 0 {
            failures.push("memory or descriptors could not be read".to_owned());
        }
        failures.iter().map(|failure| format!("minute {}: {failure}", self.number)).collect()
    }

    fn load_failures(&self) -> Vec<String> {
        let LoadReport { requests_failed, audit } = &self.load;
        let mut failures = Vec::new();
        let counts = [
            ("SENDACKs", &audit.sendacks),
            ("deliveries", &audit.deliveries),
            ("msg.notify events", &audit.notify_events),
            ("msg.offline events", &audit.offline_events),
        ];
        for (name, Count { arrived, missing }) in counts {
            if *missing > 0 {
                failures.push(format!("{missing} of {} {name} are missing", arrived + missing));
            } else if *arrived == 0 {
                failures.push(format!("there were no {name}"));
            }
        }
        if audit.closed.len() != self.nodes.len() {
            failures.push(format!("the report covers {} of {} nodes", audit.closed.len(), self.nodes.len()));
        }
        for (node, closed) in self.nodes.iter().zip(&audit.closed) {
            if *closed > 0 && self.killed_node != Some(*node) {
                failures.push(format!("node {node} has closed {closed} connections"));
            }
        }
        if audit.refused > 0 && self.operation != Some(Operation::Kill) {
            failures.push(format!("{} messages were refused", audit.refused));
        }
        if *requests_failed > 0.0 && !matches!(self.operation, Some(Operation::Roll | Operation::Kill)) {
            failures.push(format!("{requests_failed} HTTP requests have failed"));
        }
        failures
    }

    fn long_lived_failures(&self) -> Vec<String> {
        let mut failures = Vec::new();
        if self.long_lived.is_empty() {
            failures.push("there were no long-lived clients".to_owned());
        }
        for report in &self.long_lived {
            let refused = if self.operation == Some(Operation::Kill) { 0 } else { report.refused };
            let counts = [
                (report.closed, "connections were closed"),
                (CONNECTIONS.saturating_sub(report.reached), "connections got no message"),
                (refused, "messages were refused"),
                (report.unanswered, "SENDACKs are missing"),
                (report.undelivered, "deliveries are missing"),
            ];
            for (count, text) in counts {
                if count > 0 {
                    failures.push(format!("long-lived clients of node {}: {count} {text}", report.node));
                }
            }
        }
        failures
    }
}

/// Returns the figures of a run that has passed. The error has a line for each failure.
pub(super) fn judge(minutes: &[Minute]) -> anyhow::Result<String> {
    let mut failures: Vec<String> = minutes.iter().flat_map(Minute::failures).collect();
    let mut figures = Vec::new();
    let half = &minutes[minutes.len() / 2..];
    let window = (half.len() / WINDOWS_PER_HALF).max(WINDOW_MIN);
    if half.len() < 2 * window {
        failures.push(format!("{} minutes are too few to measure growth", minutes.len()));
    } else {
        let first = &half[..window];
        let last = &half[half.len() - window..];
        let memory = growth("MB of memory", first, last, |minute| minute.memory_mb);
        let descriptors = growth("descriptors", first, last, |minute| as_f64(minute.descriptors));
        for (percent, text) in [memory, descriptors] {
            if percent > GROWTH_PERCENT_MAX {
                failures.push(format!("growth above {GROWTH_PERCENT_MAX} %: {text}"));
            } else {
                figures.push(text);
            }
        }
        failures.extend(ended_processes(half));
    }
    ensure!(failures.is_empty(), "the soak test has failed\n{}", failures.join("\n"));
    Ok(format!("The soak test has passed. {}\n{}", totals(minutes), figures.join("\n")))
}

/// Returns the growth between two windows in percent, and its description.
fn growth(unit: &str, first: &[Minute], last: &[Minute], figure: fn(&Minute) -> f64) -> (f64, String) {
    let before = median(first.iter().map(figure).collect());
    let after = median(last.iter().map(figure).collect());
    let percent = (after - before) * 100.0 / before;
    let span = |window: &[Minute]| format!("minutes {} to {}", window[0].number, window[window.len() - 1].number);
    (percent, format!("{before:.0} {unit} in {}, {after:.0} in {} ({percent:+.1} %)", span(first), span(last)))
}

/// Finds processes that have ended in the second half, whose growth is therefore unknown.
fn ended_processes(half: &[Minute]) -> Vec<String> {
    let mut failures = Vec::new();
    for [earlier, previous, minute] in half.array_windows() {
        // A process that was seen only once is a short-lived helper.
        for process in earlier.processes.intersection(&previous.processes) {
            if !minute.processes.contains(process) {
                failures.push(format!("minute {}: the process {process} has ended", minute.number));
            }
        }
    }
    failures
}

fn totals(minutes: &[Minute]) -> String {
    let sum = |count: fn(&Audit) -> u64| minutes.iter().map(|minute| count(&minute.load.audit)).sum::<u64>();
    let long_lived = minutes.last().into_iter().flat_map(|minute| &minute.long_lived);
    format!(
        "{} minutes, {} messages, {} deliveries, {} msg.notify, {} msg.offline, {} connections from start to end",
        minutes.len(),
        sum(|audit| audit.sendacks.arrived),
        sum(|audit| audit.deliveries.arrived),
        sum(|audit| audit.notify_events.arrived),
        sum(|audit| audit.offline_events.arrived),
        long_lived.map(|report| report.reached).sum::<u64>(),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn report() -> Value {
        let count = json!({"arrived": 100, "missing": 0});
        let audit = json!({
            "closed": [0, 0, 0], "refused": 0,
            "sendacks": count, "deliveries": count, "notify_events": count, "offline_events": count,
        });
        json!({"requests_failed": 0.0, "audit": audit})
    }

    fn minute(number: usize) -> Minute {
        let operation = Operation::in_minute(number);
        let clients =
            LongLivedReport { node: 1002, reached: CONNECTIONS, closed: 0, refused: 0, unanswered: 0, undelivered: 0 };
        Minute {
            number,
            operation,
            nodes: vec![1001, 1002, 1003],
            killed_node: (operation == Some(Operation::Kill)).then_some(1001),
            load: serde_json::from_value(report()).unwrap(),
            long_lived: vec![clients],
            memory_mb: 400.0,
            descriptors: 1000,
            processes: BTreeSet::from(["1001/wkgateway/7".to_owned()]),
        }
    }

    /// Returns the failures of an hour in which `change` is applied to these minutes.
    fn failures(numbers: impl IntoIterator<Item = usize>, change: impl Fn(&mut Minute)) -> Vec<String> {
        let mut minutes: Vec<Minute> = (1..=60).map(minute).collect();
        for number in numbers {
            change(&mut minutes[number - 1]);
        }
        match judge(&minutes) {
            Ok(_) => Vec::new(),
            Err(err) => err.to_string().lines().skip(1).map(str::to_owned).collect(),
        }
    }

    #[test]
    fn passes_with_the_expected_effects_of_the_roll_and_the_kill() {
        let mut minutes: Vec<Minute> = (1..=16).map(minute).collect();
        minutes[4].load.requests_failed = 32.0;
        minutes[6].load.requests_failed = 33.0;
        minutes[6].load.audit.closed = vec![334, 0, 0];
        minutes[6].load.audit.refused = 5;
        minutes[6].long_lived[0].refused = 1;
        assert_eq!(
            judge(&minutes).unwrap(),
            "The soak test has passed. 16 minutes, 1600 messages, 1600 deliveries, 1600 msg.notify, 1600 msg.offline, \
             10 connections from start to end\n\
             400 MB of memory in minutes 9 to 11, 400 in minutes 14 to 16 (+0.0 %)\n\
             1000 descriptors in minutes 9 to 11, 1000 in minutes 14 to 16 (+0.0 %)"
        );
    }

    #[test]
    fn fails_on_a_missing_message_or_event_even_during_the_kill() {
        let found = failures([7], |minute| {
            minute.load.audit.sendacks.missing = 1;
            minute.load.audit.deliveries.missing = 2;
            minute.load.audit.notify_events.missing = 3;
            minute.load.audit.offline_events.missing = 4;
        });
        let expected = [
            "minute 7: 1 of 101 SENDACKs are missing",
            "minute 7: 2 of 102 deliveries are missing",
            "minute 7: 3 of 103 msg.notify events are missing",
            "minute 7: 4 of 104 msg.offline events are missing",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn fails_on_a_disconnect_on_a_surviving_node() {
        let found = failures([7], |minute| minute.load.audit.closed = vec![334, 0, 2]);
        assert_eq!(found, ["minute 7: node 1003 has closed 2 connections"]);
        let found = failures([8], |minute| minute.load.audit.closed = vec![2, 0, 0]);
        assert_eq!(found, ["minute 8: node 1001 has closed 2 connections"]);
    }

    #[test]
    fn fails_on_refusals_and_failed_requests_without_an_excuse() {
        assert_eq!(failures([5], |minute| minute.load.audit.refused = 2), ["minute 5: 2 messages were refused"]);
        let found = failures([3], |minute| minute.load.requests_failed = 2.0);
        assert_eq!(found, ["minute 3: 2 HTTP requests have failed"]);
    }

    #[test]
    fn fails_if_long_lived_clients_are_closed_silent_or_miss_messages() {
        let clients =
            || LongLivedReport { node: 1002, reached: 8, closed: 1, refused: 3, unanswered: 4, undelivered: 5 };
        let expected = [
            "1 connections were closed",
            "2 connections got no message",
            "3 messages were refused",
            "4 SENDACKs are missing",
            "5 deliveries are missing",
        ];
        assert_eq!(
            failures([60], |minute| minute.long_lived = vec![clients()]),
            expected.map(|text| format!("minute 60: long-lived clients of node 1002: {text}"))
        );
    }

    #[test]
    fn fails_on_growth_above_ten_percent_in_the_second_half() {
        assert_eq!(
            failures(50..=60, |minute| minute.memory_mb = 441.6),
            ["growth above 10 %: 400 MB of memory in minutes 31 to 35, 442 in minutes 56 to 60 (+10.4 %)"]
        );
        assert_eq!(
            failures(50..=60, |minute| minute.descriptors = 1101),
            ["growth above 10 %: 1000 descriptors in minutes 31 to 35, 1101 in minutes 56 to 60 (+10.1 %)"]
        );
        assert!(failures(50..=60, |minute| minute.descriptors = 1100).is_empty());
    }

    #[test]
    fn early_growth_and_a_single_peak_pass() {
        assert!(failures(1..=30, |minute| minute.memory_mb = 200.0).is_empty());
        assert!(failures([60], |minute| minute.memory_mb = 800.0).is_empty());
    }

    #[test]
    fn fails_if_a_restart_could_hide_growth() {
        let restart = |minute: &mut Minute| minute.processes = BTreeSet::from(["1001/wkgateway/8".to_owned()]);
        assert_eq!(failures(40..=60, restart), ["minute 40: the process 1001/wkgateway/7 has ended"]);
        assert!(failures(5..=60, restart).is_empty());
    }

    #[test]
    fn fails_without_evidence() {
        let found = failures([2], |minute| {
            minute.load.audit.deliveries.arrived = 0;
            minute.load.audit.closed.clear();
            minute.long_lived.clear();
            minute.memory_mb = 0.0;
        });
        let expected = [
            "minute 2: there were no deliveries",
            "minute 2: the report covers 0 of 3 nodes",
            "minute 2: there were no long-lived clients",
            "minute 2: memory or descriptors could not be read",
        ];
        assert_eq!(found, expected);
        assert!(judge(&[]).is_err());
        assert!(judge(&(1..=10).map(minute).collect::<Vec<_>>()).is_err());
    }

    #[test]
    fn report_without_a_count_is_refused() {
        let mut report = report();
        report["audit"]["deliveries"] = json!({"arrived": 100});
        assert!(serde_json::from_value::<LoadReport>(report).is_err());
    }
}
