//! Finds characters that look like YAML syntax but are not: a Chinese colon, a non-breaking space, curly quotes, a tab. YAML reads them as text, so
//! that a key is missed or has a wrong value. Each such line is reported with a suggested correction. Nothing is corrected silently.

use std::collections::BTreeSet;

/// A line with typos.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Typo {
    /// Line number, from 1.
    pub(crate) line: u64,
    /// Key as written.
    pub(crate) key: String,
    /// Description of the problem, and the corrected line with secrets hidden.
    pub(crate) text: String,
}

/// Words in the keys of the schema, in lower case.
#[derive(Debug, Default)]
pub(crate) struct Words {
    /// Last words of the keys.
    keys: BTreeSet<String>,
    /// All other words of the keys.
    sections: BTreeSet<String>,
}

impl Words {
    /// Splits whole keys: `cluster.nodeId`.
    pub(crate) fn of(keys: impl IntoIterator<Item = String>) -> Self {
        let mut words = Self::default();
        for key in keys {
            let lower = key.to_ascii_lowercase();
            let mut parts = lower.rsplit('.').map(str::to_owned);
            words.keys.extend(parts.next());
            words.sections.extend(parts);
        }
        words
    }

    /// True when the word is the name of a key. If the line has no value (`bare`), the name of a section also counts.
    fn has(&self, word: &str, bare: bool) -> bool {
        let word = word.to_ascii_lowercase();
        let last = word.rsplit('.').next().unwrap_or_default();
        self.keys.contains(last) || (bare && self.sections.contains(last))
    }
}

/// Returns the lines with typos, and the corrected text. `words` is called only when a line looks like a typo.
pub(crate) fn find(text: &str, words: impl FnOnce() -> Words) -> (Vec<Typo>, String) {
    let (mut typos, mut whole) = (Vec::new(), String::with_capacity(text.len()));
    let words = std::cell::LazyCell::new(words);
    for (line, number) in text.lines().zip(1..) {
        let meant = KeyLine::read(line).filter(|read| !read.faults.is_empty() && words.has(read.key, read.value.is_empty()));
        match meant {
            Some(read) => {
                whole.push_str(&read.meant(false));
                typos.push(Typo {
                    line: number,
                    key: read.key.to_owned(),
                    text: format!("{}; write `{}`", told(&read.faults), read.meant(true)),
                });
            }
            None => whole.push_str(line),
        }
        whole.push('\n');
    }
    (typos, whole)
}

