//! Tracks problems, and which alert receivers were notified of them. Does no I/O: the caller passes the time. All times
//! are in ms.
//!
//! Problems shorter than `alerts.after` are not reported. A reported problem counts as ended after it has been gone for
//! three times as long. This wait doubles whenever the problem returns within a day, so that a flapping problem causes
//! few messages.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use wk_os::backoff::Backoff;
use wk_os::clock::millis_i64;

use super::problems::Problem;
use crate::limits::{ALERT_RESOLVE_DELAY_MAX, ALERT_RETENTION_MS};
use crate::problems::key::ProblemKey;

/// All known problems.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ProblemTracker {
    #[serde(rename = "troubles")]
    incidents: Vec<Incident>,
    /// Names of the configured receivers.
    receivers: BTreeSet<String>,
    #[serde(skip)]
    last_check_ms: i64,
}

/// One problem, from its beginning to its end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Incident {
    /// Latest description.
    #[serde(rename = "found")]
    pub(super) problem: Problem,
    #[serde(rename = "since_ms")]
    pub(super) first_seen_ms: i64,
    #[serde(rename = "seen_ms")]
    pub(super) last_seen_ms: i64,
    #[serde(rename = "over")]
    resolved: bool,
    /// Number of times that the problem has returned.
    #[serde(rename = "returns")]
    recurrences: u32,
    /// Receivers that were notified of its beginning.
    #[serde(rename = "told")]
    notified: BTreeSet<String>,
    /// Receivers that were notified of its end.
    #[serde(rename = "closed")]
    notified_of_end: BTreeSet<String>,
}

/// Changes that one receiver has not been notified of yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PendingAlerts {
    pub(super) began: Vec<Incident>,
    pub(super) ended: Vec<Incident>,
}

impl Incident {
    /// Creates a problem that no receiver was notified of.
    pub(super) fn new(problem: Problem, first_seen_ms: i64, last_seen_ms: i64) -> Self {
        Self { problem, first_seen_ms, last_seen_ms, ..Self::default() }
    }

    /// Returns when the problem began. This can be earlier than the first check that saw it.
    pub(super) fn began_ms(&self) -> i64 {
        if self.problem.since_ms > 0 { self.problem.since_ms.min(self.first_seen_ms) } else { self.first_seen_ms }
    }

    /// Updates a problem that was seen again. Keeps the earliest start time. For a webhook backlog, the reported start
    /// moves forward as events are delivered, although the problem is the same.
    fn update(&mut self, problem: Problem, now_ms: i64) {
        let began_ms = self.problem.since_ms;
        (self.problem, self.last_seen_ms) = (problem, now_ms);
        if began_ms > 0 {
            self.problem.since_ms = began_ms.min(self.problem.since_ms);
        }
    }

    /// Compares node and key. The texts may have changed.
    fn matches(&self, problem: &Problem) -> bool {
        (self.problem.node, &self.problem.key) == (problem.node, &problem.key)
    }

    /// Returns whether the problem has lasted long enough to be reported.
    fn is_reportable(&self, min_duration_ms: i64) -> bool {
        self.last_seen_ms - self.first_seen_ms >= min_duration_ms
    }

    /// Returns how long the problem must be gone before it counts as ended.
    fn resolve_delay_ms(&self, min_duration_ms: i64) -> i64 {
        if self.notified.is_empty() {
            return min_duration_ms;
        }
        let base = Duration::from_millis(min_duration_ms.unsigned_abs()).saturating_mul(3);
        let backoff = Backoff::new(base, base.max(ALERT_RESOLVE_DELAY_MAX));
        millis_i64(backoff.delay_after(self.recurrences.min(16) + 1))
    }

    /// Reopens a problem that had ended. For receivers that were not notified of its end, it has simply continued.
    fn reopen(&mut self, now_ms: i64) {
        let notified_of_end = std::mem::take(&mut self.notified_of_end);
        self.notified.retain(|name| !notified_of_end.contains(name));
        self.problem.since_ms = 0;
        self.first_seen_ms = now_ms;
        self.resolved = false;
        self.recurrences += 1;
    }
}

impl ProblemTracker {
    /// Resumes the state that an earlier process saved, possibly on another node, and sets the current receivers.
    /// `local_node` is this node. COMPAT: states saved by 0.2 and earlier do not record the node of a problem.
    pub(super) fn resume(&mut self, now_ms: i64, local_node: u16, receivers: BTreeSet<String>) {
        let new_receivers: Vec<String> = receivers.difference(&self.receivers).cloned().collect();
        for incident in &mut self.incidents {
            let is_cluster_wide = ProblemKey::parse(&incident.problem.key).is_some_and(|key| key.is_cluster_wide());
            if incident.problem.node == 0 && !is_cluster_wide {
                incident.problem.node = local_node;
            }
            if incident.resolved {
                // A new receiver is not notified of past problems.
                incident.notified_of_end.extend(new_receivers.iter().cloned());
            } else if !incident.notified.is_empty() {
                // A new process learns the node's state gradually. Restart the timer, so that the problem is not
                // reported as solved in the meantime.
                incident.last_seen_ms = now_ms;
            }
        }
        self.receivers = receivers;
    }

