//! Passes waiting notices, or the number of lost ones, from a process that ends to another worker of its pool. All
//! calls block.
//!
//! A process has the file `<data>/notices/<event>.<incarnation>` only while notices wait, and locks it. The file has
//! the number of notices that are lost if the process dies (8 bytes, little endian). At a stop, the notices follow as
//! one row of the spool. Whoever can lock a file takes it over, so it also works for a slot that never starts again.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use wk_journal::spool::{self, SpoolItem};
use wk_os::file::{MODE_PRIVATE, ignore_not_found, sync_dir};
use wk_telemetry::Damaged;
use wk_types::Incarnation;

use crate::limits::NOTICE_FILE_AGE_MAX;

const COUNT_BYTES: usize = 8;

/// Content of the file of a process that has ended.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Orphan {
    pub(super) items: Vec<SpoolItem>,
    pub(super) lost_count: u64,
}

#[derive(Debug)]
pub struct NoticeFile {
    dir: PathBuf,
    /// Start of the names of all files of this event.
    prefix: String,
    name: String,
    locked: Option<File>,
}

impl NoticeFile {
    pub fn new(dir: PathBuf, event: &str, incarnation: Incarnation) -> Self {
        Self { dir, prefix: format!("{event}."), name: format!("{event}.{incarnation:016x}"), locked: None }
    }

    /// Records how many notices are lost if this process dies.
    pub(super) fn set_at_risk(&mut self, count: u64) -> io::Result<()> {
        if count > 0 {
            return self.open()?.write_all_at(&count.to_le_bytes(), 0);
        }
        if self.locked.is_some() {
            ignore_not_found(fs::remove_file(self.dir.join(&self.name)))?;
            self.locked = None;
        }
        Ok(())
    }

    /// Saves the notices, and the number of losses that the metrics lack. After an error all count as lost.
    pub(super) fn save(&mut self, items: &[SpoolItem], lost_count: u64) -> io::Result<()> {
        self.set_at_risk(lost_count.saturating_add(items.len() as u64))?;
        if items.is_empty() {
            return Ok(());
        }
        let file = self.open()?;
        if let Err(err) = file.write_all_at(&spool::encode(items), COUNT_BYTES as u64) {
            file.set_len(COUNT_BYTES as u64)?;
            return Err(err);
        }
        file.write_all_at(&lost_count.to_le_bytes(), 0)?;
        file.sync_data()?;
        sync_dir(&self.dir)
    }

    /// Removes the files of all processes that have ended, because no endpoint wants their event any more.
    pub fn remove_orphans(&self) -> io::Result<()> {
        while let Some(Orphan { items, lost_count }) = self.take_orphan()? {
            tracing::warn!(
                notices = items.len(),
                lost_count,
                "saved webhook events are dropped: no endpoint wants them"
            );
        }
        Ok(())
    }

    /// Reads and removes one file of a process that has ended. `None`: there is none. A file that cannot be read is an
    /// error only if there is no other one.
    pub(super) fn take_orphan(&self) -> io::Result<Option<Orphan>> {
        let mut outcome = Ok(None);
        if !self.dir.exists() {
            return outcome;
        }
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if !entry.file_name().to_string_lossy().starts_with(&self.prefix) {
                continue;
            }
            match take_unlocked(&entry.path()) {
                Ok(orphan) => return Ok(Some(orphan)),
                // Its process runs, or another worker was faster.
                Err(err) if matches!(err.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::NotFound) => {}
                Err(err) => outcome = Err(err),
            }
        }
        outcome
    }

    fn open(&mut self) -> io::Result<&File> {
        if let Some(file) = self.locked.take() {
            return Ok(self.locked.insert(file));
        }
        // The file gets its name when it is locked, so that no other worker takes it.
        let temp_path = self.dir.join(format!(".{}", self.name));
        fs::create_dir_all(&self.dir)?;
        let file = File::options().write(true).create(true).truncate(true).mode(MODE_PRIVATE).open(&temp_path)?;
        file.try_lock()?;
        fs::rename(temp_path, self.dir.join(&self.name))?;
        Ok(self.locked.insert(file))
    }
}

