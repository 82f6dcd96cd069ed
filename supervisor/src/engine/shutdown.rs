//! Tracks the shutdown of the node: whether it has begun, and the exit code of the supervisor.

use wk_types::Exit;

/// Once the shutdown has begun, all operations except a stop are refused.
#[derive(Debug, Default)]
pub(super) struct Shutdown {
    started: bool,
    /// Whether a crash loop is the reason.
    escalated: bool,
    signal_count: u32,
    exit: Option<Exit>,
}

impl Shutdown {
    pub(super) fn begin(&mut self) {
        self.started = true;
    }

    pub(super) fn has_started(&self) -> bool {
        self.started
    }

    /// Ends the node because of a crash loop.
    pub(super) fn escalate(&mut self) {
        (self.started, self.escalated) = (true, true);
    }

    pub(super) fn is_escalated(&self) -> bool {
        self.escalated
    }

    /// Ends the node because of a signal. Returns the number of such signals so far.
    pub(super) fn record_signal(&mut self) -> u32 {
        self.started = true;
        self.signal_count += 1;
        self.signal_count
    }

    /// Ends the supervisor, whose daemons are all down.
    pub(super) fn finish(&mut self) {
        self.set_exit_code(if self.escalated { Exit::Escalated } else { Exit::Success });
    }

    /// Ends the supervisor with this code.
    pub(super) fn set_exit_code(&mut self, code: Exit) {
        self.exit = Some(code);
    }

    /// Exit code, once the supervisor has to end.
    pub(super) fn exit_code(&self) -> Option<Exit> {
        self.exit
    }
}
