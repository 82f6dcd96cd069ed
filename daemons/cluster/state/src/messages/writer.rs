//! Stores the messages of one entry: finds duplicates, assigns sequence numbers, and writes rows.

mod backfill;
mod edit;
mod import;
mod react;
mod refusals;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use hashbrown::HashMap;
use wk_link::codec::Reader;
use wk_link::record::{
    ChannelBatch, Message, ORIGINAL_HASH_BYTES, decode_row, encode_row, is_refusal, original_payload_hash,
};
use wk_store::keys::{ClientMsgHash, IDX_CLIENT_MSG_NO_BYTES, hash_payload};
use wk_store::{Batch, Cf, ChannelNumber, DataDb, ListKind, StoreError, keys};
use wk_types::channel::{CMD_SUFFIX, SYSTEM_UID};
use wk_types::{Bucket, ChannelType, MessageId};

use super::cache::ChannelCache;
use super::counts::CountWriter;
use super::expiry_index::{ExpiryEntry, ExpiryRow, ExpiryWriter};
use super::mentions::MentionWriter;
use super::reactions::ReactionWriter;
use super::response::{ChannelResult, StoredAt};
use super::restore_gap::RestoreHistory;
use super::rows::{ChannelRow, JournalItem, Tombstone, decode_location, decode_seq, encode_location, len_u32, seq_u32};
use super::senders::LastSent;
use super::seq_index::Layer;
use super::tombstones::{count_missing_in_newest, deleted_message_id, overlap};
use super::unread;
use crate::error::RequestRefusal;
use crate::limits::{CHANNEL_ID_BYTES_MAX, MESSAGE_BYTES_MAX, MESSAGE_SEQ_MAX};

pub use edit::check_edit;
pub use import::check_import;

/// Key by which a duplicate is recognized. `None`: it has no `client_msg_no`, so its id is used.
fn dedup_key((message, bytes): &DecodedMessage<'_>) -> Option<ClientMsgHash> {
    if message.client_msg_no.is_empty() {
        return None;
    }
    Some(match original_payload_hash(message, bytes) {
        Some(payload_hash) => ClientMsgHash {
            msg_no_hash: ClientMsgHash::hash_msg_no(message.from_uid, message.client_msg_no),
            payload_hash,
        },
        None => ClientMsgHash::for_message(message.from_uid, message.client_msg_no, message.payload),
    })
}

/// Whether two messages were sent with the same payload. If a hook has changed the payload, only the hash of the
/// original is stored.
fn is_same_payload(stored: &DecodedMessage<'_>, candidate: &DecodedMessage<'_>) -> bool {
    let sent_hash = |(message, bytes): &DecodedMessage<'_>| original_payload_hash(message, bytes);
    match (sent_hash(stored), sent_hash(candidate)) {
        (None, None) => stored.0.payload == candidate.0.payload,
        (stored_hash, candidate_hash) => {
            stored_hash.unwrap_or_else(|| hash_payload(stored.0.payload))
                == candidate_hash.unwrap_or_else(|| hash_payload(candidate.0.payload))
        }
    }
}

/// Index rows and messages of the current batch. Reads look here first, so that the result of a command does not depend
/// on where the batch began.
#[derive(Debug, Default)]
pub(super) struct BatchOverlay {
    /// (channel number, `client_msg_no`) → sequence.
    seq_by_hash: HashMap<(u64, ClientMsgHash), u64>,
    /// (bucket, message id) → (channel number, sequence).
    location_by_id: HashMap<(u16, i64), (u64, u64)>,
    /// (channel number, sequence) → encoded message, if it has a `client_msg_no` or was edited.
    messages: HashMap<(u64, u64), Bytes>,
    /// (channel number, sequence) → deleted message, or skipped numbers that end at this sequence.
    tombstones: BTreeMap<(u64, u64), Tombstone>,
    /// (channel number, `client_msg_no`) → stored sequence, or `None` if there is none. Read in advance by
    /// [`MessageWriter::prefetch`].
    prefetched: HashMap<(u64, ClientMsgHash), Option<u64>>,
    /// Key of a row of refusals → its id.
    refused_ids: HashMap<[u8; 5], MessageId>,
    pub(super) mentions: MentionWriter,
    pub(super) reactions: ReactionWriter,
    pub(super) expiry: ExpiryWriter,
    pub(super) counts: CountWriter,
    /// Encoded [`ChangeRow`](super::changes::ChangeRow) of the entry that is being applied.
    pub(super) change_row: Option<BytesMut>,
}

