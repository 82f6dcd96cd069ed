//! Encoding of messages in the log.
//!
//! The channel worker encodes a [`Message`] once. The same bytes are used in the append request, in the raft entry, in
//! the RocksDB row (after the time of storage), and in reads. Format version 1; golden vectors in `testdata/record/v1`.

use bytes::{BufMut, Bytes, BytesMut};
use wk_proto::cluster::v1::MessageChange;
use wk_types::hash::hash_payload;
use wk_types::{ChannelType, ConnId, MessageId, MessageSeq};

use crate::codec::{Body, DecodeError, Reader, put_blob, put_framed, put_text};
use crate::impl_body;

/// Size of an encoded message without texts and payload: id, flags, setting, two numbers, five lengths. Unit: bytes.
const FIXED_BYTES: usize = 8 + 1 + 1 + 4 + 4 + 4 * 2 + 4;

/// One message in plain text, with or without a sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message<'a> {
    /// Snowflake id, never 0.
    pub message_id: MessageId,
    /// Header flags of the SEND: 1 noPersist, 2 redDot, 4 syncOnce, 8 dup.
    pub flags: u8,
    /// Setting byte of the SEND.
    pub setting: u8,
    /// Lifetime, 0 = unlimited. Unit: s.
    pub expire: u32,
    /// Counter of the client, 0 for API messages.
    pub client_seq: u32,
    /// Uid of the sender. The system uid is not removed here.
    pub from_uid: &'a str,
    /// Message number that the client chose; may be empty.
    pub client_msg_no: &'a str,
    /// Topic; empty unless the topic bit of the setting is set.
    pub topic: &'a str,
    /// Stream number; empty unless the stream bit of the setting is set.
    pub stream_no: &'a str,
    /// Payload in plain text.
    pub payload: &'a [u8],
}

impl_body!(Message<'a>: message_id, flags, setting, expire, client_seq, from_uid, client_msg_no, topic, stream_no,
    payload);

impl<'a> Message<'a> {
    /// Appends the encoded message, without a length.
    pub fn encode(&self, out: &mut BytesMut) {
        Body::encode(self, out);
    }

    /// Length of the encoded message. Unit: bytes.
    pub fn encoded_len(&self) -> usize {
        let strings = [self.from_uid, self.client_msg_no, self.topic, self.stream_no];
        FIXED_BYTES + strings.iter().map(|text| text.len()).sum::<usize>() + self.payload.len()
    }

    /// Decodes a message from the front of `r`.
    ///
    /// # Errors
    /// The bytes are not an encoded message.
    pub fn read(r: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Body::read(r, "message")
    }

    /// Decodes a whole slice.
    ///
    /// # Errors
    /// The bytes are not an encoded message.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        Self::read(&mut Reader::new(bytes))
    }
}

/// Messages for one channel inside an append request and a raft entry. The frame has a `u32` length, channel, count,
/// and the messages with their lengths. Two optional parts follow: a `u64` for each message (the connection that sent
/// it), then a text for each (the channel id as the sender wrote it).
#[derive(Debug, Clone, Copy)]
pub struct ChannelBatch<'a> {
    /// Internal channel id.
    pub channel_id: &'a str,
    /// Channel type.
    pub channel_type: ChannelType,
    /// Number of messages, at least 1.
    pub count: u16,
    messages: &'a [u8],
}

