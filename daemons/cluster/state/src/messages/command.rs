//! Format of a channel group's commands in the raft log.
//!
//! A command consists of a version, a kind, the leader's time and a body. The body of an append contains the frames of
//! the request, unchanged.

use bytes::{BufMut, Bytes, BytesMut};
use wk_link::codec::{Body, DecodeError, Reader, put_text};
use wk_link::impl_body;
use wk_proto::cluster::v1::MessageChange;

use super::counts::backfill::CountBackfill;
use super::expiry_index::{ExpiryIndexChange, OldRows};

/// Version of commands and responses. A state machine stops at a command of a newer version: if it skipped the command,
/// its state would differ from that of the other nodes.
pub const BASE_VERSION: u8 = 1;
/// Version of appends that store the last senders in the channel's row. Used only after the cluster has enabled the
/// feature.
pub const TRACK_SENDERS_VERSION: u8 = 2;
/// Version of the commands for retention. Used only after the cluster has enabled the feature.
pub const RETENTION_VERSION: u8 = 3;
/// Version of imports. Used only after the cluster has enabled the feature.
pub const IMPORT_VERSION: u8 = 4;
/// Version of edits. Used only after the cluster has enabled the feature.
pub const EDIT_VERSION: u8 = 5;
/// Version of edits and deletions that write a journal row. Used only after the cluster has enabled the feature.
pub const JOURNALED_CHANGE_VERSION: u8 = 6;
/// Version of the restart of a group after a forced removal. Used only after the cluster has enabled the feature.
pub const RECOVERY_VERSION: u8 = 7;
/// Version of reactions, and of appends, edits and imports that index mentions and expiring messages. Appends also
/// index messages without the red dot, and removals record their time. Used only after the cluster has enabled the
/// feature.
pub const CHAT_STATE_VERSION: u8 = 8;
/// Version of appends and backfills that switch on the [counts](super::counts) of their group. Used only after the
/// cluster has enabled the feature.
pub const COUNTS_VERSION: u8 = 9;
/// Version of commands at feature level 12. Imports index no expiring messages. The first such command of a group
/// [converts](super::expiry_index) its index of expiring messages, and keeps the rows.
pub const EXPIRY_VERSION: u8 = 10;
/// Like [`EXPIRY_VERSION`], but the conversion drops the rows.
pub const NEW_EXPIRY_VERSION: u8 = 11;
/// Size of the header before the body. Unit: bytes.
pub const HEADER_BYTES: usize = 10;

const KIND_APPEND: u8 = 1;
const KIND_CURSORS: u8 = 2;
const KIND_TRIM: u8 = 3;
const KIND_DELETE: u8 = 4;
const KIND_REMOVE_CHANNEL: u8 = 5;
const KIND_IMPORT: u8 = 6;
const KIND_EDIT: u8 = 7;
const KIND_RECORD_LOSS: u8 = 8;
const KIND_STREAM_END: u8 = 9;
const KIND_RECORD_RECOVERY: u8 = 10;
const KIND_REACT: u8 = 11;
const KIND_ERASE_REACTIONS: u8 = 12;
const KIND_EXPIRY_INDEX: u8 = 13;
const KIND_COUNT_BACKFILL: u8 = 14;