impl BatchOverlay {
    pub(super) fn clear(&mut self) {
        self.seq_by_hash.clear();
        self.location_by_id.clear();
        self.messages.clear();
        self.tombstones.clear();
        self.prefetched.clear();
        self.refused_ids.clear();
        self.mentions.clear();
        self.reactions.clear();
        self.counts.clear();
        self.change_row = None;
    }

    /// Whether the batch has index rows of this channel.
    pub(super) fn has_channel(&self, bucket: Bucket, channel_number: u64) -> bool {
        let channels = self
            .seq_by_hash
            .keys()
            .map(|(channel, _)| channel)
            .chain(self.location_by_id.values().map(|(channel, _)| channel));
        channels
            .chain(self.tombstones.keys().map(|(channel, _)| channel))
            .chain(self.messages.keys().map(|(channel, _)| channel))
            .any(|channel| *channel == channel_number)
            || self.reactions.has_channel(bucket, channel_number)
    }

    /// Number of sequence numbers in `seqs` whose messages the current batch deletes, or that it skips.
    pub(super) fn count_missing(&self, channel_number: u64, seqs: &Range<u64>) -> u64 {
        self.tombstones(channel_number, seqs.start)
            .take_while(|missing| missing.start < seqs.end)
            .map(|missing| overlap(&missing, seqs))
            .sum()
    }

    /// Ranges of sequence numbers without a message, from `from` on, one for each row of the current batch.
    fn tombstones(&self, channel_number: u64, from: u64) -> impl Iterator<Item = Range<u64>> {
        self.tombstones
            .range((channel_number, from)..=(channel_number, u64::MAX))
            .map(|((_, last), tombstone)| tombstone.seqs(*last))
    }

    /// Records that a message is deleted individually.
    pub(super) fn mark_deleted(&mut self, channel_number: u64, seq: u64, message_id: i64) {
        self.messages.remove(&(channel_number, seq));
        self.tombstones.insert((channel_number, seq), Tombstone::Deleted(message_id));
    }
}

/// Row of a channel. An unknown channel has the number 0.
pub(super) fn load_channel(db: &DataDb, cache: &mut ChannelCache, key: &[u8]) -> Result<ChannelRow, StoreError> {
    if let Some(row) = cache.get(key) {
        return Ok(row);
    }
    let row = db.get(Cf::Chan, key)?.map_or(Ok(ChannelRow::default()), |value| ChannelRow::decode(&value))?;
    cache.put(key, row);
    Ok(row)
}

/// Marks the bucket as changed if this change can affect the list of channels sorted by their oldest message.
pub(super) fn mark_list_changed(batch: &mut Batch, bucket: Bucket, old: &ChannelRow, new: &ChannelRow) {
    if (old.channel_number, old.first_time_s) != (new.channel_number, new.first_time_s) {
        batch.mark_list_changed(ListKind::ChannelLogs, bucket);
    }
}

/// Decoded message with its bytes.
pub(crate) type DecodedMessage<'f> = (Message<'f>, &'f [u8]);

/// Frame that was checked without reading stored rows: its bucket, its messages, and the keys by which duplicates are
/// recognized.
pub(super) struct CheckedFrame<'f> {
    frame: ChannelBatch<'f>,
    messages: Result<(Bucket, Vec<DecodedMessage<'f>>), RequestRefusal>,
    hashes: Vec<Option<ClientMsgHash>>,
}

/// Index row by `client_msg_no`: its key in [`BatchOverlay::prefetched`], and its database key.
type PrefetchKey = ((u64, ClientMsgHash), [u8; IDX_CLIENT_MSG_NO_BYTES]);

