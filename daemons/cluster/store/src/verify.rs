//! Reads the files of a database from the disk, and checks their checksums.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use wk_sst::is_media_error;

use crate::damage::{Damage, DamageMonitor, Database};
use crate::dir::{self, CURRENT, MANIFEST_PREFIX};
use crate::limits::VERIFY_READ_BYTES;
use crate::manifest;
use crate::rocksdb_options::Db;
use crate::wal::{self, CheckDepth, WalFault};

/// Alignment of position, size and memory of a read that bypasses the page cache. Unit: bytes.
const DIRECT_IO_ALIGNMENT: usize = 4096;

/// Called with the size of each read. It may sleep to limit the rate, and its error cancels the check.
pub type Throttle<'a> = &'a mut dyn FnMut(u64) -> io::Result<()>;

/// The files of an open database.
#[derive(Clone, Copy)]
pub struct DatabaseFiles<'a> {
    pub(crate) db: &'a Db,
    pub(crate) monitor: &'a DamageMonitor,
}

impl DatabaseFiles<'_> {
    /// All files that the next start needs, with their sizes, sorted by name. So older table files come first.
    ///
    /// # Errors
    /// The folder cannot be read.
    pub fn list(self) -> io::Result<Vec<(PathBuf, u64)>> {
        let dir = &self.monitor.dir;
        let tables = self.db.live_files().map_err(io::Error::other)?;
        let tables = tables.iter().map(|table| (dir::table_path(dir, table), table.size as u64));
        let others = wal::files(dir)?.into_iter().chain([dir.join(CURRENT)]).chain(dir::manifest(dir));
        let mut files: Vec<_> = tables.collect();
        for path in others {
            let size = path.metadata().map_or(0, |file| file.len());
            files.push((path, size));
        }
        files.sort();
        Ok(files)
    }

    /// Checks one file of [`Self::list`], and records its damage. `None`: it is intact, or no longer needed.
    ///
    /// # Errors
    /// The check was cancelled, or the file cannot be checked.
    pub fn verify(self, file: &Path, throttle: Throttle<'_>) -> io::Result<Option<Damage>> {
        let DamageMonitor { database, dir, .. } = self.monitor;
        if *database == Database::Log && file.ends_with(CURRENT) && manifest::lacks_newest_log(dir)? {
            self.monitor.record(self.db, &dir.join("*.log"), "the newest of these files is missing".into());
        }
        let Some(cause) = check_file(file, throttle)? else { return Ok(None) };
        let is_needed = self.list()?.iter().any(|(path, _)| path == file);
        if !is_needed {
            return Ok(None);
        }
        Ok(Some(self.monitor.record(self.db, file, cause)))
    }

    /// Damage of a manifest that ends within a record while there are table files that it does not list. A power
    /// failure during a flush leaves the same, so this is damage only if no log has the rows of these files.
    pub fn truncated_manifest(self) -> Option<Damage> {
        let unlisted = dir::unlisted_tables(self.db).pop()?;
        if !dir::has_torn_manifest(&self.monitor.dir) {
            return None;
        }
        Some(self.manifest_damage(format!("it is truncated, and lacks {}", dir::file_name(&unlisted))))
    }

    /// Damage of the manifest, which has gone back to an older state.
    pub fn manifest_damage(self, cause: String) -> Damage {
        let DamageMonitor { database, dir, .. } = self.monitor;
        Damage { database: *database, file: dir::manifest(dir).unwrap_or_else(|| dir.clone()), cause }
    }
}

impl std::fmt::Debug for DatabaseFiles<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DatabaseFiles").field("folder", &self.monitor.dir).finish_non_exhaustive()
    }
}

