//! Finds positions in the journal by time, and counts the messages between them. Entries are read without their
//! messages.

use tokio::time::Instant;
use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;

use crate::consumer::Consumer;
use crate::journal::Journal;
use crate::limits::METADATA_ENTRIES_MAX;

/// Number of entries in the first read, when looking for an entry whose messages still exist. If all have been deleted,
/// the next read is larger.
const FIRST_READ_ENTRIES: u32 = 4;

/// Creates a request for entries without their messages.
pub(crate) fn metadata_request(group: u32, after: u64, limit: u32) -> pb::JournalRequest {
    pb::JournalRequest { group, after, limit, without_messages: true, changes: true, ..pb::JournalRequest::default() }
}

/// Returns the newest index between `after` and `upto` whose messages are older than `time_ms`, or `after` when there
/// is none. Uses binary search.
///
/// # Errors
/// [`CallError`].
pub(crate) async fn last_older_than(
    journal: &dyn Journal,
    group: u32,
    after: u64,
    upto: u64,
    time_ms: i64,
) -> Result<u64, CallError> {
    let mut low = after;
    let mut high = upto;
    while low < high {
        let middle = low + (high - low) / 2;
        match first_stored(journal, group, middle, high).await? {
            Some((index, timestamp)) if timestamp.saturating_mul(1_000) < time_ms => low = index,
            _ => high = middle,
        }
    }
    Ok(low)
}

/// Returns index and time of the first entry in `(after, upto]` whose messages still exist.
/// A cluster daemon of an earlier release sends no times; then the result is `None`, and nothing counts as old.
async fn first_stored(
    journal: &dyn Journal,
    group: u32,
    mut after: u64,
    upto: u64,
) -> Result<Option<(u64, i64)>, CallError> {
    let mut limit = FIRST_READ_ENTRIES;
    while after < upto {
        let reply = journal.read(metadata_request(group, after, limit)).await?;
        let found = reply.entries.iter().find(|entry| entry.timestamp > 0 || !entry.records.is_empty());
        if let Some(entry) = found {
            return Ok(
                Some((entry.index, entry.timestamp)).filter(|(index, timestamp)| *index <= upto && *timestamp > 0)
            );
        }
        if reply.upto <= after {
            return Ok(None);
        }
        after = reply.upto;
        limit = (limit * 4).min(METADATA_ENTRIES_MAX);
    }
    Ok(None)
}

/// Summary of the messages between two positions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RangeSummary {
    pub(crate) messages: u64,
    /// Time of the first and of the last message; 0: there is none. Unit: s since 1970.
    pub(crate) first_timestamp_s: i64,
    pub(crate) last_timestamp_s: i64,
}

/// Counts the messages that `consumer` wants after `after`, up to `upto`. Stops at the time `deadline`, and returns the
/// count so far.
///
/// # Errors
/// [`CallError`].
pub(crate) async fn count_messages(
    journal: &dyn Journal,
    consumer: &dyn Consumer,
    group: u32,
    mut after: u64,
    upto: u64,
    deadline: Instant,
) -> Result<RangeSummary, CallError> {
    let mut summary = RangeSummary::default();
    while after < upto && Instant::now() < deadline {
        let reply = journal.read(metadata_request(group, after, METADATA_ENTRIES_MAX)).await?;
        for entry in &reply.entries {
            if entry.index > upto || entry.channel.is_none() || !consumer.wants(entry) {
                continue;
            }
            summary.messages += u64::from(entry.count);
            summary.last_timestamp_s = entry.timestamp;
            summary.first_timestamp_s =
                if summary.first_timestamp_s == 0 { entry.timestamp } else { summary.first_timestamp_s };
        }
        if reply.upto <= after {
            break;
        }
        after = reply.upto;
    }
    Ok(summary)
}
