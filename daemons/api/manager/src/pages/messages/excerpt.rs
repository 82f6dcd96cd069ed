//! Cuts the text of a found message around its first match, and splits it into parts to highlight.

use wk_words::{Payload, Words};

/// Length of an excerpt. Unit: characters.
const EXCERPT_CHARS_MAX: usize = 300;
/// Context before the first match, if the text has to be cut there. Unit: characters.
const CONTEXT_CHARS: usize = 60;

/// A part of an excerpt. It is plain text, so the template must escape it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) text: String,
    pub(super) is_match: bool,
}

/// Returns an excerpt of each searchable text of a payload.
pub(super) fn excerpts(payload: &[u8], words: &Words) -> Vec<Vec<Part>> {
    let payload = Payload::parse(payload);
    [payload.content, payload.name].iter().filter(|text| !text.is_empty()).map(|text| excerpt(text, words)).collect()
}

fn excerpt(text: &str, words: &Words) -> Vec<Part> {
    let matches = words.find_ranges(text);
    let first_match = matches.first().map_or(0, |range| range.start);
    let offsets = || text.char_indices().map(|(offset, _)| offset);
    let context_start = offsets().rev().filter(|offset| *offset <= first_match).nth(CONTEXT_CHARS).unwrap_or(0);
    let start = context_start.min(offsets().nth_back(EXCERPT_CHARS_MAX - 1).unwrap_or(0));
    let end = offsets().filter(|offset| *offset >= start).nth(EXCERPT_CHARS_MAX).unwrap_or(text.len());

    let mut parts = Vec::new();
    let mut push = |text: Option<&str>, is_match| {
        parts.extend(text.filter(|text| !text.is_empty()).map(|text| Part { text: text.to_owned(), is_match }));
    };
    push((start > 0).then_some("…"), false);
    let mut position = start;
    for range in matches.iter().take_while(|range| range.start < end) {
        push(text.get(position..range.start), false);
        position = range.end.min(end);
        push(text.get(range.start..position), true);
    }
    push(text.get(position..end), false);
    push((end < text.len()).then_some("…"), false);
    parts
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the excerpts with each match in brackets.
    fn marked(payload: &Value, query: &str) -> Vec<String> {
        let mark = |part: Part| if part.is_match { format!("[{}]", part.text) } else { part.text };
        let excerpts = excerpts(payload.to_string().as_bytes(), &Words::parse(query).unwrap());
        excerpts.into_iter().map(|parts| parts.into_iter().map(mark).collect()).collect()
    }

    #[test]
    fn marks_the_original_spelling_in_content_and_name() {
        let payload = json!({"content": "Café <b>ＡＢＣ</b>", "name": "发票.pdf"});
        assert_eq!(marked(&payload, "cafe abc 发票"), ["[Café] <b>[ＡＢＣ]</b>", "[发票].pdf"]);
        assert!(marked(&json!({"content": 5}), "5").is_empty());
    }

    #[test]
    fn long_text_is_cut_around_the_first_match() {
        let filler = |count| "字".repeat(count);
        let cut = |before, after| marked(&json!({"content": format!("{}ab{}", filler(before), filler(after))}), "ab");
        assert_eq!(cut(298, 0), [format!("{}[ab]", filler(298))]);
        assert_eq!(cut(1_000, 0), [format!("…{}[ab]", filler(298))]);
        assert_eq!(cut(1_000, 1_000), [format!("…{}[ab]{}…", filler(60), filler(238))]);
        let match_at_the_cut = json!({"content": format!("ab{}ab", filler(297))});
        assert_eq!(marked(&match_at_the_cut, "ab"), [format!("[ab]{}[a]…", filler(297))]);
    }
}
