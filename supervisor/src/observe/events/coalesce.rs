//! Combines the events of a crash loop, so that repeated ones are counted and not written. It does no I/O, and the
//! caller passes the time.
//!
//! The first crashes with the same cause are written in full, with all events between them. After that, one crash a
//! minute is written, with the number of the others. A state is written only when the instance has stayed in it for a
//! while.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use wk_proto::supervisor::v1 as pb;

use crate::limits::CRASH_LOOP_COUNT;

/// Crashes that are further apart than this do not count as a loop. This is longer than the longest restart delay and a
/// start together.
const CRASH_GAP_MAX: Duration = Duration::from_secs(120);
/// Interval between two written crashes of a loop.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// A state is written after the instance has been in it for this long.
const STABLE_STATE_DELAY: Duration = Duration::from_secs(10);

/// Meaning of a state for a crash loop.
#[derive(Debug, Clone, Copy)]
enum LoopPhase {
    Crash,
    /// The instance is between two crashes.
    Recovering,
    /// The loop has ended, by a command or because the instance is no longer restarted.
    Ended,
}

impl LoopPhase {
    /// `same_cause`: the event has the same cause as the crashes. In that case, the states in which the supervisor ends
    /// the process also belong to the loop.
    fn from_state(state: &str, same_cause: bool) -> Self {
        match state {
            "backoff" => Self::Crash,
            "spawning" | "waiting" | "starting" | "ready" | "degraded" | "suspect" => Self::Recovering,
            "draining" | "stopping" if same_cause => Self::Recovering,
            _ => Self::Ended,
        }
    }
}

/// Crashes of one instance with one cause.
#[derive(Debug)]
struct CrashSeries {
    cause: String,
    crashes: usize,
    last_crash_at: Instant,
    reported_at: Instant,
    /// Number of crashes that were held back since [`Self::reported_at`], and the last of them.
    suppressed: u32,
    last_suppressed: Option<pb::Event>,
    /// State after the last crash, also held back.
    pending_state: Option<(pb::Event, Instant)>,
}

impl CrashSeries {
    fn new(event: &pb::Event, now: Instant) -> Self {
        Self {
            cause: event.cause.clone(),
            crashes: 1,
            last_crash_at: now,
            reported_at: now,
            suppressed: 0,
            last_suppressed: None,
            pending_state: None,
        }
    }

    fn is_loop(&self) -> bool {
        self.crashes >= CRASH_LOOP_COUNT
    }

    fn record_crash(&mut self, event: pb::Event, now: Instant) -> Option<pb::Event> {
        let looping = self.is_loop();
        self.crashes += 1;
        self.last_crash_at = now;
        self.pending_state = None;
        if !looping {
            self.reported_at = now;
            return Some(event);
        }
        self.suppressed += 1;
        self.last_suppressed = Some(event);
        if now.saturating_duration_since(self.reported_at) < REPORT_INTERVAL { None } else { self.take_summary(now) }
    }

    /// The last crash, with the number of the others that were held back.
    fn take_summary(&mut self, now: Instant) -> Option<pb::Event> {
        let event = self.last_suppressed.take()?;
        let others = std::mem::take(&mut self.suppressed).saturating_sub(1);
        let since = now.saturating_duration_since(self.reported_at).as_secs();
        self.reported_at = now;
        let text =
            if others == 0 { event.text } else { format!("{} ({others} more like it in {since} s)", event.text) };
        Some(pb::Event { text, ..event })
    }

    /// All events that were held back.
    fn flush(&mut self, now: Instant) -> impl Iterator<Item = pb::Event> + use<> {
        let crash = self.take_summary(now);
        crash.into_iter().chain(self.pending_state.take().map(|(event, _)| event))
    }

    fn due_at(&self) -> Option<Instant> {
        let stable_at = self.pending_state.as_ref().map(|(_, at)| *at + STABLE_STATE_DELAY);
        stable_at.or_else(|| self.last_suppressed.as_ref().map(|_| self.last_crash_at + CRASH_GAP_MAX))
    }
}

/// Crash series by instance.
#[derive(Debug, Default)]
pub(super) struct Coalescer(BTreeMap<String, CrashSeries>);

impl Coalescer {
    /// Adds an event. Returns the events to write now, in order.
    pub(super) fn push(&mut self, now: Instant, event: pb::Event) -> Vec<pb::Event> {
        if event.kind != "state" {
            return vec![event];
        }
        self.0.retain(|_, s| {
            s.last_suppressed.is_some()
                || s.pending_state.is_some()
                || now.saturating_duration_since(s.last_crash_at) < CRASH_GAP_MAX
        });
        let Some(series) = self.0.get_mut(&event.instance) else {
            if event.to == "backoff" {
                self.0.insert(event.instance.clone(), CrashSeries::new(&event, now));
            }
            return vec![event];
        };
        let is_recent = now.saturating_duration_since(series.last_crash_at) < CRASH_GAP_MAX;
        let same_cause = series.cause == event.cause;
        let phase = LoopPhase::from_state(&event.to, same_cause);
        match phase {
            LoopPhase::Crash if is_recent && same_cause => {
                return series.record_crash(event, now).into_iter().collect();
            }
            LoopPhase::Recovering if is_recent && series.is_loop() => {
                series.pending_state = Some((event, now));
                return Vec::new();
            }
            LoopPhase::Crash | LoopPhase::Recovering | LoopPhase::Ended => {}
        }
        let mut out: Vec<_> = series.flush(now).collect();
        match phase {
            LoopPhase::Crash => *series = CrashSeries::new(&event, now),
            LoopPhase::Recovering => {}
            LoopPhase::Ended => drop(self.0.remove(&event.instance)),
        }
        out.push(event);
        out
    }

