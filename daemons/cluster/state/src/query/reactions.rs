//! Reads the reactions of a channel: by change, by message, or by user.

use wk_proto::DatabaseQuery;
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{IdxKey, hash_uid, idx_decode, idx_reaction_change};
use wk_store::{Cf, ChannelNumber, DataDb, Direction, ScanStep, StoreError};
use wk_types::Bucket;

use crate::error::RequestRefusal;
use crate::limits::{ROWS_PER_READ_MAX, UNCOUNTED_REACTIONS_MAX};
use crate::messages::reaction_totals::{EmojiCounts, Ranking};
use crate::messages::reactions::{ReactionKey, ReactionRow};
use crate::messages::read::read_channel;
use crate::messages::rows::{ChannelRow, decode_location, len_u32};
use crate::messages::seq_range::SeqRange;

/// Reactions that were changed after a position, in the order of their last changes.
pub fn list_changes(
    db: &DataDb,
    request: &pb::ReactionChangesRequest,
) -> Result<pb::ReactionChangesReply, RequestRefusal> {
    if !(1..=ROWS_PER_READ_MAX).contains(&request.limit) {
        return Err(RequestRefusal::rejected("limit is out of range"));
    }
    let mut reply = pb::ReactionChangesReply::default();
    let (bucket, row) = read_row(db, request.channel.as_ref())?;
    if request.after_seq >= row.last_reaction_seq {
        return Ok(reply);
    }
    let first_message_seq = request.first_message_seq.max(row.first_seq);
    let mut scanned = 0;
    let mut add_change = |key: &[u8], value: &[u8]| {
        let Some(IdxKey::ReactionChange { reaction_seq, .. }) = idx_decode(key) else {
            return Err(StoreError::Malformed { what: "key of a changed reaction" });
        };
        let (message_seq, uid_hash) = decode_location(value)?;
        if message_seq >= first_message_seq {
            // A row that has changed since the scan began would move the reader's cursor past other changes.
            let reaction = ReactionKey::new(bucket, &row, message_seq, uid_hash).read(db)?;
            let reaction = reaction.filter(|reaction| reaction.seq == reaction_seq);
            reply.reactions.extend(reaction.map(|reaction| reaction.into_proto(message_seq)));
        }
        scanned += 1;
        let is_full = len_u32(reply.reactions.len()) == request.limit || scanned == ROWS_PER_READ_MAX;
        reply.next_seq = is_full.then_some(reaction_seq);
        Ok(!is_full)
    };
    let [from, to] = [request.after_seq + 1, u64::MAX]
        .map(|seq| idx_reaction_change(bucket, ChannelNumber(row.channel_number), seq));
    let mut outcome = Ok(true);
    db.scan(Cf::Idx, &from, &to, Direction::Forward, |key, value| {
        outcome = add_change(key, value);
        matches!(outcome, Ok(true))
    })?;
    outcome?;
    Ok(reply)
}

impl DatabaseQuery<DataDb, RequestRefusal> for pb::ReactionChangesRequest {
    type Reply = pb::ReactionChangesReply;

    fn run(&self, db: &DataDb) -> Result<Self::Reply, RequestRefusal> {
        list_changes(db, self)
    }
}

/// Current reactions to a range of messages. The caller bounds the reply with the range and the limit.
pub fn list_for_messages(
    db: &DataDb,
    request: &pb::MessageReactionsRequest,
) -> Result<pb::MessageReactionsReply, RequestRefusal> {
    let (bucket, row) = read_row(db, request.channel.as_ref())?;
    let mut reply = pb::MessageReactionsReply::default();
    if row.last_reaction_seq == 0 {
        return Ok(reply);
    }
    // Each message that has rows, with their number up to the limit.
    let mut messages: Vec<(u64, u32)> = Vec::new();
    let mut add_row = |key: ReactionKey, value: &[u8]| {
        let row_count = messages.pop_if(|(seq, _)| *seq == key.message_seq).map_or(0, |(_, count)| count);
        messages.push((key.message_seq, row_count + 1));
        if row_count == request.limit {
            reply.truncated_seqs.push(key.message_seq);
            return Ok(ScanStep::Seek(key.next_message().encode().into()));
        }
        let reaction = ReactionRow::decode(value)?;
        if !reaction.emoji.is_empty() {
            reply.reactions.push(reaction.into_proto(key.message_seq));
        }
        Ok(ScanStep::Next)
    };
    let seq_range = SeqRange::new(bucket, &row, request.first_message_seq, request.last_message_seq);
    seq_range.for_each_span(db, Direction::Forward, |span| {
        let [from, to] = [span.start, span.end].map(|seq| ReactionKey::new(bucket, &row, seq, 0));
        scan(db, from, to, &mut add_row).map(|()| true)
    })?;
    if request.with_totals {
        let mut budget = UNCOUNTED_REACTIONS_MAX;
        for (seq, _) in messages {
            let own_key = ReactionKey::new(bucket, &row, seq, hash_uid(&request.uid));
            let ranking = if row.has_counts {
                own_key.totals().read(db)?
            } else if reply.truncated_seqs.binary_search(&seq).is_ok() {
                rank_stored(db, own_key, &mut budget)?
            } else {
                rank_listed(&reply.reactions, seq)
            };
            let counts = ranking.into_proto();
            if !counts.is_empty() {
                let own = if request.uid.is_empty() { None } else { own_key.read(db)? };
                let own_emoji = own.map(|reaction| reaction.emoji.into()).unwrap_or_default();
                reply.totals.push(pb::ReactionTotals { message_seq: seq, counts, own_emoji });
            }
        }
    }
    Ok(reply)
}

