//! The audit log. It has one line of JSON for each change by an operator or a backend, in `<data>/api/ledger`.
//!
//! A line is written before the author gets a response. If that fails, the change is logged as an error instead. At
//! [`AUDIT_LOG_BYTES_MAX`] the file is renamed to `ledger.1` and replaces the previous one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize};
use wk_os::clock::unix_ms;
use wk_proto::Reason;
use wk_telemetry::Damaged;

use crate::audit_actions::Action;
use crate::limits::AUDIT_LOG_BYTES_MAX;

/// One change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    pub at_ms: i64,
    /// Name of an operator, or [`BACKEND_AUTHOR`].
    pub who: String,
    /// Description in English. It never has the words of a search: it may be logged, and earlier releases show it to
    /// every operator.
    pub what: String,
    /// Response that the author got.
    pub result: String,
    /// `result` as a code with values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
    /// `None`: the entry is from an earlier release, or has an action that this release does not know. The pages then
    /// show `what`.
    #[serde(rename = "deed", deserialize_with = "deserialize_known_action", skip_serializing_if = "Option::is_none")]
    pub action: Option<Action>,
}

fn deserialize_known_action<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Action>, D::Error> {
    serde_json::Value::deserialize(deserializer).map(|value| serde_json::from_value(value).ok())
}

/// The file is read backwards in blocks. This is the size of the first block. Each further block is twice as large as
/// the previous one.
const BLOCK_BYTES: u64 = 64 << 10;

/// Author of changes over the HTTP API without an operator's name.
pub const BACKEND_AUTHOR: &str = "backend";

/// Function that describes an action in an English sentence.
pub type DescribeAction = fn(&Action) -> String;

/// Handle to the audit log. Clones share it.
#[derive(Debug, Clone)]
pub struct AuditLog {
    path: Arc<Path>,
    describe: DescribeAction,
}

/// The file is opened for each line, because a repair or another process may have replaced it.
fn append(path: &Path, line: &[u8]) -> io::Result<()> {
    // Create only the last folder: without a data folder the audit log is not written.
    match path.parent().map_or(Ok(()), fs::create_dir) {
        Err(err) if err.kind() != io::ErrorKind::AlreadyExists => return Err(err),
        _ => {}
    }
    let lock = wk_protected_files::Lock::acquire(path)?;
    let (mut file, size) = open_for_append(path)?;
    file.write_all(line)?;
    if size.saturating_add(line.len() as u64) < AUDIT_LOG_BYTES_MAX { Ok(()) } else { lock.rename(&rotated_path(path)) }
}

fn rotated_path(path: &Path) -> PathBuf {
    path.with_extension("1")
}

fn open_for_append(path: &Path) -> io::Result<(File, u64)> {
    let mut file = OpenOptions::new().create(true).read(true).append(true).mode(0o600).open(path)?;
    let size = file.metadata()?.len();
    let mut last = *b"\n";
    if size > 0 {
        file.read_exact_at(&mut last, size - 1)?;
    }
    // A full disk may have left an incomplete line.
    if last != *b"\n" {
        file.write_all(b"\n")?;
    }
    Ok((file, size))
}

impl AuditLog {
    /// Opens the audit log of a data folder.
    pub fn open(data_dir: &Path, describe: DescribeAction) -> Self {
        Self { path: data_dir.join("api").join("ledger").into(), describe }
    }

    /// Records a change with its author and result.
    pub fn record(&self, who: &str, action: &Action, result: impl Into<Reason>) {
        let result: Reason = result.into();
        let what = (self.describe)(action.without_search_words().as_ref().unwrap_or(action));
        let entry = Entry {
            at_ms: unix_ms(),
            who: who.to_owned(),
            what: what.clone(),
            result: result.to_string(),
            reason: result.to_field(),
            action: Some(action.clone()),
        };
        let mut line = serde_json::to_vec(&entry).unwrap_or_default();
        line.push(b'\n');
        if let Err(err) = append(&self.path, &line) {
            tracing::error!(%err, who, what, %result, "cannot write a change to the audit log");
        }
    }

    /// Returns the newest matching entries before a time, at most `limit`. Reads files: call it on a blocking thread.
    pub fn read(&self, filter: impl Fn(&Entry) -> bool, before_ms: i64, limit: usize) -> Vec<Entry> {
        let mut found = Vec::new();
        for path in [self.path.to_path_buf(), rotated_path(&self.path)] {
            let collect_line = |line: &[u8]| {
                if let Some(entry) = parse_line(line, &path)
                    && entry.at_ms < before_ms
                    && filter(&entry)
                    && found.len() < limit
                {
                    found.push(entry);
                }
                found.len() < limit
            };
            // If one file cannot be read, still show the entries of the other.
            if let Err(err) = read_lines_reversed(&path, collect_line)
                && err.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(%err, path = %path.display(), "cannot read the audit log");
            }
        }
        found
    }
}

fn parse_line(line: &[u8], path: &Path) -> Option<Entry> {
    let result = serde_json::from_slice(line);
    // A line that ends early or has zero bytes was cut off by a crash. That is not damage.
    if let Err(err) = &result
        && err.is_syntax()
        && !line.contains(&0)
    {
        Damaged::File.report(path.display(), err);
    }
    result.ok()
}

