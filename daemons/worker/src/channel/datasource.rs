//! Channel rows that the backend provides (`datasource.pull`). A channel waits for them before its first message, but
//! not before later ones.
//!
//! The api stores them like other rows, so they remain when the backend is down. Without `datasource.pull`, a message
//! costs one branch.

use std::collections::BTreeMap;

use wk_link::item::{DatasourceOutcome, DatasourceRequest, DatasourceResponse};
use wk_link::sender::Ticket;
use wk_types::channel::strip_cmd_suffix;
use wk_types::{ChannelType, Incarnation};

use super::handler::Output;
use super::hooks::Hook;
use super::move_deadline::MoveDeadline;
use super::registry::{ChannelIndex, ChannelRegistry};
use super::state::Channel;
use crate::limits::{
    DATASOURCE_NOT_FOUND_TTL_MS, DATASOURCE_REFRESH_MS, DATASOURCE_RETRY_DELAY_MS, DATASOURCE_TIMEOUT_MS,
};
use crate::types::Now;

/// Whether messages can be checked against the rows of their channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RowAvailability {
    /// The rows are stored or not needed.
    Available,
    Loading,
    Failed,
}

/// State of the backend's rows for a channel.
#[derive(Debug, Default)]
pub(super) struct DatasourceState(Phase);

/// Times are monotonic ms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    /// Not requested yet.
    #[default]
    Unknown,
    /// Requested, and messages wait.
    Loading,
    /// Stored, or the backend has none.
    Loaded { refresh_ms: u64 },
    /// Requested again, but messages do not wait for the response.
    Refreshing,
    /// The request failed, so messages are refused.
    Failed { retry_ms: u64 },
}

#[derive(Debug)]
struct PendingRequest {
    channel_index: ChannelIndex,
    sent_ms: u64,
    ticket: Ticket,
}

/// Requests for rows.
#[derive(Debug, Default)]
pub(super) struct Datasource {
    is_enabled: bool,
    /// Incarnation of this worker.
    incarnation: Incarnation,
    last_request_id: u64,
    /// Each counts among the pending queries of its channel.
    in_flight: BTreeMap<u64, PendingRequest>,
    /// Channels whose rows the running flush requests.
    queued: Vec<ChannelIndex>,
}

impl Datasource {
    pub(super) fn new(is_enabled: bool, incarnation: Incarnation) -> Self {
        Self { is_enabled, incarnation, ..Self::default() }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub(super) fn in_flight_count(&self) -> usize {
        self.in_flight.len()
    }

    /// Queues a request for the rows of a channel, if one is due.
    pub(super) fn ensure_rows(&mut self, channel: &mut Channel, now: Now) -> RowAvailability {
        if is_exempt_from_datasource(channel.key.kind) {
            return RowAvailability::Available;
        }
        let DatasourceState(phase) = &mut channel.datasource_state;
        let next = match *phase {
            Phase::Unknown => Phase::Loading,
            Phase::Loaded { refresh_ms } if refresh_ms <= now.mono_ms => Phase::Refreshing,
            Phase::Failed { retry_ms } if retry_ms <= now.mono_ms => Phase::Loading,
            unchanged => unchanged,
        };
        if next != *phase {
            *phase = next;
            self.queued.push(channel.index);
        }
        match next {
            Phase::Loaded { .. } | Phase::Refreshing => RowAvailability::Available,
            Phase::Unknown | Phase::Loading => RowAvailability::Loading,
            Phase::Failed { .. } => RowAvailability::Failed,
        }
    }

    /// Sends the queued requests.
    pub(super) fn send_requests(&mut self, channels: &mut ChannelRegistry, now: Now, output: &mut impl Output) {
        for channel_index in std::mem::take(&mut self.queued) {
            let Some(mut channel) = channels.get_mut(channel_index) else { continue };
            channel.pending_queries.begin();
            self.last_request_id += 1;
            let ticket = output.send_datasource_request(&DatasourceRequest {
                request_id: self.last_request_id,
                channel_type: channel.key.kind,
                channel_id: strip_cmd_suffix(&channel.key.id),
            });
            self.in_flight.insert(self.last_request_id, PendingRequest { channel_index, sent_ms: now.mono_ms, ticket });
        }
    }

    /// Handles the response to a request. Late and repeated responses are ignored.
    pub(super) fn on_response(
        &mut self,
        response: &DatasourceResponse,
        channels: &mut ChannelRegistry,
        now: Now,
        output: &mut impl Output,
    ) {
        if response.worker_incarnation == self.incarnation
            && let Some(request) = self.in_flight.remove(&response.request_id)
        {
            finish_request(&request, response.outcome, channels, now, output);
        }
    }

    /// Ends requests that have timed out, or that block a move of buckets. They count as failed.
    pub(super) fn expire_requests(
        &mut self,
        channels: &mut ChannelRegistry,
        move_deadline: &MoveDeadline,
        now: Now,
        output: &mut impl Output,
    ) {
        self.in_flight.retain(|_, request| {
            let is_expired = request.sent_ms.saturating_add(DATASOURCE_TIMEOUT_MS) <= now.mono_ms
                || move_deadline.is_overdue(channels, request.channel_index, request.sent_ms, now);
            if is_expired {
                finish_request(request, DatasourceOutcome::Failed, channels, now, output);
            }
            !is_expired
        });
    }

    pub(super) fn check_invariants(&self, channels: &ChannelRegistry) {
        assert!(self.queued.is_empty(), "the flush that queues a request to the datasource sends it");
        for request in self.in_flight.values() {
            let channel = channels.assert_loaded(request.channel_index, "a request to the datasource");
            let is_waiting = matches!(channel.datasource_state.0, Phase::Loading | Phase::Refreshing);
            assert!(is_waiting, "a channel waits for its request to the datasource");
        }
    }
}

/// True for channel types without backend rows: their members are on no list, or the API creates them itself.
fn is_exempt_from_datasource(channel_type: ChannelType) -> bool {
    matches!(channel_type, ChannelType::PERSON | ChannelType::AGENT | ChannelType::TEMP)
}

fn finish_request(
    request: &PendingRequest,
    outcome: DatasourceOutcome,
    channels: &mut ChannelRegistry,
    now: Now,
    output: &mut impl Output,
) {
    output.settle_request(Hook::Backend, request.ticket);
    let Some(mut channel) = channels.mark_dirty(request.channel_index) else { return };
    channel.pending_queries.end();
    let after = |ms: u64| now.mono_ms.saturating_add(ms);
    let DatasourceState(phase) = &mut channel.datasource_state;
    *phase = match (outcome, *phase) {
        (DatasourceOutcome::Stored, _) => Phase::Loaded { refresh_ms: after(DATASOURCE_REFRESH_MS) },
        (DatasourceOutcome::NotFound, _) => Phase::Loaded { refresh_ms: after(DATASOURCE_NOT_FOUND_TTL_MS) },
        // The stored rows stay valid.
        (DatasourceOutcome::Failed, Phase::Refreshing) => {
            Phase::Loaded { refresh_ms: after(DATASOURCE_RETRY_DELAY_MS) }
        }
        (DatasourceOutcome::Failed, _) => Phase::Failed { retry_ms: after(DATASOURCE_RETRY_DELAY_MS) },
    };
}
