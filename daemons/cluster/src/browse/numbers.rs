//! Finds messages by client number. An index finds a message by its sender and client number. If the sender is unknown, each member of the channel is
//! tried. Messages of other senders are found by reading the log, in one pass for all numbers.

use std::collections::{HashMap, HashSet};

use wk_proto::cluster::v1 as pb;
use wk_store::{Direction, StoreError};
use wk_types::channel::{SYSTEM_UID, base_id, person_parts};

use super::ids::Looked;
use super::log::{Log, decode};
use crate::channel::rows::len_u32;
use crate::error::Refusal;
use crate::limits::COMPARED_MAX;
use crate::shard::read::scan;

/// Maximum number of members that are tried as senders. It is lower when many numbers are requested.
const MEMBERS_MAX: usize = 1_000;
/// The search moves backwards through the log in chunks of this many messages. It reads each chunk forwards, which is faster.
const PART: u64 = 4_096;

/// Newest messages with these client numbers, of any sender. At most `rows` messages are compared, the newest ones first.
pub(super) fn by_numbers<'a>(
    log: &Log<'_>,
    channel: &pb::ChannelRef,
    numbers: &'a [String],
    rows: usize,
) -> Result<Looked<&'a str>, Refusal> {
    let mut looked = Looked { names: numbers.len(), ..Looked::default() };
    let mut rest: HashSet<&str> = numbers.iter().map(String::as_str).collect();
    let pair = person_parts(&channel.id);
    let senders = match pair {
        Some((a, b)) => vec![a.to_owned(), b.to_owned()],
        None => members(log, channel, COMPARED_MAX / rest.len().max(1))?,
    };
    // An index read costs at least as much as a comparison, so it counts against the same limit.
    looked.is_cut = rest.len().saturating_mul(senders.len() + 1) >= rows && rows < COMPARED_MAX;
    if looked.is_cut {
        return Ok(looked);
    }
    for number in rest.clone() {
        for uid in senders.iter().map(String::as_str).chain([SYSTEM_UID]) {
            if let Some((seq, _)) = log.by_number(uid, number)? {
                looked.found.entry(number).and_modify(|newest| *newest = seq.max(*newest)).or_insert(seq);
            }
        }
    }
    rest.retain(|number| !looked.found.contains_key(number));
    // In a chat of two people there are no other senders.
    if pair.is_none() {
        looked.is_cut = !compare(log, rest, rows, &mut looked.found)?;
    }
    Ok(looked)
}

fn members(log: &Log<'_>, channel: &pb::ChannelRef, most: usize) -> Result<Vec<String>, Refusal> {
    let base = pb::ChannelRef { id: base_id(&channel.id).to_owned(), r#type: channel.r#type };
    let list = Some(pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(base) });
    let limit = len_u32(most.clamp(1, MEMBERS_MAX));
    let members = scan(log.db, &pb::ScanRequest { list, after: String::new(), limit })?.members;
    Ok(members.into_iter().map(|member| member.uid).collect())
}

/// Searches the log backwards until every number was found. Returns false if the limit of `rows` was reached.
fn compare<'a>(log: &Log<'_>, mut rest: HashSet<&'a str>, rows: usize, found: &mut HashMap<&'a str, u64>) -> Result<bool, StoreError> {
    let (mut end, mut left) = (log.row.last_seq + 1, rows as u64);
    while !rest.is_empty() && end > log.row.first_seq {
        if left == 0 {
            return Ok(false);
        }
        // Jumps over skipped sequence numbers.
        let Some((newest, _)) = log.nearest(end - 1, Direction::Backward)? else { break };
        end = newest + 1;
        let part = PART.min(left).min(end - log.row.first_seq);
        let from = end - part;
        let mut newest = HashMap::new();
        let mut fault = Ok(());
        log.visit(from, Direction::Forward, |seq, row| {
            match decode(row) {
                Ok(_) if seq >= end => return false,
                Ok((_, message)) => newest.extend(rest.get(message.client_msg_no).map(|number| (*number, seq))),
                Err(error) => fault = Err(error),
            }
            fault.is_ok()
        })?;
        fault?;
        rest.retain(|number| !newest.contains_key(number));
        found.extend(newest);
        (end, left) = (from, left - part);
    }
    Ok(true)
}
