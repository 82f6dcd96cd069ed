//! JSON that the server passes on without reading it, or stores exactly as it was written.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde::ser::Error as _;
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;

use super::decode::{Decode, DecodeError, FieldPath};
use super::scan::Node;

/// Any JSON value, as text. Empty: there is none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Json(pub String);

impl Decode for Json {
    /// Accepts every value, but stores nothing. The caller gets the JSON text with [`raw_member`].
    fn merge(&mut self, _: Node, _: &mut FieldPath) -> Result<(), DecodeError> {
        Ok(())
    }
}

impl Serialize for Json {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serde_json::from_str::<&RawValue>(&self.0).map_err(S::Error::custom)?.serialize(serializer)
    }
}

/// Returns a member of the object in a body, exactly as the caller wrote it. If the member is given several times, the
/// last one counts, as in [`super::decode()`].
pub fn raw_member(body: &[u8], name: &str) -> Json {
    let body = String::from_utf8_lossy(body);
    // Everything after the object is ignored.
    let found = serde_json::Deserializer::from_str(&body).deserialize_map(LastMemberVisitor(name));
    Json(found.ok().flatten().map(|value| value.get().to_owned()).unwrap_or_default())
}

struct LastMemberVisitor<'a>(&'a str);

impl<'de> Visitor<'de> for LastMemberVisitor<'_> {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut last = None;
        while let Some(name) = members.next_key::<Cow<'de, str>>()? {
            let value: &RawValue = members.next_value()?;
            if name.eq_ignore_ascii_case(self.0) {
                last = Some(value);
            }
        }
        Ok(last)
    }
}

/// An object with any members. Only its type is checked. The caller gets the JSON text with [`raw_member`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AnyObject;

impl Decode for AnyObject {
    fn merge(&mut self, node: Node, field_path: &mut FieldPath) -> Result<(), DecodeError> {
        match node {
            Node::Null | Node::Object(_) => Ok(()),
            other => Err(field_path.mismatch(&other, "map[string]interface {}")),
        }
    }
}

/// Object whose members are texts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StringMap(pub BTreeMap<String, String>);

impl Decode for StringMap {
    fn merge(&mut self, node: Node, field_path: &mut FieldPath) -> Result<(), DecodeError> {
        match node {
            Node::Null => Ok(()),
            Node::Object(members) => members
                .into_iter()
                .try_for_each(|(name, value)| self.0.entry(name).or_default().merge(value, field_path)),
            other => Err(field_path.mismatch(&other, "map[string]string")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dto::{PluginConfig, decode};

    #[test]
    fn raw_member_preserves_the_json_text() {
        let payload_in = |body: &str| raw_member(body.as_bytes(), "payload").0;
        assert_eq!(
            payload_in(r#"{"payload": {"a" : 1.0, "b":"\u4f60"}, "x":[{}]} behind"#),
            r#"{"a" : 1.0, "b":"\u4f60"}"#
        );
        assert_eq!(payload_in(r#"{"payload":1,"PayLoad":"x"}"#), r#""x""#);
        assert_eq!(
            (payload_in(r#"{"payload":null}"#), payload_in("{}"), payload_in("[]"), payload_in("")),
            ("null".into(), String::new(), String::new(), String::new())
        );
        assert_eq!(serde_json::to_string(&Json(r#"{"a" : 1}"#.into())).unwrap(), r#"{"a" : 1}"#);
    }

    #[test]
    fn plugin_config_must_be_an_object() {
        let read = |body: &str| decode::<PluginConfig>(body.as_bytes()).map(|_| ()).map_err(|err| err.to_string());
        assert_eq!((read(r#"{"config":null}"#), read(r#"{"config":{"a":[1]}}"#)), (Ok(()), Ok(())));
        let text = "json: cannot unmarshal number into Go struct field .config of type map[string]interface {}";
        assert_eq!(read(r#"{"config":5}"#), Err(text.to_owned()));
    }
}
