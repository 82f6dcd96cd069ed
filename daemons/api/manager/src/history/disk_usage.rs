//! Disk usage of files.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

/// Block size in which the kernel counts the size of files. Unit: bytes.
const BLOCK_BYTES: u64 = 512;

/// Returns the disk usage of all files below these folders, like `du`. `None`: no folder can be read. Unit: bytes.
pub fn disk_usage(dirs: &[PathBuf]) -> Option<u64> {
    let mut pending = dirs.to_vec();
    let mut total = None;
    while let Some(dir) = pending.pop() {
        // Files and folders may be deleted during the search.
        let Ok(entries) = fs::read_dir(&dir) else { continue };
        for (path, metadata) in entries.flatten().filter_map(|entry| Some((entry.path(), entry.metadata().ok()?))) {
            total = Some(total.unwrap_or(0) + metadata.blocks() * BLOCK_BYTES);
            if metadata.is_dir() {
                pending.push(path);
            }
        }
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_nested_files_without_following_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("raft/log")).unwrap();
        fs::write(dir.path().join("raft/log/1"), vec![1; 300_000]).unwrap();
        std::os::unix::fs::symlink("/", dir.path().join("elsewhere")).unwrap();
        let total = disk_usage(&[dir.path().to_owned(), "/is/not/there".into()]).unwrap();
        assert!((300_000..500_000).contains(&total), "{total}");
        assert_eq!(disk_usage(&["/is/not/there".into()]), None);
    }
}
