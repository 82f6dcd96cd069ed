//! Reads the type and the texts of a JSON payload, without building the whole value.

use std::borrow::Cow;
use std::fmt;

use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer as _};
use serde_json::value::RawValue;

const LOCATION_TYPE: i64 = 6;
const FORWARDED_CHAT_TYPE: i64 = 11;
/// A forwarded chat may contain another one. Deeper levels are not read, because each level parses its part again.
const FORWARD_DEPTH_MAX: u8 = 4;

/// The fields of a payload that a search uses.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Payload<'a> {
    /// The field `type`, written as a number or as a string of digits.
    pub kind: Option<i64>,
    /// Empty if the field is missing, or is not a string.
    pub content: Cow<'a, str>,
    /// Like `content`. Files and cards have a name.
    pub name: Cow<'a, str>,
    /// Other visible texts: title and address of a location, or the texts of a forwarded chat.
    pub details: Vec<Cow<'a, str>>,
}

impl<'a> Payload<'a> {
    /// Reads a payload. Anything but a JSON object in UTF-8, such as an encrypted payload, has no type and no texts.
    pub fn parse(bytes: &'a [u8]) -> Self {
        Self::from_json(str::from_utf8(bytes).unwrap_or_default().trim_start_matches('\u{feff}'), 0)
    }

    /// All texts that are not empty.
    pub fn into_texts(self) -> impl Iterator<Item = Cow<'a, str>> {
        [self.content, self.name].into_iter().chain(self.details).filter(|text| !text.is_empty())
    }

    fn from_json(json: &'a str, depth: u8) -> Self {
        let mut reader = serde_json::Deserializer::from_str(json);
        let payload = reader.deserialize_map(PayloadVisitor { depth });
        payload.and_then(|payload| reader.end().map(|()| payload)).unwrap_or_default()
    }
}

#[derive(Deserialize)]
struct ForwardedMessage<'a> {
    #[serde(borrow)]
    payload: &'a RawValue,
}

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "lowercase")]
enum Field {
    Type,
    Content,
    Name,
    Title,
    Address,
    Msgs,
    #[serde(other)]
    Other,
}

/// If a field is repeated, its last value counts, as in JavaScript and Go. Derived code would refuse the payload.
struct PayloadVisitor {
    /// Number of forwarded chats around this payload.
    depth: u8,
}

impl<'a> Visitor<'a> for PayloadVisitor {
    type Value = Payload<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Payload<'a>, A::Error> {
        let mut payload = Payload::default();
        let mut title = None;
        let mut address = None;
        let mut messages = "";
        while let Some(field) = map.next_key()? {
            match field {
                Field::Type => {
                    let number = map.next_value::<&RawValue>()?.get().trim_matches('"');
                    payload.kind = number.strip_suffix(".0").unwrap_or(number).parse().ok();
                }
                Field::Content => payload.content = json_string(map.next_value()?).unwrap_or_default(),
                Field::Name => payload.name = json_string(map.next_value()?).unwrap_or_default(),
                Field::Title => title = Some(map.next_value()?),
                Field::Address => address = Some(map.next_value()?),
                Field::Msgs => messages = map.next_value::<&RawValue>()?.get(),
                Field::Other => map.next_value::<IgnoredAny>().map(drop)?,
            }
        }
        match payload.kind {
            Some(LOCATION_TYPE) => {
                payload.details.extend([title, address].into_iter().flatten().filter_map(json_string))
            }
            Some(FORWARDED_CHAT_TYPE) if self.depth < FORWARD_DEPTH_MAX => {
                payload.details = forwarded_texts(messages, self.depth + 1)
            }
            _ => {}
        }
        Ok(payload)
    }
}

/// Reads the list `msgs`. An invalid entry does not hide the others.
fn forwarded_texts(json: &str, depth: u8) -> Vec<Cow<'_, str>> {
    let entries: Vec<&RawValue> = serde_json::from_str(json).unwrap_or_default();
    let messages = entries.into_iter().filter_map(|entry| ForwardedMessage::deserialize(entry).ok());
    messages.flat_map(|message| Payload::from_json(message.payload.get(), depth).into_texts()).collect()
}

/// Text of a JSON value. `None`: it is not a string.
pub fn json_string(value: &RawValue) -> Option<Cow<'_, str>> {
    let text = value.get().strip_prefix('"')?.strip_suffix('"')?;
    if !text.contains('\\') {
        return Some(text.into());
    }
    // Read as bytes, because JavaScript leaves half of a surrogate pair when it cuts a text inside an emoji.
    serde_json::Deserializer::from_str(value.get()).deserialize_bytes(LossyString).ok().map(Cow::Owned)
}

struct LossyString;

impl Visitor<'_> for LossyString {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<String, E> {
        Ok(String::from_utf8_lossy(bytes).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_payloads_as_libraries_write_them() {
        for (json, kind, content, name) in [
            (r#"{"type":1,"content":"hi","reply":{"content":"old","type":99}}"#, Some(1), "hi", ""),
            (r#" { "name" : "a\/b.pdf", "type" : "8" }"#, Some(8), "", "a/b.pdf"),
            (r#"{"type":1.0,"content":"\u53d1\u7968\n\ud83d\ude00"}"#, Some(1), "发票\n😀", ""),
            (r#"{"content":"cut\ud83d"}"#, None, "cut\u{fffd}\u{fffd}\u{fffd}", ""),
            ("\u{feff}{\"content\":\"first\",\"content\":\"last\"}", None, "last", ""),
            (r#"{"type":null,"content":["a"],"name":7}"#, None, "", ""),
            (r#"["content"]"#, None, "", ""),
            (r#"{"type":1,"content":"no end"#, None, "", ""),
            (r#"{"type":1,"content":"hi"} and more"#, None, "", ""),
            ("plain", None, "", ""),
        ] {
            assert_eq!(
                Payload::parse(json.as_bytes()),
                Payload { kind, content: content.into(), name: name.into(), details: Vec::new() }
            );
        }
        assert_eq!(Payload::parse(b"{\"content\":\"\xc0\xee\"}"), Payload::default());
    }

    #[test]
    fn locations_and_forwarded_chats_have_their_visible_texts() {
        let texts = |json: &str| Payload::parse(json.as_bytes()).into_texts().collect::<Vec<_>>().join("|");
        let forward = |payload: &str| format!(r#"{{"msgs":[7,{{"from_uid":"ann","payload":{payload}}}],"type":11}}"#);
        let location = r#"{"title":"Harbour Café","address":"12 Quay Road","img":"file/1.png","type":6}"#;
        assert_eq!(texts(location), "Harbour Café|12 Quay Road");
        assert_eq!(texts(&forward(r#"{"type":1,"content":"locker 58"}"#)), "locker 58");
        assert_eq!(texts(&forward(&forward(location))), texts(location));
        assert_eq!(texts(&(0..1_000).fold(location.to_owned(), |inner, _| forward(&inner))), "");
        assert_eq!(texts(r#"{"type":2,"address":"file/1.png","url":"file/1.png"}"#), "");
        assert_eq!(texts(r#"{"type":11,"content":"a","msgs":{}}"#), "a");
    }
}
