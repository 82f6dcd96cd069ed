//! Removes the differences of letter case, accents and character width.

use std::ops::Range;

use icu_normalizer::properties::{CanonicalCombiningClassMapBorrowed, CanonicalCompositionBorrowed};
use icu_normalizer::{ComposingNormalizerBorrowed, DecomposingNormalizerBorrowed};

const NFKD: DecomposingNormalizerBorrowed<'static> = DecomposingNormalizerBorrowed::new_nfkd();
const NFC: ComposingNormalizerBorrowed<'static> = ComposingNormalizerBorrowed::new_nfc();

/// Folds a text: decomposes it (NFKD), drops the marks U+0300 to U+036F, converts it to lower case, and composes it
/// again (NFC). Other marks stay, so か and が remain different.
pub fn fold(text: &str) -> String {
    let mut folded = String::with_capacity(text.len());
    fold_into(text, &mut folded);
    folded
}

/// Like [`fold`], but appends to a buffer.
pub fn fold_into(text: &str, out: &mut String) {
    let start = out.len();
    let mut rest = text;
    while !rest.is_empty() {
        let plain_bytes = if rest.is_ascii() { None } else { rest.find(|c| !skips_normalizer(c)) };
        let (plain, tail) = rest.split_at(plain_bytes.unwrap_or(rest.len()));
        let (other, tail) = tail.split_at(tail.find(skips_normalizer).unwrap_or(tail.len()));
        out.push_str(plain);
        if !other.is_empty() {
            out.extend(normalize(other));
        }
        rest = tail;
    }
    if let Some(appended) = out.get_mut(start..) {
        appended.make_ascii_lowercase();
    }
}

fn skips_normalizer(c: char) -> bool {
    is_normalized(c) || is_preserved(c)
}

/// ASCII, and Chinese characters and stops. Normalization neither changes them, nor combines them with a neighbour.
fn is_normalized(c: char) -> bool {
    matches!(c, '\0'..='\x7f' | '、' | '。' | '\u{4e00}'..='\u{9fff}')
}

/// Characters that could not be found after normalization. It joins single Korean letters to syllables (ㅋㅠ to 큐), and
/// turns an accent without a letter into a space.
fn is_preserved(c: char) -> bool {
    matches!(c, '\u{3131}'..='\u{318e}' | '¨' | '¯' | '´' | '¸' | '‾' | '￣')
}

fn is_accent(c: char) -> bool {
    matches!(c, '\u{300}'..='\u{36f}')
}

fn normalize(text: &str) -> impl Iterator<Item = char> {
    let lower_case = NFKD.normalize_iter(text.chars()).filter(|c| !is_accent(*c)).flat_map(char::to_lowercase);
    // Greek has a second lower-case sigma for the end of a word.
    NFC.normalize_iter(lower_case.map(|c| if c == 'ς' { 'σ' } else { c }))
}

/// A folded text that knows where each of its parts came from.
#[derive(Debug)]
pub(crate) struct MappedText {
    pub(crate) folded: String,
    /// Offsets in the folded and in the original text at which both can be cut, including their start and end.
    boundaries: Vec<(usize, usize)>,
}

impl MappedText {
    pub(crate) fn new(text: &str) -> Self {
        let (mut folded, mut boundaries) = (String::with_capacity(text.len()), vec![(0, 0)]);
        let (mut folded_start, mut start) = (0, 0);
        for (offset, c) in text.char_indices().skip(1) {
            let first = if skips_normalizer(c) { c } else { NFKD.normalize_iter([c].into_iter()).next().unwrap_or(c) };
            if is_accent(first) || CanonicalCombiningClassMapBorrowed::new().get_u8(first) != 0 {
                continue;
            }
            fold_into(text.get(start..offset).unwrap_or_default(), &mut folded);
            // Some characters combine with the previous one although they are not marks, such as Korean jamo.
            let last = folded.chars().next_back().filter(|_| !skips_normalizer(c));
            if last.is_some_and(|last| CanonicalCompositionBorrowed::new().compose(last, first).is_some()) {
                folded.truncate(folded_start);
            } else {
                (folded_start, start) = (folded.len(), offset);
                boundaries.push((folded_start, start));
            }
        }
        fold_into(text.get(start..).unwrap_or_default(), &mut folded);
        boundaries.push((folded.len(), text.len()));
        Self { folded, boundaries }
    }

    /// Smallest range of the original text that contains a non-empty range of the folded text.
    pub(crate) fn original_range(&self, range: &Range<usize>) -> Range<usize> {
        let first = self.boundaries.partition_point(|(folded, _)| *folded <= range.start) - 1;
        let last = self.boundaries.partition_point(|(folded, _)| *folded < range.end);
        self.boundaries[first].1..self.boundaries[last].1
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn folds_case_accents_and_width_only() {
        assert_eq!(fold("Café CAFE\u{301} ＡＢＣ１２ İSTANBUL ﬁ"), "cafe cafe abc12 istanbul fi");
        assert_eq!(fold("ΟΔΌΣ οδός ЁЛКА"), "οδοσ οδοσ елка");
        assert_eq!(fold("고마워ㄳ ㅋㅋㅠㅠ don´t ￣▽￣"), "고마워ㄳ ㅋㅋㅠㅠ don´t ￣▽￣");
        assert_eq!(fold("已添加，好友。"), "已添加,好友。");
        assert_eq!(fold("か か\u{3099} ｶﾞ \u{1112}\u{1161}\u{11ab}"), "か が ガ 한");
    }

    proptest! {
        #[test]
        fn shortcuts_give_the_result_of_the_normalizer(
            text in "([a-zA-Z<= 添加。，ｶﾞかΣЙé한\u{1100}-\u{11ff}\u{300}-\u{36f}\u{3099}\u{9c7}\u{9be}]|\\PC){0,24}",
        ) {
            let text = text.replace(is_preserved, "");
            let expected: String = normalize(&text).collect();
            prop_assert_eq!(&fold(&text), &expected);
            prop_assert_eq!(MappedText::new(&text).folded, expected);
        }
    }
}
