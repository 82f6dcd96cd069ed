//! Stores the epoch (version number) of the node table on disk. The cluster refuses bucket owners with an older epoch.
//! So the epoch must never decrease, even when the table's host changes between supervisor and cluster daemon.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use wk_os::file::{self, MODE_DEFAULT};

/// `<data>/supervisor/epoch`: one number.
#[derive(Debug, Clone)]
pub struct EpochFile {
    path: PathBuf,
}

impl EpochFile {
    /// Returns the file of a node with this data folder.
    pub fn in_data_dir(data_dir: &Path) -> Self {
        Self { path: data_dir.join("supervisor").join("epoch") }
    }

    /// Returns the last epoch that was published; 0: none.
    ///
    /// # Errors
    /// The file exists but does not hold a number. Guessing is not safe, because the cluster would refuse a lower
    /// epoch.
    pub fn read_last(&self) -> io::Result<u64> {
        match fs::read(&self.path) {
            Ok(text) => String::from_utf8_lossy(&text).trim().parse::<u64>().map_err(|_| {
                let path = self.path.display();
                io::Error::other(format!("it is damaged. Write a number above all earlier ones: date +%s > {path}"))
            }),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(0),
            Err(e) => Err(e),
        }
    }

    /// Returns the first epoch for this run. It is above every published one, and is on disk when this returns.
    ///
    /// # Errors
    /// The same as for [`Self::read_last`], or the data folder cannot be written.
    pub fn advance(&self) -> io::Result<u64> {
        let next = self.read_last()? + 1;
        self.save(next)?;
        Ok(next)
    }

    /// Writes an epoch to disk. Call this before the epoch is published.
    ///
    /// # Errors
    /// The data folder cannot be written.
    pub fn save(&self, epoch: u64) -> io::Result<()> {
        let dir = self.path.parent().unwrap_or(&self.path);
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        file::replace(&self.path, MODE_DEFAULT, format!("{epoch}\n"))
    }

    /// Path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_increases_and_damaged_file_fails() {
        let dir = tempfile::tempdir().unwrap();
        let file = EpochFile::in_data_dir(dir.path());
        assert_eq!(file.advance().unwrap(), 1);
        file.save(7).unwrap();
        assert_eq!(EpochFile::in_data_dir(dir.path()).advance().unwrap(), 8);
        fs::write(file.path(), "seven").unwrap();
        assert!(file.advance().is_err());
    }
}
