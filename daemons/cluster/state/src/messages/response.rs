//! Format of the responses to a channel group's [commands](super::command). The response to an append has one
//! [`ChannelResult`] for each frame, in order.

use bytes::{BufMut, Bytes, BytesMut};
use wk_link::codec::{Body, DecodeError, Reader, put_text};
use wk_link::impl_body;
use wk_proto::cluster::v1::{ChannelAppended, Code, ImportReply};

use super::reactions::ReactionRow;
use super::rows::{ChannelRow, seq_u32};
use crate::error::RequestRefusal;

/// Encodes the response of a command that removes messages: the number of removed messages.
pub fn removed_response(messages: u64) -> Bytes {
    let mut out = BytesMut::with_capacity(12);
    out.put_i32_le(0);
    out.put_u64_le(messages);
    out.freeze()
}

/// Decodes the response of [`removed_response`].
pub fn decode_removed(response: &[u8]) -> Result<u64, RequestRefusal> {
    decode_response(response, |reader| reader.u64("messages"))
}

/// Encodes the response of an import: whether it was applied, now or earlier, and the newest message of the channel.
pub fn imported_response(is_applied: bool, row: &ChannelRow) -> Bytes {
    let mut out = BytesMut::with_capacity(17);
    out.put_i32_le(0);
    out.put_u8(u8::from(is_applied));
    out.put_u32_le(seq_u32(row.last_seq));
    out.put_i64_le(row.last_message_id);
    out.freeze()
}

/// Decodes the response of [`imported_response`].
pub fn decode_imported(response: &[u8]) -> Result<ImportReply, RequestRefusal> {
    decode_response(response, |reader| {
        Ok(ImportReply {
            done: reader.u8("done")? != 0,
            last_seq: reader.u32("sequence")?,
            last_id: reader.i64("message id")?,
        })
    })
}

/// Encodes the response of a reaction: its state after the command. `None`: the message is deleted or recalled.
pub fn reacted_response(reaction: Option<&ReactionRow>) -> Bytes {
    let mut out = BytesMut::new();
    out.put_i32_le(0);
    reaction.inspect(|reaction| Body::encode(*reaction, &mut out));
    out.freeze()
}

/// Decodes the response of [`reacted_response`].
pub fn decode_reacted(response: &[u8]) -> Result<Option<ReactionRow>, RequestRefusal> {
    decode_response(response, |reader| {
        if reader.is_empty() {
            return Ok(None);
        }
        Body::read(reader, "reaction").map(Some)
    })
}

/// Result of an edit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EditResult {
    /// The message has the new payload, from this request or from an earlier attempt.
    Done {
        /// Number of edits of the message.
        version: u32,
        /// Time of the edit. Unit: ms since 1970.
        time_ms: i64,
    },
    /// The message does not have the expected version. The value is its current version.
    Conflict(u32),
    /// There is no such message.
    Missing,
}

impl EditResult {
    /// Encodes the response of an edit.
    pub fn encode(self) -> Bytes {
        let (kind, version, time_ms) = match self {
            Self::Done { version, time_ms } => (0, version, time_ms),
            Self::Conflict(version) => (1, version, 0),
            Self::Missing => (2, 0, 0),
        };
        let mut out = BytesMut::with_capacity(17);
        out.put_i32_le(0);
        out.put_u8(kind);
        out.put_u32_le(version);
        out.put_i64_le(time_ms);
        out.freeze()
    }

    /// Decodes the response of [`Self::encode`].
    pub fn decode(response: &[u8]) -> Result<Self, RequestRefusal> {
        decode_response(response, |reader| match (reader.u8("kind")?, reader.u32("version")?, reader.i64("time")?) {
            (0, version, time_ms) => Ok(Self::Done { version, time_ms }),
            (1, version, _) => Ok(Self::Conflict(version)),
            (2, ..) => Ok(Self::Missing),
            _ => Err(DecodeError::OutOfRange("kind")),
        })
    }
}

/// Decodes a response. It begins with a code: 0 is followed by the fields, and any other code means a refusal.
fn decode_response<'a, T>(
    response: &'a [u8],
    read_fields: impl FnOnce(&mut Reader<'a>) -> Result<T, DecodeError>,
) -> Result<T, RequestRefusal> {
    let mut reader = Reader::new(response);
    match i32::from_le_bytes(reader.array("code").unwrap_or([0xff; 4])) {
        0 => read_fields(&mut reader).map_err(|_| RequestRefusal::malformed_response()),
        _ => match ChannelResult::read(&mut Reader::new(response)) {
            Ok(ChannelResult::Refused(refusal)) => Err(refusal),
            _ => Err(RequestRefusal::malformed_response()),
        },
    }
}

