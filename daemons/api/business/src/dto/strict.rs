//! Decodes requests strictly: unknown names and wrong values are refused, because a misread request could delete the
//! wrong messages. This is only for routes that the original does not have, such as those that delete messages or ban
//! users. Names are case-insensitive, as on all routes.
//!
//! Two things are accepted, because JSON libraries and wrappers of backends add them. A null counts as a missing
//! member. An unknown name is ignored if the request also has a list with entries, because the list says exactly what
//! is meant.

use super::decode::{Decode, DecodeError, FieldPath};
use super::requested_id;
use super::scan::{Node, ScanError, scan_first};

/// Minimum similarity at which an unknown name counts as a misspelled known one, from 0 to 1.
const SIMILARITY_MIN: f64 = 0.88;
/// Maximum number of characters that an error quotes from a name.
const QUOTED_CHARS_MAX: usize = 40;
/// Members that limit the effect of a request. Without them, all messages are deleted, or a ban never ends. If a
/// request has such members and all of them are null, it is refused, because the caller has probably lost a value.
const LIMITING_FIELDS: [&str; 3] = ["before_seq", "before_time", "seconds"];

/// Members of a request.
pub trait Fields {
    /// Name of each member, and whether it is a list.
    const FIELDS: &'static [(&'static str, bool)];
}

/// Reason why a request is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StrictError {
    /// Not JSON.
    #[error(transparent)]
    Scan(#[from] ScanError),
    /// The body is not an object, or something follows the object.
    #[error("expected one object and nothing after it, such as {{\"{0}\": …}}")]
    NotAnObject(&'static str),
    /// No member has this name.
    #[error("unknown name {name:?}{hint}")]
    UnknownField {
        /// Name in the request.
        name: String,
        /// Similar known name, or all known names.
        hint: String,
    },
    /// A member is given twice, so it is unknown which value is meant.
    #[error("{0} is given twice")]
    DuplicateField(&'static str),
    /// A value of the wrong kind, or out of range.
    #[error("{name}: expected {expected}, found {found}")]
    InvalidValue {
        /// Name of the member.
        name: &'static str,
        /// Expected value.
        expected: String,
        /// Value that was found.
        found: String,
    },
}

/// Reads a whole body.
///
/// # Errors
/// [`StrictError`].
pub fn decode_strict<T: Decode + Fields>(body: &[u8]) -> Result<T, StrictError> {
    let shape_error = StrictError::NotAnObject(T::FIELDS.first().map_or("", |(name, _)| name));
    let (Node::Object(members), []) = scan_first(body)? else { return Err(shape_error) };
    let mut request = T::default();
    let mut seen_fields = Vec::new();
    let mut unknown_key = None;
    let mut null_limit = None;
    let mut has_entries = false;
    let mut has_limit = false;
    for (key, value) in members {
        let Some((name, is_list)) = T::FIELDS.iter().find(|(name, _)| name.eq_ignore_ascii_case(&key)) else {
            unknown_key.get_or_insert(key);
            continue;
        };
        if seen_fields.contains(name) {
            return Err(StrictError::DuplicateField(name));
        }
        seen_fields.push(*name);
        let is_limit = LIMITING_FIELDS.contains(name);
        // COMPAT: Go writes an empty list as null. Java and C# write null for every member that is not set.
        if value == Node::Null {
            if is_limit && null_limit.is_none() {
                null_limit = Some(*name);
            }
            continue;
        }
        has_entries |= *is_list && value != Node::List(Vec::new());
        has_limit |= is_limit;
        merge_field(&mut request, name, value)?;
    }
    if !has_entries && let Some(key) = unknown_key {
        return Err(unknown_field_error(&key, T::FIELDS.iter().map(|(name, _)| *name)));
    }
    if !has_limit && let Some(name) = null_limit {
        merge_field(&mut request, name, Node::Null)?;
    }
    Ok(request)
}

/// Returns the known name that is meant by `name`, which may be misspelled.
pub fn closest_name<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let lower = name.to_ascii_lowercase();
    let scored = known.map(|candidate| (strsim::jaro_winkler(candidate, &lower), candidate));
    let best = scored.max_by(|a, b| a.0.total_cmp(&b.0));
    best.filter(|(score, _)| *score >= SIMILARITY_MIN).map(|(_, candidate)| candidate)
}

/// Creates the error for a name that is not in `known`.
pub fn unknown_field_error<'a>(name: &str, known: impl Iterator<Item = &'a str> + Clone) -> StrictError {
    let hint = match closest_name(name, known.clone()) {
        Some(suggestion) => format!(", did you mean {suggestion}?"),
        None => format!(", there are {}", known.collect::<Vec<_>>().join(", ")),
    };
    StrictError::UnknownField { name: name.chars().take(QUOTED_CHARS_MAX).collect(), hint }
}

