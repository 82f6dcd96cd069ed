//! Searches the messages of all channels with a filter, the newest first.
//!
//! Results are sorted by time of storage, then by channel, then by sequence number. The messages of each channel are already in this order, so the
//! logs are merged. Each log is read only as far as its messages are needed.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use wk_link::record::Stored;
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, Direction, StoreError, keys};
use wk_types::Bucket;

use super::log::{Log, Row, decode, id_second};
use super::numbers::by_numbers;
use crate::channel::read::{channel, place as row_place};
use crate::channel::rows::{ChanRow, seq_u32};
use crate::error::Refusal;
use crate::limits::{ANSWER_BYTES_MAX, COMPARED_MAX, SEARCH_LIMIT_MAX, SEARCH_ROWS_MAX, SEARCH_TIME};

/// Initial and maximum number of messages in one read from a log.
const READ_ROWS: (usize, usize) = (4, 256);

/// Position of a message in the sort order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct At {
    second: i64,
    /// Bucket and number of the channel.
    channel: (u16, u64),
    seq: u64,
}

/// Log that takes part in a search.
struct Source<'a> {
    log: Log<'a>,
    channel: pb::ChannelRef,
    /// Sequence number of the next message.
    next: u64,
    /// Messages that were read ahead, the next one first.
    ahead: VecDeque<Row>,
    /// Number of messages to read at once.
    read: usize,
}

/// Runs a search.
///
/// # Errors
/// [`Refusal`], also when there are too many channels to read in [`SEARCH_TIME`].
pub fn search(db: &DataDb, request: &pb::SearchRequest) -> Result<pb::SearchReply, Refusal> {
    if request.limit == 0 || request.limit > SEARCH_LIMIT_MAX {
        return Err(Refusal::rejected("limit is out of range"));
    }
    let within = Duration::from_millis(request.within_ms.into());
    let within = if within.is_zero() { SEARCH_TIME } else { within.min(SEARCH_TIME) };
    let search = Search { db, request, until: Instant::now() + within };
    if request.message_id != 0 || request.ids.is_some() {
        return search.by_id();
    }
    let named = !request.client_msg_no.is_empty() && (request.channel.is_some() || !request.from_uid.is_empty());
    if named { search.by_number() } else { search.walk() }
}

struct Search<'a> {
    db: &'a DataDb,
    request: &'a pb::SearchRequest,
    until: Instant,
}

