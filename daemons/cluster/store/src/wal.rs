//! Checks the write-ahead log of `raftdb` on disk, before RocksDB replays it.
//!
//! The checks of RocksDB are not sufficient. In every recovery mode it treats zeros as padding of a block, and continues after them. Depending on the
//! mode, it either refuses all other damage, even an incomplete end after a power failure, or it silently drops the damaged record with everything
//! after it.
//!
//! The writer syncs each batch before it writes the next one, so a power failure can only damage the last record. If another record follows a broken
//! one, the broken one was already synced. Then this is real damage, and acknowledged data are lost.
//!
//! Format (RocksDB `db/log_format.h`): the log has blocks of 32 KiB. A record has one or more fragments. Each fragment except the last one of the
//! record fills the rest of its block. A fragment has a masked CRC32C over kind and payload, the length of the payload, the kind, and the payload.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const BLOCK_BYTES: u64 = 32 << 10;
const HEADER_BYTES: usize = 7;
/// Size of the header of every batch: sequence number and count. Unit: bytes.
const BATCH_HEADER_BYTES: usize = 12;
/// Size of one read. A log of 128 MiB takes about 5 ms at start, and took 20 ms with reads of 4 KiB. Unit: bytes.
const STEP_BYTES: usize = 64 << 10;

/// Kinds of fragments. RocksDB has more, for options that `raftdb` does not use.
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;

/// Position in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LogPlace {
    pub(crate) file: String,
    /// Position in the file. Unit: bytes.
    pub(crate) offset: u64,
}

impl std::fmt::Display for LogPlace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.file, self.offset)
    }
}

/// Thoroughness of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Look {
    /// Checks only the chain of fragments. This is fast, and finds everything that RocksDB would silently skip.
    Frames,
    /// Also checks all checksums and the sequence numbers.
    Sums,
}

/// Problem of a log.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The last record is incomplete, as after a power failure. It was never acknowledged.
    Torn {
        /// Start of the record.
        place: LogPlace,
        /// Size of the remaining part. Unit: bytes.
        bytes: u64,
    },
    /// A synced record cannot be read.
    Damaged {
        /// Start of the record.
        place: LogPlace,
        /// Description of the damage.
        what: String,
    },
}

/// Result of [`look`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Report {
    /// First problem that was found.
    pub(crate) fault: Option<Fault>,
    /// First position before which sequence numbers are missing. Only with [`Look::Sums`]. Such a gap may be harmless: RocksDB may have been deleting
    /// log files that it did not need any more.
    pub(crate) gap: Option<LogPlace>,
}

