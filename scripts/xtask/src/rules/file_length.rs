//! Warns about files with more than 600 lines, without their tests. A long file is not an error.

use crate::workspace::SourceFile;

const LINES_MAX: usize = 600;

pub(crate) fn warnings(sources: &[SourceFile]) -> Vec<String> {
    let warning_for = |source: &SourceFile| {
        let is_test =
            source.path.contains("/tests/") || source.path.ends_with("/tests.rs") || source.path.contains("/benches/");
        let lines = non_test_lines(&source.text);
        (!is_test && lines > LINES_MAX)
            .then(|| format!("{}: {lines} lines without tests, at most {LINES_MAX}", source.path))
    };
    sources.iter().filter_map(warning_for).collect()
}

/// Number of lines before the tests at the end of the file.
fn non_test_lines(text: &str) -> usize {
    text.lines().take_while(|line| *line != "#[cfg(test)]").count()
}
