//! Allows unsafe code in four files only.

use crate::rules::ensure_no_problems;
use crate::workspace::SourceFile;

const ALLOWED_FILES: &[&str] = &[
    "daemons/gateway/src/reactor/uring.rs",
    "supervisor/src/os/sys.rs",
    "daemons/shared/lifecycle/src/fd.rs",
    "daemons/shared/lifecycle/src/heap.rs",
];

pub(crate) fn check(sources: &[SourceFile]) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for source_file in sources.iter().filter(|source| !ALLOWED_FILES.contains(&source.path.as_str())) {
        for (index, line) in source_file.text.lines().enumerate() {
            if is_unsafe(line) {
                problems.push(format!("{}:{}: unsafe code is allowed in four files only", source_file.path, index + 1));
            }
        }
    }
    ensure_no_problems(problems)
}

/// Whether the line has the keyword or a waiver of the lint, outside of comments and strings.
fn is_unsafe(line: &str) -> bool {
    let code = strip_strings_and_comments(line);
    let waived = code.contains("expect(unsafe_code") || code.contains("allow(unsafe_code");
    waived || code.split(|c| !is_word_char(c)).any(|word| word == "unsafe")
}

fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// The line without string literals and comment.
fn strip_strings_and_comments(line: &str) -> String {
    let mut code = String::new();
    let mut chars = line.chars().peekable();
    let mut in_string = false;
    while let Some(c) = chars.next() {
        match c {
            '\\' if in_string => {
                chars.next();
            }
            '"' => in_string = !in_string,
            '/' if !in_string && chars.peek() == Some(&'/') => break,
            c if !in_string => code.push(c),
            _ => {}
        }
    }
    code
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_strings_and_comments() {
        assert!(is_unsafe("    let x = unsafe { y() };"));
        assert!(is_unsafe("unsafe impl Send for X {}"));
        assert!(is_unsafe("#![expect(unsafe_code, reason = \"x\")]"));
        assert!(!is_unsafe("// unsafe is not used"));
        assert!(!is_unsafe("let t = \"unsafe { \\\" }\"; // unsafe"));
        assert!(!is_unsafe("mod unsafe_code;"));
    }
}
