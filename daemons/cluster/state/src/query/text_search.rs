//! Searches the texts of messages by reading the logs backwards. There is no index (`docs/internals/decisions.md`).
//!
//! The log with the newest unread message is read next, in batches of growing size, and only hits are kept. A hit is
//! returned when no unread message can come before it. The order is that of [`SortKey`], except that a message never
//! counts as newer than its successor in the log: timestamps may decrease after an import.
//!
//! A search advances in short steps and has no clock. Its caller decides when it pauses or ends.

use std::collections::BTreeMap;

use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, Direction, StoreError};
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::Bucket;

use super::message_filter::{SortKey, decode_channel, first_key_after, to_search_hit};
use super::text_filter::TextFilter;
use crate::error::RequestRefusal;
use crate::limits::{SEARCH_LIMIT_MAX, SEARCH_ROWS_MAX, TEXT_SEARCH_REPLY_BYTES_MAX};
use crate::messages::message_log::{MessageLog, TIME_REGRESSION_MAX_S, decode_message};
use crate::messages::read::{read_channel, row_key};
use crate::messages::rows::ChannelRow;

/// Initial and maximum number of messages in one read from a log.
const BATCH_ROWS: (usize, usize) = (8, 256);
/// Size at which a read ends early, so that large messages do not overrun a time slice. Unit: bytes.
const BATCH_BYTES_MAX: usize = 128 << 10;
/// Number of channels that one step opens.
const OPEN_BATCH_CHANNELS: usize = 64;

/// Log with unread messages.
#[derive(Debug)]
struct Source {
    bucket: Bucket,
    row: ChannelRow,
    channel: pb::ChannelRef,
    batch_rows: usize,
}

/// A running search.
#[derive(Debug)]
pub struct TextSearch {
    db: DataDb,
    /// Its `channels` are removed when they are opened.
    request: pb::TextSearchRequest,
    /// Key of the next channel to open in a search of all channels. `None`: there is none.
    next_channel_key: Option<Vec<u8>>,
    filter: TextFilter,
    /// Logs by the position of their newest unread message.
    sources: BTreeMap<SortKey, Source>,
    /// The newest hits so far: no more than fit into the reply.
    hits: BTreeMap<SortKey, pb::FoundMessage>,
    hit_bytes: usize,
    /// Newest position of a hit or log that was dropped because of a limit. The page ends before it.
    dropped: Option<SortKey>,
    /// Number of messages that were compared with the filter.
    pub messages_read: u64,
}

impl TextSearch {
    /// # Errors
    /// The request is past a limit.
    pub fn new(db: DataDb, mut request: pb::TextSearchRequest) -> Result<Self, RequestRefusal> {
        if !(1..=SEARCH_LIMIT_MAX).contains(&request.limit) {
            return Err(RequestRefusal::rejected("limit is out of range"));
        }
        let filter = request.filter.take().and_then(|filter| TextFilter::new(filter).ok());
        let filter = filter.ok_or_else(|| RequestRefusal::rejected("filter is missing or too long"))?;
        let sources = BTreeMap::new();
        let hits = BTreeMap::new();
        let next_channel_key = request.all_channels.then(Vec::new);
        Ok(Self { db, request, next_channel_key, filter, sources, hits, hit_bytes: 0, dropped: None, messages_read: 0 })
    }

    /// Whether channels remain to be opened. Until then no message is read, because any of them may have the newest.
    pub fn is_opening(&self) -> bool {
        self.next_channel_key.is_some() || !self.request.channels.is_empty()
    }

