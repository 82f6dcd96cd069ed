//! Disk space for copies of groups. If a copy filled the disk, no message could be stored any more, and the process would end.

use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Instant;

use parking_lot::Mutex;
use wk_config::Disk;

use super::DataDb;
use crate::error::StoreError;
use crate::limits::COPY_AGAIN_AFTER;

/// Limits for copies, and the last refusal.
#[derive(Debug)]
pub(super) struct Room {
    /// Disk space that must stay free. Unit: bytes.
    reserve_bytes: u64,
    /// When a copy last did not fit, and the reason.
    refused: Mutex<Option<(Instant, String)>>,
}

impl Room {
    pub(super) fn new(reserve_bytes: u64) -> Self {
        Self { reserve_bytes, refused: Mutex::default() }
    }

    fn refusal(&self, now: Instant) -> Option<String> {
        let refused = self.refused.lock();
        refused.as_ref().filter(|(at, _)| now.duration_since(*at) < COPY_AGAIN_AFTER).map(|(_, why)| why.clone())
    }
}

impl DataDb {
    /// Reason why copies of groups are refused at the moment, for the operator. `None`: they are accepted.
    pub fn refuses_copies(&self) -> Option<String> {
        self.inner.room.refusal(Instant::now())
    }

    /// Checks that the disk has space for `bytes` more bytes of a copy. If not, further copies are refused for a while.
    pub(super) fn room_for(&self, bytes: u64) -> Result<(), StoreError> {
        let room = &self.inner.room;
        let needed = room.reserve_bytes.saturating_add(bytes);
        // If the free space is unknown, the copy goes on until a write fails.
        let Some(disk) = Disk::of(self.path()).ok().filter(|disk| disk.free < needed) else { return Ok(()) };
        let mb = |bytes: u64| bytes >> 20;
        let why = format!(
            "the disk of {} has no room for its copies: after {} MB were received, {} MB were free, but {} MB must be free, including \
             storage.diskReserve. Delete or move files, or enlarge the disk. The copy is retried every {} minutes",
            disk.folder.display(),
            mb(self.inner.staged.load(Ordering::Relaxed)),
            mb(disk.free),
            mb(needed),
            COPY_AGAIN_AFTER.as_secs() / 60
        );
        *room.refused.lock() = Some((Instant::now(), why.clone()));
        Err(StoreError::Full { why })
    }
}

/// Whether hard links to the database files in `state` can be created in `folder`.
pub fn can_link(state: &Path, folder: &Path) -> bool {
    let link = folder.join("CURRENT");
    fs::hard_link(state.join("CURRENT"), &link).and_then(|()| fs::remove_file(link)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_did_not_fit_is_tried_again_later() {
        let (room, began) = (Room::new(0), Instant::now());
        assert_eq!(room.refusal(began), None);
        *room.refused.lock() = Some((began, "full".into()));
        assert_eq!(room.refusal(began + COPY_AGAIN_AFTER / 2).as_deref(), Some("full"));
        assert_eq!(room.refusal(began + COPY_AGAIN_AFTER), None);
    }

    #[test]
    fn links_are_tried_with_a_file_of_the_state() {
        let root = tempfile::tempdir().unwrap();
        let [state, folder] = ["data", "backup"].map(|name| root.path().join(name));
        [&state, &folder].into_iter().for_each(|folder| fs::create_dir(folder).unwrap());
        assert!(!can_link(&state, &folder));
        fs::write(state.join("CURRENT"), "").unwrap();
        assert!(can_link(&state, &folder) && can_link(&state, &folder), "nothing is left of the first try");
    }
}