/// Notices that are too old to be sent count as lost.
fn take_unlocked(path: &Path) -> io::Result<Orphan> {
    let mut file = File::open(path)?;
    file.try_lock()?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let age = file.metadata()?.modified()?.elapsed().unwrap_or_default();
    fs::remove_file(path)?;
    let orphan = decode(&bytes.into());
    if age > NOTICE_FILE_AGE_MAX {
        let lost_count = orphan.lost_count.saturating_add(orphan.items.len() as u64);
        return Ok(Orphan { items: Vec::new(), lost_count });
    }
    Ok(orphan)
}

/// A file that was cut off counts as at least one loss.
fn decode(bytes: &Bytes) -> Orphan {
    let lost_count = bytes.first_chunk().map_or(1, |count| u64::from_le_bytes(*count));
    if bytes.len() <= COUNT_BYTES {
        return Orphan { items: Vec::new(), lost_count };
    }
    match spool::decode(&bytes.slice(COUNT_BYTES..)) {
        Ok(items) => Orphan { items, lost_count },
        Err(err) => {
            Damaged::File.report("file of waiting notices", err);
            Orphan { items: Vec::new(), lost_count: lost_count.max(1) }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use wk_link::Kind;

    use super::*;

    #[test]
    fn file_is_taken_once_and_only_after_its_process_has_ended() {
        let dir = tempfile::tempdir().unwrap();
        let file = |event, incarnation| NoticeFile::new(dir.path().join("notices"), event, incarnation);
        let other_worker = file("msg.offline", 2);
        assert_eq!(other_worker.take_orphan().unwrap(), None);
        let mut crashing = file("msg.offline", 1);
        crashing.set_at_risk(3).unwrap();
        assert_eq!(other_worker.take_orphan().unwrap(), None);
        drop(crashing);
        assert_eq!(file("user.onlinestatus", 3).take_orphan().unwrap(), None);
        assert_eq!(other_worker.take_orphan().unwrap(), Some(Orphan { items: Vec::new(), lost_count: 3 }));
        assert_eq!(other_worker.take_orphan().unwrap(), None);
    }

    #[test]
    fn stop_saves_the_notices_instead_of_their_count() {
        let dir = tempfile::tempdir().unwrap();
        let items = vec![(Kind::Offline, Bytes::from_static(b"body"))];
        let mut stopping = NoticeFile::new(dir.path().into(), "msg.offline", 1);
        stopping.set_at_risk(1).unwrap();
        stopping.save(&items, 0).unwrap();
        let bytes = Bytes::from(fs::read(dir.path().join("msg.offline.0000000000000001")).unwrap());
        assert_eq!(bytes, [vec![0; COUNT_BYTES], spool::encode(&items)].concat());
        assert_eq!(decode(&bytes), Orphan { items, lost_count: 0 });
        assert_eq!(decode(&bytes.slice(..bytes.len() - 1)), Orphan { items: Vec::new(), lost_count: 1 });
    }

    #[test]
    fn old_notices_are_lost_and_an_unreadable_file_hides_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let file = |incarnation| NoticeFile::new(dir.path().into(), "msg.offline", incarnation);
        for number in 0..9 {
            fs::create_dir(dir.path().join(format!("msg.offline.folder{number}"))).unwrap();
        }
        let mut stopping = file(1);
        stopping.save(&[(Kind::Offline, Bytes::from_static(b"body"))], 2).unwrap();
        stopping.open().unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        drop(stopping);
        assert_eq!(file(2).take_orphan().unwrap(), Some(Orphan { items: Vec::new(), lost_count: 3 }));
        assert!(file(2).take_orphan().is_err());
    }

    #[test]
    fn no_file_is_left_when_nothing_waits() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = NoticeFile::new(dir.path().into(), "msg.offline", 1);
        file.set_at_risk(1).unwrap();
        file.save(&[], 0).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
