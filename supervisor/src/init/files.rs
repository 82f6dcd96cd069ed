//! Writes files with secrets. A file appears complete, with its owner and mode, or not at all.

use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;
use wk_os::file::{MODE_PRIVATE, sync_parents};

use super::InitError;

#[derive(Debug)]
pub(super) struct NewFile {
    pub(super) path: PathBuf,
    /// The umask does not apply.
    pub(super) mode: u32,
    /// `None`: that of the caller.
    pub(super) uid: Option<u32>,
    pub(super) gid: Option<u32>,
    /// False: the write fails if the file has appeared meanwhile.
    pub(super) replaces: bool,
}

impl NewFile {
    /// A file that does not exist yet, and that only the caller may read.
    pub(super) fn private(path: PathBuf) -> Self {
        Self { path, mode: MODE_PRIVATE, uid: None, gid: None, replaces: false }
    }

    fn write(&self, text: &str) -> io::Result<()> {
        let dir = self.path.parent().unwrap_or(Path::new("."));
        fs::create_dir_all(dir)?;
        // `AtomicFile` would reuse a leftover temporary file, which another user may have open.
        let mut temp = NamedTempFile::new_in(dir)?;
        fchown(temp.as_file(), self.uid, self.gid)?;
        temp.as_file().set_permissions(Permissions::from_mode(self.mode))?;
        temp.as_file_mut().write_all(text.as_bytes())?;
        temp.as_file().sync_all()?;
        if self.replaces {
            temp.persist(&self.path)?;
        } else {
            temp.persist_noclobber(&self.path)?;
        }
        sync_parents(&self.path)
    }
}

/// Writes the files. If one fails, removes the earlier ones, whose secrets a second attempt would not share.
pub(super) fn write_all(files: &[(NewFile, String)]) -> Result<(), InitError> {
    for (written, (file, text)) in files.iter().enumerate() {
        if let Err(err) = file.write(text) {
            for (earlier, _) in files.iter().take(written) {
                // The error is ignored: the next attempt names a file that is left.
                fs::remove_file(&earlier.path).ok();
            }
            return Err(InitError::io("write", &file.path)(err));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_that_appears_meanwhile_stays_and_nothing_else_is_left() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["a", "b"].map(|name| (NewFile::private(dir.path().join(name)), "ours".to_owned()));
        fs::write(dir.path().join("b"), "theirs").unwrap();
        assert!(write_all(&files).is_err());
        assert_eq!(fs::read_to_string(dir.path().join("b")).unwrap(), "theirs");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
