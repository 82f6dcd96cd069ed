//! Formats of all keys in both databases (`docs/internals/storage.md` §1).
//!
//! All integers are big endian and of fixed width, and come first, so that keys are sorted by their fields. Each data
//! key begins with the bucket. So the data of a shard are a few contiguous ranges, which snapshots, moves and backups
//! require. No key contains a node id. Golden vectors: `testdata/keys/v2`. In format 1 the key by `client_msg_no` had
//! no payload hash. No release wrote format 1, so such a database is refused.

mod kinds;

use wk_types::Bucket;
pub use wk_types::hash::hash_payload;
use wk_types::hash::mix;

pub(crate) use kinds::IdxKind;
pub use kinds::{MetaTable, SysKind};

/// Version of the key format. It is stored once in `datadb`, and checked when the database is opened.
pub const FORMAT_VERSION: u32 = 2;

/// Raft group on this node: node group, slot group or channel group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GroupId(pub u32);

impl std::fmt::Display for GroupId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// Number of a channel, assigned by the state machine of its channel group. Unique in its bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ChannelNumber(pub u64);

/// Hashes in the key of an index row by `client_msg_no`. The payload is included, because the same number with another
/// payload is another message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ClientMsgHash {
    /// [`hash64`] of sender and `client_msg_no`.
    pub msg_no_hash: u64,
    /// [`hash_payload`] of the payload.
    pub payload_hash: u64,
}

impl ClientMsgHash {
    /// Calculates the hashes of a message.
    pub fn for_message(from_uid: &str, client_msg_no: &str, payload: &[u8]) -> Self {
        Self { msg_no_hash: Self::hash_msg_no(from_uid, client_msg_no), payload_hash: hash_payload(payload) }
    }

    /// Calculates only [`Self::msg_no_hash`].
    pub fn hash_msg_no(from_uid: &str, client_msg_no: &str) -> u64 {
        hash64(&[from_uid.as_bytes(), client_msg_no.as_bytes()])
    }
}

/// Length of the common prefix of all keys with one `client_msg_no`: bucket, kind, channel number, hash of sender and
/// number. Unit: bytes.
const IDX_CLIENT_MSG_PREFIX_BYTES: usize = 19;
/// Length of a key by `client_msg_no`: the prefix and the hash of the payload. Unit: bytes.
pub const IDX_CLIENT_MSG_NO_BYTES: usize = IDX_CLIENT_MSG_PREFIX_BYTES + 8;

/// Key of a `sys` row: kind, group.
pub fn sys(kind: SysKind, group: GroupId) -> [u8; 5] {
    let mut key = [0; 5];
    Writer(&mut key).u8(kind as u8).u32(group.0);
    key
}

/// Decodes a `sys` key.
pub fn sys_decode(key: &[u8]) -> Option<(SysKind, GroupId)> {
    let mut key = Reader(key);
    let kind = SysKind::from_byte(key.u8()?)?;
    let group = GroupId(key.u32()?);
    key.finish((kind, group))
}

/// Key of the format row.
pub fn format_version() -> [u8; 5] {
    sys(SysKind::Format, GroupId(0))
}

/// Key of a `chan` row: bucket, channel type, channel id bytes.
#[must_use]
pub fn chan(bucket: Bucket, kind: u8, id: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(3 + id.len());
    key.extend_from_slice(&bucket.index().to_be_bytes());
    key.push(kind);
    key.extend_from_slice(id);
    key
}

/// Decodes a `chan` key: bucket, channel type, channel id.
pub fn chan_decode(key: &[u8]) -> Option<(Bucket, u8, &[u8])> {
    let mut key = Reader(key);
    Some((key.bucket()?, key.u8()?, key.0))
}

/// Key of a `msg` row: bucket, channel number, sequence.
pub fn msg(bucket: Bucket, channel: ChannelNumber, seq: u64) -> [u8; 18] {
    let mut key = [0; 18];
    Writer(&mut key).u16(bucket.index()).u64(channel.0).u64(seq);
    key
}

