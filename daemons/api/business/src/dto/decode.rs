//! Converts JSON values to request structs, by the rules of the original server (`docs/reference/http.md` §2.2): field
//! names are case-insensitive, `null` leaves a value unchanged, the last duplicate wins, and a value of the wrong type
//! gives an error with the original's text.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};

use super::scan::{Node, ScanError, scan};

/// A body cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Not JSON.
    #[error(transparent)]
    Scan(#[from] ScanError),
    /// A value has the wrong type, or is out of range.
    #[error("json: cannot unmarshal {value} into Go {location} of type {type_name}")]
    Mismatch {
        /// Value that was found: `string`, `number 1.5`, ...
        value: String,
        /// The value itself, if `value` has it: `1.5`.
        literal: Option<String>,
        /// Position of the value: `struct field messageSendReq.channel_id`, or `value`.
        location: String,
        /// Type name of the original.
        type_name: &'static str,
    },
    /// Not base64.
    #[error("illegal base64 data at input byte {0}")]
    Base64(usize),
}

impl DecodeError {
    /// Replaces the name of the expected type.
    pub(crate) fn with_type_name(self, type_name: &'static str) -> Self {
        match self {
            Self::Mismatch { value, literal, location, .. } => Self::Mismatch { value, literal, location, type_name },
            other => other,
        }
    }
}

/// Decodes a whole body.
///
/// # Errors
/// [`DecodeError`] with the text to answer.
pub fn decode<T: Decode>(body: &[u8]) -> Result<T, DecodeError> {
    let mut value = T::default();
    value.merge(scan(body)?, &mut FieldPath::default())?;
    Ok(value)
}

/// Position of the decoder in the request: (struct, field) pairs, the outermost first.
#[derive(Debug, Default)]
pub struct FieldPath(Vec<(&'static str, &'static str)>);

impl FieldPath {
    pub(crate) fn enter(&mut self, struct_name: &'static str, field: &'static str) {
        self.0.push((struct_name, field));
    }

    pub fn leave(&mut self) {
        self.0.pop();
    }

    pub(crate) fn mismatch(&self, node: &Node, type_name: &'static str) -> DecodeError {
        let value = match node {
            Node::Null => "null".to_owned(),
            Node::Bool(_) => "bool".to_owned(),
            Node::Number(_) => "number".to_owned(),
            Node::Text(_) => "string".to_owned(),
            Node::List(_) | Node::Bytes(_) => "array".to_owned(),
            Node::Object(_) => "object".to_owned(),
        };
        self.error(value, None, type_name)
    }

    /// Creates an error that quotes the value. `kind`: `number` or `string`.
    pub fn error_for_value(&self, kind: &str, literal: &str, type_name: &'static str) -> DecodeError {
        self.error(format!("{kind} {literal}"), Some(literal.to_owned()), type_name)
    }

    fn error(&self, value: String, literal: Option<String>, type_name: &'static str) -> DecodeError {
        let location = match self.0.last() {
            None => "value".to_owned(),
            Some((struct_name, _)) => {
                let path: Vec<&str> = self.0.iter().map(|(_, field)| *field).collect();
                format!("struct field {struct_name}.{}", path.join("."))
            }
        };
        DecodeError::Mismatch { value, literal, location, type_name }
    }
}

/// Type that can be decoded from a JSON value.
pub trait Decode: Default {
    /// Name of a list of this type in the original's error texts.
    const LIST_TYPE_NAME: &'static str = "array";
    /// Whether the type is a list.
    const IS_LIST: bool = false;

    /// Sets the value from `node`. Parts that are missing in `node` stay unchanged.
    ///
    /// # Errors
    /// [`DecodeError`] when the value does not fit.
    fn merge(&mut self, node: Node, field_path: &mut FieldPath) -> Result<(), DecodeError>;
}

impl Decode for String {
    const LIST_TYPE_NAME: &'static str = "[]string";

    fn merge(&mut self, node: Node, field_path: &mut FieldPath) -> Result<(), DecodeError> {
        match node {
            Node::Null => Ok(()),
            Node::Text(text) => {
                *self = text;
                Ok(())
            }
            other => Err(field_path.mismatch(&other, "string")),
        }
    }
}

