//! Turns the messages of a channel into table rows. Shows gaps where messages were deleted, and makes payloads
//! readable.

use serde_json::Value;
use wk_business::dto::MessageResp;

use super::name::user_label;
use super::texts::ChannelTexts;
use crate::names::path;
use crate::pages::messages::edit_mark::EditMark;
use crate::pages::users::user_url;

/// Maximum length of a text on the page. Unit: characters.
const TEXT_CHARS_MAX: usize = 2_000;
/// Number of bytes that are shown of a binary payload.
const PREVIEW_BYTES: usize = 32;

/// A row of the list.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HistoryRow {
    Message(MessageRow),
    /// Number of consecutive messages that are missing.
    Gap(u64),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct MessageRow {
    pub(super) seq: u64,
    /// Name of the sender, as shown on the page.
    pub(super) sender: String,
    /// URL of the sender's page. Empty: the server is the sender.
    pub(super) sender_href: String,
    /// URL of the page of this message.
    pub(super) href: String,
    /// Unit: ms since 1970.
    pub(super) at_ms: i64,
    pub(super) bytes: u64,
    /// Readable payload. `None`: hidden.
    pub(super) preview: Option<Preview>,
    /// Special properties, in words.
    pub(super) tags: Vec<&'static str>,
    pub(super) edit: Option<EditMark>,
}

/// Readable payload.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Preview {
    Text(String),
    /// JSON or bytes: a description, and the beginning.
    Other(String, String),
}

/// Creates the rows of a page, newest first. `messages` must be sorted oldest first. `end_seq` is the first sequence
/// after the page; it reveals deleted messages at the end of the page.
pub(super) fn history_rows(
    messages: Vec<MessageResp>,
    end_seq: u64,
    show_content: bool,
    t: ChannelTexts,
) -> Vec<HistoryRow> {
    let mut rows = Vec::new();
    let mut next_seq = end_seq;
    for message in messages.into_iter().rev() {
        let missing = next_seq.saturating_sub(message.message_seq + 1);
        if missing > 0 {
            rows.push(HistoryRow::Gap(missing));
        }
        next_seq = message.message_seq;
        rows.push(HistoryRow::Message(message_row(&message, show_content, t)));
    }
    rows
}

fn message_row(message: &MessageResp, show_content: bool, t: ChannelTexts) -> MessageRow {
    let mut tags = Vec::new();
    let stream_state = message.stream.as_deref();
    if let Some(stream) = stream_state {
        tags.push(if stream.event_meta.completed || stream.end == 1 { t.stream_ended() } else { t.stream_open() });
    }
    if message.header.sync_once == 1 {
        tags.push(t.command());
    }
    let payload =
        stream_state.map(|stream| &stream.stream_data).filter(|text| !text.is_empty()).unwrap_or(&message.payload);
    let edit = EditMark::from_message(message);
    MessageRow {
        seq: message.message_seq,
        sender: user_label(&message.from_uid, t),
        sender_href: if message.from_uid.is_empty() { String::new() } else { user_url(&message.from_uid) },
        href: path(&["messages", &message.message_idstr]),
        at_ms: i64::from(message.timestamp) * 1000,
        bytes: u64::try_from(payload.len()).unwrap_or(0),
        preview: show_content.then(|| {
            edit.as_ref()
                .filter(|edit| edit.is_recall())
                .and_then(|_| preview_recall(payload))
                .unwrap_or_else(|| preview_payload(payload, t))
        }),
        tags,
        edit,
    }
}

