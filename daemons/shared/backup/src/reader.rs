//! Reads a backup, to check it or to unpack it.

use std::fmt;
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use tar::Header;

use crate::frame::{self, BLOCK, BUFFER, END, FileSums, MANIFEST, SUMS, Summing, Sums, fill, filling, is_whole};
use crate::manifest::{FORMAT, File, Manifest, ManifestError};

/// Maximum size of the manifest, which is read into memory. It is enough for the names of a million files. Unit: bytes.
const LIST_MAX: u64 = 256 << 20;

/// The backup cannot be read or unpacked, or the caller cancelled the operation.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file is not a backup.
    #[error("this is not a backup of a node")]
    Strange,
    /// The backup file is compressed or encrypted. The value is the command that decodes it.
    #[error("this file is compressed or encrypted: pipe it through {0}")]
    Packed(&'static str),
    /// A later release created the backup.
    #[error("release {version} made this backup in format {format}, which this release cannot read: restore it with that release")]
    Format {
        /// Format of the file.
        format: u32,
        /// Release that created it.
        version: String,
    },
    /// The manifest is damaged, so that no file can be located.
    #[error("its list of files (backup.json) is damaged or cut")]
    List,
    /// The manifest has names or sizes that are not allowed.
    #[error(transparent)]
    Refused(#[from] ManifestError),
    /// Reading failed.
    #[error("reading {name}, at byte {at} of it")]
    Read {
        /// File in the backup.
        name: String,
        /// Number of bytes of this file that were read before.
        at: u64,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// Unpacking failed: the disk is full, or permission is denied.
    #[error("writing {}", path.display())]
    Write {
        /// Path of the file that was written.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The caller cancelled the operation.
    #[error("cancelled before it was complete")]
    Ended,
}

/// Kind of damage in a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The data differ from the checksum. The damage is in the MiB that begins at this byte.
    Damaged(u64),
    /// The backup ends after this many bytes of the file.
    Cut(u64),
    /// The backup ended before this file.
    Missing,
    /// The tar header or padding is damaged. The data of the file are intact.
    Frame,
}

/// Damage in a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// File in the backup.
    pub name: String,
    /// Kind of damage.
    pub fault: Fault,
}

impl Damage {
    /// True when the data of the file cannot be used.
    pub fn is_lost(&self) -> bool {
        self.fault != Fault::Frame
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.fault {
            Fault::Damaged(at) => write!(f, "{name} is damaged in the MiB from byte {at} on"),
            Fault::Cut(at) => write!(f, "the backup is cut: it ends after {at} bytes of {name}"),
            Fault::Missing => write!(f, "{name} is missing, because the backup is cut"),
            Fault::Frame => write!(f, "the tar is damaged around {name}"),
        }
    }
}

/// Result of reading a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckResult {
    /// All damage that was found. Empty: the backup is intact.
    pub damage: Vec<Damage>,
    /// The checksums could be read, so all files without damage are verified.
    pub proved: bool,
}

impl CheckResult {
    fn add(&mut self, name: &str, fault: Fault) {
        // Record only one fault for each file. Lost data take precedence over a damaged header or padding.
        match self.damage.iter_mut().find(|damage| damage.name == name) {
            Some(damage) if damage.is_lost() => {}
            Some(damage) => damage.fault = fault,
            None => self.damage.push(Damage { name: name.to_owned(), fault }),
        }
    }
}

/// Returns the command that unpacks a file with these first bytes to standard output.
fn packed(first: &[u8]) -> Option<&'static str> {
    let known: [(&[u8], _); 5] = [
        (b"\x1f\x8b", "zcat"),
        (b"\x28\xb5\x2f\xfd", "zstdcat"),
        (b"\xfd7zXZ", "xzcat"),
        (b"BZh", "bzcat"),
        (b"age-encryption.org/", "age -d -i KEY"),
    ];
    known.into_iter().find(|(magic, _)| first.starts_with(magic)).map(|(_, tool)| tool)
}

/// Fields that the manifest has in every format.
#[derive(Deserialize)]
struct Head {
    format: u32,
    version: String,
}

/// Reads a backup from its beginning to its end.
#[derive(Debug)]
pub struct Reader<R> {
    input: R,
    manifest: Manifest,
    found: CheckResult,
    buffer: Vec<u8>,
}

impl<R: Read> Reader<R> {
    /// Reads the manifest.
    ///
    /// # Errors
    /// Any [`ReadError`] except [`ReadError::Write`] and [`ReadError::Ended`].
    pub fn new(mut input: R) -> Result<Self, ReadError> {
        let failed = |source| ReadError::Read { name: MANIFEST.to_owned(), at: 0, source };
        let mut first = [0; BLOCK];
        let read = fill(&mut input, &mut first).map_err(failed)?;
        if !first.starts_with(&MANIFEST.as_bytes()[..read.min(MANIFEST.len())]) {
            return Err(packed(&first).map_or(ReadError::Strange, ReadError::Packed));
        }
        let size = Header::from_byte_slice(&first).entry_size().ok().filter(|size| read == BLOCK && *size <= LIST_MAX);
        let size = size.ok_or(ReadError::List)?;
        let mut text = Vec::new();
        input.by_ref().take(size).read_to_end(&mut text).map_err(failed)?;
        if !is_whole(&text) {
            return Err(ReadError::List);
        }
        let Head { format, version } = serde_json::from_slice(&text).map_err(|_| ReadError::List)?;
        if format != FORMAT {
            return Err(ReadError::Format { format, version });
        }
        let manifest: Manifest = serde_json::from_slice(&text).map_err(|_| ReadError::List)?;
        manifest.check()?;
        let mut reader = Self { input, manifest, found: CheckResult::default(), buffer: vec![0; BUFFER] };
        let label = frame::head(&File::new(MANIFEST, size), reader.manifest.moment_ms).map_err(failed)?;
        let is_filled = reader.passes(MANIFEST, filling(size), size)?;
        if label != first || !is_filled {
            reader.found.add(MANIFEST, Fault::Frame);
        }
        Ok(reader)
    }

