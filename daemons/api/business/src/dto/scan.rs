//! Parses JSON like Go's `encoding/json`. It reads only the first value of the input, keeps duplicate keys, keeps
//! numbers as text, and has the same error texts.

use std::fmt;

use crate::limits::{JSON_DEPTH_MAX, JSON_VALUES_MAX};

/// One JSON value. Members of an object keep their input order, including duplicates. The decoder uses the last
/// duplicate.
#[derive(Debug, Clone, PartialEq)]
pub enum Node {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A number as it was written.
    Number(Box<str>),
    /// A string, unescaped.
    Text(String),
    /// An array.
    List(Vec<Node>),
    /// A non-empty array of whole numbers from 0 to 255. It is stored compactly, because a payload may have a million
    /// bytes.
    Bytes(Vec<u8>),
    /// An object.
    Object(Vec<(String, Node)>),
}

/// The input is not valid JSON. The texts are those of the original server's decoder.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScanError {
    /// The input has nothing but white space.
    #[error("EOF")]
    Empty,
    /// The input ends inside a value.
    #[error("unexpected EOF")]
    UnexpectedEof,
    /// An unexpected byte.
    #[error("invalid character {} {context}", QuotedByte(*byte))]
    UnexpectedByte {
        /// The byte.
        byte: u8,
        /// Position of the byte in the syntax.
        context: &'static str,
    },
    /// A byte inside `true`, `false` or `null`.
    #[error("invalid character {} in literal {literal} (expecting {})", QuotedByte(*byte), QuotedByte(*expected))]
    InvalidLiteral {
        /// The byte.
        byte: u8,
        /// The literal.
        literal: &'static str,
        /// Expected byte.
        expected: u8,
    },
    /// More than [`JSON_DEPTH_MAX`] levels.
    #[error("exceeded max depth")]
    TooDeep,
    /// More than [`JSON_VALUES_MAX`] values.
    #[error("at most {JSON_VALUES_MAX} values in one request: send long lists in parts")]
    TooManyValues,
}

/// A byte between single quotes, escaped as Go does.
struct QuotedByte(u8);

impl fmt::Display for QuotedByte {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            b'\'' => f.write_str("'\\''"),
            b'"' => f.write_str("'\"'"),
            b'\\' => f.write_str("'\\\\'"),
            b'\n' => f.write_str("'\\n'"),
            b'\r' => f.write_str("'\\r'"),
            b'\t' => f.write_str("'\\t'"),
            0x07 => f.write_str("'\\a'"),
            0x08 => f.write_str("'\\b'"),
            0x0c => f.write_str("'\\f'"),
            0x0b => f.write_str("'\\v'"),
            b @ (0x20..=0x7e | 0xa1..=0xac | 0xae..) => write!(f, "'{}'", char::from(b)),
            b @ (..0x20 | 0x7f) => write!(f, "'\\x{b:02x}'"),
            b => write!(f, "'\\u{b:04x}'"),
        }
    }
}

/// Parses the first value. Everything after it is ignored.
///
/// # Errors
/// [`ScanError`] when the input does not begin with a valid value.
pub fn scan(bytes: &[u8]) -> Result<Node, ScanError> {
    scan_first(bytes).map(|(node, _)| node)
}

/// Parses the first value. Also returns the rest of the input, without leading white space.
///
/// # Errors
/// [`ScanError`].
pub fn scan_first(bytes: &[u8]) -> Result<(Node, &[u8]), ScanError> {
    let mut scanner = Scanner { bytes, pos: 0, half_values: 0 };
    scanner.skip_space();
    if scanner.peek().is_none() {
        return Err(ScanError::Empty);
    }
    let node = scanner.value(0)?;
    scanner.skip_space();
    Ok((node, bytes.get(scanner.pos..).unwrap_or_default()))
}

struct Scanner<'a> {
    bytes: &'a [u8],
    pos: usize,
    /// Number of values so far, counted in halves. A string counts as half a value, so that the uids of the largest
    /// groups fit into the limit.
    half_values: usize,
}

