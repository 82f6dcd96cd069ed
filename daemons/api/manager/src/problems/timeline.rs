//! Builds the timeline of each process from the supervisor's events: when it started, and when it was down. Does no
//! I/O.

use std::collections::BTreeMap;

use wk_proto::supervisor::v1::Event;

/// Maximum time between two crashes of the same crash loop. Unit: ms.
const CRASH_GAP_MS_MAX: i64 = 600_000;

/// A period in which a process was down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Outage {
    pub(crate) from_ms: i64,
    /// `None`: the process still does not work.
    pub(crate) to_ms: Option<i64>,
    /// Cause, as the supervisor names it, such as `signal`.
    pub cause: String,
    /// Number of the signal that has killed the process. 0: none, or unknown.
    pub signal: i32,
}

impl Outage {
    /// Returns whether the process has crashed. False: it was stopped on purpose.
    pub(crate) fn is_crash(&self) -> bool {
        !matches!(
            self.cause.as_str(),
            "start" | "stop" | "restart" | "roll" | "scale" | "rollback" | "command" | "reload" | "dependency"
        )
    }
}

/// Timeline of one process, across all its restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Timeline {
    /// First start. `None`: before the first known event.
    pub(crate) since_ms: Option<i64>,
    pub(crate) outages: Vec<Outage>,
}

impl Timeline {
    /// Returns when the latest series of crashes began, and the number of its crashes in the known events.
    pub(crate) fn crash_streak(&self) -> Option<(i64, usize)> {
        let mut crashes = self.outages.iter().rev().filter(|outage| outage.is_crash()).map(|outage| outage.from_ms);
        let mut since_ms = crashes.next()?;
        let mut count = 1;
        for at_ms in crashes {
            if since_ms - at_ms >= CRASH_GAP_MS_MAX {
                break;
            }
            since_ms = at_ms;
            count += 1;
        }
        Some((since_ms, count))
    }
}

/// Creates the timeline of each process, by its name. `events` must be sorted by time.
pub fn build_timelines(events: &[Event]) -> BTreeMap<String, Timeline> {
    let mut timelines: BTreeMap<String, Timeline> = BTreeMap::new();
    for event in events.iter().filter(|event| event.kind == "state" && !is_adoption(event)) {
        let is_known = timelines.contains_key(event.instance.as_str());
        let timeline = timelines.entry(event.instance.clone()).or_default();
        // A pool that shrinks and grows again has had no outage. Crashes are kept for the list of events.
        if is_removal(event) && !timeline.outages.iter().any(Outage::is_crash) {
            timelines.remove(&event.instance);
            continue;
        }
        let is_working = matches!(event.to.as_str(), "ready" | "degraded" | "suspect");
        let is_starting = timeline.outages.is_empty() && timeline.since_ms.is_some() && is_first_start(event);
        let ongoing = timeline.outages.last_mut().filter(|outage| outage.to_ms.is_none());
        match (ongoing, is_working) {
            // The first start does not count as an outage.
            _ if !is_known && event.from == "down" => timeline.since_ms = Some(event.wall_ms),
            (Some(outage), true) => outage.to_ms = Some(event.wall_ms),
            (None, false) if !is_starting => {
                let cause = event.cause.clone();
                let signal = event.details.as_ref().map_or(0, |details| details.signal);
                timeline.outages.push(Outage { from_ms: event.wall_ms, to_ms: None, cause, signal });
            }
            _ => {}
        }
    }
    timelines
}

/// Returns whether a new supervisor has found the process running. A new process is `spawning` first.
fn is_adoption(event: &Event) -> bool {
    event.from == "down" && event.to == "starting"
}

/// Returns whether a worker has ended because its pool has shrunk.
fn is_removal(event: &Event) -> bool {
    event.to == "down" && event.cause == "scale"
}

/// Returns whether this is a step of a start that has not failed.
fn is_first_start(event: &Event) -> bool {
    matches!(event.from.as_str(), "down" | "spawning" | "waiting" | "starting" | "blocked")
        && !matches!(event.to.as_str(), "backoff" | "failed")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(wall_ms: i64, from: &str, to: &str, cause: &str) -> Event {
        let from = from.into();
        let to = to.into();
        let cause = cause.into();
        Event { wall_ms, kind: "state".into(), instance: "api@0".into(), from, to, cause, ..Event::default() }
    }

    #[test]
    fn adoption_is_neither_an_outage_nor_a_first_start() {
        let crash = [event(30, "ready", "backoff", "signal"), event(35, "backoff", "ready", "serving")];
        let adoption = [event(50, "down", "starting", "start"), event(51, "starting", "ready", "serving")];
        assert_eq!(build_timelines(&adoption)["api@0"], Timeline::default());
        assert_eq!(build_timelines(&[crash.clone(), adoption].concat()), build_timelines(&crash));
    }

    #[test]
    fn outage_lasts_until_the_next_generation_is_ready() {
        let events = [
            event(10, "down", "spawning", "start"),
            event(11, "spawning", "waiting", "dependency"),
            event(12, "waiting", "ready", "serving"),
            event(20, "ready", "degraded", "dependency"),
            event(21, "degraded", "ready", "serving"),
            event(30, "ready", "backoff", "signal"),
            event(31, "backoff", "spawning", "start"),
            event(35, "spawning", "ready", "serving"),
            event(90, "ready", "draining", "restart"),
        ];
        let timelines = build_timelines(&events);
        let timeline = &timelines["api@0"];
        let outage = |from_ms, to_ms, cause: &str| Outage { from_ms, to_ms, cause: cause.into(), signal: 0 };
        assert_eq!(timeline.since_ms, Some(10));
        assert_eq!(timeline.outages, [outage(30, Some(35), "signal"), outage(90, None, "restart")]);
        assert!(timeline.outages[0].is_crash());
        assert!(!timeline.outages[1].is_crash());
    }

    #[test]
    fn worker_that_is_removed_and_added_again_has_no_outage() {
        let start =
            |at_ms| [event(at_ms, "down", "spawning", "start"), event(at_ms + 1, "spawning", "ready", "serving")];
        let removal = [event(20, "ready", "draining", "scale"), event(21, "draining", "down", "scale")];
        let timelines = build_timelines(&[start(10), removal.clone(), start(30)].concat());
        assert_eq!(timelines["api@0"], Timeline { since_ms: Some(30), outages: Vec::new() });
        let crash = [event(15, "ready", "backoff", "signal"), event(16, "backoff", "ready", "serving")];
        assert!(build_timelines(&[start(10), crash, removal].concat())["api@0"].crash_streak().is_some());
    }

    #[test]
    fn crash_streak_starts_after_a_long_gap() {
        let crash = |at_ms| [event(at_ms, "ready", "backoff", "exit"), event(at_ms + 5, "backoff", "ready", "serving")];
        let events: Vec<_> = [1, 1_000_000, 1_100_000, 1_300_000].into_iter().flat_map(crash).collect();
        assert_eq!(build_timelines(&events)["api@0"].crash_streak(), Some((1_000_000, 3)));
        assert_eq!(Timeline::default().crash_streak(), None);
    }
}