/// Also accepts 0 and 1, which the original's flags use.
impl Decode for bool {
    fn merge(&mut self, node: Node, field_path: &mut FieldPath) -> Result<(), DecodeError> {
        match node {
            Node::Null => {}
            Node::Bool(value) => *self = value,
            Node::Number(text) if matches!(&*text, "0" | "1") => *self = &*text == "1",
            other => return Err(field_path.mismatch(&other, "bool")),
        }
        Ok(())
    }
}

macro_rules! integers {
    ($($ty:ty => $go:literal;)*) => {$(
        impl Decode for $ty {
            const LIST_TYPE_NAME: &'static str = concat!("[]", $go);

            fn merge(&mut self, node: Node, field_path: &mut FieldPath) -> Result<(), DecodeError> {
                match node {
                    Node::Null => Ok(()),
                    Node::Number(text) => {
                        *self = text.parse().map_err(|_| field_path.error_for_value("number", &text, $go))?;
                        Ok(())
                    }
                    other => Err(field_path.mismatch(&other, $go)),
                }
            }
        }
    )*};
}

integers! {
    u8 => "uint8";
    u32 => "uint32";
    u64 => "uint64";
    i64 => "int";
}

/// For fields in which a missing value differs from 0 or an empty value.
impl<T: Decode> Decode for Option<T> {
    const LIST_TYPE_NAME: &'static str = T::LIST_TYPE_NAME;

    fn merge(&mut self, node: Node, field_path: &mut FieldPath) -> Result<(), DecodeError> {
        match node {
            Node::Null => Ok(()),
            node => self.get_or_insert_default().merge(node, field_path),
        }
    }
}

impl<T: Decode> Decode for Vec<T> {
    const IS_LIST: bool = true;

    fn merge(&mut self, node: Node, field_path: &mut FieldPath) -> Result<(), DecodeError> {
        let mut item = |node| {
            let mut item = T::default();
            item.merge(node, field_path).map(|()| item)
        };
        *self = match node {
            Node::Null => Self::new(),
            Node::List(nodes) => nodes.into_iter().map(item).collect::<Result<_, _>>()?,
            Node::Bytes(bytes) => {
                bytes.iter().map(|byte| item(Node::Number(byte.to_string().into()))).collect::<Result<_, _>>()?
            }
            other => return Err(field_path.mismatch(&other, T::LIST_TYPE_NAME)),
        };
        Ok(())
    }
}

/// Bytes that are encoded as standard base64 with padding.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Blob(pub Vec<u8>);

impl Decode for Blob {
    fn merge(&mut self, node: Node, field_path: &mut FieldPath) -> Result<(), DecodeError> {
        match node {
            Node::Null => self.0.clear(),
            Node::Text(text) => self.0 = decode_base64(&text)?,
            Node::Bytes(bytes) => self.0 = bytes,
            Node::List(nodes) => {
                self.0.clear();
                for node in nodes {
                    let mut byte = 0_u8;
                    byte.merge(node, field_path)?;
                    self.0.push(byte);
                }
            }
            other => return Err(field_path.mismatch(&other, "[]uint8")),
        }
        Ok(())
    }
}

/// COMPAT: standard base64 with padding. Line ends are skipped, and unused bits at the end may be set.
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

/// Decodes a base64 text.
///
/// # Errors
/// [`DecodeError`].
pub fn decode_base64(text: &str) -> Result<Vec<u8>, DecodeError> {
    let decoded =
        if text.contains(is_newline) { BASE64.decode(text.replace(is_newline, "")) } else { BASE64.decode(text) };
    decoded.map_err(|_| DecodeError::Base64(base64_error_offset(text.as_bytes())))
}

fn is_newline(c: char) -> bool {
    matches!(c, '\r' | '\n')
}

