//! Copies the folder of a running program, as it would be after a `kill -9`.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use tempfile::TempDir;

/// Returns all files below a folder, with their sizes and times.
fn list_files(dir: &Path) -> io::Result<Vec<(PathBuf, u64, SystemTime)>> {
    let mut files = Vec::new();
    for file in fs::read_dir(dir)? {
        let file = file?;
        let meta = file.metadata()?;
        if meta.is_dir() {
            files.extend(self::list_files(&file.path())?);
        } else {
            files.push((file.path(), meta.len(), meta.modified()?));
        }
    }
    files.sort();
    Ok(files)
}

/// Makes a consistent copy of all files. The database writes in the background, so the copy is repeated if a file
/// changes during it.
///
/// # Errors
/// The folder cannot be read, or the disk is full.
pub fn copy_as_if_killed(dir: &Path) -> io::Result<TempDir> {
    let try_copy = |target: &Path| -> io::Result<bool> {
        let before = list_files(dir)?;
        for (file, ..) in &before {
            let destination = target.join(file.strip_prefix(dir).map_err(io::Error::other)?);
            destination.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::copy(file, destination)?;
        }
        Ok(list_files(dir)? == before)
    };
    loop {
        let target = tempfile::tempdir()?;
        match try_copy(target.path()) {
            Ok(true) => return Ok(target),
            Ok(false) => {}
            // The file was removed since it was listed.
            Err(err) if err.kind() == io::ErrorKind::NotFound && dir.is_dir() => {}
            Err(err) => return Err(err),
        }
    }
}
