//! Finds the expired messages of a bucket. Blocking reads, no changes.

use std::collections::BTreeMap;
use std::time::Duration;

use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::messages::expiry_index::{self, ExpiryEntry};
use wk_cluster_state::messages::message_log::{MessageLog, decode_message};
use wk_cluster_state::messages::read::read_channel;
use wk_proto::cluster::v1 as pb;
use wk_store::{DataDb, GroupId};
use wk_types::Bucket;

use super::clock::ExpiryClock;
use crate::limits::{EXPIRY_BATCH_ROWS, EXPIRY_RETRY_DELAY};
use crate::retention::removal::STREAM_FLAG;

/// A part of the index whose deadlines have passed on the system clock.
#[derive(Debug, Default)]
pub(super) struct DuePage {
    pub(super) channels: Vec<DueMessages>,
    /// Remaining time of each message or channel that must not be deleted yet.
    pub(super) postponed: Vec<Duration>,
    /// First entry after the page.
    pub(super) next: Option<ExpiryEntry>,
}

/// Expired messages of one channel.
#[derive(Debug)]
pub(super) struct DueMessages {
    /// Names those that still exist.
    pub(super) request: pb::FindRequest,
    pub(super) has_stream: bool,
    pub(super) entries: Vec<ExpiryEntry>,
}

/// Reads one page of the index, from the key `from` on.
pub(super) fn find_due(
    db: &DataDb,
    group: GroupId,
    bucket: Bucket,
    from: &[u8],
    clock: &ExpiryClock,
) -> Result<DuePage, RequestRefusal> {
    let mut page = DuePage::default();
    // COMPAT: a new node only assumes that its cluster has enforced `expire`.
    if !expiry_index::is_converted(db, group)? && !expiry_index::was_enforced(db, bucket)? {
        return Ok(page);
    }
    let mut by_channel: BTreeMap<u64, Vec<ExpiryEntry>> = BTreeMap::new();
    let mut row_count = 0;
    expiry_index::scan(db, bucket, from, |entry| {
        if entry.deadline_ms > clock.now_ms() || row_count == EXPIRY_BATCH_ROWS {
            page.next = Some(entry);
            return false;
        }
        row_count += 1;
        match u64::try_from(entry.deadline_ms - entry.stored_ms() - clock.age_ms(entry.stored_ms())) {
            Ok(remaining_ms @ 1..) => page.postponed.push(Duration::from_millis(remaining_ms)),
            _ => by_channel.entry(entry.channel_number).or_default().push(entry),
        }
        true
    })?;
    for (channel_number, entries) in by_channel {
        let Some(first) = entries.first() else { continue };
        let channel = pb::ChannelRef { id: first.row.channel_id.to_string(), r#type: first.row.channel_type.into() };
        // The channel may have been removed, and created again.
        let row = read_channel(db, &channel)?.1.filter(|row| row.channel_number == channel_number).unwrap_or_default();
        if row.claimed_by_import {
            page.postponed.push(EXPIRY_RETRY_DELAY);
            continue;
        }
        let log = MessageLog { db, bucket, row };
        let mut request = pb::FindRequest { channel: Some(channel), ..pb::FindRequest::default() };
        let mut has_stream = false;
        for entry in &entries {
            if let Some((seq, value)) = log.get(entry.seq)? {
                request.seqs.extend(u32::try_from(seq));
                has_stream |= decode_message(&value)?.1.setting & STREAM_FLAG != 0;
            }
        }
        page.channels.push(DueMessages { request, has_stream, entries });
    }
    Ok(page)
}
