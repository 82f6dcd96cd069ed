//! Reads the field `mention` that the client SDKs put into payloads (`docs/reference/semantics.md` §7.6).
//!
//! INVARIANT: every replica builds its index of mentions with this code, so a change of the rules needs a new version
//! of the commands in the raft log.

use std::borrow::Cow;
use std::fmt;
use std::sync::LazyLock;

use memchr::memmem::Finder;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer as _};
use serde_json::value::RawValue;

use crate::payload::json_string;

/// Number of entries of `mention.uids` that count. It limits the index rows of a message, and the mutes that it passes.
const UIDS_MAX: usize = 50;

/// Payload type of a recalled message.
pub const RECALL_TYPE: u32 = 1999;

/// Most payloads lack this key, and are not parsed.
static MENTION_KEY: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(br#""mention""#));

/// The users whom a message mentions.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Mentions<'a> {
    /// It mentions all members.
    pub all: bool,
    /// Users who are mentioned by name. They need not be members, and may be repeated.
    pub uids: Vec<Cow<'a, str>>,
}

impl<'a> Mentions<'a> {
    /// Reads a payload. A recall, and anything but a JSON object, mentions nobody.
    pub fn parse(payload: &'a [u8]) -> Self {
        if MENTION_KEY.find(payload).is_none() {
            return Self::default();
        }
        let fields = RawFields::parse(payload);
        if is_recall(fields.kind, fields.revoke) {
            return Self::default();
        }
        let mention = RawFields::parse(fields.mention.as_bytes());
        let entries: Vec<&RawValue> = serde_json::from_str(mention.uids).unwrap_or_default();
        Self {
            all: matches!(mention.all.trim_matches('"'), "1" | "1.0" | "true"),
            uids: entries.into_iter().take(UIDS_MAX).filter_map(parse_uid).filter(|uid| !uid.is_empty()).collect(),
        }
    }

    /// Whether the user is mentioned by name.
    pub fn names(&self, uid: &str) -> bool {
        self.uids.iter().any(|named| named == uid)
    }
}

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "lowercase")]
enum Field {
    Type,
    Revoke,
    Mention,
    All,
    Uids,
    #[serde(other)]
    Other,
}

/// JSON of the fields of a payload, or of its `mention`. Missing fields are empty.
#[derive(Default)]
struct RawFields<'a> {
    kind: &'a str,
    revoke: &'a str,
    mention: &'a str,
    all: &'a str,
    uids: &'a str,
}

impl<'a> RawFields<'a> {
    fn parse(json: &'a [u8]) -> Self {
        let mut reader = serde_json::Deserializer::from_slice(json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json));
        let fields = reader.deserialize_map(Self::default());
        fields.and_then(|fields| reader.end().map(|()| fields)).unwrap_or_default()
    }
}

/// Derived code would refuse a repeated field, and accept an array.
impl<'a> Visitor<'a> for RawFields<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(field) = map.next_key()? {
            let json = match field {
                Field::Type => &mut self.kind,
                Field::Revoke => &mut self.revoke,
                Field::Mention => &mut self.mention,
                Field::All => &mut self.all,
                Field::Uids => &mut self.uids,
                Field::Other => {
                    map.next_value::<IgnoredAny>()?;
                    continue;
                }
            };
            *json = map.next_value::<&RawValue>()?.get();
        }
        Ok(self)
    }
}

/// Whether a payload is a recall, given the JSON of its fields `type` and `revoke`.
pub fn is_recall(type_json: &str, revoke_json: &str) -> bool {
    type_json.parse() == Ok(RECALL_TYPE) || revoke_json == "1"
}

/// Whether a payload is a recall.
pub fn is_recall_payload(payload: &[u8]) -> bool {
    let fields = RawFields::parse(payload);
    is_recall(fields.kind, fields.revoke)
}

/// Backends with numeric user ids may write them without quotes.
fn parse_uid(value: &RawValue) -> Option<Cow<'_, str>> {
    let json = value.get();
    if json.bytes().all(|byte| byte.is_ascii_digit()) { Some(json.into()) } else { json_string(value) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mentioned(payload: impl AsRef<[u8]>) -> (bool, String) {
        let mentions = Mentions::parse(payload.as_ref());
        (mentions.all, mentions.uids.join(","))
    }

    #[test]
    fn reads_mentions_as_sdks_and_backends_write_them() {
        for (mention, all, uids) in [
            (r#"{"uids":["ann","ben"]}"#, false, "ann,ben"),
            (r#"{"all":0,"uids":["a\/b","\u5f20"]}"#, false, "a/b,张"),
            (r#"{"all":1,"uids":["ann"]}"#, true, "ann"),
            (" {\r\n \"all\" : true , \"uids\" : null }", true, ""),
            (r#"{"all":"1"}"#, true, ""),
            (r#"{"all":1.0}"#, true, ""),
            (r#"{"all":false,"uids":[null,{},"",9007199254740993,"ann"]}"#, false, "9007199254740993,ann"),
            (r#"{"uids":["ann"],"uids":["ben"]}"#, false, "ben"),
        ] {
            assert_eq!(mentioned(format!(r#"{{"type":1,"mention":{mention}}}"#)), (all, uids.into()), "{mention}");
        }
    }

    #[test]
    fn the_encoding_of_the_text_does_not_hide_a_mention() {
        let starts: [&[u8]; 3] = [b"\xef\xbb\xbf{", br#"{"content":"cut\ud83d","#, b"{\"content\":\"\xc0\xee\","];
        for start in starts {
            assert!(Mentions::parse(&[start, br#""mention":{"all":1}}"#].concat()).all, "{start:?}");
        }
    }

    #[test]
    fn quotes_recalls_and_invalid_payloads_mention_nobody() {
        for payload in [
            r#"{"reply":{"payload":{"mention":{"all":1}}}}"#,
            r#"{"content":"mention","all":1,"uids":["ann"]}"#,
            r#"{"type":1,"mention":{"all":1},"revoke":1}"#,
            r#"{"type":1999,"mention":{"all":1}}"#,
            r#"{"mention":[1,["ann"]]}"#,
            r#"{"mention":{"all":1}"#,
            r#"{"mention":{"all":1}} and more"#,
            &format!(r#"{{"mention":{{"uids":{}{}}}}}"#, "[".repeat(100_000), "]".repeat(100_000)),
        ] {
            assert_eq!(Mentions::parse(payload.as_bytes()), Mentions::default(), "{payload:.80}");
        }
    }

    #[test]
    fn only_the_first_50_names_count() {
        let payload = format!(r#"{{"mention":{{"uids":{:?}}}}}"#, Vec::from_iter(1..=60));
        let mentions = Mentions::parse(payload.as_bytes());
        assert!(mentions.names("50"));
        assert!(!mentions.names("51"));
    }
}
