//! Stores the messages of one entry: finds duplicates, assigns sequence numbers, and writes rows.

mod edit;
mod import;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use hashbrown::HashMap;
use wk_link::codec::Reader;
use wk_link::record::{ChannelBatch, Message, SENT_BYTES, decode_row, encode_row, sent_payload};
use wk_store::keys::{ClientNo, IDX_CLIENT_NO_BYTES, hash_payload};
use wk_store::{Batch, Cf, ChannelNumber, DataDb, Listed, StoreError, keys};
use wk_types::channel::{CMD_SUFFIX, SYSTEM_UID};
use wk_types::{Bucket, ChannelType, MessageId};

use super::cache::ChanCache;
use super::command::{ChannelResult, StoredAt};
use super::gap::Restores;
use super::gone::{common, count_newest, deleted};
use super::rows::{ChanRow, Gone, JournalItem, decode_place, decode_seq, encode_place, len_u32, seq_u32};
use super::senders::Sender;
use crate::error::Refusal;
use crate::limits::{CHANNEL_ID_BYTES_MAX, MESSAGE_BYTES_MAX, MESSAGE_SEQ_MAX};

pub(crate) use edit::check_edit;
pub(crate) use import::check_import;

/// Key by which a repeated message is recognized. `None`: it has no client number, so its id is used.
fn client_no((message, bytes): &Decoded<'_>) -> Option<ClientNo> {
    let client = || match sent_payload(message, bytes) {
        Some(payload) => ClientNo { number: ClientNo::number_of(message.from_uid, message.client_msg_no), payload },
        None => ClientNo::of(message.from_uid, message.client_msg_no, message.payload),
    };
    (!message.client_msg_no.is_empty()).then(client)
}

/// Whether two messages were sent with the same payload. If a hook has changed the payload, only the hash of the original is stored.
fn same_payload(first: &Decoded<'_>, again: &Decoded<'_>) -> bool {
    let sent = |(message, bytes): &Decoded<'_>| sent_payload(message, bytes);
    match (sent(first), sent(again)) {
        (None, None) => first.0.payload == again.0.payload,
        (one, other) => one.unwrap_or_else(|| hash_payload(first.0.payload)) == other.unwrap_or_else(|| hash_payload(again.0.payload)),
    }
}

/// Index rows and messages of the current batch. Reads look here first, so that the result of a command does not depend on where the batch began.
#[derive(Debug, Default)]
pub(super) struct Overlay {
    /// (channel number, client number) → sequence.
    clients: HashMap<(u64, ClientNo), u64>,
    /// (bucket, message id) → (channel number, sequence).
    ids: HashMap<(u16, i64), (u64, u64)>,
    /// (channel number, sequence) → encoded message, if it has a client number or was edited.
    messages: HashMap<(u64, u64), Bytes>,
    /// (channel number, sequence) → deleted message, or skipped numbers that end at this sequence.
    gone: BTreeMap<(u64, u64), Gone>,
    /// (channel number, client number) → stored sequence, or `None` if there is none. Read in advance by [`Store::look_up`].
    stored: HashMap<(u64, ClientNo), Option<u64>>,
    /// Encoded [`ChangeRow`](super::changes::ChangeRow) of the entry that is being applied.
    pub(super) change: Option<BytesMut>,
}

impl Overlay {
    pub(super) fn clear(&mut self) {
        self.clients.clear();
        self.ids.clear();
        self.messages.clear();
        self.gone.clear();
        self.stored.clear();
        self.change = None;
    }

    /// Whether the batch has index rows of this channel.
    pub(super) fn has(&self, number: u64) -> bool {
        let channels = self.clients.keys().map(|(of, _)| of).chain(self.ids.values().map(|(of, _)| of));
        channels.chain(self.gone.keys().map(|(of, _)| of)).chain(self.messages.keys().map(|(of, _)| of)).any(|of| *of == number)
    }

    /// Number of sequence numbers in `seqs` whose messages the current batch deletes, or that it skips.
    pub(super) fn count_gone(&self, number: u64, seqs: &Range<u64>) -> u64 {
        self.gone(number, seqs.start).take_while(|gone| gone.start < seqs.end).map(|gone| common(&gone, seqs)).sum()
    }

    /// Ranges of sequence numbers without a message, from `from` on, one for each row of the current batch.
    fn gone(&self, number: u64, from: u64) -> impl Iterator<Item = Range<u64>> {
        self.gone.range((number, from)..=(number, u64::MAX)).map(|((_, last), gone)| gone.seqs(*last))
    }

