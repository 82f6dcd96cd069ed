//! Finds compatibility code that is no longer needed. Such code has a comment with `UNTIL`, a version, a colon, and a
//! description of what to delete. The check fails as soon as the workspace reaches that version.

use crate::rules::ensure_no_problems;
use crate::workspace::SourceFile;

/// Extensions of files with code.
pub(crate) const EXTENSIONS: &[&str] = &["rs", "js", "proto", "toml", "sh", "py"];
/// Start of a marker, if a number follows.
const MARKER: &str = "UNTIL ";

/// Checks all markers. `version` is that of the workspace.
pub(crate) fn check(version: &str, files: &[SourceFile]) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for file in files {
        for (line_no, line) in (1..).zip(file.text.lines()) {
            let problem = markers(line).find_map(|marker| match marker.split_once(": ") {
                Some((expiry, description)) if major_minor(expiry).is_some() && !description.trim().is_empty() => {
                    if major_minor(version) < major_minor(expiry) {
                        return None;
                    }
                    Some(format!("this is {version}, delete the code needed until {expiry}: {description}"))
                }
                _ => Some("expected a version such as 1.2, a colon, and what to delete".to_owned()),
            });
            problems.extend(problem.map(|text| format!("{}:{line_no}: {text}", file.path)));
        }
    }
    ensure_no_problems(problems)
}

/// Text after each marker of a line.
fn markers(line: &str) -> impl Iterator<Item = &str> {
    line.split(MARKER).skip(1).filter(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
}

/// First two numbers of a version.
fn major_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(version: &str, text: &str) -> Vec<String> {
        // The tests write `$` for the marker. Otherwise this rule would report the examples in this file.
        let file = SourceFile { path: "a.rs".to_owned(), text: text.replace('$', MARKER) };
        check(version, &[file])
            .err()
            .map(|err| err.to_string().lines().map(str::to_owned).collect())
            .unwrap_or_default()
    }

    #[test]
    fn reports_code_once_its_version_is_reached() {
        let text = "// $0.3: the old way\nlet x = 1; // $0.10: this\n/// $x\n";
        assert_eq!(problems("0.2.9", text), [""; 0]);
        assert_eq!(problems("0.3.0", text), ["a.rs:1: this is 0.3.0, delete the code needed until 0.3: the old way"]);
        assert_eq!(problems("1.0.0", text).len(), 2);
    }

    #[test]
    fn marker_needs_version_and_description() {
        for text in ["// $0.9", "// $0.9:", "// $0.9: ", "// $9: all", "// $0.9 all: this"] {
            assert_eq!(
                problems("0.2.0", text),
                ["a.rs:1: expected a version such as 1.2, a colon, and what to delete"],
                "{text}"
            );
        }
    }
}
