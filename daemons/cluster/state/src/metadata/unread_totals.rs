//! Adds up the unread messages of users, for the badges of push notifications.
//!
//! No total is stored, because each message would then need a write for each member. Instead the count of each chat is
//! cached, so that a request reads the user's conversations, and only those channels that have changed.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Membership;
use wk_store::DataDb;
use wk_store::keys::{chan, hash_uid};
use wk_types::limits::UNREAD_TOTALS_MAX;
use wk_types::sync_filter::user_facing_id;
use wk_types::{ChannelType, SYSTEM_UID};

use super::conversation_sync::read_logs;
use super::{history_start, keys, read};
use crate::error::Refusal;
use crate::limits::ROWS_PER_READ_MAX;
use crate::messages::activity_cache::ActivityCache;
use crate::messages::channel_heads::{UnreadQuery, count_unread};

/// A chat that may have unread messages.
struct Chat {
    channel_key: Vec<u8>,
    /// Version of the channel before it is read.
    version: u32,
    query: UnreadQuery,
    /// The channel, if the caller has to check its lists.
    unverified: Option<pb::ChannelRef>,
}

impl Chat {
    fn add_to(self, total: &mut pb::UnreadTotal, unread: u32) {
        match self.unverified {
            channel @ Some(_) if unread > 0 => total.unverified.push(pb::UnreadChat { channel, unread }),
            _ => total.unread += u64::from(unread),
        }
    }
}

/// Handles an `UnreadTotalsRequest` for the channels that `db` covers.
///
/// # Errors
/// [`Refusal`]: the request is invalid, or a read has failed.
pub fn count(
    db: &DataDb,
    cache: &ActivityCache,
    request: &pb::UnreadTotalsRequest,
    now_ms: i64,
) -> Result<pb::UnreadTotalsReply, Refusal> {
    if request.uids.len() > UNREAD_TOTALS_MAX {
        return Err(Refusal::too_large("too many users"));
    }
    let totals = request.uids.iter().map(|uid| count_for_user(db, cache, uid, request.red_dot_only, now_ms));
    Ok(pb::UnreadTotalsReply { totals: totals.collect::<Result<_, _>>()? })
}

/// Adds up the replies of nodes that cover different channels.
///
/// # Errors
/// A reply has the wrong length.
pub fn merge(
    request: &pb::UnreadTotalsRequest,
    replies: impl Iterator<Item = pb::UnreadTotalsReply>,
) -> Result<pb::UnreadTotalsReply, Refusal> {
    let mut totals = vec![pb::UnreadTotal::default(); request.uids.len()];
    for reply in replies {
        if reply.totals.len() != totals.len() {
            return Err(Refusal::mismatched_reply());
        }
        for (total, part) in totals.iter_mut().zip(reply.totals) {
            total.unread = total.unread.saturating_add(part.unread);
            total.unverified.extend(part.unverified);
            total.truncated |= part.truncated;
        }
    }
    Ok(pb::UnreadTotalsReply { totals })
}

fn count_for_user(
    db: &DataDb,
    cache: &ActivityCache,
    uid: &str,
    red_dot_only: bool,
    now_ms: i64,
) -> Result<pb::UnreadTotal, Refusal> {
    let is_reused_uid = history_start::is_reused(db, uid)?;
    let uid_hash = hash_uid(uid);
    let mut total = pb::UnreadTotal::default();
    let mut uncached = Vec::new();
    let mut row_count = 0;
    read::scan_conversations(db, uid, None, |channel_type, id, row| {
        row_count += 1;
        if row_count > ROWS_PER_READ_MAX {
            total.truncated = true;
            return Ok(false);
        }
        let kind = ChannelType(channel_type);
        let bucket = keys::bucket(id);
        let is_listed = row.is_chat() && user_facing_id(uid, id, kind) != SYSTEM_UID;
        if !is_listed || row.settings.is_muted_at(now_ms) || !db.covers(bucket) {
            return Ok(true);
        }
        let hidden_seq = if is_reused_uid { history_start::hidden_seq(db, uid, kind, id)? } else { 0 };
        let after_seq = row.read_position().max(row.deleted_seq).max(hidden_seq);
        let channel_key = chan(bucket, channel_type, id.as_bytes());
        if cache.is_unchanged(db, &channel_key, after_seq, 0) {
            return Ok(true);
        }
        let is_unverified = row.membership == Membership::Unspecified && kind != ChannelType::PERSON;
        let chat = Chat {
            version: db.channel_version(&channel_key),
            channel_key,
            query: UnreadQuery { uid_hash, after_seq, marked_seq: row.marked_seq, red_dot_only },
            unverified: is_unverified.then(|| pb::ChannelRef { id: id.to_owned(), r#type: channel_type.into() }),
        };
        match cache.unread_count(&chat.channel_key, chat.version, chat.query) {
            Some(unread) => chat.add_to(&mut total, unread),
            None => uncached.push(chat),
        }
        Ok(true)
    })?;
    let channel_keys: Vec<&[u8]> = uncached.iter().map(|chat| &chat.channel_key[..]).collect();
    let logs = read_logs(db, Some(cache), &channel_keys)?;
    for (chat, (log, activity)) in uncached.into_iter().zip(logs) {
        if activity.last_seq > chat.query.after_seq {
            let unread = count_unread(&log, chat.query)?;
            cache.put_unread_count(&chat.channel_key, chat.version, chat.query, unread);
            chat.add_to(&mut total, unread);
        }
    }
    Ok(total)
}
