//! Makes names of users and channels readable, and safe in addresses. A name may contain any characters, but two different names must not look the
//! same.

use serde::Deserialize;

/// Returns a name to show by itself. Characters that are invisible or change the text direction are replaced by their code points: `user⟨202E⟩evil`.
/// Spaces that a reader would not notice are replaced too: `␣␣spaced`.
pub fn shown(name: &str) -> String {
    let mut text = String::with_capacity(name.len());
    let mut signs = name.chars().peekable();
    let mut last = None;
    while let Some(sign) = signs.next() {
        let next = signs.peek().copied();
        match sign {
            ' ' if matches!(last, None | Some(' ')) || matches!(next, None | Some(' ')) => text.push('␣'),
            // Mark these characters too, so that no name can imitate a mark.
            '⟨' | '⟩' | '␣' => mark(&mut text, sign),
            _ if is_hidden(sign) && !belongs(sign, last, next) => mark(&mut text, sign),
            _ => text.push(sign),
        }
        last = Some(sign);
    }
    text
}

/// Returns a name to show within a sentence. A right-to-left name does not change the direction of the words around it.
pub fn name(text: &str) -> String {
    let text = shown(text);
    if text.is_ascii() { text } else { format!("\u{2068}{text}\u{2069}") }
}

/// Returns a text that sorts just before `name`. Used as the `after` position of a list, it makes the list start at `name`.
pub fn before(name: &str) -> String {
    let mut signs = name.chars();
    let previous = signs.next_back().and_then(|last| (0..u32::from(last)).rev().find_map(char::from_u32));
    let mut place = signs.as_str().to_owned();
    place.extend(previous.into_iter().flat_map(|previous| [previous, char::MAX]));
    place
}

fn mark(text: &mut String, sign: char) {
    text.push_str(&format!("⟨{:04X}⟩", u32::from(sign)));
}

/// Returns whether a character is invisible, looks like a space, or changes the text direction.
fn is_hidden(sign: char) -> bool {
    sign.is_control()
        || sign != ' ' && sign.is_whitespace()
        || matches!(
            sign,
            '\u{AD}' | '\u{34F}' | '\u{61C}' | '\u{115F}' | '\u{1160}' | '\u{17B4}' | '\u{17B5}' | '\u{180B}'..='\u{180F}'
                | '\u{200B}'..='\u{200F}' | '\u{202A}'..='\u{202E}' | '\u{2060}'..='\u{206F}' | '\u{2800}' | '\u{3164}'
                | '\u{FE00}'..='\u{FE0F}' | '\u{FEFF}' | '\u{FFA0}' | '\u{FFF0}'..='\u{FFFB}' | '\u{1BCA0}'..='\u{1BCA3}'
                | '\u{1D173}'..='\u{1D17A}' | '\u{E0000}'..='\u{E0FFF}'
        )
}

/// Returns whether a joining character is allowed here: within emoji sequences, and in scripts whose letters change with their neighbours.
fn belongs(sign: char, last: Option<char>, next: Option<char>) -> bool {
    let is_emoji = |sign: char| matches!(sign, '\u{203C}'..='\u{2BFF}' | '\u{3030}' | '\u{303D}' | '\u{FE0F}' | '\u{1F000}'..='\u{1FAFF}');
    let is_shaped =
        |sign: char| matches!(sign, '\u{620}'..='\u{8FF}' | '\u{900}'..='\u{DFF}' | '\u{1000}'..='\u{109F}' | '\u{1780}'..='\u{18AF}');
    match sign {
        '\u{FE0F}' => last.is_some_and(|last| is_emoji(last) && last != sign),
        '\u{200D}' if last.is_some_and(is_emoji) => next.is_some_and(is_emoji),
        '\u{200C}' | '\u{200D}' => last.is_some_and(is_shaped) && next.is_some_and(is_shaped),
        _ => false,
    }
}

/// A name in an address. Browsers resolve `.` and `..` as relative paths, even if they are escaped. So these names get a `~` in front, and so do
/// `~.`, `~~..` and the like, which keeps the escaping reversible.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub struct Part(pub String);

impl From<String> for Part {
    fn from(text: String) -> Self {
        Self(text.strip_prefix('~').filter(|name| is_way(name)).map(str::to_owned).unwrap_or(text))
    }
}

/// Returns a name for an address, before it is percent-encoded.
pub(super) fn in_address(name: &str) -> String {
    if is_way(name) { format!("~{name}") } else { name.to_owned() }
}

fn is_way(name: &str) -> bool {
    matches!(name.trim_start_matches('~'), "." | "..")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_goes_on_with_the_name_itself() {
        for name in ["carla", "a", "é", "user10", "\u{E000}"] {
            let place = before(name);
            assert!(place.as_str() < name && format!("{place}z").as_str() < name, "{name}");
        }
        assert!(before("carla").as_str() > "carl" && before("carla").as_str() > "carl_z");
        assert_eq!((before(""), before("a\0")), (String::new(), "a".into()));
    }

    #[test]
    fn names_that_differ_look_different() {
        for (name, seen) in [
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
            assert_eq!(shown(name), seen);
        }
        for plain in ["مرحبا بالعالم", "👩‍👩‍👧‍👦 群组 𝕏", "❤️", "می‌خواهم", "<b>&\"'"] {
            assert_eq!(shown(plain), plain);
        }
        assert_eq!((name("a<b"), name("אן")), ("a<b".to_owned(), "\u{2068}אן\u{2069}".to_owned()));
    }

    #[test]
    fn every_name_comes_back_from_an_address() {
        for name in [".", "..", "~.", "~~..", "~", "~ann", "...", "a.", ""] {
            let address = in_address(name);
            assert!(!matches!(address.as_str(), "." | ".."), "{name}");
            assert_eq!(Part::from(address).0, name);
        }
    }
}
