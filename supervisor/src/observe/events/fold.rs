//! Combines the events of a crash loop, so that repeated ones are counted and not written. It does no I/O, and the caller passes the time.
//!
//! The first crashes with the same cause are written in full, with all events between them. After that, one crash a minute is written, with
//! the number of the others. A state is written only when the instance has stayed in it for a while.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use wk_proto::supervisor::v1 as pb;

use crate::limits::CRASH_LOOP_COUNT;

/// Crashes that are further apart than this do not count as a loop. This is longer than the longest restart pause and a start together.
const GAP: Duration = Duration::from_secs(120);
/// Pause between two written crashes of a loop.
const EVERY: Duration = Duration::from_secs(60);
/// A state is written after the instance has been in it for this long.
const SETTLED: Duration = Duration::from_secs(10);

/// Meaning of a state for a crash loop.
#[derive(Debug, Clone, Copy)]
enum Step {
    Crash,
    /// The instance is between two crashes.
    Between,
    /// The loop has ended, by a command or because the instance is no longer restarted.
    Over,
}

impl Step {
    /// `same`: the event has the same cause as the crashes. In that case, the states in which the supervisor ends the process also belong
    /// to the loop.
    fn of(state: &str, same: bool) -> Self {
        match state {
            "backoff" => Self::Crash,
            "spawning" | "waiting" | "starting" | "ready" | "degraded" | "suspect" => Self::Between,
            "draining" | "stopping" if same => Self::Between,
            _ => Self::Over,
        }
    }
}

/// Crashes of one instance with one cause.
#[derive(Debug)]
struct Series {
    cause: String,
    crashes: usize,
    crashed: Instant,
    told: Instant,
    /// Number of crashes that were held back since [`Self::told`], and the last of them.
    folded: u32,
    crash: Option<pb::Event>,
    /// State after the last crash, also held back.
    state: Option<(pb::Event, Instant)>,
}

impl Series {
    fn new(event: &pb::Event, now: Instant) -> Self {
        Self { cause: event.cause.clone(), crashes: 1, crashed: now, told: now, folded: 0, crash: None, state: None }
    }

    fn is_loop(&self) -> bool {
        self.crashes >= CRASH_LOOP_COUNT
    }

    fn crash(&mut self, event: pb::Event, now: Instant) -> Option<pb::Event> {
        let looping = self.is_loop();
        self.crashes += 1;
        self.crashed = now;
        self.state = None;
        if !looping {
            self.told = now;
            return Some(event);
        }
        self.folded += 1;
        self.crash = Some(event);
        if now.saturating_duration_since(self.told) < EVERY { None } else { self.tell(now) }
    }

    /// The last crash, with the number of the others that were held back.
    fn tell(&mut self, now: Instant) -> Option<pb::Event> {
        let event = self.crash.take()?;
        let others = std::mem::take(&mut self.folded).saturating_sub(1);
        let since = now.saturating_duration_since(self.told).as_secs();
        self.told = now;
        let text = if others == 0 { event.text } else { format!("{} ({others} more like it in {since} s)", event.text) };
        Some(pb::Event { text, ..event })
    }

    /// All events that were held back.
    fn rest(&mut self, now: Instant) -> impl Iterator<Item = pb::Event> + use<> {
        let crash = self.tell(now);
        crash.into_iter().chain(self.state.take().map(|(event, _)| event))
    }

    fn due(&self) -> Option<Instant> {
        let settled = self.state.as_ref().map(|(_, at)| *at + SETTLED);
        settled.or_else(|| self.crash.as_ref().map(|_| self.crashed + GAP))
    }
}

/// Crash series by instance.
#[derive(Debug, Default)]
pub(super) struct Fold(BTreeMap<String, Series>);

impl Fold {
    /// Adds an event. Returns the events to write now, in order.
    pub(super) fn take(&mut self, now: Instant, event: pb::Event) -> Vec<pb::Event> {
        if event.kind != "state" {
            return vec![event];
        }
        self.0.retain(|_, s| s.crash.is_some() || s.state.is_some() || now.saturating_duration_since(s.crashed) < GAP);
        let Some(series) = self.0.get_mut(&event.instance) else {
            if event.to == "backoff" {
                self.0.insert(event.instance.clone(), Series::new(&event, now));
            }
            return vec![event];
        };
        let near = now.saturating_duration_since(series.crashed) < GAP;
        let same = series.cause == event.cause;
        let step = Step::of(&event.to, same);
        match step {
            Step::Crash if near && same => return series.crash(event, now).into_iter().collect(),
            Step::Between if near && series.is_loop() => {
                series.state = Some((event, now));
                return Vec::new();
            }
            Step::Crash | Step::Between | Step::Over => {}
        }
        let mut out: Vec<_> = series.rest(now).collect();
        match step {
            Step::Crash => *series = Series::new(&event, now),
            Step::Between => {}
            Step::Over => drop(self.0.remove(&event.instance)),
        }
        out.push(event);
        out
    }

