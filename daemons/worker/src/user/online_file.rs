//! File of the connections that were reported to backends. When a gateway and this worker crash together, only this
//! file shows which connections still have to be reported as ended.
//!
//! `<data>/online/<instance>` begins with a header. Then come frames: length, CRC-32, and changes in the order in which
//! they happened. Reading stops at a frame that a crash has truncated. The file is rewritten at each start, after a
//! failure, and when most of its entries are outdated. Sample: `testdata/online`.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use hashbrown::HashMap;
use wk_link::codec::{DecodeError, Reader, put_text};
use wk_os::file::{self, MODE_DEFAULT};
use wk_telemetry::{Damaged, LogRateLimiter};
use wk_types::{ConnId, DeviceFlag};

use crate::limits::ONLINE_FILE_STALE_MAX;

/// Name and version of the format.
const MAGIC: &[u8; 8] = b"wkroll\0\x01";
/// Name of the file in reports of damage.
const DESCRIPTION: &str = "file of connections";
const OP_INSERT: u8 = 1;
const OP_REMOVE: u8 = 0;

static FAILURE_LOG: LogRateLimiter = LogRateLimiter::every(std::time::Duration::from_secs(5));

/// Connection in the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OnlineEntry {
    pub conn: ConnId,
    /// Device class.
    pub device_flag: DeviceFlag,
    pub uid: Arc<str>,
}

/// File of reported connections, with the changes that are not on disk yet.
#[derive(Debug)]
pub struct OnlineFile {
    path: Arc<PathBuf>,
    conns: HashMap<ConnId, (DeviceFlag, Arc<str>)>,
    /// Encoded changes that wait for the next write.
    changes: BytesMut,
    /// Number of changes in the file.
    records_in_file: usize,
    /// Counters of changes. `last_seq`: all so far. `written_seq`: those on disk. `writing_seq`: those on disk once the
    /// current write has finished.
    last_seq: u64,
    written_seq: u64,
    writing_seq: Option<u64>,
    /// The next write has to replace the file.
    rewrite: bool,
}

/// Write to disk. Runs on a thread for blocking calls.
#[derive(Debug)]
pub struct FileWrite {
    path: Arc<PathBuf>,
    bytes: Vec<u8>,
    rewrite: bool,
}

impl OnlineFile {
    /// Opens the file of the previous process. Also returns its connections.
    pub fn open(path: PathBuf) -> (Self, Vec<OnlineEntry>) {
        let conns = match std::fs::read(&path) {
            Ok(bytes) => decode_file(&bytes),
            Err(err) if err.kind() == io::ErrorKind::NotFound => HashMap::new(),
            Err(err) => {
                tracing::warn!(%err, path = %path.display(),
                    "cannot read the file of connections: backends may miss offline events");
                HashMap::new()
            }
        };
        let file = Self {
            path: Arc::new(path),
            conns,
            changes: BytesMut::new(),
            records_in_file: 0,
            last_seq: 0,
            written_seq: 0,
            writing_seq: None,
            rewrite: true,
        };
        let entries = file.entries().collect();
        (file, entries)
    }

    /// Adds a connection that is going to be reported. It is on disk when [`OnlineFile::written_seq`] reaches the
    /// returned number.
    pub fn insert(&mut self, conn: ConnId, flag: DeviceFlag, uid: &Arc<str>) -> u64 {
        if self.conns.insert(conn, (flag, Arc::clone(uid))).is_none() {
            encode_insert(&mut self.changes, conn, flag, uid);
            self.records_in_file += 1;
            self.last_seq += 1;
        }
        self.last_seq
    }

    /// Removes a connection whose end was reported, or that belongs to another worker now.
    pub fn remove(&mut self, conn: ConnId) {
        if self.conns.remove(&conn).is_some() {
            self.changes.put_u8(OP_REMOVE);
            self.changes.put_u64_le(conn.0);
            self.records_in_file += 1;
            self.last_seq += 1;
        }
    }

    pub fn contains(&self, conn: ConnId) -> bool {
        self.conns.contains_key(&conn)
    }

    pub fn entries(&self) -> impl Iterator<Item = OnlineEntry> {
        self.conns.iter().map(|(conn, (flag, uid))| OnlineEntry {
            conn: *conn,
            device_flag: *flag,
            uid: Arc::clone(uid),
        })
    }

