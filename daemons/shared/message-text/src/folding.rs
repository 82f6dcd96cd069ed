//! Folds a text: removes differences that people do not type, such as letter case, accents and character width.
//!
//! The time is linear. Each character is folded once, and the normalizer gets only *segments* of a bounded size: a
//! character with the combining characters that follow it.

use std::borrow::Cow;
use std::cell::RefCell;

use icu_normalizer::ComposingNormalizerBorrowed;

use crate::characters::{fold_char, is_combining};

const NFC: ComposingNormalizerBorrowed<'static> = ComposingNormalizerBorrowed::new_nfc();
/// A longer segment is split. No language needs so many marks on one letter. Unit: bytes.
const SEGMENT_BYTES_MAX: usize = 128;
const CACHE_ENTRIES: usize = 4_096;

thread_local! {
    /// Direct-mapped cache of [`fold_char`], which needs about ten lookups in Unicode tables.
    static CACHE: RefCell<Vec<CacheEntry>> = RefCell::new(vec![CacheEntry::default(); CACHE_ENTRIES]);
}

#[derive(Debug, Clone, Default)]
struct CacheEntry {
    key: Option<char>,
    /// In NFC.
    folded: String,
    is_combining: bool,
}

/// Start of a segment, or the end of the text. Unit: bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Boundary {
    pub(crate) folded: usize,
    pub(crate) original: usize,
}

impl CacheEntry {
    fn load(&mut self, c: char) -> &Self {
        if self.key.replace(c) != Some(c) {
            self.folded.clear();
            fold_char(c, &mut self.folded);
            self.is_combining = self.folded.starts_with(is_combining);
            compose_from(0, &mut self.folded);
        }
        self
    }
}

/// Folds each character of a text, and composes the result (NFC).
pub fn fold(text: &str) -> String {
    let mut folded = String::with_capacity(text.len());
    fold_into(text, &mut folded);
    folded
}

/// Like [`fold`], but appends to a buffer.
pub fn fold_into(text: &str, out: &mut String) {
    if !text.is_ascii() {
        return fold_segments(text, out, |_| {});
    }
    let start = out.len();
    out.push_str(text);
    out.split_at_mut(start).1.make_ascii_lowercase();
}

/// Like [`fold_into`], and reports each boundary in order.
pub(crate) fn fold_segments(text: &str, out: &mut String, mut on_boundary: impl FnMut(Boundary)) {
    CACHE.with_borrow_mut(|cache| {
        let mut segment_start = out.len();
        let mut needs_composing = false;
        for (offset, c) in text.char_indices() {
            let entry = if skips_cache(c) { None } else { Some(cache[c as usize % CACHE_ENTRIES].load(c)) };
            match entry {
                Some(entry) if entry.folded.is_empty() => continue,
                Some(entry) if entry.is_combining && (1..SEGMENT_BYTES_MAX).contains(&(out.len() - segment_start)) => {
                    needs_composing = true;
                }
                _ => {
                    if std::mem::take(&mut needs_composing) {
                        compose_from(segment_start, out);
                    }
                    segment_start = out.len();
                    on_boundary(Boundary { folded: segment_start, original: offset });
                }
            }
            match entry {
                Some(entry) => out.push_str(&entry.folded),
                None => out.push(c.to_ascii_lowercase()),
            }
        }
        if needs_composing {
            compose_from(segment_start, out);
        }
        on_boundary(Boundary { folded: out.len(), original: text.len() });
    });
}

/// ASCII, Chinese characters and Korean syllables. Folding changes only their case, and they would flood the cache.
fn skips_cache(c: char) -> bool {
    matches!(c, '\0'..='\x7f' | '\u{4e00}'..='\u{9fff}' | '\u{ac00}'..='\u{d7a3}')
}

fn compose_from(start: usize, text: &mut String) {
    if let Cow::Owned(composed) = NFC.normalize(text.split_at(start).1) {
        text.replace_range(start.., &composed);
    }
}

#[cfg(test)]
mod tests {
    use icu_normalizer::DecomposingNormalizerBorrowed;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn folds_case_accents_and_width() {
        assert_eq!(fold("Café CAFE\u{301} ＡＢＣ１２ İSTANBUL ﬁ"), "cafe cafe abc12 istanbul fi");
        assert_eq!(fold("ΟΔΌΣ οδός ЁЛКА"), "οδοσ οδοσ елка");
        assert_eq!(fold("고마워ㄳ ㅋㅋㅠㅠ don´t ￣▽￣"), "고마워ㄳ ㅋㅋㅠㅠ don't ￣▽￣");
        assert_eq!(fold("已添加，好友。"), "已添加,好友。");
        assert_eq!(fold("か か\u{3099} ｶﾞ \u{1112}\u{1161}\u{11ab}"), "か が ガ 한");
    }

    #[test]
    fn every_character_folds_like_its_decomposition() {
        for text in ('\0'..='\u{2ffff}').filter(|c| c.is_alphanumeric()).map(String::from) {
            assert_eq!(fold(&text), fold(&DecomposingNormalizerBorrowed::new_nfd().normalize(&text)), "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn shortcuts_give_the_result_of_the_normalizer(
            text in "([a-zA-Z<= 添加。，ｶﾞかΣЙé한\u{1100}-\u{11ff}\u{300}-\u{36f}\u{3099}\u{9c7}\u{9be}]|\\PC){0,24}",
        ) {
            let mut decomposed = String::new();
            text.chars().for_each(|c| fold_char(c, &mut decomposed));
            prop_assert_eq!(fold(&text), NFC.normalize(&decomposed));
        }
    }
}
