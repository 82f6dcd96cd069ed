//! Finds the conversations of a user that have new messages or commands (`docs/protocol/semantics.md` §7.2). The
//! conversations are compared with their channels in this daemon, so if nothing has changed, the response is only a few
//! bytes.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Kinds;
use wk_store::keys::{chan, chan_decode, prefix_end};
use wk_store::{Cf, DataDb, Direction, StoreError};
use wk_types::channel::{CMD_SUFFIX, base_id};
use wk_types::sync_filter::{SyncFilter, user_facing_id};
use wk_types::{ChannelType, SYSTEM_UID};

use super::conversation::ConversationRow;
use super::keys;
use super::read::{decode_channel, row};
use crate::channel::channel_heads::{READ_BATCH_ROWS, recent_for_channel};
use crate::channel::last_seq_cache::LastSeqCache;
use crate::channel::rows::{ChannelRow, seq_u32};
use crate::error::Refusal;
use crate::limits::{RESPONSE_BYTES_MAX, ROWS_MAX};

/// Conversation that may have changed.
struct Candidate {
    /// Key of the row of the channel, or of its command log.
    channel_key: Vec<u8>,
    row: ConversationRow,
    /// Messages after this sequence number are new.
    after_seq: u32,
}

/// Reading this many conversations costs as much as reading the row of one channel.
const CONVERSATIONS_PER_ROW: u32 = 4;

/// Changed conversations, in key order. `rows_max`: maximum number of channels, and of messages, that are read.
///
/// # Errors
/// [`Refusal`]: the user has too many conversations or messages, the row in `unless` exists, or a read has failed.
pub fn changed_conversations(
    db: &DataDb,
    last_seq_cache: &LastSeqCache,
    request: &pb::NewsRequest,
    rows_max: u32,
) -> Result<pb::NewsReply, Refusal> {
    if request.conversations_max > ROWS_MAX || request.limit > ROWS_MAX {
        return Err(Refusal::rejected("number of conversations or messages is out of range"));
    }
    if request.limit > rows_max {
        return Err(Refusal::too_large("too many messages"));
    }
    let (candidates, has_too_many) = find_candidates(db, last_seq_cache, request, rows_max)?;
    if let Some(key) = &request.unless
        && row(db, key)?.is_some()
    {
        return Err(Refusal::rejected("the row in `unless` exists"));
    }
    let mut query = pb::HeadOf { uid: request.uid.clone(), ..pb::HeadOf::default() };
    // For commands, the reply has no messages: the caller reads them from the command logs, the oldest first.
    let mut reply = pb::NewsReply::default();
    let mut bytes = 0;
    let mut is_full = request.kinds() == Kinds::Commands;
    let mut message_count = 0;
    for chunk in candidates.chunks(READ_BATCH_ROWS) {
        let keys: Vec<&[u8]> = chunk.iter().map(|candidate| &candidate.channel_key[..]).collect();
        let versions: Vec<u32> = keys.iter().map(|key| db.channel_version(key)).collect();
        for ((Candidate { channel_key, row, after_seq }, version), value) in
            chunk.iter().zip(versions).zip(db.multi_get(Cf::Chan, &keys)?)
        {
            let channel = value.map(|value| ChannelRow::decode(&value)).transpose()?.unwrap_or_default();
            last_seq_cache.put(channel_key, version, seq_u32(channel.last_seq));
            if channel.last_seq <= u64::from(*after_seq) {
                continue;
            }
            if has_too_many {
                return Err(Refusal::too_large("too many conversations"));
            }
            let malformed = || StoreError::Malformed { what: "channel key" };
            let (bucket, kind, id) = chan_decode(channel_key).ok_or_else(malformed)?;
            let mut recent = None;
            if !is_full {
                (query.floor, query.counted) = (*after_seq, Some(row.read_seq.max(row.deleted_seq)));
                let head = recent_for_channel(db, &query, Some((bucket, channel)), request.limit)?;
                if head.count == 0 {
                    continue;
                }
                message_count += head.count;
                if message_count > rows_max {
                    return Err(Refusal::too_large("too many messages"));
                }
                bytes += head.records.len();
                is_full = bytes > RESPONSE_BYTES_MAX;
                recent = Some(head).filter(|_| !is_full);
            }
            let id = std::str::from_utf8(id).map_err(|_| malformed())?;
            let id = if request.kinds() == Kinds::Commands { base_id(id) } else { id }.to_owned();
            let conversation = Some(row.to_proto(pb::ChannelRef { id, r#type: kind.into() }));
            reply.news.push(pb::News { conversation, recent });
        }
    }
    Ok(reply)
}

/// Conversations that may have changed. Also returns whether the user has more conversations than requested, which only
/// matters if one of them has changed.
fn find_candidates(
    db: &DataDb,
    last_seq_cache: &LastSeqCache,
    request: &pb::NewsRequest,
    rows_max: u32,
) -> Result<(Vec<Candidate>, bool), Refusal> {
    let prefix = keys::conversations_prefix(&request.uid)?;
    let filter = SyncFilter::new(&request.known, request.unread, &request.excluded);
    let conversations_max = rows_max.saturating_mul(CONVERSATIONS_PER_ROW).min(ROWS_MAX);
    let mut candidates = Vec::new();
    let mut row_count = 0;
    let mut matching_count = 0;
    let mut outcome = Ok(());
    let mut consider = |log_id: &str, kind, row, after_seq| {
        let log_id = chan(keys::bucket(log_id), kind, log_id.as_bytes());
        if last_seq_cache.get(db, &log_id).is_none_or(|last| last > after_seq) {
            candidates.push(Candidate { channel_key: log_id, row, after_seq });
        }
    };
    db.scan(Cf::Meta, &prefix, &prefix_end(&prefix), Direction::Forward, |key, value| {
        let decode = || {
            Ok::<_, StoreError>((
                decode_channel(key.get(prefix.len()..).unwrap_or_default())?,
                ConversationRow::decode(value)?,
            ))
        };
        let ((kind, id), row) = match decode() {
            Ok(decode) => decode,
            Err(error) => {
                outcome = Err(error);
                return false;
            }
        };
        row_count += 1;
        let user_facing = user_facing_id(&request.uid, id, ChannelType(kind));
        if request.kinds() == Kinds::Commands {
            if row.has_commands() {
                matching_count += 1;
                consider(&[id, CMD_SUFFIX].concat(), kind, row, row.command_seq);
            }
        } else if row.is_chat() && user_facing != SYSTEM_UID {
            matching_count += 1;
            if let Some(after_seq) = filter.lower_bound(user_facing, ChannelType(kind), row.read_seq) {
                consider(id, kind, row, after_seq.max(row.deleted_seq));
            }
        }
        row_count <= conversations_max
    })?;
    outcome?;
    if row_count > conversations_max || candidates.len() > usize::try_from(rows_max).unwrap_or(usize::MAX) {
        return Err(Refusal::too_large("too many conversations"));
    }
    Ok((candidates, matching_count > request.conversations_max))
}
