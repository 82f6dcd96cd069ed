//! Checks the width of lines that rustfmt leaves alone: comments and the bodies of macros.

use crate::rules::{ensure_no_problems, frozen_wire_tests};
use crate::workspace::SourceFile;

/// The same as `max_width` in `rustfmt.toml`.
const COLUMNS_MAX: usize = 120;

pub(crate) fn check(sources: &[SourceFile]) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for source in sources.iter().filter(|source| !source.path.starts_with(frozen_wire_tests::WIRE_TESTS_DIR)) {
        let too_wide = (1..).zip(source.text.lines()).filter(|(_, line)| is_too_wide(line));
        problems.extend(too_wide.map(|(number, _)| format!("{}:{number}: wider than {COLUMNS_MAX}", source.path)));
    }
    ensure_no_problems(problems)
}

/// Rows of tables and lines with a string literal may be wider, because some of them cannot be wrapped.
fn is_too_wide(line: &str) -> bool {
    let is_comment = line.trim_start().starts_with("//");
    let is_exempt = if is_comment { line.ends_with('|') } else { line.contains('"') };
    !is_exempt && line.chars().count() > COLUMNS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tables_and_strings_may_exceed_the_width() {
        let text = "x".repeat(COLUMNS_MAX);
        assert!(!is_too_wide(&text));
        assert!(is_too_wide(&format!("{text};")));
        assert!(is_too_wide(&format!("// \"{text}\"")));
        assert!(!is_too_wide(&format!("//! | {text} |")));
        assert!(!is_too_wide(&format!("call(\"{text}\");")));
    }
}
