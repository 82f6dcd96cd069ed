//! Turns the messages of a channel into table rows. Shows gaps where messages were deleted, and makes payloads readable.

use serde_json::Value;
use wk_business::dto::MessageResp;

use super::name::person;
use super::texts::Words;
use crate::pages::messages::edit_mark::EditMark;
use crate::pages::path;
use crate::pages::users::address_of;

/// Maximum length of a text on the page. Unit: characters.
const TEXT_MAX: usize = 2_000;
/// Number of bytes that are shown of a binary payload.
const BYTES_SHOWN: usize = 32;

/// A row of the list.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HistoryRow {
    Message(Message),
    /// Number of consecutive messages that are missing.
    Gone(u64),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub(super) seq: u64,
    /// Name of the sender, as shown on the page.
    pub(super) from: String,
    /// Address of the sender's page. Empty: the server is the sender.
    pub(super) user: String,
    /// Address of the page of this message.
    pub(super) href: String,
    /// Unit: ms since 1970.
    pub(super) at_ms: i64,
    pub(super) bytes: u64,
    /// Readable payload. `None`: hidden.
    pub(super) says: Option<Says>,
    /// Special properties, in words.
    pub(super) notes: Vec<&'static str>,
    pub(super) edit: Option<EditMark>,
}

/// Readable payload.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Says {
    Text(String),
    /// JSON or bytes: a description, and the beginning.
    Other(String, String),
}

/// Creates the rows of a page, newest first. `messages` must be sorted oldest first. `end` is the first sequence after the page; it reveals deleted
/// messages at the end of the page.
pub(super) fn lines(messages: Vec<MessageResp>, end: u64, open: bool, t: Words) -> Vec<HistoryRow> {
    let (mut lines, mut next) = (Vec::new(), end);
    for message in messages.into_iter().rev() {
        let gone = next.saturating_sub(message.message_seq + 1);
        if gone > 0 {
            lines.push(HistoryRow::Gone(gone));
        }
        next = message.message_seq;
        lines.push(HistoryRow::Message(line(&message, open, t)));
    }
    lines
}

fn line(message: &MessageResp, open: bool, t: Words) -> Message {
    let mut notes = Vec::new();
    let streamed = message.stream.as_deref();
    if let Some(stream) = streamed {
        notes.push(if stream.event_meta.completed || stream.end == 1 { t.stream_over() } else { t.stream_on() });
    }
    if message.header.sync_once == 1 {
        notes.push(t.command());
    }
    let payload = streamed.map(|stream| &stream.stream_data).filter(|text| !text.is_empty()).unwrap_or(&message.payload);
    let edit = EditMark::of(message);
    Message {
        seq: message.message_seq,
        from: person(&message.from_uid, t),
        user: if message.from_uid.is_empty() { String::new() } else { address_of(&message.from_uid) },
        href: path(&["messages", &message.message_idstr]),
        at_ms: i64::from(message.timestamp) * 1000,
        bytes: u64::try_from(payload.len()).unwrap_or(0),
        says: open.then(|| edit.as_ref().filter(|edit| edit.is_recall()).and_then(|_| notice(payload)).unwrap_or_else(|| read(payload, t))),
        notes,
        edit,
    }
}

/// Makes a payload readable: the text of `{"type":1,"content":…}`, other JSON as it is, plain text, or else the first bytes.
fn read(payload: &[u8], t: Words) -> Says {
    let Some(text) = std::str::from_utf8(payload).ok().filter(|text| text.chars().all(|sign| !sign.is_control() || sign.is_whitespace()))
    else {
        let first: Vec<String> = payload.iter().take(BYTES_SHOWN).map(|byte| format!("{byte:02x}")).collect();
        let more = if payload.len() > BYTES_SHOWN { " …" } else { "" };
        return Says::Other(t.no_text().to_owned(), first.join(" ") + more);
    };
    match serde_json::from_str(text) {
        Ok(Value::Object(fields)) => match fields.get("content") {
            Some(Value::String(content)) if fields.get("type").is_some_and(|kind| *kind == 1) => Says::Text(cut(content)),
            _ => {
                Says::Other(fields.get("type").and_then(Value::as_i64).map_or_else(|| "JSON".to_owned(), |kind| t.of_type(kind)), cut(text))
            }
        },
        _ => Says::Text(cut(text)),
    }
}

