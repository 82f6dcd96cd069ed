//! Finds the conversations of a user that have *news*: new messages or commands (`docs/protocol/semantics.md` §7.2). The conversations are compared
//! with their channels in this daemon, so if there is no news, the answer is only a few bytes.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Kinds;
use wk_store::keys::{chan, chan_decode, prefix_end};
use wk_store::{Cf, DataDb, Direction, StoreError};
use wk_types::channel::{CMD_SUFFIX, base_id};
use wk_types::wanted::{Wanted, outward};
use wk_types::{ChannelType, SYSTEM_UID};

use super::conversation::ConversationRow;
use super::keys;
use super::read::{channel_of, row};
use crate::channel::heads::{TOGETHER, one};
use crate::channel::lasts::Lasts;
use crate::channel::rows::{ChanRow, seq_u32};
use crate::error::Refusal;
use crate::limits::{ANSWER_BYTES_MAX, ROWS_MAX};

/// Conversation that may have news.
struct Candidate {
    /// Key of the row of the channel, or of its command log.
    log: Vec<u8>,
    row: ConversationRow,
    /// Messages after this sequence number are news.
    bound: u32,
}

/// Reading this many conversations costs as much as reading the row of one channel.
const CONVERSATIONS_PER_ROW: u32 = 4;

/// Conversations with news, in key order. `rows_max`: maximum number of channels, and of messages, that are read.
///
/// # Errors
/// [`Refusal`]: the user has too many conversations or messages, the row in `unless` exists, or a read has failed.
pub fn news(db: &DataDb, lasts: &Lasts, request: &pb::NewsRequest, rows_max: u32) -> Result<pb::NewsReply, Refusal> {
    if request.conversations_max > ROWS_MAX || request.limit > ROWS_MAX {
        return Err(Refusal::rejected("number of conversations or messages is out of range"));
    }
    if request.limit > rows_max {
        return Err(Refusal::too_large("too many messages"));
    }
    let (candidates, has_too_many) = candidates(db, lasts, request, rows_max)?;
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
    let mut messages = 0;
    for part in candidates.chunks(TOGETHER) {
        let keys: Vec<&[u8]> = part.iter().map(|candidate| &candidate.log[..]).collect();
        let versions: Vec<u32> = keys.iter().map(|key| db.version(key)).collect();
        for ((Candidate { log, row, bound }, version), value) in part.iter().zip(versions).zip(db.multi_get(Cf::Chan, &keys)?) {
            let channel = value.map(|value| ChanRow::decode(&value)).transpose()?.unwrap_or_default();
            lasts.put(log, version, seq_u32(channel.last_seq));
            if channel.last_seq <= u64::from(*bound) {
                continue;
            }
            if has_too_many {
                return Err(Refusal::too_large("too many conversations"));
            }
            let shape = || StoreError::Shape { what: "channel key" };
            let (bucket, kind, id) = chan_decode(log).ok_or_else(shape)?;
            let mut recent = None;
            if !is_full {
                (query.floor, query.counted) = (*bound, Some(row.read.max(row.deleted)));
                let found = one(db, &query, Some((bucket, channel)), request.limit)?;
                if found.count == 0 {
                    continue;
                }
                messages += found.count;
                if messages > rows_max {
                    return Err(Refusal::too_large("too many messages"));
                }
                bytes += found.records.len();
                is_full = bytes > ANSWER_BYTES_MAX;
                recent = Some(found).filter(|_| !is_full);
            }
            let id = std::str::from_utf8(id).map_err(|_| shape())?;
            let id = if request.kinds() == Kinds::Commands { base_id(id) } else { id }.to_owned();
            let conversation = Some(row.to_proto(pb::ChannelRef { id, r#type: kind.into() }));
            reply.news.push(pb::News { conversation, recent });
        }
    }
    Ok(reply)
}

/// Conversations that may have news. Also returns whether the user has more conversations than requested, which only matters if one of them has news.
fn candidates(db: &DataDb, lasts: &Lasts, request: &pb::NewsRequest, rows_max: u32) -> Result<(Vec<Candidate>, bool), Refusal> {
    let prefix = keys::conversations(&request.uid)?;
    let wanted = Wanted::new(&request.known, request.unread, &request.excluded);
    let conversations_max = rows_max.saturating_mul(CONVERSATIONS_PER_ROW).min(ROWS_MAX);
    let mut candidates = Vec::new();
    let mut rows = 0;
    let mut found = 0;
    let mut fault = Ok(());
    let mut consider = |log: &str, kind, row, bound| {
        let log = chan(keys::bucket(log), kind, log.as_bytes());
        if lasts.get(db, &log).is_none_or(|last| last > bound) {
            candidates.push(Candidate { log, row, bound });
        }
    };
    db.visit(Cf::Meta, &prefix, &prefix_end(&prefix), Direction::Forward, |key, value| {
        let read = || Ok::<_, StoreError>((channel_of(key.get(prefix.len()..).unwrap_or_default())?, ConversationRow::decode(value)?));
        let ((kind, id), row) = match read() {
            Ok(read) => read,
            Err(error) => {
                fault = Err(error);
                return false;
            }
        };
        rows += 1;
        let named = outward(&request.uid, id, ChannelType(kind));
        if request.kinds() == Kinds::Commands {
            if row.has_commands() {
                found += 1;
                consider(&[id, CMD_SUFFIX].concat(), kind, row, row.commands);
            }
        } else if row.is_chat() && named != SYSTEM_UID {
            found += 1;
            if let Some(bound) = wanted.bound(named, ChannelType(kind), row.read) {
                consider(id, kind, row, bound.max(row.deleted));
            }
        }
        rows <= conversations_max
    })?;
    fault?;
    if rows > conversations_max || candidates.len() > usize::try_from(rows_max).unwrap_or(usize::MAX) {
        return Err(Refusal::too_large("too many conversations"));
    }
    Ok((candidates, found > request.conversations_max))
}