/// Decodes a `msg` key.
pub fn msg_decode(key: &[u8]) -> Option<(Bucket, ChannelNumber, u64)> {
    let mut key = Reader(key);
    let fields = (key.bucket()?, ChannelNumber(key.u64()?), key.u64()?);
    key.finish(fields)
}

/// Key of the index row message id → (channel number, sequence number). Only messages without a `client_msg_no` have
/// one.
pub fn idx_message_id(bucket: Bucket, message_id: i64) -> [u8; 11] {
    let mut key = [0; 11];
    Writer(&mut key).idx(bucket, IdxKind::MessageId).u64(message_id.cast_unsigned());
    key
}

/// Key of the index row (sender, client message number, payload) → sequence number.
pub fn idx_client_msg_no(bucket: Bucket, channel: ChannelNumber, hash: ClientMsgHash) -> [u8; IDX_CLIENT_MSG_NO_BYTES] {
    let mut key = [0; IDX_CLIENT_MSG_NO_BYTES];
    Writer(&mut key).idx(bucket, IdxKind::ClientMsgNo).u64(channel.0).u64(hash.msg_no_hash).u64(hash.payload_hash);
    key
}

/// Prefix of the keys of all messages with one `client_msg_no`. `msg_no_hash`: [`ClientMsgHash::msg_no_hash`].
pub fn idx_client_msg_no_prefix(
    bucket: Bucket,
    channel: ChannelNumber,
    msg_no_hash: u64,
) -> [u8; IDX_CLIENT_MSG_PREFIX_BYTES] {
    let mut key = [0; IDX_CLIENT_MSG_PREFIX_BYTES];
    Writer(&mut key).idx(bucket, IdxKind::ClientMsgNo).u64(channel.0).u64(msg_no_hash);
    key
}

/// Key of the index row with the newest sequence number of a sender, for senders that are not in the `chan` row.
/// `sender_hash`: [`hash_uid`].
pub fn idx_sender_seq(bucket: Bucket, channel: ChannelNumber, sender_hash: u64) -> [u8; 19] {
    let mut key = [0; 19];
    Writer(&mut key).idx(bucket, IdxKind::SenderSeq).u64(channel.0).u64(sender_hash);
    key
}

/// Key of the index row for sequence numbers without a message. `seq`: the last sequence number that the row covers.
/// The value shows whether the row also covers earlier numbers.
pub fn idx_tombstone(bucket: Bucket, channel: ChannelNumber, seq: u64) -> [u8; 19] {
    let mut key = [0; 19];
    Writer(&mut key).idx(bucket, IdxKind::Tombstone).u64(channel.0).u64(seq);
    key
}

/// Key of the index row that maps the time of a message's last edit to its sequence number. Each edited message has one
/// such row. `time_ms` is in ms since 1970, and differs for each message of the channel.
pub fn idx_edited(bucket: Bucket, channel: ChannelNumber, time_ms: i64) -> [u8; 19] {
    let mut key = [0; 19];
    Writer(&mut key).idx(bucket, IdxKind::Edited).u64(channel.0).u64(time_ms.cast_unsigned());
    key
}

/// Key of the index row for consecutive messages without the red dot. `seq`: sequence number of the last of them. The
/// value is that of the first.
pub fn idx_silent_run(bucket: Bucket, channel: ChannelNumber, seq: u64) -> [u8; 19] {
    let mut key = [0; 19];
    Writer(&mut key).idx(bucket, IdxKind::SilentRun).u64(channel.0).u64(seq);
    key
}

/// Key of the index row for a mention. `target`: [`hash_uid`] of the user, or 0 for all members. The value is the hash
/// of the sender.
pub fn idx_mention(bucket: Bucket, channel: ChannelNumber, target: u64, seq: u64) -> [u8; 27] {
    let mut key = [0; 27];
    Writer(&mut key).idx(bucket, IdxKind::Mention).u64(channel.0).u64(target).u64(seq);
    key
}

