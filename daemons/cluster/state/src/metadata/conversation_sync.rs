//! Compares the conversations of a user with their channels (`docs/reference/semantics.md` §7.2). If nothing has
//! changed, the response is only a few bytes.
//!
//! If something has changed and the list has several pages, the response lists all conversations with the time of their
//! newest message instead. The api sorts them, reads the messages of one page, and caches the order. The request for a
//! later page names its channels.

mod candidate;
mod remote;

use std::cmp::Reverse;

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{Kinds, Membership};
use wk_store::keys::{chan, chan_decode};
use wk_store::{Cf, DataDb};
use wk_types::ChannelType;
use wk_types::channel::CMD_SUFFIX;
use wk_types::sync_filter::{SyncFilter, user_facing_id};

use super::attention::UserChat;
use super::conversation::ConversationRow;
use super::{history_start, keys, read};
use crate::error::RequestRefusal;
use crate::limits::{RESPONSE_BYTES_MAX, ROWS_PER_READ_MAX};
use crate::messages::activity_cache::ActivityCache;
use crate::messages::channel_heads::{ChannelActivity, READ_BATCH_ROWS, recent_for_channel};
use crate::messages::message_log::MessageLog;
use crate::messages::rows::{ChannelRow, len_u32};

use candidate::{Candidate, Selection, malformed_key};
pub use remote::{ChannelChange, SyncCandidates, decode_changes, encode_changes, find_changed};

/// Reading this many conversations costs as much as reading the row of one channel.
const CONVERSATIONS_PER_CHANNEL_READ: u32 = 4;
/// Parsing this much of `last_msg_seqs` costs about as much as reading the row of one channel. Unit: bytes.
const NAME_BYTES_PER_CHANNEL_READ: u32 = 1024;

#[derive(Debug, Default)]
struct CandidatePage {
    candidates: Vec<Candidate>,
    /// Number of conversations of the requested kind, including those that are not candidates.
    conversation_count: u32,
    /// Last conversation that was read, if more follow.
    next: Option<pb::ChannelRef>,
}

/// One request, with the data that all its steps need.
struct SyncQuery<'a> {
    db: &'a DataDb,
    /// `None`: the channels are read elsewhere.
    activity_cache: Option<&'a ActivityCache>,
    request: &'a pb::ConversationSyncRequest,
    filter: SyncFilter<'a>,
    /// The uid belonged to an erased user, whose messages are hidden.
    is_reused_uid: bool,
    rows_max: u32,
}

/// Handles a `ConversationSyncRequest`. `rows_max`: maximum number of channels, and of messages, that are read.
///
/// # Errors
/// [`RequestRefusal`]: the request is invalid, it needs more than `rows_max`, or a read has failed.
pub fn sync_conversations(
    db: &DataDb,
    activity_cache: &ActivityCache,
    request: &pb::ConversationSyncRequest,
    rows_max: u32,
) -> Result<pb::ConversationSyncReply, RequestRefusal> {
    let query = SyncQuery::new(db, Some(activity_cache), request, rows_max)?;
    let is_chat = request.kinds() != Kinds::Commands;
    if !is_chat || !request.channels.is_empty() {
        let page = query.find_candidates(Selection::Changed)?;
        return query.build_reply(query.read_channels(&page.candidates)?, is_chat, page.next);
    }
    if request.since_ms > 0 {
        let page = query.find_candidates(Selection::Changed)?;
        let mut changed = query.read_channels(&page.candidates)?;
        changed.sort_by_key(|(entry, _)| Reverse(entry.last_ms));
        let fits_page = request.after.is_none() && page.next.is_none() && len_u32(changed.len()) <= request.page_size;
        return query.build_reply(changed, fits_page, page.next);
    }
    if request.after.is_none() {
        let page = query.find_candidates(Selection::Changed)?;
        if page.next.is_none() && page.conversation_count <= request.page_size {
            let mut changed = query.read_channels(&page.candidates)?;
            // If the reply gets too large, the newest conversations have their messages.
            changed.sort_by_key(|(entry, _)| Reverse(entry.last_ms));
            return query.build_reply(changed, true, None);
        }
        if page.next.is_none() && !query.is_any_selected(&page.candidates)? {
            return Ok(pb::ConversationSyncReply::default());
        }
    }
    let page = query.find_candidates(Selection::Visible)?;
    query.build_reply(query.read_channels(&page.candidates)?, false, page.next)
}

