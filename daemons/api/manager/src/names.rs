//! Makes names of users and channels readable, and safe in URLs. A name may contain any characters, but two different
//! names must not look the same.

use serde::Deserialize;

/// Returns a name to show by itself. Characters that are invisible or change the text direction are replaced by their
/// code points: `user⟨202E⟩evil`. Spaces that a reader would not notice are replaced too: `␣␣spaced`.
pub fn display_name(name: &str) -> String {
    let mut text = String::with_capacity(name.len());
    let mut chars = name.chars().peekable();
    let mut previous = None;
    while let Some(ch) = chars.next() {
        let next = chars.peek().copied();
        match ch {
            ' ' if matches!(previous, None | Some(' ')) || matches!(next, None | Some(' ')) => text.push('␣'),
            // Mark these characters too, so that no name can imitate a mark.
            '⟨' | '⟩' | '␣' => push_code_point(&mut text, ch),
            _ if is_invisible(ch) && !is_valid_joiner(ch, previous, next) => push_code_point(&mut text, ch),
            _ => text.push(ch),
        }
        previous = Some(ch);
    }
    text
}

/// Returns a name to show within a sentence. A right-to-left name does not change the direction of the words around it.
pub fn inline_name(text: &str) -> String {
    let text = display_name(text);
    if text.is_ascii() { text } else { format!("\u{2068}{text}\u{2069}") }
}

/// Returns a text that sorts just before `name`. Used as the `after` position of a list, it makes the list start at
/// `name`.
pub fn cursor_before(name: &str) -> String {
    let mut chars = name.chars();
    let previous = chars.next_back().and_then(|last| (0..u32::from(last)).rev().find_map(char::from_u32));
    let mut cursor = chars.as_str().to_owned();
    cursor.extend(previous.into_iter().flat_map(|previous| [previous, char::MAX]));
    cursor
}

fn push_code_point(text: &mut String, ch: char) {
    text.push_str(&format!("⟨{:04X}⟩", u32::from(ch)));
}

/// Returns whether a character is invisible, looks like a space, or changes the text direction.
fn is_invisible(ch: char) -> bool {
    ch.is_control()
        || ch != ' ' && ch.is_whitespace()
        || matches!(
            ch,
            '\u{AD}' | '\u{34F}' | '\u{61C}' | '\u{115F}' | '\u{1160}' | '\u{17B4}' | '\u{17B5}'
                | '\u{180B}'..='\u{180F}' | '\u{200B}'..='\u{200F}' | '\u{202A}'..='\u{202E}' | '\u{2060}'..='\u{206F}'
                | '\u{2800}' | '\u{3164}' | '\u{FE00}'..='\u{FE0F}' | '\u{FEFF}' | '\u{FFA0}' | '\u{FFF0}'..='\u{FFFB}'
                | '\u{1BCA0}'..='\u{1BCA3}' | '\u{1D173}'..='\u{1D17A}' | '\u{E0000}'..='\u{E0FFF}'
        )
}

/// Returns whether a joining character is allowed here: within emoji sequences, and in scripts whose letters change
/// with their neighbours.
fn is_valid_joiner(ch: char, previous: Option<char>, next: Option<char>) -> bool {
    match ch {
        '\u{FE0F}' => previous.is_some_and(|previous| is_emoji(previous) && previous != ch),
        '\u{200D}' if previous.is_some_and(is_emoji) => next.is_some_and(is_emoji),
        '\u{200C}' | '\u{200D}' => previous.is_some_and(is_in_joining_script) && next.is_some_and(is_in_joining_script),
        _ => false,
    }
}

fn is_in_joining_script(ch: char) -> bool {
    matches!(ch,
        '\u{620}'..='\u{8FF}' | '\u{900}'..='\u{DFF}' | '\u{1000}'..='\u{109F}' | '\u{1780}'..='\u{18AF}')
}

