//! Reads the new lines of all logs of a node, and formats them for standard output.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use wk_ctl::limits::LOG_STREAM_FILES_MAX;
use wk_ctl::log_files::LogTail;
use wk_ctl::logs::{EntryHeader, Level, NAME_WIDTH};
use wk_telemetry::LogFormat;
use wk_types::InstanceName;

use super::entry::{self, Entry, SUPERVISOR};

/// Target in the supervisor's log of the messages about instances. The console prints them itself.
const INSTANCE_MESSAGES_TARGET: &str = "wk_supervisor::engine::actions:";

/// Follows the logs in a folder, including those that are created later.
#[derive(Debug)]
pub(super) struct LogFollower {
    dir: PathBuf,
    format: LogFormat,
    /// Logs by the name of their process, each with the header of its last entry.
    logs: BTreeMap<String, (LogTail, EntryHeader)>,
}

impl LogFollower {
    /// Begins at the present end of each log, so that the lines of an earlier run are not repeated.
    pub(super) fn new(dir: &Path, format: LogFormat) -> Self {
        let mut follower = Self { dir: dir.to_owned(), format, logs: BTreeMap::new() };
        follower.add_new_logs(LogTail::new);
        follower
    }

    fn add_new_logs(&mut self, open: fn(PathBuf) -> LogTail) {
        for file in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let file_name = file.file_name();
            let Some(name) = file_name.to_str().and_then(|name| name.strip_suffix(".log")) else { continue };
            let is_node_log = name == SUPERVISOR || name.parse::<InstanceName>().is_ok();
            if is_node_log && self.logs.len() < LOG_STREAM_FILES_MAX {
                self.logs.entry(name.to_owned()).or_insert_with(|| (open(file.path()), EntryHeader::default()));
            }
        }
    }

    /// Reads the next piece of each log, and returns the lines merged by time. `None`: there is nothing new.
    pub(super) fn read(&mut self) -> Option<Vec<String>> {
        self.add_new_logs(LogTail::from_start);
        let mut merged = Vec::new();
        let mut has_new_lines = false;
        for (process, (tail, header)) in &mut self.logs {
            let mut lines = tail.read_new_lines();
            has_new_lines |= !lines.is_empty();
            if process == SUPERVISOR {
                lines.retain(|line| line.split_whitespace().nth(2) != Some(INSTANCE_MESSAGES_TARGET));
            }
            match self.format {
                LogFormat::Text => merged.extend(
                    lines.iter().map(|line| (header.update(line).time, format!("{process:<NAME_WIDTH$}  {line}"))),
                ),
                LogFormat::Json => merged.extend(to_json(process, header, &lines)),
            }
        }
        if !has_new_lines {
            return None;
        }
        // The sort is stable, so the lines of an entry stay together.
        merged.sort_by_key(|(time, _)| *time);
        Some(merged.into_iter().map(|(_, line)| line).collect())
    }
}

/// Converts the lines of one log to objects, each with the time by which it is sorted. Consecutive lines without a
/// time, such as the text of a panic, become one object.
fn to_json(process: &str, last_header: &mut EntryHeader, lines: &[String]) -> Vec<(Duration, String)> {
    let mut objects = Vec::new();
    for chunk in lines.chunk_by(|a, b| is_plain(a) && is_plain(b)) {
        let text = chunk.join("\n");
        let sort_time = last_header.update(&text).time;
        if let Some(object) = entry::add_logger(&text, process) {
            objects.push((sort_time, object));
            continue;
        }
        let (time, level, message) = text_header(&text).unwrap_or((entry::now(), Level::Warn, &text));
        if !message.trim().is_empty() {
            objects.push((sort_time, Entry::new(time, level, process, message).to_json()));
        }
    }
    objects
}

/// Whether a line has no header, neither in JSON nor in the text format.
fn is_plain(line: &str) -> bool {
    !line.starts_with("{\"timestamp\":") && text_header(line).is_none()
}

/// Splits a line in the text format into time, level and the rest.
fn text_header(line: &str) -> Option<(Duration, Level, &str)> {
    if line.starts_with('{') {
        return None;
    }
    let EntryHeader { time, level } = EntryHeader::default().update(line);
    let (_, rest) = line.split_once(' ')?;
    Some((time, level?, rest.trim_start().split_once(' ')?.1))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use serde_json::{Value, json};

    use super::*;

    fn append(dir: &Path, file: &str, text: &str) {
        let mut log = fs::File::options().create(true).append(true).open(dir.join(file)).unwrap();
        log.write_all(text.as_bytes()).unwrap();
    }

    #[test]
    fn merges_new_lines_of_old_and_new_logs() {
        let dir = tempfile::tempdir().unwrap();
        append(dir.path(), "api@0.log", "2026-01-01T00:00:00Z  INFO wk: old\n");
        let mut follower = LogFollower::new(dir.path(), LogFormat::Text);
        assert_eq!(follower.read(), None);
        append(dir.path(), "api@0.log", "2026-01-01T00:00:02Z  INFO wk: second\n");
        append(dir.path(), "gateway@0.log", "2026-01-01T00:00:01Z  INFO wk: first\n");
        append(dir.path(), "notes.log", "not a log of the node\n");
        let expected = [
            "gateway@0         2026-01-01T00:00:01Z  INFO wk: first",
            "api@0             2026-01-01T00:00:02Z  INFO wk: second",
        ];
        assert_eq!(follower.read().unwrap(), expected);
    }

    #[test]
    fn every_kind_of_line_becomes_one_object() {
        let dir = tempfile::tempdir().unwrap();
        let mut follower = LogFollower::new(dir.path(), LogFormat::Json);
        let lines = [
            r#"{"timestamp":"2026-01-01T00:00:01Z","level":"ERROR","message":"panic","n":18446744073709551615}"#,
            "",
            "thread 'main' panicked at src/main.rs:1:1:",
            "\"quoted\" \\ \x1b[0m",
            "2026-01-01T00:00:02.000000Z  INFO wk: text",
            "[1]",
            r#"{"timestamp":"2026-01-01T00:00:03.000000Z","level":"INFO","message":"cut }"#,
            "",
        ];
        append(dir.path(), "api@0.log", &(lines.join("\n") + "\n"));
        let objects: Vec<Value> = follower.read().unwrap().iter().map(|l| serde_json::from_str(l).unwrap()).collect();
        let shown: Vec<Value> = objects.iter().map(|o| json!([o["logger"], o["level"], o["message"]])).collect();
        let expected = [
            json!(["api@0", "ERROR", "panic"]),
            json!(["api@0", "WARN", "thread 'main' panicked at src/main.rs:1:1:\n\"quoted\" \\ [0m"]),
            json!(["api@0", "INFO", "wk: text"]),
            json!(["api@0", "WARN", "[1]"]),
            json!(["api@0", "WARN", lines[6]]),
        ];
        assert_eq!(shown, expected);
        assert_eq!(objects[0]["n"], u64::MAX);
        assert_eq!(objects[2]["timestamp"], "2026-01-01T00:00:02.000000Z");
    }
}
