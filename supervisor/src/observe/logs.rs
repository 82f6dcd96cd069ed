//! Reads the last lines of logs, and opens the supervisor's own log.

mod moved;
mod rotate;

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub use moved::{Writer, writers};
pub use rotate::keep;

use crate::config::Config;
use crate::limits::{LOG_LAST_BYTES, LOG_LINES_MAX, LOG_TAIL_BYTES, LOG_TAIL_LINES};

/// Position in a log file. If the file was replaced or emptied since then, all its content is newer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    inode: u64,
    at: u64,
}

impl Position {
    /// Position of the next line.
    pub fn end_of(file: &File) -> io::Result<Self> {
        file.metadata().map(|meta| Self { inode: meta.ino(), at: meta.len() })
    }
}

/// Opens the supervisor's own log. Standard output is for people.
pub fn own(config: &Config) -> io::Result<File> {
    File::options().create(true).append(true).open(config.own_log_path())
}

/// Opens the log again, so that standard error goes to a new file of the same name.
pub fn reopen(config: &Config) -> io::Result<()> {
    rustix::stdio::dup2_stderr(own(config)?).map_err(Into::into)
}

/// The last [`LOG_TAIL_LINES`] lines after a position, without debug lines. Empty if the file cannot be read, or if `from` is `None`, which
/// means that the lines are in another log.
pub fn tail(path: &Path, from: Option<Position>) -> Vec<String> {
    from.and_then(|from| read_last(path, from, LOG_TAIL_LINES, LOG_TAIL_BYTES, |line| !is_detail(line)).ok()).unwrap_or_default()
}

/// The last `lines` lines, at most [`LOG_LINES_MAX`]. Empty if the file cannot be read.
pub fn last(path: &Path, lines: usize) -> Vec<String> {
    read_last(path, Position::default(), lines.min(LOG_LINES_MAX), LOG_LAST_BYTES, |_| true).unwrap_or_default()
}

/// Removes control characters, so that a daemon cannot send them to the terminal of a reader.
pub fn printable(line: &str) -> String {
    line.chars().filter(|c| !c.is_control() || *c == '\t').collect()
}

/// Whether it is a debug line. The level follows the time, in text and in JSON.
fn is_detail(line: &str) -> bool {
    let level = line.strip_prefix("{\"timestamp\":\"").map_or_else(|| line.split_whitespace().nth(1), |rest| rest.split('"').nth(4));
    matches!(level, Some("DEBUG" | "TRACE"))
}

fn read_last(path: &Path, from: Position, lines: usize, bytes_max: u64, shown: fn(&str) -> bool) -> io::Result<Vec<String>> {
    let mut file = File::open(path)?;
    let end = Position::end_of(&file)?;
    let from = if from.inode == end.inode && from.at <= end.at { from.at } else { 0 };
    file.seek(SeekFrom::Start(from.max(end.at.saturating_sub(bytes_max))))?;
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let all: Vec<&str> = text.lines().filter(|line| shown(line)).collect();
    Ok(all.iter().skip(all.len().saturating_sub(lines)).map(|line| printable(line)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn gives_the_last_lines_of_this_generation_only() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        fs::write(&path, "old\n".repeat(3)).unwrap();
        let end = || Position::end_of(&File::open(&path).unwrap()).unwrap();
        let begin = end();
        let new: String = (0..50).map(|n| format!("line {n}\x1b[0m\n")).collect();
        io::Write::write_all(&mut File::options().append(true).open(&path).unwrap(), new.as_bytes()).unwrap();
        let lines = tail(&path, Some(begin));
        assert_eq!((lines.len(), lines[19].as_str()), (LOG_TAIL_LINES, "line 49[0m"));
        assert_eq!(
            [tail(&path, Some(end())), tail(&path, None), tail(&dir.path().join("none"), Some(begin))],
            [const { Vec::<String>::new() }; 3]
        );
        let details = "2026-01-01T00:00:00Z DEBUG wk: a\n{\"timestamp\":\"2026-01-01T00:00:00Z\",\"level\":\"DEBUG\"}\n2026-01-01T00:00:00Z  INFO wk: b\n";
        fs::write(&path, details).unwrap();
        assert_eq!(tail(&path, Some(Position::default())), ["2026-01-01T00:00:00Z  INFO wk: b"]);
        assert_eq!(last(&path, 9).len(), 3, "`last` includes debug lines");
        // Simulate logrotate, first with `copytruncate` and then with a rename.
        fs::write(&path, "after\n").unwrap();
        assert_eq!(tail(&path, Some(begin)), ["after"]);
        fs::rename(&path, dir.path().join("a.log.1")).unwrap();
        fs::write(&path, "a longer line than there was\n").unwrap();
        assert_eq!(tail(&path, Some(begin)), ["a longer line than there was"]);
    }
}
