//! Counts who has read a message (`docs/protocol/semantics.md` §7.3).
//!
//! No readers are stored for single messages: each member has one read position in the channel. The positions of all members are read together, and
//! those of a large group are cached for some seconds. So many requests for the group cost about as much as one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use wk_link::record::decode_row;
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{self as store_keys, IdxKey, hash_uid};
use wk_store::{Cf, ChannelNumber, DataDb, Direction, StoreError};
use wk_types::channel::{Source, source};
use wk_types::{Bucket, ChannelType};

use super::conversation::ConversationRow;
use super::keys;
use super::read::scan;
use crate::channel::read::{channel as log_of, channel_type};
use crate::channel::rows::{ChanRow, decode_seq, seq_u32};
use crate::error::Refusal;
use crate::limits::{
    COUNTED_MESSAGES_MAX, POSITIONS_CHANNELS_MAX, POSITIONS_KEPT, POSITIONS_KEPT_FACTOR, POSITIONS_MEMBERS_MAX, POSITIONS_MEMBERS_MIN,
    ROWS_MAX,
};

/// Member of a channel. Only the hash of the uid is stored, because the cache may hold the members of many large groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Member {
    /// [`hash_uid`] of the uid.
    uid: u64,
    /// Time at which the member was added. 0: always a member. Unit: s since 1970.
    added_s: u32,
    /// See [`ConversationRow::joined`]. Where it is not known, only `added_s` tells which messages are older than the membership.
    joined: u32,
    /// Newest sequence number that the member has read or written.
    read: u32,
}

/// Cached members of a channel.
#[derive(Debug)]
struct Kept {
    channel: pb::ChannelRef,
    until: Instant,
    members: Arc<[Member]>,
}

/// Cached read positions of channels, the oldest first.
#[derive(Debug, Default)]
pub struct Positions(Mutex<VecDeque<Kept>>);

impl Positions {
    /// Counts the readers of messages. Messages that are not stored are left out.
    ///
    /// # Errors
    /// [`Refusal`]: too many messages, an invalid channel, or a read has failed.
    pub fn count(&self, db: &DataDb, request: &pb::ReadersRequest, now: Instant) -> Result<pb::ReadersReply, Refusal> {
        if request.message_seqs.len() > COUNTED_MESSAGES_MAX {
            return Err(Refusal::too_large("too many messages"));
        }
        let channel = request.channel.as_ref().ok_or_else(|| Refusal::rejected("request has no channel"))?;
        let (bucket, Some(log)) = log_of(db, channel)? else { return Ok(pb::ReadersReply::default()) };
        let (members, without) = (self.members(db, channel, bucket, &log, now)?, hash_uid(&request.without));
        let mut reply = pb::ReadersReply::default();
        for seq in request.message_seqs.iter().copied().filter(|seq| u64::from(*seq) >= log.first_seq) {
            let Some(row) = db.get(Cf::Msg, store_keys::msg(bucket, ChannelNumber(log.number), seq.into()))? else { continue };
            let (written_s, _) = decode_row(&row).map_err(|_| StoreError::Shape { what: "message row" })?;
            let was_member = |member: &Member| member.joined < seq && i64::from(member.added_s) <= written_s;
            let (mut read, mut unread) = (0, 0);
            for member in members.iter().filter(|member| was_member(member) && member.uid != without) {
                if member.read >= seq {
                    read += 1;
                } else {
                    unread += 1;
                }
            }
            reply.messages.push(pb::ReadBy { message_seq: seq, read, unread });
        }
        Ok(reply)
    }

    fn members(
        &self,
        db: &DataDb,
        channel: &pb::ChannelRef,
        bucket: Bucket,
        log: &ChanRow,
        now: Instant,
    ) -> Result<Arc<[Member]>, Refusal> {
        if let Some(kept) = self.0.lock().iter().find(|kept| kept.channel == *channel && now < kept.until) {
            return Ok(Arc::clone(&kept.members));
        }
        let began = Instant::now();
        let members: Arc<[Member]> = members(db, channel, bucket, log)?.into();
        if members.len() < POSITIONS_MEMBERS_MIN {
            return Ok(members);
        }
        let until = now + (began.elapsed() * POSITIONS_KEPT_FACTOR).clamp(POSITIONS_KEPT.0, POSITIONS_KEPT.1);
        let mut all = self.0.lock();
        all.retain(|kept| kept.channel != *channel && now < kept.until);
        all.push_back(Kept { channel: channel.clone(), until, members: Arc::clone(&members) });
        // The cost of reading a channel again grows with its members.
        if let Some(smallest) = (0..all.len()).min_by_key(|at| all[*at].members.len()).filter(|_| all.len() > POSITIONS_CHANNELS_MAX) {
            all.remove(smallest);
        }
        while all.iter().map(|kept| kept.members.len()).sum::<usize>() > POSITIONS_MEMBERS_MAX {
            all.pop_front();
        }
        Ok(members)
    }
}