impl<'a> ChannelBatch<'a> {
    /// Appends one frame. `messages` are encoded [`Message`]s in order, at most 65,535.
    pub fn encode<'m>(
        out: &mut BytesMut,
        channel_id: &str,
        channel_type: ChannelType,
        messages: impl ExactSizeIterator<Item = &'m [u8]>,
    ) {
        put_framed(out, |out| {
            put_text(out, channel_id);
            out.put_u8(channel_type.0);
            out.put_u16_le(u16::try_from(messages.len()).unwrap_or(u16::MAX));
            for message in messages.take(usize::from(u16::MAX)) {
                put_blob(out, message);
            }
        });
    }

    /// Like [`ChannelBatch::encode`], with the connection of each message and the channel id that the sender wrote, so
    /// that both survive a crash. The channel id is empty where receivers can derive it.
    pub fn encode_with_senders<'m>(
        out: &mut BytesMut,
        channel_id: &str,
        channel_type: ChannelType,
        messages: impl ExactSizeIterator<Item = &'m [u8]>,
        senders: impl Iterator<Item = (ConnId, &'m str)> + Clone,
    ) {
        let start = out.len();
        Self::encode(out, channel_id, channel_type, messages);
        let senders = senders.take(usize::from(u16::MAX));
        senders.clone().for_each(|(conn, _)| out.put_u64_le(conn.0));
        if senders.clone().any(|(_, sender_channel_id)| !sender_channel_id.is_empty()) {
            senders.for_each(|(_, sender_channel_id)| put_text(out, sender_channel_id));
        }
        let len = u32::try_from(out.len() - start - 4).unwrap_or(u32::MAX);
        if let Some(len_field) = out.get_mut(start..start + 4) {
            len_field.copy_from_slice(&len.to_le_bytes());
        }
    }

    /// Decodes the next frame from the front of `r`.
    ///
    /// # Errors
    /// The bytes are not a valid frame.
    pub fn read(r: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let mut frame = Reader::new(r.blob("channel batch")?);
        Ok(Self {
            channel_id: frame.text("channel_id")?,
            channel_type: ChannelType(frame.u8("channel_type")?),
            count: frame.u16("count")?,
            messages: frame.rest(),
        })
    }

    /// Returns the encoded messages in order. Stops with an error at the first invalid one.
    pub fn messages(&self) -> impl Iterator<Item = Result<&'a [u8], DecodeError>> + use<'a> {
        let mut r = Reader::new(self.messages);
        (0..self.count).map(move |_| r.blob("message"))
    }

    /// Returns the connection and the channel id of each message, in order; `NONE` and empty if the frame does not have
    /// them.
    pub fn senders(&self) -> impl Iterator<Item = (ConnId, &'a str)> + use<'a> {
        let mut r = Reader::new(self.messages);
        let is_valid = (0..self.count).all(|_| r.blob("message").is_ok());
        let mut conns = if is_valid { r } else { Reader::new(&[]) };
        let mut channel_ids = Reader::new(conns.rest().get(usize::from(self.count) * 8..).unwrap_or_default());
        (0..self.count).map(move |_| {
            (
                conns.u64("sender").map_or(ConnId::NONE, ConnId),
                channel_ids.text("sender_channel_id").unwrap_or_default(),
            )
        })
    }
}

/// Size of the time before the message in a stored row. Unit: bytes.
pub const ROW_HEADER_BYTES: usize = 8;

/// Encodes the value of a `msg` row: the time of storage as `i64`, then the encoded message.
pub fn encode_row(timestamp_s: i64, message: &[u8]) -> Vec<u8> {
    let mut row = Vec::with_capacity(ROW_HEADER_BYTES + message.len());
    row.extend_from_slice(&timestamp_s.to_le_bytes());
    row.extend_from_slice(message);
    row
}

/// Splits a `msg` row into the time of storage and the encoded message.
///
/// # Errors
/// The row is too short.
pub fn decode_row(row: &[u8]) -> Result<(i64, &[u8]), DecodeError> {
    let mut r = Reader::new(row);
    Ok((r.i64("timestamp")?, r.rest()))
}

/// A message of the log, as reads and the journal return it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredMessage<'a> {
    /// Sequence number in the channel's log.
    pub message_seq: MessageSeq,
    /// Time of storage, from the clock of the leader. Unit: s since 1970.
    pub timestamp_s: i64,
    /// The message.
    pub message: Message<'a>,
    /// Its last edit. `None`: the message is as it was sent, or as a hook has changed it.
    pub last_edit: Option<EditInfo>,
}