impl CheckedFrame<'_> {
    /// Adds the keys of the index rows by which duplicates are found.
    fn add_prefetch_keys(&self, bucket: Bucket, row: &ChannelRow, prefetch_keys: &mut Vec<PrefetchKey>) {
        if row.channel_number != 0 {
            let key = |hash| keys::idx_client_msg_no(bucket, ChannelNumber(row.channel_number), hash);
            prefetch_keys.extend(self.hashes.iter().flatten().map(|hash| ((row.channel_number, *hash), key(*hash))));
        }
    }
}

/// State that is needed to store the frames of one entry.
pub(super) struct MessageWriter<'a> {
    pub(super) db: &'a DataDb,
    pub(super) batch: &'a mut Batch,
    pub(super) overlay: &'a mut BatchOverlay,
    pub(super) cache: &'a mut ChannelCache,
    /// Next channel number of the group.
    pub(super) next_channel_number: &'a mut u64,
    /// Newest message id that was stored.
    pub(super) newest_id: &'a mut MessageId,
    /// Highest message id that was refused.
    pub(super) refused_id_max: &'a mut MessageId,
    /// New temporary channels begin after this sequence number, see [`super::remove`].
    pub(super) removed_seq_max: u64,
    /// Restores of the group, see [`super::restore_gap`].
    pub(super) restores: &'a RestoreHistory,
    /// Shard of the group, and number of shards.
    pub(super) shard_and_count: (u16, u16),
    /// Bytes of the command. The overlay keeps slices of it instead of copies.
    pub(super) command: &'a Bytes,
    pub(super) now_ms: i64,
    /// Whether the rows of channels keep their last senders.
    pub(super) track_senders: bool,
    /// Whether mentions, expiring messages and messages without the red dot are indexed.
    pub(super) track_chat_state: bool,
}

