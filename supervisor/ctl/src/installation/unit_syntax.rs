//! Parses a unit file as systemd does. Source: systemd.syntax(7), and "Specifiers" in systemd.unit(5).

use std::fs;
use std::path::{Path, PathBuf};
use std::str::Chars;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Assignment {
    pub(super) file: PathBuf,
    pub(super) section: String,
    pub(super) key: String,
    pub(super) value: String,
}

/// Parses lines `Key=value` with their sections. A line that ends in `\` continues in the next one that is no comment.
pub(super) fn parse_assignments(text: &str, file: &Path) -> Vec<Assignment> {
    let mut section = String::new();
    let mut found = Vec::new();
    let mut pending = String::new();
    for part in text.lines().filter(|line| !line.trim_start().starts_with(['#', ';'])).chain([""]) {
        pending += part;
        if part.chars().rev().take_while(|c| *c == '\\').count() % 2 == 1 {
            pending.pop();
            pending.push(' ');
            continue;
        }
        let line = std::mem::take(&mut pending);
        if let Some(name) = line.trim().strip_prefix('[') {
            section = name.trim_end_matches(']').to_owned();
        } else if let Some((key, value)) = line.split_once('=') {
            let key = key.trim().to_owned();
            let value = value.trim().to_owned();
            found.push(Assignment { file: file.to_path_buf(), section: section.clone(), key, value });
        }
    }
    found
}

/// Splits a value into words, without their quotes and escapes. An invalid word ends the list.
pub(super) fn split_words(value: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut chars = value.trim_ascii_start().chars();
    while !chars.as_str().is_empty()
        && let Some(word) = read_word(&mut chars)
    {
        words.push(word);
        chars = chars.as_str().trim_ascii_start().chars();
    }
    words
}

fn read_word(chars: &mut Chars<'_>) -> Option<String> {
    let mut word = Vec::new();
    let mut quote = None;
    while let Some(c) = chars.next() {
        match c {
            '\\' => word.extend(read_escape(chars)?),
            '"' | '\'' if quote.is_none() => quote = Some(c),
            _ if quote == Some(c) => quote = None,
            _ if quote.is_none() && c.is_ascii_whitespace() => break,
            _ => word.extend(c.to_string().bytes()),
        }
    }
    if quote.is_some() { None } else { String::from_utf8(word).ok() }
}

/// Reads what follows a backslash. Returns bytes, because `\x` may give a part of a character.
fn read_escape(chars: &mut Chars<'_>) -> Option<Vec<u8>> {
    let first = chars.next()?;
    let mut number = |digits, radix| u32::from_str_radix(&chars.by_ref().take(digits).collect::<String>(), radix).ok();
    let escaped = match first {
        'a' => '\x07',
        'b' => '\x08',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        's' => ' ',
        't' => '\t',
        'v' => '\x0b',
        '\\' | '"' | '\'' => first,
        'u' => char::from_u32(number(4, 16)?)?,
        'U' => char::from_u32(number(8, 16)?)?,
        'x' => return Some(vec![u8::try_from(number(2, 16)?).ok()?]),
        _ => return Some(vec![u8::try_from(first.to_digit(8)? * 64 + number(2, 8)?).ok()?]),
    };
    Some(escaped.to_string().into_bytes())
}

/// Replaces the specifiers that name the unit, the host or a folder. Others stay. `unit`: name of the unit.
pub(super) fn expand_specifiers(text: &str, unit: &str) -> String {
    let mut expanded = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        if c == '%'
            && let Some(value) = chars.clone().next().and_then(|letter| specifier(letter, unit))
        {
            expanded += &value;
            chars.next();
        } else {
            expanded.push(c);
        }
    }
    expanded
}

fn specifier(letter: char, unit: &str) -> Option<String> {
    let host_name = || fs::read_to_string("/proc/sys/kernel/hostname").ok().map(|name| name.trim().to_owned());
    let value = match letter {
        '%' => "%",
        'n' => unit,
        'N' | 'p' => unit.rsplit_once('.')?.0,
        'C' => "/var/cache",
        'E' => "/etc",
        'L' => "/var/log",
        'S' => "/var/lib",
        'T' => "/tmp",
        'V' => "/var/tmp",
        'h' => "/root",
        't' => "/run",
        'd' => return Some(format!("/run/credentials/{unit}")),
        'H' => return host_name(),
        'l' => return host_name()?.split('.').next().map(str::to_owned),
        _ => return None,
    };
    Some(value.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_read_as_systemd_reads_them() {
        for (text, words) in [
            (r#"A="release"  B='x y'"#, &["A=release", "B=x y"][..]),
            (r#""A=one two" 'B=say "hi"' C="#, &["A=one two", "B=say \"hi\"", "C="]),
            (r#"A=a\sb\\\"\x41\101\u00e9\xc3\xa9"#, &["A=a b\\\"AAéé"]),
            (r"A=1 B=\q C=3", &["A=1"]),
            ("A=1 B='open", &["A=1"]),
        ] {
            assert_eq!(split_words(text), words, "{text}");
        }
    }

    #[test]
    fn comments_neither_continue_nor_end_a_line() {
        let found = parse_assignments("[S]\n# a \\\nA=1\\\n# b\n2\nB=\\\\\nC=3\\", Path::new("x"));
        let pairs: Vec<(&str, &str)> = found.iter().map(|a| (a.key.as_str(), a.value.as_str())).collect();
        assert_eq!(pairs, [("A", "1 2"), ("B", "\\\\"), ("C", "3")]);
    }

    #[test]
    fn known_specifiers_are_expanded() {
        assert_eq!(expand_specifiers("%S/%N 100%%S %m 5%", "im.service"), "/var/lib/im 100%S %m 5%");
    }
}
