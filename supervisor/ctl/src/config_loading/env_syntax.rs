//! Parses a file of variables as systemd does. Source: systemd.exec(5), `EnvironmentFile=`.

use std::collections::BTreeMap;
use std::str::Chars;

/// Returns the assignments by name. Names are not checked.
pub(super) fn parse(text: &str) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (line, next_lines) = rest.split_at(rest.find(is_line_end).unwrap_or(rest.len()));
        rest = match line.split_once('=') {
            Some((name, _)) if !name.starts_with(['#', ';']) => {
                let mut chars = rest.split_at(name.len() + 1).1.chars();
                variables.insert(name.trim_end().to_owned(), read_value(&mut chars));
                chars.as_str()
            }
            _ => next_lines,
        };
        rest = rest.trim_start();
    }
    variables
}

/// Whether systemd passes on a variable with this name.
pub(super) fn is_valid_name(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit()) && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

fn is_line_end(c: char) -> bool {
    matches!(c, '\n' | '\r')
}

/// Reads quoted parts, and then the rest of the line, in which quotes are ordinary characters.
fn read_value(chars: &mut Chars<'_>) -> String {
    let mut value = String::new();
    loop {
        let before = chars.clone();
        match chars.next() {
            Some(' ' | '\t') => {}
            Some('\'') => value.extend(chars.by_ref().take_while(|c| *c != '\'')),
            Some('"') => read_double_quoted(chars, &mut value),
            _ => {
                *chars = before;
                read_unquoted(chars, &mut value);
                return value;
            }
        }
    }
}

fn read_double_quoted(chars: &mut Chars<'_>, value: &mut String) {
    while let Some(c) = chars.next() {
        match c {
            '"' => return,
            '\\' => match chars.next() {
                Some(escaped @ ('"' | '\\' | '`' | '$')) => value.push(escaped),
                Some('\n') | None => {}
                Some(other) => value.extend(['\\', other]),
            },
            _ => value.push(c),
        }
    }
}

fn read_unquoted(chars: &mut Chars<'_>, value: &mut String) {
    let mut trimmed_len = value.len();
    while let Some(c) = chars.next() {
        match c {
            '\n' | '\r' => break,
            '\\' => value.extend(chars.next().filter(|escaped| !is_line_end(*escaped))),
            _ => value.push(c),
        }
        if !matches!(c, ' ' | '\t') {
            trimmed_len = value.len();
        }
    }
    value.truncate(trimmed_len);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_systemd_reads_them() {
        for (text, value) in [
            ("A=2", "2"),
            ("# A=1\n; A=1\nnothing\n\n  A = two words \r\nB=x", "two words"),
            ("A=1\nA=\n", ""),
            ("A=\"release\"\n", "release"),
            ("A='a \\ \"b\"'", "a \\ \"b\""),
            ("A=\"a\\\"\\$\\n\nB=b\"", "a\"$\\n\nB=b"),
            ("A=a\\\nb\\\\c\\ ", "ab\\c "),
            ("A=it's # no comment", "it's # no comment"),
            ("A=\"a\" 'b' c", "abc"),
            ("A=令牌=", "令牌="),
        ] {
            assert_eq!(parse(text)["A"], value, "{text:?}");
        }
    }

    #[test]
    fn shell_syntax_and_byte_order_mark_are_invalid_names() {
        assert!(is_valid_name("WK_MODE"));
        for name in ["export WK_MODE", "\u{feff}WK_MODE", "1A", ""] {
            assert!(!is_valid_name(name), "{name}");
        }
    }
}