impl MessageWriter<'_> {
    /// Decodes the frames of an entry. Also returns false if invalid bytes follow the last valid frame.
    pub(super) fn decode_frames<'f>(&self, frames: &'f [u8]) -> (Vec<CheckedFrame<'f>>, bool) {
        let mut checked = Vec::new();
        let mut reader = Reader::new(frames);
        while !reader.is_empty() {
            let Ok(frame) = ChannelBatch::read(&mut reader) else { return (checked, false) };
            let messages = self.check_frame(&frame);
            let hashes = messages.iter().flat_map(|(_, messages)| messages).map(dedup_key).collect();
            checked.push(CheckedFrame { frame, messages, hashes });
        }
        (checked, true)
    }

    /// Stores one frame. The journal item describes the new messages. `None`: there are none.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(super) fn write_frame(
        &mut self,
        checked: &CheckedFrame<'_>,
    ) -> Result<(ChannelResult, Option<JournalItem>), StoreError> {
        match &checked.messages {
            Ok((bucket, messages)) => self.write_messages(*bucket, &checked.frame, messages, &checked.hashes),
            Err(refusal) => Ok((ChannelResult::Refused(refusal.clone()), None)),
        }
    }

    /// Prefetches rows in two batch reads: first the channel rows that are not cached, then the index rows of all
    /// `client_msg_no`s. This saves a separate read for each message. It is only an optimization: rows that are missing
    /// here are read later.
    ///
    /// # Errors
    /// A read has failed.
    pub(super) fn prefetch(&mut self, frames: &[CheckedFrame<'_>]) -> Result<(), StoreError> {
        let mut prefetch_keys = Vec::new();
        let mut uncached = Vec::new();
        for checked in frames {
            let Ok((bucket, _)) = &checked.messages else { continue };
            let key = keys::chan(*bucket, checked.frame.channel_type.0, checked.frame.channel_id.as_bytes());
            match self.cache.get(&key) {
                Some(row) => checked.add_prefetch_keys(*bucket, &row, &mut prefetch_keys),
                None => uncached.push((key, *bucket, checked)),
            }
        }
        if uncached.len() > 1 {
            let db_keys: Vec<_> = uncached.iter().map(|(key, ..)| key).collect();
            for ((key, bucket, checked), value) in uncached.iter().zip(self.db.multi_get(Cf::Chan, &db_keys)?) {
                let row = value.map_or(Ok(ChannelRow::default()), |value| ChannelRow::decode(&value))?;
                self.cache.put(key, row);
                checked.add_prefetch_keys(*bucket, &row, &mut prefetch_keys);
            }
        }
        if prefetch_keys.len() < 2 {
            return Ok(());
        }
        let db_keys: Vec<_> = prefetch_keys.iter().map(|(_, key)| key).collect();
        for ((overlay_key, _), value) in prefetch_keys.iter().zip(self.db.multi_get(Cf::Idx, &db_keys)?) {
            self.overlay.prefetched.insert(*overlay_key, value.map(|value| decode_seq(&value)).transpose()?);
        }
        Ok(())
    }

    /// Checks a frame without reading stored rows.
    fn check_frame<'f>(&self, frame: &ChannelBatch<'f>) -> Result<(Bucket, Vec<DecodedMessage<'f>>), RequestRefusal> {
        Ok((self.check_bucket(frame.channel_id)?, check_messages(frame)?))
    }

    /// Bucket of a channel, if it belongs to this group.
    fn check_bucket(&self, id: &str) -> Result<Bucket, RequestRefusal> {
        let bucket = check_channel_id(id)?;
        if bucket.index() % self.shard_and_count.1 != self.shard_and_count.0 {
            return Err(RequestRefusal::rejected("channel belongs to another shard"));
        }
        Ok(bucket)
    }

    fn write_messages(
        &mut self,
        bucket: Bucket,
        frame: &ChannelBatch<'_>,
        messages: &[DecodedMessage<'_>],
        hashes: &[Option<ClientMsgHash>],
    ) -> Result<(ChannelResult, Option<JournalItem>), StoreError> {
        let key = keys::chan(bucket, frame.channel_type.0, frame.channel_id.as_bytes());
        let mut old = load_channel(self.db, self.cache, &key)?;
        if old.channel_number == 0 && frame.channel_type == ChannelType::TEMP {
            old.last_seq = self.removed_seq_max;
        }
        if old.last_seq + messages.len() as u64 > MESSAGE_SEQ_MAX {
            return Ok((ChannelResult::Refused(RequestRefusal::rejected("channel has no sequences left")), None));
        }
        let mut row = old;
        // Always use the time of the entry, even if an earlier message has a later time because the clock was ahead.
        let timestamp_s = self.now_ms.div_euclid(1000);
        let mut stored = Vec::with_capacity(messages.len());
        let mut sender_conns = Vec::with_capacity(messages.len());
        let mut sender_channel_ids: Vec<Box<str>> = Vec::new();
        for ((decoded, hash), (conn, sender_channel_id)) in
            messages.iter().zip(hashes.iter().copied()).zip(frame.senders())
        {
            let (message, bytes) = decoded;
            if let Some(original) = self.find_duplicate(bucket, &row, decoded, hash)? {
                stored.push(original);
                continue;
            }
            let is_refused = self.apply_refusal(bucket, frame, decoded, hash)?;
            if is_refused || row.claimed_by_import {
                stored.push(StoredAt { message_id: message.message_id, seq: 0, duplicate: is_refused });
                continue;
            }
            if sender_conns.is_empty() {
                self.prepare_row(bucket, &mut row, timestamp_s)?;
                old.last_seq = row.last_seq;
            }
            row.last_seq += 1;
            row.last_message_id = message.message_id;
            self.batch.put(
                Cf::Msg,
                keys::msg(bucket, ChannelNumber(row.channel_number), row.last_seq),
                encode_row(timestamp_s, bytes),
            );
            self.put_index(bucket, &row, message, bytes, hash);
            self.put_sender(bucket, &mut row, message.from_uid);
            if self.track_chat_state {
                if unread::is_silent(message.flags) {
                    self.put_silent(bucket, &mut row)?;
                }
                let seq = row.last_seq;
                self.overlay.mentions.add(self.batch, bucket, &mut row, seq, message);
                self.put_expiry(bucket, (frame.channel_type.0, frame.channel_id), &row, message, self.now_ms);
            }
            stored.push(StoredAt { message_id: message.message_id, seq: row.last_seq, duplicate: false });
            if !sender_channel_id.is_empty() {
                sender_channel_ids.resize(sender_conns.len(), "".into());
                sender_channel_ids.push(sender_channel_id.into());
            }
            sender_conns.push(conn.0);
        }
        if row.claimed_by_import && stored.iter().all(|message| message.seq == 0 && !message.duplicate) {
            return Ok((ChannelResult::Refused(RequestRefusal::importing()), None));
        }
        let result = ChannelResult::Stored { timestamp_s, messages: stored };
        let count = row.last_seq - old.last_seq;
        if count == 0 {
            return Ok((result, None));
        }
        row.last_time_ms = self.restores.clamp_time_ms(self.now_ms);
        self.put_row(&key, row);
        mark_list_changed(self.batch, bucket, &old, &row);
        if !frame.channel_id.ends_with(CMD_SUFFIX) {
            self.batch.record_message_time(bucket, row.last_time_ms);
        }
        if !sender_channel_ids.is_empty() {
            sender_channel_ids.resize(sender_conns.len(), "".into());
        }
        if sender_conns.iter().all(|conn| *conn == 0) {
            sender_conns.clear();
        }
        let item = JournalItem {
            bucket: bucket.index(),
            channel_type: frame.channel_type.0,
            channel_id: frame.channel_id.into(),
            channel_number: row.channel_number,
            first_seq: old.last_seq + 1,
            count: len_u32(usize::try_from(count).unwrap_or(usize::MAX)),
            sender_conns,
            sender_channel_ids,
        };
        Ok((result, Some(item)))
    }

    /// Stores the row of a channel that has new messages.
    fn put_row(&mut self, key: &[u8], row: ChannelRow) {
        self.batch.put(Cf::Chan, key, row.encode());
        self.cache.put(key, row);
        *self.newest_id = row.last_message_id.max(*self.newest_id);
    }

    /// Prepares the row for the first new message of a frame.
    fn prepare_row(&mut self, bucket: Bucket, row: &mut ChannelRow, timestamp_s: i64) -> Result<(), StoreError> {
        let gap = self.restore_gap(bucket, row)?;
        if gap > 0 {
            // Rows of the first release cannot record a gap, so the row is converted.
            row.senders.get_or_insert_default();
        }
        if row.channel_number == 0 {
            row.channel_number = *self.next_channel_number;
            row.first_seq = row.last_seq + 1;
            *self.next_channel_number += 1;
        }
        if row.first_seq <= row.last_seq {
            let next = row.last_seq + gap + 1;
            return self.skip_seqs(bucket, row, next);
        }
        // The channel has no older messages.
        row.last_seq += gap;
        row.first_seq = row.last_seq + 1;
        let records_time = self.track_senders || row.senders.is_some();
        row.first_time_s = if records_time { u32::try_from(timestamp_s).unwrap_or(0) } else { 0 };
        Ok(())
    }

    /// Number of sequence numbers to skip, because clients may know them from before a restore.
    fn restore_gap(&self, bucket: Bucket, row: &ChannelRow) -> Result<u64, StoreError> {
        let gap = if row.channel_number == 0 {
            self.restores.gap_for_new_channel(self.now_ms)
        } else if self.restores.affects(row) {
            let retained = row.first_seq..row.last_seq + 1;
            let missing = count_missing_in_newest(
                self.db,
                bucket,
                row,
                &retained,
                self.overlay.tombstones(row.channel_number, retained.start),
            )?;
            self.restores.gap_for_channel(row, (retained.end - retained.start).saturating_sub(missing))
        } else {
            0
        };
        // The frame must still fit below the largest sequence number.
        Ok(gap.min(MESSAGE_SEQ_MAX.saturating_sub(row.last_seq + u64::from(u16::MAX))))
    }

    /// Writes the index row of a message: by `client_msg_no` if there is one, otherwise by id.
    fn put_index(
        &mut self,
        bucket: Bucket,
        row: &ChannelRow,
        message: &Message<'_>,
        bytes: &[u8],
        hash: Option<ClientMsgHash>,
    ) {
        let channel_number = row.channel_number;
        let seq = row.last_seq;
        let Some(hash) = hash else {
            self.batch.put(
                Cf::Idx,
                keys::idx_message_id(bucket, message.message_id),
                encode_location(channel_number, seq),
            );
            self.overlay.location_by_id.insert((bucket.index(), message.message_id), (channel_number, seq));
            return;
        };
        self.batch.put(
            Cf::Idx,
            keys::idx_client_msg_no(bucket, ChannelNumber(channel_number), hash),
            seq.to_be_bytes(),
        );
        self.overlay.seq_by_hash.insert((channel_number, hash), seq);
        // A possible duplicate with this `client_msg_no` is compared with these bytes.
        self.overlay.messages.insert((channel_number, seq), self.command.slice_ref(bytes));
    }

    /// Records that the newest message of a channel is silent.
    fn put_silent(&mut self, bucket: Bucket, row: &mut ChannelRow) -> Result<(), StoreError> {
        self.overlay.counts.prepare(row);
        match unread::record_silent(self.batch, bucket, row) {
            Some(ended_run) => self.overlay.counts.insert(self.db, bucket, row, Layer::MissingOrSilent, ended_run),
            None => Ok(()),
        }
    }

    /// Indexes the newest message of a channel, if it expires.
    fn put_expiry(
        &mut self,
        bucket: Bucket,
        (channel_type, channel_id): (u8, &str),
        row: &ChannelRow,
        message: &Message<'_>,
        stored_ms: i64,
    ) {
        if message.expire != 0 {
            let expiry = ExpiryRow { lifetime_s: message.expire, channel_type, channel_id: channel_id.into() };
            self.overlay.expiry.add(
                self.batch,
                bucket,
                &ExpiryEntry::new(stored_ms, row.channel_number, row.last_seq, expiry),
            );
        }
    }

    /// Records the sender of the newest message in the channel's row, which is written anyway. The row has space for
    /// four senders. A fifth one replaces the oldest, which then gets an index row.
    fn put_sender(&mut self, bucket: Bucket, row: &mut ChannelRow, uid: &str) {
        // Once a row stores senders, they are always kept up to date.
        if !self.track_senders && row.senders.is_none() {
            return;
        }
        // Converts the row even if this sender is not recorded: the version of a row must not depend on whether it was
        // read or cached.
        let senders = row.senders.get_or_insert_default();
        if uid.is_empty() || uid == SYSTEM_UID {
            return;
        }
        if let Some(evicted) = senders.record(LastSent { uid_hash: keys::hash_uid(uid), seq: seq_u32(row.last_seq) }) {
            let key = keys::idx_sender_seq(bucket, ChannelNumber(row.channel_number), evicted.uid_hash);
            self.batch.put(Cf::Idx, key, u64::from(evicted.seq).to_be_bytes());
        }
    }

    /// Finds the stored message of which this one is a duplicate.
    fn find_duplicate(
        &self,
        bucket: Bucket,
        row: &ChannelRow,
        candidate: &DecodedMessage<'_>,
        hash: Option<ClientMsgHash>,
    ) -> Result<Option<StoredAt>, StoreError> {
        let message = &candidate.0;
        if row.channel_number == 0 {
            return Ok(None);
        }
        let Some(hash) = hash else {
            let location = self.locate_by_id(bucket, message.message_id)?;
            let in_channel =
                location.filter(|(channel_number, seq)| *channel_number == row.channel_number && *seq >= row.first_seq);
            return Ok(in_channel.map(|(_, seq)| StoredAt { message_id: message.message_id, seq, duplicate: true }));
        };
        let channel_number = row.channel_number;
        let seq = match self.overlay.seq_by_hash.get(&(channel_number, hash)) {
            Some(seq) => Some(*seq),
            None => match self.overlay.prefetched.get(&(channel_number, hash)) {
                Some(seq) => *seq,
                None => {
                    let value =
                        self.db.get(Cf::Idx, keys::idx_client_msg_no(bucket, ChannelNumber(channel_number), hash))?;
                    value.map(|value| decode_seq(&value)).transpose()?
                }
            },
        };
        // The index row of a trimmed message may still exist, on this node or on another one.
        let Some(seq) = seq.filter(|seq| *seq >= row.first_seq) else { return Ok(None) };
        if let Some(message_id) = self.deleted_id(bucket, row, seq)? {
            return Ok(Some(StoredAt { message_id, seq, duplicate: true }));
        }
        if let Some(bytes) = self.overlay.messages.get(&(channel_number, seq)) {
            return match_duplicate(bytes, seq, candidate);
        }
        match self.db.get(Cf::Msg, keys::msg(bucket, ChannelNumber(channel_number), seq))? {
            Some(value) => {
                let (_, bytes) = decode_row(&value).map_err(|_| StoreError::Malformed { what: "message row" })?;
                match_duplicate(bytes, seq, candidate)
            }
            None => Ok(None),
        }
    }

    /// Id of an individually deleted message.
    fn deleted_id(&self, bucket: Bucket, row: &ChannelRow, seq: u64) -> Result<Option<i64>, StoreError> {
        match self.overlay.tombstones.get(&(row.channel_number, seq)) {
            Some(tombstone) => Ok(tombstone.deleted_id()),
            None => deleted_message_id(self.db, bucket, row, seq),
        }
    }

    fn locate_by_id(&self, bucket: Bucket, message_id: i64) -> Result<Option<(u64, u64)>, StoreError> {
        if let Some(location) = self.overlay.location_by_id.get(&(bucket.index(), message_id)) {
            return Ok(Some(*location));
        }
        let value = self.db.get(Cf::Idx, keys::idx_message_id(bucket, message_id))?;
        value.map(|value| decode_location(&value)).transpose()
    }
}

