//! The words of a query, and where they occur.

use std::cmp::Reverse;
use std::ops::Range;

use memchr::memmem::Finder;

use crate::folding::{fold, fold_segments};

/// Maximum length of a query, without white space at its ends. Unit: bytes of UTF-8.
pub const QUERY_BYTES_MAX: usize = 1_024;

/// A query is past a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// [`QUERY_BYTES_MAX`].
    #[error("the search text is longer than {QUERY_BYTES_MAX} bytes: search for a part of it")]
    TooLong,
}

/// The folded words of a query.
#[derive(Debug, Clone, Default)]
pub struct Words(Vec<Finder<'static>>);

impl Words {
    /// Splits a query at white space and quotation marks.
    ///
    /// # Errors
    /// [`QueryError`].
    pub fn parse(query: &str) -> Result<Self, QueryError> {
        if query.trim().len() > QUERY_BYTES_MAX {
            return Err(QueryError::TooLong);
        }
        let folded = fold(query);
        let parts = folded.split(|c: char| c.is_whitespace() || c == '"').map(|word| word.trim_matches('\''));
        let mut words: Vec<&str> = parts.filter(|word| !word.is_empty()).collect();
        // A query of only quotation marks or accents must not match everything.
        if words.is_empty() {
            words.extend(if folded.trim().is_empty() { query } else { &folded }.split_whitespace());
        }
        // Long words are rare, so most texts fail at the first one.
        words.sort_unstable_by_key(|word| (Reverse(word.len()), *word));
        words.dedup();
        Ok(Self(words.into_iter().map(|word| Finder::new(word).into_owned()).collect()))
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
        let mut folded = String::with_capacity(text.len());
        let mut boundaries = Vec::new();
        fold_segments(text, &mut folded, |boundary| boundaries.push(boundary));
        let mut is_matched = vec![false; folded.len()];
        for word in &self.0 {
            word.find_iter(folded.as_bytes()).for_each(|start| is_matched[start..][..word.needle().len()].fill(true));
        }
        let segments = boundaries.iter().zip(boundaries.iter().skip(1));
        let mut ranges: Vec<Range<usize>> = Vec::new();
        for (start, end) in segments.filter(|(start, end)| is_matched[start.folded..end.folded].contains(&true)) {
            match ranges.last_mut() {
                Some(last) if last.end == start.original => last.end = end.original,
                _ => ranges.push(start.original..end.original),
            }
        }
        ranges
    }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;
    use std::time::Duration;

    use proptest::prelude::*;
    use rustix::time::{ClockId, clock_gettime};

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
        assert!(matches("か", "が").is_empty());
        assert!(matches(" ", "a b").is_empty());
    }

    #[test]
    fn refuses_queries_past_the_limits() {
        let error = |query: String| Words::parse(&query).err();
        assert_eq!(error(format!(" {}\n", "a".repeat(QUERY_BYTES_MAX))), None);
        assert_eq!(error("a".repeat(QUERY_BYTES_MAX + 1)), Some(QueryError::TooLong));
    }

    #[test]
    fn finds_what_people_type() {
        let sentence = "We meet at the “blue door”, don’t be late – it’s number 12 on the left.";
        for (query, text, expected) in [
            ("don't", "I don’t", "don’t"),
            ("don’t", "I don't", "don't"),
            ("\"blue door\"", "the blue door", "blue door"),
            ("“blue door”", "the blue door", "blue door"),
            ("« blue » ‘door’", "the blue door", "blue door"),
            ("「蓝色」“大门”", "蓝色的大门", "蓝色 大门"),
            ("\"", "a “b”", "“ ”"),
            ("ışık toplantı", "Işık TOPLANTI", "Işık TOPLANTI"),
            ("ISIK istanbul", "ışık İstanbul", "ışık İstanbul"),
            ("da nang lodz tromso", "Đà Nẵng, Łódź, Tromsø", "Đà Nẵng Łódź Tromsø"),
            ("coeur aero hamrun thor", "cœur Ærø Ħamrun Þór", "cœur Ærø Ħamrun Þór"),
            ("hauptstrasse groß", "Hauptstraße GROẞ GROSS", "Hauptstraße GROẞ GROSS"),
            ("اسبوع", "أسبوع", "أسبوع"),
            ("جدا", "جدًا", "جدًا"),
            ("جميل", "جمـــیل", "جمـــیل"),
            ("12", "١٢", "١٢"),
            ("שלום", "שָׁלוֹם", "שָׁלוֹם"),
            ("\u{2764}\u{fe0f}", "I \u{2764}", "\u{2764}"),
            ("\u{2764}", "I \u{2764}\u{fe0f}", "\u{2764}\u{fe0f}"),
            ("\u{200e}invoice \u{200b}", "in\u{ad}voice", "in\u{ad}voice"),
            ("9-17", "9–17", "9–17"),
            (sentence, sentence, "We meet at the blue door , don’t be late – it’s number 12 on the left."),
        ] {
            assert!(Words::parse(query).unwrap().all_occur_in(&fold(text)), "{query}");
            assert_eq!(matches(query, text).join(" "), expected);
        }
        for (query, text) in [("\"", "a"), ("\u{301}", "é"), ("\u{fe0f}", "a"), ("कि", "का"), ("da", "да")] {
            assert!(!Words::parse(query).unwrap().all_occur_in(&fold(text)), "{query}");
        }
    }

    /// Compares one long text with as many bytes in short ones. Quadratic time would give a ratio of 64. The clock is
    /// the CPU time of this thread, so other load does not count.
    fn assert_linear_time(prefix: &str, pattern: &str) {
        const PARTS: usize = 64;
        let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
        let words = Words::parse(&format!("hello {pattern}")).unwrap();
        let cost = |text_count: usize| {
            let text = format!("hello {prefix}{}", pattern.repeat((64 << 10) / text_count / pattern.len()));
            let start = cpu_time();
            (0..text_count).for_each(|_| drop(black_box((fold(&text), words.find_ranges(&text)))));
            cpu_time() - start
        };
        assert!((0..5).any(|_| cost(1) < 4 * cost(PARTS)), "{prefix:?} {pattern:?}");
    }

    #[test]
    fn chain_of_compositions_takes_linear_time() {
        assert_linear_time("\u{113c2}", "\u{113c5}");
    }

    /// Characters that compose, reorder, expand or vanish, and any others.
    const COSTLY: &str = "([aかﷺ\u{113c2}\u{113c5}\u{16d67}\u{1100}\u{1161}\u{11a8}\u{3099}\u{f73}\u{301}]|\\pM|\\PC)";

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn folding_and_highlighting_take_linear_time(
            prefix in COSTLY,
            pattern in proptest::string::string_regex(&format!("{COSTLY}{{1,4}}")).unwrap(),
        ) {
            assert_linear_time(&prefix, &pattern);
        }
    }

    /// Few letters of each of six scripts, so that random words often occur.
    const LETTERS: &str = "[aAé\u{301}Ａ添加かがｶﾞ한하ЁеΣς😀\"\\\\ ]";

    proptest! {
        #[test]
        fn hits_equal_a_substring_search_in_folded_texts(
            text in proptest::string::string_regex(&format!("{LETTERS}{{0,30}}")).unwrap(),
            query in proptest::string::string_regex(&format!("{LETTERS}{{1,3}}")).unwrap(),
        ) {
            let unquoted = fold(&query).replace('"', " ");
            prop_assume!(!unquoted.trim().is_empty());
            let expected = unquoted.split_whitespace().all(|word| fold(&text).contains(word));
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