    /// Number of changes on disk.
    pub fn written_seq(&self) -> u64 {
        self.written_seq
    }

    /// True while a write is in progress.
    pub fn is_writing(&self) -> bool {
        self.writing_seq.is_some()
    }

    /// Next write; `None` if there is nothing to write, or a write is in progress.
    pub fn next_write(&mut self) -> Option<FileWrite> {
        if self.writing_seq.is_some() || self.written_seq == self.last_seq {
            return None;
        }
        self.writing_seq = Some(self.last_seq);
        let changes = std::mem::take(&mut self.changes);
        let rewrite =
            std::mem::take(&mut self.rewrite) || self.records_in_file > 2 * self.conns.len() + ONLINE_FILE_STALE_MAX;
        let bytes = if rewrite {
            self.records_in_file = self.conns.len();
            let mut snapshot = BytesMut::new();
            for (conn, (flag, uid)) in &self.conns {
                encode_insert(&mut snapshot, *conn, *flag, uid);
            }
            [MAGIC.as_slice(), &encode_frame(&snapshot)].concat()
        } else {
            encode_frame(&changes)
        };
        Some(FileWrite { path: Arc::clone(&self.path), bytes, rewrite })
    }

    /// Handles the result of a write. Connections are reported to backends even if it has failed.
    pub fn finish_write(&mut self, outcome: io::Result<()>) {
        self.written_seq = self.writing_seq.take().unwrap_or(self.written_seq);
        if let Err(err) = outcome {
            self.rewrite = true;
            if let Some(suppressed) = FAILURE_LOG.check() {
                tracing::warn!(%err, path = %self.path.display(), suppressed,
                    "cannot save connections: backends may miss offline events");
            }
        }
    }
}

impl FileWrite {
    /// Returns when the data is on disk.
    ///
    /// # Errors
    /// The disk has failed. Then the file may end in the middle of a frame.
    pub fn run(self) -> io::Result<()> {
        if !self.rewrite {
            let mut file = OpenOptions::new().append(true).open(&*self.path)?;
            file.write_all(&self.bytes)?;
            return file.sync_data();
        }
        std::fs::create_dir_all(self.path.parent().unwrap_or(Path::new(".")))?;
        file::replace(&self.path, MODE_DEFAULT, self.bytes)
    }
}

fn encode_insert(out: &mut BytesMut, conn: ConnId, flag: DeviceFlag, uid: &str) {
    out.put_u8(OP_INSERT);
    out.put_u64_le(conn.0);
    out.put_u8(flag.0);
    put_text(out, uid);
}

fn encode_frame(changes: &[u8]) -> Vec<u8> {
    let len = u32::try_from(changes.len()).unwrap_or(u32::MAX);
    [&len.to_le_bytes(), &crc32fast::hash(changes).to_le_bytes(), changes].concat()
}

/// Applies all complete frames of the file, and returns the connections that remain.
fn decode_file(bytes: &[u8]) -> HashMap<ConnId, (DeviceFlag, Arc<str>)> {
    let mut conns = HashMap::new();
    let Some(mut rest) = bytes.strip_prefix(MAGIC).map(Reader::new) else {
        // The last byte is the version. Another version is not damage.
        if !bytes.starts_with(&MAGIC[..MAGIC.len() - 1]) {
            Damaged::File.report(DESCRIPTION, "unknown header");
        }
        return conns;
    };
    while let Ok(changes) = next_frame(&mut rest) {
        let mut changes = Reader::new(changes);
        while let Ok((conn, entry)) = decode_change(&mut changes) {
            match entry {
                Some(entry) => drop(conns.insert(conn, entry)),
                None => drop(conns.remove(&conn)),
            }
        }
    }
    conns
}

fn next_frame<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], DecodeError> {
    let len = reader.u32("length")?;
    let checksum = reader.u32("checksum")?;
    let changes = reader.take(len as usize, "changes")?;
    if crc32fast::hash(changes) == checksum {
        return Ok(changes);
    }
    // A crash can only affect the last frame.
    if !reader.is_empty() {
        Damaged::File.report(DESCRIPTION, "wrong checksum");
    }
    Err(DecodeError::OutOfRange("checksum"))
}

type Change = (ConnId, Option<(DeviceFlag, Arc<str>)>);

