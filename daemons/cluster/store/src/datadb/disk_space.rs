//! Disk space for snapshots of groups. If a snapshot filled the disk, no message could be stored any more, and the
//! process would end.

use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Instant;

use parking_lot::Mutex;
use wk_os::disk::DiskSpace;

use super::DataDb;
use crate::error::StoreError;
use crate::limits::SNAPSHOT_RETRY_DELAY;

/// Limits for snapshots, and the last refusal.
#[derive(Debug)]
pub(super) struct DiskGuard {
    /// Disk space that must stay free. Unit: bytes.
    reserve_bytes: u64,
    /// When a snapshot last did not fit, and the reason.
    last_refusal: Mutex<Option<(Instant, String)>>,
}

impl DiskGuard {
    pub(super) fn new(reserve_bytes: u64) -> Self {
        Self { reserve_bytes, last_refusal: Mutex::default() }
    }

    fn active_refusal(&self, now: Instant) -> Option<String> {
        let last_refusal = self.last_refusal.lock();
        last_refusal
            .as_ref()
            .filter(|(at, _)| now.duration_since(*at) < SNAPSHOT_RETRY_DELAY)
            .map(|(_, reason)| reason.clone())
    }
}

impl DataDb {
    /// Reason why snapshots of groups are refused at the moment, for the operator. `None`: they are accepted.
    pub fn snapshot_refusal(&self) -> Option<String> {
        // A snapshot would not remove the damaged file, and its installation might have to read it.
        if self.has_damage() {
            return Some("takes no snapshots while its database is damaged".to_owned());
        }
        self.inner.disk_guard.active_refusal(Instant::now())
    }

    /// Checks that the disk has space for `bytes` more bytes of a snapshot. If not, further snapshots are refused for a
    /// while.
    pub(super) fn ensure_space_for(&self, bytes: u64) -> Result<(), StoreError> {
        let guard = &self.inner.disk_guard;
        let needed = guard.reserve_bytes.saturating_add(bytes);
        // If the free space is unknown, the snapshot goes on until a write fails.
        let Some(disk_space) = DiskSpace::for_dir(self.path()).ok().filter(|disk_space| disk_space.free_bytes < needed)
        else {
            return Ok(());
        };
        let mb = |bytes: u64| bytes >> 20;
        let reason = format!(
            "the disk of {} has no space for its replicas: after {} MB were received, {} MB were free, but {} MB must \
             be free, including storage.diskReserve. Delete or move files, or enlarge the disk. The snapshot is \
             retried every {} minutes",
            disk_space.dir.display(),
            mb(self.inner.staged_bytes.load(Ordering::Relaxed)),
            mb(disk_space.free_bytes),
            mb(needed),
            SNAPSHOT_RETRY_DELAY.as_secs() / 60
        );
        *guard.last_refusal.lock() = Some((Instant::now(), reason.clone()));
        Err(StoreError::DiskFull { reason })
    }
}

/// Whether hard links to the database files in `db_dir` can be created in `dir`.
pub fn can_hard_link(db_dir: &Path, dir: &Path) -> bool {
    let link = dir.join("CURRENT");
    fs::hard_link(db_dir.join("CURRENT"), &link).and_then(|()| fs::remove_file(link)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_expires_after_retry_delay() {
        let guard = DiskGuard::new(0);
        let started = Instant::now();
        assert_eq!(guard.active_refusal(started), None);
        *guard.last_refusal.lock() = Some((started, "full".into()));
        assert_eq!(guard.active_refusal(started + SNAPSHOT_RETRY_DELAY / 2).as_deref(), Some("full"));
        assert_eq!(guard.active_refusal(started + SNAPSHOT_RETRY_DELAY), None);
    }

    #[test]
    fn can_hard_link_probes_with_the_current_file() {
        let root = tempfile::tempdir().unwrap();
        let [db_dir, dir] = ["data", "backup"].map(|name| root.path().join(name));
        [&db_dir, &dir].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
        assert!(!can_hard_link(&db_dir, &dir));
        fs::write(db_dir.join("CURRENT"), "").unwrap();
        assert!(can_hard_link(&db_dir, &dir), "the check removes its test link");
        assert!(can_hard_link(&db_dir, &dir), "the check removes its test link");
    }
}
