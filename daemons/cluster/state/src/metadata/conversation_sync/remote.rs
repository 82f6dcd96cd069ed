//! The same comparison in two steps, for a node that lacks some channels: it reads the conversations, and the nodes
//! with the channels return the new messages.

use std::cmp::Reverse;

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Kinds;
use wk_store::DataDb;

use super::{Candidate, CandidatePage, Selection, SyncQuery, read_logs};
use crate::error::RequestRefusal;
use crate::limits::RESPONSE_BYTES_MAX;
use crate::messages::activity_cache::ActivityCache;
use crate::messages::channel_heads::{ChannelActivity, recent_for_channel};
use crate::messages::rows::len_u32;

/// The part of a `ChangedReply` that is about one channel.
#[derive(Debug, Clone, Default)]
pub struct ChannelChange {
    activity: ChannelActivity,
    recent: Option<pb::RecentMessages>,
}

/// Conversations whose channels have to be compared.
#[derive(Debug)]
pub struct SyncCandidates {
    page: CandidatePage,
    /// The request, without its lists.
    request: pb::ConversationSyncRequest,
    listing: Listing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Listing {
    /// The changed ones of the requested chats, in their order.
    Requested,
    /// All changed chats, newest first. They fit on one page.
    OnePage,
    /// Like `OnePage`, but the caller may need only some of them.
    Changed,
    /// All chats, if one of them has changed.
    AllIfChanged,
    /// The selected candidates in key order.
    Unsorted,
}

impl SyncCandidates {
    /// Reads the conversations. `rows_max`: see [`super::sync_conversations`].
    ///
    /// # Errors
    /// As there.
    pub fn find(db: &DataDb, request: &pb::ConversationSyncRequest, rows_max: u32) -> Result<Self, RequestRefusal> {
        let query = SyncQuery::new(db, None, request, rows_max)?;
        if request.kinds() == Kinds::Commands {
            return Ok(Self::new(request, query.find_candidates(Selection::Changed)?, Listing::Unsorted));
        }
        if !request.channels.is_empty() {
            return Ok(Self::new(request, query.find_candidates(Selection::Changed)?, Listing::Requested));
        }
        let mut listing = Listing::Unsorted;
        if request.since_ms > 0 || request.after.is_none() {
            let page = query.find_candidates(Selection::Changed)?;
            let is_complete = request.after.is_none() && page.next.is_none();
            if is_complete && page.conversation_count <= request.page_size {
                return Ok(Self::new(request, page, Listing::OnePage));
            } else if request.since_ms > 0 {
                return Ok(Self::new(request, page, Listing::Changed));
            } else if is_complete {
                listing = Listing::AllIfChanged;
            }
        }
        Ok(Self::new(request, query.find_candidates(Selection::Visible)?, listing))
    }

    fn new(request: &pb::ConversationSyncRequest, page: CandidatePage, listing: Listing) -> Self {
        let request = pb::ConversationSyncRequest {
            uid: request.uid.clone(),
            after: None,
            channels: Vec::new(),
            last_msg_seqs: String::new(),
            excluded_types: Default::default(),
            ..*request
        };
        Self { page, request, listing }
    }

    pub fn to_request(&self) -> pb::ChangedRequest {
        let candidates = &self.page.candidates;
        let wants_messages = matches!(self.listing, Listing::Requested | Listing::OnePage);
        pb::ChangedRequest {
            keys: candidates.iter().map(|candidate| candidate.channel_key.clone()).collect(),
            after_seqs: candidates.iter().map(|candidate| candidate.threshold_seq).collect(),
            since_ms: self.request.since_ms,
            heads: if wants_messages {
                candidates.iter().map(|candidate| self.head_query(candidate)).collect()
            } else {
                Vec::new()
            },
            uid: self.request.uid.clone(),
            message_limit: self.request.message_limit,
        }
    }

    fn head_query(&self, candidate: &Candidate) -> pb::HeadQuery {
        pb::HeadQuery {
            after_seq: candidate.after_seq.unwrap_or(0),
            count_after_seq: Some(candidate.row.read_position().max(candidate.row.deleted_seq)),
            marked_seq: candidate.row.marked_seq,
            red_dot_only: self.request.red_dot_only,
            find_mention: true,
            ..pb::HeadQuery::default()
        }
    }

