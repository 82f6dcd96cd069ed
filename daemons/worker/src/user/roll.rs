//! File of the connections that were reported to backends. When a gateway and this worker crash together, only this file shows which connections
//! still have to be reported as ended.
//!
//! `<data>/online/<instance>` begins with a header. Then come frames: length, CRC-32, and changes in the order in which they happened. Reading stops
//! at a frame that a crash has truncated. The file is rewritten at each start, after a failure, and when most of its entries are outdated. Sample:
//! `testdata/online`.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use hashbrown::HashMap;
use wk_link::codec::{DecodeError, Reader, put_text};
use wk_telemetry::RateLimited;
use wk_types::{ConnId, DeviceFlag};

use crate::limits::ROLL_SPARE;

/// Name and version of the format.
const HEAD: &[u8; 8] = b"wkroll\0\x01";
const CAME: u8 = 1;
const WENT: u8 = 0;

static FAILURES: RateLimited = RateLimited::every(std::time::Duration::from_secs(5));

/// Connection in the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seen {
    pub conn: ConnId,
    /// Device class.
    pub flag: DeviceFlag,
    pub uid: Arc<str>,
}

/// File of reported connections, with the changes that are not on disk yet.
#[derive(Debug)]
pub struct Roll {
    path: Arc<PathBuf>,
    there: HashMap<ConnId, (DeviceFlag, Arc<str>)>,
    /// Encoded changes that wait for the next write.
    changes: BytesMut,
    /// Number of changes in the file.
    in_file: usize,
    /// Counters of changes. `noted`: all so far. `written`: those on disk. `writing`: those on disk once the current write has finished.
    noted: u64,
    written: u64,
    writing: Option<u64>,
    /// The next write has to replace the file.
    anew: bool,
}

/// Write to disk. Runs on a thread for blocking calls.
#[derive(Debug)]
pub struct Write {
    path: Arc<PathBuf>,
    bytes: Vec<u8>,
    anew: bool,
}

impl Roll {
    /// Opens the file of the previous process. Also returns its connections.
    pub fn open(path: PathBuf) -> (Self, Vec<Seen>) {
        let there = match std::fs::read(&path) {
            Ok(bytes) => read(&bytes),
            Err(err) if err.kind() == io::ErrorKind::NotFound => HashMap::new(),
            Err(err) => {
                tracing::warn!(%err, path = %path.display(), "cannot read the file of connections: backends may miss offline events");
                HashMap::new()
            }
        };
        let seen = there.iter().map(|(conn, (flag, uid))| Seen { conn: *conn, flag: *flag, uid: Arc::clone(uid) }).collect();
        let path = Arc::new(path);
        (Self { path, there, changes: BytesMut::new(), in_file: 0, noted: 0, written: 0, writing: None, anew: true }, seen)
    }

    /// Adds a connection that is going to be reported. It is on disk when [`Roll::written`] reaches the returned number.
    pub fn came(&mut self, conn: ConnId, flag: DeviceFlag, uid: &Arc<str>) -> u64 {
        if self.there.insert(conn, (flag, Arc::clone(uid))).is_none() {
            put(&mut self.changes, conn, flag, uid);
            self.in_file += 1;
            self.noted += 1;
        }
        self.noted
    }

    /// Removes a connection whose end was reported, or that belongs to another worker now.
    pub fn went(&mut self, conn: ConnId) {
        if self.there.remove(&conn).is_some() {
            self.changes.put_u8(WENT);
            self.changes.put_u64_le(conn.0);
            self.in_file += 1;
            self.noted += 1;
        }
    }

    /// Number of changes on disk.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// True while a write is in progress.
    pub fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Next write; `None` if there is nothing to write, or a write is in progress.
    pub fn write(&mut self) -> Option<Write> {
        if self.writing.is_some() || self.written == self.noted {
            return None;
        }
        self.writing = Some(self.noted);
        let changes = std::mem::take(&mut self.changes);
        let anew = std::mem::take(&mut self.anew) || self.in_file > 2 * self.there.len() + ROLL_SPARE;
        let bytes = if anew {
            self.in_file = self.there.len();
            let mut all = BytesMut::new();
            self.there.iter().for_each(|(conn, (flag, uid))| put(&mut all, *conn, *flag, uid));
            [HEAD.as_slice(), &frame(&all)].concat()
        } else {
            frame(&changes)
        };
        Some(Write { path: Arc::clone(&self.path), bytes, anew })
    }

    /// Handles the result of a write. Connections are reported to backends even if it has failed.
    pub fn wrote(&mut self, outcome: io::Result<()>) {
        self.written = self.writing.take().unwrap_or(self.written);
        if let Err(err) = outcome {
            self.anew = true;
            if let Some(suppressed) = FAILURES.pass() {
                tracing::warn!(%err, path = %self.path.display(), suppressed, "cannot save connections: backends may miss offline events");
            }
        }
    }
}

impl Write {
    /// Returns when the data is on disk.
    ///
    /// # Errors
    /// The disk has failed. Then the file may end in the middle of a frame.
    pub fn run(self) -> io::Result<()> {
        if !self.anew {
            let mut file = OpenOptions::new().append(true).open(&*self.path)?;
            file.write_all(&self.bytes)?;
            return file.sync_data();
        }
        let folder = self.path.parent().unwrap_or(Path::new("."));
        std::fs::create_dir_all(folder)?;
        let new = self.path.with_extension("new");
        let mut file = File::create(&new)?;
        file.write_all(&self.bytes)?;
        file.sync_data()?;
        std::fs::rename(&new, &*self.path)?;
        File::open(folder)?.sync_all()
    }
}