fn decode_change(reader: &mut Reader<'_>) -> Result<Change, DecodeError> {
    let op = reader.u8("change")?;
    let conn = ConnId(reader.u64("conn")?);
    Ok((conn, if op == OP_INSERT { Some((DeviceFlag(reader.u8("flag")?), reader.text("uid")?.into())) } else { None }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(entries: Vec<OnlineEntry>) -> Vec<String> {
        let mut lines: Vec<String> = entries
            .into_iter()
            .map(|entry| format!("{}-{}-{}", entry.uid, entry.device_flag.0, entry.conn.0))
            .collect();
        lines.sort_unstable();
        lines
    }

    fn flush(file: &mut OnlineFile) {
        while let Some(write) = file.next_write() {
            assert!(file.next_write().is_none(), "one at a time");
            file.finish_write(write.run());
        }
    }

    #[test]
    fn reopen_restores_conns_and_ignores_torn_frame() {
        let dir = tempfile::tempdir().expect("temp dir");
        let path = dir.path().join("online/worker.user@0");
        let (mut file, entries) = OnlineFile::open(path.clone());
        assert!(entries.is_empty());
        let ann = Arc::from("ann");
        let ben = Arc::from("ben-é");
        assert_eq!(
            (
                file.insert(ConnId(1), DeviceFlag(0), &ann),
                file.insert(ConnId(2), DeviceFlag(1), &ben),
                file.written_seq()
            ),
            (1, 2, 0)
        );
        flush(&mut file);
        assert_eq!((file.insert(ConnId(2), DeviceFlag(1), &ben), file.written_seq()), (2, 2), "known already");
        file.insert(ConnId(3), DeviceFlag(2), &ann);
        flush(&mut file);
        file.remove(ConnId(1));
        flush(&mut file);
        let (mut reopened, entries) = OnlineFile::open(path.clone());
        assert_eq!(describe(entries), ["ann-2-3", "ben-é-1-2"]);
        // A power cut leaves half of the last frame.
        let bytes = std::fs::read(&path).expect("the file");
        std::fs::write(&path, &bytes[..bytes.len() - 1]).expect("the file");
        assert_eq!(describe(OnlineFile::open(path.clone()).1), ["ann-0-1", "ann-2-3", "ben-é-1-2"]);
        // The next process writes a file of its own.
        reopened.remove(ConnId(3));
        flush(&mut reopened);
        assert_eq!(describe(OnlineFile::open(path).1), ["ben-é-1-2"]);
    }

    #[test]
    fn file_is_compacted_and_write_failure_does_not_block() {
        let dir = tempfile::tempdir().expect("temp dir");
        let path = dir.path().join("online");
        let mut file = OnlineFile::open(path.clone()).0;
        let uid = Arc::from("ann");
        for conn in 0..20 * ONLINE_FILE_STALE_MAX as u64 {
            file.insert(ConnId(conn), DeviceFlag(0), &uid);
            file.remove(ConnId(conn));
            if conn % 100 == 0 {
                flush(&mut file);
            }
        }
        assert!(std::fs::metadata(&path).expect("the file").len() < 40 * ONLINE_FILE_STALE_MAX as u64);
        let last_seq = file.insert(ConnId(7), DeviceFlag(0), &uid);
        assert!(file.next_write().is_some());
        file.finish_write(Err(io::ErrorKind::StorageFull.into()));
        assert_eq!(file.written_seq(), last_seq);
        file.insert(ConnId(8), DeviceFlag(0), &uid);
        flush(&mut file);
        assert_eq!(describe(OnlineFile::open(path).1), ["ann-0-7", "ann-0-8"]);
    }

    #[test]
    fn matches_v1_golden_file() {
        let sample = include_bytes!("../../testdata/online/v1/roll");
        let conns = decode_file(sample);
        let entries =
            conns.into_iter().map(|(conn, (device_flag, uid))| OnlineEntry { conn, device_flag, uid }).collect();
        assert_eq!(describe(entries), ["ben-1-2"]);
        let mut changes = BytesMut::new();
        encode_insert(&mut changes, ConnId(1), DeviceFlag(0), "ann");
        encode_insert(&mut changes, ConnId(2), DeviceFlag(1), "ben");
        let first = encode_frame(&changes);
        let second = encode_frame(&[OP_REMOVE, 1, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!([MAGIC.as_slice(), &first, &second].concat(), sample);
        assert!(decode_file(b"wkroll\0\x02").is_empty());
        assert!(decode_file(b"").is_empty());
    }
}