/// Passes the lines of a file to `on_line`, the last one first, until it returns false. So reading the newest lines
/// costs the same for any file size.
fn read_lines_reversed(path: &Path, mut on_line: impl FnMut(&[u8]) -> bool) -> io::Result<()> {
    let file = File::open(path)?;
    let mut end = file.metadata()?.len();
    let mut partial_line = Vec::new();
    let mut size = BLOCK_BYTES;
    while end > 0 {
        let start = end.saturating_sub(size);
        size *= 2;
        let mut block = vec![0; usize::try_from(end - start).unwrap_or(0)];
        file.read_exact_at(&mut block, start)?;
        block.append(&mut partial_line);
        // The beginning of the first line may be in the previous block.
        let first_line_start =
            if start == 0 { 0 } else { block.iter().position(|byte| *byte == b'\n').map_or(block.len(), |at| at + 1) };
        if !block.get(first_line_start..).unwrap_or_default().rsplit(|byte| *byte == b'\n').all(&mut on_line) {
            return Ok(());
        }
        block.truncate(first_line_start);
        (partial_line, end) = (block, start);
    }
    Ok(())
}

impl Entry {
    /// Returns whether one of its texts contains `text`, which must be in lower case.
    pub fn contains_text(&self, text: &str) -> bool {
        text.is_empty() || [&self.who, &self.what, &self.result].iter().any(|part| part.to_lowercase().contains(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kick(user: &str) -> Action {
        Action::Kick { user: user.into() }
    }

    fn describe_action(action: &Action) -> String {
        match action {
            Action::Kick { user } => format!("disconnected {}", user.0),
            _ => "upgraded the node".to_owned(),
        }
    }

    /// The file has lines of release 0.2, of a later release, and of this release.
    #[test]
    fn reads_entries_of_older_and_newer_releases() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("api")).unwrap();
        let old = "{\"at_ms\":1,\"who\":\"ann\",\"what\":\"ban eve for 24 h\",\"result\":\"eve is banned.\"}\n";
        let later = "{\"at_ms\":2,\"who\":\"ann\",\"what\":\"praised \
            eve\",\"result\":\"\",\"deed\":{\"kind\":\"praise\",\"user\":\"eve\"},\"x\":1}\n";
        fs::write(dir.path().join("api/ledger"), format!("{old}{later}")).unwrap();
        let audit_log = AuditLog::open(dir.path(), describe_action);
        audit_log.record("ann", &kick("eve"), "");
        let entries = audit_log.read(|_| true, i64::MAX, 9);
        let summarize = |entry: &Entry| (entry.what.clone(), entry.action.clone());
        let expected = [("disconnected eve", Some(kick("eve"))), ("praised eve", None), ("ban eve for 24 h", None)];
        assert_eq!(
            entries.iter().map(summarize).collect::<Vec<_>>(),
            expected.map(|(what, action)| (what.to_owned(), action))
        );
        // Earlier releases show only these fields.
        let line = fs::read_to_string(dir.path().join("api/ledger")).unwrap();
        assert!(
            line.ends_with(
                "\"what\":\"disconnected eve\",\"result\":\"\",\"deed\":{\"kind\":\"kick\",\"user\":\"eve\"}}\n"
            ),
            "{line}"
        );
    }

    fn search(audit_log: &AuditLog, text: &str) -> Vec<String> {
        audit_log
            .read(|entry| entry.contains_text(text), i64::MAX, 10)
            .into_iter()
            .map(|entry| format!("{} {}", entry.who, entry.what))
            .collect()
    }

    #[test]
    fn appends_after_a_torn_last_line() {
        let dir = tempfile::tempdir().unwrap();
        let audit_log = AuditLog::open(dir.path(), describe_action);
        audit_log.record("ann", &kick("Bob"), "done");
        let mut file = OpenOptions::new().append(true).open(dir.path().join("api/ledger")).unwrap();
        file.write_all(b"{\"at_ms\":1,\"who\":\"li").unwrap();
        let reopened = AuditLog::open(dir.path(), describe_action);
        reopened.record("backend", &kick("g1"), "200");
        reopened.record("ann", &Action::Upgrade {}, "");
        assert_eq!(search(&reopened, ""), ["ann upgraded the node", "backend disconnected g1", "ann disconnected Bob"]);
        assert_eq!(
            (search(&reopened, "bob").len(), search(&reopened, "200")),
            (1, vec!["backend disconnected g1".to_owned()])
        );
        assert_eq!(reopened.read(|_| true, i64::MAX, 1).len(), 1);
    }

    #[test]
    fn reads_lines_across_block_boundaries() {
        let dir = tempfile::tempdir().unwrap();
        let audit_log = AuditLog::open(dir.path(), describe_action);
        let long = |n: usize| "x".repeat(n * 7_919 % 150_000);
        (0..40).for_each(|n| audit_log.record("ann", &kick(&n.to_string()), long(n)));
        let entries = audit_log.read(|_| true, i64::MAX, 100);
        let expected: Vec<_> = (0..40).rev().map(|n| (format!("disconnected {n}"), long(n).len())).collect();
        assert_eq!(entries.into_iter().map(|entry| (entry.what, entry.result.len())).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn rotates_the_file_at_the_size_limit() {
        let dir = tempfile::tempdir().unwrap();
        let audit_log = AuditLog::open(dir.path(), describe_action);
        let long = "x".repeat(usize::try_from(AUDIT_LOG_BYTES_MAX).unwrap());
        audit_log.record("ann", &kick("first"), &long);
        audit_log.record("ann", &kick("second"), "");
        assert_eq!(search(&audit_log, ""), ["ann disconnected second", "ann disconnected first"]);
        assert!(fs::metadata(dir.path().join("api/ledger")).unwrap().len() < 200);
    }
}