/// Renders a system notice as the SDKs do: `{0}` in its `content` is the first name in `extra`.
fn notice(payload: &[u8]) -> Option<Says> {
    let fields: Value = serde_json::from_slice(payload).ok()?;
    let name = fields["extra"][0]["name"].as_str().or(fields["revoker"].as_str()).unwrap_or_default();
    Some(Says::Text(cut(&fields["content"].as_str()?.replacen("{0}", name, 1))))
}

fn cut(text: &str) -> String {
    match text.char_indices().nth(TEXT_MAX) {
        Some((end, _)) => format!("{}…", text.get(..end).unwrap_or_default()),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use wk_link::record::{Message as Record, Stored};
    use wk_types::ChannelType;

    use super::*;
    use crate::pages::lang::Lang;

    const EN: Words = Words(Lang::English);

    fn message(seq: u64, from_uid: &str, payload: &[u8]) -> MessageResp {
        let message = Record {
            message_id: 7,
            flags: 0,
            setting: 0,
            expire: 0,
            client_seq: 0,
            from_uid,
            client_msg_no: "",
            topic: "",
            stream_no: "",
            payload,
        };
        MessageResp::new("g", ChannelType::GROUP, &Stored { message_seq: seq, timestamp_s: 60, message, edited: None })
    }

    #[test]
    fn deleted_messages_leave_a_gap_and_texts_are_covered() {
        let messages = vec![message(2, "ann", b"a"), message(3, "", b"bc"), message(6, "ben", b"")];
        let lines = lines(messages, 8, false, EN);
        let seqs: Vec<_> = lines.iter().map(|line| if let HistoryRow::Message(line) = line { line.seq } else { 0 }).collect();
        assert_eq!(seqs, [0, 6, 0, 3, 2]);
        assert_eq!((&lines[0], &lines[2]), (&HistoryRow::Gone(1), &HistoryRow::Gone(2)));
        let HistoryRow::Message(line) = &lines[3] else { unreachable!() };
        assert_eq!((line.from.as_str(), line.bytes, &line.says, line.at_ms), ("the server", 2, &None, 60_000));
        assert_eq!(super::lines(Vec::new(), 1, true, EN), []);
    }

    #[test]
    fn payloads_are_read_as_far_as_they_can_be() {
        let other = |what: &str, text: &str| Says::Other(what.into(), text.into());
        for (payload, says) in [
            (&br#"{"type":1,"content":"hi <b>"}"#[..], Says::Text("hi <b>".into())),
            (b"plain\ntext", Says::Text("plain\ntext".into())),
            (br#"{"type":2,"url":"a"}"#, other("type 2", r#"{"type":2,"url":"a"}"#)),
            (br#"{"type":1,"content":5}"#, other("type 1", r#"{"type":1,"content":5}"#)),
            (br#"{"a":1}"#, other("JSON", r#"{"a":1}"#)),
            (b"{broken", Says::Text("{broken".into())),
            (b"[[[[", Says::Text("[[[[".into())),
            (&[0xff, 0], other("no text", "ff 00")),
            (b"", Says::Text(String::new())),
        ] {
            assert_eq!(read(payload, EN), says);
        }
        let Says::Text(long) = read("é".repeat(TEXT_MAX + 1).as_bytes(), EN) else { unreachable!() };
        assert_eq!(long.chars().count(), TEXT_MAX + 1);
        let Says::Other(_, bytes) = read(&[0; 40], EN) else { unreachable!() };
        assert!(bytes.ends_with("00 …"));
    }
}