/// Files of the log, the oldest first.
///
/// # Errors
/// The folder cannot be read.
pub(crate) fn files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let number = path.file_stem().and_then(|stem| stem.to_str()).and_then(|stem| stem.parse::<u64>().ok());
        if let Some(number) = number.filter(|_| path.extension().is_some_and(|e| e == "log")) {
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
pub(crate) fn look(files: &[PathBuf], look: Look) -> io::Result<Report> {
    let mut report = Report::default();
    let mut next_sequence = None;
    for (at, path) in files.iter().enumerate() {
        let mut log = Log::open(path, look)?;
        let Err((start, broken)) = log.walk(&mut next_sequence, &mut report.gap) else { continue };
        let place = log.place(start);
        let what = match broken {
            Broken::Unreadable(error) => format!("it cannot be read ({error})"),
            Broken::Record(what) => match log.record_behind(start) {
                Some(behind) => format!("{what}, and another record follows at byte {behind}"),
                None => match newer(files.get(at + 1..).unwrap_or_default())? {
                    Some(newer) => format!("{what}, and {newer} follows"),
                    None => {
                        report.fault = Some(Fault::Torn { place, bytes: log.len - start });
                        return Ok(report);
                    }
                },
            },
        };
        report.fault = Some(Fault::Damaged { place, what });
        return Ok(report);
    }
    Ok(report)
}

/// Name of the first of these files that contains a record.
fn newer(files: &[PathBuf]) -> io::Result<Option<String>> {
    for path in files {
        let mut log = Log::open(path, Look::Sums)?;
        if log.record_from(0).is_some() {
            return Ok(Some(log.name));
        }
    }
    Ok(None)
}

/// Reason why a check stopped before the end of the file.
#[derive(Debug)]
enum Broken {
    /// The device returns an error.
    Unreadable(io::Error),
    /// The data do not have the format of RocksDB.
    Record(&'static str),
}

impl From<io::Error> for Broken {
    fn from(error: io::Error) -> Self {
        Self::Unreadable(error)
    }
}

/// Fragment with a plausible header, which fits its block.
#[derive(Debug, Clone, Copy)]
struct Fragment {
    kind: u8,
    payload: u64,
    len: usize,
}

impl Fragment {
    fn end(self) -> u64 {
        self.payload + self.len as u64
    }
}

/// Log file that is read through a buffer.
#[derive(Debug)]
struct Log {
    name: String,
    file: File,
    len: u64,
    look: Look,
    window: Vec<u8>,
    /// Position of the buffer in the file.
    from: u64,
}

impl Log {
    fn open(path: &Path, look: Look) -> io::Result<Self> {
        let file = File::open(path)?;
        let len = file.metadata()?.len();
        let name = path.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned());
        Ok(Self { name, file, len, look, window: Vec::new(), from: 0 })
    }

    fn place(&self, offset: u64) -> LogPlace {
        LogPlace { file: self.name.clone(), offset }
    }

    /// Reads `len` bytes at `at`, or fewer at the end of the file.
    fn bytes(&mut self, at: u64, len: usize) -> io::Result<&[u8]> {
        let inside = |window: &[u8], from: u64| at >= from && at + len as u64 <= from + window.len() as u64;
        if !inside(&self.window, self.from) {
            let wanted = usize::try_from(self.len.saturating_sub(at)).unwrap_or(usize::MAX).min(len.max(STEP_BYTES));
            let mut window = std::mem::take(&mut self.window);
            window.resize(wanted, 0);
            self.file.read_exact_at(&mut window, at)?;
            (self.window, self.from) = (window, at);
        }
        let skip = usize::try_from(at - self.from).unwrap_or(usize::MAX);
        let rest = self.window.get(skip..).unwrap_or_default();
        Ok(rest.get(..len).unwrap_or(rest))
    }

    /// Decodes the fragment at `at`.
    fn fragment(&mut self, at: u64) -> Result<Fragment, Broken> {
        let &[_, _, _, _, low, high, kind] = self.bytes(at, HEADER_BYTES)? else {
            return Err(Broken::Record("the file ends within a record"));
        };
        let len = usize::from(u16::from_le_bytes([low, high]));
        let fragment = Fragment { kind, payload: at + HEADER_BYTES as u64, len };
        match kind {
            0 if len == 0 => Err(Broken::Record("zeros stand in place of a record")),
            FULL..=LAST if fragment.end() <= block_end(at) => match fragment.end() <= self.len {
                true => Ok(fragment),
                false => Err(Broken::Record("the file ends within a record")),
            },
            _ => Err(Broken::Record("no record begins here")),
        }
    }

    fn sum_fits(&mut self, fragment: Fragment) -> io::Result<bool> {
        let bytes = self.bytes(fragment.payload - HEADER_BYTES as u64, HEADER_BYTES + fragment.len)?;
        let Some((&[a, b, c, d, _, _], summed)) = bytes.split_first_chunk::<6>() else { return Ok(false) };
        // Source of the mask: RocksDB `util/crc32c.h`.
        let masked = crc32c::crc32c(summed).rotate_right(15).wrapping_add(0xa282_ead8);
        Ok(masked == u32::from_le_bytes([a, b, c, d]))
    }

    /// Checks all records. `Err`: start of the first incomplete or broken one, and the reason.
    fn walk(&mut self, next_sequence: &mut Option<u64>, gap: &mut Option<LogPlace>) -> Result<(), (u64, Broken)> {
        let mut at = 0;
        let mut start = 0;
        let mut within = false;
        // Sequence number and count may be spread over two fragments.
        let mut head = Vec::with_capacity(BATCH_HEADER_BYTES);
        while at < self.len {
            if block_end(at) - at < HEADER_BYTES as u64 {
                at = block_end(at);
                continue;
            }
            if !within {
                start = at;
            }
            let fragment = self.fragment(at).map_err(|broken| (start, broken))?;
            if within != matches!(fragment.kind, MIDDLE | LAST) {
                return Err((start, Broken::Record("a part of the record is missing")));
            }
            if self.look == Look::Sums {
                if !self.sum_fits(fragment).map_err(|error| (start, error.into()))? {
                    return Err((start, Broken::Record("the checksum does not fit")));
                }
                let lacks = BATCH_HEADER_BYTES - head.len();
                head.extend_from_slice(self.bytes(fragment.payload, fragment.len.min(lacks)).map_err(|error| (start, error.into()))?);
            }
            within = matches!(fragment.kind, FIRST | MIDDLE);
            at = fragment.end();
            if !within && self.look == Look::Sums {
                self.sequence(start, &head, next_sequence, gap);
                head.clear();
            }
        }
        if within { Err((start, Broken::Record("the file ends within a record"))) } else { Ok(()) }
    }

    /// Checks that a batch continues the sequence numbers of the one before.
    fn sequence(&self, start: u64, head: &[u8], next: &mut Option<u64>, gap: &mut Option<LogPlace>) {
        let Some((first, count)) = batch_header(head) else { return };
        if next.is_some_and(|next| first > next) && gap.is_none() {
            *gap = Some(self.place(start));
        }
        *next = Some(first + u64::from(count));
    }

    /// First valid record after the broken one at `start`. Remaining parts of the broken record do not count.
    fn record_behind(&mut self, start: u64) -> Option<u64> {
        let behind = self.fragment(start).map_or(start + 1, Fragment::end);
        self.record_from(behind)
    }

    /// First valid record that begins at `at` or later.
    fn record_from(&mut self, mut at: u64) -> Option<u64> {
        while at < self.len {
            let end = block_end(at);
            // A plausible header gives the start of the next fragment, even if the payload is damaged.
            while at < end.min(self.len)
                && let Ok(fragment) = self.fragment(at)
            {
                if self.begins_record(fragment) {
                    return Some(at);
                }
                at = fragment.end();
            }
            // Otherwise the next record may begin anywhere in this block.
            while at < end.min(self.len) {
                if self.fragment(at).is_ok_and(|fragment| self.begins_record(fragment)) {
                    return Some(at);
                }
                at += 1;
            }
            at = end;
        }
        None
    }

    fn begins_record(&mut self, fragment: Fragment) -> bool {
        // Sequence numbers of RocksDB have at most 56 bits. This check avoids most checksum calculations for random matches.
        let plausible = |head: &[u8]| batch_header(head).is_none_or(|(sequence, _)| sequence >> 56 == 0);
        matches!(fragment.kind, FULL | FIRST)
            && self.bytes(fragment.payload, fragment.len.min(BATCH_HEADER_BYTES)).is_ok_and(plausible)
            && self.sum_fits(fragment).unwrap_or(false)
    }
}

fn block_end(at: u64) -> u64 {
    (at / BLOCK_BYTES + 1) * BLOCK_BYTES
}

/// Sequence number of the first change in a batch, and the number of changes.
fn batch_header(head: &[u8]) -> Option<(u64, u32)> {
    let (sequence, rest) = head.split_first_chunk::<8>()?;
    let count = rest.first_chunk::<4>()?;
    Some((u64::from_le_bytes(*sequence), u32::from_le_bytes(*count)))
}
