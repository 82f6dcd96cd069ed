//! Size of the terminal, and text that fits into it.

use std::io;

/// Columns of the terminal. `None`: standard output is not a terminal.
pub(crate) fn width() -> Option<usize> {
    rustix::termios::tcgetwinsize(io::stdout()).ok().map(|size| usize::from(size.ws_col)).filter(|w| *w > 0)
}

pub(crate) fn height() -> Option<usize> {
    rustix::termios::tcgetwinsize(io::stdout()).ok().map(|size| usize::from(size.ws_row)).filter(|h| *h > 0)
}

/// Joins parts with `gap` into lines of at most `width` columns. All lines but the first begin with `indent`. Parts are never cut.
pub(crate) fn fill(parts: &[String], gap: &str, indent: &str, width: Option<usize>) -> String {
    let (mut text, mut column) = (String::new(), 0);
    for (index, part) in parts.iter().enumerate() {
        let columns = visible(part);
        if index > 0 && width.is_some_and(|w| column + gap.len() + columns > w) {
            text.push('\n');
            text.push_str(indent);
            column = indent.len();
        } else if index > 0 {
            text.push_str(gap);
            column += gap.len();
        }
        text.push_str(part);
        column += columns;
    }
    text
}

/// Columns that a text takes, without escape sequences for colours.
fn visible(text: &str) -> usize {
    cells(text).filter(|(_, shown)| *shown).count()
}

/// Characters, each with whether it takes a column. Those of escape sequences (`ESC [ … letter`) do not.
fn cells(text: &str) -> impl Iterator<Item = (char, bool)> + '_ {
    let mut escape = false;
    text.chars().map(move |c| {
        let shown = !escape && c != '\x1b';
        escape = c == '\x1b' || (escape && !c.is_ascii_alphabetic());
        (c, shown)
    })
}

/// Cuts a line to `width` columns. Escape sequences are kept, so that colours are still reset.
pub(crate) fn fit(line: &str, width: usize) -> String {
    if visible(line) <= width {
        return line.to_owned();
    }
    let (mut text, mut column) = (String::new(), 0);
    for (c, shown) in cells(line) {
        // Keep escape sequences after the cut, because they end colours.
        if !shown || column + 1 < width {
            text.push(c);
            column += usize::from(shown);
        }
    }
    text.push('…');
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_cut_by_what_is_seen_of_them() {
        assert_eq!(fit("abcdef", 6), "abcdef");
        assert_eq!(fit("abcdef", 4), "abc…");
        assert_eq!(fit("\x1b[32mabcdef\x1b[0m", 4), "\x1b[32mabc\x1b[0m…");
        assert_eq!(fit("\x1b[32mab\x1b[0m", 2), "\x1b[32mab\x1b[0m");
    }

    #[test]
    fn parts_are_filled_into_lines() {
        let parts = ["\x1b[1mabc\x1b[0m", "def", "ghi"].map(str::to_owned);
        assert_eq!(fill(&parts, "  ", " ", None), "\x1b[1mabc\x1b[0m  def  ghi");
        assert_eq!(fill(&parts, "  ", " ", Some(8)), "\x1b[1mabc\x1b[0m  def\n ghi");
    }
}