/// Adds up the reactions to one message in a list that is sorted by message.
fn rank_listed(reactions: &[pb::Reaction], message_seq: u64) -> Ranking {
    let first = reactions.partition_point(|reaction| reaction.message_seq < message_seq);
    let mut counts = EmojiCounts::new();
    for reaction in reactions[first..].iter().take_while(|reaction| reaction.message_seq == message_seq) {
        *counts.entry(reaction.emoji.as_str().into()).or_default() += 1;
    }
    Ranking::from_counts(counts).0
}

/// Adds up the stored reactions to the message of `key`. The ranking is empty if `budget` rows are not enough.
fn rank_stored(db: &DataDb, key: ReactionKey, budget: &mut usize) -> Result<Ranking, StoreError> {
    let mut counts = EmojiCounts::new();
    let mut outcome = Ok(());
    let from = ReactionKey { uid_hash: 0, ..key };
    db.scan(Cf::Idx, &from.encode(), &key.next_message().encode(), Direction::Forward, |_, value| {
        if *budget == 0 {
            counts.clear();
            return false;
        }
        *budget -= 1;
        outcome = ReactionRow::decode(value).map(|reaction| reaction.add_to(&mut counts));
        outcome.is_ok()
    })?;
    outcome.map(|()| Ranking::from_counts(counts).0)
}

impl DatabaseQuery<DataDb, RequestRefusal> for pb::MessageReactionsRequest {
    type Reply = pb::MessageReactionsReply;

    fn run(&self, db: &DataDb) -> Result<Self::Reply, RequestRefusal> {
        list_for_messages(db, self)
    }
}

/// Sequences of up to [`ROWS_PER_READ_MAX`] messages, from `first_seq` on, that have a row of this user. Trimmed
/// messages are included.
pub fn find_by_user(
    db: &DataDb,
    channel: &pb::ChannelRef,
    uid_hash: u64,
    first_seq: u64,
) -> Result<Vec<u64>, RequestRefusal> {
    let (bucket, row) = read_row(db, Some(channel))?;
    let [from, to] = [first_seq, u64::MAX].map(|seq| ReactionKey::new(bucket, &row, seq, 0));
    let mut message_seqs = Vec::new();
    scan(db, from, to, |key, _| {
        if key.uid_hash == uid_hash {
            message_seqs.push(key.message_seq);
        }
        Ok(if len_u32(message_seqs.len()) < ROWS_PER_READ_MAX { ScanStep::Next } else { ScanStep::Stop })
    })?;
    Ok(message_seqs)
}

/// Bucket and row of a channel. An unknown channel has the number 0, under which nothing is stored.
fn read_row(db: &DataDb, channel: Option<&pb::ChannelRef>) -> Result<(Bucket, ChannelRow), RequestRefusal> {
    let (bucket, row) = read_channel(db, channel.ok_or_else(|| RequestRefusal::rejected("request has no channel"))?)?;
    Ok((bucket, row.unwrap_or_default()))
}

fn scan(
    db: &DataDb,
    from: ReactionKey,
    to: ReactionKey,
    mut on_row: impl FnMut(ReactionKey, &[u8]) -> Result<ScanStep, StoreError>,
) -> Result<(), StoreError> {
    let mut outcome = Ok(());
    db.scan_with_seek(Cf::Idx, &from.encode(), &to.encode(), |key, value| {
        ReactionKey::decode(key).and_then(|key| on_row(key, value)).unwrap_or_else(|error| {
            outcome = Err(error);
            ScanStep::Stop
        })
    })?;
    outcome
}
