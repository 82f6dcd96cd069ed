//! Searches the messages of all channels with a filter, the newest first.
//!
//! Results are sorted by time of storage, then by channel, then by sequence number. The messages of each channel are
//! already in this order, so the logs are merged. Each log is read only as far as its messages are needed.
//!
//! One request reads 10,000 messages, and says where the next one continues.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, Direction, StoreError, keys};
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::Bucket;

use super::list::malformed_channel_key;
use super::msg_no_lookup::find_by_client_msg_nos;
use super::text_filter::is_unset_or_equal;
use crate::error::RequestRefusal;
use crate::limits::{LOOKUP_ROWS_MAX, RESPONSE_BYTES_MAX, SEARCH_LIMIT_MAX, SEARCH_ROWS_MAX, SEARCH_TIMEOUT};
use crate::messages::message_log::{MessageLog, SeqRow, decode_message, id_time_s};
use crate::messages::read::{read_channel, row_key as channel_row_key};
use crate::messages::rows::{ChannelRow, seq_u32};

/// Initial and maximum number of messages in one read from a log.
const READ_AHEAD_ROWS: (usize, usize) = (4, 256);

/// Position of a message in the sort order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SortKey {
    pub(super) time_s: i64,
    /// Bucket and number of the channel.
    pub(super) channel: (u16, u64),
    pub(super) seq: u64,
}

impl From<SortKey> for pb::SearchKey {
    fn from(SortKey { time_s, channel: (bucket, channel_number), seq }: SortKey) -> Self {
        Self { time_s, bucket: bucket.into(), channel_number, seq }
    }
}

impl From<pb::SearchKey> for SortKey {
    fn from(pb::SearchKey { time_s, bucket, channel_number, seq }: pb::SearchKey) -> Self {
        Self { time_s, channel: (u16::try_from(bucket).unwrap_or(u16::MAX), channel_number), seq }
    }
}

/// How a search finds its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchMode {
    Id,
    /// Through the index of `client_msg_no`s.
    ClientMsgNo,
    /// By reading the messages in their sort order.
    Scan,
    /// Finds only the sort key of the message after which a scan begins. Cluster daemons ask each other for it, with
    /// the limit 0.
    Locate,
}

impl SearchMode {
    pub fn of(request: &pb::SearchRequest) -> Self {
        let can_use_index =
            !request.client_msg_no.is_empty() && (request.channel.is_some() || !request.from_uid.is_empty());
        match request.message_id != 0 || request.ids.is_some() {
            _ if request.limit == 0 => Self::Locate,
            true => Self::Id,
            false if can_use_index => Self::ClientMsgNo,
            false => Self::Scan,
        }
    }
}

pub fn search_timeout(request: &pb::SearchRequest) -> Duration {
    let timeout = Duration::from_millis(request.timeout_ms.into());
    if timeout.is_zero() { SEARCH_TIMEOUT } else { timeout.min(SEARCH_TIMEOUT) }
}

/// Position of a message that was removed, from the time in its id.
pub fn estimate_search_key(from: &pb::SearchCursor) -> pb::SearchKey {
    SortKey { time_s: id_time_s(from.message_id), channel: (u16::MAX, 0), seq: 0 }.into()
}

/// Log that takes part in a search.
struct MergeSource<'a> {
    log: MessageLog<'a>,
    channel: pb::ChannelRef,
    /// Sequence number of the next message.
    next_seq: u64,
    /// Messages that were read ahead, the next one first.
    buffer: VecDeque<SeqRow>,
    /// Number of messages to read at once.
    read_ahead_rows: usize,
}

