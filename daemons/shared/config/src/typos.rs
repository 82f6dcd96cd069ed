//! Finds slips in the syntax of a line: a missing or Chinese colon, a non-breaking space, curly quotes, a tab. YAML
//! reads them as text, so that a key is missed or has a wrong value. Each such line is reported with its key, and never
//! with its value. Nothing is corrected silently.

use std::collections::BTreeSet;

use crate::key_hints::is_key_char;

/// Describes lookalike characters in a value without showing them.
const LOOKALIKE_IN_VALUE: &str = "a full-width or typographic character in the value";

/// A line with typos.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Typo {
    /// Line number, from 1.
    pub(crate) line: u64,
    /// Description of the problem, and the corrected line without its value.
    pub(crate) text: String,
    /// True: the only typos are lookalike characters in the value. A secret may have them on purpose.
    pub(crate) is_valid_secret: bool,
}

/// Words in the keys of the schema, in lower case.
#[derive(Debug, Default)]
pub(crate) struct KeyWords {
    /// Last words of the keys.
    keys: BTreeSet<String>,
    /// All other words of the keys.
    sections: BTreeSet<String>,
}

impl KeyWords {
    /// Splits whole keys: `cluster.nodeId`.
    pub(crate) fn from_keys(keys: impl IntoIterator<Item = String>) -> Self {
        let mut words = Self::default();
        for key in keys {
            let lower = key.to_ascii_lowercase();
            let mut parts = lower.rsplit('.').map(str::to_owned);
            words.keys.extend(parts.next());
            words.sections.extend(parts);
        }
        words
    }

    /// True when the word is the name of a key. If the line has no value (`has_no_value`), the name of a section also
    /// counts.
    fn contains(&self, word: &str, has_no_value: bool) -> bool {
        let word = word.to_ascii_lowercase();
        let mut parts = word.rsplit('.');
        let last = parts.next().unwrap_or_default();
        (self.keys.contains(last) || (has_no_value && self.sections.contains(last)))
            && parts.all(|part| self.sections.contains(part))
    }

    /// Returns the first word of a line, if it is the name of a key or section.
    pub(crate) fn key_in<'a>(&self, line: &'a str) -> Option<&'a str> {
        let word = line.trim_start_matches([' ', '\t', '-', '{']).split(|c| !is_key_char(c)).next()?;
        self.contains(word, true).then_some(word)
    }
}

/// Returns the lines with typos, and the corrected text. `key_words` is called only when a line looks like a typo.
pub(crate) fn find(text: &str, key_words: impl FnOnce() -> KeyWords) -> (Vec<Typo>, String) {
    let mut typos = Vec::new();
    let mut corrected = String::with_capacity(text.len());
    let key_words = std::cell::LazyCell::new(key_words);
    // Indent of the line that has begun a block scalar, whose lines are free text.
    let mut block_indent = None;
    for (line, line_number) in text.lines().zip(1..) {
        let indent = line.len() - line.trim_start_matches(' ').len();
        let is_in_block = block_indent.is_some_and(|start| indent > start || line.trim().is_empty());
        if !is_in_block {
            block_indent = begins_block_scalar(line).then_some(indent);
        }
        match KeyLine::parse(line) {
            Some(parsed)
                if !is_in_block
                    && !parsed.errors.is_empty()
                    && key_words.contains(parsed.key, parsed.value.is_empty()) =>
            {
                corrected.push_str(&parsed.with_value(&parsed.value));
                let pattern = parsed.with_value(if parsed.value.is_empty() { "" } else { "…" });
                typos.push(Typo {
                    line: line_number,
                    text: format!("{}; write `{pattern}`", summarize(&parsed.errors)),
                    is_valid_secret: parsed.errors == [LOOKALIKE_IN_VALUE],
                });
            }
            _ => corrected.push_str(line),
        }
        corrected.push('\n');
    }
    (typos, corrected)
}

/// True when the line ends with a header such as `|` or `>-`.
fn begins_block_scalar(line: &str) -> bool {
    let (content, _) = line.split_at(comment_start(line));
    let header = content.split_whitespace().next_back().and_then(|word| word.strip_prefix(['|', '>']));
    header.is_some_and(|rest| rest.chars().all(|c| matches!(c, '+' | '-' | '1'..='9')))
}

/// Joins the first errors, which are enough to explain the problem.
fn summarize(errors: &[String]) -> String {
    match errors {
        [first, second, _, ..] => format!("{first}, {second} and more"),
        few => few.join(", "),
    }
}

/// A line with a key.
struct KeyLine<'a> {
    /// Number of spaces before the key.
    indent: usize,
    key: &'a str,
    /// Corrected value.
    value: String,
    errors: Vec<String>,
}

