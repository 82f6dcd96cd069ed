//! Checks the write-ahead log of `raftdb` on disk, before RocksDB replays it.
//!
//! The checks of RocksDB are not sufficient. In every recovery mode it treats zeros as padding of a block, and
//! continues after them. Depending on the mode, it either refuses all other damage, even an incomplete end after a
//! power failure, or it silently drops the damaged record with everything after it.
//!
//! The writer syncs each batch before it writes the next one, so a power failure can only damage the last record. If
//! another record follows a broken one, the broken one was already synced. Then this is real damage, and acknowledged
//! data are lost.
//!
//! Format (RocksDB `db/log_format.h`): the log has blocks of 32 KiB. A record has one or more fragments. Each fragment
//! except the last one of the record fills the rest of its block. A fragment has a masked CRC32C over kind and payload,
//! the length of the payload, the kind, and the payload. The manifest of a database has the same format.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const BLOCK_BYTES: u64 = 32 << 10;
const HEADER_BYTES: usize = 7;
/// Size of the header of every batch: sequence number and count. Unit: bytes.
const BATCH_HEADER_BYTES: usize = 12;
/// Size of one read. A log of 128 MiB takes about 5 ms at start, and took 20 ms with reads of 4 KiB. Unit: bytes.
const READ_CHUNK_BYTES: usize = 64 << 10;

/// Kinds of fragments. RocksDB has more, for options that `raftdb` does not use.
const KIND_FULL: u8 = 1;
const KIND_FIRST: u8 = 2;
const KIND_MIDDLE: u8 = 3;
const KIND_LAST: u8 = 4;

/// Position in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WalPosition {
    pub(crate) file: String,
    /// Position in the file. Unit: bytes.
    pub(crate) offset: u64,
}

impl std::fmt::Display for WalPosition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.file, self.offset)
    }
}

/// Thoroughness of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckDepth {
    /// Checks only the chain of fragments. This is fast, and finds everything that RocksDB would silently skip.
    Framing,
    /// Also checks all checksums and the sequence numbers.
    Checksums,
}

/// Problem of a log.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WalFault {
    /// The last record is incomplete, as after a power failure. It was never acknowledged.
    Torn {
        /// Start of the record.
        position: WalPosition,
        /// Size of the remaining part. Unit: bytes.
        bytes: u64,
    },
    /// A synced record cannot be read.
    Damaged {
        /// Start of the record.
        position: WalPosition,
        /// Description of the damage.
        what: String,
    },
}

/// Result of [`check`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct CheckReport {
    /// First problem that was found.
    pub(crate) fault: Option<WalFault>,
    /// First position before which sequence numbers are missing. Only with [`CheckDepth::Checksums`]. Such a gap may be
    /// harmless: RocksDB may have been deleting log files that it did not need any more.
    pub(crate) gap: Option<WalPosition>,
    /// Sequence number of the first change. Only with [`CheckDepth::Checksums`].
    pub(crate) first_sequence: Option<u64>,
}

pub(crate) fn file_number(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_suffix(".log")?.parse().ok()
}

/// Whether a file is a part of the log.
pub(crate) fn is_wal(path: &Path) -> bool {
    file_number(path).is_some()
}

/// Files of the log, the oldest first.
///
/// # Errors
/// The folder cannot be read.
pub(crate) fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if let Some(number) = file_number(&path) {
            files.push((number, path));
        }
    }
    files.sort_unstable();
    Ok(files.into_iter().map(|(_, path)| path).collect())
}

/// Checks the log up to its first problem.
///
/// # Errors
/// A file cannot be opened. Read errors inside a file are reported as damage.
pub(crate) fn check(files: &[PathBuf], depth: CheckDepth) -> io::Result<CheckReport> {
    let mut report = CheckReport::default();
    let mut next_sequence = None;
    for (index, path) in files.iter().enumerate() {
        let mut wal = WalFile::open(path, depth)?;
        let Err((start, cause)) = wal.scan(&mut next_sequence, &mut report) else { continue };
        let position = wal.position(start);
        let what = match cause {
            ScanError::Unreadable(error) => format!("it cannot be read ({error})"),
            ScanError::Malformed(what) => match wal.find_record_after(start) {
                Some(next_offset) => format!("{what}, and another record follows at byte {next_offset}"),
                None => match first_with_record(files.get(index + 1..).unwrap_or_default())? {
                    Some(newer) => format!("{what}, and {newer} follows"),
                    None => {
                        report.fault = Some(WalFault::Torn { position, bytes: wal.len - start });
                        return Ok(report);
                    }
                },
            },
        };
        report.fault = Some(WalFault::Damaged { position, what });
        return Ok(report);
    }
    Ok(report)
}