/// Key of the index row that lists the targets of a message's [`idx_mention`] rows.
pub fn idx_mention_targets(bucket: Bucket, channel: ChannelNumber, seq: u64) -> [u8; 19] {
    let mut key = [0; 19];
    Writer(&mut key).idx(bucket, IdxKind::MentionTargets).u64(channel.0).u64(seq);
    key
}

/// Key of the row with a user's reaction to the message `seq`. `uid_hash`: [`hash_uid`].
pub fn idx_reaction(bucket: Bucket, channel: ChannelNumber, seq: u64, uid_hash: u64) -> [u8; 27] {
    let mut key = [0; 27];
    Writer(&mut key).idx(bucket, IdxKind::Reaction).u64(channel.0).u64(seq).u64(uid_hash);
    key
}

/// Key of the index row for the last change of a reaction. The value is `seq` and `uid_hash` of its [`idx_reaction`].
pub fn idx_reaction_change(bucket: Bucket, channel: ChannelNumber, reaction_seq: u64) -> [u8; 19] {
    let mut key = [0; 19];
    Writer(&mut key).idx(bucket, IdxKind::ReactionChange).u64(channel.0).u64(reaction_seq);
    key
}

/// Key of the row with the most used emoji of the message `seq`, if `emoji` is empty. Otherwise the key of the total of
/// an emoji that is not among them.
pub fn idx_reaction_total(bucket: Bucket, channel: ChannelNumber, seq: u64, emoji: &str) -> Vec<u8> {
    let mut prefix = [0; 19];
    Writer(&mut prefix).idx(bucket, IdxKind::ReactionTotal).u64(channel.0).u64(seq);
    [&prefix, emoji.as_bytes()].concat()
}

/// Key of the bitmaps of missing and silent sequence numbers. `seq`: the last sequence number that they cover.
pub fn idx_seq_leaf(bucket: Bucket, channel: ChannelNumber, seq: u64) -> [u8; 19] {
    let mut key = [0; 19];
    Writer(&mut key).idx(bucket, IdxKind::SeqLeaf).u64(channel.0).u64(seq);
    key
}

/// Key of the counts of several [`idx_seq_leaf`] rows. `seq`: the last sequence number that they cover.
pub fn idx_seq_parent(bucket: Bucket, channel: ChannelNumber, seq: u64) -> [u8; 19] {
    let mut key = [0; 19];
    Writer(&mut key).idx(bucket, IdxKind::SeqParent).u64(channel.0).u64(seq);
    key
}

/// Prefixes of a bucket's [`idx_seq_leaf`], [`idx_seq_parent`] and [`idx_reaction_total`] rows.
pub fn idx_count_prefixes(bucket: Bucket) -> [[u8; 3]; 3] {
    [IdxKind::SeqLeaf, IdxKind::SeqParent, IdxKind::ReactionTotal].map(|kind| {
        let mut key = [0; 3];
        Writer(&mut key).idx(bucket, kind);
        key
    })
}

/// Key of the index row for a message with `expire`. `deadline_ms` is in ms since 1970. The value names the channel.
pub fn idx_expiry(bucket: Bucket, deadline_ms: i64, channel: ChannelNumber, seq: u64) -> [u8; 27] {
    let mut key = [0; 27];
    Writer(&mut key).idx(bucket, IdxKind::Expiry).u64(deadline_ms.max(0).cast_unsigned()).u64(channel.0).u64(seq);
    key
}

/// COMPAT: key of an empty row with which releases 0.6 and 0.7 noted that they had added the bucket's older messages to
/// [`idx_expiry`]. They did so only with `retention.enforceExpire`.
pub fn idx_expiry_backfilled(bucket: Bucket) -> [u8; 3] {
    let mut key = [0; 3];
    Writer(&mut key).idx(bucket, IdxKind::ExpiryBackfilled);
    key
}

