//! Free space on the disks with the acknowledged data of the node.

use std::io;
use std::path::{Path, PathBuf};

/// Hysteresis: a full disk counts as full until the free space exceeds the reserve by 1/8. This keeps the state from flapping while files are created
/// and deleted.
const BACK_AGAIN: u64 = 8;

/// Space on the disk that contains a given folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// The folder, which may not exist yet.
    pub folder: PathBuf,
    /// Space that this process can still write. Unit: bytes.
    pub free: u64,
    /// Space that files use. `used + free` can be less than `size`, because some space is reserved for root. Unit: bytes.
    pub used: u64,
    /// Size of the whole disk. Unit: bytes.
    pub size: u64,
}

impl Disk {
    /// Reads the space of the disk that contains `folder`. If the folder does not exist, its nearest existing parent is used.
    ///
    /// # Errors
    /// The kernel returned an error.
    pub fn of(folder: &Path) -> io::Result<Self> {
        let there = folder.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
        let stat = rustix::fs::statvfs(there)?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        let used = bytes(stat.f_blocks.saturating_sub(stat.f_bfree));
        Ok(Self { folder: folder.into(), free: bytes(stat.f_bavail), used, size: bytes(stat.f_blocks) })
    }

    /// True when less than `reserve` bytes are free. `full` is the previous result.
    pub fn is_full(&self, reserve: u64, full: bool) -> bool {
        self.free < reserve.saturating_add(if full { reserve / BACK_AGAIN } else { 0 })
    }

    /// Returns a text for operators about a full disk: which disk, how full, and what to do.
    pub fn explain(&self, reserve: u64) -> String {
        let (folder, mb) = (self.folder.display(), |bytes: u64| bytes >> 20);
        let small = if self.size / 2 < reserve {
            format!(", or lower storage.diskReserve: the whole disk has {} MB", mb(self.size))
        } else {
            String::new()
        };
        format!(
            "the disk of {folder} is nearly full: {} MB free, storage.diskReserve keeps {} MB; no message is stored here until there is room. Delete or move files, or enlarge the disk{small}",
            mb(self.free),
            mb(reserve)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_named_with_what_to_do_and_does_not_flap() {
        let disk = |free: u64, size: u64| Disk { folder: "/srv/raft".into(), free: free << 20, used: 0, size: size << 20 };
        let reserve = 800_u64 << 20;
        assert!(disk(799, 9000).is_full(reserve, false) && !disk(800, 9000).is_full(reserve, false));
        assert!(disk(899, 9000).is_full(reserve, true) && !disk(900, 9000).is_full(reserve, true));
        let text = disk(799, 9000).explain(reserve);
        assert!(text.contains("disk of /srv/raft") && text.contains("799 MB free") && !text.contains("lower"), "{text}");
        assert!(disk(500, 1000).explain(reserve).contains("lower storage.diskReserve: the whole disk has 1000 MB"));
    }

    #[test]
    fn a_folder_that_is_not_there_yet_has_the_disk_above_it() {
        let here = Disk::of(Path::new("/proc/none/at/all")).unwrap();
        assert_eq!((here.folder.as_path(), here.free), (Path::new("/proc/none/at/all"), 0));
        let root = Disk::of(Path::new("/")).unwrap();
        assert!(root.size > 0 && root.used + root.free <= root.size);
    }
}