    /// Records that a message is deleted individually.
    pub(super) fn delete(&mut self, number: u64, seq: u64, message_id: i64) {
        self.messages.remove(&(number, seq));
        self.gone.insert((number, seq), Gone::Deleted(message_id));
    }
}

/// Row of a channel. An unknown channel has the number 0.
pub(super) fn channel(db: &DataDb, cache: &mut ChanCache, key: &[u8]) -> Result<ChanRow, StoreError> {
    if let Some(row) = cache.get(key) {
        return Ok(row);
    }
    let row = db.get(Cf::Chan, key)?.map_or(Ok(ChanRow::default()), |value| ChanRow::decode(&value))?;
    cache.put(key, row);
    Ok(row)
}

/// Marks the bucket as changed if this change can affect the list of channels sorted by their oldest message.
pub(super) fn touch(batch: &mut Batch, bucket: Bucket, old: &ChanRow, new: &ChanRow) {
    if (old.number, old.first_s) != (new.number, new.first_s) {
        batch.touch(Listed::Logs, bucket);
    }
}

/// Decoded message with its bytes.
pub(crate) type Decoded<'f> = (Message<'f>, &'f [u8]);

/// Frame that was checked without reading stored rows: its bucket, its messages, and the keys by which repeated ones are recognized.
pub(super) struct Accepted<'f> {
    frame: ChannelBatch<'f>,
    messages: Result<(Bucket, Vec<Decoded<'f>>), Refusal>,
    clients: Vec<Option<ClientNo>>,
}

/// Index row by client number: its key in [`Overlay::stored`], and its database key.
type Wanted = ((u64, ClientNo), [u8; IDX_CLIENT_NO_BYTES]);

impl Accepted<'_> {
    /// Adds the keys of the index rows by which repeated messages are found.
    fn wants(&self, bucket: Bucket, row: &ChanRow, wanted: &mut Vec<Wanted>) {
        if row.number != 0 {
            let key = |client| keys::idx_client_no(bucket, ChannelNumber(row.number), client);
            wanted.extend(self.clients.iter().flatten().map(|client| ((row.number, *client), key(*client))));
        }
    }
}

/// State that is needed to store the frames of one entry.
pub(super) struct Store<'a> {
    pub(super) db: &'a DataDb,
    pub(super) batch: &'a mut Batch,
    pub(super) overlay: &'a mut Overlay,
    pub(super) cache: &'a mut ChanCache,
    /// Next channel number of the group.
    pub(super) next_number: &'a mut u64,
    /// Newest message id that was stored.
    pub(super) newest_id: &'a mut MessageId,
    /// New temporary channels begin after this sequence number, see [`super::remove`].
    pub(super) retired: u64,
    /// Restores of the group, see [`super::gap`].
    pub(super) restores: &'a Restores,
    /// Shard of the group, and number of shards.
    pub(super) shard: (u16, u16),
    /// Bytes of the command. The overlay keeps slices of it instead of copies.
    pub(super) command: &'a Bytes,
    pub(super) now_ms: i64,
    /// Whether the rows of channels keep their last senders.
    pub(super) senders: bool,
}

