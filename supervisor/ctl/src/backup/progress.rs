//! Prints the progress of a backup or restore. On a terminal, one line is updated in place. Otherwise a line or a JSON
//! object is printed every 10 s.

use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use serde_json::json;
use wk_os::clock::millis;

use crate::cli::OutputFormat;
use crate::humanize::{format_bytes, format_duration};
use crate::json;

/// Interval at which the line on a terminal is updated.
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between lines without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// Prints the progress. If the reader of the output is gone, the work continues.
pub(crate) struct ProgressPrinter {
    out: Box<dyn Write + Send>,
    output_format: OutputFormat,
    /// The output is a line on a terminal, which is overwritten each time.
    in_place: bool,
    total_bytes: u64,
    started_at: Instant,
    printed_at: Instant,
}

impl fmt::Debug for ProgressPrinter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProgressPrinter").field("total_bytes", &self.total_bytes).finish_non_exhaustive()
    }
}

impl ProgressPrinter {
    /// `to_stderr`: write to standard error, because standard output has the data.
    pub(crate) fn new(output_format: OutputFormat, to_stderr: bool, total_bytes: u64) -> Self {
        let (out, is_terminal): (Box<dyn Write + Send>, bool) = if to_stderr {
            (Box::new(io::stderr()), io::stderr().is_terminal())
        } else {
            (Box::new(io::stdout()), io::stdout().is_terminal())
        };
        let now = Instant::now();
        Self {
            out,
            output_format,
            in_place: is_terminal && output_format == OutputFormat::Table,
            total_bytes,
            started_at: now,
            printed_at: now,
        }
    }

    /// Prints the progress if it is time to.
    pub(crate) fn update(&mut self, done_bytes: u64) {
        if self.printed_at.elapsed() < if self.in_place { REDRAW_INTERVAL } else { LINE_INTERVAL } {
            return;
        }
        self.printed_at = Instant::now();
        let text = match self.output_format {
            OutputFormat::Table if self.in_place => {
                format!("\r\x1b[2K{}", format_line(done_bytes, self.total_bytes, self.started_at.elapsed()))
            }
            OutputFormat::Table => {
                format!("{}\n", format_line(done_bytes, self.total_bytes, self.started_at.elapsed()))
            }
            OutputFormat::Json | OutputFormat::Yaml => {
                format!(
                    "{}\n",
                    json::stream_item(&json!({ "done": done_bytes, "all": self.total_bytes }), self.output_format)
                )
            }
            OutputFormat::Name => return,
        };
        self.print(&text);
    }

    fn print(&mut self, text: &str) {
        // The error is ignored: the work goes on without a display of its progress.
        self.out.write_all(text.as_bytes()).and_then(|()| self.out.flush()).ok();
    }
}

impl Drop for ProgressPrinter {
    /// Clears the line, so that the next output replaces it.
    fn drop(&mut self) {
        if self.in_place {
            self.print("\r\x1b[2K");
        }
    }
}

/// Prints to standard error, so that programs that read the output are not disturbed.
pub(super) fn warn(text: &str) {
    // The error is ignored: it means that standard error is closed.
    writeln!(io::stderr(), "wkctl: {text}").ok();
}

fn format_line(done_bytes: u64, total_bytes: u64, elapsed: Duration) -> String {
    let elapsed_ms = millis(elapsed).max(1);
    let rate = done_bytes.saturating_mul(1000) / elapsed_ms;
    let remaining = total_bytes
        .saturating_sub(done_bytes)
        .saturating_mul(1000)
        .checked_div(rate)
        .map_or_else(String::new, |ms| format!(", {} left", format_duration(ms)));
    format!("{} of {}, {} a second{remaining}", format_bytes(done_bytes), format_bytes(total_bytes), format_bytes(rate))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_line_shows_rate_and_remaining_time() {
        assert_eq!(format_line(100 << 20, 300 << 20, Duration::from_secs(2)), "100M of 300M, 50M a second, 4s left");
        assert_eq!(format_line(0, 300 << 20, Duration::ZERO), "0K of 300M, 0K a second");
    }
}