impl<'a> Search<'a> {
    /// Passes every log that may have results to `each`.
    fn logs(&self, mut each: impl FnMut(Log<'a>, pb::ChannelRef) -> Result<(), Refusal>) -> Result<(), Refusal> {
        let left = self.logs_behind(None, |log, channel| each(log, channel).map(|()| true))?;
        left.map_or(Ok(()), |_| Err(Refusal::too_large("there are too many channels to search through all of them: name one")))
    }

    /// Passes logs to `each` while it returns true. Begins after the channel `after`, unless the request names a channel. If the time limit is
    /// reached, returns the last channel that was searched.
    fn logs_behind(
        &self,
        after: Option<&pb::ChannelRef>,
        mut each: impl FnMut(Log<'a>, pb::ChannelRef) -> Result<bool, Refusal>,
    ) -> Result<Option<pb::ChannelRef>, Refusal> {
        let db = self.db;
        if let Some(reference) = &self.request.channel {
            let (bucket, row) = channel(db, reference)?;
            return row.map_or(Ok(true), |row| each(Log { db, bucket, row }, reference.clone())).map(|_| None);
        }
        let from = after.map(row_place).transpose()?.map_or_else(Vec::new, |(_, key)| [&key[..], &[0]].concat());
        let mut looked = None;
        let mut left = None;
        let mut fault = Ok(());
        db.visit(Cf::Chan, &from, &[u8::MAX; 3], Direction::Forward, |key, value| {
            // At least one channel is searched, so that the next request makes progress.
            if looked.is_some() && Instant::now() > self.until {
                left = looked.take();
                return false;
            }
            let more = log_of(key, value).map_err(Refusal::from).and_then(|(bucket, row, channel)| {
                looked = Some(channel.clone());
                each(Log { db, bucket, row }, channel)
            });
            more.unwrap_or_else(|refusal| {
                fault = Err(refusal);
                false
            })
        })?;
        fault.map(|()| left)
    }

    /// Finds messages by id, in one channel, or in all channels within the time limit.
    fn by_id(&self) -> Result<pb::SearchReply, Refusal> {
        let reply = self.by_id_assuming(true)?;
        if self.request.channel.is_some() || !reply.messages.is_empty() || reply.next.is_some() {
            return Ok(reply);
        }
        // This search is much slower. It gets only the remaining time, so that an unknown id does not make the caller read all messages.
        Ok(pb::SearchReply { next: None, ..self.by_id_assuming(false)? })
    }

    /// Searches once. `equal_clocks`: a search in all channels assumes that the clocks of all nodes agreed.
    fn by_id_assuming(&self, equal_clocks: bool) -> Result<pb::SearchReply, Refusal> {
        let asked = self.request.ids.unwrap_or(pb::IdRange { first: self.request.message_id, last: self.request.message_id });
        let (one, limit) = (asked.first == asked.last, usize::try_from(self.request.limit).unwrap_or(usize::MAX));
        let (mut found, mut bytes) = (BTreeMap::new(), 0);
        let after = self.request.from.as_ref().and_then(|place| place.channel.as_ref());
        let left = self.logs_behind(after, |log, channel| {
            let range = asked.first..=asked.last;
            let places = match self.request.channel {
                Some(_) if one => log.by_ids(&[asked.first], COMPARED_MAX)?.found.into_iter().collect(),
                None if equal_clocks => log.in_range_quickly(range, COMPARED_MAX)?,
                _ => log.in_ranges(vec![range], COMPARED_MAX)?,
            };
            for (_, seq) in places {
                if let Some(row) = log.get(seq)?.filter(|(_, row)| self.fits(row)) {
                    bytes += row.1.len();
                    found.insert(at(&log, &row)?, (channel.clone(), row));
                }
            }
            Ok(found.is_empty() || !one && found.len() < limit && bytes < ANSWER_BYTES_MAX)
        })?;
        let messages = found.into_values().rev().take(limit).map(|(channel, row)| record(channel, &row)).collect();
        Ok(pb::SearchReply { messages, next: left.map(|channel| pb::Place { channel: Some(channel), ..pb::Place::default() }) })
    }

    /// Finds messages by client number, at most one in each log.
    fn by_number(&self) -> Result<pb::SearchReply, Refusal> {
        let (mut found, mut bytes) = (BTreeMap::new(), 0);
        self.logs(|log, channel| {
            let request = self.request;
            let row = if request.from_uid.is_empty() {
                let looked = by_numbers(&log, &channel, std::slice::from_ref(&request.client_msg_no), COMPARED_MAX)?;
                looked.found.into_values().next().map(|seq| log.get(seq)).transpose()?.flatten()
            } else {
                log.by_number(&request.from_uid, &request.client_msg_no)?
            };
            if let Some(row) = row.filter(|(_, row)| self.fits(row)) {
                bytes += row.1.len();
                if bytes > ANSWER_BYTES_MAX && !found.is_empty() {
                    return Err(Refusal::too_large("the results do not fit in one answer: name a channel"));
                }
                found.insert(at(&log, &row)?, (channel, row));
            }
            Ok(())
        })?;
        let limit = usize::try_from(self.request.limit).unwrap_or(usize::MAX);
        let messages = found.into_values().rev().take(limit).map(|(channel, row)| record(channel, &row)).collect();
        Ok(pb::SearchReply { messages, next: None })
    }

    /// Reads the messages in their sort order.
    fn walk(&self) -> Result<pb::SearchReply, Refusal> {
        let (newer, (mut sources, is_cut)) = (self.request.newer, self.sources()?);
        let mut reply = pb::SearchReply::default();
        let mut looked = 0;
        let mut bytes = 0;
        while let Some((_, mut source)) = if newer { sources.pop_first() } else { sources.pop_last() } {
            let Some(row) = source.take(newer)? else { continue };
            (looked, reply.next) = (looked + 1, Some(place(&source.channel, &row)));
            if self.fits(&row.1) {
                bytes += row.1.len();
                reply.messages.push(record(source.channel.clone(), &row));
            }
            if let Some(row) = source.ahead.front() {
                sources.insert(at(&source.log, row)?, source);
            }
            let full = reply.messages.len() >= usize::try_from(self.request.limit).unwrap_or(usize::MAX) || bytes > ANSWER_BYTES_MAX;
            if full || looked == SEARCH_ROWS_MAX || Instant::now() > self.until {
                break;
            }
        }
        if sources.is_empty() && !is_cut {
            reply.next = None;
        }
        if newer {
            reply.messages.reverse();
        }
        Ok(reply)
    }

    /// Returns the logs sorted by their next message, and whether some were left out because of the limit.
    fn sources(&self) -> Result<(BTreeMap<At, Source<'a>>, bool), Refusal> {
        let from = self.from()?;
        let newer = self.request.newer;
        let mut sources = BTreeMap::new();
        let mut is_cut = false;
        let request = self.request;
        let takes_all = request.from_uid.is_empty() && request.client_msg_no.is_empty() && request.payload.is_empty();
        // Without a filter every log yields at least one result, so at most `limit` logs are needed.
        let most = if takes_all { usize::try_from(request.limit).unwrap_or(usize::MAX) } else { SEARCH_ROWS_MAX };
        self.logs(|log, channel| {
            let Some(first) = begin(&log, from, newer)? else { return Ok(()) };
            if sources.len() == most {
                is_cut = true;
                let farthest = if newer { sources.last_key_value() } else { sources.first_key_value() };
                if farthest.is_some_and(|(farthest, _)| if newer { first > *farthest } else { first < *farthest }) {
                    return Ok(());
                }
                drop(if newer { sources.pop_last() } else { sources.pop_first() });
            }
            sources.insert(first, Source { log, channel, next: first.seq, ahead: VecDeque::new(), read: READ_ROWS.0 });
            Ok(())
        })?;
        Ok((sources, is_cut))
    }

    /// Position after which the search begins. `None`: it begins with the newest message.
    fn from(&self) -> Result<Option<At>, Refusal> {
        let Some(place) = &self.request.from else { return Ok(None) };
        let look = |log: Log<'_>| {
            let row = log.get(u64::from(place.seq))?;
            let row = row.filter(|(_, row)| decode(row).is_ok_and(|(_, message)| message.message_id == place.message_id));
            row.map(|row| at(&log, &row)).transpose()
        };
        let mut found = None;
        match &place.channel {
            Some(reference) => {
                if let (bucket, Some(row)) = channel(self.db, reference)? {
                    found = look(Log { db: self.db, bucket, row })?;
                }
            }
            None => {
                self.logs_behind(None, |log, _| {
                    found = if log.may_have(place.message_id) { look(log)? } else { None };
                    Ok(found.is_none())
                })?;
            }
        }
        // The message may have been removed. Then the time in its id is used.
        Ok(Some(found.unwrap_or(At { second: id_second(place.message_id), channel: (u16::MAX, 0), seq: 0 })))
    }

    fn fits(&self, row: &[u8]) -> bool {
        let request = self.request;
        let same = |wanted: &str, has: &str| wanted.is_empty() || wanted == has;
        decode(row).is_ok_and(|(_, message)| {
            same(&request.from_uid, message.from_uid)
                && same(&request.client_msg_no, message.client_msg_no)
                && (request.payload.is_empty() || message.payload.windows(request.payload.len()).any(|part| part == request.payload))
        })
    }
}

impl Source<'_> {
    /// Returns the next message. Afterwards `ahead` has the one that follows it, if any.
    fn take(&mut self, newer: bool) -> Result<Option<Row>, StoreError> {
        if self.ahead.len() < 2 {
            let direction = if newer { Direction::Forward } else { Direction::Backward };
            self.ahead.clear();
            let ahead = &mut self.ahead;
            let rows = self.read;
            let mut bytes = 0;
            self.log.visit(self.next, direction, |seq, row| {
                bytes += row.len();
                ahead.push_back((seq, Bytes::copy_from_slice(row)));
                ahead.len() < 2 || ahead.len() < rows && bytes < ANSWER_BYTES_MAX
            })?;
            self.read = (self.read * 2).min(READ_ROWS.1);
        }
        let row = self.ahead.pop_front();
        self.next = self.ahead.front().map_or(self.next, |(seq, _)| *seq);
        Ok(row)
    }
}