/// Contents of the records of a file, up to the first broken one.
pub(crate) fn read_records(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let mut file = WalFile::open(path, CheckDepth::Checksums)?;
    let mut records = Vec::new();
    let mut record = Vec::new();
    let mut offset = 0;
    while let Ok(fragment) = file.fragment(offset)
        && file.checksum_matches(fragment).unwrap_or(false)
    {
        record.extend_from_slice(file.read_at(fragment.payload_offset, fragment.len)?);
        if matches!(fragment.kind, KIND_FULL | KIND_LAST) {
            records.push(std::mem::take(&mut record));
        }
        offset = fragment.end();
        if block_end(offset) - offset < HEADER_BYTES as u64 {
            offset = block_end(offset);
        }
    }
    Ok(records)
}

/// Name of the first of these files that contains a record.
fn first_with_record(files: &[PathBuf]) -> io::Result<Option<String>> {
    for path in files {
        let mut wal = WalFile::open(path, CheckDepth::Checksums)?;
        if wal.find_record_from(0).is_some() {
            return Ok(Some(wal.name));
        }
    }
    Ok(None)
}

/// Reason why a check stopped before the end of the file.
#[derive(Debug)]
enum ScanError {
    /// The device returns an error.
    Unreadable(io::Error),
    /// The data do not have the format of RocksDB.
    Malformed(&'static str),
}

impl From<io::Error> for ScanError {
    fn from(error: io::Error) -> Self {
        Self::Unreadable(error)
    }
}

/// Fragment with a plausible header, which fits its block.
#[derive(Debug, Clone, Copy)]
struct Fragment {
    kind: u8,
    payload_offset: u64,
    len: usize,
}

impl Fragment {
    fn end(self) -> u64 {
        self.payload_offset + self.len as u64
    }
}

/// Log file that is read through a buffer.
#[derive(Debug)]
struct WalFile {
    name: String,
    file: File,
    len: u64,
    depth: CheckDepth,
    buffer: Vec<u8>,
    /// Position of the buffer in the file.
    buffer_offset: u64,
}

impl WalFile {
    fn open(path: &Path, depth: CheckDepth) -> io::Result<Self> {
        let file = File::open(path)?;
        let len = file.metadata()?.len();
        let name = path.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned());
        Ok(Self { name, file, len, depth, buffer: Vec::new(), buffer_offset: 0 })
    }

    fn position(&self, offset: u64) -> WalPosition {
        WalPosition { file: self.name.clone(), offset }
    }

