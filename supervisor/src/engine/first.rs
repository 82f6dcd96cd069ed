//! First start of the node, with retries before the supervisor gives up.

use std::time::{Duration, Instant};

use wk_types::Exit;

use super::Engine;

/// Pause before the first retry. Each further pause is twice as long.
const PAUSE: Duration = Duration::from_secs(1);

/// State of the first start while it is in progress.
#[derive(Debug)]
pub(super) struct FirstStart {
    op: u64,
    retries: u16,
    pause: Duration,
    again_at: Option<Instant>,
}

impl FirstStart {
    pub(super) fn new(retries: u16) -> Self {
        Self { op: 0, retries, pause: PAUSE, again_at: None }
    }

    /// Whether this operation is the present attempt.
    pub(super) fn is(&self, op: u64) -> bool {
        self.op == op
    }

    /// Time of the next attempt.
    pub(super) fn again_at(&self) -> Option<Instant> {
        self.again_at
    }

    /// Schedules another attempt and returns the pause before it. `None`: there are no retries left.
    fn retry(&mut self) -> Option<Duration> {
        self.retries = self.retries.checked_sub(1)?;
        let pause = self.pause;
        self.again_at = Some(Instant::now() + pause);
        self.pause = (pause * 2).min(crate::limits::START_PAUSE_MAX);
        Some(pause)
    }
}

impl Engine {
    pub(super) fn first_start(&mut self) {
        let begun = self.begin(self.start_request());
        let Some(first) = &mut self.first else { return };
        first.again_at = None;
        match begun {
            Ok(id) => first.op = id,
            Err(refusal) => {
                self.console.failed(&refusal.message);
                self.retry_or_leave();
            }
        }
    }

    pub(super) fn retry_or_leave(&mut self) {
        let Some(first) = &mut self.first else { return };
        match first.retry() {
            Some(pause) => {
                self.console.line(&format!("next attempt in {:.0} s, {} left after it", pause.as_secs_f64(), first.retries));
            }
            None => self.leaving.exit(Exit::StartFailed),
        }
    }
}
