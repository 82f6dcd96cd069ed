//! Finds out from the manifest whether the newest file of the write-ahead log is missing.
//!
//! RocksDB does not list the file that it writes. But it lists the previous one as closed when the new one is on disk,
//! and before a synced write to the new one returns. So a closed file is never the newest.
//!
//! Format (RocksDB `db/version_edit.cc`): a record is a sequence of tags, each followed by its value.

use std::io;
use std::path::Path;

use wk_sst::read_varint;

use crate::{dir, wal};

/// Tags with one number, which may precede [`TAG_CLOSED_LOG`]: numbers of logs, files, sequences and families.
const NUMBER_TAGS: [u64; 6] = [2, 3, 4, 9, 10, 203];
/// Its value has a length, and begins with the number of the file.
const TAG_CLOSED_LOG: u64 = 8199;

/// Whether the database in `path` had a newer log file than those that exist.
pub(crate) fn lacks_newest_log(path: &Path) -> io::Result<bool> {
    // Other checks report a missing manifest.
    let Some(manifest) = dir::manifest(path).filter(|manifest| manifest.exists()) else { return Ok(false) };
    // The files are listed afterwards, because the database may be open.
    let newest_closed = wal::read_records(&manifest)?.iter().flat_map(|record| closed_logs(record)).max();
    Ok(wal::files(path)?.last().and_then(|file| wal::file_number(file)) <= newest_closed)
}

fn closed_logs(mut record: &[u8]) -> impl Iterator<Item = u64> {
    std::iter::from_fn(move || {
        loop {
            let tag = read_varint(&mut record).filter(|tag| *tag == TAG_CLOSED_LOG || NUMBER_TAGS.contains(tag))?;
            let value = read_varint(&mut record)?;
            if tag == TAG_CLOSED_LOG {
                return read_varint(&mut record.split_off(..usize::try_from(value).ok()?)?);
            }
        }
    })
}
