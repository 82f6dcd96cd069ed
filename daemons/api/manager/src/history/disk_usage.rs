//! Disk usage of files.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

/// Block size in which the kernel counts the size of files. Unit: bytes.
const BLOCK_BYTES: u64 = 512;

/// Returns the disk usage of all files below these folders, like `du`. `None`: no folder can be read. Unit: bytes.
pub fn disk_usage(folders: &[PathBuf]) -> Option<u64> {
    let mut pending = folders.to_vec();
    let mut total = None;
    while let Some(folder) = pending.pop() {
        // Files and folders may be deleted during the search.
        let Ok(entries) = fs::read_dir(&folder) else { continue };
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
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir_all(folder.path().join("raft/log")).unwrap();
        fs::write(folder.path().join("raft/log/1"), vec![1; 300_000]).unwrap();
        std::os::unix::fs::symlink("/", folder.path().join("elsewhere")).unwrap();
        let total = disk_usage(&[folder.path().to_owned(), "/is/not/there".into()]).unwrap();
        assert!((300_000..500_000).contains(&total), "{total}");
        assert_eq!(disk_usage(&["/is/not/there".into()]), None);
    }
}