    /// Events that were held back for long enough.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<pb::Event> {
        self.0.values_mut().filter(|s| s.due_at().is_some_and(|at| at <= now)).flat_map(|s| s.flush(now)).collect()
    }

    /// All events that were held back.
    pub(super) fn flush(&mut self, now: Instant) -> Vec<pb::Event> {
        self.0.values_mut().flat_map(|s| s.flush(now)).collect()
    }

    /// Next time at which [`Self::take_due`] returns something.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.0.values().filter_map(CrashSeries::due_at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixture {
        coalescer: Coalescer,
        now: Instant,
        emitted: Vec<(String, String)>,
    }

    impl Fixture {
        fn new() -> Self {
            Self { coalescer: Coalescer::default(), now: Instant::now(), emitted: Vec::new() }
        }

        fn push_state(&mut self, to: &str, cause: &str) {
            let event = pb::Event {
                kind: "state".into(),
                instance: "api@0".into(),
                to: to.into(),
                cause: cause.into(),
                text: "because".into(),
                ..Default::default()
            };
            let emitted = self.coalescer.push(self.now, event);
            self.emitted.extend(emitted.into_iter().map(|e| (e.to, e.text)));
        }

        /// Lets time pass, and writes the events that become due.
        fn advance(&mut self, seconds: u64) {
            let until = self.now + Duration::from_secs(seconds);
            while let Some(at) = self.coalescer.next_due().filter(|at| *at <= until) {
                self.now = self.now.max(at);
                let emitted = self.coalescer.take_due(self.now);
                assert!(!emitted.is_empty(), "no event was due at the announced time");
                self.emitted.extend(emitted.into_iter().map(|e| (e.to, e.text)));
            }
            self.now = until;
        }

        /// One round: crash, delay, start, and `uptime_s` seconds until the next crash.
        fn crash(&mut self, cause: &str, backoff_s: u64, uptime_s: u64) {
            self.push_state("backoff", cause);
            self.advance(backoff_s);
            for state in ["spawning", "starting", "ready"] {
                self.push_state(state, "start");
            }
            self.advance(uptime_s);
        }

        fn count(&self, to: &str) -> usize {
            self.emitted.iter().filter(|(t, _)| t == to).count()
        }
    }

    #[test]
    fn crash_loop_is_reported_fully_then_once_a_minute() {
        let mut fixture = Fixture::new();
        for _ in 0..125 {
            fixture.crash("exit", 28, 2);
        }
        // The first 5 crashes are all written. Of the next 120, which take an hour, one per minute is written.
        assert_eq!((fixture.count("backoff"), fixture.count("ready")), (5 + 60, 4), "{:?}", fixture.emitted);
        assert_eq!(fixture.emitted.last().unwrap().1, "because (1 more like it in 60 s)");
    }

    #[test]
    fn recovery_flushes_suppressed_crashes_and_state() {
        let mut fixture = Fixture::new();
        for _ in 0..8 {
            fixture.crash("exit", 1, 2);
        }
        assert_eq!((fixture.count("backoff"), fixture.count("ready")), (5, 4));
        fixture.advance(20);
        assert_eq!((fixture.count("backoff"), fixture.count("ready")), (6, 5));
        let last: Vec<&str> = fixture.emitted.iter().rev().take(2).map(|(_, text)| text.as_str()).collect();
        assert_eq!(last, ["because", "because (2 more like it in 20 s)"]);
        assert_eq!(fixture.coalescer.next_due(), None);
        fixture.advance(200);
        fixture.push_state("backoff", "exit");
        assert_eq!(fixture.count("backoff"), 7, "a much later crash is not part of the loop");
    }

    #[test]
    fn stop_or_new_cause_ends_a_loop() {
        let mut fixture = Fixture::new();
        for _ in 0..7 {
            fixture.crash("exit", 1, 1);
        }
        fixture.push_state("draining", "stop");
        fixture.push_state("down", "stop");
        let last: Vec<&str> = fixture.emitted.iter().rev().take(4).map(|(to, _)| to.as_str()).collect();
        assert_eq!(last, ["down", "draining", "ready", "backoff"]);
        let mut fixture = Fixture::new();
        for round in 0..40 {
            fixture.crash(if round % 2 == 0 { "exit" } else { "signal" }, 1, 1);
        }
        assert_eq!((fixture.count("backoff"), fixture.count("ready")), (40, 40), "each change of cause is written");
    }

    #[test]
    fn flush_emits_suppressed_events() {
        let mut fixture = Fixture::new();
        for _ in 0..7 {
            fixture.crash("hang", 1, 1);
        }
        let flushed: Vec<String> = fixture.coalescer.flush(fixture.now).into_iter().map(|e| e.to).collect();
        assert_eq!(flushed, ["backoff", "ready"]);
        assert!(fixture.coalescer.flush(fixture.now).is_empty());
    }
}
