//! Fields of `/message/sendbatch` that the original ignores. COMPAT: backends may pass them with other types than
//! `/message/send` accepts, and such requests must not fail.

use super::decode::{Decode, DecodeError, FieldPath};
use super::scan::Node;

/// A text, or a number as it was written. The number is not parsed, so it keeps all its digits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TextOrNumber(pub String);

impl Decode for TextOrNumber {
    fn merge(&mut self, node: Node, field_path: &mut FieldPath) -> Result<(), DecodeError> {
        if let Node::Number(digits) = &node {
            self.0 = digits.to_string();
            return Ok(());
        }
        self.0.merge(node, field_path)
    }
}

/// Whole seconds, as a number or as a text. Any other value, such as -1, counts as missing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LenientSeconds(pub u32);

impl Decode for LenientSeconds {
    fn merge(&mut self, node: Node, _: &mut FieldPath) -> Result<(), DecodeError> {
        let text = match &node {
            Node::Number(digits) => &**digits,
            Node::Text(text) => text.trim(),
            _ => return Ok(()),
        };
        // Languages with floating-point durations write `60.0`.
        if let Ok(seconds) = text.strip_suffix(".0").unwrap_or(text).parse() {
            self.0 = seconds;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::dto::{MessageSendBatch, decode};

    #[test]
    fn expire_is_never_refused() {
        for (value, expected) in [("60", 60), ("60.0", 60), (r#""60""#, 60), ("-1", 0), (r#""""#, 0), ("{}", 0)] {
            let request: MessageSendBatch = decode(format!(r#"{{"expire":{value}}}"#).as_bytes()).unwrap();
            assert_eq!(request.expire.0, expected, "{value}");
        }
    }
}
