//! Decides whether a payload can be embedded in a JSON text as an object.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use crate::limits::PAYLOAD_DEPTH_MAX;

/// Returns the text of a payload that is exactly one JSON object.
///
/// Users write payloads, and a receiver that cannot parse one would lose the whole text around it. So the result is
/// also `None` for what only some parsers accept: deep nesting, an unpaired surrogate, or a number beyond `f64`.
#[must_use]
pub fn payload_object(payload: &[u8]) -> Option<&str> {
    let text = str::from_utf8(payload).ok()?;
    let mut deserializer = serde_json::Deserializer::from_str(text);
    deserializer.deserialize_map(Validator { depth: 0 }).ok()?;
    deserializer.end().ok()?;
    Some(text.trim_ascii())
}

/// Reads a value without storing it. Serde's `IgnoredAny` would skip strings and numbers without checking them.
#[derive(Clone, Copy)]
struct Validator {
    depth: usize,
}

impl Validator {
    fn nested<E: Error>(self) -> Result<Self, E> {
        if self.depth < PAYLOAD_DEPTH_MAX { Ok(Self { depth: self.depth + 1 }) } else { Err(E::custom("too deep")) }
    }
}

impl<'de> DeserializeSeed<'de> for Validator {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Validator {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let nested = self.nested()?;
        while members.next_entry_seed(nested, nested)?.is_some() {}
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        let nested = self.nested()?;
        while elements.next_element_seed(nested)?.is_some() {}
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nested(depth: usize) -> String {
        format!(r#"{{"a":{}{}}}"#, "[".repeat(depth - 1), "]".repeat(depth - 1))
    }

    #[test]
    fn object_keeps_its_text() {
        let every_type = r#"{"b":[1,-2,0.10,true,null], "a":"好\ud83d\ude00","id":21348820057744752640001}"#;
        for text in ["{}", every_type, &nested(PAYLOAD_DEPTH_MAX)] {
            assert_eq!(payload_object(format!(" {text}\r\n").as_bytes()), Some(text));
        }
    }

    #[test]
    fn refuses_what_could_break_the_surrounding_text() {
        let too_deep = nested(PAYLOAD_DEPTH_MAX + 1);
        for text in ["", "[]", "1", "{", r#"{},"fromUid":"boss""#, r#"{"\ud800":1}"#, r#"{"a":1e999}"#, &too_deep] {
            assert_eq!(payload_object(text.as_bytes()), None, "{text}");
        }
        assert_eq!(payload_object(b"{\"a\":\"\xff\"}"), None);
    }
}
