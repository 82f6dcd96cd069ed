//! Removes the reasoning that some models write between tags before their answer. A tag inside the answer stays.

/// Opening and closing tags, in lower case.
const TAGS: [(&str, &str); 7] = [
    ("<think>", "</think>"),
    ("<thinking>", "</thinking>"),
    ("<thought>", "</thought>"),
    ("<reasoning>", "</reasoning>"),
    ("<seed:think>", "</seed:think>"),
    ("[think]", "[/think]"),
    ("◁think▷", "◁/think▷"),
];

#[derive(Debug, Default)]
pub(crate) struct ReasoningFilter {
    state: State,
    /// Text that may be the beginning of a tag.
    held: String,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum State {
    #[default]
    BeforeAnswer,
    Reasoning {
        closing_tag: &'static str,
    },
    Answer,
}

impl ReasoningFilter {
    /// Takes the next piece, which may end inside a tag. Returns the text that is known to be part of the answer,
    /// without white space at the start of the answer.
    pub(crate) fn push(&mut self, piece: &str) -> String {
        let mut chars = piece.chars();
        while self.state != State::Answer {
            let Some(c) = chars.next() else { return String::new() };
            self.advance(c);
        }
        std::mem::take(&mut self.held) + chars.as_str()
    }

    /// Returns an answer that only looked like the beginning of a tag.
    pub(crate) fn finish(&mut self) -> String {
        if self.state == State::BeforeAnswer { std::mem::take(&mut self.held) } else { String::new() }
    }

    fn advance(&mut self, c: char) {
        if self.held.is_empty() && c.is_whitespace() {
            return;
        }
        self.held.push(c);
        let held = self.held.as_bytes();
        let begins = |tag: &str| tag.as_bytes().get(..held.len()).is_some_and(|start| start.eq_ignore_ascii_case(held));
        let (tag, next) = match self.state {
            State::Reasoning { closing_tag } if begins(closing_tag) => (closing_tag, State::BeforeAnswer),
            State::Reasoning { .. } => {
                // The first character of a tag occurs nowhere else in it, so only `c` can begin a new match.
                self.held.clear();
                return self.held.push(c);
            }
            _ => match TAGS.into_iter().find(|(opening, closing)| begins(opening) || begins(closing)) {
                Some((opening, closing_tag)) if begins(opening) => (opening, State::Reasoning { closing_tag }),
                // The opening tag was part of the prompt.
                Some((_, closing)) => (closing, State::BeforeAnswer),
                None => {
                    self.state = State::Answer;
                    return;
                }
            },
        };
        if held.len() == tag.len() {
            self.held.clear();
            self.state = next;
        }
    }
}

/// Returns a complete text without its reasoning.
pub(crate) fn without_reasoning(text: &str) -> String {
    let mut filter = ReasoningFilter::default();
    filter.push(text) + &filter.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_leading_blocks_wherever_the_pieces_end() {
        for (text, expected) in [
            ("<think>hmm</think>We open at nine.", "We open at nine."),
            ("\n<think>\n\n</think>\n\n九点。\n", "九点。\n"),
            ("<Thinking>a <b> </think> <</THINKING> ◁think▷想◁/think▷ok", "ok"),
            ("</think>\nok", "ok"),
            ("<think>no end </thi", ""),
            ("Models write <think>a</think> first.", "Models write <think>a</think> first."),
            ("<table>", "<table>"),
            ("[1] a", "[1] a"),
            ("<", "<"),
        ] {
            assert_eq!(without_reasoning(text), expected);
            let mut filter = ReasoningFilter::default();
            let streamed: String = text.chars().map(|c| filter.push(&c.to_string())).collect();
            assert_eq!(streamed + &filter.finish(), expected);
        }
    }
}
