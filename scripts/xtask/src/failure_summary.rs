//! Summarises failures from the output of all kinds of tests. `scripts/test` ends with this summary, because logs are
//! often cut to their last lines.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context;

use crate::steps::print_status;

/// Maximum number of failures to show for one output.
const SHOWN_MAX: usize = 20;
/// First and last lines to show of one failure. The first say what failed, the last say why. Between them, a test may
/// print the whole output of a node.
const HEAD_LINES: usize = 6;
const TAIL_LINES: usize = 8;
/// Longest line. Unit: characters.
const LINE_CHARS_MAX: usize = 240;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Output of a part of `scripts/test`
    file: PathBuf,
    /// Instead, print a filter with which nextest repeats the failed tests
    #[arg(long)]
    filter: bool,
}

/// Prints the failures in a file.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let output = read(&options.file)?;
    if options.filter {
        writeln!(std::io::stdout(), "{}", failed_tests_filter(&output))?;
    } else {
        print_status(&summarize(&output));
    }
    Ok(())
}

/// Filter for the failed tests in the summaries of nextest. Empty if a run has not ended, because then other tests are
/// left too.
fn failed_tests_filter(output: &str) -> String {
    let mut tests = Vec::new();
    let mut in_summary = false;
    for line in output.lines() {
        in_summary = has_status(line, "Summary") || (in_summary && !has_status(line, "Starting"));
        if line.contains("not run due to") {
            return String::new();
        }
        // The status is not listed, because each signal has its own.
        let has_failed = line.contains("s] ") && !["Summary", "FLAKY", "SLOW"].iter().any(|word| line.contains(word));
        let mut words = line.split_whitespace().rev();
        if in_summary
            && has_failed
            && let Some(name) = words.next()
            && let Some(binary) = words.next()
        {
            tests.push(format!("binary_id(={binary}) & test(={name})"));
        }
    }
    if in_summary { tests.join(" | ") } else { String::new() }
}

fn read(file: &Path) -> anyhow::Result<String> {
    let bytes = std::fs::read(file).with_context(|| file.display().to_string())?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Failures in an output. If there are none, the first compiler error, or the end of the output.
fn summarize(output: &str) -> String {
    let lines: Vec<&str> = output.lines().collect();
    let mut found = Vec::new();
    let mut failure_start = None;
    // After its line "Summary", nextest repeats the names of the failed tests. If it is called again, a line "Starting"
    // follows.
    let mut in_summary = false;
    for (index, line) in lines.iter().enumerate() {
        in_summary = has_status(line, "Summary") || (in_summary && !has_status(line, "Starting"));
        if let Some(start) = failure_start
            && (is_failure_start(line) || is_failure_end(line))
        {
            found.push(abbreviate(&lines[start..index]));
            failure_start = None;
        }
        if is_failure_start(line) && !in_summary {
            failure_start = Some(index);
        }
    }
    found.extend(failure_start.map(|start| abbreviate(&lines[start..])));
    if found.is_empty() {
        let error =
            lines.windows(2).position(|pair| pair[0].starts_with("error") && pair[1].trim_start().starts_with("--> "));
        return abbreviate(&lines[error.unwrap_or(lines.len().saturating_sub(HEAD_LINES + TAIL_LINES))..]);
    }
    let omitted = found.len().saturating_sub(SHOWN_MAX);
    found.truncate(SHOWN_MAX);
    if omitted > 0 {
        found.push(format!("... and {omitted} more"));
    }
    found.join("\n\n")
}

/// Whether nextest reports this status in a line, as in `  TRY 1 FAIL [   0.1s] name`.
fn has_status(line: &str, status: &str) -> bool {
    let mut words = line.split_whitespace().skip_while(|word| *word == "TRY" || word.parse::<u8>().is_ok());
    words.next() == Some(status)
        && words.next().is_some_and(|word| word.starts_with('[') || word.parse::<u32>().is_ok())
}

/// Whether a failure begins here: of a Rust test, of a page test, or of a check.
fn is_failure_start(line: &str) -> bool {
    let fail_statuses = ["FAIL", "TIMEOUT", "TMT", "SIGABRT", "ABRT", "SIGSEGV", "SEGV"];
    fail_statuses.iter().any(|status| has_status(line, status))
        || line.starts_with("test at ")
        || line.starts_with("  FAIL  ")
}

/// Whether this line ends a failure, because something else begins.
fn is_failure_end(line: &str) -> bool {
    let steps = ["  ok    ", "  ...   ", "  warn  ", "  FLAKY ", "────"];
    steps.iter().any(|start| line.starts_with(start))
        || ["PASS", "SLOW", "LEAK"].iter().any(|status| has_status(line, status))
}

/// Whether a line is one that the test harness prints around every test.
fn is_boilerplate(text: &str) -> bool {
    let starts = ["at ", "note: ", "running 1 test", "failures:", "test result: ", "stdout ──", "stderr ──"];
    text.is_empty() || starts.iter().any(|start| text.starts_with(start)) || text.ends_with(" ... FAILED")
}

/// First and last lines of a failure, without backtraces.
fn abbreviate(lines: &[&str]) -> String {
    let mut in_backtrace = false;
    let mut kept_lines: Vec<String> = Vec::new();
    for line in lines {
        let text = line.trim();
        in_backtrace = text.eq_ignore_ascii_case("stack backtrace:") || (in_backtrace && is_backtrace_frame(text));
        if !in_backtrace && !is_boilerplate(text) {
            kept_lines.push(line.chars().take(LINE_CHARS_MAX).collect());
        }
    }
    if kept_lines.len() > HEAD_LINES + TAIL_LINES + 1 {
        drop(kept_lines.splice(HEAD_LINES..kept_lines.len() - TAIL_LINES, ["    ...".to_owned()]));
    }
    kept_lines.join("\n")
}

/// Whether a line belongs to a backtrace that has begun: `  12: name` or `  at place`.
fn is_backtrace_frame(text: &str) -> bool {
    text.is_empty()
        || text.starts_with("at ")
        || text.split_once(": ").is_some_and(|(n, _)| n.bytes().all(|b| b.is_ascii_digit()))
}

#[cfg(test)]
mod tests;
