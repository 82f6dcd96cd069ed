//! The same comparison in two steps, for a node that lacks some channels: it reads the conversations, and the nodes
//! with the channels say which of them have new messages. The reply has no messages, so the caller asks for them next.

use std::cmp::Reverse;

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Kinds;
use wk_store::DataDb;

use super::{CandidatePage, Selection, SyncQuery, read_logs};
use crate::error::Refusal;
use crate::messages::channel_heads::ChannelActivity;
use crate::messages::last_seq_cache::LastSeqCache;
use crate::messages::rows::len_u32;

/// Conversations whose channels have to be compared.
#[derive(Debug)]
pub struct SyncCandidates {
    page: CandidatePage,
    /// The fields of the request that select among the candidates.
    request: pb::ConversationSyncRequest,
    /// The page has all changed chats, which are listed newest first.
    sorts_by_time: bool,
    /// The page has all chats, which are listed only if one of them has changed.
    needs_change: bool,
}

impl SyncCandidates {
    /// Reads the conversations. `rows_max`: see [`super::sync_conversations`].
    ///
    /// # Errors
    /// As there.
    pub fn find(db: &DataDb, request: &pb::ConversationSyncRequest, rows_max: u32) -> Result<Self, Refusal> {
        let query = SyncQuery::new(db, None, request, rows_max)?;
        let lists_all_chats = request.kinds() != Kinds::Commands && request.channels.is_empty();
        let mut needs_change = false;
        let is_incremental = request.since_ms > 0;
        let selecting = pb::ConversationSyncRequest {
            since_ms: request.since_ms,
            include_removed: request.include_removed,
            ..Default::default()
        };
        if !lists_all_chats || is_incremental || request.after.is_none() {
            let page = query.find_candidates(Selection::Changed)?;
            if !lists_all_chats
                || is_incremental
                || (page.next.is_none() && page.conversation_count <= request.page_size)
            {
                return Ok(Self { page, request: selecting, sorts_by_time: lists_all_chats, needs_change });
            }
            needs_change = page.next.is_none();
        }
        Ok(Self {
            page: query.find_candidates(Selection::Visible)?,
            request: selecting,
            sorts_by_time: false,
            needs_change,
        })
    }

    pub fn to_request(&self) -> pb::ChangedRequest {
        let candidates = self.page.candidates.iter();
        let (keys, after_seqs) =
            candidates.map(|candidate| (candidate.channel_key.clone(), candidate.threshold_seq)).unzip();
        pb::ChangedRequest { keys, after_seqs, since_ms: self.request.since_ms }
    }

    /// Builds the reply from the answer to [`Self::to_request`].
    ///
    /// # Errors
    /// The answer has the wrong length, or a key is damaged.
    pub fn to_reply(&self, changed: &pb::ChangedReply) -> Result<pb::ConversationSyncReply, Refusal> {
        if changed.last_seqs.len().min(changed.last_ms.len()) != self.page.candidates.len() {
            return Err(Refusal::mismatched_reply());
        }
        let mut entries = Vec::new();
        for (candidate, activity) in self.page.candidates.iter().zip(decode_activities(changed)) {
            entries.extend(candidate.to_entry(&self.request, activity)?);
        }
        if self.sorts_by_time {
            entries.sort_by_key(|entry| Reverse(entry.last_ms));
        }
        if self.needs_change && !entries.iter().any(|entry| entry.after_seq.is_some_and(|seq| entry.last_seq > seq)) {
            entries.clear();
        }
        Ok(pb::ConversationSyncReply { entries, next: self.page.next.clone() })
    }
}

/// Handles a `ChangedRequest`. `rows_max`: maximum number of channels that are read.
///
/// # Errors
/// [`Refusal`]: it needs more than `rows_max`, or a read has failed.
pub fn find_changed(
    db: &DataDb,
    last_seq_cache: &LastSeqCache,
    request: &pb::ChangedRequest,
    rows_max: u32,
) -> Result<pb::ChangedReply, Refusal> {
    let may_have_changed = |(_, (key, after_seq)): &(usize, (&Vec<u8>, &u32))| {
        !last_seq_cache.is_unchanged(db, key, **after_seq, request.since_ms)
    };
    let to_read: Vec<_> = request.keys.iter().zip(&request.after_seqs).enumerate().filter(may_have_changed).collect();
    if len_u32(to_read.len()) > rows_max {
        return Err(Refusal::too_large("too many channels"));
    }
    let keys: Vec<&[u8]> = to_read.iter().map(|(_, (key, _))| key.as_slice()).collect();
    let mut activities = vec![ChannelActivity::default(); request.keys.len()];
    for ((index, (_, after_seq)), (_, activity)) in to_read.iter().zip(read_logs(db, Some(last_seq_cache), &keys)?) {
        if activity.last_seq > **after_seq || request.since_ms > 0 && activity.changed_ms >= request.since_ms {
            activities[*index] = activity;
        }
    }
    Ok(encode_activities(&activities))
}

pub fn encode_activities(activities: &[ChannelActivity]) -> pb::ChangedReply {
    pb::ChangedReply {
        last_seqs: activities.iter().map(|activity| activity.last_seq).collect(),
        last_ms: activities.iter().map(|activity| activity.last_ms).collect(),
        changed_ms: activities.iter().map(|activity| activity.changed_ms).collect(),
    }
}

pub fn decode_activities(reply: &pb::ChangedReply) -> Vec<ChannelActivity> {
    // UNTIL 0.7: a node of 0.5 reports only new messages.
    let changed_ms = if reply.changed_ms.is_empty() { &reply.last_ms } else { &reply.changed_ms };
    let fields = reply.last_seqs.iter().zip(&reply.last_ms).zip(changed_ms);
    fields.map(|((&last_seq, &last_ms), &changed_ms)| ChannelActivity { last_seq, last_ms, changed_ms }).collect()
}
