//! Copies the folder of a running program, as it would be after a `kill -9`.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use tempfile::TempDir;

/// Returns all files below a folder, with their sizes and times.
fn files(folder: &Path) -> io::Result<Vec<(PathBuf, u64, SystemTime)>> {
    let mut files = Vec::new();
    for file in fs::read_dir(folder)? {
        let file = file?;
        let meta = file.metadata()?;
        if meta.is_dir() {
            files.extend(self::files(&file.path())?);
        } else {
            files.push((file.path(), meta.len(), meta.modified()?));
        }
    }
    files.sort();
    Ok(files)
}

/// Makes a consistent copy of all files. The database writes in the background, so the copy is repeated if a file changes during it.
///
/// # Errors
/// The folder cannot be read, or the disk is full.
pub fn left_by(folder: &Path) -> io::Result<TempDir> {
    let copy = |left: &Path| -> io::Result<bool> {
        let before = files(folder)?;
        for (file, ..) in &before {
            let to = left.join(file.strip_prefix(folder).map_err(io::Error::other)?);
            to.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::copy(file, to)?;
        }
        Ok(files(folder)? == before)
    };
    loop {
        let left = tempfile::tempdir()?;
        match copy(left.path()) {
            Ok(true) => return Ok(left),
            Ok(false) => {}
            // The file was removed since it was listed.
            Err(err) if err.kind() == io::ErrorKind::NotFound && folder.is_dir() => {}
            Err(err) => return Err(err),
        }
    }
}