fn put(out: &mut BytesMut, conn: ConnId, flag: DeviceFlag, uid: &str) {
    out.put_u8(CAME);
    out.put_u64_le(conn.0);
    out.put_u8(flag.0);
    put_text(out, uid);
}

fn frame(changes: &[u8]) -> Vec<u8> {
    let len = u32::try_from(changes.len()).unwrap_or(u32::MAX);
    [&len.to_le_bytes(), &crc32fast::hash(changes).to_le_bytes(), changes].concat()
}

/// Applies all complete frames of the file, and returns the connections that remain.
fn read(bytes: &[u8]) -> HashMap<ConnId, (DeviceFlag, Arc<str>)> {
    let mut there = HashMap::new();
    let Some(mut rest) = bytes.strip_prefix(HEAD).map(Reader::new) else { return there };
    while let Ok(changes) = next_frame(&mut rest) {
        let mut changes = Reader::new(changes);
        while let Ok((conn, seen)) = change(&mut changes) {
            match seen {
                Some(seen) => drop(there.insert(conn, seen)),
                None => drop(there.remove(&conn)),
            }
        }
    }
    there
}

fn next_frame<'a>(r: &mut Reader<'a>) -> Result<&'a [u8], DecodeError> {
    let (len, sum) = (r.u32("length")?, r.u32("checksum")?);
    let changes = r.take(len as usize, "changes")?;
    if crc32fast::hash(changes) == sum { Ok(changes) } else { Err(DecodeError::Range("checksum")) }
}

type Change = (ConnId, Option<(DeviceFlag, Arc<str>)>);

fn change(r: &mut Reader<'_>) -> Result<Change, DecodeError> {
    let (what, conn) = (r.u8("change")?, ConnId(r.u64("conn")?));
    Ok((conn, if what == CAME { Some((DeviceFlag(r.u8("flag")?), r.text("uid")?.into())) } else { None }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(seen: Vec<Seen>) -> Vec<String> {
        let mut names: Vec<String> = seen.into_iter().map(|seen| format!("{}-{}-{}", seen.uid, seen.flag.0, seen.conn.0)).collect();
        names.sort_unstable();
        names
    }

    fn save(roll: &mut Roll) {
        while let Some(write) = roll.write() {
            assert!(roll.write().is_none(), "one at a time");
            roll.wrote(write.run());
        }
    }

    #[test]
    fn a_next_life_finds_who_is_on_it() {
        let dir = tempfile::tempdir().expect("temp dir");
        let path = dir.path().join("online/worker.user@0");
        let (mut roll, seen) = Roll::open(path.clone());
        assert!(seen.is_empty());
        let (ann, ben) = (Arc::from("ann"), Arc::from("ben-é"));
        assert_eq!((roll.came(ConnId(1), DeviceFlag(0), &ann), roll.came(ConnId(2), DeviceFlag(1), &ben), roll.written()), (1, 2, 0));
        save(&mut roll);
        assert_eq!((roll.came(ConnId(2), DeviceFlag(1), &ben), roll.written()), (2, 2), "known already");
        roll.came(ConnId(3), DeviceFlag(2), &ann);
        save(&mut roll);
        roll.went(ConnId(1));
        save(&mut roll);
        let (mut next, seen) = Roll::open(path.clone());
        assert_eq!(names(seen), ["ann-2-3", "ben-é-1-2"]);
        // A power cut leaves half of the last frame.
        let whole = std::fs::read(&path).expect("the file");
        std::fs::write(&path, &whole[..whole.len() - 1]).expect("the file");
        assert_eq!(names(Roll::open(path.clone()).1), ["ann-0-1", "ann-2-3", "ben-é-1-2"]);
        // The next process writes a file of its own.
        next.went(ConnId(3));
        save(&mut next);
        assert_eq!(names(Roll::open(path).1), ["ben-é-1-2"]);
    }

    #[test]
    fn the_file_does_not_grow_with_time_and_a_full_disk_holds_nothing_up() {
        let dir = tempfile::tempdir().expect("temp dir");
        let path = dir.path().join("online");
        let (mut roll, uid) = (Roll::open(path.clone()).0, Arc::from("ann"));
        for conn in 0..20 * ROLL_SPARE as u64 {
            roll.came(ConnId(conn), DeviceFlag(0), &uid);
            roll.went(ConnId(conn));
            if conn % 100 == 0 {
                save(&mut roll);
            }
        }
        assert!(std::fs::metadata(&path).expect("the file").len() < 40 * ROLL_SPARE as u64);
        let noted = roll.came(ConnId(7), DeviceFlag(0), &uid);
        assert!(roll.write().is_some());
        roll.wrote(Err(io::ErrorKind::StorageFull.into()));
        assert_eq!(roll.written(), noted);
        roll.came(ConnId(8), DeviceFlag(0), &uid);
        save(&mut roll);
        assert_eq!(names(Roll::open(path).1), ["ann-0-7", "ann-0-8"]);
    }

    #[test]
    fn sample_v1() {
        let sample = include_bytes!("../../testdata/online/v1/roll");
        let there = read(sample);
        let seen = there.into_iter().map(|(conn, (flag, uid))| Seen { conn, flag, uid }).collect();
        assert_eq!(names(seen), ["ben-1-2"]);
        let mut changes = BytesMut::new();
        put(&mut changes, ConnId(1), DeviceFlag(0), "ann");
        put(&mut changes, ConnId(2), DeviceFlag(1), "ben");
        let (first, second) = (frame(&changes), frame(&[WENT, 1, 0, 0, 0, 0, 0, 0, 0]));
        assert_eq!([HEAD.as_slice(), &first, &second].concat(), sample);
        assert!(read(b"wkroll\0\x02").is_empty() && read(b"").is_empty());
    }
}