impl Store<'_> {
    /// Decodes the frames of an entry. Also returns false if invalid bytes follow the last valid frame.
    pub(super) fn read<'f>(&self, frames: &'f [u8]) -> (Vec<Accepted<'f>>, bool) {
        let mut all = Vec::new();
        let mut r = Reader::new(frames);
        while !r.is_empty() {
            let Ok(frame) = ChannelBatch::read(&mut r) else { return (all, false) };
            let messages = self.accept(&frame);
            let clients = messages.iter().flat_map(|(_, messages)| messages).map(client_no).collect();
            all.push(Accepted { frame, messages, clients });
        }
        (all, true)
    }

    /// Stores one frame. The journal item describes the new messages. `None`: there are none.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(super) fn frame(&mut self, accepted: &Accepted<'_>) -> Result<(ChannelResult, Option<JournalItem>), StoreError> {
        match &accepted.messages {
            Ok((bucket, messages)) => self.messages(*bucket, &accepted.frame, messages, &accepted.clients),
            Err(refusal) => Ok((ChannelResult::Refused(refusal.clone()), None)),
        }
    }

    /// Prefetches rows in two batch reads: first the channel rows that are not cached, then the index rows of all client numbers. This saves a
    /// separate read for each message. It is only an optimization: rows that are missing here are read later.
    ///
    /// # Errors
    /// A read has failed.
    pub(super) fn look_up(&mut self, frames: &[Accepted<'_>]) -> Result<(), StoreError> {
        let (mut wanted, mut unknown) = (Vec::new(), Vec::new());
        for accepted in frames {
            let Ok((bucket, _)) = &accepted.messages else { continue };
            let key = keys::chan(*bucket, accepted.frame.channel_type.0, accepted.frame.channel_id.as_bytes());
            match self.cache.get(&key) {
                Some(row) => accepted.wants(*bucket, &row, &mut wanted),
                None => unknown.push((key, *bucket, accepted)),
            }
        }
        if unknown.len() > 1 {
            let rows: Vec<_> = unknown.iter().map(|(key, ..)| key).collect();
            for ((key, bucket, accepted), value) in unknown.iter().zip(self.db.multi_get(Cf::Chan, &rows)?) {
                let row = value.map_or(Ok(ChanRow::default()), |value| ChanRow::decode(&value))?;
                self.cache.put(key, row);
                accepted.wants(*bucket, &row, &mut wanted);
            }
        }
        if wanted.len() < 2 {
            return Ok(());
        }
        let rows: Vec<_> = wanted.iter().map(|(_, key)| key).collect();
        for ((place, _), value) in wanted.iter().zip(self.db.multi_get(Cf::Idx, &rows)?) {
            self.overlay.stored.insert(*place, value.map(|value| decode_seq(&value)).transpose()?);
        }
        Ok(())
    }

    /// Checks a frame without reading stored rows.
    fn accept<'f>(&self, frame: &ChannelBatch<'f>) -> Result<(Bucket, Vec<Decoded<'f>>), Refusal> {
        Ok((self.own_bucket(frame.channel_id)?, check_messages(frame)?))
    }

    /// Bucket of a channel, if it belongs to this group.
    fn own_bucket(&self, id: &str) -> Result<Bucket, Refusal> {
        let bucket = check_channel(id)?;
        if bucket.index() % self.shard.1 != self.shard.0 {
            return Err(Refusal::rejected("channel belongs to another shard"));
        }
        Ok(bucket)
    }

    fn messages(
        &mut self,
        bucket: Bucket,
        frame: &ChannelBatch<'_>,
        messages: &[Decoded<'_>],
        clients: &[Option<ClientNo>],
    ) -> Result<(ChannelResult, Option<JournalItem>), StoreError> {
        let key = keys::chan(bucket, frame.channel_type.0, frame.channel_id.as_bytes());
        let mut old = channel(self.db, self.cache, &key)?;
        if old.number == 0 && frame.channel_type == ChannelType::TEMP {
            old.last_seq = self.retired;
        }
        if old.last_seq + messages.len() as u64 > MESSAGE_SEQ_MAX {
            return Ok((ChannelResult::Refused(Refusal::rejected("channel has no sequences left")), None));
        }
        let mut row = old;
        // Always use the time of the entry, even if an earlier message has a later time because the clock was ahead.
        let timestamp_s = self.now_ms.div_euclid(1000);
        let (mut stored, mut senders) = (Vec::with_capacity(messages.len()), Vec::with_capacity(messages.len()));
        let mut names: Vec<Box<str>> = Vec::new();
        for ((decoded, client), (conn, named)) in messages.iter().zip(clients.iter().copied()).zip(frame.senders()) {
            let (message, bytes) = decoded;
            if let Some(earlier) = self.find(bucket, &row, decoded, client)? {
                stored.push(earlier);
                continue;
            }
            if row.claimed {
                stored.push(StoredAt { message_id: message.message_id, seq: 0, duplicate: false });
                continue;
            }
            if senders.is_empty() {
                self.begin(bucket, &mut row, timestamp_s)?;
                old.last_seq = row.last_seq;
            }
            row.last_seq += 1;
            row.last_message_id = message.message_id;
            self.batch.put(Cf::Msg, keys::msg(bucket, ChannelNumber(row.number), row.last_seq), encode_row(timestamp_s, bytes));
            self.put_index(bucket, &row, message, bytes, client);
            self.put_sender(bucket, &mut row, message.from_uid);
            stored.push(StoredAt { message_id: message.message_id, seq: row.last_seq, duplicate: false });
            if !named.is_empty() {
                names.resize(senders.len(), "".into());
                names.push(named.into());
            }
            senders.push(conn.0);
        }
        if row.claimed && stored.iter().all(|message| message.seq == 0) {
            return Ok((ChannelResult::Refused(Refusal::importing()), None));
        }
        let result = ChannelResult::Stored { timestamp_s, messages: stored };
        let count = row.last_seq - old.last_seq;
        if count == 0 {
            return Ok((result, None));
        }
        row.last_ms = self.restores.time_ms(self.now_ms);
        self.put_row(&key, row);
        touch(self.batch, bucket, &old, &row);
        if !frame.channel_id.ends_with(CMD_SUFFIX) {
            self.batch.wrote(bucket, row.last_ms);
        }
        if !names.is_empty() {
            names.resize(senders.len(), "".into());
        }
        if senders.iter().all(|conn| *conn == 0) {
            senders.clear();
        }
        let item = JournalItem {
            bucket: bucket.index(),
            kind: frame.channel_type.0,
            id: frame.channel_id.into(),
            number: row.number,
            first_seq: old.last_seq + 1,
            count: len_u32(usize::try_from(count).unwrap_or(usize::MAX)),
            senders,
            named: names,
        };
        Ok((result, Some(item)))
    }

    /// Stores the row of a channel that has new messages.
    fn put_row(&mut self, key: &[u8], row: ChanRow) {
        self.batch.put(Cf::Chan, key, row.encode());
        self.cache.put(key, row);
        *self.newest_id = row.last_message_id.max(*self.newest_id);
    }

    /// Prepares the row for the first new message of a frame.
    fn begin(&mut self, bucket: Bucket, row: &mut ChanRow, timestamp_s: i64) -> Result<(), StoreError> {
        let gap = self.gap(bucket, row)?;
        if gap > 0 {
            // Rows of the first release cannot record a gap, so the row is converted.
            row.senders.get_or_insert_default();
        }
        if row.number == 0 {
            row.number = *self.next_number;
            row.first_seq = row.last_seq + 1;
            *self.next_number += 1;
        }
        if row.first_seq <= row.last_seq {
            let next = row.last_seq + gap + 1;
            self.skip(bucket, row, next);
            return Ok(());
        }
        // The channel has no older messages.
        row.last_seq += gap;
        row.first_seq = row.last_seq + 1;
        let known = self.senders || row.senders.is_some();
        row.first_s = if known { u32::try_from(timestamp_s).unwrap_or(0) } else { 0 };
        Ok(())
    }

    /// Number of sequence numbers to skip, because clients may know them from before a restore.
    fn gap(&self, bucket: Bucket, row: &ChanRow) -> Result<u64, StoreError> {
        let gap = if row.number == 0 {
            self.restores.gap_of_unknown(self.now_ms)
        } else if self.restores.concern(row) {
            let kept = row.first_seq..row.last_seq + 1;
            let gone = count_newest(self.db, bucket, row, &kept, self.overlay.gone(row.number, kept.start))?;
            self.restores.gap_of(row, (kept.end - kept.start).saturating_sub(gone))
        } else {
            0
        };
        // The frame must still fit below the largest sequence number.
        Ok(gap.min(MESSAGE_SEQ_MAX.saturating_sub(row.last_seq + u64::from(u16::MAX))))
    }

    /// Writes the index row of a message: by client number if there is one, otherwise by id.
    fn put_index(&mut self, bucket: Bucket, row: &ChanRow, message: &Message<'_>, bytes: &[u8], client: Option<ClientNo>) {
        let (number, seq) = (row.number, row.last_seq);
        let Some(client) = client else {
            self.batch.put(Cf::Idx, keys::idx_message_id(bucket, message.message_id), encode_place(number, seq));
            self.overlay.ids.insert((bucket.index(), message.message_id), (number, seq));
            return;
        };
        self.batch.put(Cf::Idx, keys::idx_client_no(bucket, ChannelNumber(number), client), seq.to_be_bytes());
        self.overlay.clients.insert((number, client), seq);
        // A repeated message with this client number is compared with these bytes.
        self.overlay.messages.insert((number, seq), self.command.slice_ref(bytes));
    }

    /// Records the sender of the newest message in the channel's row, which is written anyway. The row has space for four senders. A fifth one
    /// replaces the oldest, which then gets an index row.
    fn put_sender(&mut self, bucket: Bucket, row: &mut ChanRow, uid: &str) {
        // Once a row stores senders, they are always kept up to date.
        if !self.senders && row.senders.is_none() {
            return;
        }
        // Converts the row even if this sender is not recorded: the version of a row must not depend on whether it was read or cached.
        let senders = row.senders.get_or_insert_default();
        if uid.is_empty() || uid == SYSTEM_UID {
            return;
        }
        if let Some(pushed_out) = senders.wrote(Sender { uid: keys::hash_uid(uid), seq: seq_u32(row.last_seq) }) {
            let key = keys::idx_own(bucket, ChannelNumber(row.number), pushed_out.uid);
            self.batch.put(Cf::Idx, key, u64::from(pushed_out.seq).to_be_bytes());
        }
    }

    /// Finds the stored copy of a repeated message.
    fn find(&self, bucket: Bucket, row: &ChanRow, again: &Decoded<'_>, client: Option<ClientNo>) -> Result<Option<StoredAt>, StoreError> {
        let message = &again.0;
        if row.number == 0 {
            return Ok(None);
        }
        let Some(client) = client else {
            let place = self.place(bucket, message.message_id)?;
            let here = place.filter(|(number, seq)| *number == row.number && *seq >= row.first_seq);
            return Ok(here.map(|(_, seq)| StoredAt { message_id: message.message_id, seq, duplicate: true }));
        };
        let number = row.number;
        let seq = match self.overlay.clients.get(&(number, client)) {
            Some(seq) => Some(*seq),
            None => match self.overlay.stored.get(&(number, client)) {
                Some(seq) => *seq,
                None => {
                    let value = self.db.get(Cf::Idx, keys::idx_client_no(bucket, ChannelNumber(number), client))?;
                    value.map(|value| decode_seq(&value)).transpose()?
                }
            },
        };
        // The index row of a trimmed message may still exist, on this node or on another one.
        let Some(seq) = seq.filter(|seq| *seq >= row.first_seq) else { return Ok(None) };
        if let Some(message_id) = self.gone(bucket, row, seq)? {
            return Ok(Some(StoredAt { message_id, seq, duplicate: true }));
        }
        let same = |bytes: &[u8]| {
            let first = Message::decode(bytes).map_err(|_| StoreError::Shape { what: "message row" })?;
            let same_number = first.from_uid == message.from_uid && first.client_msg_no == message.client_msg_no;
            let equal = same_number && same_payload(&(first, bytes), again);
            Ok(equal.then_some(StoredAt { message_id: first.message_id, seq, duplicate: true }))
        };
        if let Some(bytes) = self.overlay.messages.get(&(number, seq)) {
            return same(bytes);
        }
        match self.db.get(Cf::Msg, keys::msg(bucket, ChannelNumber(number), seq))? {
            Some(value) => same(decode_row(&value).map_err(|_| StoreError::Shape { what: "message row" })?.1),
            None => Ok(None),
        }
    }

    /// Id of an individually deleted message.
    fn gone(&self, bucket: Bucket, row: &ChanRow, seq: u64) -> Result<Option<i64>, StoreError> {
        match self.overlay.gone.get(&(row.number, seq)) {
            Some(gone) => Ok(gone.deleted()),
            None => deleted(self.db, bucket, row, seq),
        }
    }

    fn place(&self, bucket: Bucket, message_id: i64) -> Result<Option<(u64, u64)>, StoreError> {
        if let Some(place) = self.overlay.ids.get(&(bucket.index(), message_id)) {
            return Ok(Some(*place));
        }
        let value = self.db.get(Cf::Idx, keys::idx_message_id(bucket, message_id))?;
        value.map(|value| decode_place(&value)).transpose()
    }
}

