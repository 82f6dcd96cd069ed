//! COMPAT: below feature level 10, the log cannot record refusals. The worker remembers them instead, and confirms a
//! proposed refusal with a lookup. So a late copy can be stored if the channel gets another worker.

use std::collections::VecDeque;

use hashbrown::HashMap;
use wk_link::SendRefusal;
use wk_types::MessageId;

use crate::channel::state::{IncomingMessage, SendDecision};

/// The oldest refusal is dropped first.
const REFUSALS_MAX: usize = 65_536;

#[derive(Debug, Default)]
pub(super) struct RecentRefusals {
    /// Newest refused attempt, by [`IncomingMessage::identity`].
    newest: HashMap<u64, (MessageId, SendRefusal)>,
    order: VecDeque<u64>,
}

impl RecentRefusals {
    pub(super) fn record(&mut self, message: &IncomingMessage, refusal: SendRefusal) {
        if self.find(message).is_none() && self.newest.insert(message.identity, (message.message_id, refusal)).is_none()
        {
            self.order.push_back(message.identity);
        }
        for oldest in self.order.drain(..self.order.len().saturating_sub(REFUSALS_MAX)) {
            self.newest.remove(&oldest);
        }
    }

    /// Returns the refusal of another copy or a later attempt, if there is one, and otherwise `decision`.
    pub(super) fn resolve(&self, message: &IncomingMessage, decision: SendDecision) -> SendDecision {
        match self.find(message) {
            Some(refusal) if decision == SendDecision::Store => SendDecision::Refuse(refusal),
            _ => decision,
        }
    }

    fn find(&self, message: &IncomingMessage) -> Option<SendRefusal> {
        self.newest.get(&message.identity).filter(|(id, _)| message.message_id <= *id).map(|(_, refusal)| *refusal)
    }
}
