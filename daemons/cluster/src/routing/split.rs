//! Splits a read among the nodes that have its shards, and merges their replies. Pure functions.
//!
//! A merged reply has the form of a reply of one node, so a part can be split again when its node fails.

use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::limits::RESPONSE_BYTES_MAX;
use wk_cluster_state::metadata::conversation_sync::{decode_changes, encode_changes};
use wk_cluster_state::metadata::unread_totals;
use wk_cluster_state::query;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_rpc::requests::{Sharding, sorted};

/// Outcome of a read for some shards.
#[derive(Debug)]
pub struct Part {
    /// In ascending order.
    pub shards: Vec<u16>,
    pub outcome: Result<ReplyResult, RequestRefusal>,
}

/// Shard of each item, for a request that has a list of independent items.
fn item_shards(op: &Op, shard_count: u16) -> Option<Vec<u16>> {
    let shards = Sharding::new(shard_count);
    Some(match op {
        Op::Lookup(request) => request.queries.iter().map(|query| shards.of_query(query)).collect(),
        Op::Recent(request) => request.channels.iter().map(|head| shards.of_channel(&head.channel)).collect(),
        Op::Current(request) => request.messages.iter().map(|copy| shards.of_channel(&copy.channel)).collect(),
        Op::Changed(request) => request.keys.iter().map(|key| shards.of_channel_key(key)).collect(),
        _ => return None,
    })
}

/// Shards by which a read is split. `messages`: the shards whose messages it needs.
pub fn shards_to_read(op: &Op, shard_count: u16, messages: Vec<u16>) -> Vec<u16> {
    item_shards(op, shard_count).map_or(messages, sorted)
}

/// The request with only the items of these shards. Lists and searches stay as they are, and get a scope instead.
pub fn restrict(op: &Op, shard_count: u16, shards: &[u16]) -> Op {
    fn select<T: Clone>(items: &[T], is_selected: &[bool]) -> Vec<T> {
        items.iter().zip(is_selected).filter(|(_, is_selected)| **is_selected).map(|(item, _)| item.clone()).collect()
    }
    let item_shards = item_shards(op, shard_count).unwrap_or_default();
    let mask: Vec<bool> = item_shards.iter().map(|shard| shards.binary_search(shard).is_ok()).collect();
    match op {
        Op::Lookup(request) => {
            Op::Lookup(pb::LookupRequest { queries: select(&request.queries, &mask), partial: request.partial })
        }
        Op::Recent(request) => {
            Op::Recent(pb::RecentRequest { channels: select(&request.channels, &mask), limit: request.limit })
        }
        Op::Current(request) => Op::Current(pb::CurrentRequest { messages: select(&request.messages, &mask) }),
        Op::Changed(request) => Op::Changed(pb::ChangedRequest {
            keys: select(&request.keys, &mask),
            after_seqs: select(&request.after_seqs, &mask),
            heads: select(&request.heads, &mask),
            uid: request.uid.clone(),
            ..*request
        }),
        _ => op.clone(),
    }
}

/// Takes the replies of one kind out of the parts, each with its shards. Returns the first refusal.
macro_rules! replies {
    ($parts:expr, $kind:ident) => {
        $parts
            .into_iter()
            .map(|part| match part.outcome? {
                ReplyResult::$kind(reply) => Ok((part.shards, reply)),
                _ => Err(RequestRefusal::mismatched_reply()),
            })
            .collect::<Result<Vec<_>, RequestRefusal>>()?
            .into_iter()
    };
}