/// Members who have a conversation with the channel, sorted by the hashes of their uids.
fn members(db: &DataDb, channel: &pb::ChannelRef, bucket: Bucket, log: &ChanRow) -> Result<Vec<Member>, Refusal> {
    let mut members = Vec::new();
    let named: Vec<&str> = match source(ChannelType(channel_type(channel)?), &channel.id) {
        Source::Fixed(uids) => uids,
        Source::Members(named) => {
            let list = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(channel.clone()) };
            let mut request = pb::ScanRequest { list: Some(list), after: String::new(), limit: ROWS_MAX };
            loop {
                let mut page = scan(db, &request)?;
                add(db, channel, &page.members, &mut members)?;
                match page.members.pop() {
                    Some(last) if page.more => request.after = last.uid,
                    _ => break,
                }
            }
            named.into_iter().collect()
        }
    };
    let named: Vec<_> = named.into_iter().map(|uid| pb::Member { uid: uid.to_owned(), ..pb::Member::default() }).collect();
    add(db, channel, &named, &mut members)?;
    // A visitor may also be in the member list. Of such duplicates, keep the entry with `added_s == 0`, which sorts first.
    members.sort_unstable_by_key(|member| (member.uid, member.added_s));
    members.dedup_by_key(|member| member.uid);
    add_written(db, bucket, log, &mut members)?;
    Ok(members)
}

/// Adds those of the listed members who have a conversation with the channel.
fn add(db: &DataDb, channel: &pb::ChannelRef, listed: &[pb::Member], members: &mut Vec<Member>) -> Result<(), Refusal> {
    let asked = listed.iter().map(|member| Ok((keys::conversation(&member.uid, channel)?, member)));
    let mut asked = asked.collect::<Result<Vec<_>, Refusal>>()?;
    // Reading the keys in sorted order takes 25% less time.
    asked.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
    let keys: Vec<&[u8]> = asked.iter().map(|(key, _)| &key[..]).collect();
    for ((_, member), row) in asked.iter().zip(db.multi_get(Cf::Meta, &keys)?) {
        let row = row.map(|row| ConversationRow::decode(&row)).transpose()?;
        if let Some(row) = row.filter(ConversationRow::is_chat) {
            // Replacing the member list creates the rows of members again, but not their conversations.
            let added_s = u32::try_from(member.created_at_ms.min(row.created_at_ms) / 1000).unwrap_or(0);
            members.push(Member { uid: hash_uid(&member.uid), added_s, joined: row.joined, read: row.seen });
        }
    }
    Ok(())
}

/// Raises each member's read position to the member's own newest message, because writers have read the messages before it.
fn add_written(db: &DataDb, bucket: Bucket, log: &ChanRow, members: &mut [Member]) -> Result<(), StoreError> {
    let mut wrote = |uid: u64, seq: u32| {
        let place = members.binary_search_by_key(&uid, |member| member.uid).ok();
        if let Some(member) = place.and_then(|place| members.get_mut(place)) {
            member.read = member.read.max(seq);
        }
    };
    let Some(senders) = &log.senders else { return Ok(()) };
    senders.iter().for_each(|sender| wrote(sender.uid, sender.seq));
    if !senders.is_full() {
        return Ok(());
    }
    let (first_of, mut fault) = (|number| store_keys::idx_own(bucket, ChannelNumber(number), 0), Ok(()));
    db.visit(Cf::Idx, &first_of(log.number), &first_of(log.number + 1), Direction::Forward, |key, value| {
        match (store_keys::idx_decode(key), decode_seq(value)) {
            (Some(IdxKey::Own { sender, .. }), Ok(seq)) => wrote(sender, seq_u32(seq)),
            (_, seq) => fault = seq.and(Err(StoreError::Shape { what: "key of a sender's newest message" })),
        }
        fault.is_ok()
    })?;
    fault
}
