//! Reads the lines that are added to a log.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use crate::limits::LOG_FOLLOW_BYTES;

/// A log that is being followed.
#[derive(Debug)]
pub struct LogTail {
    path: PathBuf,
    /// `None`: the log did not exist yet.
    file: Option<File>,
    partial_line: Vec<u8>,
}

impl LogTail {
    /// Follows a log from its present end.
    pub fn new(path: PathBuf) -> Self {
        let end = File::open(&path).and_then(|mut file| file.seek(SeekFrom::End(0)).map(|_| file));
        Self { path, file: end.ok(), partial_line: Vec::new() }
    }

    /// Follows a log from its first line.
    pub fn from_start(path: PathBuf) -> Self {
        Self { path, file: None, partial_line: Vec::new() }
    }

    /// Whole lines that were added since the last call. If the log was replaced, the old file is read to its end first.
    /// If it was emptied, reading starts again at its beginning. A line that exceeds [`LOG_FOLLOW_BYTES`] may be
    /// returned in pieces.
    pub fn read_new_lines(&mut self) -> Vec<String> {
        if self.read() == 0 && self.is_rotated() {
            self.file = File::open(&self.path).ok();
            self.read();
        }
        let end = match self.partial_line.iter().rposition(|b| *b == b'\n') {
            Some(newline) => newline + 1,
            None if self.partial_line.len() as u64 >= LOG_FOLLOW_BYTES => self.partial_line.len(),
            None => return Vec::new(),
        };
        let complete_lines: Vec<u8> = self.partial_line.drain(..end).collect();
        String::from_utf8_lossy(&complete_lines).lines().map(strip_control_chars).collect()
    }

    fn read(&mut self) -> usize {
        let bytes = self.file.as_mut().map(|file| file.take(LOG_FOLLOW_BYTES).read_to_end(&mut self.partial_line));
        bytes.and_then(Result::ok).unwrap_or(0)
    }

    /// Whether the open file was replaced or emptied, so that nothing will be added at this position.
    fn is_rotated(&mut self) -> bool {
        let Ok(metadata) = fs::metadata(&self.path) else { return false };
        metadata.len() > 0
            && self
                .file
                .as_mut()
                .and_then(inode_and_offset)
                .is_none_or(|(inode, offset)| inode != metadata.ino() || offset > metadata.len())
    }
}

fn inode_and_offset(file: &mut File) -> Option<(u64, u64)> {
    Some((file.metadata().ok()?.ino(), file.stream_position().ok()?))
}

/// Removes control characters, so that a daemon cannot send them to the terminal of a reader.
pub fn strip_control_chars(line: &str) -> String {
    line.chars().filter(|c| !c.is_control() || *c == '\t').collect()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn tail_yields_complete_lines_across_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        std::fs::write(&path, "old\n").unwrap();
        let mut tail = LogTail::new(path.clone());
        let append = |text: &str| {
            std::fs::OpenOptions::new()
                .create(true)
                .append(true)
                .open(&path)
                .unwrap()
                .write_all(text.as_bytes())
                .unwrap()
        };
        append("one\ntw");
        assert_eq!(tail.read_new_lines(), ["one"]);
        append("o\n");
        assert_eq!(tail.read_new_lines(), ["two"]);
        let mut old = File::options().append(true).open(&path).unwrap();
        std::fs::rename(&path, dir.path().join("a.log.1")).unwrap();
        old.write_all(b"late\n").unwrap();
        append("three\n");
        assert_eq!(
            [tail.read_new_lines(), tail.read_new_lines()],
            [["late"], ["three"]],
            "the writer switched files late"
        );
        std::fs::write(&path, "4\n").unwrap();
        assert_eq!(tail.read_new_lines(), ["4"], "emptied");
        assert!(tail.read_new_lines().is_empty());
        let endless = "x".repeat(usize::try_from(LOG_FOLLOW_BYTES).unwrap());
        append(&endless);
        assert_eq!(tail.read_new_lines(), [endless], "a line without an end is not kept in memory");
    }
}
