//! Splits the body of a response into server-sent events with JSON. If the endpoint ignores `stream`, the body is one
//! JSON document.

use serde_json::{Value, json};

use crate::failure::Failure;
use crate::limits::LINE_BYTES_MAX;

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

pub(crate) enum Event {
    Data(Value),
    /// The last event.
    Done,
    Document(Value),
}

#[derive(Default)]
pub(crate) struct EventParser {
    /// The incomplete line, or the whole document.
    buffer: Vec<u8>,
    /// The data so far of an event with several lines.
    data: Vec<u8>,
    /// Whether a line has been read that is not empty. The first such line shows the format.
    is_event_stream: bool,
    follows_carriage_return: bool,
}

impl EventParser {
    /// Consumes bytes up to the end of the next event. They may end anywhere, also inside a character.
    pub(crate) fn next(&mut self, bytes: &mut &[u8]) -> Result<Option<Event>, Failure> {
        let is_line_end = |byte: &u8| matches!(byte, b'\n' | b'\r');
        while let Some(part) = bytes.split_inclusive(is_line_end).next() {
            *bytes = bytes.split_at(part.len()).1;
            if std::mem::replace(&mut self.follows_carriage_return, part.ends_with(b"\r")) && part == b"\n" {
                continue;
            }
            if self.data.len() + self.buffer.len() + part.len() > LINE_BYTES_MAX {
                return Err(Failure::LineTooLong);
            }
            self.buffer.extend_from_slice(part);
            if part.last().is_some_and(is_line_end)
                && !self.is_document()
                && let Some(event) = self.end_line()
            {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Returns the event that the end of the body completes.
    pub(crate) fn finish(&mut self) -> Option<Event> {
        if self.is_document() {
            return parse(trimmed(&self.buffer)).ok().map(Event::Document);
        }
        self.end_line().or_else(|| self.end_event())
    }

    fn is_document(&self) -> bool {
        !self.is_event_stream && trimmed(&self.buffer).starts_with(b"{")
    }

    fn end_line(&mut self) -> Option<Event> {
        let buffer = std::mem::take(&mut self.buffer);
        let line = trimmed(&buffer);
        if line.is_empty() {
            return self.end_event();
        }
        self.is_event_stream = true;
        // llama.cpp reports errors in a field of their own.
        if let Some(error) = line.strip_prefix(b"error:") {
            return Some(Event::Data(json!({"error": parse(error).unwrap_or_else(|_| json!({}))})));
        }
        let data = if line.starts_with(b"{") { line } else { line.strip_prefix(b"data:")? };
        match data.trim_ascii() {
            b"[DONE]" => return Some(Event::Done),
            b"" => return None,
            // Some endpoints leave out the empty line, so complete JSON ends an event too. Unknown data is skipped.
            _ if self.data.is_empty() => match parse(data) {
                Err(err) if err.is_eof() => {}
                parsed => return parsed.ok().map(Event::Data),
            },
            _ => {}
        }
        self.data.extend_from_slice(data);
        None
    }

    fn end_event(&mut self) -> Option<Event> {
        parse(&std::mem::take(&mut self.data)).ok().map(Event::Data)
    }
}

fn trimmed(line: &[u8]) -> &[u8] {
    line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line).trim_ascii_start()
}

fn parse(json: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_str(&String::from_utf8_lossy(json))
}