fn is_emoji(ch: char) -> bool {
    matches!(ch,
        '\u{203C}'..='\u{2BFF}' | '\u{3030}' | '\u{303D}' | '\u{FE0F}' | '\u{1F000}'..='\u{1FAFF}')
}

/// A name in a URL. Browsers resolve `.` and `..` as relative paths, even if they are escaped. So these names get a `~`
/// in front, and so do `~.`, `~~..` and the like, which keeps the escaping reversible.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub struct PathSegment(pub String);

impl From<String> for PathSegment {
    fn from(text: String) -> Self {
        Self(text.strip_prefix('~').filter(|name| is_dot_segment(name)).map(str::to_owned).unwrap_or(text))
    }
}

/// Returns a name for a URL, before it is percent-encoded.
fn escape_segment(name: &str) -> String {
    if is_dot_segment(name) { format!("~{name}") } else { name.to_owned() }
}

fn is_dot_segment(name: &str) -> bool {
    matches!(name.trim_start_matches('~'), "." | "..")
}

/// Creates the URL of a page from names, which may contain any characters: `path(&["users", "a/b"])` is
/// `/web/users/a%2Fb`.
pub fn path(segments: &[&str]) -> String {
    format!("/web/{}", segments.iter().map(|segment| encode_segment(segment)).collect::<Vec<_>>().join("/"))
}

fn encode_segment(text: &str) -> String {
    // Only in queries does `+` mean a space.
    form_urlencoded::byte_serialize(escape_segment(text).as_bytes()).collect::<String>().replace('+', "%20")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_escapes_any_name() {
        assert_eq!(path(&["users", "a/b c+d@e"]), "/web/users/a%2Fb%20c%2Bd%40e");
        assert_eq!(path(&["users", ".."]), "/web/users/%7E..");
        assert_eq!(path(&["channels", "2", "群"]), "/web/channels/2/%E7%BE%A4");
    }

    #[test]
    fn cursor_sorts_just_before_the_name() {
        for name in ["carla", "a", "é", "user10", "\u{E000}"] {
            let cursor = cursor_before(name);
            assert!(cursor.as_str() < name, "{name}");
            assert!(format!("{cursor}z").as_str() < name, "{name}");
        }
        assert!(cursor_before("carla").as_str() > "carl");
        assert!(cursor_before("carla").as_str() > "carl_z");
        assert_eq!((cursor_before(""), cursor_before("a\0")), (String::new(), "a".into()));
    }

    #[test]
    fn distinct_names_are_displayed_differently() {
        for (name, expected) in [
            ("ann", "ann"),
            ("user\u{202E}evil", "user⟨202E⟩evil"),
            ("an\u{200B}n", "an⟨200B⟩n"),
            ("an\u{200D}n", "an⟨200D⟩n"),
            ("ann\u{FE0F}", "ann⟨FE0F⟩"),
            ("  spaced", "␣␣spaced"),
            ("a  b c ", "a␣␣b c␣"),
            ("a\u{A0}b", "a⟨00A0⟩b"),
            ("two\nlines", "two⟨000A⟩lines"),
            ("user⟨202E⟩evil", "user⟨27E8⟩202E⟨27E9⟩evil"),
            ("", ""),
        ] {
            assert_eq!(display_name(name), expected);
        }
        for plain in ["مرحبا بالعالم", "👩‍👩‍👧‍👦 群组 𝕏", "❤️", "می‌خواهم", "<b>&\"'"]
        {
            assert_eq!(display_name(plain), plain);
        }
        assert_eq!((inline_name("a<b"), inline_name("אן")), ("a<b".to_owned(), "\u{2068}אן\u{2069}".to_owned()));
    }

    #[test]
    fn path_segment_round_trips() {
        for name in [".", "..", "~.", "~~..", "~", "~ann", "...", "a.", ""] {
            let segment = escape_segment(name);
            assert!(!matches!(segment.as_str(), "." | ".."), "{name}");
            assert_eq!(PathSegment::from(segment).0, name);
        }
    }
}
