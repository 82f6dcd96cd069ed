//! Identifies the files of programs.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::process_table::ProgramId;

/// Identity of the file at this path. The default if there is none.
pub fn id_at(path: &Path) -> ProgramId {
    fs::metadata(path).map(|metadata| id_from(&metadata)).unwrap_or_default()
}

pub fn id_from(metadata: &Metadata) -> ProgramId {
    ProgramId {
        device: metadata.dev(),
        inode: metadata.ino(),
        size_bytes: metadata.size(),
        modified: (metadata.mtime(), metadata.mtime_nsec()),
    }
}
