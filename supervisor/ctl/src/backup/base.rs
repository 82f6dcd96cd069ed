//! Checks that an increment can be restored with its base, the full backup that `--since` names.
//!
//! The node leaves out table files by name. But a repaired node has a new database, whose file numbers begin again. So
//! the sizes of these files must match, and so must the ids of their databases.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use wk_backup::{Manifest, file_offsets};
use wk_types::Exit;

use super::dir::{self, BackupFile};
use super::partial_file::io_failure;
use crate::failure::Failure;
use crate::restore::{check_increment_base, ensure_file_intact};

/// Size of the first record of a RocksDB manifest, which has the id of the database: header, tag, length, UUID.
const ID_RECORD_BYTES: usize = 7 + 2 + 1 + 36;

/// Finds the base for an increment of this node, and reads all of it, because it may have been damaged since.
pub(super) fn find_intact(path: &Path, node: u32) -> Result<BackupFile, Failure> {
    let base = dir::find_full_backup(path, node)?;
    ensure_file_intact(&base.path).map_err(|failure| {
        let reason = failure.message.lines().take(2).collect::<Vec<_>>().concat();
        Failure { message: format!("{reason}. Make a new full backup"), ..failure }
    })?;
    Ok(base)
}

#[derive(Debug)]
pub(super) struct BaseCheck {
    path: PathBuf,
    /// Ids of the databases of the base, and the offsets at which the increment must have them.
    ids: Vec<(u64, [u8; ID_RECORD_BYTES])>,
}

impl BaseCheck {
    /// Compares the manifests.
    pub(super) fn new(base: &BackupFile, increment: &Manifest) -> Result<Self, Failure> {
        check_increment_base(&base.manifest, increment).map_err(|_| mismatch_failure(&base.path))?;
        let in_base = id_offsets(&base.manifest)?;
        let mut ids = Vec::new();
        for (dir, offset) in id_offsets(increment)?.into_iter().filter(|(dir, _)| is_shared(increment, dir)) {
            let found = in_base.iter().find(|(other, _)| *other == dir);
            let (_, base_offset) = found.ok_or_else(|| mismatch_failure(&base.path))?;
            let mut id = [0; ID_RECORD_BYTES];
            File::open(&base.path)
                .and_then(|file| file.read_exact_at(&mut id, *base_offset))
                .map_err(|err| io_failure(&base.path, &err))?;
            ids.push((offset, id));
        }
        Ok(Self { path: base.path.clone(), ids })
    }

    /// Compares the ids in the part of the increment that begins at `offset`.
    pub(super) fn compare(&self, offset: u64, data: &[u8]) -> Result<(), Failure> {
        let byte_at = |position: u64| data.get(usize::try_from(position.checked_sub(offset)?).ok()?);
        let mut expected = self.ids.iter().flat_map(|(start, id)| (*start..).zip(id));
        match expected.all(|(position, byte)| byte_at(position).is_none_or(|actual| actual == byte)) {
            true => Ok(()),
            false => Err(mismatch_failure(&self.path)),
        }
    }
}

/// Whether the increment needs files of this folder from its base.
fn is_shared(increment: &Manifest, dir: &Path) -> bool {
    let mut needed = increment.base.iter().flat_map(|base| &base.files);
    needed.any(|file| Path::new(&file.name).parent() == Some(dir))
}

/// Folder of each database in a backup, with the offset of its id.
fn id_offsets(manifest: &Manifest) -> io::Result<Vec<(&Path, u64)>> {
    let files = manifest.files.iter().zip(file_offsets(manifest)?);
    Ok(files.filter_map(|(file, offset)| Some((Path::new(file.name.split_once("/MANIFEST-")?.0), offset))).collect())
}

fn mismatch_failure(base: &Path) -> Failure {
    let text = format!(
        "the data of this node were rolled back or repaired after {} was made, so it cannot be the base: make a full \
         backup",
        base.display()
    );
    Failure::new(Exit::Usage, text)
}