impl<'a> KeyLine<'a> {
    /// Parses a line. `None`: it has no key.
    fn parse(line: &'a str) -> Option<Self> {
        let body = line.trim_start_matches(is_blank);
        if body.starts_with(['#', '-']) {
            return None;
        }
        let (indent, _) = line.split_at(line.len() - body.len());
        let (key, colon, rest) = split_key(body)?;
        let value = rest.trim_start_matches(is_blank);
        let (gap, _) = rest.split_at(rest.len() - value.len());
        let mut errors = Vec::new();
        errors.extend(
            key.chars()
                .find(|c| is_blank(*c) && *c != ' ' || is_quote(*c) && !c.is_ascii())
                .map(|c| format!("{} at the key", describe_char(c))),
        );
        errors.extend(indent.chars().find(|c| *c != ' ').map(|c| format!("{} before the key", describe_char(c))));
        match colon {
            Some(':') if gap.is_empty() && !value.is_empty() => errors.push("no space after the colon".to_owned()),
            Some(':') => {}
            Some('=') => errors.push("= in place of :".to_owned()),
            Some(other) => errors.push(describe_char(other)),
            None => errors.push("no colon after the key".to_owned()),
        }
        errors.extend(
            gap.chars().find(|c| !matches!(c, ' ' | '\t')).map(|c| format!("{} after the colon", describe_char(c))),
        );
        // The content of a comment does not matter, but there must be a space before it.
        let is_quoted = value.starts_with(['"', '\'']);
        let (value, comment) = value.split_at(if is_quoted { value.len() } else { comment_start(value) });
        let space =
            value.chars().next_back().filter(|c| !comment.is_empty() && is_blank(*c) && !matches!(c, ' ' | '\t'));
        errors.extend(space.map(|c| format!("{} before the comment", describe_char(c))));
        let value = value.trim_end_matches(is_blank);
        let key = key.trim_matches(|c| is_blank(c) || is_quote(c));
        let value = if is_quoted { value.to_owned() } else { correct_value(value, &mut errors) };
        let widths = indent.chars().map(|c| match c {
            '\t' | '\u{3000}' => 2,
            c if is_invisible(c) => 0,
            _ => 1,
        });
        Some(Self { indent: widths.sum(), key, value, errors })
    }

    fn with_value(&self, value: &str) -> String {
        format!("{:indent$}{}: {value}", "", self.key, indent = self.indent).trim_end().to_owned()
    }
}

/// Splits a line into its key, the character that stands for the colon, and the rest.
fn split_key(body: &str) -> Option<(&str, Option<char>, &str)> {
    let is_colon = |c: char| matches!(c, ':' | '=') || ascii_lookalike(c) == Some(':');
    let (word, rest) = body.split_at(body.find(is_blank).unwrap_or(body.len()));
    if !word.is_empty() && word.chars().all(is_key_char) && !rest.trim_start_matches(is_blank).starts_with(is_colon) {
        return Some((word, None, rest));
    }
    let colon = body.chars().find(|c| is_colon(*c))?;
    let (key, rest) = body.split_once(colon)?;
    Some((key, Some(colon), rest))
}

/// Returns the position of the comment after an unquoted value, or the length of the text if there is none.
fn comment_start(text: &str) -> usize {
    let mut hashes = text.match_indices('#').map(|(index, _)| index);
    hashes.find(|index| *index == 0 || text.split_at(*index).0.ends_with(is_blank)).unwrap_or(text.len())
}

/// Corrects a value. Lookalike characters count as typos only if all other characters are ASCII, so text in another
/// language keeps its punctuation.
fn correct_value(value: &str, errors: &mut Vec<String>) -> String {
    let is_ascii_like = value.chars().all(|c| c.is_ascii() || ascii_lookalike(c).is_some() || is_invisible(c));
    let is_quoted = value.chars().count() > 1 && value.starts_with(is_quote) && value.ends_with(is_quote);
    let mut corrected = String::new();
    for (index, c) in value.char_indices() {
        let is_outer_quote = is_quoted && (index == 0 || index + c.len_utf8() == value.len());
        if c.is_ascii() || !(is_ascii_like || is_outer_quote || is_blank(c) && !is_joiner(c)) {
            corrected.push(c);
            continue;
        }
        let error = if is_outer_quote || is_blank(c) { describe_char(c) } else { LOOKALIKE_IN_VALUE.to_owned() };
        if !errors.contains(&error) {
            errors.push(error);
        }
        corrected.extend(ascii_lookalike(c));
    }
    corrected
}

/// Returns the ASCII character that looks like `c`.
fn ascii_lookalike(c: char) -> Option<char> {
    match c {
        '“' | '”' | '„' | '‟' | '«' | '»' | '‘' | '’' | '‚' | '‛' => Some('"'),
        '∶' | '꞉' | '︰' | '﹕' => Some(':'),
        '–' | '—' | '−' => Some('-'),
        // The full-width forms have the same order as ASCII.
        '！'..='～' => char::from_u32(u32::from(c) - 0xFEE0),
        c if c != ' ' && c.is_whitespace() => Some(' '),
        _ => None,
    }
}