/// Runs a search.
///
/// # Errors
/// [`RequestRefusal`], also when there are too many channels to read in [`SEARCH_TIMEOUT`].
pub fn search_messages(db: &DataDb, request: &pb::SearchRequest) -> Result<pb::SearchReply, RequestRefusal> {
    if (request.limit == 0 && !db.has_scope()) || request.limit > SEARCH_LIMIT_MAX {
        return Err(RequestRefusal::rejected("limit is out of range"));
    }
    let search = Search { db, request, deadline: Instant::now() + search_timeout(request) };
    let mut reply = match (SearchMode::of(request), request.assume_synced_clocks) {
        (SearchMode::Id, Some(assume_synced_clocks)) => search.by_id_once(assume_synced_clocks),
        (SearchMode::Id, None) => search.by_id(),
        (SearchMode::ClientMsgNo, _) => search.by_client_msg_no(),
        (SearchMode::Scan, _) => search.merge_channels(),
        (SearchMode::Locate, _) => search.locate_cursor().map(|key| pb::SearchReply {
            sort_keys: key.into_iter().map(Into::into).collect(),
            ..pb::SearchReply::default()
        }),
    }?;
    if !db.has_scope() {
        reply.sort_keys.clear();
    }
    Ok(reply)
}

struct Search<'a> {
    db: &'a DataDb,
    request: &'a pb::SearchRequest,
    deadline: Instant,
}

