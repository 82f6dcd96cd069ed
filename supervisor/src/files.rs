//! Replaces and removes small files.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Replaces a file atomically: a reader finds either the old text or the new one, also after a crash.
pub(crate) fn replace_atomically(path: &Path, mode: u32, text: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let mut file = OpenOptions::new().create(true).truncate(true).write(true).mode(mode).open(&temp_path)?;
    file.write_all(text)?;
    fs::rename(&temp_path, path)
}

/// Result of a removal. A file that did not exist counts as removed.
pub(crate) fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|err| if err.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(err) })
}