impl Scanner<'_> {
    fn peek(&self) -> Option<u8> {
        self.bytes.get(self.pos).copied()
    }

    fn next(&mut self) -> Result<u8, ScanError> {
        let byte = self.peek().ok_or(ScanError::UnexpectedEof)?;
        self.pos += 1;
        Ok(byte)
    }

    fn skip_space(&mut self) {
        while matches!(self.peek(), Some(b' ' | b'\t' | b'\r' | b'\n')) {
            self.pos += 1;
        }
    }

    /// The next byte that is not white space.
    fn next_token(&mut self) -> Result<u8, ScanError> {
        self.skip_space();
        self.next()
    }

    fn value(&mut self, depth: usize) -> Result<Node, ScanError> {
        if depth > JSON_DEPTH_MAX {
            return Err(ScanError::TooDeep);
        }
        let token = self.next_token()?;
        self.half_values += if token == b'"' { 1 } else { 2 };
        if self.half_values > 2 * JSON_VALUES_MAX {
            return Err(ScanError::TooManyValues);
        }
        match token {
            b'{' => self.object(depth),
            b'[' => self.list(depth),
            b'"' => Ok(Node::Text(self.string()?)),
            b't' => self.literal("true", Node::Bool(true)),
            b'f' => self.literal("false", Node::Bool(false)),
            b'n' => self.literal("null", Node::Null),
            first @ (b'-' | b'0'..=b'9') => self.number(first),
            byte => Err(ScanError::UnexpectedByte { byte, context: "looking for beginning of value" }),
        }
    }

    fn literal(&mut self, literal: &'static str, node: Node) -> Result<Node, ScanError> {
        for expected in literal.bytes().skip(1) {
            let byte = self.next()?;
            if byte != expected {
                return Err(ScanError::InvalidLiteral { byte, literal, expected });
            }
        }
        Ok(node)
    }

    fn object(&mut self, depth: usize) -> Result<Node, ScanError> {
        let mut members = Vec::new();
        let mut token = self.next_token()?;
        if token == b'}' {
            return Ok(Node::Object(members));
        }
        loop {
            if token != b'"' {
                return Err(ScanError::UnexpectedByte {
                    byte: token,
                    context: "looking for beginning of object key string",
                });
            }
            let key = self.string()?;
            match self.next_token()? {
                b':' => {}
                byte => return Err(ScanError::UnexpectedByte { byte, context: "after object key" }),
            }
            members.push((key, self.value(depth + 1)?));
            match self.next_token()? {
                b',' => token = self.next_token()?,
                b'}' => return Ok(Node::Object(members)),
                byte => return Err(ScanError::UnexpectedByte { byte, context: "after object key:value pair" }),
            }
        }
    }

    fn list(&mut self, depth: usize) -> Result<Node, ScanError> {
        let mut items = Vec::new();
        self.skip_space();
        if self.peek() == Some(b']') {
            self.pos += 1;
            return Ok(Node::List(items));
        }
        if let Some(bytes) = self.byte_list() {
            return Ok(Node::Bytes(bytes));
        }
        loop {
            items.push(self.value(depth + 1)?);
            match self.next_token()? {
                b',' => {}
                b']' => return Ok(Node::List(items)),
                byte => return Err(ScanError::UnexpectedByte { byte, context: "after array element" }),
            }
        }
    }

    /// Reads the rest of a list of byte values. `None`: the list has other values. Then nothing was read.
    fn byte_list(&mut self) -> Option<Vec<u8>> {
        let start = self.pos;
        let mut bytes = Vec::new();
        loop {
            self.skip_space();
            let digits_start = self.pos;
            self.skip_digits();
            let text = self.bytes.get(digits_start..self.pos).unwrap_or_default();
            let byte = std::str::from_utf8(text)
                .ok()
                .filter(|text| *text == "0" || !text.starts_with('0'))
                .and_then(|text| text.parse().ok());
            self.skip_space();
            match (byte, self.peek()) {
                (Some(byte), Some(b',' | b']')) => bytes.push(byte),
                _ => {
                    self.pos = start;
                    return None;
                }
            }
            self.pos += 1;
            if self.bytes.get(self.pos - 1) == Some(&b']') {
                return Some(bytes);
            }
        }
    }

    fn number(&mut self, first: u8) -> Result<Node, ScanError> {
        let start = self.pos - 1;
        let first_digit = if first == b'-' { self.expect_digit("in numeric literal")? } else { first };
        if first_digit != b'0' {
            self.skip_digits();
        }
        if self.peek() == Some(b'.') {
            self.pos += 1;
            self.expect_digit("after decimal point in numeric literal")?;
            self.skip_digits();
        }
        if matches!(self.peek(), Some(b'e' | b'E')) {
            self.pos += 1;
            if matches!(self.peek(), Some(b'+' | b'-')) {
                self.pos += 1;
            }
            self.expect_digit("in exponent of numeric literal")?;
            self.skip_digits();
        }
        let text = self.bytes.get(start..self.pos).unwrap_or_default();
        Ok(Node::Number(String::from_utf8_lossy(text).into()))
    }

    fn expect_digit(&mut self, context: &'static str) -> Result<u8, ScanError> {
        match self.next()? {
            byte @ b'0'..=b'9' => Ok(byte),
            byte => Err(ScanError::UnexpectedByte { byte, context }),
        }
    }

    fn skip_digits(&mut self) {
        while matches!(self.peek(), Some(b'0'..=b'9')) {
            self.pos += 1;
        }
    }

    /// Reads a string after its opening quote. Bytes that are not UTF-8 become U+FFFD.
    fn string(&mut self) -> Result<String, ScanError> {
        let mut out = Vec::new();
        loop {
            let start = self.pos;
            while matches!(self.peek(), Some(b) if b >= 0x20 && b != b'"' && b != b'\\') {
                self.pos += 1;
            }
            out.extend_from_slice(self.bytes.get(start..self.pos).unwrap_or_default());
            match self.next()? {
                b'"' => return Ok(into_string_lossy(out)),
                b'\\' => self.escape(&mut out)?,
                byte => return Err(ScanError::UnexpectedByte { byte, context: "in string literal" }),
            }
        }
    }

    fn escape(&mut self, out: &mut Vec<u8>) -> Result<(), ScanError> {
        let unescaped = match self.next()? {
            byte @ (b'"' | b'\\' | b'/') => byte,
            b'b' => 0x08,
            b'f' => 0x0c,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'u' => {
                let unit = self.hex_code_unit()?;
                let c = self.decode_utf16(unit)?;
                out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                return Ok(());
            }
            byte => return Err(ScanError::UnexpectedByte { byte, context: "in string escape code" }),
        };
        out.push(unescaped);
        Ok(())
    }

    /// Returns the character that begins with this UTF-16 unit. A lone surrogate becomes U+FFFD.
    fn decode_utf16(&mut self, unit: u32) -> Result<char, ScanError> {
        if !(0xd800..0xdc00).contains(&unit) || self.bytes.get(self.pos..self.pos + 2) != Some(b"\\u") {
            return Ok(char::from_u32(unit).unwrap_or(char::REPLACEMENT_CHARACTER));
        }
        let saved_pos = self.pos;
        self.pos += 2;
        let low = self.hex_code_unit()?;
        if (0xdc00..0xe000).contains(&low) {
            let c = 0x1_0000 + ((unit - 0xd800) << 10) + (low - 0xdc00);
            return Ok(char::from_u32(c).unwrap_or(char::REPLACEMENT_CHARACTER));
        }
        self.pos = saved_pos;
        Ok(char::REPLACEMENT_CHARACTER)
    }

    fn hex_code_unit(&mut self) -> Result<u32, ScanError> {
        let mut unit = 0;
        for _ in 0..4 {
            let byte = self.next()?;
            let digit = char::from(byte)
                .to_digit(16)
                .ok_or(ScanError::UnexpectedByte { byte, context: "in \\u hexadecimal character escape" })?;
            unit = unit << 4 | digit;
        }
        Ok(unit)
    }
}

