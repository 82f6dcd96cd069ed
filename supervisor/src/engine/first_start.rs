//! First start of the node, with retries before the supervisor gives up.

use std::time::{Duration, Instant};

use wk_base::backoff::Backoff;
use wk_types::Exit;

use super::Engine;
use crate::limits::START_BACKOFF;

/// State of the first start while it is in progress.
#[derive(Debug)]
pub(super) struct FirstStart {
    op: u64,
    retries_left: u16,
    backoff: Backoff,
    retry_at: Option<Instant>,
}

impl FirstStart {
    pub(super) fn new(retries_left: u16) -> Self {
        Self { op: 0, retries_left, backoff: START_BACKOFF, retry_at: None }
    }

    /// Whether this operation is the present attempt.
    pub(super) fn is_current_op(&self, op: u64) -> bool {
        self.op == op
    }

    /// Time of the next attempt.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Schedules another attempt and returns the delay before it. `None`: there are no retries left.
    fn schedule_retry(&mut self) -> Option<Duration> {
        self.retries_left = self.retries_left.checked_sub(1)?;
        let delay = self.backoff.next_delay();
        self.retry_at = Some(Instant::now() + delay);
        Some(delay)
    }
}

impl Engine {
    pub(super) fn begin_first_start(&mut self) {
        let result = self.begin_op(self.start_request());
        let Some(first_start) = &mut self.first_start else { return };
        first_start.retry_at = None;
        match result {
            Ok(id) => first_start.op = id,
            Err(refusal) => {
                self.console.print_error(&refusal.message);
                self.retry_or_exit();
            }
        }
    }

    pub(super) fn retry_or_exit(&mut self) {
        let Some(first_start) = &mut self.first_start else { return };
        match first_start.schedule_retry() {
            Some(delay) => {
                self.console.print_line(&format!(
                    "next attempt in {:.0} s, {} left after it",
                    delay.as_secs_f64(),
                    first_start.retries_left
                ));
            }
            None => self.shutdown.set_exit_code(Exit::StartFailed),
        }
    }
}
