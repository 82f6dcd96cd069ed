//! Extracts the words from the body of a response: server-sent events with one JSON object in each `data:` line, or one
//! JSON document if the endpoint ignores `stream`.

use serde_json::Value;

use crate::failure::{Failure, error_code};
use crate::limits::{ANSWER_BYTES_MAX, LINE_BYTES_MAX, RESPONSE_BYTES_MAX};

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

#[derive(Default)]
pub(crate) struct Decoder<'a> {
    /// The key of the endpoint, which errors must not quote.
    key: &'a str,
    /// 0: no limit.
    tokens_max: u32,
    /// The incomplete line, or the whole document.
    buffer: Vec<u8>,
    /// Whether a line has been read that is not empty. The first such line shows the format.
    is_event_stream: bool,
    response_bytes: usize,
    /// Number of events with text. Each has at least one token.
    tokens: u32,
    answer_bytes: usize,
    /// Text that [`Self::take_text`] has not returned yet.
    text: String,
    is_complete: bool,
}

impl<'a> Decoder<'a> {
    pub(crate) fn new(key: &'a str, tokens_max: u32) -> Self {
        Self { key, tokens_max, ..Self::default() }
    }

    /// Decodes the next bytes. They may end anywhere, also inside a character.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.response_bytes += bytes.len();
        if self.response_bytes > RESPONSE_BYTES_MAX {
            return Err(Failure::ResponseTooLarge);
        }
        let is_line_end = |byte: &u8| matches!(byte, b'\n' | b'\r');
        for part in bytes.split_inclusive(is_line_end) {
            if self.is_complete {
                break;
            }
            if self.buffer.len() + part.len() > LINE_BYTES_MAX {
                return Err(Failure::LineTooLong);
            }
            self.buffer.extend_from_slice(part);
            if part.last().is_some_and(is_line_end) && !self.is_document() {
                self.decode_buffer()?;
            }
        }
        Ok(())
    }

    /// Decodes the rest when the body has ended, or the answer is complete.
    pub(crate) fn finish(&mut self) -> Result<(), Failure> {
        self.decode_buffer()?;
        if self.answer_bytes == 0 { Err(Failure::NoText) } else { Ok(()) }
    }

    /// Whether the endpoint has said that the answer is complete, or the answer has reached a limit.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    pub(crate) fn take_text(&mut self) -> String {
        std::mem::take(&mut self.text)
    }

    fn line(&self) -> &[u8] {
        self.buffer.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&self.buffer).trim_ascii_start()
    }

    fn is_document(&self) -> bool {
        !self.is_event_stream && self.line().starts_with(b"{")
    }

    fn decode_buffer(&mut self) -> Result<(), Failure> {
        let line = self.line();
        // llama.cpp reports errors in a field of their own.
        if let Some(error) = line.strip_prefix(b"error:") {
            return Err(Failure::Reported(error_code(&parse(error), self.key)));
        }
        let data = line.strip_prefix(b"data:").or_else(|| line.starts_with(b"{").then_some(line));
        let is_done = data.is_some_and(|data| data.trim_ascii() == b"[DONE]");
        let (event, is_empty) = (data.map(parse), line.is_empty());
        self.is_event_stream |= !is_empty;
        self.is_complete |= is_done;
        self.buffer.clear();
        event.map_or(Ok(()), |event| self.apply(&event))
    }

    fn apply(&mut self, event: &Value) -> Result<(), Failure> {
        let choice = &event["choices"][0];
        let finish_reason = choice["finish_reason"].as_str().unwrap_or_default();
        if event["error"].is_object() || event["error"].is_string() || finish_reason == "error" {
            return Err(Failure::Reported(error_code(&event["error"], self.key)));
        }
        let content = choice["delta"]["content"].as_str().or_else(|| choice["message"]["content"].as_str());
        self.append(content.unwrap_or_default());
        self.is_complete |= !finish_reason.is_empty();
        Ok(())
    }

    fn append(&mut self, text: &str) {
        // Models often begin with empty lines after their reasoning.
        let text = if self.answer_bytes == 0 { text.trim_start() } else { text };
        if text.is_empty() {
            return;
        }
        let free_bytes = ANSWER_BYTES_MAX - self.answer_bytes;
        let fitting = (0..=free_bytes.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default();
        self.text.push_str(fitting);
        self.answer_bytes += fitting.len();
        self.tokens += 1;
        self.is_complete |= text.len() >= free_bytes || self.tokens == self.tokens_max;
    }
}

