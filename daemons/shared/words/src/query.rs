//! The words of a query, and where they occur.

use std::ops::Range;

use memchr::memmem::Finder;

use crate::folding::{MappedText, fold};

/// Maximum number of words in a query.
pub const WORDS_MAX: usize = 8;
/// Maximum length of a query, without white space at its ends. Unit: bytes of UTF-8.
pub const QUERY_BYTES_MAX: usize = 256;

/// A query is past a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// [`QUERY_BYTES_MAX`].
    #[error("the search text is longer than {QUERY_BYTES_MAX} bytes: search for a part of it")]
    TooLong,
    /// [`WORDS_MAX`].
    #[error("the search text has more than {WORDS_MAX} words: leave some out")]
    TooManyWords,
}

/// The folded words of a query.
#[derive(Debug, Clone, Default)]
pub struct Words(Vec<Finder<'static>>);

impl Words {
    /// Splits a query at white space.
    ///
    /// # Errors
    /// [`QueryError`].
    pub fn parse(query: &str) -> Result<Self, QueryError> {
        if query.trim().len() > QUERY_BYTES_MAX {
            return Err(QueryError::TooLong);
        }
        if query.split_whitespace().count() > WORDS_MAX {
            return Err(QueryError::TooManyWords);
        }
        let to_finder = |word| {
            let folded = fold(word);
            // A word of only accents stays as it is, and matches nothing. Folded, it would match everything.
            Finder::new(if folded.trim().is_empty() { word } else { &folded }).into_owned()
        };
        Ok(Self(query.split_whitespace().map(to_finder).collect()))
    }

    /// Whether the query has no word, and so matches every text.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether every word occurs in a text that is already folded.
    pub fn all_occur_in(&self, folded: &str) -> bool {
        self.0.iter().all(|word| word.find(folded.as_bytes()).is_some())
    }

    /// Byte ranges of the matches in a text that is not folded, for highlighting. They are sorted, and do not touch.
    pub fn find_ranges(&self, text: &str) -> Vec<Range<usize>> {
        if self.is_empty() {
            return Vec::new();
        }
        let (text, mut ranges) = (MappedText::new(text), Vec::new());
        for word in &self.0 {
            let starts = word.find_iter(text.folded.as_bytes());
            ranges.extend(starts.map(|start| text.original_range(&(start..start + word.needle().len()))));
        }
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup_by(|next, previous| {
            let touches = next.start <= previous.end;
            if touches {
                previous.end = previous.end.max(next.end);
            }
            touches
        });
        ranges
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Payload;

    fn matches<'a>(query: &str, text: &'a str) -> Vec<&'a str> {
        Words::parse(query).unwrap().find_ranges(text).into_iter().map(|range| text.get(range).unwrap()).collect()
    }

    #[test]
    fn ranges_cover_the_original_characters() {
        assert_eq!(matches("添加\u{3000}1187", "已添加为好友 INV-2024-１１８７"), ["添加", "１１８７"]);
        assert_eq!(matches("cafe", "CAFE\u{301}, Café"), ["CAFE\u{301}", "Café"]);
        assert_eq!(matches("abc bcd e", "-abcde-"), ["abcde"]);
        assert_eq!(matches("i 한", "ﬁ \u{1112}\u{1161}\u{11ab}"), ["ﬁ", "\u{1112}\u{1161}\u{11ab}"]);
        assert!(matches("か", "が").is_empty() && matches(" ", "a b").is_empty());
    }

    #[test]
    fn refuses_queries_past_the_limits() {
        let error = |query: String| Words::parse(&query).err();
        assert_eq!(error(format!(" {}\n", "a".repeat(QUERY_BYTES_MAX))), None);
        assert_eq!(error("a".repeat(QUERY_BYTES_MAX + 1)), Some(QueryError::TooLong));
        assert_eq!(error("a ".repeat(WORDS_MAX)), None);
        assert_eq!(error("a ".repeat(WORDS_MAX + 1)), Some(QueryError::TooManyWords));
    }

    /// Few letters of each of six scripts, so that random words often occur.
    const LETTERS: &str = "[aAé\u{301}Ａ添加かがｶﾞ한하ЁеΣς😀\"\\\\ ]";

    proptest! {
        #[test]
        fn hits_equal_a_substring_search_in_folded_texts(
            text in proptest::string::string_regex(&format!("{LETTERS}{{0,30}}")).unwrap(),
            query in proptest::string::string_regex(&format!("{LETTERS}{{1,3}}")).unwrap(),
        ) {
            let occurs = |word: String| !word.is_empty() && fold(&text).contains(&word);
            let expected = query.split_whitespace().map(fold).all(occurs);
            let words = Words::parse(&query).unwrap();
            let escaped: String = text.encode_utf16().map(|unit| format!("\\u{unit:04x}")).collect();
            for json in [serde_json::json!({"content": text}).to_string(), format!(r#"{{"content":"{escaped}"}}"#)] {
                prop_assert_eq!(words.all_occur_in(&fold(&Payload::parse(json.as_bytes()).content)), expected);
            }
            let highlighted = matches(&query, &text).join(" ");
            prop_assert_eq!(words.all_occur_in(&fold(&highlighted)), expected);
        }
    }
}
