//! Extracts the answer from the events of a response, without the model's reasoning, and decides how it has ended.

use serde_json::Value;

use crate::events::{Event, EventParser};
use crate::failure::{Failure, error_code, identifier};
use crate::limits::{ANSWER_BYTES_MAX, RESPONSE_BYTES_MAX};
use crate::reasoning::ReasoningFilter;

/// Fields of a message in which a value shows that the model is working.
const PROGRESS_FIELDS: [&str; 6] =
    ["content", "reasoning", "reasoning_content", "reasoning_details", "reasoning_text", "thinking"];

#[derive(Default)]
pub(crate) struct Decoder<'a> {
    /// The key of the endpoint, which errors must not quote.
    key: &'a str,
    /// 0: no limit.
    tokens_max: u32,
    parser: EventParser,
    filter: ReasoningFilter,
    response_bytes: usize,
    /// Number of events with text. Each has at least one token.
    tokens: u32,
    answer_bytes: usize,
    /// See [`Self::take_text`].
    text: Option<String>,
    is_complete: bool,
}

impl<'a> Decoder<'a> {
    pub(crate) fn new(key: &'a str, tokens_max: u32) -> Self {
        Self { key, tokens_max, ..Self::default() }
    }

    /// Decodes the next bytes. They may end anywhere, also inside a character.
    pub(crate) fn push(&mut self, mut bytes: &[u8]) -> Result<(), Failure> {
        self.response_bytes += bytes.len();
        if self.response_bytes > RESPONSE_BYTES_MAX {
            return Err(Failure::ResponseTooLarge);
        }
        while !self.is_complete
            && let Some(event) = self.parser.next(&mut bytes)?
        {
            self.apply(event)?;
        }
        Ok(())
    }

    /// Decodes the rest when the body has ended, or the answer is complete.
    pub(crate) fn finish(&mut self) -> Result<(), Failure> {
        if !self.is_complete
            && let Some(event) = self.parser.finish()
        {
            self.apply(event)?;
        }
        if self.is_complete {
            let rest = self.filter.finish();
            self.append(&rest)?;
        }
        match (self.answer_bytes, self.is_complete) {
            (0, _) => Err(Failure::NoText),
            (_, false) => Err(Failure::Interrupted(None)),
            (_, true) => Ok(()),
        }
    }

    /// Whether the endpoint has said that the answer is complete.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns the text since the last call. It is empty if the model has only reasoned. `None`: there is no progress.
    pub(crate) fn take_text(&mut self) -> Option<String> {
        self.text.take()
    }

    fn apply(&mut self, event: Event) -> Result<(), Failure> {
        self.is_complete = !matches!(event, Event::Data(_));
        let (Event::Data(body) | Event::Document(body)) = event else { return Ok(()) };
        if body["error"].is_object() || body["error"].is_string() || body["object"] == "error" {
            return Err(Failure::Reported(error_code(&body, self.key)));
        }
        let choice = &body["choices"][0];
        self.read_message(if choice["delta"].is_object() { &choice["delta"] } else { &choice["message"] })?;
        match choice["finish_reason"].as_str().unwrap_or_default().to_ascii_lowercase().as_str() {
            "" | "null" => {}
            "stop" | "stop_sequence" | "eos" | "eos_token" | "end_turn" | "normal" | "complete" => {
                self.is_complete = true
            }
            "length" | "max_tokens" | "model_length" => {
                return Err(if self.answer_bytes == 0 { Failure::NoText } else { Failure::Truncated });
            }
            _ => return Err(Failure::Interrupted(identifier(&choice["finish_reason"], self.key))),
        }
        Ok(())
    }

    fn read_message(&mut self, message: &Value) -> Result<(), Failure> {
        if PROGRESS_FIELDS.iter().any(|name| has_content(&message[name])) {
            self.text.get_or_insert_default();
        }
        let parts = message["content"].as_array().into_iter().flatten().map(|part| match part["type"].as_str() {
            Some("text" | "output_text") => &part["text"],
            Some("refusal") => &part["refusal"],
            _ => part,
        });
        let text: String = parts.chain([&message["content"], &message["refusal"]]).filter_map(Value::as_str).collect();
        let answer = self.filter.push(&text);
        self.append(&answer)
    }

