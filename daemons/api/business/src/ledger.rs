//! The *ledger* is the audit log. It has one line of JSON for each change by an operator or a backend, in `<data>/api/ledger`.
//!
//! A line is written before the author gets an answer. If that fails, the change is logged as an error instead. At [`LEDGER_BYTES_MAX`] the file is
//! renamed to `ledger.1` and replaces the previous one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize};

use crate::actions::Action;
use crate::limits::LEDGER_BYTES_MAX;
use crate::text::unix_ms;

/// One change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    pub at_ms: i64,
    /// Name of an operator, or [`BACKEND`].
    pub who: String,
    /// Description in English.
    pub what: String,
    /// Answer that the author got.
    pub result: String,
    /// `None`: the entry is from an earlier release, or has an action that this release does not know. The pages then show `what`.
    #[serde(rename = "deed", deserialize_with = "known", skip_serializing_if = "Option::is_none")]
    pub action: Option<Action>,
}

fn known<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Action>, D::Error> {
    serde_json::Value::deserialize(deserializer).map(|value| serde_json::from_value(value).ok())
}

/// The file is read backwards in blocks. This is the size of the first block. Each further block is twice as large as the previous one.
const BLOCK_BYTES: u64 = 64 << 10;

/// Author of changes over the HTTP API without an operator's name.
pub const BACKEND: &str = "backend";

/// Function that describes an action in an English sentence.
pub type Told = fn(&Action) -> String;

/// Handle to the ledger. Clones share it.
#[derive(Debug, Clone)]
pub struct Ledger {
    book: Arc<Mutex<Book>>,
    told: Told,
}

#[derive(Debug)]
struct Book {
    path: PathBuf,
    /// The open file with its size. `None`: the next write opens it.
    file: Option<(File, u64)>,
}

impl Book {
    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let (mut file, size) = match self.file.take() {
            Some(open) => open,
            None => open(&self.path)?,
        };
        file.write_all(line)?;
        let size = size.saturating_add(u64::try_from(line.len()).unwrap_or(u64::MAX));
        if size < LEDGER_BYTES_MAX {
            self.file = Some((file, size));
            return Ok(());
        }
        fs::rename(&self.path, older(&self.path))
    }
}

fn older(path: &Path) -> PathBuf {
    path.with_extension("1")
}

fn open(path: &Path) -> io::Result<(File, u64)> {
    // Create only the last folder: without a data folder the ledger is not written.
    match path.parent().map_or(Ok(()), fs::create_dir) {
        Err(err) if err.kind() != io::ErrorKind::AlreadyExists => return Err(err),
        _ => {}
    }
    let mut file = OpenOptions::new().create(true).read(true).append(true).mode(0o600).open(path)?;
    let (size, mut last) = (file.metadata()?.len(), [b'\n']);
    if size > 0 {
        file.read_exact_at(&mut last, size - 1)?;
    }
    // A full disk may have left an incomplete line.
    if last != [b'\n'] {
        file.write_all(b"\n")?;
    }
    Ok((file, size))
}

impl Ledger {
    /// Opens the ledger of a data folder.
    pub fn of(data: &Path, told: Told) -> Self {
        Self { book: Arc::new(Mutex::new(Book { path: data.join("api").join("ledger"), file: None })), told }
    }

    /// Records a change with its author and result.
    pub fn note(&self, who: &str, action: &Action, result: &str) {
        let what = (self.told)(action);
        let entry =
            Entry { at_ms: unix_ms(), who: who.to_owned(), what: what.clone(), result: result.to_owned(), action: Some(action.clone()) };
        let mut line = serde_json::to_vec(&entry).unwrap_or_default();
        line.push(b'\n');
        if let Err(err) = self.book.lock().write(&line) {
            tracing::error!(%err, who, what, result, "a change is not in the ledger");
        }
    }

    /// Returns the newest matching entries before a time, at most `most`. Reads files: call it on a blocking thread.
    pub fn read(&self, wanted: impl Fn(&Entry) -> bool, before_ms: i64, most: usize) -> Vec<Entry> {
        let path = self.book.lock().path.clone();
        let mut found = Vec::new();
        for path in [path.clone(), older(&path)] {
            let keep = |line: &[u8]| {
                let entry = serde_json::from_slice::<Entry>(line).ok().filter(|entry| entry.at_ms < before_ms && wanted(entry));
                found.extend(entry.filter(|_| found.len() < most));
                found.len() < most
            };
            // If one file cannot be read, still show the entries of the other.
            if let Err(err) = lines(&path, keep)
                && err.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(%err, path = %path.display(), "the ledger cannot be read");
            }
        }
        found
    }
}

