//! Reactions. They affect nothing else in the model.

use std::collections::BTreeMap;

use wk_types::Reason;

use super::{Message, Model, Notice};
use crate::steps::{Port, Side, User};

/// Emoji by the sequence of the message, and by user.
pub(crate) type Reactions = BTreeMap<(usize, User), String>;

impl Model {
    /// Applies a reaction if it is allowed, and returns the expected status.
    pub(crate) fn react(&mut self, side: Side, port: Port, message: &Message, emoji: &str) -> u16 {
        // A backend's request to set a reaction is checked like that of the user.
        let port = if emoji.is_empty() { port } else { Port::Client };
        if port == Port::Client && !self.may_read(side)
            || !emoji.is_empty() && self.send_reason(side) != Reason::SUCCESS
        {
            return 403;
        }
        if message.is_recalled || message.seq <= self.hidden_seq(side, port) {
            return 404;
        }
        let reactions = &mut self.logs.entry(side.chat()).or_default().reactions;
        reactions.insert((message.seq, side.0), emoji.to_owned());
        reactions.retain(|_, emoji| !emoji.is_empty());
        self.announce(side, &Notice::Reaction { seq: message.seq, user: side.0, emoji: emoji.to_owned() });
        200
    }

    /// The reactions that a user sees on a port.
    pub(crate) fn reactions(&self, side: Side, port: Port) -> Reactions {
        let mut reactions = self.log(side).reactions.clone();
        reactions.retain(|(seq, _), _| self.shows_message(side, port, *seq));
        reactions
    }

    pub(crate) fn shows_message(&self, side: Side, port: Port, seq: usize) -> bool {
        seq > self.hidden_seq(side, port) && self.log(side).messages.iter().any(|message| message.seq == seq)
    }

    pub(super) fn hidden_seq(&self, side: Side, port: Port) -> usize {
        let deleted_seq = if port == Port::Client { self.conversation_or_new(side).deleted_seq } else { 0 };
        deleted_seq.max(self.erased_seq(side))
    }
}