/// Position at which the original reports a base64 error: the first invalid byte, or the start of an incomplete last
/// group of four.
fn base64_error_offset(text: &[u8]) -> usize {
    let mut rest = text.iter().enumerate().filter(|(_, byte)| !is_newline(char::from(**byte)));
    let mut digits = 0;
    while let Some((offset, byte)) = rest.next() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'+' | b'/' => digits = (digits + 1) % 4,
            b'=' if digits == 3 => return rest.next().map_or(text.len(), |(offset, _)| offset),
            b'=' if digits == 2 => {
                return match rest.next() {
                    Some((_, b'=')) => rest.next().map_or(text.len(), |(offset, _)| offset),
                    Some((offset, _)) => offset - 1,
                    None => text.len(),
                };
            }
            _ => return offset,
        }
    }
    text.len() - digits
}

/// Declares a request with documented fields. Names of fields are the JSON names. The string literals are the Go names
/// that appear in the original's error texts. `as "name"` names the request. Three more are optional: the request's
/// package (`in "types"`), a field's path (`= "embedded.field"`) and a field's type (`as "pkg.Type"`). For an anonymous
/// Go struct (`as ""`), `of (r#"struct {"#, ...)` gives its definition, in one or more literals.
macro_rules! request {
    ($(#[$meta:meta])* $name:ident as $go:literal $(in $package:literal)? $(of ($($fields:literal),+))? {
        $( $(#[$fmeta:meta])* $field:ident : $ty:ty $(= $path:literal)? $(as $kind:literal)? ),* $(,)?
    }) => {
        #[derive(Debug, Clone, Default, PartialEq, utoipa::ToSchema)]
        $(#[$meta])*
        pub struct $name { $( $(#[$fmeta])* pub $field: $ty, )* }

        impl $crate::dto::strict::Fields for $name {
            const FIELDS: &'static [(&'static str, bool)] =
                &[ $( (stringify!($field), <$ty as $crate::dto::decode::Decode>::IS_LIST) ),* ];
        }

        impl $crate::dto::decode::Decode for $name {
            const LIST_TYPE_NAME: &'static str =
                concat!("[]*", $crate::dto::decode::last_arg!("api" $(, $package)?), ".", $go);

            fn merge(
                &mut self,
                node: $crate::dto::scan::Node,
                field_path: &mut $crate::dto::decode::FieldPath,
            ) -> Result<(), $crate::dto::decode::DecodeError> {
                use $crate::dto::scan::Node;
                match node {
                    Node::Null => Ok(()),
                    Node::Object(members) => {
                        for (key, value) in members {
                            $(
                                if key.eq_ignore_ascii_case(stringify!($field)) {
                                    field_path.enter($go,
                                        $crate::dto::decode::last_arg!(stringify!($field) $(, $path)?));
                                    let merged =
                                        $crate::dto::decode::Decode::merge(&mut self.$field, value, field_path);
                                    $( let merged = merged.map_err(|err| err.with_type_name($kind)); )?
                                    merged?;
                                    field_path.leave();
                                    continue;
                                }
                            )*
                        }
                        Ok(())
                    }
                    other => {
                        use $crate::dto::decode::last_arg;
                        Err(field_path.mismatch(&other,
                            last_arg!(concat!(last_arg!("api" $(, $package)?), ".", $go) $(, concat!($($fields),+))?)))
                    }
                }
            }
        }
    };
}

/// Expands to its last argument.
macro_rules! last_arg {
    ($only:expr) => {
        $only
    };
    ($first:expr, $last:expr) => {
        $last
    };
}

pub(crate) use {last_arg, request};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dto::{MessageSend, SystemUids, UpdateToken};

    fn decode_error<T: Decode + std::fmt::Debug>(body: &str) -> String {
        decode::<T>(body.as_bytes()).unwrap_err().to_string()
    }

    #[test]
    fn field_names_are_case_insensitive_and_last_wins() {
        let request: UpdateToken =
            decode(br#"{"UID":"a","uid":"b","Token":"t","x":{"y":[1,{}]},"device_flag":2,"device_flag":1}"#).unwrap();
        assert_eq!(request, UpdateToken { uid: "b".into(), token: "t".into(), device_flag: 1, device_level: 0 });
    }

    #[test]
    fn null_keeps_the_previous_value() {
        let request: UpdateToken = decode(br#"{"uid":"a","uid":null,"token":null}"#).unwrap();
        assert_eq!(request, UpdateToken { uid: "a".into(), ..UpdateToken::default() });
        assert_eq!(decode::<UpdateToken>(b"null"), Ok(UpdateToken::default()));
        let list: Vec<String> = decode(br#"["a",null,"b"]"#).unwrap();
        assert_eq!(list, ["a", "", "b"]);
        assert_eq!(decode::<Vec<String>>(b"null"), Ok(vec![]));
    }

    #[test]
    fn type_errors_match_the_original() {
        for (body, text) in [
            (r#"{"uid":1}"#, "json: cannot unmarshal number into Go struct field UpdateTokenReq.uid of type string"),
            (
                r#"{"device_flag":"1"}"#,
                "json: cannot unmarshal string into Go struct field UpdateTokenReq.device_flag of type \
                 wkproto.DeviceFlag",
            ),
            (
                r#"{"device_flag":256}"#,
                "json: cannot unmarshal number 256 into Go struct field UpdateTokenReq.device_flag of type \
                 wkproto.DeviceFlag",
            ),
            (
                r#"{"device_flag":-1}"#,
                "json: cannot unmarshal number -1 into Go struct field UpdateTokenReq.device_flag of type \
                 wkproto.DeviceFlag",
            ),
            (
                r#"{"device_flag":1.0}"#,
                "json: cannot unmarshal number 1.0 into Go struct field UpdateTokenReq.device_flag of type \
                 wkproto.DeviceFlag",
            ),
            (
                r#"{"device_flag":true}"#,
                "json: cannot unmarshal bool into Go struct field UpdateTokenReq.device_flag of type \
                 wkproto.DeviceFlag",
            ),
            (r#"[]"#, "json: cannot unmarshal array into Go value of type api.UpdateTokenReq"),
            (r#""#, "EOF"),
        ] {
            assert_eq!(decode_error::<UpdateToken>(body), text, "{body}");
        }
        assert_eq!(decode_error::<Vec<String>>("{}"), "json: cannot unmarshal object into Go value of type []string");
        let anonymous_error =
            r#"json: cannot unmarshal array into Go value of type struct { UIDs []string "json:\"uids\"" }"#;
        assert_eq!(decode_error::<SystemUids>("[]"), anonymous_error);
        assert_eq!(
            decode_error::<MessageSend>(r#"{"header":{"no_persist":true}}"#),
            "json: cannot unmarshal bool into Go struct field MessageHeader.header.no_persist of type int"
        );
    }

    #[test]
    fn base64_error_offsets_match_the_original() {
        for (text, offset) in [
            ("a*==", 1),
            ("aGk", 0),
            ("aGVsbG8", 4),
            ("aG\\nVs*", 5),
            ("aa==x", 4),
            ("aaa=x", 4),
            ("aa=x", 2),
            ("aa=", 3),
            ("a===", 1),
            ("-_-_", 0),
        ] {
            let body = format!("{{\"payload\":\"{text}\"}}");
            assert_eq!(
                decode_error::<MessageSend>(&body),
                format!("illegal base64 data at input byte {offset}"),
                "{text}"
            );
        }
        for text in ["eB==", "e\\r\\nQ=\\n=\\n"] {
            let request: MessageSend = decode(format!("{{\"payload\":\"{text}\"}}").as_bytes()).unwrap();
            assert_eq!(request.payload.0, b"x".map(|x| if text == "eB==" { x } else { b'y' }), "{text}");
        }
    }

    #[test]
    fn payloads_are_base64_and_nested_objects_merge() {
        let request: MessageSend =
            decode(br#"{"payload":"aGk=","header":{"red_dot":1},"header":{"sync_once":1}}"#).unwrap();
        assert_eq!(request.payload, Blob(b"hi".to_vec()));
        assert_eq!((request.header.red_dot, request.header.sync_once, request.header.no_persist), (Some(1), 1, 0));
    }
}
