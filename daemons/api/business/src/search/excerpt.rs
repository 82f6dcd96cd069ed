//! Cuts the text of a found message around its first match, and splits it into parts to highlight.

use std::ops::Range;

use wk_message_text::{Payload, Words};

use crate::dto::ExcerptPart;

/// Maximum number of excerpts of one message. A forwarded chat can have many texts.
const EXCERPTS_MAX: usize = 3;
/// Length of an excerpt. Unit: characters.
const EXCERPT_CHARS_MAX: usize = 300;
/// Context before the first match, if the text has to be cut there. Unit: characters.
const CONTEXT_CHARS: usize = 60;

/// Returns excerpts of the texts of a payload, those with a match first.
pub fn excerpts(payload: &[u8], words: &Words) -> Vec<Vec<ExcerptPart>> {
    let mut texts: Vec<_> = Payload::parse(payload).into_texts().map(|text| (words.find_ranges(&text), text)).collect();
    texts.sort_by_key(|(matches, _)| matches.is_empty());
    texts.iter().take(EXCERPTS_MAX).map(|(matches, text)| excerpt(text, matches)).collect()
}

fn excerpt(text: &str, matches: &[Range<usize>]) -> Vec<ExcerptPart> {
    let first_match = matches.first().map_or(0, |range| range.start);
    let offsets = || text.char_indices().map(|(offset, _)| offset);
    let context_start = offsets().rev().filter(|offset| *offset <= first_match).nth(CONTEXT_CHARS).unwrap_or(0);
    let start = context_start.min(offsets().nth_back(EXCERPT_CHARS_MAX - 1).unwrap_or(0));
    let end = offsets().filter(|offset| *offset >= start).nth(EXCERPT_CHARS_MAX).unwrap_or(text.len());

    let mut parts = Vec::new();
    let mut push = |text: Option<&str>, is_match| {
        if let Some(text) = text
            && !text.is_empty()
        {
            parts.push(ExcerptPart { text: text.to_owned(), is_match });
        }
    };
    if start > 0 {
        push(Some("…"), false);
    }
    let mut position = start;
    for range in matches.iter().take_while(|range| range.start < end) {
        push(text.get(position..range.start), false);
        position = range.end.min(end);
        push(text.get(range.start..position), true);
    }
    push(text.get(position..end), false);
    if end < text.len() {
        push(Some("…"), false);
    }
    parts
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the excerpts with each match in brackets.
    fn marked(payload: &Value, query: &str) -> Vec<String> {
        let mark = |part: ExcerptPart| if part.is_match { format!("[{}]", part.text) } else { part.text };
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
