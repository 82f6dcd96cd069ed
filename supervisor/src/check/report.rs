//! Formats the findings.

use wk_types::Exit;

use super::finding::{Finding, Level};

/// Returns the report as text, with the worst findings last, and the exit code.
#[must_use]
pub fn render_report(findings: &[Finding]) -> (String, Exit) {
    let mut sorted: Vec<&Finding> = findings.iter().collect();
    sorted.sort_by_key(|finding| finding.level);
    let mut text = String::new();
    for finding in sorted {
        let label = match finding.level {
            Level::Ok => "ok     ",
            Level::Warning => "warning",
            Level::Error => "ERROR  ",
        };
        text.push_str(&format!("{label}  {:<13}  {}\n", finding.subject, finding.text));
        if !finding.advice.is_empty() {
            text.push_str(&format!("{:>25}→ {}\n", "", finding.advice));
        }
    }
    let count = |level: Level| findings.iter().filter(|finding| finding.level == level).count();
    let errors = count(Level::Error);
    let warnings = count(Level::Warning);
    text.push_str(&format!("\n{errors} errors, {warnings} warnings\n"));
    (text, if errors > 0 { Exit::BadConfig } else { Exit::Success })
}