/// Passes the lines of a file to `line`, the last one first, until it returns false. So reading the newest lines costs the same for any file size.
fn lines(path: &Path, mut line: impl FnMut(&[u8]) -> bool) -> io::Result<()> {
    let file = File::open(path)?;
    let mut end = file.metadata()?.len();
    let mut begun = Vec::new();
    let mut size = BLOCK_BYTES;
    while end > 0 {
        let start = end.saturating_sub(size);
        size *= 2;
        let mut block = vec![0; usize::try_from(end - start).unwrap_or(0)];
        file.read_exact_at(&mut block, start)?;
        block.append(&mut begun);
        // The beginning of the first line may be in the previous block.
        let whole = if start == 0 { 0 } else { block.iter().position(|byte| *byte == b'\n').map_or(block.len(), |at| at + 1) };
        if !block.get(whole..).unwrap_or_default().rsplit(|byte| *byte == b'\n').all(&mut line) {
            return Ok(());
        }
        block.truncate(whole);
        (begun, end) = (block, start);
    }
    Ok(())
}

impl Entry {
    /// Returns whether one of its texts contains `text`, which must be in lower case.
    pub fn has(&self, text: &str) -> bool {
        text.is_empty() || [&self.who, &self.what, &self.result].iter().any(|part| part.to_lowercase().contains(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kick(user: &str) -> Action {
        Action::Kick { user: user.into() }
    }

    fn sentence(action: &Action) -> String {
        match action {
            Action::Kick { user } => format!("disconnected {}", user.0),
            _ => "upgraded the node".to_owned(),
        }
    }

    /// The file has lines of release 0.2, of a later release, and of this release.
    #[test]
    fn lines_of_all_releases_are_read() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("api")).unwrap();
        let old = "{\"at_ms\":1,\"who\":\"ann\",\"what\":\"ban eve for 24 h\",\"result\":\"eve is banned.\"}\n";
        let later = "{\"at_ms\":2,\"who\":\"ann\",\"what\":\"praised eve\",\"result\":\"\",\"deed\":{\"kind\":\"praise\",\"user\":\"eve\"},\"x\":1}\n";
        fs::write(dir.path().join("api/ledger"), format!("{old}{later}")).unwrap();
        let ledger = Ledger::of(dir.path(), sentence);
        ledger.note("ann", &kick("eve"), "");
        let read = ledger.read(|_| true, i64::MAX, 9);
        let known = |entry: &Entry| (entry.what.clone(), entry.action.clone());
        let wanted = [("disconnected eve", Some(kick("eve"))), ("praised eve", None), ("ban eve for 24 h", None)];
        assert_eq!(read.iter().map(known).collect::<Vec<_>>(), wanted.map(|(what, action)| (what.to_owned(), action)));
        // Earlier releases show only these fields.
        let line = fs::read_to_string(dir.path().join("api/ledger")).unwrap();
        assert!(line.ends_with("\"what\":\"disconnected eve\",\"result\":\"\",\"deed\":{\"kind\":\"kick\",\"user\":\"eve\"}}\n"), "{line}");
    }

    fn told(ledger: &Ledger, text: &str) -> Vec<String> {
        ledger.read(|entry| entry.has(text), i64::MAX, 10).into_iter().map(|entry| format!("{} {}", entry.who, entry.what)).collect()
    }

    #[test]
    fn the_next_process_goes_on_behind_half_a_line() {
        let dir = tempfile::tempdir().unwrap();
        let ledger = Ledger::of(dir.path(), sentence);
        ledger.note("ann", &kick("Bob"), "done");
        let mut file = OpenOptions::new().append(true).open(dir.path().join("api/ledger")).unwrap();
        file.write_all(b"{\"at_ms\":1,\"who\":\"li").unwrap();
        let next = Ledger::of(dir.path(), sentence);
        next.note("backend", &kick("g1"), "200");
        next.note("ann", &Action::Upgrade {}, "");
        assert_eq!(told(&next, ""), ["ann upgraded the node", "backend disconnected g1", "ann disconnected Bob"]);
        assert_eq!((told(&next, "bob").len(), told(&next, "200")), (1, vec!["backend disconnected g1".to_owned()]));
        assert_eq!(next.read(|_| true, i64::MAX, 1).len(), 1);
    }

    #[test]
    fn lines_are_whole_whatever_block_they_lie_in() {
        let dir = tempfile::tempdir().unwrap();
        let ledger = Ledger::of(dir.path(), sentence);
        let long = |n: usize| "x".repeat(n * 7_919 % 150_000);
        (0..40).for_each(|n| ledger.note("ann", &kick(&n.to_string()), &long(n)));
        let read = ledger.read(|_| true, i64::MAX, 100);
        let wanted: Vec<_> = (0..40).rev().map(|n| (format!("disconnected {n}"), long(n).len())).collect();
        assert_eq!(read.into_iter().map(|entry| (entry.what, entry.result.len())).collect::<Vec<_>>(), wanted);
    }

    #[test]
    fn a_full_ledger_goes_on_in_a_new_file() {
        let dir = tempfile::tempdir().unwrap();
        let ledger = Ledger::of(dir.path(), sentence);
        let long = "x".repeat(usize::try_from(LEDGER_BYTES_MAX).unwrap());
        ledger.note("ann", &kick("first"), &long);
        ledger.note("ann", &kick("second"), "");
        assert_eq!(told(&ledger, ""), ["ann disconnected second", "ann disconnected first"]);
        assert!(fs::metadata(dir.path().join("api/ledger")).unwrap().len() < 200);
    }
}