impl<'a> StoredMessage<'a> {
    /// Appends one frame with a `msg` row: `u32` length, sequence number, row.
    pub fn encode_from_row(out: &mut BytesMut, seq: MessageSeq, row: &[u8]) {
        put_framed(out, |out| {
            out.put_u64_le(seq);
            out.put_slice(row);
        });
    }

    /// Decodes the next frame from the front of `r`, as [`Self::encode_from_row`] wrote it.
    ///
    /// # Errors
    /// The bytes are not a valid frame.
    pub fn read_row(r: &mut Reader<'a>) -> Result<(MessageSeq, &'a [u8]), DecodeError> {
        let mut frame = Reader::new(r.blob("stored")?);
        Ok((frame.u64("seq")?, frame.rest()))
    }

    /// Decodes the next frame from the front of `r`.
    ///
    /// # Errors
    /// The bytes are not a valid frame.
    pub fn read(r: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let (message_seq, row) = Self::read_row(r)?;
        let (timestamp_s, message) = decode_row(row)?;
        let mut r = Reader::new(message);
        Ok(Self { message_seq, timestamp_s, message: Message::read(&mut r)?, last_edit: EditInfo::read(r.rest()) })
    }

    /// Number of edits of the message.
    pub fn version(&self) -> u32 {
        self.last_edit.map_or(0, |edit| edit.version)
    }

    /// Decodes all frames of a reply, in order.
    ///
    /// # Errors
    /// One of the frames is invalid.
    pub fn read_all(records: &'a [u8]) -> Result<Vec<Self>, DecodeError> {
        let mut r = Reader::new(records);
        let mut all = Vec::new();
        while !r.is_empty() {
            all.push(Self::read(&mut r)?);
        }
        Ok(all)
    }
}

/// Encodes a message whose payload a hook has changed. `original_hash` is the [`hash_payload`] of the original payload,
/// which is needed to recognise a duplicate. The hash is appended to the message, and requires feature level 3
/// (`docs/internals/storage.md` §6).
pub fn encode_with_original_hash(message: &Message<'_>, original_hash: Option<u64>) -> Bytes {
    let mut out = BytesMut::with_capacity(message.encoded_len() + ORIGINAL_HASH_BYTES);
    message.encode(&mut out);
    if let Some(original_hash) = original_hash {
        out.put_u64_le(original_hash);
    }
    out.freeze()
}

/// Size of the hash after a changed message. Unit: bytes.
pub const ORIGINAL_HASH_BYTES: usize = 8;

/// Returns the hash of the original payload, if a hook has changed it. `encoded` are the bytes from which `message` was
/// read.
pub fn original_payload_hash(message: &Message<'_>, encoded: &[u8]) -> Option<u64> {
    encoded.get(message.encoded_len()..)?.first_chunk().map(|original_hash| u64::from_le_bytes(*original_hash))
}

/// Size of the trailer of a proposed refusal: the hash of the payload, and a zero byte. Unit: bytes.
const REFUSAL_TRAILER_BYTES: usize = ORIGINAL_HASH_BYTES + 1;

/// Encodes the proposal to refuse a message, which takes its place in a [`ChannelBatch`]. It has only the fields that
/// identify the message. `encoded` are the bytes from which `message` was read. Requires feature level 10.
pub fn encode_refusal(message: &Message<'_>, encoded: &[u8]) -> Bytes {
    let mut out = BytesMut::new();
    Message { topic: "", stream_no: "", payload: &[], ..*message }.encode(&mut out);
    out.put_u64_le(original_payload_hash(message, encoded).unwrap_or_else(|| hash_payload(message.payload)));
    out.put_u8(0);
    out.freeze()
}

/// True for the output of [`encode_refusal`].
pub fn is_refusal(message: &Message<'_>, encoded: &[u8]) -> bool {
    encoded.len() == message.encoded_len() + REFUSAL_TRAILER_BYTES
}