/// Encodes the response of a command that was refused as a whole.
pub fn refusal_response(refusal: RequestRefusal) -> Bytes {
    let mut out = BytesMut::new();
    ChannelResult::Refused(refusal).encode(&mut out);
    out.freeze()
}

/// Position of a stored message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredAt {
    /// Id under which the message is stored.
    pub message_id: i64,
    /// Sequence number of the message. 0: it is not stored.
    pub seq: u64,
    /// The log has the message already, or, if `seq` is 0, its refusal.
    pub duplicate: bool,
}

impl_body!(StoredAt: message_id, seq, duplicate);

/// Result of one channel's frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChannelResult {
    /// All messages of the frame are stored. Exceptions have the sequence number 0: refused messages, and new messages
    /// in a channel that an import has claimed.
    Stored {
        /// Time at which the batch was stored. Unit: s since 1970.
        timestamp_s: i64,
        /// One position for each message.
        messages: Vec<StoredAt>,
    },
    /// No message of the frame is stored.
    Refused(RequestRefusal),
}

impl ChannelResult {
    /// Appends the result to a response.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Stored { timestamp_s, messages } => {
                out.put_i32_le(0);
                out.put_i64_le(*timestamp_s);
                messages.encode(out);
            }
            Self::Refused(refusal) => {
                out.put_i32_le(refusal.code.into());
                put_text(out, &refusal.detail);
            }
        }
    }

    /// Converts the result of the entry at `index` in the log of `shard`.
    pub fn to_proto(&self, shard: u16, index: u64) -> ChannelAppended {
        match self {
            Self::Refused(refusal) => ChannelAppended { error: Some(refusal.to_proto()), ..ChannelAppended::default() },
            Self::Stored { timestamp_s, messages } => ChannelAppended {
                error: None,
                message_ids: messages.iter().map(|message| message.message_id).collect(),
                message_seqs: messages.iter().map(|message| message.seq).collect(),
                duplicates: messages.iter().map(|message| message.duplicate).collect(),
                group: shard.into(),
                index,
                timestamp: *timestamp_s,
            },
        }
    }

    /// Decodes the next result of a response.
    pub fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let code = i32::from_le_bytes(reader.array("code")?);
        if code == 0 {
            return Ok(Self::Stored {
                timestamp_s: reader.i64("timestamp")?,
                messages: Body::read(reader, "messages")?,
            });
        }
        let code = Code::try_from(code).map_err(|_| DecodeError::OutOfRange("code"))?;
        let detail = reader.text("detail")?.to_owned().into();
        Ok(Self::Refused(RequestRefusal { code, detail, retry_after_ms: 0 }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_results_round_trip() {
        assert_eq!(decode_removed(&removed_response(5)), Ok(5));
        assert_eq!(
            decode_removed(&refusal_response(RequestRefusal::rejected("no"))),
            Err(RequestRefusal::rejected("no"))
        );
        assert!(decode_removed(&[]).is_err());
    }

    #[test]
    fn import_results_round_trip() {
        let row = ChannelRow { last_seq: 7, last_message_id: 70, ..ChannelRow::default() };
        assert_eq!(
            decode_imported(&imported_response(true, &row)),
            Ok(ImportReply { done: true, last_seq: 7, last_id: 70 })
        );
        assert_eq!(decode_imported(&refusal_response(RequestRefusal::importing())), Err(RequestRefusal::importing()));
    }

    #[test]
    fn edit_results_round_trip() {
        for result in [EditResult::Done { version: 2, time_ms: 8 }, EditResult::Conflict(3), EditResult::Missing] {
            assert_eq!(EditResult::decode(&result.encode()), Ok(result));
        }
        assert_eq!(
            EditResult::decode(&refusal_response(RequestRefusal::rejected("no"))),
            Err(RequestRefusal::rejected("no"))
        );
    }

    #[test]
    fn append_results_round_trip() {
        let results = [
            ChannelResult::Stored {
                timestamp_s: 4,
                messages: vec![StoredAt { message_id: 8, seq: 2, duplicate: true }],
            },
            ChannelResult::Refused(RequestRefusal::rejected("no")),
        ];
        let mut out = BytesMut::new();
        results.iter().for_each(|result| result.encode(&mut out));
        let mut reader = Reader::new(&out);
        for result in results {
            assert_eq!(ChannelResult::read(&mut reader), Ok(result));
        }
        assert!(reader.is_empty());
    }
}
