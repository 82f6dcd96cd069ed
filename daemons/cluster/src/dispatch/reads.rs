//! Requests that only read: lookups, which combine many point reads, and reads through many channels.

use std::time::Instant;

use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::limits::QUERIES_PER_LOOKUP_MAX;
use wk_cluster_state::messages::stored_query::query_stored;
use wk_cluster_state::messages::{channel_heads, read as channel_read};
use wk_cluster_state::metadata::{read as shard_read, spool};
use wk_cluster_state::query::{self, AgeCache};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_rpc::requests::{self, Class, Policy};
use wk_store::DataDb;

use crate::limits::SEARCH_QUEUE_TIMEOUT;

/// Answers all queries. A failed one does not affect the others.
///
/// # Errors
/// There are too many queries.
pub(super) fn lookup(db: &DataDb, request: &pb::LookupRequest) -> Result<pb::LookupReply, RequestRefusal> {
    if request.queries.len() > QUERIES_PER_LOOKUP_MAX {
        return Err(RequestRefusal::too_large("too many queries"));
    }
    let mut results = Vec::with_capacity(request.queries.len());
    for query in &request.queries {
        results.push(match run_query(db, query) {
            Ok(result) => result,
            Err(refusal) => pb::QueryResult { error: Some(refusal.to_proto()), ..pb::QueryResult::default() },
        });
    }
    Ok(pb::LookupReply { results })
}

/// Whether a lookup reads the state of channel logs. This takes long for a user with many conversations, and must not
/// delay the lookups that message delivery needs.
pub(super) fn has_channel_head_query(request: &pb::LookupRequest) -> bool {
    request.queries.iter().any(|query| matches!(query.kind, Some(pb::query::Kind::Head(_))))
}

/// Whether a read goes through all shards. If nodes divide such a read, each must limit it to its own part.
pub(super) fn is_list(op: &Op) -> bool {
    Policy::of(op).class == Class::List
}

/// Answers a request that reads many rows. Messages never wait for it.
pub(super) fn slow_read(db: &DataDb, op: &Op) -> Result<ReplyResult, RequestRefusal> {
    requests::run_query(db, op).unwrap_or_else(|| Err(RequestRefusal::rejected("request is not a read")))
}

/// Returns the read of a spool. `clocks_differ` is passed on to the caller, which decides about the expiry of rows.
pub(super) fn spool(
    db: &DataDb,
    request: &pb::SpoolRequest,
    clocks_differ: bool,
) -> Result<ReplyResult, RequestRefusal> {
    spool::read_oldest(db, request).map(|reply| ReplyResult::Spool(pb::SpoolReply { clocks_differ, ..reply }))
}

/// Runs a search, or lists the newest entries, unless the request has waited for too long. `received_at`: time of the
/// request.
pub(super) fn search(
    db: &DataDb,
    age_cache: &AgeCache,
    op: &Op,
    received_at: Instant,
) -> Result<ReplyResult, RequestRefusal> {
    if received_at.elapsed() > SEARCH_QUEUE_TIMEOUT {
        return Err(RequestRefusal::overloaded("too many searches wait"));
    }
    match op {
        Op::Search(request) => query::search_messages(db, request).map(ReplyResult::Search),
        Op::Find(request) => query::find_messages(db, request).map(ReplyResult::Find),
        Op::Channels(request) => query::list_by_activity(db, age_cache, request).map(ReplyResult::Channels),
        Op::Newest(request) => age_cache.list_newest(db, request).map(ReplyResult::Newest),
        _ => Err(RequestRefusal::rejected("request is not a search")),
    }
}

fn run_query(db: &DataDb, query: &pb::Query) -> Result<pb::QueryResult, RequestRefusal> {
    use pb::query::Kind;
    match query.kind.as_ref().ok_or_else(|| RequestRefusal::rejected("query is empty"))? {
        Kind::Row(key) => {
            Ok(pb::QueryResult { value: shard_read::row(db, key)?.map(Into::into), ..pb::QueryResult::default() })
        }
        Kind::Contains(key) => Ok(number_reply(u64::from(shard_read::is_member(db, key)?))),
        Kind::Count(list) => Ok(number_reply(shard_read::member_count(db, list)?)),
        Kind::LastSeq(channel) => {
            let row = channel_read::read_channel(db, channel)?.1.unwrap_or_default();
            Ok(pb::QueryResult {
                message_id: row.last_message_id,
                claimed: row.claimed_by_import,
                ..number_reply(row.last_seq)
            })
        }
        Kind::Head(head) => {
            Ok(pb::QueryResult { head: Some(channel_heads::read_head(db, head)?), ..pb::QueryResult::default() })
        }
        Kind::Conversation(key) => {
            Ok(pb::QueryResult { conversation: shard_read::conversation(db, key)?, ..pb::QueryResult::default() })
        }
        Kind::Stored(key) => query_stored(db, key),
    }
}

fn number_reply(number: u64) -> pb::QueryResult {
    pb::QueryResult { number, ..pb::QueryResult::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_is_refused_after_queue_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &wk_store::Options::default()).unwrap();
        let request = Op::Search(pb::SearchRequest { limit: 1, ..Default::default() });
        let now = Instant::now();
        let age_cache = AgeCache::default();
        assert!(search(&db, &age_cache, &request, now).is_ok());
        let late = search(&db, &age_cache, &request, now.checked_sub(SEARCH_QUEUE_TIMEOUT * 2).unwrap());
        assert_eq!(late.unwrap_err().code, pb::Code::Overloaded);
    }
}
