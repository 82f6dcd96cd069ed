//! Decides about the first message of a channel: throttle, datasource, duplicates, permission and hooks, in this order.

use wk_link::SendRefusal;
use wk_proto::cluster::v1::Code;

use super::counters::Counts;
use super::datasource::{Datasource, RowAvailability};
use super::handler::Output;
use super::hooks::Hooks;
use super::permissions::{Permission, Permissions};
use super::queries::Queries;
use super::state::{Channel, DecidedMessage, SendDecision};
use super::throttle::ThrottleDecision;
use crate::lookups::DedupState;
use crate::types::Now;

pub(super) struct DecisionHandler<'a> {
    pub permissions: &'a Permissions,
    pub hooks: &'a mut Hooks,
    pub datasource: &'a mut Datasource,
    pub queries: &'a mut Queries,
    pub counts: &'a mut Counts,
}

impl DecisionHandler<'_> {
    /// Takes the first incoming message with its decision; `None` if there is none, or if it has to wait. The caller
    /// calls [`Output::end_item`].
    pub(super) fn take_next(
        &mut self,
        channel: &mut Channel,
        now: Now,
        output: &mut impl Output,
    ) -> Option<DecidedMessage> {
        output.begin_item(channel.incoming.front()?.settle_token);
        let decision = match channel.throttle_decision(now) {
            ThrottleDecision::Pass => self.next_decision(channel, now)?,
            ThrottleDecision::Refuse => {
                self.counts.throttled += 1;
                SendDecision::Refuse(SendRefusal::for_error(Code::Overloaded))
            }
            ThrottleDecision::Wait => return None,
        };
        if decision.is_allowed() {
            channel.throttle.on_accepted();
            channel.propose_unrecorded_refusals(now);
        }
        channel.incoming.pop_front().map(|incoming| DecidedMessage { incoming, decision })
    }

    /// Decision for the first incoming message; `None` while it waits for a response. Requests the data that it lacks.
    fn next_decision(&mut self, channel: &mut Channel, now: Now) -> Option<SendDecision> {
        channel.permissions.expire_ban(now.unix_ms);
        let front = channel.incoming.front()?;
        if let Some(early) = front.early_refusal {
            return Some(SendDecision::Refuse(early.to_refusal()));
        }
        match front.dedup {
            DedupState::Pending => return None,
            DedupState::Stored(id, seq) => return Some(SendDecision::Duplicate(id, seq)),
            DedupState::NotNeeded | DedupState::NotStored => {}
        }
        let is_expired = front.is_expired(now);
        if self.datasource.is_enabled() {
            match self.datasource.ensure_rows(channel, now) {
                RowAvailability::Available => {}
                RowAvailability::Loading if !is_expired => return None,
                RowAvailability::Loading | RowAvailability::Failed => return Some(SendDecision::SYSTEM_ERROR),
            }
        }
        let front = channel.incoming.front()?;
        match self.permissions.check(channel, front) {
            Permission::Denied(reason) => Some(SendDecision::Refuse(SendRefusal::new(reason))),
            Permission::Granted | Permission::Unknown(_) if is_expired => Some(SendDecision::SYSTEM_ERROR),
            Permission::Granted if self.hooks.is_enabled() => {
                let decision = self.hooks.decision(front, channel.key.kind);
                if decision.is_none() {
                    self.hooks.queue_requests(channel, self.permissions, self.queries);
                }
                decision
            }
            Permission::Granted => Some(front.decision_if_allowed()),
            Permission::Unknown(_) => {
                self.permissions.prefetch(channel, self.queries);
                None
            }
        }
    }
}
