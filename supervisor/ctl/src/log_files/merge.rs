//! Merges the lines of several logs by their time.

use std::path::PathBuf;
use std::time::Duration;

use wk_proto::supervisor::v1 as pb;

use super::{LogTail, last_lines};
use crate::limits::{LOG_LINES_MAX, LOG_STREAM_FILES_MAX};
use crate::logs::{EntryHeader, Level};

/// Logs that are being followed.
#[derive(Debug)]
pub struct MergedLogs(Vec<(LogTail, LevelFilter)>);

impl MergedLogs {
    /// Also returns the last lines of the logs. `files`: instance names with their log files.
    pub fn open(files: Vec<(String, PathBuf)>, request: &pb::LogsRequest) -> (Self, Vec<pb::LogLine>) {
        let level = Level::parse(&request.level);
        let count = request.lines as usize;
        let mut followed = Vec::new();
        let mut lines = Vec::new();
        for (instance, path) in files.into_iter().take(LOG_STREAM_FILES_MAX) {
            // Take the position before reading the last lines. No line is missed, although one may be sent twice.
            let tail = LogTail::new(path.clone());
            let mut filter = LevelFilter { instance, level, header: EntryHeader::default() };
            let selected = filter.select(last_lines(&path, if level.is_some() { LOG_LINES_MAX } else { count }));
            let surplus = selected.len().saturating_sub(count);
            lines.extend(selected.into_iter().skip(surplus));
            followed.push((tail, filter));
        }
        (Self(followed), sort_by_time(lines))
    }

    /// Lines that were added since the last call.
    pub fn read_new_lines(&mut self) -> Vec<pb::LogLine> {
        sort_by_time(self.0.iter_mut().flat_map(|(tail, filter)| filter.select(tail.read_new_lines())).collect())
    }
}

/// Selects the lines of one log by their level.
#[derive(Debug)]
struct LevelFilter {
    instance: String,
    level: Option<Level>,
    header: EntryHeader,
}

impl LevelFilter {
    /// The selected lines, each with its time.
    fn select(&mut self, lines: Vec<String>) -> Vec<(Duration, pb::LogLine)> {
        let mut selected = Vec::new();
        for text in lines {
            let header = self.header.update(&text);
            if header.level >= self.level {
                selected.push((header.time, pb::LogLine { instance: self.instance.clone(), text }));
            }
        }
        selected
    }
}

fn sort_by_time(mut lines: Vec<(Duration, pb::LogLine)>) -> Vec<pb::LogLine> {
    // The sort is stable, so the lines of an entry stay together.
    lines.sort_by_key(|(time, _)| *time);
    lines.into_iter().map(|(_, line)| line).collect()
}
