//! Reads the type and the texts of a JSON payload, without building the whole value.

use std::borrow::Cow;
use std::fmt;

use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer as _};
use serde_json::value::RawValue;

/// The fields of a payload that a search uses.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Payload<'a> {
    /// The field `type`, written as a number or as a string of digits.
    pub kind: Option<i64>,
    /// Empty if the field is missing, or is not a string.
    pub content: Cow<'a, str>,
    /// Like `content`. Files and cards have a name.
    pub name: Cow<'a, str>,
}

impl<'a> Payload<'a> {
    /// Reads a payload. Anything but a JSON object in UTF-8, such as an encrypted payload, has no type and no texts.
    pub fn parse(bytes: &'a [u8]) -> Self {
        let json = str::from_utf8(bytes).unwrap_or_default().trim_start_matches('\u{feff}');
        let mut reader = serde_json::Deserializer::from_str(json);
        reader.deserialize_map(PayloadVisitor).and_then(|payload| reader.end().map(|()| payload)).unwrap_or_default()
    }
}

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "lowercase")]
enum Field {
    Type,
    Content,
    Name,
    #[serde(other)]
    Other,
}

/// If a field is repeated, its last value counts, as in JavaScript and Go. Derived code would refuse the payload.
struct PayloadVisitor;

impl<'a> Visitor<'a> for PayloadVisitor {
    type Value = Payload<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Payload<'a>, A::Error> {
        let mut payload = Payload::default();
        while let Some(field) = map.next_key()? {
            match field {
                Field::Type => {
                    let number = map.next_value::<&RawValue>()?.get().trim_matches('"');
                    payload.kind = number.strip_suffix(".0").unwrap_or(number).parse().ok();
                }
                Field::Content => payload.content = json_string(map.next_value()?).unwrap_or_default(),
                Field::Name => payload.name = json_string(map.next_value()?).unwrap_or_default(),
                Field::Other => map.next_value::<IgnoredAny>().map(drop)?,
            }
        }
        Ok(payload)
    }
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
            assert_eq!(Payload::parse(json.as_bytes()), Payload { kind, content: content.into(), name: name.into() });
        }
        assert_eq!(Payload::parse(b"{\"content\":\"\xc0\xee\"}"), Payload::default());
    }
}