fn merge_field<T: Decode>(request: &mut T, name: &'static str, value: Node) -> Result<(), StrictError> {
    let is_null = value == Node::Null || matches!(&value, Node::List(items) if items.contains(&Node::Null));
    // No member accepts a boolean, so this always gives an error. The error names the expected type.
    let value = if is_null { Node::Bool(true) } else { value };
    let merged = request.merge(Node::Object(vec![(name.to_owned(), value)]), &mut FieldPath::default());
    merged.map_err(|err| match err {
        DecodeError::Mismatch { value, literal, type_name, .. } => StrictError::InvalidValue {
            name,
            expected: describe_type(type_name).to_owned(),
            found: if is_null { "null" } else { literal.as_deref().unwrap_or_else(|| describe_value(&value)) }
                .to_owned(),
        },
        other => StrictError::InvalidValue { name, expected: "another value".to_owned(), found: other.to_string() },
    })
}

/// Describes an error of the lenient decoder in the words of the strict one, without the type names of the original.
pub fn describe_error(err: &DecodeError) -> String {
    let DecodeError::Mismatch { value, literal, location, type_name } = err else { return err.to_string() };
    let found = literal.as_deref().unwrap_or_else(|| describe_value(value));
    match location.split_once('.') {
        Some((_, name)) => format!("{name}: expected {}, found {found}", describe_type(type_name)),
        None => format!("expected an object, found {found}"),
    }
}