/// A decoded command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command<'a> {
    /// Stores messages.
    Append {
        /// Clock of the leader. Unit: ms since 1970.
        now_ms: i64,
        /// Whether to store the last senders in the channel's row.
        track_senders: bool,
        /// Frames of `wk_link::record::ChannelBatch`.
        frames: &'a [u8],
    },
    /// Saves the positions of consumers.
    SaveCursors {
        changes: Vec<CursorChange<'a>>,
        /// Whether to save a summary of the journal from time to time. A node that starts then reads only the journal
        /// rows after it.
        save_summary: bool,
    },
    /// Removes the oldest messages of channels.
    Trim(Vec<Trim<'a>>),
    /// Removes single messages of a channel. With the second field, the journal records it.
    Delete(Delete<'a>, Option<DeletedRecords<'a>>),
    /// Removes a channel with all its messages.
    RemoveChannel(RemoveChannel<'a>),
    /// Adds messages from another server, claims a channel for them, or releases it.
    Import(Import<'a>),
    /// Replaces the payload of a message.
    Edit(Edit<'a>),
    /// Records the end of a stream in the journal, if that has not changed the message.
    StreamEnd(StreamEnd<'a>),
    /// Sets or clears a reaction.
    React(React<'a>),
    /// Removes reactions of a user.
    EraseReactions(EraseReactions<'a>),
    ChangeExpiryIndex(ExpiryIndexChange),
    BackfillCounts(CountBackfill),
    /// Records that a majority of the nodes has lost messages, see [`super::restore_gap::RestoreHistory::record_loss`].
    RecordLoss {
        /// Time at which a node noticed it. Unit: ms since 1970.
        at_ms: i64,
    },
    /// Records that the group was restarted from one replica, see
    /// [`super::restore_gap::RestoreHistory::record_recovery`]. Unit: ms since 1970.
    RecordRecovery {
        /// Time of the newest message of that replica.
        newest_message_ms: i64,
        at_ms: i64,
    },
}

impl Command<'_> {
    /// Whether the command may edit or remove stored messages.
    pub fn changes_messages(&self) -> bool {
        matches!(self, Self::Trim(_) | Self::Delete(..) | Self::RemoveChannel(_) | Self::Edit(_) | Self::StreamEnd(_))
    }
}

/// Replaces the row of a message, if the message still has the expected version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edit<'a> {
    /// Clock of the leader. Unit: ms since 1970.
    pub now_ms: i64,
    /// Channel type.
    pub channel_type: u8,
    /// Internal channel id.
    pub channel_id: &'a str,
    pub seq: u64,
    /// Expected version of the message: the number of earlier edits.
    pub expected_version: u32,
    /// Hash of the request. It identifies a retry of the same edit.
    pub request_hash: u64,
    /// Who edits. Unspecified: the command has [`EDIT_VERSION`], and writes no journal row.
    pub change: MessageChange,
    /// New row of the message. It ends with the hash of the payload that was sent, and the state machine appends the
    /// version. The caller ensures that only the payload differs from the stored row.
    pub row: &'a [u8],
}

/// Import of messages, see `ImportRequest` in the protocol. It is applied only if the message identified by `after_seq`
/// and `after_id` is still the newest one of the channel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Import<'a> {
    /// Channel type.
    pub channel_type: u8,
    /// Internal channel id.
    pub channel_id: &'a str,
    /// Sequence number of the newest message. 0: there is none.
    pub after_seq: u64,
    /// Id of that message.
    pub after_id: i64,
    /// Whether the channel stays claimed afterwards, because more messages follow.
    pub has_more: bool,
    /// Frames of `wk_link::record::StoredMessage`.
    pub records: &'a [u8],
}

impl_body!(Import<'a>: channel_type, channel_id, after_seq, after_id, has_more, ..records);

/// Removes a channel, if the message with `last_seq` is still its newest one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoveChannel<'a> {
    /// Channel type.
    pub channel_type: u8,
    /// Internal channel id.
    pub channel_id: &'a str,
    /// Sequence number of the newest message.
    pub last_seq: u64,
    /// Ids of the messages that have an index row by message id.
    pub message_ids: Vec<i64>,
}

impl_body!(RemoveChannel<'a>: channel_type, channel_id, last_seq, message_ids);

/// Removes the oldest messages of a channel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trim<'a> {
    /// Channel type.
    pub channel_type: u8,
    /// Internal channel id.
    pub channel_id: &'a str,
    /// Sequence number of the first message that stays. If it is above the last one, no message stays.
    pub first_seq: u64,
    /// Time at which that message was stored. 0: unknown. Unit: s since 1970.
    pub first_time_s: u32,
}

impl_body!(Trim<'a>: channel_type, channel_id, first_seq, first_time_s);

/// Removes single messages of a channel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delete<'a> {
    /// Channel type.
    pub channel_type: u8,
    /// Internal channel id.
    pub channel_id: &'a str,
    /// Sequence number and id of each message. Sequence numbers are never reused, so the state machine need not compare
    /// the id.
    pub messages: Vec<(u64, i64)>,
}

impl_body!(Delete<'a>: channel_type, channel_id, messages);

/// Data for the journal row of a [`Delete`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedRecords<'a> {
    /// Clock of the leader. Unit: ms since 1970.
    pub now_ms: i64,
    /// The messages without their payloads, as frames of `wk_link::record::StoredMessage`.
    pub records: &'a [u8],
}

impl_body!(DeletedRecords<'a>: now_ms, ..records);

/// End of a stream whose message keeps its payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamEnd<'a> {
    /// Clock of the leader. Unit: ms since 1970.
    pub now_ms: i64,
    /// Channel type.
    pub channel_type: u8,
    /// Internal channel id.
    pub channel_id: &'a str,
    pub seq: u64,
}

impl_body!(StreamEnd<'a>: now_ms, channel_type, channel_id, seq);

/// Reaction of a user to a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct React<'a> {
    /// Clock of the leader. Unit: ms since 1970.
    pub now_ms: i64,
    pub channel_type: u8,
    /// Internal channel id.
    pub channel_id: &'a str,
    pub message_seq: u64,
    pub message_id: i64,
    pub uid: &'a str,
    /// Empty: clears the reaction.
    pub emoji: &'a str,
}

impl_body!(React<'a>: now_ms, channel_type, channel_id, message_seq, message_id, uid, emoji);

/// Removes the rows of a user's reactions to some messages of a channel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EraseReactions<'a> {
    pub channel_type: u8,
    /// Internal channel id.
    pub channel_id: &'a str,
    pub uid_hash: u64,
    pub message_seqs: Vec<u64>,
}

impl_body!(EraseReactions<'a>: channel_type, channel_id, uid_hash, message_seqs);

/// Change of a cursor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CursorChange<'a> {
    /// Name of the consumer.
    pub consumer: &'a str,
    /// Bucket, or 0xffff for the whole group.
    pub bucket: u16,
    /// New position. It is ignored if it is smaller than the saved one.
    pub index: u64,
    /// Removes the cursor, because its consumer is gone.
    pub remove: bool,
}

impl_body!(CursorChange<'a>: consumer, bucket, index, remove);

/// A command could not be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandError {
    /// The command was written by a newer program, so the state machine must stop.
    UnsupportedVersion(u8),
    /// The bytes are not a valid command. Every node refuses them.
    Malformed,
}

/// Begins an append command of [`BASE_VERSION`], [`TRACK_SENDERS_VERSION`], or from [`CHAT_STATE_VERSION`] on. The
/// caller adds the frames.
pub fn begin_append(version: u8, now_ms: i64, capacity: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(HEADER_BYTES + capacity);
    put_header(&mut out, version, KIND_APPEND, now_ms);
    out
}

/// Encodes a command of [`BASE_VERSION`] or [`RETENTION_VERSION`] that saves cursors.
pub fn encode_cursors<'a>(version: u8, changes: impl Iterator<Item = CursorChange<'a>>) -> Bytes {
    encode(version, KIND_CURSORS, &changes.collect::<Vec<_>>())
}

/// Encodes a command that trims channels. Each channel may appear once.
pub fn encode_trims(trims: &[Trim<'_>]) -> Bytes {
    encode(RETENTION_VERSION, KIND_TRIM, &trims.to_vec())
}

/// Encodes a command that deletes single messages.
pub fn encode_delete(delete: &Delete<'_>) -> Bytes {
    encode(RETENTION_VERSION, KIND_DELETE, delete)
}

/// Like [`encode_delete`], for a deletion that the journal records.
pub fn encode_journaled_delete(delete: &Delete<'_>, deleted: &DeletedRecords<'_>) -> Bytes {
    let mut out = BytesMut::from(encode(JOURNALED_CHANGE_VERSION, KIND_DELETE, delete));
    deleted.encode(&mut out);
    out.freeze()
}

/// Converts an encoded command to a version from [`CHAT_STATE_VERSION`] on. A deletion or edit must be a journaled one.
///
/// # Panics
/// `command` has no header.
pub fn with_version(version: u8, command: &[u8], now_ms: i64) -> Bytes {
    let ([_, kind, ..], body) = command.split_first_chunk::<HEADER_BYTES>().expect("a command has a header");
    let mut out = BytesMut::with_capacity(command.len());
    put_header(&mut out, version, *kind, now_ms);
    out.put_slice(body);
    out.freeze()
}

/// The leader's time in a command of [`CHAT_STATE_VERSION`] or later. `None`: the command has an earlier version.
pub(super) fn chat_state_time_ms(command: &[u8]) -> Option<i64> {
    let [version, _, time @ ..] = *command.first_chunk::<HEADER_BYTES>()?;
    if version >= CHAT_STATE_VERSION { Some(i64::from_le_bytes(time)) } else { None }
}

/// Whether a command has [`COUNTS_VERSION`] or a later one.
pub(super) fn enables_counts(command: &[u8]) -> bool {
    command.first().is_some_and(|version| *version >= COUNTS_VERSION)
}

/// What a command does with an index of expiring messages that is not converted yet. `None`: it is of a lower level.
pub(super) fn old_expiry_rows(command: &[u8]) -> Option<OldRows> {
    match *command.first()? {
        EXPIRY_VERSION => Some(OldRows::Keep),
        NEW_EXPIRY_VERSION => Some(OldRows::Drop),
        _ => None,
    }
}

/// Encodes a command that adds the counts of older data.
pub fn encode_count_backfill(backfill: &CountBackfill) -> Bytes {
    encode(COUNTS_VERSION, KIND_COUNT_BACKFILL, backfill)
}

/// Encodes a command that records the end of a stream.
pub fn encode_stream_end(end: &StreamEnd<'_>) -> Bytes {
    encode(JOURNALED_CHANGE_VERSION, KIND_STREAM_END, end)
}

/// Encodes a command that sets or clears a reaction.
pub fn encode_react(react: &React<'_>) -> Bytes {
    encode(CHAT_STATE_VERSION, KIND_REACT, react)
}

/// Encodes a command that removes reactions of a user.
pub fn encode_erase_reactions(erase: &EraseReactions<'_>) -> Bytes {
    encode(CHAT_STATE_VERSION, KIND_ERASE_REACTIONS, erase)
}

/// Encodes a command that changes the index of expiring messages.
pub fn encode_expiry_index_change(change: &ExpiryIndexChange) -> Bytes {
    encode(CHAT_STATE_VERSION, KIND_EXPIRY_INDEX, change)
}

/// Encodes a command that removes a channel.
pub fn encode_remove_channel(removal: &RemoveChannel<'_>) -> Bytes {
    encode(RETENTION_VERSION, KIND_REMOVE_CHANNEL, removal)
}

/// Encodes a command that imports messages.
pub fn encode_import(import: &Import<'_>) -> Bytes {
    encode(IMPORT_VERSION, KIND_IMPORT, import)
}

/// Encodes a command that edits a message.
pub fn encode_edit(edit: &Edit<'_>) -> Bytes {
    let mut out = BytesMut::with_capacity(HEADER_BYTES + 24 + edit.channel_id.len() + edit.row.len());
    let is_journaled = edit.change != MessageChange::Unspecified;
    put_header(&mut out, if is_journaled { JOURNALED_CHANGE_VERSION } else { EDIT_VERSION }, KIND_EDIT, edit.now_ms);
    out.put_u8(edit.channel_type);
    put_text(&mut out, edit.channel_id);
    out.put_u64_le(edit.seq);
    out.put_u32_le(edit.expected_version);
    out.put_u64_le(edit.request_hash);
    if is_journaled {
        edit.change.encode(&mut out);
    }
    out.put_slice(edit.row);
    out.freeze()
}

fn encode<'a>(version: u8, kind: u8, body: &impl Body<'a>) -> Bytes {
    let mut out = BytesMut::new();
    put_header(&mut out, version, kind, 0);
    body.encode(&mut out);
    out.freeze()
}

/// Encodes a command that records a loss.
#[must_use]
pub fn encode_record_loss(at_ms: i64) -> Bytes {
    let mut out = BytesMut::with_capacity(HEADER_BYTES);
    put_header(&mut out, EDIT_VERSION, KIND_RECORD_LOSS, at_ms);
    out.freeze()
}

/// Encodes a [`Command::RecordRecovery`].
#[must_use]
pub fn encode_record_recovery(newest_message_ms: i64, at_ms: i64) -> Bytes {
    let mut out = BytesMut::new();
    put_header(&mut out, RECOVERY_VERSION, KIND_RECORD_RECOVERY, at_ms);
    out.put_i64_le(newest_message_ms);
    out.freeze()
}

fn put_header(out: &mut BytesMut, version: u8, kind: u8, now_ms: i64) {
    out.put_u8(version);
    out.put_u8(kind);
    out.put_i64_le(now_ms);
}

/// Decodes a command.
pub fn decode(command: &[u8]) -> Result<Command<'_>, CommandError> {
    let mut reader = Reader::new(command);
    match reader.u8("version") {
        Ok(version @ BASE_VERSION..=NEW_EXPIRY_VERSION) => {
            decode_body(&mut reader, version).map_err(|_| CommandError::Malformed)
        }
        Ok(version) => Err(CommandError::UnsupportedVersion(version)),
        Err(_) => Err(CommandError::Malformed),
    }
}

fn decode_body<'a>(reader: &mut Reader<'a>, version: u8) -> Result<Command<'a>, DecodeError> {
    let kind = reader.u8("kind")?;
    let now_ms = reader.i64("now_ms")?;
    match kind {
        KIND_APPEND => {
            Ok(Command::Append { now_ms, track_senders: version >= TRACK_SENDERS_VERSION, frames: reader.rest() })
        }
        KIND_CURSORS => Ok(Command::SaveCursors {
            changes: Body::read(reader, "cursors")?,
            save_summary: version >= RETENTION_VERSION,
        }),
        KIND_TRIM if version >= RETENTION_VERSION => Body::read(reader, "trims").map(Command::Trim),
        KIND_DELETE if version >= RETENTION_VERSION => Ok(Command::Delete(
            Body::read(reader, "delete")?,
            if version >= JOURNALED_CHANGE_VERSION { Some(Body::read(reader, "remains")?) } else { None },
        )),
        KIND_REMOVE_CHANNEL if version >= RETENTION_VERSION => Body::read(reader, "forget").map(Command::RemoveChannel),
        KIND_IMPORT if version >= IMPORT_VERSION => Body::read(reader, "import").map(Command::Import),
        KIND_EDIT if version >= EDIT_VERSION => Ok(Command::Edit(Edit {
            now_ms,
            channel_type: reader.u8("type")?,
            channel_id: reader.text("id")?,
            seq: reader.u64("sequence")?,
            expected_version: reader.u32("expected version")?,
            request_hash: reader.u64("request")?,
            change: if version >= JOURNALED_CHANGE_VERSION {
                Body::read(reader, "change")?
            } else {
                MessageChange::Unspecified
            },
            row: reader.rest(),
        })),
        KIND_RECORD_LOSS if version >= EDIT_VERSION => Ok(Command::RecordLoss { at_ms: now_ms }),
        KIND_RECORD_RECOVERY if version >= RECOVERY_VERSION => {
            Ok(Command::RecordRecovery { newest_message_ms: reader.i64("newest_message_ms")?, at_ms: now_ms })
        }
        KIND_STREAM_END if version >= JOURNALED_CHANGE_VERSION => {
            Body::read(reader, "stream end").map(Command::StreamEnd)
        }
        KIND_REACT if version >= CHAT_STATE_VERSION => Body::read(reader, "reaction").map(Command::React),
        KIND_ERASE_REACTIONS if version >= CHAT_STATE_VERSION => {
            Body::read(reader, "erasure").map(Command::EraseReactions)
        }
        KIND_EXPIRY_INDEX if version >= CHAT_STATE_VERSION => {
            Body::read(reader, "expiry index").map(Command::ChangeExpiryIndex)
        }
        KIND_COUNT_BACKFILL if version >= COUNTS_VERSION => Body::read(reader, "backfill").map(Command::BackfillCounts),
        _ => Err(DecodeError::OutOfRange("kind")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removals_round_trip_and_are_unknown_to_older_versions() {
        let trims = vec![
            Trim { channel_type: 2, channel_id: "g", first_seq: 7, first_time_s: 9 },
            Trim { channel_type: 1, channel_id: "a@b", first_seq: 1, first_time_s: 0 },
        ];
        let delete = Delete { channel_type: 2, channel_id: "g", messages: vec![(7, 70), (9, 90)] };
        let removal = RemoveChannel { channel_type: 8, channel_id: "t", last_seq: 5, message_ids: vec![1, 2] };
        let trim = encode_trims(&trims);
        let delete_command = encode_delete(&delete);
        let remove_command = encode_remove_channel(&removal);
        assert_eq!(
            (decode(&trim), decode(&delete_command)),
            (Ok(Command::Trim(trims)), Ok(Command::Delete(delete, None)))
        );
        assert_eq!(decode(&remove_command), Ok(Command::RemoveChannel(removal)));
        for command in [trim, delete_command, remove_command] {
            let mut older = command.to_vec();
            older[0] = TRACK_SENDERS_VERSION;
            assert_eq!(decode(&older), Err(CommandError::Malformed));
            assert_eq!(decode(&command[..command.len() - 1]), Err(CommandError::Malformed));
        }
    }

    #[test]
    fn imports_round_trip_and_are_unknown_to_older_versions() {
        let import =
            Import { channel_type: 2, channel_id: "g", after_seq: 7, after_id: 70, has_more: true, records: b"abc" };
        let command = encode_import(&import);
        assert_eq!(decode(&command), Ok(Command::Import(import)));
        let mut older = command.to_vec();
        older[0] = RETENTION_VERSION;
        assert_eq!(
            (decode(&older), decode(&command[..command.len() - 4])),
            (Err(CommandError::Malformed), Err(CommandError::Malformed))
        );
    }

    #[test]
    fn edits_round_trip_and_are_unknown_to_older_versions() {
        let edit = Edit {
            now_ms: 5,
            channel_type: 2,
            channel_id: "g",
            seq: 7,
            expected_version: 1,
            request_hash: 9,
            change: MessageChange::Unspecified,
            row: b"abc",
        };
        let command = encode_edit(&edit);
        assert_eq!(decode(&command), Ok(Command::Edit(edit)));
        let mut older = command.to_vec();
        older[0] = IMPORT_VERSION;
        assert_eq!(
            (decode(&older), decode(&command[..command.len() - 4])),
            (Err(CommandError::Malformed), Err(CommandError::Malformed))
        );
        assert_eq!(decode(&encode_record_loss(5)), Ok(Command::RecordLoss { at_ms: 5 }));
    }

    #[test]
    fn appends_and_cursors_round_trip() {
        for (version, track_senders) in [(BASE_VERSION, false), (TRACK_SENDERS_VERSION, true)] {
            let mut append = begin_append(version, 5, 3);
            append.put_slice(b"abc");
            assert_eq!(decode(&append), Ok(Command::Append { now_ms: 5, track_senders, frames: b"abc" }));
        }
        let change = CursorChange { consumer: "webhook", bucket: 0xffff, index: 9, remove: true };
        for (version, save_summary) in [(BASE_VERSION, false), (RETENTION_VERSION, true)] {
            let command = encode_cursors(version, [change.clone()].into_iter());
            assert_eq!(decode(&command), Ok(Command::SaveCursors { changes: vec![change.clone()], save_summary }));
        }
        assert_eq!(decode(&[12, 1]), Err(CommandError::UnsupportedVersion(12)));
        assert_eq!(decode(&[]), Err(CommandError::Malformed));
        assert_eq!(decode(&[BASE_VERSION, 77, 0, 0, 0, 0, 0, 0, 0, 0]), Err(CommandError::Malformed));
    }

    #[test]
    fn journaled_changes_round_trip_and_stop_older_programs() {
        let edit = Edit {
            now_ms: 5,
            channel_type: 2,
            channel_id: "g",
            seq: 7,
            expected_version: 1,
            request_hash: 9,
            change: MessageChange::UserEdit,
            row: b"abc",
        };
        let delete = Delete { channel_type: 2, channel_id: "g", messages: vec![(7, 70)] };
        let deleted = DeletedRecords { now_ms: 5, records: b"abc" };
        let end = StreamEnd { now_ms: 5, channel_type: 2, channel_id: "g", seq: 7 };
        for (encoded, command) in [
            (encode_edit(&edit), Command::Edit(edit)),
            (encode_journaled_delete(&delete, &deleted), Command::Delete(delete, Some(deleted))),
            (encode_stream_end(&end), Command::StreamEnd(end)),
        ] {
            assert_eq!((encoded[0], decode(&encoded)), (JOURNALED_CHANGE_VERSION, Ok(command)));
        }
    }
}
