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

/// Records that the data in `folder` belong to a removed node.
pub(crate) fn mark_removed(folder: &Path, node: NodeId) -> Result<(), IdentityError> {
    let path = folder.join(MARKER_FILE);
    file::replace(&path, MODE_DEFAULT, node.to_string()).map_err(io_error("write", &path))
}

/// Moves the data of a removed node into a subfolder, and deletes those of an earlier removal. Does nothing without the
/// marker. The marker is removed last, so a start may be killed at any time. Blocking.
pub(crate) fn archive_removed_data(folder: &Path, raft_folder: &Path) -> Result<(), IdentityError> {
    let marker = folder.join(MARKER_FILE);
    if !marker.exists() {
        return Ok(());
    }
    let _lock = DataLock::acquire(folder)?;
    let node: u16 = fs::read_to_string(&marker).map_err(io_error("read", &marker))?.trim().parse().unwrap_or(0);
    let archive = format!("{ARCHIVE_PREFIX}{node}");
    if !raft_folder.starts_with(folder) && raft_folder.exists() {
        // This may be the root of a disk. The log has no subfolders.
        move_into(raft_folder, &archive, Path::is_file).map_err(io_error("move the files of", raft_folder))?;
    }
    move_into(folder, &archive, |path| *path != marker && !path.ends_with(LOCK_FILE))
        .map_err(io_error("move the files of", folder))?;
    file::remove(&marker).map_err(io_error("remove", &marker))?;
    tracing::warn!(node, old_data = %folder.join(archive).display(),
        "this node was removed, and joins again with a new id: its old data can be deleted");
    Ok(())
}

fn move_into(folder: &Path, archive_name: &str, is_moved: impl Fn(&Path) -> bool) -> io::Result<()> {
    let archive = folder.join(archive_name);
    fs::create_dir_all(&archive)?;
    for entry in fs::read_dir(folder)?.collect::<io::Result<Vec<_>>>()? {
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
    fs::File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn only_the_data_of_the_last_removal_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let [folder, raft_folder] = ["cluster", "disk"].map(|name| dir.path().join(name));
        fs::create_dir_all(raft_folder.join("lost+found")).unwrap();
        for node in [NodeId(4), NodeId(9)] {
            fs::create_dir_all(folder.join("data")).unwrap();
            fs::write(folder.join("identity"), "").unwrap();
            fs::write(raft_folder.join("CURRENT"), "").unwrap();
            archive_removed_data(&folder, &raft_folder).unwrap();
            assert!(folder.join("identity").exists(), "a member keeps its data");
            mark_removed(&folder, node).unwrap();
            archive_removed_data(&folder, &raft_folder).unwrap();
        }
        assert_eq!([names(&folder), names(&raft_folder)], [["lock", "removed-9"], ["lost+found", "removed-9"]]);
        assert_eq!(names(&folder.join("removed-9")), ["data", "identity"]);
        assert_eq!(names(&raft_folder.join("removed-9")), ["CURRENT"]);
    }
}