    /// Reads `len` bytes at `offset`, or fewer at the end of the file.
    fn read_at(&mut self, offset: u64, len: usize) -> io::Result<&[u8]> {
        let is_buffered =
            offset >= self.buffer_offset && offset + len as u64 <= self.buffer_offset + self.buffer.len() as u64;
        if !is_buffered {
            let read_len =
                usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX).min(len.max(READ_CHUNK_BYTES));
            let mut buffer = std::mem::take(&mut self.buffer);
            buffer.resize(read_len, 0);
            self.file.read_exact_at(&mut buffer, offset)?;
            (self.buffer, self.buffer_offset) = (buffer, offset);
        }
        let skip = usize::try_from(offset - self.buffer_offset).unwrap_or(usize::MAX);
        let rest = self.buffer.get(skip..).unwrap_or_default();
        Ok(rest.get(..len).unwrap_or(rest))
    }

    /// Decodes the fragment at `offset`.
    fn fragment(&mut self, offset: u64) -> Result<Fragment, ScanError> {
        let &[_, _, _, _, low, high, kind] = self.read_at(offset, HEADER_BYTES)? else {
            return Err(ScanError::Malformed("the file ends within a record"));
        };
        let len = usize::from(u16::from_le_bytes([low, high]));
        let fragment = Fragment { kind, payload_offset: offset + HEADER_BYTES as u64, len };
        match kind {
            0 if len == 0 => Err(ScanError::Malformed("zeros instead of a record")),
            KIND_FULL..=KIND_LAST if fragment.end() <= block_end(offset) => match fragment.end() <= self.len {
                true => Ok(fragment),
                false => Err(ScanError::Malformed("the file ends within a record")),
            },
            _ => Err(ScanError::Malformed("no record begins here")),
        }
    }

    fn checksum_matches(&mut self, fragment: Fragment) -> io::Result<bool> {
        let bytes = self.read_at(fragment.payload_offset - HEADER_BYTES as u64, HEADER_BYTES + fragment.len)?;
        let Some((&[a, b, c, d, _, _], checked_bytes)) = bytes.split_first_chunk::<6>() else { return Ok(false) };
        // Source of the mask: RocksDB `util/crc32c.h`.
        let masked = crc32c::crc32c(checked_bytes).rotate_right(15).wrapping_add(0xa282_ead8);
        Ok(masked == u32::from_le_bytes([a, b, c, d]))
    }

    /// Checks all records. `Err`: start of the first incomplete or broken one, and the reason.
    fn scan(&mut self, next_sequence: &mut Option<u64>, report: &mut CheckReport) -> Result<(), (u64, ScanError)> {
        let mut offset = 0;
        let mut start = 0;
        let mut in_record = false;
        // Sequence number and count may be spread over two fragments.
        let mut header = Vec::with_capacity(BATCH_HEADER_BYTES);
        while offset < self.len {
            if block_end(offset) - offset < HEADER_BYTES as u64 {
                offset = block_end(offset);
                continue;
            }
            if !in_record {
                start = offset;
            }
            let fragment = self.fragment(offset).map_err(|cause| (start, cause))?;
            if in_record != matches!(fragment.kind, KIND_MIDDLE | KIND_LAST) {
                return Err((start, ScanError::Malformed("a part of the record is missing")));
            }
            if self.depth == CheckDepth::Checksums {
                if !self.checksum_matches(fragment).map_err(|error| (start, error.into()))? {
                    return Err((start, ScanError::Malformed("the checksum does not match")));
                }
                let missing_bytes = BATCH_HEADER_BYTES - header.len();
                header.extend_from_slice(
                    self.read_at(fragment.payload_offset, fragment.len.min(missing_bytes))
                        .map_err(|error| (start, error.into()))?,
                );
            }
            in_record = matches!(fragment.kind, KIND_FIRST | KIND_MIDDLE);
            offset = fragment.end();
            if !in_record && self.depth == CheckDepth::Checksums {
                self.check_sequence(start, &header, next_sequence, report);
                header.clear();
            }
        }
        if in_record { Err((start, ScanError::Malformed("the file ends within a record"))) } else { Ok(()) }
    }

    /// Checks that a batch continues the sequence numbers of the one before.
    fn check_sequence(&self, start: u64, header: &[u8], next: &mut Option<u64>, report: &mut CheckReport) {
        let Some((first, count)) = batch_header(header) else { return };
        report.first_sequence.get_or_insert(first);
        if next.is_some_and(|next| first > next) && report.gap.is_none() {
            report.gap = Some(self.position(start));
        }
        *next = Some(first.saturating_add(count.into()));
    }

    /// First valid record after the broken one at `start`. Remaining parts of the broken record do not count.
    fn find_record_after(&mut self, start: u64) -> Option<u64> {
        let next_offset = self.fragment(start).map_or(start + 1, Fragment::end);
        self.find_record_from(next_offset)
    }

    /// First valid record that begins at `offset` or later.
    fn find_record_from(&mut self, mut offset: u64) -> Option<u64> {
        while offset < self.len {
            let end = block_end(offset);
            // A plausible header gives the start of the next fragment, even if the payload is damaged.
            while offset < end.min(self.len)
                && let Ok(fragment) = self.fragment(offset)
            {
                if self.begins_record(fragment) {
                    return Some(offset);
                }
                offset = fragment.end();
            }
            // Otherwise the next record may begin anywhere in this block.
            while offset < end.min(self.len) {
                if self.fragment(offset).is_ok_and(|fragment| self.begins_record(fragment)) {
                    return Some(offset);
                }
                offset += 1;
            }
            offset = end;
        }
        None
    }

    fn begins_record(&mut self, fragment: Fragment) -> bool {
        // Sequence numbers of RocksDB have at most 56 bits. This check avoids most checksum calculations for random
        // matches. Records of a manifest have no such number.
        let is_manifest = !is_wal(Path::new(&self.name));
        let plausible =
            |header: &[u8]| is_manifest || batch_header(header).is_none_or(|(sequence, _)| sequence >> 56 == 0);
        matches!(fragment.kind, KIND_FULL | KIND_FIRST)
            && self.read_at(fragment.payload_offset, fragment.len.min(BATCH_HEADER_BYTES)).is_ok_and(plausible)
            && self.checksum_matches(fragment).unwrap_or(false)
    }
}

fn block_end(offset: u64) -> u64 {
    (offset / BLOCK_BYTES + 1) * BLOCK_BYTES
}

/// Sequence number of the first change in a batch, and the number of changes.
fn batch_header(header: &[u8]) -> Option<(u64, u32)> {
    let (sequence, rest) = header.split_first_chunk::<8>()?;
    let count = rest.first_chunk::<4>()?;
    Some((u64::from_le_bytes(*sequence), u32::from_le_bytes(*count)))
}