/// Checks a channel id, and returns its bucket.
///
/// # Errors
/// The id is empty or too long.
pub(crate) fn check_channel(id: &str) -> Result<Bucket, Refusal> {
    if id.is_empty() {
        return Err(Refusal::rejected("channel id is empty"));
    }
    if id.len() > CHANNEL_ID_BYTES_MAX {
        return Err(Refusal::too_large("channel id is too long"));
    }
    Ok(Bucket::of(wk_types::channel::base_id(id)))
}

/// Checks the messages of a frame: at least one, each complete, with an id, and within the size limits.
///
/// # Errors
/// The first problem that was found.
pub(crate) fn check_messages<'f>(frame: &ChannelBatch<'f>) -> Result<Vec<Decoded<'f>>, Refusal> {
    if frame.count == 0 {
        return Err(Refusal::rejected("batch has no message"));
    }
    let mut messages = Vec::with_capacity(usize::from(frame.count));
    for bytes in frame.messages() {
        messages.push(check_message(bytes.map_err(|_| Refusal::rejected("batch ends inside a message"))?)?);
    }
    Ok(messages)
}

fn check_message(bytes: &[u8]) -> Result<Decoded<'_>, Refusal> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(Refusal::too_large("message is too large"));
    }
    let mut r = Reader::new(bytes);
    let message = Message::read(&mut r).map_err(|_| Refusal::rejected("message is broken"))?;
    if message.message_id <= 0 || !matches!(r.rest().len(), 0 | SENT_BYTES) {
        return Err(Refusal::rejected("message has no id, or has trailing bytes"));
    }
    Ok((message, bytes))
}
