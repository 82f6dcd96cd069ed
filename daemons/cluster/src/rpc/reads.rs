//! Requests that only read: lookups, which combine many point reads, and reads through many channels.

use std::time::Instant;

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_store::DataDb;

use crate::browse::{self, Ages};
use crate::channel::{heads, read as messages};
use crate::error::Refusal;
use crate::limits::{QUERIES_MAX, SEARCH_WAIT};
use crate::shard::{dead, read as metadata, spool};

/// Answers all queries. A failed one does not affect the others.
///
/// # Errors
/// There are too many queries.
pub(super) fn lookup(db: &DataDb, request: &pb::LookupRequest) -> Result<pb::LookupReply, Refusal> {
    if request.queries.len() > QUERIES_MAX {
        return Err(Refusal::too_large("too many queries"));
    }
    let answer = |query| one(db, query).unwrap_or_else(|refusal| pb::Answer { error: Some(refusal.to_proto()), ..pb::Answer::default() });
    Ok(pb::LookupReply { answers: request.queries.iter().map(answer).collect() })
}

/// Whether a lookup reads the state of channel logs. This takes long for a user with many conversations, and must not delay the lookups that message
/// delivery needs.
pub(super) fn asks_heads(request: &pb::LookupRequest) -> bool {
    request.queries.iter().any(|query| matches!(query.of, Some(pb::query::Of::Head(_))))
}

/// Answers a request that reads many rows. Messages never wait for it.
pub(super) fn slow(db: &DataDb, op: Op) -> Result<ReplyResult, Refusal> {
    match op {
        Op::Conversations(request) => metadata::conversations(db, &request).map(ReplyResult::Conversations),
        Op::Owed(request) => metadata::owed(db, &request).map(ReplyResult::Owed),
        Op::Recent(request) => heads::recent(db, &request).map(ReplyResult::Recent),
        Op::Channels(request) => browse::channels(db, &request).map(ReplyResult::Channels),
        Op::Rows(request) => browse::rows(db, &request).map(ReplyResult::Rows),
        Op::Current(request) => browse::current(db, &request).map(ReplyResult::Current),
        Op::Dead(request) => dead::read(db, &request).map(ReplyResult::Dead),
        _ => Err(Refusal::rejected("request is not a read")),
    }
}

/// Returns the read of a spool. `clocks_differ` is passed on to the caller, which decides about the expiry of rows.
pub(super) fn spool(request: pb::SpoolRequest, clocks_differ: bool) -> impl FnOnce(&DataDb) -> Result<ReplyResult, Refusal> {
    move |db| spool::oldest(db, &request).map(|reply| ReplyResult::Spool(pb::SpoolReply { clocks_differ, ..reply }))
}

/// Runs a search, or lists the newest entries, unless the request has waited for too long. `asked`: time of the request.
pub(super) fn search(db: &DataDb, ages: &Ages, op: &Op, asked: Instant) -> Result<ReplyResult, Refusal> {
    if asked.elapsed() > SEARCH_WAIT {
        return Err(Refusal::overloaded("too many searches wait"));
    }
    match op {
        Op::Search(request) => browse::search(db, request).map(ReplyResult::Search),
        Op::Find(request) => browse::find(db, request).map(ReplyResult::Find),
        Op::Channels(request) => browse::latest(db, ages, request).map(ReplyResult::Channels),
        Op::Newest(request) => ages.newest(db, request).map(ReplyResult::Newest),
        _ => Err(Refusal::rejected("request is not a search")),
    }
}

fn one(db: &DataDb, query: &pb::Query) -> Result<pb::Answer, Refusal> {
    use pb::query::Of;
    let number = |number| pb::Answer { number, ..pb::Answer::default() };
    match query.of.as_ref().ok_or_else(|| Refusal::rejected("query is empty"))? {
        Of::Row(key) => Ok(pb::Answer { value: metadata::row(db, key)?.map(Into::into), ..pb::Answer::default() }),
        Of::Contains(key) => Ok(number(u64::from(metadata::contains(db, key)?))),
        Of::Count(list) => Ok(number(metadata::count(db, list)?)),
        Of::LastSeq(channel) => {
            let row = messages::channel(db, channel)?.1.unwrap_or_default();
            Ok(pb::Answer { message_id: row.last_message_id, claimed: row.claimed, ..number(row.last_seq) })
        }
        Of::Head(head) => Ok(pb::Answer { head: Some(heads::head(db, head)?), ..pb::Answer::default() }),
        Of::Conversation(key) => Ok(pb::Answer { conversation: metadata::conversation(db, key)?, ..pb::Answer::default() }),
        Of::Stored(key) => {
            let (message_id, seq) = messages::stored(db, key)?;
            Ok(pb::Answer { number: seq, message_id, ..pb::Answer::default() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_that_waited_for_too_long_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let db = DataDb::open(folder.path(), &wk_store::Options::default()).unwrap();
        let (request, now) = (Op::Search(pb::SearchRequest { limit: 1, ..Default::default() }), Instant::now());
        let ages = Ages::default();
        assert!(search(&db, &ages, &request, now).is_ok());
        let late = search(&db, &ages, &request, now.checked_sub(SEARCH_WAIT * 2).unwrap());
        assert_eq!(late.unwrap_err().code, pb::Code::Overloaded);
    }
}