    /// Records the current problems. If `is_complete` is true, `problems` is complete, so any problem that it lacks is
    /// gone. Returns whether the state must be saved.
    pub(super) fn update(
        &mut self,
        now_ms: i64,
        problems: Vec<Problem>,
        is_complete: bool,
        min_duration_ms: i64,
    ) -> bool {
        self.last_check_ms = now_ms;
        let mut changed = false;
        for problem in problems {
            if let Some(existing) = self.incidents.iter_mut().find(|existing| existing.matches(&problem)) {
                if existing.resolved {
                    existing.reopen(now_ms);
                    changed = true;
                }
                existing.update(problem, now_ms);
            } else {
                self.incidents.push(Incident::new(problem, now_ms, now_ms));
                changed = true;
            }
        }
        for incident in self.incidents.iter_mut().filter(|incident| is_complete && !incident.resolved) {
            incident.resolved = now_ms - incident.last_seen_ms >= incident.resolve_delay_ms(min_duration_ms).max(1);
            changed |= incident.resolved;
        }
        let is_relevant =
            |incident: &Incident| !incident.notified.is_empty() || incident.is_reportable(min_duration_ms);
        self.incidents.retain(|incident| {
            !incident.resolved || is_relevant(incident) && now_ms - incident.last_seen_ms < ALERT_RETENTION_MS
        });
        changed
    }

    /// Returns what a receiver must be notified of now. Problems that have just begun are added to a message that is
    /// due anyway.
    pub(super) fn pending_for(&self, receiver: &str, min_duration_ms: i64) -> Option<PendingAlerts> {
        let has_begun = |incident: &&Incident| {
            !incident.resolved && incident.last_seen_ms == self.last_check_ms && !incident.notified.contains(receiver)
        };
        let has_ended = |incident: &&Incident| {
            incident.resolved
                && !incident.notified_of_end.contains(receiver)
                && (incident.notified.contains(receiver) || incident.is_reportable(min_duration_ms))
        };
        let mut began: Vec<Incident> = self.incidents.iter().filter(has_begun).cloned().collect();
        if !began.iter().any(|incident| incident.is_reportable(min_duration_ms)) {
            began.clear();
        }
        began.sort_by_key(|incident| incident.problem.rank);
        let ended: Vec<Incident> = self.incidents.iter().filter(has_ended).cloned().collect();
        if began.is_empty() && ended.is_empty() {
            return None;
        }
        Some(PendingAlerts { began, ended })
    }

    /// Records that a receiver was notified. The state may have changed since the message was written.
    pub(super) fn mark_notified(&mut self, receiver: &str, pending: &PendingAlerts) {
        for sent in &pending.began {
            if let Some(existing) = self.find(sent) {
                existing.notified.insert(receiver.to_owned());
            } else {
                // The problem has gone, but this receiver must also be notified of its end.
                self.incidents.push(Incident { notified: BTreeSet::from([receiver.to_owned()]), ..sent.clone() });
            }
        }
        for sent in &pending.ended {
            match self.find(sent) {
                Some(existing) if existing.resolved => {
                    existing.notified_of_end.insert(receiver.to_owned());
                }
                Some(existing) => {
                    existing.notified.remove(receiver);
                }
                None => {}
            }
        }
    }

