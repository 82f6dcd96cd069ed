//! COMPAT: below feature level 10, the log cannot record refusals. The worker remembers them instead, and confirms a
//! proposed refusal with a lookup. So a late copy can be stored if the channel gets another worker.

use std::collections::VecDeque;

use hashbrown::HashMap;
use wk_link::SendRefusal;
use wk_types::MessageId;

use super::AfterLookup;
use crate::channel::handler::{ChannelWorker, Output};
use crate::channel::state::{IncomingMessage, PendingRefusal, Verdict};
use crate::limits::BATCH_REFUSALS_MAX;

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

    /// Returns the refusal of another copy or a later attempt, if there is one, and otherwise `verdict`.
    pub(super) fn resolve(&self, message: &IncomingMessage, verdict: Verdict) -> Verdict {
        match self.find(message) {
            Some(refusal) if verdict == Verdict::Store => Verdict::Refuse(refusal),
            _ => verdict,
        }
    }

    fn find(&self, message: &IncomingMessage) -> Option<SendRefusal> {
        self.newest.get(&message.identity).filter(|(id, _)| message.message_id <= *id).map(|(_, refusal)| *refusal)
    }
}

impl ChannelWorker {
    /// Sets whether the log accepts proposed refusals.
    pub fn set_log_records_refusals(&mut self, enabled: bool) {
        if enabled == self.refusals.recent.is_some() {
            self.refusals.recent = if enabled { None } else { Some(RecentRefusals::default()) };
        }
    }

    /// Number of proposed refusals that one append may have.
    pub(in crate::channel) fn batch_refusals_max(&self) -> usize {
        if self.refusals.recent.is_some() { 0 } else { BATCH_REFUSALS_MAX }
    }

    /// Handles a proposed refusal when all appends before it have ended.
    pub(in crate::channel) fn confirm_by_lookup(
        &mut self,
        index: usize,
        mut message: IncomingMessage,
        pending: PendingRefusal,
        output: &mut impl Output,
    ) {
        if self.channels.get(index).is_some_and(|channel| self.buckets.is_open(channel.bucket)) {
            self.look_up_refused(index, message, pending, AfterLookup::Refuse);
        } else {
            message.refuse_without_log(pending.refusal, &mut self.counts, output);
        }
    }
}