/// Joins the first faults, which are enough to explain the problem.
fn told(faults: &[String]) -> String {
    match faults {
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
    comment: &'a str,
    faults: Vec<String>,
}

impl<'a> KeyLine<'a> {
    /// Parses a line. `None`: it has no key.
    fn read(line: &'a str) -> Option<Self> {
        let body = line.trim_start_matches(is_blank);
        if body.starts_with(['#', '-']) {
            return None;
        }
        let (indent, _) = line.split_at(line.len() - body.len());
        let colon = body.chars().find(|c| plain(*c) == Some(':') || matches!(c, ':' | '='))?;
        let (key, rest) = body.split_once(colon)?;
        let value = rest.trim_start_matches(is_blank);
        let (gap, _) = rest.split_at(rest.len() - value.len());
        let mut faults = Vec::new();
        faults.extend(
            key.chars().find(|c| is_blank(*c) && *c != ' ' || is_quote(*c) && !c.is_ascii()).map(|c| format!("{} at the key", named(c))),
        );
        faults.extend(indent.chars().find(|c| *c != ' ').map(|c| format!("{} before the key", named(c))));
        match colon {
            ':' if gap.is_empty() && !value.is_empty() => faults.push("no space after the colon".to_owned()),
            ':' => {}
            '=' => faults.push("= in place of :".to_owned()),
            _ => faults.push(named(colon)),
        }
        faults.extend(gap.chars().find(|c| !matches!(c, ' ' | '\t')).map(|c| format!("{} after the colon", named(c))));
        // The content of a comment does not matter, but there must be a space before it.
        let begins = |(at, c): &(usize, char)| *c == '#' && (*at == 0 || value.split_at(*at).0.ends_with(is_blank));
        let quoted = value.starts_with(['"', '\'']);
        let (value, comment) = value.split_at(value.char_indices().find(begins).filter(|_| !quoted).map_or(value.len(), |(at, _)| at));
        let space = value.chars().next_back().filter(|c| !comment.is_empty() && is_blank(*c) && !matches!(c, ' ' | '\t'));
        faults.extend(space.map(|c| format!("{} before the comment", named(c))));
        let value = value.trim_end_matches(is_blank);
        let key = key.trim_matches(|c| is_blank(c) || is_quote(c));
        let value = if quoted { value.to_owned() } else { meant_value(value, is_secret(key), &mut faults) };
        let widths = indent.chars().map(|c| match c {
            '\t' | '\u{3000}' => 2,
            c if is_invisible(c) => 0,
            _ => 1,
        });
        Some(Self { indent: widths.sum(), key, value, comment, faults })
    }

    fn meant(&self, hidden: bool) -> String {
        let value = if hidden && !self.value.is_empty() && is_secret(self.key) { "***" } else { &self.value };
        let line = format!("{:indent$}{}: {value}  {}", "", self.key, self.comment, indent = self.indent);
        line.trim_end().to_owned()
    }
}

fn is_secret(key: &str) -> bool {
    crate::load::is_secret_key(key) || key.eq_ignore_ascii_case("users")
}

/// Corrects a value. Lookalike characters count as typos only if all other characters are ASCII, so text in another language keeps its punctuation.
/// In a secret, only the surrounding quotes, unusual spaces and invisible characters are corrected.
fn meant_value(value: &str, secret: bool, faults: &mut Vec<String>) -> String {
    let ascii = !secret && value.chars().all(|c| c.is_ascii() || plain(c).is_some() || is_invisible(c));
    let quoted = value.chars().count() > 1 && value.starts_with(is_quote) && value.ends_with(is_quote);
    let mut meant = String::new();
    for (at, c) in value.char_indices() {
        let outer = quoted && (at == 0 || at + c.len_utf8() == value.len());
        if c.is_ascii() || !(ascii || outer || is_blank(c) && !is_joiner(c)) {
            meant.push(c);
            continue;
        }
        let fault = named(c);
        if !faults.contains(&fault) {
            faults.push(fault);
        }
        meant.extend(plain(c));
    }
    meant
}

/// Returns the ASCII character that looks like `c`.
fn plain(c: char) -> Option<char> {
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
    matches!(c, '"' | '\'') || matches!(plain(c), Some('"' | '\''))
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
fn named(c: char) -> String {
    let number = u32::from(c);
    match (c, plain(c)) {
        ('\t', _) => "a tab".to_owned(),
        ('\u{a0}', _) => "a non-breaking space (U+00A0)".to_owned(),
        ('\u{3000}', _) => "a full-width space (U+3000)".to_owned(),
        (_, Some(' ')) => format!("an unusual space (U+{number:04X})"),
        (_, Some(meant)) => format!("{c} (U+{number:04X}) in place of {meant}"),
        _ => format!("an invisible letter (U+{number:04X})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words() -> Words {
        Words::of(["tokenAuthOn", "external.ip", "managerToken", "addr", "rootDir"].map(str::to_owned))
    }

    /// Typed text, corrected text, and a word of the explanation.
    const TYPED: [(&str, &str, &str); 16] = [
        ("tokenAuthOn:true", "tokenAuthOn: true", "no space after the colon"),
        ("tokenAuthOn：true", "tokenAuthOn: true", "： (U+FF1A) in place of :"),
        ("external：", "external:", "U+FF1A"),
        ("\tip: 1.2.3.4", "  ip: 1.2.3.4", "a tab before the key"),
        ("\u{a0}\u{a0}ip: 1.2.3.4", "  ip: 1.2.3.4", "a non-breaking space (U+00A0) before the key"),
        ("\u{3000}ip: 1.2.3.4", "  ip: 1.2.3.4", "a full-width space (U+3000) before the key"),
        ("addr:\u{a0}tcp://0.0.0.0:1", "addr: tcp://0.0.0.0:1", "after the colon"),
        ("addr: tcp：／／0.0.0.0：１", "addr: tcp://0.0.0.0:1", "in place of /"),
        ("rootDir: “/data”", "rootDir: \"/data\"", "“ (U+201C) in place of \""),
        ("rootDir: “/数据（新）”", "rootDir: \"/数据（新）\"", "U+201D"),
        ("rootDir: /data\u{200b}x", "rootDir: /datax", "an invisible letter (U+200B)"),
        ("rootDir: /data\u{3000}# here", "rootDir: /data  # here", "a full-width space (U+3000) before the comment"),
        ("\u{feff}addr: x", "addr: x", "an invisible letter (U+FEFF) before the key"),
        ("“addr”: x", "addr: x", "“ (U+201C) in place of \" at the key"),
        ("addr = tcp://0.0.0.0:1", "addr: tcp://0.0.0.0:1", "= in place of :"),
        ("external:\u{a0}", "external:", "after the colon"),
    ];

    #[test]
    fn each_typo_is_named_with_the_line_that_was_meant() {
        for (typed, meant, word) in TYPED {
            let (typos, whole) = find(&format!("# 数据：x\n{typed}\n"), words);
            assert_eq!(whole, format!("# 数据：x\n{meant}\n"), "{typed}");
            let [typo] = typos.as_slice() else { panic!("{typed}: {typos:?}") };
            assert!(typo.line == 2 && typo.text.contains(word) && typo.text.ends_with(&format!("; write `{meant}`")), "{typo:?}");
        }
    }

    #[test]
    fn what_is_right_stays_as_it_is() {
        let right = "rootDir: /数据：新（1）\nrootDir: \"/a：b\"\naddr: tcp://0.0.0.0:1  # 地址：x\naddr:\ttcp://x:1\t\n- ip:1\nhttp://x\n\n[a:1]\nip: # 默认：1\n";
        let (typos, whole) = find(right, words);
        assert_eq!((typos, whole), (Vec::new(), right.to_owned()));
        find("addr: tcp://0.0.0.0:1\n  ip: 1  # ok\n", || unreachable!("nothing looks like a typo"));
    }

    #[test]
    fn secrets_are_not_shown() {
        let (typos, whole) = find("managerToken：“hunter—2”\n", words);
        assert_eq!(whole, "managerToken: \"hunter—2\"\n", "a secret may have any sign");
        assert!(!typos[0].text.contains("hunter"), "{typos:?}");
    }
}