fn is_quote(c: char) -> bool {
    matches!(c, '"' | '\'') || matches!(ascii_lookalike(c), Some('"' | '\''))
}

fn is_invisible(c: char) -> bool {
    matches!(c, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

/// True for the zero-width joiner and non-joiner, which some languages need.
fn is_joiner(c: char) -> bool {
    matches!(c, '\u{200c}' | '\u{200d}')
}

fn is_blank(c: char) -> bool {
    c.is_whitespace() || is_invisible(c)
}

/// Describes a character in words, because most of these characters look like others.
fn describe_char(c: char) -> String {
    let code_point = u32::from(c);
    match (c, ascii_lookalike(c)) {
        ('\t', _) => "a tab".to_owned(),
        ('\u{a0}', _) => "a non-breaking space (U+00A0)".to_owned(),
        ('\u{3000}', _) => "a full-width space (U+3000)".to_owned(),
        (_, Some(' ')) => format!("an unusual space (U+{code_point:04X})"),
        (_, Some(ascii)) => format!("{c} (U+{code_point:04X}) in place of {ascii}"),
        _ => format!("an invisible character (U+{code_point:04X})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words() -> KeyWords {
        KeyWords::from_keys(["tokenAuthOn", "external.ip", "managerToken", "addr", "rootDir"].map(str::to_owned))
    }

    /// Typed text, corrected text, and a word of the explanation.
    const CASES: [(&str, &str, &str); 18] = [
        ("tokenAuthOn:true", "tokenAuthOn: true", "no space after the colon"),
        ("tokenAuthOn true", "tokenAuthOn: true", "no colon after the key"),
        ("external", "external:", "no colon after the key"),
        ("tokenAuthOn：true", "tokenAuthOn: true", "： (U+FF1A) in place of :"),
        ("external：", "external:", "U+FF1A"),
        ("\tip: 1.2.3.4", "  ip: 1.2.3.4", "a tab before the key"),
        ("\u{a0}\u{a0}ip: 1.2.3.4", "  ip: 1.2.3.4", "a non-breaking space (U+00A0) before the key"),
        ("\u{3000}ip: 1.2.3.4", "  ip: 1.2.3.4", "a full-width space (U+3000) before the key"),
        ("addr:\u{a0}tcp://0.0.0.0:1", "addr: tcp://0.0.0.0:1", "after the colon"),
        ("addr: tcp：／／0.0.0.0：１", "addr: tcp://0.0.0.0:1", LOOKALIKE_IN_VALUE),
        ("rootDir: “/data”", "rootDir: \"/data\"", "“ (U+201C) in place of \""),
        ("rootDir: “/数据（新）”", "rootDir: \"/数据（新）\"", "U+201D"),
        ("rootDir: /data\u{200b}x", "rootDir: /datax", "an invisible character (U+200B)"),
        ("rootDir: /data\u{3000}# here", "rootDir: /data", "a full-width space (U+3000) before the comment"),
        ("\u{feff}addr: x", "addr: x", "an invisible character (U+FEFF) before the key"),
        ("“addr”: x", "addr: x", "“ (U+201C) in place of \" at the key"),
        ("addr = tcp://0.0.0.0:1", "addr: tcp://0.0.0.0:1", "= in place of :"),
        ("external:\u{a0}", "external:", "after the colon"),
    ];

    #[test]
    fn reports_each_typo_with_its_correction() {
        for (input, expected, word) in CASES {
            let (typos, corrected) = find(&format!("# 数据：x\n{input}\n"), words);
            assert_eq!(corrected, format!("# 数据：x\n{expected}\n"), "{input}");
            let [typo] = typos.as_slice() else { panic!("{input}: {typos:?}") };
            assert_eq!(typo.line, 2, "{typo:?}");
            assert!(typo.text.contains(word), "{typo:?}");
            let pattern = expected.split_once(": ").map_or_else(|| expected.to_owned(), |(key, _)| format!("{key}: …"));
            assert!(typo.text.ends_with(&format!("; write `{pattern}`")), "{typo:?}");
        }
    }

    #[test]
    fn valid_lines_are_unchanged() {
        let valid = "rootDir: /数据：新（1）\nrootDir: \"/a：b\"\naddr: tcp://0.0.0.0:1  # 地址：x\n\
            addr:\ttcp://x:1\t\n- ip:1\nhttp://x\n\n[a:1]\nip: # 默认：1\n\
            rootDir: |- # text\n  ip=1\n\n  addr of it\n";
        let (typos, corrected) = find(valid, words);
        assert_eq!((typos, corrected), (Vec::new(), valid.to_owned()));
        find("addr: tcp://0.0.0.0:1\n  ip: 1  # ok\n", || unreachable!("nothing looks like a typo"));
    }
}
