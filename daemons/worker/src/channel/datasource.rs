//! Channel rows that the backend provides (`datasource.pull`). A channel waits for them before its first message, but
//! not before later ones.
//!
//! The api stores them like other rows, so they remain when the backend is down. Without `datasource.pull`, a message
//! costs one branch.

use std::collections::BTreeMap;

use wk_link::item::{DatasourceOutcome, DatasourceRequest, DatasourceResponse};
use wk_link::sender::Ticket;
use wk_types::ChannelType;
use wk_types::channel::strip_cmd_suffix;

use super::handler::{ChannelWorker, Output};
use super::hooks::Hook;
use super::state::Verdict;
use crate::limits::{
    DATASOURCE_NOT_FOUND_TTL_MS, DATASOURCE_REFRESH_MS, DATASOURCE_RETRY_DELAY_MS, DATASOURCE_TIMEOUT_MS,
};
use crate::lookups::DedupState;
use crate::types::Now;

/// State of the backend's rows for a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DatasourceState {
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
struct PendingRequest {
    channel_index: usize,
    deadline_ms: u64,
    ticket: Ticket,
}

/// Requests for rows.
#[derive(Debug, Default)]
pub struct DatasourceRequests {
    last_request_id: u64,
    in_flight: BTreeMap<u64, PendingRequest>,
    /// Channels whose rows the next flush requests.
    queued: Vec<usize>,
}

/// True for channel types without backend rows: their members are on no list, or the API creates them itself.
fn is_exempt_from_datasource(channel_type: ChannelType) -> bool {
    matches!(channel_type, ChannelType::PERSON | ChannelType::AGENT | ChannelType::TEMP)
}

impl ChannelWorker {
    /// Returns `None` if the rows of the channel are stored or not needed. Otherwise returns the verdict on the first
    /// message in the queue, where `Some(None)` means that the message waits.
    pub(super) fn datasource_verdict(&mut self, index: usize, now: Now) -> Option<Option<Verdict>> {
        let front = self.channels.get(index)?.incoming.front()?;
        if front.early_refusal.is_some() || matches!(front.dedup, DedupState::Pending | DedupState::Stored(..)) {
            return None;
        }
        let is_expired = front.is_expired(now);
        match self.refresh_datasource_state(index, now) {
            DatasourceState::Loaded(_) => None,
            DatasourceState::Failed(_) => Some(Some(Verdict::SYSTEM_ERROR)),
            DatasourceState::Unknown | DatasourceState::Loading if is_expired => Some(Some(Verdict::SYSTEM_ERROR)),
            DatasourceState::Unknown | DatasourceState::Loading => Some(None),
        }
    }

    fn refresh_datasource_state(&mut self, index: usize, now: Now) -> DatasourceState {
        let Some(channel) = self.channels.get_mut(index).filter(|channel| !is_exempt_from_datasource(channel.key.kind))
        else {
            return DatasourceState::Loaded(u64::MAX);
        };
        match channel.datasource_state {
            DatasourceState::Loaded(due_ms) if due_ms <= now.mono_ms => {
                // No further request until the response comes.
                channel.datasource_state = DatasourceState::Loaded(u64::MAX);
                self.datasource_requests.queued.push(index);
            }
            DatasourceState::Unknown => {
                channel.datasource_state = DatasourceState::Loading;
                self.datasource_requests.queued.push(index);
            }
            DatasourceState::Failed(due_ms) if due_ms <= now.mono_ms => {
                channel.datasource_state = DatasourceState::Loading;
                self.datasource_requests.queued.push(index);
            }
            DatasourceState::Loaded(_) | DatasourceState::Loading | DatasourceState::Failed(_) => {}
        }
        channel.datasource_state
    }

    /// Sends the requests for rows that were collected since the last flush.
    pub(super) fn send_datasource_requests(&mut self, now: Now, output: &mut impl Output) {
        for index in std::mem::take(&mut self.datasource_requests.queued) {
            let Some(channel) = self.channels.get_mut(index) else { continue };
            channel.pending_queries += 1;
            self.datasource_requests.last_request_id += 1;
            let request_id = self.datasource_requests.last_request_id;
            let ticket = output.send_datasource_request(&DatasourceRequest {
                request_id,
                channel_type: channel.key.kind,
                channel_id: strip_cmd_suffix(&channel.key.id),
            });
            self.datasource_requests.in_flight.insert(
                request_id,
                PendingRequest {
                    channel_index: index,
                    deadline_ms: now.mono_ms.saturating_add(DATASOURCE_TIMEOUT_MS),
                    ticket,
                },
            );
        }
    }

    /// Handles the response to a request for rows.
    pub(super) fn on_datasource_response(&mut self, response: &DatasourceResponse, now: Now, output: &mut impl Output) {
        if response.worker_incarnation == self.rules.incarnation
            && let Some(request) = self.datasource_requests.in_flight.remove(&response.request_id)
        {
            output.settle_request(Hook::Backend, request.ticket);
            self.apply_datasource_outcome(request.channel_index, response.outcome, now);
        }
    }

    fn apply_datasource_outcome(&mut self, index: usize, outcome: DatasourceOutcome, now: Now) {
        let Some(channel) = self.channels.mark_dirty(index) else { return };
        channel.pending_queries = channel.pending_queries.saturating_sub(1);
        let after = |ms: u64| now.mono_ms.saturating_add(ms);
        channel.datasource_state = match (outcome, channel.datasource_state) {
            (DatasourceOutcome::Stored, _) => DatasourceState::Loaded(after(DATASOURCE_REFRESH_MS)),
            // The stored rows stay valid.
            (DatasourceOutcome::Failed, DatasourceState::Loaded(_)) => {
                DatasourceState::Loaded(after(DATASOURCE_RETRY_DELAY_MS))
            }
            (DatasourceOutcome::NotFound, _) => DatasourceState::Loaded(after(DATASOURCE_NOT_FOUND_TTL_MS)),
            (DatasourceOutcome::Failed, _) => DatasourceState::Failed(after(DATASOURCE_RETRY_DELAY_MS)),
        };
    }

    /// Ends requests that have timed out, or that block a move of buckets. They count as failed.
    pub(super) fn expire_datasource_requests(&mut self, now: Now, output: &mut impl Output) {
        let mut expired = Vec::new();
        for (request_id, request) in &self.datasource_requests.in_flight {
            let sent_ms = request.deadline_ms.saturating_sub(DATASOURCE_TIMEOUT_MS);
            if request.deadline_ms <= now.mono_ms || self.is_overdue_for_move(request.channel_index, sent_ms, now) {
                expired.push(*request_id);
            }
        }
        for request_id in expired {
            let Some(request) = self.datasource_requests.in_flight.remove(&request_id) else { continue };
            output.settle_request(Hook::Backend, request.ticket);
            self.apply_datasource_outcome(request.channel_index, DatasourceOutcome::Failed, now);
        }
    }
}