/// Combines the outcomes of the parts into the outcome of `op`.
///
/// # Errors
/// The refusal of a part.
pub fn merge(op: &Op, shard_count: u16, parts: Vec<Part>) -> Result<ReplyResult, RequestRefusal> {
    let item_shards = item_shards(op, shard_count).unwrap_or_default();
    Ok(match op {
        Op::Lookup(request) => {
            let parts =
                parts.into_iter().map(|part| if request.partial { answer_refused(part, &item_shards) } else { part });
            let answers = replies!(parts, Lookup).map(|(shards, reply)| (shards, reply.results));
            ReplyResult::Lookup(pb::LookupReply { results: interleave(&item_shards, answers, |_| 0) })
        }
        Op::Recent(_) => {
            let items = replies!(parts, Recent).map(|(shards, reply)| (shards, reply.channels));
            ReplyResult::Recent(pb::RecentReply {
                channels: interleave(&item_shards, items, |item| item.records.len()),
            })
        }
        Op::Current(_) => {
            let items = replies!(parts, Current).map(|(shards, reply)| (shards, reply.messages));
            ReplyResult::Current(pb::CurrentReply {
                messages: interleave(&item_shards, items, |item| item.record.len()),
            })
        }
        Op::Changed(_) => {
            let items = replies!(parts, Changed).map(|(shards, reply)| (shards, decode_changes(reply)));
            ReplyResult::Changed(encode_changes(interleave(&item_shards, items, |_| 0)))
        }
        Op::UnreadTotals(request) => ReplyResult::UnreadTotals(unread_totals::merge(
            request,
            replies!(parts, UnreadTotals).map(|(_, reply)| reply),
        )?),
        Op::LoadCursors(_) => {
            let mut merged = pb::LoadCursorsReply { applied: vec![0; shard_count.into()], ..Default::default() };
            for (_, reply) in replies!(parts, LoadCursors) {
                merged.cursors.extend(reply.cursors);
                merged.applied.iter_mut().zip(reply.applied).for_each(|(index, part)| *index = part.max(*index));
            }
            merged.cursors.sort_by_key(|cursor| cursor.group);
            ReplyResult::LoadCursors(merged)
        }
        Op::Search(request) => ReplyResult::Search(query::merge_search(
            request,
            replies!(parts, Search).map(|(_, reply)| reply).collect(),
        )?),
        Op::TextSearch(request) => ReplyResult::TextSearch(query::merge_text_search(
            request,
            replies!(parts, TextSearch).map(|(_, reply)| reply).collect(),
        )),
        Op::Channels(request) => {
            let pages = replies!(parts, Channels).map(|(_, reply)| reply).collect();
            ReplyResult::Channels(query::merge_channels(request, pages)?)
        }
        Op::Newest(request) => {
            ReplyResult::Newest(query::merge_newest(request, replies!(parts, Newest).map(|(_, reply)| reply).collect()))
        }
        _ => return Err(RequestRefusal::rejected("request cannot be split")),
    })
}

/// Turns the refusal of a part of a lookup into an error for each of its queries.
fn answer_refused(Part { shards, outcome }: Part, query_shards: &[u16]) -> Part {
    let reply = outcome.unwrap_or_else(|refusal| {
        let answer = pb::QueryResult { error: Some(refusal.to_proto()), ..pb::QueryResult::default() };
        let count = query_shards.iter().filter(|shard| shards.contains(shard)).count();
        ReplyResult::Lookup(pb::LookupReply { results: vec![answer; count] })
    });
    Part { shards, outcome: Ok(reply) }
}

/// Puts the items of the parts into the order of the request. The result ends where a part has ended early, or where it
/// gets too large.
fn interleave<T>(
    item_shards: &[u16],
    parts: impl Iterator<Item = (Vec<u16>, Vec<T>)>,
    size_bytes: impl Fn(&T) -> usize,
) -> Vec<T> {
    let mut parts: Vec<_> = parts.map(|(shards, items)| (shards, items.into_iter())).collect();
    let mut merged = Vec::with_capacity(item_shards.len());
    let mut bytes = 0;
    for shard in item_shards {
        let part = parts.iter_mut().find(|(shards, _)| shards.binary_search(shard).is_ok());
        let Some(item) = part.and_then(|(_, items)| items.next()) else { break };
        bytes += size_bytes(&item);
        if bytes > RESPONSE_BYTES_MAX && !merged.is_empty() {
            break;
        }
        merged.push(item);
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_items_end_at_the_first_gap_or_the_size_limit() {
        let parts = || [(vec![0, 2], vec![10, 12]), (vec![1], vec![11, 21])].into_iter();
        assert_eq!(interleave(&[1, 0, 2, 1], parts(), |_| 1), [11, 10, 12, 21]);
        assert_eq!(interleave(&[1, 0, 2, 0, 1], parts(), |_| 1), [11, 10, 12], "the first part has ended early");
        assert_eq!(interleave(&[1, 0, 2, 1], parts(), |_| RESPONSE_BYTES_MAX + 1), [11]);
    }

    #[test]
    fn failed_node_fails_only_its_queries_of_a_partial_lookup() {
        let query =
            |id: &str| pb::Query { kind: Some(pb::query::Kind::LastSeq(pb::ChannelRef { id: id.into(), r#type: 2 })) };
        let queries = vec![query("a"), query("b")];
        let [first, second] = [0, 1].map(|index| Sharding::new(1024).of_query(&queries[index]));
        let found = pb::QueryResult { number: 7, ..pb::QueryResult::default() };
        let merged = |partial| {
            let reply = ReplyResult::Lookup(pb::LookupReply { results: vec![found.clone()] });
            let parts = vec![
                Part { shards: vec![second], outcome: Ok(reply) },
                Part { shards: vec![first], outcome: Err(RequestRefusal::no_leader()) },
            ];
            merge(&Op::Lookup(pb::LookupRequest { queries: queries.clone(), partial }), 1024, parts)
        };
        let refused =
            pb::QueryResult { error: Some(RequestRefusal::no_leader().to_proto()), ..pb::QueryResult::default() };
        assert_eq!(merged(true), Ok(ReplyResult::Lookup(pb::LookupReply { results: vec![refused, found.clone()] })));
        assert_eq!(merged(false), Err(RequestRefusal::no_leader()));
    }
}