/// Returns null if the bytes are not JSON, so that unknown data is skipped.
fn parse(json: &[u8]) -> Value {
    serde_json::from_str(&String::from_utf8_lossy(json)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn event(text: &str) -> String {
        format!("data: {}\n\n", json!({"choices": [{"delta": {"content": text}, "finish_reason": null}]}))
    }

    /// Decodes a body in reads of this size. Returns the text and the result.
    fn decode(body: &str, read_bytes: usize, tokens_max: u32) -> (String, Result<(), Failure>) {
        let mut decoder = Decoder::new("", tokens_max);
        let result = body.as_bytes().chunks(read_bytes).try_for_each(|bytes| decoder.push(bytes));
        let result = result.and_then(|()| decoder.finish());
        (decoder.take_text(), result)
    }

    #[test]
    fn reads_may_end_anywhere() {
        let body = [
            "\u{feff}: a comment\n\nevent: message\nid: 1\n",
            "data: {\"choices\":[{\"delta\":{\"role\":\"assistant\",\"content\":null}}],\"error\":null}\n\n",
            "data: {\"choices\":[{\"delta\":{\"reasoning_content\":\"hmm\"},\"finish_reason\":\"\"}]}\n\n",
            "data: {\"choices\":[]}\n\ndata: not JSON\n\ndata: 7\n\ndata:\n\n",
            &event("\n\n"),
            &event(" 你好").replace('\n', "\r\n"),
            &event(", 🙂\n").replace("data: ", "data:").replace("\n\n", "\r\r"),
            "data: [DONE]\n\n",
            &event("late"),
        ]
        .concat();
        for read_bytes in 1..=body.len() {
            assert_eq!(decode(&body, read_bytes, 0), ("你好, 🙂\n".into(), Ok(())), "{read_bytes}");
        }
    }

    #[test]
    fn answer_needs_neither_done_nor_a_last_line_end() {
        assert_eq!(decode((event("a") + &event("b")).trim_end(), 7, 0), ("ab".into(), Ok(())));
        let mut decoder = Decoder::new("", 0);
        decoder.push(b"data: {\"choices\":[{\"delta\":{\"content\":\"a\"},\"finish_reason\":\"stop\"}]}\n").unwrap();
        assert!(decoder.is_complete());
    }

    #[test]
    fn accepts_a_document_instead_of_events() {
        let document = json!({"choices": [{"message": {"content": "data: 你好"}, "finish_reason": "stop"}]});
        for body in [format!("{document}"), format!("\n\n {document:#}\r\n"), format!("\u{feff}{document:#}")] {
            assert_eq!(decode(&body, 5, 1), ("data: 你好".into(), Ok(())), "{body}");
        }
    }

    #[test]
    fn errors_keep_the_words_so_far() {
        let reported = Err(Failure::Reported(Some("no_quota".into())));
        let error = json!({"message": "a secret", "code": "no_quota"});
        let object = json!({"error": error});
        for line in [format!("data: {object}\n"), format!("{object}\n"), format!("error: {error}\n")] {
            assert_eq!(decode(&(event("a") + &line + &event("b")), 1000, 0), ("a".into(), reported.clone()));
        }
        assert_eq!(decode(&object.to_string(), 9, 0).1, reported);
        for body in ["", "<html>\n</html>", "data: [DONE]\n", "{", &event(" ")] {
            assert_eq!(decode(body, 9, 0).1, Err(Failure::NoText), "{body}");
        }
    }

    #[test]
    fn answer_ends_at_its_limits() {
        assert_eq!(decode(&event("a").repeat(9), 1000, 3), ("aaa".into(), Ok(())));
        let (text, result) = decode(&(event(&"好".repeat(1000)).repeat(20) + &event("a")), 1000, 0);
        assert_eq!((text, result), ("好".repeat(ANSWER_BYTES_MAX / 3), Ok(())));
    }

    #[test]
    fn floods_fail() {
        for start in ["data: ", "{\n"] {
            let line = start.to_owned() + &"x".repeat(LINE_BYTES_MAX);
            assert_eq!(decode(&line, 1 << 16, 0).1, Err(Failure::LineTooLong));
        }
        let comments = format!(":{}\n", "x".repeat(1023)).repeat(RESPONSE_BYTES_MAX / 1024);
        assert_eq!(decode(&comments, 1 << 16, 0).1, Err(Failure::ResponseTooLarge));
    }
}