impl<'a> Search<'a> {
    /// Passes every channel that may have results to `on_channel`.
    fn for_each_channel(
        &self,
        mut on_channel: impl FnMut(MessageLog<'a>, pb::ChannelRef) -> Result<(), RequestRefusal>,
    ) -> Result<(), RequestRefusal> {
        let resume_after = self.for_each_channel_after(None, |log, channel| on_channel(log, channel).map(|()| true))?;
        resume_after.map_or(Ok(()), |_| {
            Err(RequestRefusal::too_large("there are too many channels to search through all of them: name one"))
        })
    }

    /// Passes channels to `on_channel` while it returns true. Begins after the channel `after`, unless the request
    /// names a channel. If the time limit is reached, returns the last channel that was searched.
    fn for_each_channel_after(
        &self,
        after: Option<&pb::ChannelRef>,
        mut on_channel: impl FnMut(MessageLog<'a>, pb::ChannelRef) -> Result<bool, RequestRefusal>,
    ) -> Result<Option<pb::ChannelRef>, RequestRefusal> {
        let db = self.db;
        if let Some(channel_ref) = &self.request.channel {
            let (bucket, row) = read_channel(db, channel_ref)?;
            return row
                .map_or(Ok(true), |row| on_channel(MessageLog { db, bucket, row }, channel_ref.clone()))
                .map(|_| None);
        }
        let from = after.map(channel_row_key).transpose()?.map_or_else(Vec::new, |(_, key)| [&key[..], &[0]].concat());
        let mut last_searched = None;
        let mut resume_after = None;
        let mut result = Ok(());
        db.scan(Cf::Chan, &from, &[u8::MAX; 3], Direction::Forward, |key, value| {
            // At least one channel is searched, so that the next request makes progress.
            if last_searched.is_some() && Instant::now() > self.deadline {
                resume_after = last_searched.take();
                return false;
            }
            let should_continue =
                decode_channel(key, value).map_err(RequestRefusal::from).and_then(|(bucket, row, channel)| {
                    if !db.covers(bucket) {
                        return Ok(true);
                    }
                    last_searched = Some(channel.clone());
                    on_channel(MessageLog { db, bucket, row }, channel)
                });
            should_continue.unwrap_or_else(|refusal| {
                result = Err(refusal);
                false
            })
        })?;
        result.map(|()| resume_after)
    }

    /// Finds messages by id, in one channel, or in all channels within the time limit.
    fn by_id(&self) -> Result<pb::SearchReply, RequestRefusal> {
        let reply = self.by_id_once(true)?;
        if self.request.channel.is_some() || !reply.messages.is_empty() || reply.next.is_some() {
            return Ok(reply);
        }
        // This search is much slower. It gets only the remaining time, so that an unknown id does not make the caller
        // read all messages.
        Ok(pb::SearchReply { next: None, ..self.by_id_once(false)? })
    }

    /// Searches once. `assume_synced_clocks`: a search in all channels assumes that the clocks of all nodes agreed.
    fn by_id_once(&self, assume_synced_clocks: bool) -> Result<pb::SearchReply, RequestRefusal> {
        let id_range =
            self.request.ids.unwrap_or(pb::IdRange { first: self.request.message_id, last: self.request.message_id });
        let is_single_id = id_range.first == id_range.last;
        let limit = usize::try_from(self.request.limit).unwrap_or(usize::MAX);
        let mut found = BTreeMap::new();
        let mut bytes = 0;
        let after = self.request.cursor.as_ref().and_then(|cursor| cursor.channel.as_ref());
        let resume_after = self.for_each_channel_after(after, |log, channel| {
            let range = id_range.first..=id_range.last;
            let hits = match self.request.channel {
                Some(_) if is_single_id => {
                    log.find_by_ids(&[id_range.first], LOOKUP_ROWS_MAX)?.found.into_iter().collect()
                }
                None if assume_synced_clocks => log.find_assuming_synced_clocks(range, LOOKUP_ROWS_MAX)?,
                _ => log.find_in_ranges(vec![range], LOOKUP_ROWS_MAX)?,
            };
            for (_, seq) in hits {
                if let Some(row) = log.get(seq)?.filter(|(_, row)| self.matches_filter(row)) {
                    bytes += row.1.len();
                    found.insert(sort_key(&log, &row)?, (channel.clone(), row));
                }
            }
            Ok(found.is_empty() || !is_single_id && found.len() < limit && bytes < RESPONSE_BYTES_MAX)
        })?;
        let next =
            resume_after.map(|channel| pb::SearchCursor { channel: Some(channel), ..pb::SearchCursor::default() });
        Ok(pb::SearchReply { next, ..newest_hits(found, limit) })
    }

    /// Finds messages by `client_msg_no`, at most one in each channel.
    fn by_client_msg_no(&self) -> Result<pb::SearchReply, RequestRefusal> {
        let mut found = BTreeMap::new();
        let mut bytes = 0;
        self.for_each_channel(|log, channel| {
            let request = self.request;
            let row = if request.from_uid.is_empty() {
                let lookup = find_by_client_msg_nos(
                    &log,
                    &channel,
                    std::slice::from_ref(&request.client_msg_no),
                    LOOKUP_ROWS_MAX,
                )?;
                lookup.found.into_values().next().map(|seq| log.get(seq)).transpose()?.flatten()
            } else {
                log.find_by_client_msg_no(&request.from_uid, &request.client_msg_no)?
            };
            if let Some(row) = row.filter(|(_, row)| self.matches_filter(row)) {
                bytes += row.1.len();
                if bytes > RESPONSE_BYTES_MAX && !found.is_empty() {
                    return Err(RequestRefusal::too_large("the results do not fit in one answer: name a channel"));
                }
                found.insert(sort_key(&log, &row)?, (channel, row));
            }
            Ok(())
        })?;
        Ok(newest_hits(found, usize::try_from(self.request.limit).unwrap_or(usize::MAX)))
    }

    /// Reads the messages in their sort order.
    fn merge_channels(&self) -> Result<pb::SearchReply, RequestRefusal> {
        let newer = self.request.newer;
        let (mut sources, is_truncated) = self.open_sources()?;
        let mut reply = pb::SearchReply::default();
        let mut scanned = 0;
        let mut bytes = 0;
        let mut next_key = None;
        while let Some((_, mut source)) = if newer { sources.pop_first() } else { sources.pop_last() } {
            let Some(row) = source.pop(newer)? else { continue };
            (scanned, reply.next) = (scanned + 1, Some(to_cursor(&source.channel, &row)));
            next_key = Some(pb::SearchKey::from(sort_key(&source.log, &row)?));
            if self.matches_filter(&row.1) {
                bytes += row.1.len();
                reply.sort_keys.extend(next_key);
                reply.messages.push(to_search_hit(source.channel.clone(), row.0, &row.1));
            }
            if let Some(row) = source.buffer.front() {
                sources.insert(sort_key(&source.log, row)?, source);
            }
            let full = reply.messages.len() >= usize::try_from(self.request.limit).unwrap_or(usize::MAX)
                || bytes > RESPONSE_BYTES_MAX;
            if full || scanned == SEARCH_ROWS_MAX || Instant::now() > self.deadline {
                break;
            }
        }
        if sources.is_empty() && !is_truncated {
            reply.next = None;
        }
        if newer {
            reply.messages.reverse();
            reply.sort_keys.reverse();
        }
        if reply.next.is_some() {
            reply.sort_keys.extend(next_key);
        }
        Ok(reply)
    }

    /// Returns the logs sorted by their next message, and whether some were left out because of the limit.
    fn open_sources(&self) -> Result<(BTreeMap<SortKey, MergeSource<'a>>, bool), RequestRefusal> {
        let from = self.start_key()?;
        let newer = self.request.newer;
        let mut sources = BTreeMap::new();
        let mut is_truncated = false;
        let request = self.request;
        let is_unfiltered =
            request.from_uid.is_empty() && request.client_msg_no.is_empty() && request.payload.is_empty();
        // Without a filter every log yields at least one result, so at most `limit` logs are needed.
        let sources_max =
            if is_unfiltered { usize::try_from(request.limit).unwrap_or(usize::MAX) } else { SEARCH_ROWS_MAX };
        self.for_each_channel(|log, channel| {
            let Some(first) = first_key_after(&log, from, newer)? else { return Ok(()) };
            if sources.len() == sources_max {
                is_truncated = true;
                let farthest = if newer { sources.last_key_value() } else { sources.first_key_value() };
                if farthest.is_some_and(|(farthest, _)| if newer { first > *farthest } else { first < *farthest }) {
                    return Ok(());
                }
                drop(if newer { sources.pop_last() } else { sources.pop_first() });
            }
            sources.insert(
                first,
                MergeSource {
                    log,
                    channel,
                    next_seq: first.seq,
                    buffer: VecDeque::new(),
                    read_ahead_rows: READ_AHEAD_ROWS.0,
                },
            );
            Ok(())
        })?;
        Ok((sources, is_truncated))
    }

    /// Position after which the search begins. `None`: it begins with the newest message.
    fn start_key(&self) -> Result<Option<SortKey>, RequestRefusal> {
        if let Some(start) = self.request.start {
            return Ok(Some(SortKey::from(start)));
        }
        let Some(cursor) = &self.request.cursor else { return Ok(None) };
        Ok(Some(self.locate_cursor()?.unwrap_or_else(|| estimate_search_key(cursor).into())))
    }

    /// Position of the message that the request names in `from`. `None`: it was removed, or is on another node.
    fn locate_cursor(&self) -> Result<Option<SortKey>, RequestRefusal> {
        let Some(cursor) = &self.request.cursor else { return Ok(None) };
        let mut found = None;
        match &cursor.channel {
            Some(channel_ref) => {
                if let (bucket, Some(row)) = read_channel(self.db, channel_ref)? {
                    found = cursor_key(MessageLog { db: self.db, bucket, row }, cursor)?;
                }
            }
            None => {
                self.for_each_channel_after(None, |log, _| {
                    found = if log.may_contain(cursor.message_id) { cursor_key(log, cursor)? } else { None };
                    Ok(found.is_none())
                })?;
            }
        }
        Ok(found)
    }

    fn matches_filter(&self, row: &[u8]) -> bool {
        let request = self.request;
        decode_message(row).ok_or_report(Damaged::Row, "message row").is_some_and(|(_, message)| {
            is_unset_or_equal(&request.from_uid, message.from_uid)
                && is_unset_or_equal(&request.client_msg_no, message.client_msg_no)
                && (request.payload.is_empty()
                    || message.payload.windows(request.payload.len()).any(|window| window == request.payload))
        })
    }
}

/// Sort key of the message that a cursor names, if this channel has it.
fn cursor_key(log: MessageLog<'_>, cursor: &pb::SearchCursor) -> Result<Option<SortKey>, StoreError> {
    let row = log.get(u64::from(cursor.seq))?;
    let row = row.filter(|(_, row)| {
        decode_message(row)
            .ok_or_report(Damaged::Row, "message row")
            .is_some_and(|(_, message)| message.message_id == cursor.message_id)
    });
    row.map(|row| sort_key(&log, &row)).transpose()
}

impl MergeSource<'_> {
    /// Returns the next message. Afterwards `buffer` has the one that follows it, if any.
    fn pop(&mut self, newer: bool) -> Result<Option<SeqRow>, StoreError> {
        if self.buffer.len() < 2 {
            let direction = if newer { Direction::Forward } else { Direction::Backward };
            self.buffer.clear();
            let buffer = &mut self.buffer;
            let rows = self.read_ahead_rows;
            let mut bytes = 0;
            self.log.scan(self.next_seq, direction, |seq, row| {
                bytes += row.len();
                buffer.push_back((seq, Bytes::copy_from_slice(row)));
                buffer.len() < 2 || buffer.len() < rows && bytes < RESPONSE_BYTES_MAX
            })?;
            self.read_ahead_rows = (self.read_ahead_rows * 2).min(READ_AHEAD_ROWS.1);
        }
        let row = self.buffer.pop_front();
        self.next_seq = self.buffer.front().map_or(self.next_seq, |(seq, _)| *seq);
        Ok(row)
    }
}

/// Position of the first message of a log after `from`.
pub(super) fn first_key_after(
    log: &MessageLog<'_>,
    from: Option<SortKey>,
    newer: bool,
) -> Result<Option<SortKey>, StoreError> {
    let channel_key = (log.bucket.index(), log.row.channel_number);
    let row = &log.row;
    let seq = match from {
        None if newer => return Ok(None),
        None => row.last_seq,
        Some(from) if from.channel == channel_key => {
            if newer {
                from.seq + 1
            } else {
                from.seq.saturating_sub(1)
            }
        }
        // If the times are equal, the order of the channels decides: messages of channels after the channel of `from`
        // count as newer.
        Some(from) => {
            let time_s = if channel_key > from.channel { from.time_s } else { from.time_s + 1 };
            if newer { log.first_seq_since(time_s)? } else { log.end_seq_before(time_s)?.saturating_sub(1) }
        }
    };
    if seq < row.first_seq || seq > row.last_seq {
        return Ok(None);
    }
    if seq == row.last_seq && row.last_tombstone_seq < seq_u32(seq) {
        return Ok(Some(SortKey { time_s: row.last_time_ms.div_euclid(1000), channel: channel_key, seq }));
    }
    let direction = if newer { Direction::Forward } else { Direction::Backward };
    log.nearest(seq, direction)?.map(|row| sort_key(log, &row)).transpose()
}

fn sort_key(log: &MessageLog<'_>, (seq, row): &SeqRow) -> Result<SortKey, StoreError> {
    Ok(SortKey { time_s: decode_message(row)?.0, channel: (log.bucket.index(), log.row.channel_number), seq: *seq })
}

fn newest_hits(found: BTreeMap<SortKey, (pb::ChannelRef, SeqRow)>, limit: usize) -> pb::SearchReply {
    let hits = found.into_iter().rev().take(limit);
    let (sort_keys, messages) =
        hits.map(|(key, (channel, (seq, row)))| (pb::SearchKey::from(key), to_search_hit(channel, seq, &row))).unzip();
    pb::SearchReply { messages, next: None, sort_keys }
}

fn to_cursor(channel: &pb::ChannelRef, (seq, row): &SeqRow) -> pb::SearchCursor {
    let message_id =
        decode_message(row).ok_or_report_row("message row", &channel.id).map_or(0, |(_, message)| message.message_id);
    pb::SearchCursor { message_id, seq: seq_u32(*seq), channel: Some(channel.clone()) }
}

pub(super) fn to_search_hit(channel: pb::ChannelRef, seq: u64, row: &[u8]) -> pb::FoundMessage {
    let mut record = BytesMut::with_capacity(12 + row.len());
    StoredMessage::encode_from_row(&mut record, seq, row);
    pb::FoundMessage { channel: Some(channel), record: record.freeze() }
}

/// Bucket, row and name of a channel.
pub fn decode_channel(key: &[u8], value: &[u8]) -> Result<(Bucket, ChannelRow, pb::ChannelRef), StoreError> {
    let (bucket, channel_type, id) = keys::chan_decode(key).ok_or_else(malformed_channel_key)?;
    let id = std::str::from_utf8(id).map_err(|_| malformed_channel_key())?.to_owned();
    Ok((bucket, ChannelRow::decode(value)?, pb::ChannelRef { id, r#type: u32::from(channel_type) }))
}
