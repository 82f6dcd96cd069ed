//! Rules for folding a single character (`docs/reference/semantics.md` §14.1).

use icu_normalizer::DecomposingNormalizerBorrowed;
use icu_properties::props::{
    BinaryProperty as _, Dash, DefaultIgnorableCodePoint, EnumeratedProperty as _, GeneralCategory,
    GeneralCategoryGroup, GraphemeClusterBreak, QuotationMark, Script,
};

const NFKD: DecomposingNormalizerBorrowed<'static> = DecomposingNormalizerBorrowed::new_nfkd();

/// Appends the folded form of a character, which is decomposed and may be empty.
pub(crate) fn fold_char(c: char, out: &mut String) {
    match c {
        // Decomposed, these could not be found: single Korean letters would join to syllables (ㅋㅠ to 큐), and an
        // accent without a letter would become a space.
        '\u{3131}'..='\u{318e}' | '¨' | '¯' | '¸' | '‾' | '￣' => out.push(c),
        '´' => out.push('\''),
        _ => {
            let letters = NFKD.normalize_iter([c].into_iter()).filter(|c| !is_ignored(*c));
            // The round trip through upper case maps ß to ss, ı to i, and ς to σ.
            let upper_case = letters.flat_map(char::to_lowercase).flat_map(char::to_uppercase);
            upper_case.flat_map(char::to_lowercase).for_each(|c| push_base_form(c, out));
        }
    }
}

/// Whether normalization may compose this character with the previous one, or reorder the two.
pub(crate) fn is_combining(c: char) -> bool {
    GeneralCategoryGroup::Mark.contains(GeneralCategory::for_char(c))
        || matches!(GraphemeClusterBreak::for_char(c), GraphemeClusterBreak::V | GraphemeClusterBreak::T)
}

/// Accents, the optional marks of Arabic and Hebrew, and invisible characters such as variation selectors. Other marks
/// stay, because they distinguish words: か and が.
fn is_ignored(c: char) -> bool {
    const TATWEEL: char = '\u{640}';
    match c {
        '\u{300}'..='\u{36f}' | TATWEEL => true,
        '\u{590}'..='\u{6ff}' | '\u{870}'..='\u{8ff}' | '\u{fb1e}'
            if GeneralCategory::for_char(c) == GeneralCategory::NonspacingMark =>
        {
            true
        }
        _ => DefaultIgnorableCodePoint::for_char(c),
    }
}

/// Appends the character that people type in place of `c`, where Unicode has no decomposition.
fn push_base_form(c: char, out: &mut String) {
    let base = match c {
        '\'' | '‘' | '’' | '‚' | '‛' | '‹' | '›' | 'ʹ' | 'ʻ' | 'ʼ' | '′' | '\u{5f3}' => '\'',
        // Hebrew gershayim.
        '\u{5f4}' => '"',
        // Arabic letters that are written for each other, or differ between Arabic and Persian keyboards: alef, yeh,
        // kaf and heh.
        '\u{671}' => '\u{627}',
        '\u{649}' | '\u{6cc}' => '\u{64a}',
        '\u{6a9}' => '\u{643}',
        '\u{629}' => '\u{647}',
        _ if QuotationMark::for_char(c) => '"',
        _ if Dash::for_char(c) => '-',
        _ => match transliterate(c) {
            Some(ascii) => return out.extend(ascii.chars().map(|c| c.to_ascii_lowercase())),
            None => c,
        },
    };
    out.push(base);
}

/// ASCII for a Latin letter such as ł or æ, and for a digit of any script.
fn transliterate(c: char) -> Option<&'static str> {
    if Script::for_char(c) != Script::Latin && GeneralCategory::for_char(c) != GeneralCategory::DecimalNumber {
        return None;
    }
    deunicode::deunicode_char(c).filter(|ascii| !ascii.is_empty() && ascii.bytes().all(|b| b.is_ascii_alphanumeric()))
}
