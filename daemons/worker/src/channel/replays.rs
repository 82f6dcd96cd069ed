//! Marks the queued messages that are stored already, or that a later SEND has overtaken.
//!
//! After a crash, one channel can get tens of thousands of replays. So each batch costs one pass over its queue.

use hashbrown::HashMap;
use wk_proto::cluster::v1 as pb;
use wk_types::{ConnId, MessageId};

use super::registry::ChannelIndex;
use super::state::{Channel, EarlyRefusal, IncomingMessage};
use crate::lookups::DedupState;

/// Response to the query whether a message is stored.
#[derive(Debug)]
pub(super) struct DedupResult {
    pub(super) channel_index: ChannelIndex,
    pub(super) message_id: MessageId,
    /// `None`: the result has been applied.
    state: Option<DedupState>,
    is_overtaken: bool,
}

impl DedupResult {
    /// With `by_payload`, an earlier attempt with another id counts too.
    pub(super) fn new(
        channel_index: ChannelIndex,
        message_id: MessageId,
        by_payload: bool,
        result: &pb::QueryResult,
    ) -> Self {
        // After an error, assume that it is not stored: the append finds a stored message by itself.
        let is_stored = result.error.is_none() && result.number != 0 && (by_payload || result.message_id == message_id);
        let state =
            if is_stored { DedupState::Stored(result.message_id, result.number) } else { DedupState::NotStored };
        Self { channel_index, message_id, state: Some(state), is_overtaken: result.overtaken }
    }
}

impl Channel {
    /// Gives each result to the first message that waits for it. `results` are sorted by message id.
    pub(super) fn apply_dedup_results(&mut self, results: &mut [DedupResult]) {
        let mut remaining = results.len();
        for message in self.incoming.iter_mut().filter(|message| message.dedup == DedupState::Pending) {
            let first = results.partition_point(|result| result.message_id < message.message_id);
            let mut matches =
                results.iter_mut().skip(first).take_while(|result| result.message_id == message.message_id);
            let unused = matches.find_map(|result| Some((result.state.take()?, result.is_overtaken)));
            let Some((state, is_overtaken)) = unused else { continue };
            message.dedup = state;
            if is_overtaken {
                message.early_refusal.get_or_insert(EarlyRefusal::Overtaken);
            }
            remaining -= 1;
            if remaining == 0 {
                break;
            }
        }
    }

    /// Marks the replays that are queued behind a later SEND of their connection. Call it before their lookups are
    /// sent, which find the SENDs that have left the queue.
    pub(super) fn mark_overtaken_replays(&mut self) {
        if !std::mem::take(&mut self.has_new_replays) {
            return;
        }
        let mut newest_ids = HashMap::<ConnId, MessageId>::new();
        let mut update_newest = |message: &IncomingMessage| {
            let newest = newest_ids.entry(message.conn).or_default();
            *newest = message.message_id.max(*newest);
            *newest
        };
        for message in self.storing() {
            update_newest(message);
        }
        for message in &mut self.incoming {
            if update_newest(message) > message.message_id && message.needs_order_check() {
                message.early_refusal.get_or_insert(EarlyRefusal::Overtaken);
            }
        }
    }
}