/// Position of the first message of a log after `from`.
fn begin(log: &Log<'_>, from: Option<At>, newer: bool) -> Result<Option<At>, StoreError> {
    let (own, row) = ((log.bucket.index(), log.row.number), &log.row);
    let seq = match from {
        None if newer => return Ok(None),
        None => row.last_seq,
        Some(from) if from.channel == own => {
            if newer {
                from.seq + 1
            } else {
                from.seq.saturating_sub(1)
            }
        }
        // If the times are equal, the order of the channels decides: messages of channels after the channel of `from` count as newer.
        Some(from) => {
            let second = if own > from.channel { from.second } else { from.second + 1 };
            if newer { log.since(second)? } else { log.until(second)?.saturating_sub(1) }
        }
    };
    if seq < row.first_seq || seq > row.last_seq {
        return Ok(None);
    }
    if seq == row.last_seq && row.gone_seq < seq_u32(seq) {
        return Ok(Some(At { second: row.last_ms.div_euclid(1000), channel: own, seq }));
    }
    let direction = if newer { Direction::Forward } else { Direction::Backward };
    log.nearest(seq, direction)?.map(|row| at(log, &row)).transpose()
}

fn at(log: &Log<'_>, (seq, row): &Row) -> Result<At, StoreError> {
    Ok(At { second: decode(row)?.0, channel: (log.bucket.index(), log.row.number), seq: *seq })
}

fn place(channel: &pb::ChannelRef, (seq, row): &Row) -> pb::Place {
    let message_id = decode(row).map_or(0, |(_, message)| message.message_id);
    pb::Place { message_id, seq: seq_u32(*seq), channel: Some(channel.clone()) }
}

fn record(channel: pb::ChannelRef, (seq, row): &Row) -> pb::Found {
    let mut record = BytesMut::with_capacity(12 + row.len());
    Stored::encode_from_row(&mut record, *seq, row);
    pb::Found { channel: Some(channel), record: record.freeze() }
}

/// Bucket, row and name of a channel.
pub(crate) fn log_of(key: &[u8], value: &[u8]) -> Result<(Bucket, ChanRow, pb::ChannelRef), StoreError> {
    let shape = || StoreError::Shape { what: "key of a channel" };
    let (bucket, kind, id) = keys::chan_decode(key).ok_or_else(shape)?;
    let id = std::str::from_utf8(id).map_err(|_| shape())?.to_owned();
    Ok((bucket, ChanRow::decode(value)?, pb::ChannelRef { id, r#type: u32::from(kind) }))
}
