//! Prints the progress of a backup or restore. On a terminal, one line is updated in place. Otherwise a line or a JSON object is printed every 10 s.

use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::cli::Output;
use crate::json;
use crate::text::{age, bytes};

/// Interval at which the line on a terminal is updated.
const REDRAW_EVERY: Duration = Duration::from_millis(250);
/// Interval between lines without a terminal.
const LINE_EVERY: Duration = Duration::from_secs(10);

/// Prints the progress. If the reader of the output is gone, the work continues.
pub(crate) struct Progress {
    out: Box<dyn Write + Send>,
    output: Output,
    /// The output is a line on a terminal, which is overwritten each time.
    stands: bool,
    all: u64,
    began: Instant,
    said: Instant,
}

impl fmt::Debug for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Progress").field("all", &self.all).finish_non_exhaustive()
    }
}

impl Progress {
    /// `aside`: write to standard error, because standard output has the data. `all`: total size. Unit: bytes.
    pub(crate) fn new(output: Output, aside: bool, all: u64) -> Self {
        let (out, terminal): (Box<dyn Write + Send>, bool) =
            if aside { (Box::new(io::stderr()), io::stderr().is_terminal()) } else { (Box::new(io::stdout()), io::stdout().is_terminal()) };
        let now = Instant::now();
        Self { out, output, stands: terminal && output == Output::Table, all, began: now, said: now }
    }

    /// Prints the progress if it is time to. `done`: finished bytes.
    pub(crate) fn at(&mut self, done: u64) {
        if self.said.elapsed() < if self.stands { REDRAW_EVERY } else { LINE_EVERY } {
            return;
        }
        self.said = Instant::now();
        let text = match self.output {
            Output::Table if self.stands => format!("\r\x1b[2K{}", line(done, self.all, self.began.elapsed())),
            Output::Table => format!("{}\n", line(done, self.all, self.began.elapsed())),
            Output::Json | Output::Yaml => format!("{}\n", json::of_stream(&json!({ "done": done, "all": self.all }), self.output)),
            Output::Name => return,
        };
        self.say(&text);
    }

    fn say(&mut self, text: &str) {
        self.out.write_all(text.as_bytes()).and_then(|()| self.out.flush()).unwrap_or_default();
    }
}

impl Drop for Progress {
    /// Clears the line, so that the next output replaces it.
    fn drop(&mut self) {
        if self.stands {
            self.say("\r\x1b[2K");
        }
    }
}

fn line(done: u64, all: u64, took: Duration) -> String {
    let took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX).max(1);
    let rate = done.saturating_mul(1000) / took_ms;
    let left = all.saturating_sub(done).saturating_mul(1000).checked_div(rate).map_or_else(String::new, |ms| format!(", {} left", age(ms)));
    format!("{} of {}, {} a second{left}", bytes(done), bytes(all), bytes(rate))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_says_how_long_it_takes() {
        assert_eq!(line(100 << 20, 300 << 20, Duration::from_secs(2)), "100M of 300M, 50M a second, 4s left");
        assert_eq!(line(0, 300 << 20, Duration::ZERO), "0K of 300M, 0K a second");
    }
}