/// Describes a type name of the original's decoder in words.
fn describe_type(kind: &'static str) -> &'static str {
    match kind {
        "string" => "a text",
        "uint8" => "a whole number from 0 to 255",
        "uint32" => "a whole number from 0 to 4294967295",
        "uint64" => "a whole number from 0 on",
        "int" | "int64" => "a whole number",
        "[]string" => "a list of texts",
        "[]uint32" | "[]int" | "[]int64" => "a list of whole numbers",
        requested_id::TYPE_NAME => "a message id, such as \"2134882005774475264\"",
        other => other,
    }
}

/// Describes a value in words, from its name in the original's decoder.
fn describe_value(value: &str) -> &str {
    match value {
        "string" => "a text",
        "bool" => "true or false",
        "array" => "a list",
        "object" => "an object",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dto::{ChannelRetention, ClearMessages, DeleteMessages, RestrictUserRequest};

    fn decode_error<T: Decode + Fields + std::fmt::Debug>(body: &str) -> String {
        decode_strict::<T>(body.as_bytes()).unwrap_err().to_string()
    }

    #[test]
    fn decodes_valid_requests() {
        let request: ClearMessages = decode_strict(br#" {"Channel_ID":"g","channel_type":2,"before_seq":7} "#).unwrap();
        assert_eq!(
            request,
            ClearMessages { channel_id: "g".into(), channel_type: 2, before_seq: Some(7), ..ClearMessages::default() }
        );
        // Go writes null for the lists that are not set.
        let request: DeleteMessages =
            decode_strict(br#"{"message_seqs":[3,300],"message_ids":null,"client_msg_nos":null}"#).unwrap();
        assert_eq!(request.message_seqs, [3, 300]);
        let request: DeleteMessages =
            decode_strict(br#"{"message_seqs":[3],"message_idstrs":["2134882005774475265"]}"#).unwrap();
        assert_eq!((request.message_seqs, request.message_idstrs[0].literal), (vec![3], 2_134_882_005_774_475_265));
    }

    #[test]
    fn null_counts_as_missing() {
        let request: DeleteMessages =
            decode_strict(br#"{"login_uid":null,"channel_id":"g","message_seqs":[3],"client_msg_nos":null}"#).unwrap();
        assert_eq!(
            request,
            DeleteMessages { channel_id: "g".into(), message_seqs: vec![3], ..DeleteMessages::default() }
        );
        let request: ClearMessages =
            decode_strict(br#"{"login_uid":null,"channel_id":"g","before_seq":7,"before_time":null}"#).unwrap();
        assert_eq!(request, ClearMessages { channel_id: "g".into(), before_seq: Some(7), ..ClearMessages::default() });
        let request: ChannelRetention =
            decode_strict(br#"{"login_uid":null,"max_age":7200,"max_count":null,"max_bytes":null}"#).unwrap();
        assert_eq!(request, ChannelRetention { max_age: Some(7200), ..ChannelRetention::default() });
    }

    #[test]
    fn unknown_field_is_ignored_only_with_a_non_empty_list() {
        assert_eq!(decode_strict::<DeleteMessages>(br#"{"trace":"x","message_seqs":[3]}"#).unwrap().message_seqs, [3]);
        assert_eq!(
            decode_strict::<DeleteMessages>(br#"{"client_msg_nos":["n"],"trace":{"id":1}}"#).unwrap().client_msg_nos,
            ["n"]
        );
        for body in [
            r#"{"trace":1}"#,
            r#"{"trace":1,"message_seqs":[]}"#,
            r#"{"trace":1,"message_seqs":null,"channel_id":"g"}"#,
        ] {
            assert!(decode_error::<DeleteMessages>(body).starts_with("unknown name \"trace\""), "{body}");
        }
        assert!(
            decode_error::<ClearMessages>(r#"{"before_seq":9,"from_uid":"x"}"#)
                .starts_with("unknown name \"from_uid\""),
            "an unknown field that would narrow the deletion must be rejected"
        );
        assert!(decode_error::<ChannelRetention>(r#"{"max_count":9,"maxAge":0}"#).contains("did you mean max_age?"));
    }

    #[test]
    fn invalid_requests_are_refused_with_a_hint() {
        for (body, text) in [
            (r#"{"before_message_seq":2}"#, "unknown name \"before_message_seq\", did you mean before_seq?"),
            (r#"{"beforeSeq":9}"#, "unknown name \"beforeSeq\", did you mean before_seq?"),
            (r#"{"beforeTime":9}"#, "unknown name \"beforeTime\", did you mean before_time?"),
            (
                r#"{"until":9}"#,
                "unknown name \"until\", there are login_uid, channel_id, channel_type, before_seq, before_time",
            ),
            (r#"{"before_seq":null}"#, "before_seq: expected a whole number from 0 on, found null"),
            (r#"{"before_seq":"9"}"#, "before_seq: expected a whole number from 0 on, found a text"),
            (r#"{"before_seq":9.0}"#, "before_seq: expected a whole number from 0 on, found 9.0"),
            (r#"{"before_seq":-1}"#, "before_seq: expected a whole number from 0 on, found -1"),
            (r#"{"before_seq":[9]}"#, "before_seq: expected a whole number from 0 on, found a list"),
            (r#"{"channel_type":256}"#, "channel_type: expected a whole number from 0 to 255, found 256"),
            (r#"{"before_time":null,"before_seq":null}"#, "before_time: expected a whole number, found null"),
            (r#"{"before_seq":1,"BEFORE_SEQ":9}"#, "before_seq is given twice"),
            (
                r#"{"channel_id":"g"},"before_seq":9}"#,
                "expected one object and nothing after it, such as {\"login_uid\": …}",
            ),
            ("[]", "expected one object and nothing after it, such as {\"login_uid\": …}"),
            ("", "EOF"),
        ] {
            assert_eq!(decode_error::<ClearMessages>(body), text, "{body}");
        }
        for (body, text) in [
            (r#"{"message_seqs":[1,null]}"#, "message_seqs: expected a list of whole numbers, found null"),
            (r#"{"message_seqs":["1"]}"#, "message_seqs: expected a whole number from 0 to 4294967295, found a text"),
            (
                r#"{"message_ids":["x"]}"#,
                "message_ids: expected a message id, such as \"2134882005774475264\", found \"x\"",
            ),
            (
                r#"{"message_idstrs":[true]}"#,
                "message_idstrs: expected a message id, such as \"2134882005774475264\", found true or false",
            ),
            (r#"{"message_ids":"7"}"#, "message_ids: expected a list of message ids, found a text"),
            (r#"{"client_msg_nos":"n"}"#, "client_msg_nos: expected a list of texts, found a text"),
            (r#"{"client_msg_no":"n"}"#, "unknown name \"client_msg_no\", did you mean client_msg_nos?"),
        ] {
            assert_eq!(decode_error::<DeleteMessages>(body), text, "{body}");
        }
        assert_eq!(
            decode_error::<RestrictUserRequest>(r#"{"uid":"u","seconds":null}"#),
            "seconds: expected a whole number from 0 on, found null"
        );
    }
}
