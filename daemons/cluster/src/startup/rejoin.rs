//! Lets a removed node with `cluster.nodeId: auto` join again at its next start, as a new node.
//!
//! The process that learns of the removal only writes a marker and exits, because its databases are open. The next one
//! moves them aside. A node that is removed while it runs stays out until it is restarted: it is about to be stopped.

use std::fs;
use std::io;
use std::path::Path;

use wk_cluster_peer::identity::{LOCK_FILE, io_error};
use wk_cluster_peer::{DataLock, IdentityError};
use wk_os::file::{self, MODE_DEFAULT};
use wk_types::NodeId;

/// File with the id under which this node was removed.
const MARKER_FILE: &str = "removed";
/// Start of the name of the subfolder with the old data. The old id follows.
const ARCHIVE_PREFIX: &str = "removed-";

/// Records that the data in `dir` belong to a removed node.
pub(crate) fn mark_removed(dir: &Path, node: NodeId) -> Result<(), IdentityError> {
    let path = dir.join(MARKER_FILE);
    file::replace(&path, MODE_DEFAULT, node.to_string()).map_err(io_error("write", &path))
}

/// Moves the data of a removed node into a subfolder, and deletes those of an earlier removal. Does nothing without the
/// marker. The marker is removed last, so a start may be killed at any time. Blocking.
pub(crate) fn archive_removed_data(dir: &Path, raft_dir: &Path) -> Result<(), IdentityError> {
    let marker = dir.join(MARKER_FILE);
    if !marker.exists() {
        return Ok(());
    }
    let _lock = DataLock::acquire(dir)?;
    let node: u16 = fs::read_to_string(&marker).map_err(io_error("read", &marker))?.trim().parse().unwrap_or(0);
    let archive = format!("{ARCHIVE_PREFIX}{node}");
    if !raft_dir.starts_with(dir) && raft_dir.exists() {
        // This may be the root of a disk. The log has no subfolders.
        move_into(raft_dir, &archive, Path::is_file).map_err(io_error("move the files of", raft_dir))?;
    }
    move_into(dir, &archive, |path| *path != marker && !path.ends_with(LOCK_FILE))
        .map_err(io_error("move the files of", dir))?;
    file::remove(&marker).map_err(io_error("remove", &marker))?;
    tracing::warn!(node, old_data = %dir.join(archive).display(),
        "this node was removed, and joins again with a new id: its old data can be deleted");
    Ok(())
}

fn move_into(dir: &Path, archive_name: &str, is_moved: impl Fn(&Path) -> bool) -> io::Result<()> {
    let archive = dir.join(archive_name);
    fs::create_dir_all(&archive)?;
    for entry in fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()? {
        let name = entry.file_name();
        let path = entry.path();
        let is_archive =
            name.to_string_lossy().strip_prefix(ARCHIVE_PREFIX).is_some_and(|id| id.parse::<u16>().is_ok());
        if is_archive && path != archive {
            fs::remove_dir_all(&path)?;
        } else if !is_archive && is_moved(&path) {
            fs::rename(&path, archive.join(name))?;
        }
    }
    fs::File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn only_the_data_of_the_last_removal_are_kept() {
        let temp = tempfile::tempdir().unwrap();
        let [dir, raft_dir] = ["cluster", "disk"].map(|name| temp.path().join(name));
        fs::create_dir_all(raft_dir.join("lost+found")).unwrap();
        for node in [NodeId(4), NodeId(9)] {
            fs::create_dir_all(dir.join("data")).unwrap();
            fs::write(dir.join("identity"), "").unwrap();
            fs::write(raft_dir.join("CURRENT"), "").unwrap();
            archive_removed_data(&dir, &raft_dir).unwrap();
            assert!(dir.join("identity").exists(), "a member keeps its data");
            mark_removed(&dir, node).unwrap();
            archive_removed_data(&dir, &raft_dir).unwrap();
        }
        assert_eq!([names(&dir), names(&raft_dir)], [["lock", "removed-9"], ["lost+found", "removed-9"]]);
        assert_eq!(names(&dir.join("removed-9")), ["data", "identity"]);
        assert_eq!(names(&raft_dir.join("removed-9")), ["CURRENT"]);
    }
}
