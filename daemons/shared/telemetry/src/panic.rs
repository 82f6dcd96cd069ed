//! Logs a panic and its backtrace, whatever `RUST_BACKTRACE` says. Function names come from the symbols in the
//! program's file.

use std::backtrace::Backtrace;
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::time::Duration;

use crate::rate_limit::LogRateLimiter;

/// Longest backtrace in the log. Outer frames are left out. Unit: lines, one or two for each frame.
const BACKTRACE_LINES_MAX: usize = 80;
/// Function of the standard library that separates the frames of the panic hook from those of the program.
const HOOK_BOUNDARY: &str = "__rust_end_short_backtrace";

/// A client may be able to repeat a caught panic at will.
static CAUGHT_PANICS: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(1));
/// Resolving a backtrace reads the program's file, and stops the other connections of the thread meanwhile.
static CAUGHT_BACKTRACES: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(600));

/// Logs a panic that ends the process, with its backtrace. Returns `panicked at <place>: <text>`.
pub fn log_fatal_panic(info: &PanicHookInfo<'_>) -> String {
    let summary = format!("panicked at {}: {}", location(info), text(info));
    // The text comes first, because the process may be killed while it resolves the backtrace.
    if tracing::enabled!(tracing::Level::ERROR) {
        log_text(info, false, None);
        log_backtrace();
    } else {
        // The log is not set up yet, or its filter hides this module. A failed write cannot be reported anywhere.
        writeln!(io::stderr(), "{summary}").ok();
        writeln!(io::stderr(), "backtrace:{}", capture_backtrace()).ok();
    }
    summary
}

/// Logs a panic that the process survives: at most one a second, and one backtrace in ten minutes.
pub fn log_caught_panic(info: &PanicHookInfo<'_>) {
    let Some(suppressed) = CAUGHT_PANICS.check() else { return };
    log_text(info, true, Some(suppressed));
    if CAUGHT_BACKTRACES.check().is_some() {
        log_backtrace();
    }
}

fn log_text(info: &PanicHookInfo<'_>, guarded: bool, suppressed: Option<u64>) {
    let thread = std::thread::current();
    let thread = thread.name().unwrap_or("?");
    tracing::error!(thread, location = location(info), text = text(info), guarded, suppressed, "panic");
}

fn log_backtrace() {
    tracing::error!(backtrace = %capture_backtrace(), "backtrace of the panic");
}

fn location(info: &PanicHookInfo<'_>) -> String {
    info.location().map(ToString::to_string).unwrap_or_default()
}

fn text<'a>(info: &'a PanicHookInfo<'_>) -> &'a str {
    let payload = info.payload();
    let literal = payload.downcast_ref::<&str>().copied();
    literal.or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("no text")
}

/// Frames of this thread without those of the hook, the innermost first. Each line is indented, and follows a newline.
fn capture_backtrace() -> String {
    let backtrace = Backtrace::force_capture().to_string();
    let hook_lines = backtrace.lines().position(|line| line.contains(HOOK_BOUNDARY)).unwrap_or(0);
    backtrace.lines().skip(hook_lines).take(BACKTRACE_LINES_MAX).flat_map(|line| ["\n", line]).collect()
}
