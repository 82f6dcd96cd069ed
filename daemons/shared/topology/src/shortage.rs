//! Temporary conditions in which a node cannot write, although none of its data is damaged
//! (`docs/operate/recovery.md`, "A full disk").

use std::path::Path;

use rustix::fs::{Mode, OFlags, StatVfsMountFlags};
use rustix::io::Errno;
use wk_proto::{Reason, reasons};

/// Free space that a start or a small flush needs. Unit: bytes.
const FREE_BYTES_MIN: u64 = 2 << 20;
/// Free inodes that a start or a flush needs.
const FREE_INODES_MIN: u64 = 64;

/// What the node lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Shortage {
    Space,
    Quota,
    Inodes,
    Descriptors,
    ReadOnlyMount,
}

impl Shortage {
    /// Checks whether new files with `bytes` can be written in `dir`. A quota shows only in errors.
    pub fn detect(dir: &Path, bytes: u64) -> Option<Self> {
        let disk = match rustix::fs::open(dir, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
            Ok(handle) => rustix::fs::fstatvfs(handle).ok()?,
            Err(Errno::MFILE | Errno::NFILE) => return Some(Self::Descriptors),
            Err(_) => return None,
        };
        // A file system without a limit reports a total of 0.
        if disk.f_flag.contains(StatVfsMountFlags::RDONLY) {
            Some(Self::ReadOnlyMount)
        } else if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < bytes + FREE_BYTES_MIN {
            Some(Self::Space)
        } else if disk.f_files > 0 && disk.f_favail < FREE_INODES_MIN {
            Some(Self::Inodes)
        } else {
            None
        }
    }

    /// Recognises the cause in the text of an error, because RocksDB reports no error numbers.
    pub fn from_error_text(text: &str) -> Option<Self> {
        let causes = [
            ("No space left on device", Self::Space),
            ("Disk quota exceeded", Self::Quota),
            ("Too many open files", Self::Descriptors),
            ("Read-only file system", Self::ReadOnlyMount),
        ];
        causes.into_iter().find(|(cause, _)| text.contains(cause)).map(|(_, shortage)| shortage)
    }

    /// The cause and the remedy, for the operator.
    pub fn describe(self, dir: &Path) -> Reason {
        match self {
            Self::Space => reasons::no_space(dir.display()),
            Self::Quota => reasons::no_quota(dir.display()),
            Self::Inodes => reasons::no_inodes(dir.display()),
            Self::Descriptors => reasons::no_descriptors(),
            Self::ReadOnlyMount => reasons::read_only_mount(dir.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognises_the_texts_of_the_system() {
        let cases = [
            (Errno::NOSPC, Some(Shortage::Space)),
            (Errno::DQUOT, Some(Shortage::Quota)),
            (Errno::MFILE, Some(Shortage::Descriptors)),
            (Errno::NFILE, Some(Shortage::Descriptors)),
            (Errno::ROFS, Some(Shortage::ReadOnlyMount)),
            (Errno::IO, None),
        ];
        for (errno, expected) in cases {
            assert_eq!(Shortage::from_error_text(&errno.to_string()), expected, "{errno}");
        }
    }
}
