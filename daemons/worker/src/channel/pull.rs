//! Channel rows that the backend provides (`datasource.pull`). A channel waits for them before its first message, but
//! not before later ones.
//!
//! The api stores them like other rows, so they remain when the backend is down. Without `datasource.pull`, a message
//! costs one branch.

use std::collections::BTreeMap;

use wk_link::item::{PullOutcome, PullRequest, PullResponse};
use wk_link::sender::Ticket;
use wk_types::channel::base_id;
use wk_types::{ChannelType, Reason};

use super::handler::{ChannelWorker, Output};
use super::hooks::Hook;
use super::state::Verdict;
use crate::limits::{PULL_NOT_FOUND_TTL_MS, PULL_REFRESH_MS, PULL_RETRY_DELAY_MS, PULL_TIMEOUT_MS};
use crate::lookups::DedupState;
use crate::origin::Now;

/// State of the backend's rows for a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PullState {
    /// Not requested yet.
    #[default]
    Unknown,
    /// Requested, and messages wait.
    Loading,
    /// Stored, or the backend has none. After this time, the rows are requested again, but messages do not wait for the
    /// response. Unit: monotonic ms.
    Loaded(u64),
    /// The request failed, so messages are refused. The next attempt is after this time. Unit: monotonic ms.
    Failed(u64),
}

#[derive(Debug)]
struct PendingPull {
    channel_index: usize,
    deadline_ms: u64,
    ticket: Ticket,
}

/// Requests for rows.
#[derive(Debug, Default)]
pub struct PullRequests {
    last_request_id: u64,
    in_flight: BTreeMap<u64, PendingPull>,
    /// Channels whose rows the next flush requests.
    queued: Vec<usize>,
}

/// True for channel types without backend rows: their members are on no list, or the API creates them itself.
fn is_never_pulled(kind: ChannelType) -> bool {
    matches!(kind, ChannelType::PERSON | ChannelType::AGENT | ChannelType::TEMP)
}

impl ChannelWorker {
    /// Returns `None` if the rows of the channel are stored or not needed. Otherwise returns the verdict on the first
    /// message in the queue, where `Some(None)` means that the message waits.
    pub(super) fn pull_verdict(&mut self, index: usize, now: Now) -> Option<Option<Verdict>> {
        let front = self.channels.get(index)?.incoming.front()?;
        if front.lookup_failed || matches!(front.dedup, DedupState::Pending | DedupState::Stored(..)) {
            return None;
        }
        let refusal = Some(Verdict::Refuse(Reason::SYSTEM_ERROR));
        let is_expired = Self::is_expired(front, now);
        match self.refresh_pull_state(index, now) {
            PullState::Loaded(_) => None,
            PullState::Failed(_) => Some(refusal),
            PullState::Unknown | PullState::Loading => Some(refusal.filter(|_| is_expired)),
        }
    }

    fn refresh_pull_state(&mut self, index: usize, now: Now) -> PullState {
        let Some(channel) = self.channels.get_mut(index).filter(|channel| !is_never_pulled(channel.key.kind)) else {
            return PullState::Loaded(u64::MAX);
        };
        match channel.pull_state {
            PullState::Loaded(due_ms) if due_ms <= now.mono_ms => {
                // No further request until the response comes.
                channel.pull_state = PullState::Loaded(u64::MAX);
                self.pulls.queued.push(index);
            }
            PullState::Unknown => {
                channel.pull_state = PullState::Loading;
                self.pulls.queued.push(index);
            }
            PullState::Failed(due_ms) if due_ms <= now.mono_ms => {
                channel.pull_state = PullState::Loading;
                self.pulls.queued.push(index);
            }
            PullState::Loaded(_) | PullState::Loading | PullState::Failed(_) => {}
        }
        channel.pull_state
    }

    /// Sends the requests for rows that were collected since the last flush.
    pub(super) fn send_pulls(&mut self, now: Now, output: &mut impl Output) {
        for index in std::mem::take(&mut self.pulls.queued) {
            let Some(channel) = self.channels.get_mut(index) else { continue };
            channel.pending_queries += 1;
            self.pulls.last_request_id += 1;
            let request_id = self.pulls.last_request_id;
            let ticket = output.send_pull(&PullRequest {
                request_id,
                channel_type: channel.key.kind,
                channel_id: base_id(&channel.key.id),
            });
            self.pulls.in_flight.insert(
                request_id,
                PendingPull { channel_index: index, deadline_ms: now.mono_ms.saturating_add(PULL_TIMEOUT_MS), ticket },
            );
        }
    }

    /// Handles the response to a request for rows.
    pub(super) fn on_pulled(&mut self, response: &PullResponse, now: Now, output: &mut impl Output) {
        if response.worker_incarnation == self.rules.incarnation
            && let Some(pull) = self.pulls.in_flight.remove(&response.request_id)
        {
            output.settle_request(Hook::Backend, pull.ticket);
            self.apply_pull_result(pull.channel_index, response.outcome, now);
        }
    }

    fn apply_pull_result(&mut self, index: usize, pull_outcome: PullOutcome, now: Now) {
        let Some(channel) = self.channels.mark_dirty(index) else { return };
        channel.pending_queries = channel.pending_queries.saturating_sub(1);
        let after = |ms: u64| now.mono_ms.saturating_add(ms);
        channel.pull_state = match (pull_outcome, channel.pull_state) {
            (PullOutcome::Stored, _) => PullState::Loaded(after(PULL_REFRESH_MS)),
            // The stored rows stay valid.
            (PullOutcome::Failed, PullState::Loaded(_)) => PullState::Loaded(after(PULL_RETRY_DELAY_MS)),
            (PullOutcome::NotFound, _) => PullState::Loaded(after(PULL_NOT_FOUND_TTL_MS)),
            (PullOutcome::Failed, _) => PullState::Failed(after(PULL_RETRY_DELAY_MS)),
        };
    }

    /// Ends requests that have timed out, or that block a move of buckets. They count as failed.
    pub(super) fn expire_pulls(&mut self, now: Now, output: &mut impl Output) {
        let is_expired = |pull: &PendingPull| {
            let sent_ms = pull.deadline_ms.saturating_sub(PULL_TIMEOUT_MS);
            pull.deadline_ms <= now.mono_ms || self.is_overdue_for_move(pull.channel_index, sent_ms, now)
        };
        let expired: Vec<u64> = self
            .pulls
            .in_flight
            .iter()
            .filter(|(_, pull)| is_expired(pull))
            .map(|(request_id, _)| *request_id)
            .collect();
        for request_id in expired {
            let Some(pull) = self.pulls.in_flight.remove(&request_id) else { continue };
            output.settle_request(Hook::Backend, pull.ticket);
            self.apply_pull_result(pull.channel_index, PullOutcome::Failed, now);
        }
    }
}
