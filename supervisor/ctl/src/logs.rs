//! `wkctl logs`, and the time and level of log lines, by which the supervisor merges and filters logs.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::pin::pin;
use std::time::{Duration, UNIX_EPOCH};

use clap::ValueEnum;
use futures_util::{Stream, TryStreamExt as _};
use tokio::signal::unix::{SignalKind, signal};
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::OutputFormat;
use crate::failure::Failure;
use crate::json;

/// Width of the column with names, wide enough for most instances.
pub const NAME_WIDTH: usize = "worker.channel@0".len();

/// Level of a log line, the least serious first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
#[expect(missing_docs, reason = "the names say it, and comments would appear in the help")]
pub enum Level {
    Trace,
    Debug,
    Info,
    #[value(alias = "warning")]
    Warn,
    #[value(alias = "err")]
    Error,
}

impl Level {
    /// Parses a name in any case.
    pub fn parse(name: &str) -> Option<Self> {
        Self::from_str(name, true).ok()
    }

    /// Name for a request to the supervisor.
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

/// Time and level of the current entry of one log. An entry is a line that begins with a time, and the following lines
/// that do not.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EntryHeader {
    /// Time since 1970.
    pub time: Duration,
    /// `None`: not known.
    pub level: Option<Level>,
}

impl EntryHeader {
    /// Reads the next line of the log, in text or JSON, and returns the header that applies to it.
    pub fn update(&mut self, line: &str) -> Self {
        let (time, level) = match line.strip_prefix("{\"timestamp\":\"") {
            Some(rest) => (rest.split('"').next(), rest.split('"').nth(4)),
            None => (line.split(' ').next(), line.split_whitespace().nth(1)),
        };
        if let Some(time) = time.and_then(|time| humantime::parse_rfc3339(time).ok()?.duration_since(UNIX_EPOCH).ok()) {
            *self = Self { time, level: level.and_then(Level::parse) };
        }
        *self
    }
}

/// Options of `wkctl logs`.
#[derive(Debug)]
pub(crate) struct LogQuery {
    pub(crate) names: Vec<String>,
    pub(crate) follow: bool,
    pub(crate) lines: u32,
    /// Older lines are left out. Unit: ms since 1970.
    pub(crate) since_ms: Option<u64>,
    pub(crate) level: Option<Level>,
}

impl LogQuery {
    pub(crate) fn to_request(&self) -> pb::LogsRequest {
        let level = self.level.map(Level::name).unwrap_or_default();
        pb::LogsRequest { names: self.names.clone(), lines: self.lines, follow: self.follow, level }
    }
}

/// Prints log lines until the stream ends, or until Ctrl-C.
pub(crate) async fn print(
    lines: impl Stream<Item = Result<pb::LogLine, tonic::Status>>,
    query: &LogQuery,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    let since_ms = Duration::from_millis(query.since_ms.unwrap_or(0));
    // If only one daemon is named, the name column is only as wide as needed.
    let mut name_width = if query.names.len() == 1 { 0 } else { NAME_WIDTH };
    let mut printed_names = BTreeSet::new();
    let mut headers = BTreeMap::<String, EntryHeader>::new();
    let mut lines = pin!(lines);
    let mut interrupt = signal(SignalKind::interrupt())?;
    loop {
        // Both branches are cancel-safe: a stream, a signal.
        let line = tokio::select! {
            line = lines.try_next() => line?,
            _ = interrupt.recv() => return Ok(Exit::Success),
        };
        let Some(line) = line else { return Ok(Exit::Success) };
        let header = headers.entry(line.instance.clone()).or_default().update(&line.text);
        if header.time < since_ms {
            continue;
        }
        match output {
            OutputFormat::Json | OutputFormat::Yaml => {
                let value = serde_json::json!({ "instance": line.instance, "text": line.text });
                writeln!(io::stdout(), "{}", json::stream_item(&value, output))?
            }
            // Print the name of each instance that has log lines, once.
            OutputFormat::Name if printed_names.insert(line.instance.clone()) => {
                writeln!(io::stdout(), "{}", line.instance)?
            }
            OutputFormat::Name => {}
            OutputFormat::Table => {
                name_width = name_width.max(line.instance.len());
                writeln!(io::stdout(), "{:<name_width$}  {}", line.instance, line.text)?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continuation_line_inherits_previous_header() {
        let expected = EntryHeader { time: Duration::from_micros(1_700_000_000_123_456), level: Some(Level::Warn) };
        for line in [
            "2023-11-14T22:13:20.123456Z  WARN wk_api: ERROR",
            r#"{"timestamp":"2023-11-14T22:13:20.123456Z","level":"WARN"}"#,
        ] {
            let mut header = EntryHeader::default();
            assert_eq!(header.update("an ERROR before the first entry"), EntryHeader::default());
            assert_eq!([line, "", "   at src/main.rs"].map(|line| header.update(line)), [expected; 3], "{line}");
        }
    }
}