/// Key of the row with the highest refused id among the messages that hash to `table_index`.
pub fn idx_refusal(bucket: Bucket, table_index: u16) -> [u8; 5] {
    let mut key = [0; 5];
    Writer(&mut key).idx(bucket, IdxKind::Refusal).u16(table_index);
    key
}

/// Prefixes of all index rows of a channel, except those by message id and by expiry.
pub fn idx_channel_prefixes(bucket: Bucket, channel: ChannelNumber) -> [[u8; 11]; 12] {
    let kinds = [
        IdxKind::ClientMsgNo,
        IdxKind::SenderSeq,
        IdxKind::Tombstone,
        IdxKind::Edited,
        IdxKind::SilentRun,
        IdxKind::Mention,
        IdxKind::MentionTargets,
        IdxKind::Reaction,
        IdxKind::ReactionChange,
        IdxKind::ReactionTotal,
        IdxKind::SeqLeaf,
        IdxKind::SeqParent,
    ];
    kinds.map(|kind| {
        let mut key = [0; 11];
        Writer(&mut key).idx(bucket, kind).u64(channel.0);
        key
    })
}

/// Message to which an index row belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MessageRef {
    pub(crate) bucket: Bucket,
    pub(crate) channel: ChannelNumber,
    pub(crate) seq: u64,
}

/// Finds the message to which an index row belongs. `None`: the row belongs to a sender rather than to a message, or
/// cannot be decoded.
pub(crate) fn indexed_message(key: &[u8], value: &[u8]) -> Option<MessageRef> {
    let mut value = Reader(value);
    let (bucket, channel, seq) = match idx_decode(key)? {
        IdxKey::MessageId { bucket, .. } => (bucket, ChannelNumber(value.u64()?), value.u64()?),
        IdxKey::ClientMsgNo { bucket, channel, .. }
        | IdxKey::Edited { bucket, channel, .. }
        | IdxKey::ReactionChange { bucket, channel, .. } => (bucket, channel, value.u64()?),
        IdxKey::Tombstone { bucket, channel, seq }
        | IdxKey::SilentRun { bucket, channel, seq }
        | IdxKey::Mention { bucket, channel, seq, .. }
        | IdxKey::Reaction { bucket, channel, seq, .. }
        | IdxKey::Counts { bucket, channel, seq }
        | IdxKey::Expiry { bucket, channel, seq, .. }
        | IdxKey::MentionTargets { bucket, channel, seq } => (bucket, channel, seq),
        IdxKey::SenderSeq { .. } => return None,
    };
    Some(MessageRef { bucket, channel, seq })
}

/// Decoded `idx` key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdxKey {
    /// Index by message id.
    MessageId {
        /// Bucket of the channel.
        bucket: Bucket,
        /// The message.
        message_id: i64,
    },
    /// Index by sender, client message number and payload.
    ClientMsgNo {
        bucket: Bucket,
        channel: ChannelNumber,
        /// Hashes of these fields.
        hash: ClientMsgHash,
    },
    /// Newest sequence number of a sender.
    SenderSeq {
        bucket: Bucket,
        channel: ChannelNumber,
        /// [`hash_uid`] of the uid.
        sender_hash: u64,
    },
    /// Sequence numbers without a message.
    Tombstone {
        bucket: Bucket,
        channel: ChannelNumber,
        /// Last of these sequence numbers.
        seq: u64,
    },
    /// Consecutive messages without the red dot.
    SilentRun {
        bucket: Bucket,
        channel: ChannelNumber,
        /// Sequence number of the last of these messages.
        seq: u64,
    },
    /// See [`idx_mention`].
    Mention { bucket: Bucket, channel: ChannelNumber, target: u64, seq: u64 },
    /// See [`idx_mention_targets`].
    MentionTargets { bucket: Bucket, channel: ChannelNumber, seq: u64 },
    /// See [`idx_reaction`].
    Reaction { bucket: Bucket, channel: ChannelNumber, seq: u64, uid_hash: u64 },
    /// See [`idx_reaction_change`].
    ReactionChange { bucket: Bucket, channel: ChannelNumber, reaction_seq: u64 },
    /// See [`idx_count_prefixes`]. `seq`: the last sequence number that the row covers.
    Counts { bucket: Bucket, channel: ChannelNumber, seq: u64 },
    /// See [`idx_expiry`].
    Expiry { bucket: Bucket, deadline_ms: i64, channel: ChannelNumber, seq: u64 },
    /// Edited messages by the time of their last edit.
    Edited {
        bucket: Bucket,
        channel: ChannelNumber,
        /// Unit: ms since 1970.
        time_ms: i64,
    },
}