    /// Builds the reply from the answer to [`Self::to_request`].
    ///
    /// # Errors
    /// The answer has the wrong length, or a key is damaged.
    pub fn to_reply(&self, changed: pb::ChangedReply) -> Result<pb::ConversationSyncReply, RequestRefusal> {
        let changes = decode_changes(changed);
        if changes.len() != self.page.candidates.len() {
            return Err(RequestRefusal::mismatched_reply());
        }
        let mut entries = Vec::new();
        for (candidate, ChannelChange { activity, recent }) in self.page.candidates.iter().zip(changes) {
            if let Some(entry) = candidate.to_entry(&self.request, activity)? {
                let recent = if entry.last_seq > 0 { recent } else { None };
                entries.push(pb::SyncEntry { recent, ..entry });
            }
        }
        let is_changed = |entry: &pb::SyncEntry| entry.after_seq.is_some_and(|seq| entry.last_seq > seq);
        match self.listing {
            Listing::OnePage | Listing::Changed => entries.sort_by_key(|entry| Reverse(entry.last_ms)),
            Listing::AllIfChanged if !entries.iter().any(is_changed) => entries.clear(),
            Listing::AllIfChanged | Listing::Requested | Listing::Unsorted => {}
        }
        // Each node has applied the limit only to its own part.
        let mut bytes = 0;
        for entry in &mut entries {
            bytes += entry.recent.as_ref().map_or(0, |recent| recent.records.len());
            if bytes > RESPONSE_BYTES_MAX {
                entry.recent = None;
            }
        }
        Ok(pb::ConversationSyncReply { entries, next: self.page.next.clone() })
    }
}

/// Handles a `ChangedRequest`. `rows_max`: maximum number of channels, and of messages, that are read.
///
/// # Errors
/// [`RequestRefusal`]: it needs more than `rows_max`, or a read has failed.
pub fn find_changed(
    db: &DataDb,
    activity_cache: &ActivityCache,
    request: &pb::ChangedRequest,
    rows_max: u32,
) -> Result<pb::ChangedReply, RequestRefusal> {
    let may_have_changed = |(_, (key, after_seq)): &(usize, (&Vec<u8>, &u32))| {
        !activity_cache.is_unchanged(db, key, **after_seq, request.since_ms)
    };
    let to_read: Vec<_> = request.keys.iter().zip(&request.after_seqs).enumerate().filter(may_have_changed).collect();
    if len_u32(to_read.len()).max(request.message_limit) > rows_max {
        return Err(RequestRefusal::too_large("too many channels or messages"));
    }
    let keys: Vec<&[u8]> = to_read.iter().map(|(_, (key, _))| key.as_slice()).collect();
    let mut changes = vec![ChannelChange::default(); request.keys.len()];
    let mut bytes = 0;
    let mut message_count = 0;
    for ((index, (_, after_seq)), (log, activity)) in to_read.iter().zip(read_logs(db, Some(activity_cache), &keys)?) {
        let has_new_state = request.since_ms > 0 && activity.changed_ms >= request.since_ms;
        if activity.last_seq <= **after_seq && !has_new_state {
            continue;
        }
        changes[*index].activity = activity;
        if activity.last_seq > 0
            && bytes <= RESPONSE_BYTES_MAX
            && let Some(head) = request.heads.get(*index)
        {
            let after_seq = head.after_seq.min(activity.last_seq - 1);
            let query = pb::HeadQuery { uid: request.uid.clone(), after_seq, ..head.clone() };
            let recent = recent_for_channel(db, &query, Some((log.bucket, log.row)), request.message_limit)?;
            message_count += recent.count;
            if message_count > rows_max {
                return Err(RequestRefusal::too_large("too many messages"));
            }
            bytes += recent.records.len();
            if bytes <= RESPONSE_BYTES_MAX {
                changes[*index].recent = Some(recent);
            }
        }
    }
    Ok(encode_changes(changes))
}

pub fn encode_changes(changes: Vec<ChannelChange>) -> pb::ChangedReply {
    pb::ChangedReply {
        last_seqs: changes.iter().map(|change| change.activity.last_seq).collect(),
        last_ms: changes.iter().map(|change| change.activity.last_ms).collect(),
        changed_ms: changes.iter().map(|change| change.activity.changed_ms).collect(),
        recents: changes.into_iter().map(|change| change.recent.unwrap_or_default()).collect(),
    }
}

pub fn decode_changes(reply: pb::ChangedReply) -> Vec<ChannelChange> {
    let mut recents = reply.recents.into_iter();
    let mut changes = Vec::with_capacity(reply.last_seqs.len());
    for ((&last_seq, &last_ms), &changed_ms) in reply.last_seqs.iter().zip(&reply.last_ms).zip(&reply.changed_ms) {
        changes.push(ChannelChange {
            activity: ChannelActivity { last_seq, last_ms, changed_ms },
            recent: recents.next().filter(|recent| recent.head.is_some()),
        });
    }
    changes
}