    /// Events that were held back for long enough.
    pub(super) fn due(&mut self, now: Instant) -> Vec<pb::Event> {
        self.0.values_mut().filter(|s| s.due().is_some_and(|at| at <= now)).flat_map(|s| s.rest(now)).collect()
    }

    /// All events that were held back.
    pub(super) fn rest(&mut self, now: Instant) -> Vec<pb::Event> {
        self.0.values_mut().flat_map(|s| s.rest(now)).collect()
    }

    /// Next time at which [`Self::due`] returns something.
    pub(super) fn next(&self) -> Option<Instant> {
        self.0.values().filter_map(Series::due).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Log {
        fold: Fold,
        now: Instant,
        told: Vec<(String, String)>,
    }

    impl Log {
        fn new() -> Self {
            Self { fold: Fold::default(), now: Instant::now(), told: Vec::new() }
        }

        fn hear(&mut self, to: &str, cause: &str) {
            let event = pb::Event {
                kind: "state".into(),
                instance: "api@0".into(),
                to: to.into(),
                cause: cause.into(),
                text: "because".into(),
                ..Default::default()
            };
            let told = self.fold.take(self.now, event);
            self.told.extend(told.into_iter().map(|e| (e.to, e.text)));
        }

        /// Lets time pass, and writes the events that become due.
        fn pass(&mut self, seconds: u64) {
            let until = self.now + Duration::from_secs(seconds);
            while let Some(at) = self.fold.next().filter(|at| *at <= until) {
                self.now = self.now.max(at);
                let told = self.fold.due(self.now);
                assert!(!told.is_empty(), "woken for nothing");
                self.told.extend(told.into_iter().map(|e| (e.to, e.text)));
            }
            self.now = until;
        }

        /// One round: crash, pause, start, and `up` seconds until the next crash.
        fn crash(&mut self, cause: &str, pause: u64, up: u64) {
            self.hear("backoff", cause);
            self.pass(pause);
            for state in ["spawning", "starting", "ready"] {
                self.hear(state, "start");
            }
            self.pass(up);
        }

        fn count(&self, to: &str) -> usize {
            self.told.iter().filter(|(t, _)| t == to).count()
        }
    }

    #[test]
    fn a_loop_is_told_in_full_at_first_and_once_a_minute_later() {
        let mut log = Log::new();
        for _ in 0..125 {
            log.crash("exit", 28, 2);
        }
        // The first 5 crashes are all written. Of the next 120, which take an hour, one per minute is written.
        assert_eq!((log.count("backoff"), log.count("ready")), (5 + 60, 4), "{:?}", log.told);
        assert_eq!(log.told.last().unwrap().1, "because (1 more like it in 60 s)");
    }

    #[test]
    fn who_recovers_is_told_to_be_ready_with_all_that_was_folded() {
        let mut log = Log::new();
        for _ in 0..8 {
            log.crash("exit", 1, 2);
        }
        assert_eq!((log.count("backoff"), log.count("ready")), (5, 4));
        log.pass(20);
        assert_eq!((log.count("backoff"), log.count("ready")), (6, 5));
        let last: Vec<&str> = log.told.iter().rev().take(2).map(|(_, text)| text.as_str()).collect();
        assert_eq!(last, ["because", "because (2 more like it in 20 s)"]);
        assert_eq!(log.fold.next(), None);
        log.pass(200);
        log.hear("backoff", "exit");
        assert_eq!(log.count("backoff"), 7, "a much later crash is not part of the loop");
    }

    #[test]
    fn an_order_or_another_cause_ends_a_loop() {
        let mut log = Log::new();
        for _ in 0..7 {
            log.crash("exit", 1, 1);
        }
        log.hear("draining", "stop");
        log.hear("down", "stop");
        let last: Vec<&str> = log.told.iter().rev().take(4).map(|(to, _)| to.as_str()).collect();
        assert_eq!(last, ["down", "draining", "ready", "backoff"]);
        let mut log = Log::new();
        for round in 0..40 {
            log.crash(if round % 2 == 0 { "exit" } else { "signal" }, 1, 1);
        }
        assert_eq!((log.count("backoff"), log.count("ready")), (40, 40), "each change of cause is written");
    }

    #[test]
    fn what_is_held_back_is_told_at_the_end() {
        let mut log = Log::new();
        for _ in 0..7 {
            log.crash("hang", 1, 1);
        }
        let rest: Vec<String> = log.fold.rest(log.now).into_iter().map(|e| e.to).collect();
        assert_eq!(rest, ["backoff", "ready"]);
        assert!(log.fold.rest(log.now).is_empty());
    }
}
