//! Builds the history of each process from the supervisor's events: when it started, and when it was down. Does no I/O.

use std::collections::BTreeMap;

use wk_proto::supervisor::v1::Event;

/// Maximum time between two crashes of the same crash loop. Unit: ms.
const LOOP_GAP_MS: i64 = 600_000;

/// A period in which a process was down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pause {
    pub(crate) from_ms: i64,
    /// `None`: the process still does not work.
    pub(crate) to_ms: Option<i64>,
    /// Cause, as the supervisor names it, such as `signal`.
    pub cause: String,
    /// The supervisor's text.
    pub text: String,
}

impl Pause {
    /// Returns whether the process has crashed. False: it was stopped on purpose.
    pub(crate) fn is_crash(&self) -> bool {
        !matches!(self.cause.as_str(), "start" | "stop" | "restart" | "roll" | "scale" | "rollback" | "command" | "reload" | "dependency")
    }
}

/// History of one process, across all its restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Life {
    /// First start. `None`: before the first known event.
    pub(crate) since_ms: Option<i64>,
    pub(crate) pauses: Vec<Pause>,
}

impl Life {
    /// Returns when the latest series of crashes began, and the number of its crashes in the known events.
    pub(crate) fn crashes(&self) -> Option<(i64, usize)> {
        let mut crashes = self.pauses.iter().rev().filter(|pause| pause.is_crash()).map(|pause| pause.from_ms);
        let last = crashes.next()?;
        let row = crashes.scan(last, |next, at| (*next - at < LOOP_GAP_MS).then(|| std::mem::replace(next, at)).map(|_| at));
        Some(row.fold((last, 1), |(_, count), at| (at, count + 1)))
    }
}

/// Creates the history of each process, by its name. `events` must be sorted by time.
pub fn lives(events: &[Event]) -> BTreeMap<String, Life> {
    let mut lives: BTreeMap<String, Life> = BTreeMap::new();
    for event in events.iter().filter(|event| event.kind == "state") {
        let known = lives.contains_key(event.instance.as_str());
        let life = lives.entry(event.instance.clone()).or_default();
        let works = matches!(event.to.as_str(), "ready" | "degraded" | "suspect");
        let begins = life.pauses.is_empty() && life.since_ms.is_some() && is_first_start(event);
        let open = life.pauses.last_mut().filter(|pause| pause.to_ms.is_none());
        match (open, works) {
            // The first start does not count as a pause.
            _ if !known && event.from == "down" => life.since_ms = Some(event.wall_ms),
            (Some(pause), true) => pause.to_ms = Some(event.wall_ms),
            (None, false) if !begins => {
                let (cause, text) = (event.cause.clone(), event.text.clone());
                life.pauses.push(Pause { from_ms: event.wall_ms, to_ms: None, cause, text });
            }
            _ => {}
        }
    }
    lives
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
    fn a_pause_lasts_until_the_next_generation_works() {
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
        let lives = lives(&events);
        let life = &lives["api@0"];
        let pause = |from_ms, to_ms, cause: &str| Pause { from_ms, to_ms, cause: cause.into(), text: String::new() };
        assert_eq!(life.since_ms, Some(10));
        assert_eq!(life.pauses, [pause(30, Some(35), "signal"), pause(90, None, "restart")]);
        assert!(life.pauses[0].is_crash() && !life.pauses[1].is_crash());
    }

    #[test]
    fn a_row_of_crashes_has_a_beginning() {
        let crash = |at| [event(at, "ready", "backoff", "exit"), event(at + 5, "backoff", "ready", "serving")];
        let events: Vec<_> = [1, 1_000_000, 1_100_000, 1_300_000].into_iter().flat_map(crash).collect();
        assert_eq!(lives(&events)["api@0"].crashes(), Some((1_000_000, 3)));
        assert_eq!(Life::default().crashes(), None);
    }
}
