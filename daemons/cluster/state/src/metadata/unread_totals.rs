//! Adds up the unread messages of users, for the badges of push notifications.
//!
//! No total is stored, because each message would then need a write for each member. Instead the count of each chat is
//! cached, so that a request reads the user's conversations, and only those channels that have changed.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Membership;
use wk_store::DataDb;
use wk_store::keys::{chan, hash_uid};
use wk_types::ChannelType;
use wk_types::limits::UNREAD_TOTALS_MAX;

use super::attention::UserChat;
use super::conversation_sync::read_logs;
use super::{history_start, keys, read};
use crate::error::RequestRefusal;
use crate::limits::ROWS_PER_READ_MAX;
use crate::messages::activity_cache::ActivityCache;
use crate::messages::channel_heads::{READ_BATCH_ROWS, UnreadQuery, count_unread};
use crate::messages::unread::UnreadCounter;

/// A chat that may have unread messages.
struct Chat {
    /// Position of its user in the request.
    user_index: usize,
    channel_key: Vec<u8>,
    /// Version of the channel before it is read.
    version: u32,
    query: UnreadQuery,
    /// The channel, if the caller has to check its lists.
    unverified: Option<Box<pb::ChannelRef>>,
}

impl Chat {
    fn add_to(&self, totals: &mut [pb::UnreadTotal], unread: u32) {
        let total = &mut totals[self.user_index];
        match self.unverified.as_deref() {
            Some(channel) if unread > 0 => {
                total.unverified.push(pb::UnreadChat { channel: Some(channel.clone()), unread });
            }
            _ => total.unread += u64::from(unread),
        }
    }
}

/// Handles an `UnreadTotalsRequest` for the channels that `db` covers.
///
/// # Errors
/// [`RequestRefusal`]: the request is invalid, or a read has failed.
pub fn count(
    db: &DataDb,
    cache: &ActivityCache,
    request: &pb::UnreadTotalsRequest,
    now_ms: i64,
) -> Result<pb::UnreadTotalsReply, RequestRefusal> {
    if request.uids.len() > UNREAD_TOTALS_MAX {
        return Err(RequestRefusal::too_large("too many users"));
    }
    let mut totals = vec![pb::UnreadTotal::default(); request.uids.len()];
    let mut uncached = Vec::new();
    for user_index in 0..totals.len() {
        let (mut chats, is_truncated) = list_chats(db, request, user_index, now_ms)?;
        totals[user_index].truncated = is_truncated;
        // The versions are read in a separate loop, so that the processor's cache misses overlap.
        chats.iter_mut().for_each(|chat| chat.version = db.channel_version(&chat.channel_key));
        let counts = cache.unread_counts(chats.iter().map(|chat| (&chat.channel_key[..], chat.version, chat.query)));
        for (chat, count) in chats.into_iter().zip(counts) {
            match count {
                Some(unread) => chat.add_to(&mut totals, unread),
                None => uncached.push(chat),
            }
        }
        if uncached.len() >= ROWS_PER_READ_MAX as usize || user_index + 1 == totals.len() {
            count_uncached(db, cache, &mut uncached, &mut totals)?;
            uncached.clear();
        }
    }
    Ok(pb::UnreadTotalsReply { totals })
}

/// Adds up the replies of nodes that cover different channels.
///
/// # Errors
/// A reply has the wrong length.
pub fn merge(
    request: &pb::UnreadTotalsRequest,
    replies: impl Iterator<Item = pb::UnreadTotalsReply>,
) -> Result<pb::UnreadTotalsReply, RequestRefusal> {
    let mut totals = vec![pb::UnreadTotal::default(); request.uids.len()];
    for reply in replies {
        if reply.totals.len() != totals.len() {
            return Err(RequestRefusal::mismatched_reply());
        }
        for (total, part) in totals.iter_mut().zip(reply.totals) {
            total.unread = total.unread.saturating_add(part.unread);
            total.unverified.extend(part.unverified);
            total.truncated |= part.truncated;
        }
    }
    Ok(pb::UnreadTotalsReply { totals })
}

/// Returns the chats of a user that count for the badge, without their versions, and whether there may be more.
fn list_chats(
    db: &DataDb,
    request: &pb::UnreadTotalsRequest,
    user_index: usize,
    now_ms: i64,
) -> Result<(Vec<Chat>, bool), RequestRefusal> {
    let uid = &request.uids[user_index];
    let is_reused_uid = history_start::is_reused(db, uid)?;
    let uid_hash = hash_uid(uid);
    let mut chats = Vec::new();
    let mut row_count = 0;
    read::scan_conversations(db, uid, None, |channel_type, id, row| {
        row_count += 1;
        if row_count > ROWS_PER_READ_MAX {
            return Ok(false);
        }
        let kind = ChannelType(channel_type);
        let bucket = keys::bucket(id);
        let chat = UserChat { uid, kind, id };
        if !chat.counts_for_badge(&row, now_ms) || !db.covers(bucket) {
            return Ok(true);
        }
        let hidden_seq = if is_reused_uid { history_start::hidden_seq(db, uid, kind, id)? } else { 0 };
        let after_seq = row.read_position().max(row.deleted_seq).max(hidden_seq);
        let is_unverified = row.membership == Membership::Unspecified && kind != ChannelType::PERSON;
        chats.push(Chat {
            user_index,
            channel_key: chan(bucket, channel_type, id.as_bytes()),
            version: 0,
            query: UnreadQuery { uid_hash, after_seq, marked_seq: row.marked_seq, red_dot_only: request.red_dot_only },
            unverified: is_unverified.then(|| pb::ChannelRef { id: id.to_owned(), r#type: channel_type.into() }.into()),
        });
        Ok(true)
    })?;
    Ok((chats, row_count > ROWS_PER_READ_MAX))
}

/// Reads the channels of the chats, each once, however many users share it. Neighbouring keys are faster to find.
fn count_uncached(
    db: &DataDb,
    cache: &ActivityCache,
    chats: &mut [Chat],
    totals: &mut [pb::UnreadTotal],
) -> Result<(), RequestRefusal> {
    chats.sort_unstable_by(|left, right| left.channel_key.cmp(&right.channel_key));
    let channels: Vec<&[Chat]> = chats.chunk_by(|left, right| left.channel_key == right.channel_key).collect();
    for batch in channels.chunks(READ_BATCH_ROWS) {
        let channel_keys: Vec<&[u8]> = batch.iter().map(|chats| &chats[0].channel_key[..]).collect();
        for (chats, (log, activity)) in batch.iter().zip(read_logs(db, Some(cache), &channel_keys)?) {
            let mut counter = UnreadCounter::new(&log, chats[0].query.red_dot_only);
            for chat in chats.iter().filter(|chat| activity.last_seq > chat.query.after_seq) {
                let unread = count_unread(&mut counter, chat.query)?;
                cache.put_unread_count(&chat.channel_key, chat.version, chat.query, unread);
                chat.add_to(totals, unread);
            }
        }
    }
    Ok(())
}