    fn append(&mut self, text: &str) -> Result<(), Failure> {
        if text.is_empty() {
            return Ok(());
        }
        if self.tokens_max > 0 && self.tokens == self.tokens_max {
            return Err(Failure::Truncated);
        }
        let free_bytes = ANSWER_BYTES_MAX - self.answer_bytes;
        let fitting = (0..=free_bytes.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default();
        self.text.get_or_insert_default().push_str(fitting);
        self.answer_bytes += fitting.len();
        self.tokens += 1;
        if fitting.len() < text.len() { Err(Failure::Truncated) } else { Ok(()) }
    }
}

fn has_content(value: &Value) -> bool {
    value.as_str().is_some_and(|text| !text.is_empty()) || value.get(0).is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::limits::LINE_BYTES_MAX;

    fn delta(delta: &Value) -> String {
        format!("data: {}\n\n", json!({"choices": [{"delta": delta, "finish_reason": null}]}))
    }

    fn event(text: &str) -> String {
        delta(&json!({"content": text}))
    }

    /// The last event, without a line end.
    fn end(reason: &str) -> String {
        format!("data: {}", json!({"choices": [{"finish_reason": reason}]}))
    }

    /// Decodes a body in reads of this size. Returns the text and the result.
    fn decode(body: &str, read_bytes: usize, tokens_max: u32) -> (String, Result<(), Failure>) {
        let mut decoder = Decoder::new("", tokens_max);
        let result = body.as_bytes().chunks(read_bytes).try_for_each(|bytes| decoder.push(bytes));
        let result = result.and_then(|()| decoder.finish());
        (decoder.take_text().unwrap_or_default(), result)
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
    fn only_the_answer_is_text() {
        const ANSWER: &str = "We open at nine.";
        let thought = json!({"type": "thinking", "thinking": [{"type": "text", "text": "hmm"}], "text": "hmm"});
        let several_lines = format!("{:#}", json!({"choices": [{"delta": {"content": ANSWER}}]}));
        for body in [
            ["<th", "ink>hmm</", "think>", ANSWER].map(event).concat(),
            event("<think>\n\n</think>") + &event(ANSWER),
            delta(&json!({"content": [thought, {"type": "text", "text": ANSWER}]})),
            delta(&json!({"reasoning_content": "hmm "})).repeat(1_500) + &event(ANSWER),
            delta(&json!({"content": null, "refusal": ANSWER})),
            format!("data: {}\r\n\r\n", several_lines.replace('\n', "\r\ndata: ")),
        ] {
            for read_bytes in [1, 7, 1000] {
                assert_eq!(decode(&(body.clone() + &end("stop")), read_bytes, 9), (ANSWER.into(), Ok(())), "{body}");
            }
        }
    }

    #[test]
    fn reasoning_is_progress_and_a_keep_alive_is_not() {
        for (body, is_progress) in [
            (delta(&json!({"reasoning": "hmm"})), true),
            (event("<think>hmm"), true),
            (delta(&json!({"content": "", "reasoning_details": []})) + ": ping\n\n", false),
        ] {
            let mut decoder = Decoder::new("", 0);
            decoder.push(body.as_bytes()).unwrap();
            assert_eq!(decoder.take_text(), is_progress.then(String::new), "{body}");
        }
    }

    #[test]
    fn answer_is_complete_only_if_the_endpoint_says_so() {
        let ending = |reason| decode(&(event("Take two") + &end(reason)), 7, 0);
        for reason in ["insufficient_system_resource", "abort", "content_filter", "error"] {
            assert_eq!(ending(reason), ("Take two".into(), Err(Failure::Interrupted(Some(reason.into())))));
        }
        assert_eq!(ending("").1, Err(Failure::Interrupted(None)));
        assert_eq!((ending("length").1, ending("STOP").1), (Err(Failure::Truncated), Ok(())));
        assert_eq!(decode(&(event("<think>hmm") + &end("length")), 7, 0), (String::new(), Err(Failure::NoText)));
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
        assert_eq!(decode(&event("a").repeat(9), 1000, 3), ("aaa".into(), Err(Failure::Truncated)));
        assert_eq!(decode(&(event("a").repeat(3) + &end("stop")), 1000, 3), ("aaa".into(), Ok(())));
        let (text, result) = decode(&(event(&"好".repeat(1000)).repeat(20) + &event("a")), 1000, 0);
        assert_eq!((text, result), ("好".repeat(ANSWER_BYTES_MAX / 3), Err(Failure::Truncated)));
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
