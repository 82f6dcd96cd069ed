//! Damages files, as a bad disk or an incomplete copy does.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// What happens to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileFault {
    /// It is deleted.
    Remove,
    /// It is truncated to zero bytes.
    Empty,
    /// It loses its second half.
    Halve,
    /// The bit with this number is inverted. The number wraps around at the end of the file.
    FlipBit(u64),
}

impl FileFault {
    /// Damages a file in place, so that a process that has it open sees the change.
    ///
    /// # Errors
    /// The file cannot be changed.
    pub fn apply(self, path: &Path) -> io::Result<()> {
        let file = File::options().read(true).write(true).open(path)?;
        let bytes = file.metadata()?.len();
        match self {
            Self::Remove => fs::remove_file(path),
            Self::Empty => file.set_len(0),
            Self::Halve => file.set_len(bytes / 2),
            Self::FlipBit(bit) => {
                let offset = bit / 8 % bytes.max(1);
                let mut byte = [0];
                file.read_at(&mut byte, offset)?;
                file.write_all_at(&[byte[0] ^ (1 << (bit % 8))], offset)
            }
        }
    }
}

/// Flips a bit in the rows of the largest table file of a column family, and returns that file.
///
/// # Errors
/// The database in `dir` has no such file.
pub fn damage_table(dir: &Path, family: &str) -> io::Result<PathBuf> {
    // The properties of a table end the key `rocksdb.column.family.name` with these bytes, followed by the value.
    let property = format!("name{family}");
    let has_property = |bytes: &[u8]| bytes.windows(property.len()).any(|window| window == property.as_bytes());
    let mut tables = read_files(dir);
    tables.retain(|path, bytes| path.parent() == Some(dir) && is_table(path) && has_property(bytes));
    let (path, bytes) = tables.into_iter().max_by_key(|(_, bytes)| bytes.len()).ok_or(io::ErrorKind::NotFound)?;
    // The rows come first. What follows them takes most of a small file.
    let offset = if bytes.len() > 16 << 10 { bytes.len() / 2 } else { 10 };
    FileFault::FlipBit(offset as u64 * 8).apply(&path).map(|()| path)
}

/// Whether this is a table file of RocksDB.
pub fn is_table(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "sst")
}

/// Contents of all files below a folder. Files that disappear meanwhile are left out.
pub fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    crate::node::list_files(dir).into_iter().filter_map(|path| Some((path.clone(), fs::read(path).ok()?))).collect()
}
