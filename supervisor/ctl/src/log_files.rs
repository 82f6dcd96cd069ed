//! Reads the log files of a node. The supervisor does that for its callers, and `wkctl` if there is no supervisor.

mod follow;
mod merge;

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub use follow::{LogTail, strip_control_chars};
pub use merge::MergedLogs;

use crate::limits::{LOG_LINES_MAX, LOG_READ_BYTES_MAX, LOG_TAIL_BYTES, LOG_TAIL_LINES};

/// Position in a log file. If the file was replaced or emptied since then, all its content is newer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogPosition {
    inode: u64,
    offset: u64,
}

impl LogPosition {
    /// Position of the next line.
    pub fn end_of(file: &File) -> io::Result<Self> {
        file.metadata().map(|meta| Self { inode: meta.ino(), offset: meta.len() })
    }
}

/// The last [`LOG_TAIL_LINES`] lines after a position, without debug lines. Empty if the file cannot be read, or if
/// `from` is `None`, which means that the lines are in another log.
pub fn tail(path: &Path, from: Option<LogPosition>) -> Vec<String> {
    let mut lines = from.and_then(|from| read_end(path, from, LOG_TAIL_BYTES).ok()).unwrap_or_default();
    lines.retain(|line| !is_debug_line(line));
    // A backtrace must not push out the text of its panic.
    let first = lines.iter().enumerate().rev().filter(|(_, line)| !line.starts_with(' ')).nth(LOG_TAIL_LINES - 1);
    let first = first.map_or(0, |(index, _)| index);
    lines.split_off(first)
}

/// The last `lines` lines, at most [`LOG_LINES_MAX`]. Empty if the file cannot be read.
fn last_lines(path: &Path, lines: usize) -> Vec<String> {
    let mut all = read_end(path, LogPosition::default(), LOG_READ_BYTES_MAX).unwrap_or_default();
    all.split_off(all.len().saturating_sub(lines.min(LOG_LINES_MAX)))
}

/// Whether it is a debug line. The level follows the time, in text and in JSON.
fn is_debug_line(line: &str) -> bool {
    let level = line
        .strip_prefix("{\"timestamp\":\"")
        .map_or_else(|| line.split_whitespace().nth(1), |rest| rest.split('"').nth(4));
    matches!(level, Some("DEBUG" | "TRACE"))
}

/// Lines after a position, from the last `bytes_max` bytes of the file.
fn read_end(path: &Path, from: LogPosition, bytes_max: u64) -> io::Result<Vec<String>> {
    let mut file = File::open(path)?;
    let end = LogPosition::end_of(&file)?;
    let from = if from.inode == end.inode && from.offset <= end.offset { from.offset } else { 0 };
    file.seek(SeekFrom::Start(from.max(end.offset.saturating_sub(bytes_max))))?;
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).lines().map(strip_control_chars).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn backtrace_does_not_push_out_earlier_lines() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "earlier\n".repeat(50) + "panic\n" + &"  1: frame\n".repeat(60)).unwrap();
        let lines = tail(file.path(), Some(LogPosition::default()));
        assert_eq!(lines.len(), LOG_TAIL_LINES + 60);
        assert_eq!(lines[LOG_TAIL_LINES - 1], "panic");
    }

    #[test]
    fn tail_returns_only_lines_after_position() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        fs::write(&path, "old\n".repeat(3)).unwrap();
        let end = || LogPosition::end_of(&File::open(&path).unwrap()).unwrap();
        let begin = end();
        let new: String = (0..50).map(|n| format!("line {n}\x1b[0m\n")).collect();
        io::Write::write_all(&mut File::options().append(true).open(&path).unwrap(), new.as_bytes()).unwrap();
        let lines = tail(&path, Some(begin));
        assert_eq!((lines.len(), lines[19].as_str()), (LOG_TAIL_LINES, "line 49[0m"));
        assert_eq!(
            [tail(&path, Some(end())), tail(&path, None), tail(&dir.path().join("none"), Some(begin))],
            [const { Vec::<String>::new() }; 3]
        );
        let debug_lines = "2026-01-01T00:00:00Z DEBUG wk: a\n\
            {\"timestamp\":\"2026-01-01T00:00:00Z\",\"level\":\"DEBUG\"}\n2026-01-01T00:00:00Z  INFO wk: b\n";
        fs::write(&path, debug_lines).unwrap();
        assert_eq!(tail(&path, Some(LogPosition::default())), ["2026-01-01T00:00:00Z  INFO wk: b"]);
        assert_eq!(last_lines(&path, 9).len(), 3, "`last_lines` includes debug lines");
        // Simulate logrotate, first with `copytruncate` and then with a rename.
        fs::write(&path, "after\n").unwrap();
        assert_eq!(tail(&path, Some(begin)), ["after"]);
        fs::rename(&path, dir.path().join("a.log.1")).unwrap();
        fs::write(&path, "a longer line than there was\n").unwrap();
        assert_eq!(tail(&path, Some(begin)), ["a longer line than there was"]);
    }
}