/// Whether a sync must hide the messages of an erased user with the same uid. Only then does it read metadata outside
/// the user's own shard.
///
/// # Errors
/// The read has failed.
pub fn is_reused_uid(db: &DataDb, request: &pb::ConversationSyncRequest) -> Result<bool, RequestRefusal> {
    Ok(request.kinds() != Kinds::Commands && history_start::is_reused(db, &request.uid)?)
}

impl<'a> SyncQuery<'a> {
    fn new(
        db: &'a DataDb,
        activity_cache: Option<&'a ActivityCache>,
        request: &'a pb::ConversationSyncRequest,
        rows_max: u32,
    ) -> Result<Self, RequestRefusal> {
        let largest_count = request.message_limit.max(len_u32(request.channels.len()));
        if largest_count > ROWS_PER_READ_MAX {
            return Err(RequestRefusal::rejected("number of channels or messages is out of range"));
        }
        if largest_count.max(len_u32(request.last_msg_seqs.len()) / NAME_BYTES_PER_CHANNEL_READ) > rows_max {
            return Err(RequestRefusal::too_large("too many channels or messages"));
        }
        Ok(Self {
            db,
            activity_cache,
            request,
            filter: SyncFilter::new(&request.last_msg_seqs, request.only_unread, &request.excluded_types),
            is_reused_uid: is_reused_uid(db, request)?,
            rows_max,
        })
    }