/// Last edit of a message. An edited message is encoded as the message, the hash of its original payload, and this
/// struct ([`EDIT_INFO_BYTES_MAX`]). Requires feature level 6 (`docs/internals/storage.md` §6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EditInfo {
    /// Number of edits, at least 1.
    pub version: u32,
    /// Time of the edit. It is unique within a channel, and increases with each edit. Unit: ms since 1970.
    pub time_ms: i64,
    /// Hash of the edit request, to recognise a repeated request.
    pub request_hash: u64,
    /// Who made the edit. Unspecified, and not encoded, for edits before feature level 7.
    pub change: MessageChange,
}

/// Maximum size of an encoded [`EditInfo`]. Unit: bytes.
pub const EDIT_INFO_BYTES_MAX: usize = 4 + 8 + 8 + 1;

impl EditInfo {
    /// Appends the edit. `out` must already contain the encoded message and the hash of its original payload.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u32_le(self.version);
        out.put_i64_le(self.time_ms);
        out.put_u64_le(self.request_hash);
        if self.change != MessageChange::Unspecified {
            Body::encode(&self.change, out);
        }
    }

    /// Decodes the last edit from the bytes that follow an encoded message. `None`: the message was not edited.
    pub fn read(trailer: &[u8]) -> Option<Self> {
        let mut r = Reader::new(trailer.get(ORIGINAL_HASH_BYTES..)?);
        let version = r.u32("version").ok()?;
        let time_ms = r.i64("time").ok()?;
        let request_hash = r.u64("request").ok()?;
        Some(Self { version, time_ms, request_hash, change: Body::read(&mut r, "change").unwrap_or_default() })
    }
}

impl Body<'_> for MessageChange {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(*self as u8);
    }

    fn read(r: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        Self::try_from(i32::from(r.u8(field)?)).map_err(|_| DecodeError::OutOfRange(field))
    }
}