    /// Returns the manifest of the backup.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Reads the rest of the backup.
    ///
    /// `place` returns the path to which a file is unpacked, or `None` to only check the file. The path must not exist yet. The file is synced; its
    /// folder is created but not synced. `pace` is called with the number of bytes read since its last call, and can return `false` to cancel.
    ///
    /// # Errors
    /// The backup cannot be read any further, or a file cannot be written. Files that were written remain. Damage is not an error: it is in the
    /// result.
    pub fn read(
        mut self,
        mut place: impl FnMut(&File) -> Option<PathBuf>,
        mut pace: impl FnMut(u64) -> bool,
    ) -> Result<CheckResult, ReadError> {
        let files = std::mem::take(&mut self.manifest.files);
        let mut sums = Sums::default();
        for (index, file) in files.iter().enumerate() {
            match self.file(file, place(file).as_deref(), &mut pace)? {
                Some(of_file) => sums.files.push(of_file),
                None => {
                    files.iter().skip(index + 1).for_each(|file| self.found.add(&file.name, Fault::Missing));
                    return Ok(self.found);
                }
            }
        }
        self.compare(&sums)?;
        Ok(self.found)
    }

    /// Reads one file. `None`: the backup ends inside it.
    fn file(&mut self, file: &File, to: Option<&Path>, pace: &mut impl FnMut(u64) -> bool) -> Result<Option<FileSums>, ReadError> {
        let label = frame::head(file, self.manifest.moment_ms).map_err(|source| self.failed(&file.name, 0, source))?;
        if !self.passes(&file.name, &label, 0)? {
            self.found.add(&file.name, Fault::Frame);
        }
        let written = |source| ReadError::Write { path: to.unwrap_or(Path::new("")).to_owned(), source };
        let mut out = to.map(|path| create(path, file.program)).transpose().map_err(written)?;
        let (mut sums, mut at) = (Summing::default(), 0);
        while at < file.bytes {
            let size = usize::try_from(file.bytes - at).map_or(BUFFER, |left| left.min(BUFFER));
            let (piece, _) = self.buffer.split_at_mut(size);
            let read = fill(&mut self.input, piece);
            let read = read.map_err(|source| ReadError::Read { name: file.name.clone(), at, source })?;
            let (piece, _) = piece.split_at(read);
            if let Some(out) = &mut out {
                out.write_all(piece).map_err(written)?;
            }
            sums.add(piece);
            at += u64::try_from(read).unwrap_or(0);
            if read < size {
                self.found.add(&file.name, Fault::Cut(at));
                return Ok(None);
            }
            if !pace(u64::try_from(read).unwrap_or(0)) {
                return Err(ReadError::Ended);
            }
        }
        if let Some(out) = out {
            out.sync_all().map_err(written)?;
        }
        if !self.passes(&file.name, filling(file.bytes), file.bytes)? {
            self.found.add(&file.name, Fault::Frame);
        }
        Ok(Some(sums.end(&file.name)))
    }

    /// Compares the computed checksums with the last member.
    fn compare(&mut self, sums: &Sums) -> Result<(), ReadError> {
        let right = frame::sealed(sums).map_err(|source| self.failed(SUMS, 0, source))?;
        let size = u64::try_from(right.len()).unwrap_or(u64::MAX);
        let label = frame::head(&File::new(SUMS, size), self.manifest.moment_ms).map_err(|source| self.failed(SUMS, 0, source))?;
        let mut whole = self.passes(SUMS, &label, 0)?;
        let mut text = vec![0; right.len()];
        let read = fill(&mut self.input, &mut text).map_err(|source| self.failed(SUMS, 0, source))?;
        if read < text.len() {
            self.found.add(SUMS, Fault::Cut(u64::try_from(read).unwrap_or(0)));
            return Ok(());
        }
        let there: Option<Sums> = serde_json::from_slice(&text).ok().filter(|_| is_whole(&text));
        let Some(there) = there.filter(|there| there.files.len() == sums.files.len()) else {
            self.found.add(SUMS, Fault::Damaged(0));
            return Ok(());
        };
        self.found.proved = true;
        for (one, other) in sums.files.iter().zip(&there.files) {
            if let Some(at) = one.differ(other) {
                self.found.add(&one.name, Fault::Damaged(at));
            }
        }
        whole &= self.passes(SUMS, filling(size), size)?;
        whole &= self.passes(SUMS, &END, size)?;
        if !whole {
            self.found.add(SUMS, Fault::Frame);
        }
        Ok(())
    }

    /// Reads a header or padding, whose content is known in advance. True when it is correct.
    fn passes(&mut self, name: &str, known: &[u8], at: u64) -> Result<bool, ReadError> {
        let mut there = vec![0; known.len()];
        // Truncated input is not reported here. The caller detects it when it reads the following data or the end of the tar.
        let read = fill(&mut self.input, &mut there).map_err(|source| self.failed(name, at, source))?;
        Ok(read == known.len() && there == known)
    }

    fn failed(&self, name: &str, at: u64, source: io::Error) -> ReadError {
        ReadError::Read { name: name.to_owned(), at, source }
    }
}

/// Creates a new file that only its owner can access.
fn create(path: &Path, program: bool) -> io::Result<std::fs::File> {
    if let Some(folder) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    }
    OpenOptions::new().write(true).create_new(true).mode(if program { 0o700 } else { 0o600 }).open(path)
}