fn into_string_lossy(bytes: Vec<u8>) -> String {
    match String::from_utf8(bytes) {
        Ok(text) => text,
        Err(err) => String::from_utf8_lossy(err.as_bytes()).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn error_texts_match_the_original() {
        for (input, text) in [
            ("", "EOF"),
            (" \n", "EOF"),
            ("{", "unexpected EOF"),
            ("{\"a\":1", "unexpected EOF"),
            ("tru", "unexpected EOF"),
            ("x", "invalid character 'x' looking for beginning of value"),
            ("{a}", "invalid character 'a' looking for beginning of object key string"),
            ("{\"a\" 1}", "invalid character '1' after object key"),
            ("{\"a\":1 2}", "invalid character '2' after object key:value pair"),
            ("{\"a\":01}", "invalid character '1' after object key:value pair"),
            ("{\"a\":1,}", "invalid character '}' looking for beginning of object key string"),
            ("[1 2]", "invalid character '2' after array element"),
            ("[1,]", "invalid character ']' looking for beginning of value"),
            ("[-]", "invalid character ']' in numeric literal"),
            ("[1.]", "invalid character ']' after decimal point in numeric literal"),
            ("[1e]", "invalid character ']' in exponent of numeric literal"),
            ("[nul]", "invalid character ']' in literal null (expecting 'l')"),
            ("\"\n\"", "invalid character '\\n' in string literal"),
            ("\"\\x\"", "invalid character 'x' in string escape code"),
            ("\"\\u00g0\"", "invalid character 'g' in \\u hexadecimal character escape"),
            ("'a'", "invalid character '\\'' looking for beginning of value"),
        ] {
            assert_eq!(scan(input.as_bytes()).unwrap_err().to_string(), text, "{input}");
        }
    }

    #[test]
    fn ignores_input_after_the_first_value() {
        assert_eq!(scan(b" {} x"), Ok(Node::Object(vec![])));
        assert_eq!(scan(b"12x"), Ok(Node::Number("12".into())));
    }

    #[test]
    fn strings_are_unescaped() {
        let text = |s: &str| Ok(Node::Text(s.to_owned()));
        assert_eq!(scan(br#""a\n\u00e9\ud83d\ude00""#), text("a\né😀"));
        assert_eq!(scan(br#""\ud800x""#), text("\u{fffd}x"));
        assert_eq!(scan(br#""\ud800\u0041""#), text("\u{fffd}A"));
        assert_eq!(scan(b"\"\xff\""), text("\u{fffd}"));
    }

    #[test]
    fn nesting_and_the_number_of_values_are_bounded() {
        let deep = "[".repeat(100_000);
        assert_eq!(scan(deep.as_bytes()), Err(ScanError::TooDeep));
        let list = |value: &str, count| format!("[{}{value}]", format!("{value},").repeat(count - 1));
        assert!(scan(list("256", JSON_VALUES_MAX - 1).as_bytes()).is_ok());
        for value in ["256", "[7]", "{\"a\":1}"] {
            assert_eq!(scan(list(value, JSON_VALUES_MAX).as_bytes()), Err(ScanError::TooManyValues), "{value}");
        }
        assert!(scan(list("\"a\"", 2 * JSON_VALUES_MAX - 2).as_bytes()).is_ok());
        assert_eq!(scan(list("\"a\"", 2 * JSON_VALUES_MAX).as_bytes()), Err(ScanError::TooManyValues));
    }

    #[test]
    fn byte_arrays_are_stored_compactly() {
        assert_eq!(scan(b"[0, 7 ,255\n]"), Ok(Node::Bytes(vec![0, 7, 255])));
        let many = format!("[{}7]", "7,".repeat(2 * JSON_VALUES_MAX));
        assert_eq!(scan(many.as_bytes()), Ok(Node::Bytes(vec![7; 2 * JSON_VALUES_MAX + 1])));
        let number = |text: &str| Node::Number(text.into());
        for (text, items) in [
            ("[7,256]", vec![number("7"), number("256")]),
            ("[1.0]", vec![number("1.0")]),
            ("[-1]", vec![number("-1")]),
        ] {
            assert_eq!(scan(text.as_bytes()), Ok(Node::List(items)), "{text}");
        }
        for invalid in ["[01]", "[7,]", "[7 7]", "[7", "[,7]"] {
            assert!(scan(invalid.as_bytes()).is_err(), "{invalid}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_input_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            drop(scan(&bytes));
        }

        #[test]
        fn strings_match_serde_json(text in ".*") {
            let json = serde_json::to_vec(&text).unwrap();
            prop_assert_eq!(scan(&json), Ok(Node::Text(text)));
        }
    }
}