/// Encodes one message into a new buffer.
pub fn encode_message(message: &Message<'_>) -> Bytes {
    let mut out = BytesMut::with_capacity(64 + message.payload.len());
    message.encode(&mut out);
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(payload: &[u8]) -> Message<'_> {
        Message {
            message_id: 7,
            flags: 2,
            setting: 8,
            expire: 3,
            client_seq: 9,
            from_uid: "ann",
            client_msg_no: "no-1",
            topic: "t",
            stream_no: "",
            payload,
        }
    }

    #[test]
    fn message_round_trips_through_batch_and_row() {
        let message = encode_message(&sample(b"hi"));
        let mut out = BytesMut::new();
        ChannelBatch::encode(&mut out, "bob@ann", ChannelType::PERSON, [&message[..], &message[..]].into_iter());
        let mut r = Reader::new(&out);
        let batch = ChannelBatch::read(&mut r).expect("own bytes");
        assert!(r.is_empty());
        assert_eq!((batch.channel_id, batch.channel_type, batch.count), ("bob@ann", ChannelType::PERSON, 2));
        for bytes in batch.messages() {
            let row = encode_row(55, bytes.expect("own bytes"));
            let mut reply = BytesMut::new();
            StoredMessage::encode_from_row(&mut reply, 4, &row);
            let all = StoredMessage::read_all(&reply).expect("own bytes");
            assert_eq!(
                all,
                [StoredMessage { message_seq: 4, timestamp_s: 55, message: sample(b"hi"), last_edit: None }]
            );
        }
    }

    #[test]
    fn batch_senders_are_optional() {
        let message = encode_message(&sample(b"hi"));
        let two_messages = || [&message[..], &message[..]].into_iter();
        let mut out = BytesMut::new();
        ChannelBatch::encode_with_senders(
            &mut out,
            "g",
            ChannelType::GROUP,
            two_messages(),
            [(ConnId(7), ""), (ConnId::NONE, "")].into_iter(),
        );
        ChannelBatch::encode(&mut out, "g", ChannelType::GROUP, two_messages());
        ChannelBatch::encode_with_senders(
            &mut out,
            "ann@bot",
            ChannelType::AGENT,
            two_messages(),
            [(ConnId(7), "bot"), (ConnId(8), "")].into_iter(),
        );
        let mut r = Reader::new(&out);
        let with_conns = ChannelBatch::read(&mut r).expect("own bytes");
        assert_eq!(
            with_conns.messages().collect::<Result<Vec<_>, _>>().expect("own bytes"),
            two_messages().collect::<Vec<_>>()
        );
        assert_eq!(with_conns.senders().collect::<Vec<_>>(), [(ConnId(7), ""), (ConnId::NONE, "")]);
        let without_senders = ChannelBatch::read(&mut r).expect("own bytes");
        assert_eq!(without_senders.senders().collect::<Vec<_>>(), [(ConnId::NONE, ""); 2]);
        let with_channel_ids = ChannelBatch::read(&mut r).expect("own bytes");
        assert!(r.is_empty());
        assert_eq!(with_channel_ids.senders().collect::<Vec<_>>(), [(ConnId(7), "bot"), (ConnId(8), "")]);
    }

    #[test]
    fn golden_row_v1() {
        let row = encode_row(0x0102, &encode_message(&sample(b"hi")));
        let hex: String = row.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, include_str!("../testdata/record/v1/row.hex").trim());
    }

    #[test]
    fn changed_message_stores_the_original_hash() {
        let message = sample(b"ho");
        let original_hash = wk_types::hash::hash_payload(b"hi");
        let changed = encode_with_original_hash(&message, Some(original_hash));
        assert_eq!(message.encoded_len() + ORIGINAL_HASH_BYTES, changed.len());
        assert_eq!(
            (Message::decode(&changed), original_payload_hash(&message, &changed)),
            (Ok(message), Some(original_hash))
        );
        let plain = encode_with_original_hash(&message, None);
        assert_eq!((&plain, original_payload_hash(&message, &plain)), (&encode_message(&message), None));
        let hex: String = encode_row(0x0102, &changed).iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, include_str!("../testdata/record/v1/changed.hex").trim());
    }

    #[test]
    fn edited_message_stores_original_hash_and_last_edit() {
        let message = sample(b"ho");
        let original_hash = wk_types::hash::hash_payload(b"hi");
        let edit =
            EditInfo { version: 2, time_ms: 1_789_300_800_000, request_hash: 9, change: MessageChange::Unspecified };
        let mut edited = BytesMut::from(&encode_with_original_hash(&message, Some(original_hash))[..]);
        assert_eq!(EditInfo::read(&edited[message.encoded_len()..]), None, "a change by a hook is not an edit");
        edit.encode(&mut edited);
        assert_eq!(edited.len(), message.encoded_len() + ORIGINAL_HASH_BYTES + EDIT_INFO_BYTES_MAX - 1);
        assert_eq!(
            (Message::decode(&edited), original_payload_hash(&message, &edited)),
            (Ok(message), Some(original_hash))
        );
        let row = encode_row(0x0102, &edited);
        let mut reply = BytesMut::new();
        StoredMessage::encode_from_row(&mut reply, 4, &row);
        assert_eq!(
            StoredMessage::read_all(&reply),
            Ok(vec![StoredMessage { message_seq: 4, timestamp_s: 0x0102, message, last_edit: Some(edit) }])
        );
        let hex: String = row.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, include_str!("../testdata/record/v1/edited.hex").trim());
        let with_editor = EditInfo { change: MessageChange::BackendEdit, ..edit };
        let mut tail = BytesMut::from(&[0; ORIGINAL_HASH_BYTES][..]);
        with_editor.encode(&mut tail);
        assert_eq!(
            tail[ORIGINAL_HASH_BYTES..],
            [&edited[message.encoded_len() + ORIGINAL_HASH_BYTES..], &[2]].concat(),
            "the editor is one more byte"
        );
        assert_eq!(EditInfo::read(&tail), Some(with_editor));
    }

    #[test]
    fn truncated_message_is_an_error() {
        let message = encode_message(&sample(b"hi"));
        for len in 0..message.len() {
            assert!(Message::decode(&message[..len]).is_err());
        }
    }
}