    /// Reads conversations, and leaves out those that the cache of last sequences excludes from the selection.
    fn find_candidates(&self, selection: Selection) -> Result<CandidatePage, RequestRefusal> {
        let mut page = CandidatePage::default();
        if self.request.channels.is_empty() {
            self.scan_conversations(selection, &mut page)?;
        }
        for channel in &self.request.channels {
            if let Some(value) = self.db.get(Cf::Meta, keys::conversation(&self.request.uid, channel)?)?
                && let Ok(channel_type) = u8::try_from(channel.r#type)
            {
                self.add_candidate(&mut page, selection, channel_type, &channel.id, ConversationRow::decode(&value)?)?;
            }
        }
        if self.activity_cache.is_some() && len_u32(page.candidates.len()) > self.rows_max {
            return Err(RequestRefusal::too_large("too many conversations"));
        }
        Ok(page)
    }

    /// Reads up to [`ROWS_PER_READ_MAX`] conversations in key order.
    fn scan_conversations(&self, selection: Selection, page: &mut CandidatePage) -> Result<(), RequestRefusal> {
        let mut row_count = 0;
        read::scan_conversations(self.db, &self.request.uid, self.request.after.as_ref(), |channel_type, id, row| {
            self.add_candidate(page, selection, channel_type, id, row)?;
            row_count += 1;
            if row_count > self.rows_max.saturating_mul(CONVERSATIONS_PER_CHANNEL_READ) {
                return Err(RequestRefusal::too_large("too many conversations"));
            }
            page.next = if row_count == ROWS_PER_READ_MAX {
                Some(pb::ChannelRef { id: id.to_owned(), r#type: channel_type.into() })
            } else {
                None
            };
            Ok(page.next.is_none())
        })
    }

    fn add_candidate(
        &self,
        page: &mut CandidatePage,
        selection: Selection,
        channel_type: u8,
        id: &str,
        mut row: ConversationRow,
    ) -> Result<(), RequestRefusal> {
        let kind = ChannelType(channel_type);
        let visible_id = user_facing_id(&self.request.uid, id, kind);
        let chat = UserChat { uid: &self.request.uid, kind, id };
        let since_ms = self.request.since_ms;
        let mut is_outdated = since_ms > 0 && row.updated_at_ms >= since_ms;
        let command_channel_id;
        let (channel_id, after_seq) = match self.request.kinds() {
            Kinds::Commands if row.has_commands() && row.command_seq < u32::MAX => {
                command_channel_id = [id, CMD_SUFFIX].concat();
                (command_channel_id.as_str(), Some(row.command_seq))
            }
            Kinds::Chat if chat.is_listed(&row) => {
                if self.is_reused_uid {
                    row.deleted_seq =
                        row.deleted_seq.max(history_start::hidden_seq(self.db, &self.request.uid, kind, id)?);
                }
                let lower_bound = self.filter.lower_bound(visible_id, kind, row.read_position());
                (id, lower_bound.map(|seq| seq.max(row.deleted_seq)))
            }
            Kinds::Chat if self.request.include_removed && kind != ChannelType::TEMP => {
                is_outdated |= self.filter.is_known(visible_id, kind);
                // A denied member still gets live messages, each of which brings the chat back on a device.
                if !(row.membership == Membership::Denied || row.membership == Membership::Left && is_outdated) {
                    return Ok(());
                }
                (id, self.filter.lower_bound(visible_id, kind, 0).and(Some(u32::MAX)))
            }
            _ => return Ok(()),
        };
        page.conversation_count += 1;
        let threshold_seq = match (selection, after_seq) {
            (Selection::Changed, None) => return Ok(()),
            (Selection::Changed, Some(after_seq)) if !is_outdated => after_seq,
            _ => row.deleted_seq,
        };
        let channel_key = chan(keys::bucket(channel_id), channel_type, channel_id.as_bytes());
        let is_unchanged = |cache: &ActivityCache| cache.is_unchanged(self.db, &channel_key, threshold_seq, since_ms);
        if is_outdated || !self.activity_cache.is_some_and(is_unchanged) {
            page.candidates.push(Candidate { channel_key, row, after_seq, threshold_seq, is_outdated });
        }
        Ok(())
    }

    /// Reads the channels of the candidates, and returns those that belong to the selection.
    fn read_channels(&self, candidates: &[Candidate]) -> Result<Vec<(pb::SyncEntry, MessageLog<'a>)>, RequestRefusal> {
        let keys: Vec<&[u8]> = candidates.iter().map(|candidate| &candidate.channel_key[..]).collect();
        let mut selected = Vec::with_capacity(candidates.len());
        for (candidate, (log, activity)) in candidates.iter().zip(read_logs(self.db, self.activity_cache, &keys)?) {
            selected.extend(candidate.to_entry(self.request, activity)?.map(|entry| (entry, log)));
        }
        Ok(selected)
    }

    /// Reads channels only until one belongs to the selection.
    fn is_any_selected(&self, candidates: &[Candidate]) -> Result<bool, RequestRefusal> {
        for chunk in candidates.chunks(READ_BATCH_ROWS) {
            if !self.read_channels(chunk)?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn build_reply(
        &self,
        selected: Vec<(pb::SyncEntry, MessageLog<'_>)>,
        mut with_messages: bool,
        next: Option<pb::ChannelRef>,
    ) -> Result<pb::ConversationSyncReply, RequestRefusal> {
        let mut entries = Vec::with_capacity(selected.len());
        let mut head_query = pb::HeadQuery {
            uid: self.request.uid.clone(),
            red_dot_only: self.request.red_dot_only,
            find_mention: true,
            ..pb::HeadQuery::default()
        };
        let mut bytes = 0;
        let mut message_count = 0;
        for (mut entry, log) in selected {
            if with_messages
                && entry.last_seq > 0
                && let Some(row) = &entry.conversation
            {
                head_query.after_seq = entry.after_seq();
                head_query.count_after_seq = Some(row.read.max(row.deleted));
                head_query.marked_seq = row.marked;
                let newest =
                    recent_for_channel(self.db, &head_query, Some((log.bucket, log.row)), self.request.message_limit)?;
                message_count += newest.count;
                if message_count > self.rows_max {
                    return Err(RequestRefusal::too_large("too many messages"));
                }
                bytes += newest.records.len();
                with_messages = bytes <= RESPONSE_BYTES_MAX;
                entry.recent = with_messages.then_some(newest);
            }
            entries.push(entry);
        }
        Ok(pb::ConversationSyncReply { entries, next })
    }
}

/// Reads the rows of channels, and caches their activity. A channel without messages gets an empty row.
pub(super) fn read_logs<'a>(
    db: &'a DataDb,
    cache: Option<&ActivityCache>,
    keys: &[&[u8]],
) -> Result<Vec<(MessageLog<'a>, ChannelActivity)>, RequestRefusal> {
    let mut logs = Vec::with_capacity(keys.len());
    for keys in keys.chunks(READ_BATCH_ROWS) {
        let versions: Vec<u32> = keys.iter().map(|key| db.channel_version(key)).collect();
        for ((key, version), value) in keys.iter().zip(versions).zip(db.multi_get(Cf::Chan, keys)?) {
            let (bucket, ..) = chan_decode(key).ok_or_else(malformed_key)?;
            let row = value.map(|value| ChannelRow::decode(&value)).transpose()?.unwrap_or_default();
            let log = MessageLog { db, bucket, row };
            let activity = ChannelActivity::read(&log)?;
            cache.iter().for_each(|cache| cache.put(key, version, activity));
            logs.push((log, activity));
        }
    }
    Ok(logs)
}
