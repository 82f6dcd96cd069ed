//! Who may decide the outcome of a message, and how its sender is told (`docs/internals/delivery.md` §9).

use wk_link::Attempt;

/// A message only moves down this list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SendState {
    /// This worker may refuse the message. If the item is replayed meanwhile, its sender ignores the refusal.
    SoleCopy,
    /// The client may have sent the message before, under another id. The log decides, if it can be asked.
    PossibleRetry,
    /// Another copy, or an append with an unknown outcome, may store the message. Only the log decides.
    Contested,
    /// Like `Contested`, but the item is settled, so the response goes directly to the gateway.
    Released,
    /// The message has had its response, or will get none.
    Finished,
}

/// State of a message, which only this module changes.
#[derive(Debug)]
pub(super) struct Outcome(SendState);

impl Outcome {
    pub(super) fn new(attempt: Attempt) -> Self {
        Self(match attempt {
            Attempt::First => SendState::SoleCopy,
            Attempt::PossibleRetry => SendState::PossibleRetry,
            Attempt::Replay => SendState::Contested,
        })
    }

    pub(super) fn state(&self) -> SendState {
        self.0
    }

    pub(super) fn on_earlier_attempt(&mut self) {
        self.advance(SendState::PossibleRetry);
    }

    pub(super) fn on_unknown_append(&mut self) {
        self.advance(SendState::Contested);
    }

    /// Returns true if the item still has to be settled. That settlement can be lost, so a replay remains possible.
    pub(super) fn release(&mut self) -> bool {
        self.advance(SendState::Released) < SendState::Released
    }

    /// Returns the previous state.
    pub(super) fn finish(&mut self) -> SendState {
        self.advance(SendState::Finished)
    }

    fn advance(&mut self, state: SendState) -> SendState {
        let previous = self.0;
        self.0 = previous.max(state);
        previous
    }
}
