//! Messages of the channels, and the journal of their appends.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::RangeInclusive;

use bytes::{Bytes, BytesMut};
use wk_link::codec::Reader;
use wk_link::record::{ChannelBatch, EditInfo, Message, StoredMessage, encode_row, encode_with_original_hash};
use wk_proto::cluster::v1 as pb;
use wk_types::{Bucket, ChannelKey, MessageId};

use super::{APPEND_TIME_S, SortKey, channel_ref, ref_key, sort_key, to_u32};

/// Time of each edit. Unit: ms since 1970.
const EDIT_TIME_MS: i64 = 5;

#[derive(Debug)]
pub(super) struct LogEntry {
    pub(super) id: MessageId,
    /// The encoded message, followed by its last edit.
    bytes: Vec<u8>,
    time_ms: i64,
    is_deleted: bool,
}

/// A message to append, with the connection of its sender and the channel id that the sender used.
struct NewMessage<'a> {
    bytes: &'a [u8],
    conn: u64,
    sender_channel_id: &'a str,
}

#[derive(Debug)]
struct JournalRow {
    channel: SortKey,
    bucket: Bucket,
    seqs: Vec<u32>,
    senders: Vec<u64>,
    sender_channel_ids: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Logs {
    channels: BTreeMap<SortKey, Vec<LogEntry>>,
    /// By raft group and index.
    journal: BTreeMap<(u32, u64), JournalRow>,
    /// By raft group.
    pub(super) applied_index: Vec<u64>,
    pub(super) edit_count: usize,
}

impl LogEntry {
    pub(super) fn decode(&self) -> Message<'_> {
        Message::decode(&self.bytes).expect("the message was decoded when it was appended")
    }

    pub(super) fn last_edit(&self) -> Option<EditInfo> {
        EditInfo::read(&self.bytes[self.decode().encoded_len()..])
    }

    fn encode_record(&self, out: &mut BytesMut, seq: u32) {
        StoredMessage::encode_from_row(out, seq.into(), &encode_row(self.time_ms / 1000, &self.bytes));
    }
}

impl Default for Logs {
    fn default() -> Self {
        Self::new(1)
    }
}

impl Logs {
    pub(super) fn new(groups: usize) -> Self {
        Self { channels: BTreeMap::new(), journal: BTreeMap::new(), applied_index: vec![0; groups], edit_count: 0 }
    }

    pub(super) fn messages(&self, channel: &SortKey) -> &[LogEntry] {
        self.channels.get(channel).map_or(&[], Vec::as_slice)
    }

    pub(super) fn all_messages(&self) -> impl Iterator<Item = &LogEntry> {
        self.channels.values().flatten()
    }

    pub(super) fn last_seq(&self, channel: &SortKey) -> u32 {
        to_u32(self.messages(channel).len())
    }

    pub(super) fn seq_of(&self, channel: &SortKey, id: MessageId) -> Option<u32> {
        (1..).zip(self.messages(channel)).find(|(_, message)| message.id == id).map(|(seq, _)| seq)
    }

    pub(super) fn last_journal_index(&self, group: u32) -> Option<u64> {
        self.journal.range((group, 0)..(group + 1, 0)).next_back().map(|((_, index), _)| *index)
    }

    pub(super) fn append(&mut self, request: &pb::AppendRequest) -> pb::AppendReply {
        let mut reader = Reader::new(&request.batches);
        let mut channels = Vec::new();
        while !reader.is_empty() {
            let batch = ChannelBatch::read(&mut reader).expect("the caller sends valid batches");
            let messages = batch.messages().zip(batch.senders()).map(|(bytes, (conn, sender_channel_id))| NewMessage {
                bytes: bytes.expect("the caller sends valid batches"),
                conn: conn.0,
                sender_channel_id,
            });
            let channel = ChannelKey::new(batch.channel_id, batch.channel_type);
            channels.push(self.append_batch(&channel, messages, APPEND_TIME_S * 1000));
        }
        pb::AppendReply { channels }
    }

