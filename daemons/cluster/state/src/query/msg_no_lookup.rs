//! Finds messages by `client_msg_no`. An index finds a message by its sender and `client_msg_no`. If the sender is
//! unknown, each member of the channel is tried. Messages of other senders are found by reading the log, in one pass
//! for all numbers.
//!
//! Up to 1,000 members are tried, and fewer if the request has many numbers. The pass reads the newest 100,000
//! messages.

use std::collections::{HashMap, HashSet};

use wk_proto::cluster::v1 as pb;
use wk_store::{Direction, StoreError};
use wk_types::channel::{SYSTEM_UID, split_person_id, strip_cmd_suffix};

use super::id_lookup::Lookup;
use crate::error::RequestRefusal;
use crate::limits::LOOKUP_ROWS_MAX;
use crate::messages::message_log::{MessageLog, decode_message};
use crate::messages::rows::len_u32;
use crate::metadata::read::scan_members;

/// Maximum number of members that are tried as senders. It is lower when many numbers are requested.
const TRIED_SENDERS_MAX: usize = 1_000;
/// The search moves backwards through the log in chunks of this many messages. It reads each chunk forwards, which is
/// faster.
const CHUNK_ROWS: u64 = 4_096;

/// Newest messages with these `client_msg_no`s, of any sender. At most `scan_limit` messages are compared, the newest
/// ones first.
pub(super) fn find_by_client_msg_nos<'a>(
    log: &MessageLog<'_>,
    channel: &pb::ChannelRef,
    client_msg_nos: &'a [String],
    scan_limit: usize,
) -> Result<Lookup<&'a str>, RequestRefusal> {
    let mut lookup = Lookup { keys_searched: client_msg_nos.len(), ..Lookup::default() };
    let mut unresolved: HashSet<&str> = client_msg_nos.iter().map(String::as_str).collect();
    let participants = split_person_id(&channel.id);
    let senders = match participants {
        Some((a, b)) => vec![a.to_owned(), b.to_owned()],
        None => list_member_uids(log, channel, LOOKUP_ROWS_MAX / unresolved.len().max(1))?,
    };
    // An index read costs at least as much as a comparison, so it counts against the same limit.
    lookup.is_truncated =
        unresolved.len().saturating_mul(senders.len() + 1) >= scan_limit && scan_limit < LOOKUP_ROWS_MAX;
    if lookup.is_truncated {
        return Ok(lookup);
    }
    for client_msg_no in unresolved.clone() {
        for uid in senders.iter().map(String::as_str).chain([SYSTEM_UID]) {
            if let Some((seq, _)) = log.find_by_client_msg_no(uid, client_msg_no)? {
                lookup.found.entry(client_msg_no).and_modify(|newest| *newest = seq.max(*newest)).or_insert(seq);
            }
        }
    }
    unresolved.retain(|client_msg_no| !lookup.found.contains_key(client_msg_no));
    // In a chat of two users there are no other senders.
    if participants.is_none() {
        lookup.is_truncated = !scan_backwards(log, unresolved, scan_limit, &mut lookup.found)?;
    }
    Ok(lookup)
}

fn list_member_uids(
    log: &MessageLog<'_>,
    channel: &pb::ChannelRef,
    count_max: usize,
) -> Result<Vec<String>, RequestRefusal> {
    let base = pb::ChannelRef { id: strip_cmd_suffix(&channel.id).to_owned(), r#type: channel.r#type };
    let list = Some(pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(base) });
    let limit = len_u32(count_max.clamp(1, TRIED_SENDERS_MAX));
    let members =
        scan_members(log.db, &pb::ScanRequest { list, after: String::new(), limit, changes_after: None })?.members;
    Ok(members.into_iter().map(|member| member.uid).collect())
}

/// Searches the log backwards until every number was found. Returns false if `scan_limit` was reached.
fn scan_backwards<'a>(
    log: &MessageLog<'_>,
    mut unresolved: HashSet<&'a str>,
    scan_limit: usize,
    found: &mut HashMap<&'a str, u64>,
) -> Result<bool, StoreError> {
    let mut end = log.row.last_seq + 1;
    let mut budget = scan_limit as u64;
    while !unresolved.is_empty() && end > log.row.first_seq {
        if budget == 0 {
            return Ok(false);
        }
        // Jumps over skipped sequence numbers.
        let Some((newest, _)) = log.nearest(end - 1, Direction::Backward)? else { break };
        end = newest + 1;
        let chunk_rows = CHUNK_ROWS.min(budget).min(end - log.row.first_seq);
        let from = end - chunk_rows;
        let mut newest = HashMap::new();
        let mut result = Ok(());
        log.scan(from, Direction::Forward, |seq, row| {
            match decode_message(row) {
                Ok(_) if seq >= end => return false,
                Ok((_, message)) => {
                    newest.extend(unresolved.get(message.client_msg_no).map(|client_msg_no| (*client_msg_no, seq)))
                }
                Err(error) => result = Err(error),
            }
            result.is_ok()
        })?;
        result?;
        unresolved.retain(|client_msg_no| !newest.contains_key(client_msg_no));
        found.extend(newest);
        (end, budget) = (from, budget - chunk_rows);
    }
    Ok(true)
}
