//! Counts who has read a message (`docs/reference/semantics.md` §7.3).
//!
//! No readers are stored for single messages: each member has one read position in the channel. The positions of all
//! members are read together, and those of a large group are cached for some seconds. So many requests for the group
//! cost about as much as one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use wk_link::record::decode_row;
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{self as store_keys, IdxKey, hash_uid};
use wk_store::{Cf, ChannelNumber, DataDb, Direction, StoreError};
use wk_types::channel::{Recipients, recipients};
use wk_types::{Bucket, ChannelType};

use super::conversation::ConversationRow;
use super::keys;
use super::read::scan_members;
use crate::error::RequestRefusal;
use crate::limits::{
    READ_COUNT_MESSAGES_MAX, READ_POSITIONS_CHANNELS_MAX, READ_POSITIONS_MEMBERS_MAX, READ_POSITIONS_MEMBERS_MIN,
    READ_POSITIONS_TTL_FACTOR, READ_POSITIONS_TTL_RANGE, ROWS_PER_READ_MAX,
};
use crate::messages::read::{channel_type, read_channel as read_channel_row};
use crate::messages::rows::{ChannelRow, decode_seq, seq_u32};

/// Member of a channel. Only the hash of the uid is stored, because the cache may hold the members of many large
/// groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct MemberPosition {
    /// [`hash_uid`] of the uid.
    uid_hash: u64,
    /// Time at which the member was added. 0: always a member. Unit: s since 1970.
    added_s: u32,
    /// See [`ConversationRow::joined_seq`]. Where it is not known, only `added_s` tells which messages are older than
    /// the membership.
    joined_seq: u32,
    /// Newest sequence number that the member has read or written.
    read_seq: u32,
}

/// Cached members of a channel.
#[derive(Debug)]
struct CacheEntry {
    channel: pb::ChannelRef,
    expires_at: Instant,
    members: Arc<[MemberPosition]>,
}

/// Cached read positions of channels, the oldest first.
#[derive(Debug, Default)]
pub struct ReadPositionCache(Mutex<VecDeque<CacheEntry>>);

impl ReadPositionCache {
    /// Counts the readers of messages. Messages that are not stored are left out.
    ///
    /// # Errors
    /// [`RequestRefusal`]: too many messages, an invalid channel, or a read has failed.
    pub fn count_readers(
        &self,
        db: &DataDb,
        request: &pb::ReadersRequest,
        now: Instant,
    ) -> Result<pb::ReadersReply, RequestRefusal> {
        if request.message_seqs.len() > READ_COUNT_MESSAGES_MAX {
            return Err(RequestRefusal::too_large("too many messages"));
        }
        let channel = request.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("request has no channel"))?;
        let (bucket, Some(channel_row)) = read_channel_row(db, channel)? else {
            return Ok(pb::ReadersReply::default());
        };
        let members = self.cached_members(db, channel, bucket, &channel_row, now)?;
        let excluded_hash = hash_uid(&request.excluded_uid);
        let mut reply = pb::ReadersReply::default();
        for seq in request.message_seqs.iter().copied().filter(|seq| u64::from(*seq) >= channel_row.first_seq) {
            let Some(row) =
                db.get(Cf::Msg, store_keys::msg(bucket, ChannelNumber(channel_row.channel_number), seq.into()))?
            else {
                continue;
            };
            let (sent_at_s, _) = decode_row(&row).map_err(|_| StoreError::Malformed { what: "message row" })?;
            let was_member =
                |member: &MemberPosition| member.joined_seq < seq && i64::from(member.added_s) <= sent_at_s;
            let mut read_count = 0;
            let mut unread_count = 0;
            for member in members.iter().filter(|member| was_member(member) && member.uid_hash != excluded_hash) {
                if member.read_seq >= seq {
                    read_count += 1;
                } else {
                    unread_count += 1;
                }
            }
            reply.messages.push(pb::ReadCount { message_seq: seq, read: read_count, unread: unread_count });
        }
        Ok(reply)
    }

    fn cached_members(
        &self,
        db: &DataDb,
        channel: &pb::ChannelRef,
        bucket: Bucket,
        channel_row: &ChannelRow,
        now: Instant,
    ) -> Result<Arc<[MemberPosition]>, RequestRefusal> {
        if let Some(entry) = self.0.lock().iter().find(|entry| entry.channel == *channel && now < entry.expires_at) {
            return Ok(Arc::clone(&entry.members));
        }
        let started = Instant::now();
        let members: Arc<[MemberPosition]> = load_members(db, channel, bucket, channel_row)?.into();
        if members.len() < READ_POSITIONS_MEMBERS_MIN {
            return Ok(members);
        }
        let expires_at = now
            + (started.elapsed() * READ_POSITIONS_TTL_FACTOR)
                .clamp(READ_POSITIONS_TTL_RANGE.0, READ_POSITIONS_TTL_RANGE.1);
        let mut cache = self.0.lock();
        cache.retain(|entry| entry.channel != *channel && now < entry.expires_at);
        cache.push_back(CacheEntry { channel: channel.clone(), expires_at, members: Arc::clone(&members) });
        // The cost of reading a channel again grows with its members.
        if cache.len() > READ_POSITIONS_CHANNELS_MAX
            && let Some(smallest) = (0..cache.len()).min_by_key(|index| cache[*index].members.len())
        {
            cache.remove(smallest);
        }
        while cache.iter().map(|entry| entry.members.len()).sum::<usize>() > READ_POSITIONS_MEMBERS_MAX {
            cache.pop_front();
        }
        Ok(members)
    }
}