    pub(super) fn append_one(&mut self, channel: &ChannelKey, bytes: &[u8], time_ms: i64) {
        self.append_batch(channel, [NewMessage { bytes, conn: 0, sender_channel_id: "" }], time_ms);
    }

    fn append_batch<'a>(
        &mut self,
        channel: &ChannelKey,
        messages: impl IntoIterator<Item = NewMessage<'a>>,
        time_ms: i64,
    ) -> pb::ChannelAppended {
        let key = sort_key(channel);
        let bucket = channel.bucket();
        let group = usize::from(bucket.index()) % self.applied_index.len();
        self.applied_index[group] += 1;
        let index = self.applied_index[group];
        let group = to_u32(group);
        let mut reply = pb::ChannelAppended { group, index, timestamp: time_ms / 1000, ..Default::default() };
        let mut row = JournalRow {
            channel: key.clone(),
            bucket,
            seqs: Vec::new(),
            senders: Vec::new(),
            sender_channel_ids: Vec::new(),
        };
        for NewMessage { bytes, conn, sender_channel_id } in messages {
            let id = Message::decode(bytes).expect("the caller sends valid messages").message_id;
            let existing_seq = self.seq_of(&key, id);
            if existing_seq.is_none() {
                let entry = LogEntry { id, bytes: bytes.to_vec(), time_ms, is_deleted: false };
                self.channels.entry(key.clone()).or_default().push(entry);
                row.seqs.push(self.last_seq(&key));
                row.senders.push(conn);
                row.sender_channel_ids.push(sender_channel_id.to_owned());
            }
            reply.message_ids.push(id);
            reply.message_seqs.push(existing_seq.unwrap_or(self.last_seq(&key)).into());
            reply.duplicates.push(existing_seq.is_some());
        }
        if !row.seqs.is_empty() {
            self.journal.insert((group, index), row);
        }
        reply
    }

    pub(super) fn delete(&mut self, channel: &SortKey, seq: u32) {
        if let Some(message) = self.channels.get_mut(channel).and_then(|log| log.get_mut(seq as usize - 1)) {
            message.is_deleted = true;
        }
    }

    pub(super) fn edit(&mut self, request: &pb::EditRequest) -> pb::EditReply {
        let log = self.channels.get_mut(&ref_key(request.channel.clone())).expect("the edited channel exists");
        let entry = &mut log[to_u32(request.message_seq) as usize - 1];
        let last_edit = entry.last_edit();
        let version = last_edit.map_or(0, |edit| edit.version);
        let mut hasher = DefaultHasher::new();
        (&request.request_id, &request.payload).hash(&mut hasher);
        let request_hash = hasher.finish();
        let done = |version| pb::EditReply { result: pb::EditResult::Done.into(), version, time_ms: EDIT_TIME_MS };
        let is_repeated = last_edit.is_some_and(|edit| edit.request_hash == request_hash);
        if is_repeated && version == request.expected_version + 1 {
            return done(version);
        }
        if version != request.expected_version {
            return pb::EditReply { result: pb::EditResult::Conflict.into(), version, time_ms: 0 };
        }
        let message = Message { payload: &request.payload, ..entry.decode() };
        let mut edited = BytesMut::from(&encode_with_original_hash(&message, Some(1))[..]);
        EditInfo { version: version + 1, time_ms: EDIT_TIME_MS, request_hash, change: pb::MessageChange::Unspecified }
            .encode(&mut edited);
        entry.bytes = edited.to_vec();
        self.edit_count += 1;
        done(version + 1)
    }

    /// Sequence and time of the newest message that was not deleted.
    pub(super) fn newest_remaining(&self, channel: &SortKey) -> Option<(u32, i64)> {
        let remaining = (1..).zip(self.messages(channel)).filter(|(_, message)| !message.is_deleted);
        remaining.last().map(|(seq, message)| (seq, message.time_ms))
    }

    pub(super) fn head(&self, query: &pb::HeadQuery) -> pb::Head {
        let Some(log) = self.channels.get(&ref_key(query.channel.clone())) else { return pb::Head::default() };
        let with_seqs = || (1_u32..).zip(log);
        let own_seqs = with_seqs().filter(|(_, message)| message.decode().from_uid == query.uid).map(|(seq, _)| seq);
        let last_sent_seq = own_seqs.max().unwrap_or(0);
        let floor = query.count_after_seq.unwrap_or(query.after_seq).max(last_sent_seq);
        let seqs: Vec<u32> = with_seqs().filter(|(_, message)| !message.is_deleted).map(|(seq, _)| seq).collect();
        let newer_count = (query.newest_count as usize).checked_sub(1);
        pb::Head {
            newest_start_seq: newer_count.map_or(0, |count| seqs.iter().nth_back(count).copied().unwrap_or(1)),
            first: 1,
            last: to_u32(log.len()),
            first_ms: log.first().map_or(0, |message| message.time_ms),
            last_ms: log.last().map_or(0, |message| message.time_ms),
            last_sent_seq,
            missing_count: to_u32(with_seqs().filter(|(seq, message)| *seq > floor && message.is_deleted).count()),
            ..pb::Head::default()
        }
    }

    pub(super) fn read(&self, request: pb::ReadRequest) -> pb::ReadReply {
        let channel = ref_key(request.channel);
        let last = if request.last == 0 { u32::MAX } else { to_u32(request.last) };
        let (count, records) = self.records(&channel, to_u32(request.first)..=last, request.limit, request.newest);
        pb::ReadReply { count, records, last_seq: self.last_seq(&channel).into(), has_reactions: false }
    }

    /// The newest messages after `after_seq`.
    pub(super) fn recent(&self, channel: &SortKey, head: pb::Head, after_seq: u32, limit: u32) -> pb::RecentMessages {
        let (count, records) = self.records(channel, after_seq + 1..=u32::MAX, limit, true);
        pb::RecentMessages { head: Some(head), count, records }
    }

    fn records(&self, channel: &SortKey, seqs: RangeInclusive<u32>, limit: u32, from_newest: bool) -> (u32, Bytes) {
        let log = (1..).zip(self.messages(channel));
        let found: Vec<_> = log.filter(|(seq, message)| seqs.contains(seq) && !message.is_deleted).collect();
        let count = found.len().min(limit as usize);
        let page = if from_newest { &found[found.len() - count..] } else { &found[..count] };
        let mut records = BytesMut::new();
        for (seq, message) in page {
            message.encode_record(&mut records, *seq);
        }
        (to_u32(count), records.freeze())
    }

    pub(super) fn journal(&self, request: &pb::JournalRequest) -> pb::JournalReply {
        let is_requested = |index: u64, row: &JournalRow| {
            let position = request.buckets.iter().position(|bucket| *bucket == u32::from(row.bucket.index()));
            let is_unread = |position| request.after_each.get(position).is_none_or(|after: &u64| index > *after);
            request.buckets.is_empty() || position.is_some_and(is_unread)
        };
        let rows = self.journal.range((request.group, request.after + 1)..(request.group + 1, 0));
        let entries = rows.filter(|((_, index), row)| is_requested(*index, row)).map(|((_, index), row)| {
            let mut records = BytesMut::new();
            for seq in &row.seqs {
                self.messages(&row.channel)[*seq as usize - 1].encode_record(&mut records, *seq);
            }
            pb::JournalEntry {
                index: *index,
                channel: Some(channel_ref(row.channel.clone())),
                count: to_u32(row.seqs.len()),
                records: records.freeze(),
                senders: row.senders.clone(),
                sender_channel_ids: row.sender_channel_ids.clone(),
                ..Default::default()
            }
        });
        let upto = self.applied_index[request.group as usize];
        pb::JournalReply { entries: entries.collect(), upto, groups: to_u32(self.applied_index.len()) }
    }
}