/// Checks a file of a database, and describes its damage. `None`: it is intact, or has no checksums. The last record of
/// a manifest or write-ahead log may be incomplete, because it may be being written.
///
/// # Errors
/// The check was cancelled, or the file cannot be checked.
pub fn check_file(file: &Path, throttle: Throttle<'_>) -> io::Result<Option<String>> {
    let name = dir::file_name(file);
    let checked = if dir::is_table(file) {
        DirectReader::open(file, throttle).and_then(wk_sst::check).map(|damage| damage.map(|damage| damage.to_string()))
    } else if wal::is_wal(file) || name.starts_with(MANIFEST_PREFIX) {
        check_records(file, throttle)
    } else if name == CURRENT {
        check_current(file)
    } else {
        Ok(None)
    };
    match checked {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Some("it is missing".into())),
        Err(error) if is_media_error(&error) => Ok(Some(format!("it cannot be read ({error})"))),
        checked => checked,
    }
}

fn check_records(file: &Path, throttle: Throttle<'_>) -> io::Result<Option<String>> {
    let bytes = file.metadata()?.len();
    throttle(bytes)?;
    Ok(match wal::check(&[file.into()], CheckDepth::Checksums)?.fault {
        Some(WalFault::Damaged { position, what }) => Some(format!("at byte {}, {what}", position.offset)),
        _ if bytes == 0 && !wal::is_wal(file) => Some("it is empty".into()),
        _ => None,
    })
}

fn check_current(file: &Path) -> io::Result<Option<String>> {
    fs::read(file)?;
    let parent = file.parent().unwrap_or(file);
    let Some(named) = dir::manifest(parent) else { return Ok(Some("it does not name a manifest".into())) };
    let has_other = dir::list(parent)?.iter().any(|path| dir::file_name(path).starts_with(MANIFEST_PREFIX));
    // RocksDB may just have replaced the manifest.
    let is_wrong = has_other && !named.exists() && dir::manifest(parent).as_ref() == Some(&named);
    Ok(is_wrong.then(|| format!("it names {}, which is missing", dir::file_name(&named))))
}

/// Reads a file past the page cache, where the file system allows that. The cache would hide damage on the disk, and
/// would lose the pages that requests need.
struct DirectReader<'a> {
    file: File,
    len: u64,
    position: u64,
    buffer: Vec<u8>,
    /// Part of the file that is in the aligned part of the buffer.
    buffered: std::ops::Range<u64>,
    throttle: Throttle<'a>,
}

impl<'a> DirectReader<'a> {
    fn open(path: &Path, throttle: Throttle<'a>) -> io::Result<Self> {
        let direct = File::options().read(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path);
        let mut buffer = vec![0; VERIFY_READ_BYTES + DIRECT_IO_ALIGNMENT];
        // Some file systems accept the flag, but need another alignment.
        let probed = direct.and_then(|file| file.read_at(aligned(&mut buffer), 0).map(|_| file));
        let file = probed.or_else(|_| File::open(path))?;
        Ok(Self { len: file.metadata()?.len(), file, position: 0, buffer, buffered: 0..0, throttle })
    }
}

fn aligned(buffer: &mut [u8]) -> &mut [u8] {
    let start = buffer.as_ptr().addr().next_multiple_of(DIRECT_IO_ALIGNMENT) - buffer.as_ptr().addr();
    &mut buffer[start..start + VERIFY_READ_BYTES]
}

impl Read for DirectReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let buffer = aligned(&mut self.buffer);
        if !self.buffered.contains(&self.position) {
            let start = self.position - self.position % DIRECT_IO_ALIGNMENT as u64;
            self.buffered = 0..0;
            let bytes = self.file.read_at(buffer, start)? as u64;
            self.buffered = start..start + bytes;
            (self.throttle)(bytes)?;
        }
        let index = |position: u64| usize::try_from(position - self.buffered.start).unwrap_or(usize::MAX);
        let bytes = buffer.get(index(self.position)..index(self.buffered.end)).unwrap_or_default().read(out)?;
        self.position += bytes as u64;
        Ok(bytes)
    }
}

impl Seek for DirectReader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(offset) => self.len.checked_add_signed(offset),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