/// Members who have a conversation with the channel, sorted by the hashes of their uids.
fn load_members(
    db: &DataDb,
    channel: &pb::ChannelRef,
    bucket: Bucket,
    channel_row: &ChannelRow,
) -> Result<Vec<MemberPosition>, RequestRefusal> {
    let mut members = Vec::new();
    let implicit_members: Vec<&str> = match recipients(ChannelType(channel_type(channel)?), &channel.id) {
        Recipients::Fixed(uids) => uids,
        Recipients::Members(implicit_members) => {
            let list = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(channel.clone()) };
            let mut request = pb::ScanRequest {
                list: Some(list),
                after: String::new(),
                limit: ROWS_PER_READ_MAX,
                changes_after: None,
            };
            loop {
                let mut page = scan_members(db, &request)?;
                add_members_with_chat(db, channel, &page.members, &mut members)?;
                match page.members.pop() {
                    Some(last) if page.more => request.after = last.uid,
                    _ => break,
                }
            }
            implicit_members.into_iter().collect()
        }
    };
    let implicit_members: Vec<_> =
        implicit_members.into_iter().map(|uid| pb::Member { uid: uid.to_owned(), ..pb::Member::default() }).collect();
    add_members_with_chat(db, channel, &implicit_members, &mut members)?;
    // A visitor may also be in the member list. Of such duplicates, keep the entry with `added_s == 0`, which sorts
    // first.
    members.sort_unstable_by_key(|member| (member.uid_hash, member.added_s));
    members.dedup_by_key(|member| member.uid_hash);
    advance_to_own_messages(db, bucket, channel_row, &mut members)?;
    Ok(members)
}

/// Adds those of the listed members who have a conversation with the channel.
fn add_members_with_chat(
    db: &DataDb,
    channel: &pb::ChannelRef,
    page: &[pb::Member],
    members: &mut Vec<MemberPosition>,
) -> Result<(), RequestRefusal> {
    let lookups = page.iter().map(|member| Ok((keys::conversation(&member.uid, channel)?, member)));
    let mut lookups = lookups.collect::<Result<Vec<_>, RequestRefusal>>()?;
    // Reading the keys in sorted order takes 25% less time.
    lookups.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
    let keys: Vec<&[u8]> = lookups.iter().map(|(key, _)| &key[..]).collect();
    for ((_, member), row) in lookups.iter().zip(db.multi_get(Cf::Meta, &keys)?) {
        let row = row.map(|row| ConversationRow::decode(&row)).transpose()?;
        if let Some(row) = row.filter(ConversationRow::is_chat) {
            // Replacing the member list creates the rows of members again, but not their conversations.
            let added_s = u32::try_from(member.created_at_ms.min(row.created_at_ms) / 1000).unwrap_or(0);
            members.push(MemberPosition {
                uid_hash: hash_uid(&member.uid),
                added_s,
                joined_seq: row.joined_seq,
                read_seq: row.receipt_seq,
            });
        }
    }
    Ok(())
}

/// Raises each member's read position to the member's own newest message, because writers have read the messages before
/// it.
fn advance_to_own_messages(
    db: &DataDb,
    bucket: Bucket,
    channel_row: &ChannelRow,
    members: &mut [MemberPosition],
) -> Result<(), StoreError> {
    let Some(senders) = &channel_row.senders else { return Ok(()) };
    for sender in senders.iter() {
        advance_member(members, sender.uid_hash, sender.seq);
    }
    if !senders.is_full() {
        return Ok(());
    }
    let first_key_of = |channel_number| store_keys::idx_sender_seq(bucket, ChannelNumber(channel_number), 0);
    let mut outcome = Ok(());
    db.scan(
        Cf::Idx,
        &first_key_of(channel_row.channel_number),
        &first_key_of(channel_row.channel_number + 1),
        Direction::Forward,
        |key, value| {
            match (store_keys::idx_decode(key), decode_seq(value)) {
                (Some(IdxKey::SenderSeq { sender_hash, .. }), Ok(seq)) => {
                    advance_member(members, sender_hash, seq_u32(seq))
                }
                (_, seq) => outcome = seq.and(Err(StoreError::Malformed { what: "key of a sender's newest message" })),
            }
            outcome.is_ok()
        },
    )?;
    outcome
}

fn advance_member(members: &mut [MemberPosition], uid_hash: u64, seq: u32) {
    let index = members.binary_search_by_key(&uid_hash, |member| member.uid_hash).ok();
    if let Some(member) = index.and_then(|index| members.get_mut(index)) {
        member.read_seq = member.read_seq.max(seq);
    }
}
