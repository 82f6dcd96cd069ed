//! Size of the terminal, and text that fits into it.

use std::io;

/// Columns of the terminal. `None`: standard output is not a terminal.
pub(crate) fn width() -> Option<usize> {
    rustix::termios::tcgetwinsize(io::stdout()).ok().map(|size| usize::from(size.ws_col)).filter(|w| *w > 0)
}

pub(crate) fn height() -> Option<usize> {
    rustix::termios::tcgetwinsize(io::stdout()).ok().map(|size| usize::from(size.ws_row)).filter(|h| *h > 0)
}

/// Joins parts with `separator` into lines of at most `width` columns. All lines but the first begin with `indent`.
/// Parts are never cut.
pub(crate) fn wrap_parts(parts: &[String], separator: &str, indent: &str, width: Option<usize>) -> String {
    let mut text = String::new();
    let mut column = 0;
    for (index, part) in parts.iter().enumerate() {
        let columns = visible_width(part);
        if index > 0 && width.is_some_and(|w| column + separator.len() + columns > w) {
            text.push('\n');
            text.push_str(indent);
            column = indent.len();
        } else if index > 0 {
            text.push_str(separator);
            column += separator.len();
        }
        text.push_str(part);
        column += columns;
    }
    text
}

/// Columns that a text takes, without escape sequences for colours.
fn visible_width(text: &str) -> usize {
    chars_with_visibility(text).filter(|(_, is_visible)| *is_visible).count()
}

/// Characters, each with whether it takes a column. Those of escape sequences (`ESC [ … letter`) do not.
fn chars_with_visibility(text: &str) -> impl Iterator<Item = (char, bool)> + '_ {
    let mut in_escape = false;
    text.chars().map(move |c| {
        let is_visible = !in_escape && c != '\x1b';
        in_escape = c == '\x1b' || (in_escape && !c.is_ascii_alphabetic());
        (c, is_visible)
    })
}

/// Cuts a line to `width` columns. Escape sequences are kept, so that colours are still reset.
pub(crate) fn truncate(line: &str, width: usize) -> String {
    if visible_width(line) <= width {
        return line.to_owned();
    }
    let mut text = String::new();
    let mut column = 0;
    for (c, is_visible) in chars_with_visibility(line) {
        // Keep escape sequences after the cut, because they end colours.
        if !is_visible || column + 1 < width {
            text.push(c);
            column += usize::from(is_visible);
        }
    }
    text.push('…');
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncate_ignores_escape_sequences() {
        assert_eq!(truncate("abcdef", 6), "abcdef");
        assert_eq!(truncate("abcdef", 4), "abc…");
        assert_eq!(truncate("\x1b[32mabcdef\x1b[0m", 4), "\x1b[32mabc\x1b[0m…");
        assert_eq!(truncate("\x1b[32mab\x1b[0m", 2), "\x1b[32mab\x1b[0m");
    }

    #[test]
    fn wrap_parts_breaks_at_width() {
        let parts = ["\x1b[1mabc\x1b[0m", "def", "ghi"].map(str::to_owned);
        assert_eq!(wrap_parts(&parts, "  ", " ", None), "\x1b[1mabc\x1b[0m  def  ghi");
        assert_eq!(wrap_parts(&parts, "  ", " ", Some(8)), "\x1b[1mabc\x1b[0m  def\n ghi");
    }
}