/// Decodes the `idx` key of a row that belongs to a channel.
pub fn idx_decode(key: &[u8]) -> Option<IdxKey> {
    let mut key = Reader(key);
    let bucket = key.bucket()?;
    let fields = match IdxKind::from_byte(key.u8()?)? {
        IdxKind::MessageId => IdxKey::MessageId { bucket, message_id: key.u64()?.cast_signed() },
        IdxKind::ClientMsgNo => {
            let channel = ChannelNumber(key.u64()?);
            IdxKey::ClientMsgNo {
                bucket,
                channel,
                hash: ClientMsgHash { msg_no_hash: key.u64()?, payload_hash: key.u64()? },
            }
        }
        IdxKind::SenderSeq => IdxKey::SenderSeq { bucket, channel: ChannelNumber(key.u64()?), sender_hash: key.u64()? },
        IdxKind::Tombstone => IdxKey::Tombstone { bucket, channel: ChannelNumber(key.u64()?), seq: key.u64()? },
        IdxKind::SilentRun => IdxKey::SilentRun { bucket, channel: ChannelNumber(key.u64()?), seq: key.u64()? },
        IdxKind::Mention => {
            IdxKey::Mention { bucket, channel: ChannelNumber(key.u64()?), target: key.u64()?, seq: key.u64()? }
        }
        IdxKind::MentionTargets => {
            IdxKey::MentionTargets { bucket, channel: ChannelNumber(key.u64()?), seq: key.u64()? }
        }
        IdxKind::Reaction => {
            IdxKey::Reaction { bucket, channel: ChannelNumber(key.u64()?), seq: key.u64()?, uid_hash: key.u64()? }
        }
        IdxKind::ReactionChange => {
            IdxKey::ReactionChange { bucket, channel: ChannelNumber(key.u64()?), reaction_seq: key.u64()? }
        }
        IdxKind::Expiry => IdxKey::Expiry {
            bucket,
            deadline_ms: key.u64()?.cast_signed(),
            channel: ChannelNumber(key.u64()?),
            seq: key.u64()?,
        },
        IdxKind::Edited => {
            IdxKey::Edited { bucket, channel: ChannelNumber(key.u64()?), time_ms: key.u64()?.cast_signed() }
        }
        IdxKind::SeqLeaf | IdxKind::SeqParent | IdxKind::ReactionTotal => {
            // An emoji may follow.
            return Some(IdxKey::Counts { bucket, channel: ChannelNumber(key.u64()?), seq: key.u64()? });
        }
        IdxKind::Refusal | IdxKind::ExpiryBackfilled => return None,
    };
    key.finish(fields)
}

/// Key of a `jrnl` row: group, applied index.
pub fn jrnl(group: GroupId, index: u64) -> [u8; 12] {
    let mut key = [0; 12];
    Writer(&mut key).u32(group.0).u64(index);
    key
}

/// Decodes a `jrnl` key.
pub fn jrnl_decode(key: &[u8]) -> Option<(GroupId, u64)> {
    let mut key = Reader(key);
    let fields = (GroupId(key.u32()?), key.u64()?);
    key.finish(fields)
}

/// Key of a `meta` row: bucket, table, primary key.
#[must_use]
pub fn meta(bucket: Bucket, table: MetaTable, primary_key: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(3 + primary_key.len());
    key.extend_from_slice(&bucket.index().to_be_bytes());
    key.push(table as u8);
    key.extend_from_slice(primary_key);
    key
}