/// Makes a payload readable: the text of `{"type":1,"content":…}`, other JSON as it is, plain text, or else the first
/// bytes.
fn preview_payload(payload: &[u8], t: ChannelTexts) -> Preview {
    let Some(text) =
        std::str::from_utf8(payload).ok().filter(|text| text.chars().all(|ch| !ch.is_control() || ch.is_whitespace()))
    else {
        let hex_bytes: Vec<String> = payload.iter().take(PREVIEW_BYTES).map(|byte| format!("{byte:02x}")).collect();
        let ellipsis = if payload.len() > PREVIEW_BYTES { " …" } else { "" };
        return Preview::Other(t.binary_payload().to_owned(), hex_bytes.join(" ") + ellipsis);
    };
    match serde_json::from_str(text) {
        Ok(Value::Object(fields)) => match fields.get("content") {
            Some(Value::String(content)) if fields.get("type").is_some_and(|kind| *kind == 1) => {
                Preview::Text(truncate(content))
            }
            _ => Preview::Other(
                fields
                    .get("type")
                    .and_then(Value::as_i64)
                    .map_or_else(|| "JSON".to_owned(), |kind| t.payload_type(kind)),
                truncate(text),
            ),
        },
        _ => Preview::Text(truncate(text)),
    }
}

/// Renders a system notice as the SDKs do: `{0}` in its `content` is the first name in `extra`.
fn preview_recall(payload: &[u8]) -> Option<Preview> {
    let fields: Value = serde_json::from_slice(payload).ok()?;
    let name = fields["extra"][0]["name"].as_str().or(fields["revoker"].as_str()).unwrap_or_default();
    Some(Preview::Text(truncate(&fields["content"].as_str()?.replacen("{0}", name, 1))))
}

fn truncate(text: &str) -> String {
    match text.char_indices().nth(TEXT_CHARS_MAX) {
        Some((end, _)) => format!("{}…", text.get(..end).unwrap_or_default()),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use wk_link::record::{Message as Record, StoredMessage};
    use wk_types::ChannelType;

    use super::*;
    use crate::lang::Lang;

    const EN: ChannelTexts = ChannelTexts(Lang::English);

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
        MessageResp::new(
            "g",
            ChannelType::GROUP,
            &StoredMessage { message_seq: seq, timestamp_s: 60, message, last_edit: None },
        )
    }

    #[test]
    fn deleted_messages_leave_gaps_and_texts_are_hidden() {
        let messages = vec![message(2, "ann", b"a"), message(3, "", b"bc"), message(6, "ben", b"")];
        let rows = history_rows(messages, 8, false, EN);
        let seqs: Vec<_> =
            rows.iter().map(|row| if let HistoryRow::Message(row) = row { row.seq } else { 0 }).collect();
        assert_eq!(seqs, [0, 6, 0, 3, 2]);
        assert_eq!((&rows[0], &rows[2]), (&HistoryRow::Gap(1), &HistoryRow::Gap(2)));
        let HistoryRow::Message(row) = &rows[3] else { unreachable!() };
        assert_eq!((row.sender.as_str(), row.bytes, &row.preview, row.at_ms), ("the server", 2, &None, 60_000));
        assert_eq!(super::history_rows(Vec::new(), 1, true, EN), []);
    }

    #[test]
    fn previews_text_json_and_binary_payloads() {
        let other = |label: &str, text: &str| Preview::Other(label.into(), text.into());
        for (payload, expected) in [
            (&br#"{"type":1,"content":"hi <b>"}"#[..], Preview::Text("hi <b>".into())),
            (b"plain\ntext", Preview::Text("plain\ntext".into())),
            (br#"{"type":2,"url":"a"}"#, other("type 2", r#"{"type":2,"url":"a"}"#)),
            (br#"{"type":1,"content":5}"#, other("type 1", r#"{"type":1,"content":5}"#)),
            (br#"{"a":1}"#, other("JSON", r#"{"a":1}"#)),
            (b"{broken", Preview::Text("{broken".into())),
            (b"[[[[", Preview::Text("[[[[".into())),
            (&[0xff, 0], other("no text", "ff 00")),
            (b"", Preview::Text(String::new())),
        ] {
            assert_eq!(preview_payload(payload, EN), expected);
        }
        let Preview::Text(long) = preview_payload("é".repeat(TEXT_CHARS_MAX + 1).as_bytes(), EN) else {
            unreachable!()
        };
        assert_eq!(long.chars().count(), TEXT_CHARS_MAX + 1);
        let Preview::Other(_, bytes) = preview_payload(&[0; 40], EN) else { unreachable!() };
        assert!(bytes.ends_with("00 …"));
    }
}