    /// Opens a batch of channels, or reads a batch of messages. Returns false if the page is complete.
    ///
    /// # Errors
    /// [`RequestRefusal`].
    pub fn step(&mut self) -> Result<bool, RequestRefusal> {
        let db = self.db.clone();
        let cutoff = self.cutoff();
        if let Some(key) = self.next_channel_key.take() {
            self.open_stored_channels(&db, &key)?;
        } else if self.is_opening() {
            self.open_named_channels(&db)?;
        } else if let Some(newest) = self.sources.last_entry().filter(|newest| Some(*newest.key()) > cutoff) {
            let (position, source) = newest.remove_entry();
            self.read_batch(&db, position, source)?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Ends the search with the hits so far. All channels must be open.
    pub fn take_page(&mut self) -> pb::TextSearchReply {
        debug_assert!(!self.is_opening());
        let unread = self.sources.last_key_value().map(|(position, _)| *position).max(self.dropped);
        let next = unread.map(|unread| SortKey { seq: unread.seq + 1, ..unread });
        let page = to_page(std::mem::take(&mut self.hits), next, self.request.limit);
        pb::TextSearchReply { skipped_large: self.filter.skipped_large, ..page }
    }

    fn open_stored_channels(&mut self, db: &DataDb, first_key: &[u8]) -> Result<(), StoreError> {
        let mut channels = Vec::with_capacity(OPEN_BATCH_CHANNELS);
        db.scan(Cf::Chan, first_key, &[u8::MAX; 3], Direction::Forward, |key, value| {
            if channels.len() == OPEN_BATCH_CHANNELS {
                self.next_channel_key = Some(key.to_vec());
                return false;
            }
            channels.push(decode_channel(key, value));
            true
        })?;
        for decoded in channels {
            let (bucket, row, channel) = decoded?;
            self.open_source(MessageLog { db, bucket, row }, channel)?;
        }
        Ok(())
    }

    fn open_named_channels(&mut self, db: &DataDb) -> Result<(), RequestRefusal> {
        let remaining = self.request.channels.len().saturating_sub(OPEN_BATCH_CHANNELS);
        for searched in self.request.channels.split_off(remaining) {
            // A channel with an invalid id has no messages.
            let Some(channel) = searched.channel.filter(|channel| row_key(channel).is_ok()) else { continue };
            if let (bucket, Some(mut row)) = read_channel(db, &channel)? {
                row.first_seq = row.first_seq.max(u64::from(searched.hidden_seq) + 1);
                self.open_source(MessageLog { db, bucket, row }, channel)?;
            }
        }
        Ok(())
    }

    /// Finds the first message of a log after the cursor, and adds the log to the sources.
    fn open_source(&mut self, log: MessageLog<'_>, channel: pb::ChannelRef) -> Result<(), StoreError> {
        if !log.db.covers(log.bucket) || !self.filter.covers(&channel) {
            return Ok(());
        }
        let end = SortKey { time_s: *self.filter.time_range_s().end(), channel: (u16::MAX, 0), seq: 0 };
        let mut cursor = self.request.cursor.map_or(end, |cursor| end.min(cursor.into()));
        // A restore may have shortened the log since the cursor was made.
        cursor.seq = cursor.seq.min(log.row.last_seq + 1);
        if let Some(first) = first_key_after(&log, Some(cursor), false)?.filter(|first| !self.is_too_old(first.time_s))
        {
            let position = SortKey { time_s: first.time_s.min(cursor.time_s), ..first };
            self.sources
                .insert(position, Source { bucket: log.bucket, row: log.row, channel, batch_rows: BATCH_ROWS.0 });
        }
        if self.sources.len() > SEARCH_ROWS_MAX {
            self.dropped = self.dropped.max(self.sources.pop_first().map(|(position, _)| position));
        }
        Ok(())
    }

    /// Reads a batch of messages from `position` on. Puts the log back if it has more.
    fn read_batch(&mut self, db: &DataDb, mut position: SortKey, source: Source) -> Result<(), StoreError> {
        let mut rows = 0;
        let mut bytes = 0;
        let mut has_more = false;
        let mut cutoff = self.cutoff();
        let log = MessageLog { db, bucket: source.bucket, row: source.row };
        log.scan(position.seq, Direction::Backward, |seq, row| {
            let Some((time_s, message)) = decode_message(row).ok_or_report(Damaged::Row, "message row") else {
                return true;
            };
            if self.is_too_old(time_s) {
                return false;
            }
            position = SortKey { time_s: position.time_s.min(time_s), seq, ..position };
            has_more = rows == source.batch_rows || bytes > BATCH_BYTES_MAX || Some(position) < cutoff;
            if has_more {
                return false;
            }
            (rows, bytes) = (rows + 1, bytes + row.len());
            if self.filter.matches(time_s, &message) {
                self.add_hit(position, to_search_hit(source.channel.clone(), seq, row));
                cutoff = self.cutoff();
            }
            true
        })?;
        self.messages_read += rows as u64;
        if has_more {
            self.sources.insert(position, Source { batch_rows: (source.batch_rows * 2).min(BATCH_ROWS.1), ..source });
        }
        Ok(())
    }

    fn add_hit(&mut self, position: SortKey, hit: pb::FoundMessage) {
        self.hit_bytes += hit.record.len();
        self.hits.insert(position, hit);
        while (self.hits.len() > self.request.limit as usize || self.hit_bytes > TEXT_SEARCH_REPLY_BYTES_MAX)
            && let Some((position, oldest)) = self.hits.pop_first()
        {
            self.hit_bytes -= oldest.record.len();
            self.dropped = self.dropped.max(Some(position));
        }
    }

    /// Position below which no message can be on this page.
    fn cutoff(&self) -> Option<SortKey> {
        if self.hits.len() != self.request.limit as usize {
            return self.dropped;
        }
        self.dropped.max(self.hits.first_key_value().map(|(position, _)| *position))
    }

    /// Whether all earlier messages of the log are before the requested time.
    fn is_too_old(&self, time_s: i64) -> bool {
        time_s < self.filter.time_range_s().start().saturating_sub(TIME_REGRESSION_MAX_S)
    }
}

/// Combines the replies of nodes that have searched different channels.
pub fn merge_text_search(request: &pb::TextSearchRequest, replies: Vec<pb::TextSearchReply>) -> pb::TextSearchReply {
    let next = replies.iter().filter_map(|reply| reply.next).map(SortKey::from).max();
    let busy_us = replies.iter().map(|reply| reply.busy_us).max().unwrap_or(0);
    let skipped_large = replies.iter().any(|reply| reply.skipped_large);
    let hits = replies.into_iter().flat_map(|reply| reply.hits);
    let hits = hits.filter_map(|hit| Some((hit.position?.into(), hit.message?))).collect();
    pb::TextSearchReply { busy_us, skipped_large, ..to_page(hits, next, request.limit) }
}

/// Builds a reply from the hits down to `next`. The cursor of a full page is its last hit, so that it does not depend
/// on how far the search has read ahead, or on how many nodes took part.
fn to_page(hits: BTreeMap<SortKey, pb::FoundMessage>, next: Option<SortKey>, limit: u32) -> pb::TextSearchReply {
    let mut reply = pb::TextSearchReply { next: next.map(Into::into), ..pb::TextSearchReply::default() };
    let mut bytes = 0;
    for (position, message) in hits.into_iter().rev().take_while(|(position, _)| Some(*position) >= next) {
        bytes += message.record.len();
        if bytes <= TEXT_SEARCH_REPLY_BYTES_MAX {
            reply.hits.push(pb::TextHit { message: Some(message), position: Some(position.into()) });
        }
        if bytes > TEXT_SEARCH_REPLY_BYTES_MAX || reply.hits.len() == limit as usize {
            reply.next = reply.hits.last().and_then(|hit| hit.position);
            break;
        }
    }
    reply
}

#[cfg(test)]
mod tests;