/// Returns the place of the message that is stored as `bytes` at `seq`, if `candidate` repeats it.
fn match_duplicate(bytes: &[u8], seq: u64, candidate: &DecodedMessage<'_>) -> Result<Option<StoredAt>, StoreError> {
    let message = &candidate.0;
    let stored = Message::decode(bytes).map_err(|_| StoreError::Malformed { what: "message row" })?;
    let same_msg_no = stored.from_uid == message.from_uid && stored.client_msg_no == message.client_msg_no;
    let equal = same_msg_no && is_same_payload(&(stored, bytes), candidate);
    Ok(equal.then_some(StoredAt { message_id: stored.message_id, seq, duplicate: true }))
}

/// Checks a channel id, and returns its bucket.
///
/// # Errors
/// The id is empty or too long.
pub fn check_channel_id(id: &str) -> Result<Bucket, RequestRefusal> {
    if id.is_empty() {
        return Err(RequestRefusal::rejected("channel id is empty"));
    }
    if id.len() > CHANNEL_ID_BYTES_MAX {
        return Err(RequestRefusal::too_large("channel id is too long"));
    }
    Ok(Bucket::for_key(wk_types::channel::strip_cmd_suffix(id)))
}

/// Checks the messages of a frame: at least one, each complete, with an id, and within the size limits.
///
/// # Errors
/// The first problem that was found.
pub fn check_messages<'f>(frame: &ChannelBatch<'f>) -> Result<Vec<DecodedMessage<'f>>, RequestRefusal> {
    if frame.count == 0 {
        return Err(RequestRefusal::rejected("batch has no message"));
    }
    let mut messages = Vec::with_capacity(usize::from(frame.count));
    for bytes in frame.messages() {
        messages.push(check_message_or_refusal(
            bytes.map_err(|_| RequestRefusal::rejected("batch ends inside a message"))?,
        )?);
    }
    Ok(messages)
}

fn check_message(bytes: &[u8]) -> Result<DecodedMessage<'_>, RequestRefusal> {
    let (message, _) = check_message_or_refusal(bytes)?;
    if is_refusal(&message, bytes) {
        Err(RequestRefusal::rejected("message has trailing bytes"))
    } else {
        Ok((message, bytes))
    }
}

fn check_message_or_refusal(bytes: &[u8]) -> Result<DecodedMessage<'_>, RequestRefusal> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(RequestRefusal::too_large("message is too large"));
    }
    let mut reader = Reader::new(bytes);
    let message = Message::read(&mut reader).map_err(|_| RequestRefusal::rejected("message is broken"))?;
    let has_known_trailer = matches!(reader.rest().len(), 0 | ORIGINAL_HASH_BYTES) || is_refusal(&message, bytes);
    if message.message_id <= 0 || !has_known_trailer {
        return Err(RequestRefusal::rejected("message has no id, or has trailing bytes"));
    }
    Ok((message, bytes))
}