/// Decodes a `meta` key: bucket, table, primary key.
pub fn meta_decode(key: &[u8]) -> Option<(Bucket, u8, &[u8])> {
    let mut key = Reader(key);
    Some((key.bucket()?, key.u8()?, key.0))
}

/// Key of a raft log entry: group, index.
pub fn log(group: GroupId, index: u64) -> [u8; 12] {
    jrnl(group, index)
}

/// Decodes the key of a raft log entry.
pub fn log_decode(key: &[u8]) -> Option<(GroupId, u64)> {
    jrnl_decode(key)
}

/// Key of a raft meta row: group, tag.
pub fn raft_meta(group: GroupId, tag: u8) -> [u8; 5] {
    let mut key = [0; 5];
    Writer(&mut key).u32(group.0).u8(tag);
    key
}

/// Decodes the key of a raft meta row.
pub fn raft_meta_decode(key: &[u8]) -> Option<(GroupId, u8)> {
    let mut key = Reader(key);
    let fields = (GroupId(key.u32()?), key.u8()?);
    key.finish(fields)
}

/// Smallest key after all keys with this prefix: the exclusive end of a prefix range. If all bytes are 0xff, there is
/// no such key. Then the result has more 0xff bytes than any real key.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.last_mut() {
        if *last < u8::MAX {
            *last += 1;
            return end;
        }
        end.pop();
    }
    vec![u8::MAX; 64]
}

/// Stable 64-bit hash of a list of parts: FNV-1a over length and bytes of each part, then a final mix. It is part of
/// keys on disk, so it must never change. Collisions are possible, so callers must check the row.
pub fn hash64(parts: &[&[u8]]) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for part in parts {
        hash = fnv1a(hash, &(part.len() as u64).to_be_bytes());
        hash = fnv1a(hash, part);
    }
    mix(hash)
}

fn fnv1a(mut hash: u64, bytes: &[u8]) -> u64 {
    for &byte in bytes {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    hash
}

/// Stable 64-bit hash of a uid, fast enough for every message. It is part of keys and rows on disk, so it must never
/// change.
pub fn hash_uid(uid: &str) -> u64 {
    hash_payload(uid.as_bytes())
}

/// Writes fields into an array from the start. The array must have exactly the size of all fields.
struct Writer<'a>(&'a mut [u8]);

impl<'a> Writer<'a> {
    /// Writes the start of an `idx` key.
    fn idx(self, bucket: Bucket, kind: IdxKind) -> Writer<'a> {
        self.u16(bucket.index()).u8(kind as u8)
    }

    fn u8(self, value: u8) -> Writer<'a> {
        self.fixed(value.to_be_bytes())
    }

    fn u16(self, value: u16) -> Writer<'a> {
        self.fixed(value.to_be_bytes())
    }

    fn u32(self, value: u32) -> Writer<'a> {
        self.fixed(value.to_be_bytes())
    }

    fn u64(self, value: u64) -> Writer<'a> {
        self.fixed(value.to_be_bytes())
    }

    fn fixed<const N: usize>(self, bytes: [u8; N]) -> Writer<'a> {
        let (head, tail) = self.0.split_at_mut(N);
        head.copy_from_slice(&bytes);
        Writer(tail)
    }
}

/// Reads fields from the start of a key. `None`: the key is too short.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, tail) = self.0.split_first_chunk::<N>()?;
        self.0 = tail;
        Some(*head)
    }

    fn u8(&mut self) -> Option<u8> {
        self.take().map(u8::from_be_bytes)
    }

    fn u16(&mut self) -> Option<u16> {
        self.take().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_be_bytes)
    }

    fn bucket(&mut self) -> Option<Bucket> {
        Bucket::from_index(self.u16()?)
    }

    fn finish<T>(self, fields: T) -> Option<T> {
        self.0.is_empty().then_some(fields)
    }
}

#[cfg(test)]
mod tests;
