//! Decides whether a message is for the assistant, and what it asks.

use serde_json::Value;

use crate::limits::{MEMORY_CHARS_MAX, QUOTE_CHARS_MAX};

/// `type` of a text message. Pictures, commands, notices and recalled messages have other types.
const TEXT_TYPE: u64 = 1;
/// After this text, the model gets none of the earlier ones.
const NEW_COMMAND: &str = "/new";
/// Signs before a name. Chinese and Japanese keyboards type the second one.
const AT_SIGNS: [char; 2] = ['@', '＠'];

/// Meaning of a message of a user.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Input {
    Question(Prompt),
    /// Content that the model cannot read, such as a picture.
    Media,
    TooLong,
    NewTopic,
    /// A notice, or not for the assistant.
    Other,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Prompt {
    pub(crate) text: String,
    pub(crate) quote: Option<Quote>,
}

/// The message to which a user replies. It is read from the chat if possible, because it may have been recalled.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Quote {
    Seq(u64),
    Id(u64),
    /// The reply has a text, but does not say which message it is from.
    Copy(String),
}

impl Input {
    /// Classifies a payload. In a group, the message has to name the assistant `uid`, or reply to it.
    pub(crate) fn parse(payload: &[u8], uid: &str, is_group: bool) -> Self {
        let payload = serde_json::from_slice(payload).unwrap_or_default();
        let text = text_content(&payload).unwrap_or_default().trim();
        let around_name = split_at_name(text, uid);
        let is_listed = payload["mention"]["uids"].as_array().is_some_and(|uids| uids.iter().any(|other| other == uid));
        // With `mention.uids`, the text has the display name, which only the backend knows.
        let is_new_after_display_name = is_listed
            && text.starts_with(AT_SIGNS)
            && text.split_once(char::is_whitespace).is_some_and(|(_, rest)| is_new_command(rest));
        if is_group && !is_listed && around_name.is_none() && payload["reply"]["from_uid"] != uid {
            Self::Other
        } else if text.is_empty() {
            if is_media(&payload) { Self::Media } else { Self::Other }
        } else if is_new_command(text)
            || is_new_after_display_name
            || around_name.is_some_and(|parts| is_new_command(&parts.concat()))
        {
            Self::NewTopic
        } else if text.chars().count() > MEMORY_CHARS_MAX {
            Self::TooLong
        } else {
            Self::Question(Prompt { text: text.to_owned(), quote: Quote::parse(&payload["reply"]) })
        }
    }
}

fn is_new_command(text: &str) -> bool {
    text.trim().eq_ignore_ascii_case(NEW_COMMAND)
}

impl Quote {
    /// Reads the field `reply` of a payload, as the SDKs write it.
    fn parse(reply: &Value) -> Option<Self> {
        let positive = |name: &str| number(&reply[name]).filter(|number| *number > 0);
        let reference = positive("message_seq").map(Self::Seq).or_else(|| positive("message_id").map(Self::Id));
        reference.or_else(|| quoted_text(&reply["payload"]).map(Self::Copy))
    }
}

/// Returns the text of a payload. `None`: the message is not a text.
pub(crate) fn text_content(payload: &Value) -> Option<&str> {
    let is_text = payload["type"].is_null() || number(&payload["type"]) == Some(TEXT_TYPE);
    if is_text { payload["content"].as_str() } else { None }
}

/// Returns what the model gets of a quoted payload. `None`: it is a notice, such as a recalled message.
pub(crate) fn quoted_text(payload: &Value) -> Option<String> {
    let text = if is_media(payload) { "[an attachment that you cannot read]" } else { text_content(payload)? };
    Some(text.chars().take(QUOTE_CHARS_MAX).collect())
}

/// Pictures, voice messages, videos, locations, cards and files; forwarded chats and stickers.
fn is_media(payload: &Value) -> bool {
    matches!(number(&payload["type"]), Some(2..=8 | 11..=13))
}

fn number(value: &Value) -> Option<u64> {
    value.as_u64().or_else(|| value.as_str()?.parse().ok())
}

/// Returns the text before and after `@uid`. It must not be part of a longer name or of a mail address. Letters of
/// other scripts may touch it, because Chinese has no spaces.
fn split_at_name<'a>(text: &'a str, uid: &str) -> Option<[&'a str; 2]> {
    text.match_indices(AT_SIGNS).find_map(|(index, sign)| {
        let before = text.get(..index)?;
        let (name, after) = text.get(index + sign.len()..)?.split_at_checked(uid.len())?;
        let is_longer = after.strip_prefix(['.', '-']).unwrap_or(after).starts_with(is_name_char);
        if name.eq_ignore_ascii_case(uid) && !before.ends_with(is_name_char) && !is_longer {
            Some([before, after])
        } else {
            None
        }
    })
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(payload: &Value, is_group: bool) -> Input {
        Input::parse(payload.to_string().as_bytes(), "bot", is_group)
    }

    fn question(text: &str) -> Input {
        Input::Question(Prompt { text: text.to_owned(), quote: None })
    }

    #[test]
    fn only_texts_are_questions() {
        for kind in [json!(1), json!("1"), Value::Null] {
            assert_eq!(parse(&json!({"type": kind, "content": " hi\n"}), false), question("hi"));
        }
        for kind in [2, 4, 8] {
            assert_eq!(
                [false, true].map(|is_group| parse(&json!({"type": kind}), is_group)),
                [Input::Media, Input::Other]
            );
        }
        for kind in [99, 1000, 1999] {
            assert_eq!(parse(&json!({"type": kind, "content": "hi"}), false), Input::Other);
        }
        for payload in [json!({"type": 1, "content": " "}), json!({"type": 1, "content": 7}), json!("hi"), json!([])] {
            assert_eq!(parse(&payload, false), Input::Other);
        }
        assert_eq!(Input::parse(b"\xff", "bot", false), Input::Other);
        let longest = "好".repeat(MEMORY_CHARS_MAX);
        assert_eq!(parse(&json!({"content": longest}), false), question(&longest));
        assert_eq!(parse(&json!({"content": longest + "!"}), false), Input::TooLong);
    }

    #[test]
    fn group_messages_have_to_name_the_assistant() {
        for text in ["@bot hi", "hi @Bot.", "请问＠bot你好", "@ann and @bot, hi"] {
            assert_eq!(parse(&json!({"content": text}), true), question(text));
        }
        for text in ["bot", "@bots", "@bot_2", "@bot-2", "ann@bot", "@bot.example", "@", "@好好", "/new"] {
            assert_eq!(parse(&json!({"content": text, "mention": {"all": 1}}), true), Input::Other, "{text}");
        }
        let listed = |text: &str| parse(&json!({"content": text, "mention": {"uids": ["ann", "bot"]}}), true);
        assert_eq!(listed("@助手 what is /new"), question("@助手 what is /new"));
        for text in ["/new", "@bot /new", "/New @bot", "@助手 /new"] {
            assert_eq!(listed(text), Input::NewTopic, "{text}");
        }
    }
}