    fn find(&mut self, incident: &Incident) -> Option<&mut Incident> {
        self.incidents.iter_mut().find(|existing| existing.matches(&incident.problem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: i64 = 60_000;

    /// A node that is checked every 10 s, and a receiver that accepts everything.
    struct Fixture {
        tracker: ProblemTracker,
        now_ms: i64,
        /// One text for each message: `+disk`, `-disk`.
        messages: Vec<String>,
    }

    impl Fixture {
        fn new() -> Self {
            let mut tracker = ProblemTracker::default();
            tracker.resume(0, 1, BTreeSet::from(["a".to_owned()]));
            Self { tracker, now_ms: 1_800_000_000_000, messages: Vec::new() }
        }

        fn check(&mut self, keys: &[&str]) {
            self.now_ms += 10_000;
            let problems =
                keys.iter().map(|key| Problem { key: (*key).to_owned(), node: 1, ..Problem::default() }).collect();
            self.tracker.update(self.now_ms, problems, true, MINUTE_MS);
        }

        /// Lets this many minutes pass with these problems.
        fn advance(&mut self, minutes: i64, keys: &[&str]) {
            for _ in 0..minutes * 6 {
                self.check(keys);
                self.notify("a");
            }
        }

        fn notify(&mut self, receiver: &str) {
            let Some(pending) = self.tracker.pending_for(receiver, MINUTE_MS) else { return };
            let labels = |sign: char, incidents: &[Incident]| {
                incidents.iter().map(|incident| format!("{sign}{}", incident.problem.key)).collect::<Vec<_>>()
            };
            self.messages.push([labels('+', &pending.began), labels('-', &pending.ended)].concat().join(" "));
            self.tracker.mark_notified(receiver, &pending);
        }
    }

    #[test]
    fn start_and_end_are_each_notified_once() {
        let mut fixture = Fixture::new();
        fixture.advance(1, &["disk"]);
        assert!(fixture.messages.is_empty(), "a short problem is not reported");
        fixture.advance(30, &["disk"]);
        fixture.advance(2, &[]);
        assert_eq!(fixture.messages, ["+disk"]);
        fixture.advance(30, &[]);
        assert_eq!(fixture.messages, ["+disk", "-disk"]);
    }

    #[test]
    fn short_problem_is_not_notified() {
        let mut fixture = Fixture::new();
        for _ in 0..20 {
            fixture.check(&["api"]);
            fixture.advance(2, &[]);
        }
        assert!(fixture.messages.is_empty(), "{:?}", fixture.messages);
        assert!(fixture.tracker.incidents.is_empty(), "{:?}", fixture.messages);
    }

    #[test]
    fn flapping_problem_causes_few_messages() {
        let mut fixture = Fixture::new();
        for _ in 0..60 {
            fixture.check(&["api"]);
            fixture.notify("a");
            for _ in 0..4 {
                fixture.check(&[]);
                fixture.notify("a");
            }
        }
        assert_eq!(fixture.messages, ["+api"]);
        // A problem that comes back again and again must be gone for longer each time.
        let mut fixture = Fixture::new();
        for _ in 0..60 {
            fixture.advance(6, &["disk"]);
            fixture.advance(6, &[]);
        }
        assert!(fixture.messages.len() < 8, "{:?}", fixture.messages);
    }

    #[test]
    fn simultaneous_problems_share_one_message() {
        let mut fixture = Fixture::new();
        fixture.check(&["a"]);
        fixture.check(&["a", "b"]);
        fixture.advance(1, &["a", "b", "c"]);
        assert_eq!(fixture.messages, ["+a +b +c"]);
        fixture.advance(10, &[]);
        assert_eq!(fixture.messages, ["+a +b +c", "-a -b -c"]);
    }

    #[test]
    fn notified_state_survives_restart() {
        let mut fixture = Fixture::new();
        fixture.advance(3, &["disk"]);
        let json = serde_json::to_string(&fixture.tracker).unwrap();
        fixture.tracker = serde_json::from_str(&json).unwrap();
        fixture.now_ms += 60 * MINUTE_MS;
        fixture.tracker.resume(fixture.now_ms, 1, ["a", "new"].map(str::to_owned).into());
        // At first the new process does not know all of the state.
        fixture.advance(1, &[]);
        fixture.advance(3, &["disk"]);
        assert_eq!(fixture.messages, ["+disk"]);
        fixture.notify("new");
        assert_eq!(fixture.messages, ["+disk", "+disk"], "a new receiver is told of open problems");
        fixture.advance(6, &[]);
        assert_eq!(fixture.messages.last().unwrap(), "-disk");
        fixture.tracker.resume(fixture.now_ms, 1, ["a", "new", "newer"].map(str::to_owned).into());
        assert_eq!(
            fixture.tracker.pending_for("newer", MINUTE_MS),
            None,
            "a new receiver is not told of resolved problems"
        );
    }

    #[test]
    fn unreachable_receiver_catches_up_in_one_message() {
        let mut fixture = Fixture::new();
        fixture.tracker.resume(fixture.now_ms, 1, ["a", "away"].map(str::to_owned).into());
        fixture.advance(3, &["disk"]);
        fixture.advance(20, &[]);
        fixture.advance(3, &["api"]);
        fixture.messages.clear();
        fixture.notify("away");
        assert_eq!(fixture.messages, ["+api -disk"]);
        fixture.advance(3, &["api", "disk"]);
        assert_eq!(fixture.messages, ["+api -disk", "+disk"], "it has come back");
    }

    #[test]
    fn incomplete_check_resolves_nothing() {
        let mut fixture = Fixture::new();
        fixture.advance(3, &["disk"]);
        for _ in 0..100 {
            fixture.now_ms += 10_000;
            fixture.tracker.update(fixture.now_ms, Vec::new(), false, MINUTE_MS);
            fixture.notify("a");
        }
        assert_eq!(fixture.messages, ["+disk"]);
    }
}
