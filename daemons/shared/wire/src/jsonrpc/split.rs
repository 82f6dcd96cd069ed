//! Finds JSON texts (complete top-level values) in a byte stream, without allocating (client.md §14.1). It skips white
//! space between texts, and ignores brackets inside strings.

use crate::detect::is_space;

/// Position of a text in the buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Text {
    /// First byte of the text.
    pub start: usize,
    /// End of the text (exclusive). Remove this many bytes from the buffer when done.
    pub end: usize,
}

/// The byte stream cannot be split into texts. The client gets an error answer, and the connection is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SplitError {
    /// A text begins with this byte instead of a bracket.
    #[error("json text starts with byte {0:#04x}")]
    Start(u8),
    /// A text, including the white space before it, is longer than the limit.
    #[error("json text is over the limit of {0} bytes")]
    OverLimit(usize),
}

/// Splitter that remembers its position, so that each byte is read once even if a text arrives in many pieces.
///
/// A text is an object or an array. An array is not a valid request, but the splitter finds its end, so the connection
/// can continue after an error answer.
#[derive(Debug, Clone)]
pub struct Splitter {
    bytes_max: usize,
    /// Number of bytes in the buffer that were already read.
    at: usize,
    start: Option<usize>,
    /// Number of open brackets of both kinds. The parser checks that they match.
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl Splitter {
    /// Creates a splitter for texts of at most `bytes_max` bytes, usually [`crate::limits::JSON_BYTES_MAX`].
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, at: 0, start: None, depth: 0, in_string: false, escaped: false }
    }

    /// Returns the first text of `buf`, or `None` while it is incomplete.
    ///
    /// After a call that returned `None`, `buf` must begin with the same bytes at the next call. After a text was
    /// returned, the caller removes `text.end` bytes from the front, and the next call begins with a new text.
    ///
    /// # Errors
    ///
    /// [`SplitError`]. The splitter must not be used after it.
    pub fn next(&mut self, buf: &[u8]) -> Result<Option<Text>, SplitError> {
        let window = buf.get(..self.bytes_max).unwrap_or(buf);
        for &byte in window.get(self.at..).unwrap_or_default() {
            self.at += 1;
            if self.step(byte)? {
                let text = Text { start: self.start.unwrap_or(0), end: self.at };
                *self = Self::new(self.bytes_max);
                return Ok(Some(text));
            }
        }
        if window.len() >= self.bytes_max { Err(SplitError::OverLimit(self.bytes_max)) } else { Ok(None) }
    }

    /// Returns the number of white-space bytes at the front of the buffer, or 0 if a text has begun. The caller must
    /// remove these bytes before the next call of [`Splitter::next`].
    pub fn drain_space(&mut self) -> usize {
        if self.start.is_some() { 0 } else { std::mem::take(&mut self.at) }
    }

    /// Processes the next byte. Returns true if it ends the text.
    fn step(&mut self, byte: u8) -> Result<bool, SplitError> {
        if self.start.is_none() {
            match byte {
                b'{' | b'[' => {
                    self.start = Some(self.at - 1);
                    self.depth = 1;
                }
                space if is_space(space) => {}
                other => return Err(SplitError::Start(other)),
            }
            return Ok(false);
        }
        if self.in_string {
            match byte {
                _ if self.escaped => self.escaped = false,
                b'\\' => self.escaped = true,
                b'"' => self.in_string = false,
                _ => {}
            }
            return Ok(false);
        }
        match byte {
            b'"' => self.in_string = true,
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => self.depth -= 1,
            _ => {}
        }
        Ok(self.depth == 0)
    }
}

/// Returns the first text of `buf`, without keeping state between calls. Use it for input that is already complete.
///
/// # Errors
///
/// The same errors as [`Splitter::next`].
pub fn split(buf: &[u8], bytes_max: usize) -> Result<Option<Text>, SplitError> {
    Splitter::new(bytes_max).next(buf)
}
