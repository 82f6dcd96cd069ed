//! Stops a backup that uses up the disk of the database.
//!
//! A backup begins with hard links, which need almost no space. But files that the node removes stay on disk until its
//! end, and the caller may write to the same disk. So the limit depends on the free space at the start: a disk that is
//! full already allows a backup that does not make it much fuller.

use std::io;
use std::path::{Path, PathBuf};

use wk_os::disk::DiskSpace;

use crate::limits::{BACKUP_MARGIN_DIVISOR, BACKUP_SHARE_DIVISOR, UNTOUCHED_RESERVE_DIVISOR};

/// Checks the free space on the disk of the database. If that cannot be read, the backup continues: the maintenance
/// task also monitors the disk.
#[derive(Debug, Clone)]
pub(super) struct DiskGuard {
    pub(super) dir: PathBuf,
    start_free_bytes: u64,
    /// The backup stops when less space is free. Unit: bytes.
    floor_bytes: u64,
    rescue: bool,
}

/// Writes that the node refuses for lack of space. The free space does not tell, because a refusal has a hysteresis.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RefusedWrites {
    None,
    Messages,
    All,
}

impl DiskGuard {
    /// Measures the free space for a backup that begins now. `reserve_bytes`: `storage.diskReserve`.
    pub(super) fn start(dir: &Path, reserve_bytes: u64, refused: RefusedWrites, rescue: bool) -> Self {
        let start_free_bytes = DiskSpace::for_dir(dir).map_or(0, |disk| disk.free_bytes);
        let floor_bytes = floor_bytes(start_free_bytes, reserve_bytes, refused, rescue);
        Self { dir: dir.to_owned(), start_free_bytes, floor_bytes, rescue }
    }

    #[cfg(test)]
    pub(super) fn with_floor(dir: &Path, floor_bytes: u64) -> Self {
        Self { floor_bytes, ..Self::start(dir, 0, RefusedWrites::None, false) }
    }

    /// Checks that enough disk space is free to continue.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`], with a text for the operator.
    pub(super) fn check(&self) -> io::Result<()> {
        let Some(free_mb) = self.free_mb_if_below(self.floor_bytes) else { return Ok(()) };
        let dir = self.dir.display();
        let start_mb = self.start_free_bytes >> 20;
        let rescue_hint = if self.rescue { "" } else { ". `wkctl backup --rescue` may use more of the disk" };
        let text = format!(
            "the free space on the disk of {dir} has fallen from {start_mb} MB to {free_mb} MB during the backup, and \
             the node needs the rest (storage.diskReserve). Deleted files keep using space until a backup ends. Write \
             the backup to another disk, free some space, or try again{rescue_hint}"
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }

    /// Like [`Self::check`], but also requires space for a copy of the database. `db_bytes`: size of the database.
    ///
    /// # Errors
    /// See [`Self::check`].
    pub(super) fn check_for_copy(&self, db_bytes: u64) -> io::Result<()> {
        let needed_bytes = self.floor_bytes.saturating_add(db_bytes);
        let Some(free_mb) = self.free_mb_if_below(needed_bytes) else { return Ok(()) };
        let dir = self.dir.display();
        let needed_mb = needed_bytes >> 20;
        let text = format!(
            "the disk of {dir} has {free_mb} MB left, and a backup needs {needed_mb} MB: the state has to be copied \
             first, because its files cannot be linked here. Free some disk space, or set supervisor.sandbox to false \
             (on Linux 5.13 to 5.18 it forbids links)"
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }

    fn free_mb_if_below(&self, bytes: u64) -> Option<u64> {
        let free_bytes = DiskSpace::for_dir(&self.dir).ok()?.free_bytes;
        if free_bytes < bytes { Some(free_bytes >> 20) } else { None }
    }
}

/// Free space below which a backup stops, if it began with `free_bytes`. An ordinary backup never causes the refusal of
/// a write that was accepted at its start. A rescue may, but no backup fills the disk.
fn floor_bytes(free_bytes: u64, reserve_bytes: u64, refused: RefusedWrites, rescue: bool) -> u64 {
    let untouched_bytes = reserve_bytes / UNTOUCHED_RESERVE_DIVISOR;
    if rescue {
        return untouched_bytes.min(free_bytes / 2);
    }
    let next_limit = if refused == RefusedWrites::None && free_bytes > reserve_bytes {
        reserve_bytes
    } else if refused != RefusedWrites::All && free_bytes > untouched_bytes {
        untouched_bytes
    } else {
        0
    };
    let share_bytes = (reserve_bytes / BACKUP_SHARE_DIVISOR).min((free_bytes - next_limit) / 2);
    let usual_floor = reserve_bytes.saturating_add(reserve_bytes / BACKUP_MARGIN_DIVISOR);
    usual_floor.min(free_bytes - share_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_may_always_use_some_space_but_crosses_no_limit() {
        let cases = [
            ("plenty", RefusedWrites::None, 9000, 1000, 200),
            ("below the usual floor", RefusedWrites::None, 900, 850, 200),
            ("just enough for messages", RefusedWrites::None, 802, 801, 200),
            ("messages are still refused", RefusedWrites::Messages, 802, 702, 200),
            ("messages are about to be refused", RefusedWrites::None, 700, 600, 200),
            ("messages are refused", RefusedWrites::Messages, 700, 600, 200),
            ("just enough for account writes", RefusedWrites::Messages, 240, 220, 120),
            ("all writes are still refused", RefusedWrites::All, 202, 102, 101),
            ("all writes are refused", RefusedWrites::All, 100, 50, 50),
            ("nothing", RefusedWrites::All, 0, 0, 0),
        ];
        for (case, refused, free, ordinary, rescue) in cases {
            assert_eq!(floor_bytes(free, 800, refused, false), ordinary, "{case}");
            assert_eq!(floor_bytes(free, 800, refused, true), rescue, "{case}");
        }
    }

    #[test]
    fn database_copy_needs_additional_disk_space() {
        let dir = tempfile::tempdir().unwrap();
        let disk_guard = DiskGuard::start(dir.path(), 0, RefusedWrites::None, false);
        assert!(disk_guard.check().is_ok());
        assert!(disk_guard.check_for_copy(0).is_ok());
        assert_eq!(disk_guard.check_for_copy(u64::MAX).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
