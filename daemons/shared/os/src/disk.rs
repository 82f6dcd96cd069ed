//! Free space on the disks with the acknowledged data of the node.

use std::io;
use std::path::{Path, PathBuf};

/// Hysteresis: a full disk counts as full until the free space exceeds the reserve by 1/8. This keeps the state from
/// flapping while files are created and deleted.
const HYSTERESIS_DIVISOR: u64 = 8;

/// Space on the disk that contains a given folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskSpace {
    /// The folder, which may not exist yet.
    pub dir: PathBuf,
    /// Space that this process can still write. Unit: bytes.
    pub free_bytes: u64,
    /// Space that files use. `used + free` can be less than `total_bytes`, because some space is reserved for root.
    /// Unit: bytes.
    pub used_bytes: u64,
    /// Size of the whole disk. Unit: bytes.
    pub total_bytes: u64,
}

impl DiskSpace {
    /// Reads the space of the disk that contains `dir`. If the folder does not exist, its nearest existing parent is
    /// used.
    ///
    /// # Errors
    /// The kernel returned an error.
    pub fn for_dir(dir: &Path) -> io::Result<Self> {
        let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
        let stat = rustix::fs::statvfs(existing)?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        let used_bytes = bytes(stat.f_blocks.saturating_sub(stat.f_bfree));
        Ok(Self { dir: dir.into(), free_bytes: bytes(stat.f_bavail), used_bytes, total_bytes: bytes(stat.f_blocks) })
    }

    /// True when less than `reserve_bytes` bytes are free. `was_full` is the previous result.
    pub fn is_full(&self, reserve_bytes: u64, was_full: bool) -> bool {
        self.free_bytes < if was_full { resume_bytes(reserve_bytes) } else { reserve_bytes }
    }

    /// Free space from which a full disk accepts writes again, rounded up. Unit: MiB.
    pub fn resume_mb(reserve_bytes: u64) -> u64 {
        resume_bytes(reserve_bytes).div_ceil(1 << 20)
    }

    /// Returns a text for operators about a full disk: which disk, how full, and what to do.
    pub fn full_message(&self, reserve_bytes: u64) -> String {
        let dir = self.dir.display();
        let mb = |bytes: u64| bytes >> 20;
        let small_disk_hint = if self.total_bytes / 2 < reserve_bytes {
            format!(", or lower storage.diskReserve: the whole disk has {} MB", mb(self.total_bytes))
        } else {
            String::new()
        };
        format!(
            "the disk of {dir} is nearly full: {} MB free, storage.diskReserve keeps {} MB; no message is stored \
             here until {} MB are free. Delete or move files, or enlarge the disk{small_disk_hint}",
            mb(self.free_bytes),
            mb(reserve_bytes),
            Self::resume_mb(reserve_bytes)
        )
    }
}

fn resume_bytes(reserve_bytes: u64) -> u64 {
    reserve_bytes.saturating_add(reserve_bytes / HYSTERESIS_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_has_hysteresis_and_advice() {
        let disk_space = |free_mb: u64, total_mb: u64| DiskSpace {
            dir: "/srv/raft".into(),
            free_bytes: free_mb << 20,
            used_bytes: 0,
            total_bytes: total_mb << 20,
        };
        let reserve_bytes = 800_u64 << 20;
        assert!(disk_space(799, 9000).is_full(reserve_bytes, false));
        assert!(!disk_space(800, 9000).is_full(reserve_bytes, false));
        assert!(disk_space(899, 9000).is_full(reserve_bytes, true));
        assert!(!disk_space(900, 9000).is_full(reserve_bytes, true));
        let text = disk_space(799, 9000).full_message(reserve_bytes);
        assert!(text.contains("until 900 MB are free"), "{text}");
        assert!(text.contains("disk of /srv/raft"), "{text}");
        assert!(text.contains("799 MB free"), "{text}");
        assert!(!text.contains("lower"), "{text}");
        assert!(
            disk_space(500, 1000)
                .full_message(reserve_bytes)
                .contains("lower storage.diskReserve: the whole disk has 1000 MB")
        );
    }

    #[test]
    fn missing_folder_uses_its_nearest_parent() {
        let missing = DiskSpace::for_dir(Path::new("/proc/none/at/all")).unwrap();
        assert_eq!((missing.dir.as_path(), missing.free_bytes), (Path::new("/proc/none/at/all"), 0));
        let root = DiskSpace::for_dir(Path::new("/")).unwrap();
        assert!(root.total_bytes > 0);
        assert!(root.used_bytes + root.free_bytes <= root.total_bytes);
    }
}
