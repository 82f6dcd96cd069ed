//! Reads a backup, to check it or to unpack it.

use std::fmt;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, BufReader, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use tar::Header;
use tempfile::SpooledTempFile;

use crate::framing::{
    self, BLOCK_BYTES, BUFFER_BYTES, CHECKSUMS_NAME, Checksummer, Checksums, END_OF_ARCHIVE, FileChecksums,
    MANIFEST_NAME, has_valid_checksum, padding, read_full,
};
use crate::manifest::{FORMAT_VERSION, FORMAT_WITH_PARTS, FileEntry, Manifest, ManifestError};

/// Maximum size of the manifest, which is read into memory. It is enough for the names of a million files. Unit: bytes.
const MANIFEST_BYTES_MAX: u64 = 256 << 20;
/// A table file that is only checked is kept in memory up to this size, and beyond it in a temporary file. Its index is
/// at its end, so it cannot be checked as a stream. Unit: bytes.
const TABLE_IN_MEMORY_BYTES_MAX: usize = 96 << 20;

/// Checks the blocks of a table file, and describes the first damage. `None`: it is intact.
///
/// # Errors
/// The file cannot be checked, for another reason than damage.
pub fn check_table(file: impl Read + Seek) -> io::Result<Option<String>> {
    Ok(wk_sst::check(BufReader::with_capacity(BUFFER_BYTES, file))?.map(|damage| damage.to_string()))
}

/// The backup cannot be read or unpacked, or the caller cancelled the operation.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The input has no bytes.
    #[error("the input is empty: look at the errors of the command that should have written it")]
    Empty,
    /// The file is not a backup.
    #[error("this is not a backup of a node")]
    NotABackup,
    /// The backup file is compressed or encrypted. The value is the command that decodes it.
    #[error("this file is compressed or encrypted: pipe it through {0}")]
    Encoded(&'static str),
    /// A later release created the backup.
    #[error(
        "release {version} made this backup in format {format}, which this release cannot read: restore it with that \
         release"
    )]
    UnsupportedFormat {
        /// Format of the file.
        format: u32,
        /// Release that created it.
        version: String,
    },
    /// The manifest is damaged, so that no file can be located.
    #[error("its list of files (backup.json) is damaged or truncated")]
    DamagedManifest,
    /// The manifest has names or sizes that are not allowed.
    #[error(transparent)]
    InvalidManifest(#[from] ManifestError),
    /// Reading failed.
    #[error("reading {name}, at byte {offset} of it")]
    Read {
        /// File in the backup.
        name: String,
        /// Number of bytes of this file that were read before.
        offset: u64,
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
    Cancelled,
}

/// Kind of damage in a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DamageKind {
    /// The data differ from the checksum. The damage is in the MiB that begins at this byte.
    ChecksumMismatch(u64),
    /// The backup ends after this many bytes of the file.
    Truncated(u64),
    /// The file was damaged before the backup was made.
    DamagedOnNode,
    /// The backup ended before this file.
    Missing,
    /// The tar header or padding is damaged. The data of the file are intact.
    BadFraming,
}

/// Damage in a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// File in the backup.
    pub name: String,
    /// Kind of damage.
    pub kind: DamageKind,
}

impl Damage {
    /// True when the data of the file cannot be used.
    pub fn is_data_lost(&self) -> bool {
        self.kind != DamageKind::BadFraming
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.kind {
            DamageKind::ChecksumMismatch(offset) => write!(f, "{name} is damaged in the MiB from byte {offset} on"),
            DamageKind::Truncated(offset) => {
                write!(f, "the backup is truncated: it ends after {offset} bytes of {name}")
            }
            DamageKind::DamagedOnNode => write!(f, "{name} was already damaged when the backup was made"),
            DamageKind::Missing => write!(f, "{name} is missing, because the backup is truncated"),
            DamageKind::BadFraming => write!(f, "the tar is damaged around {name}"),
        }
    }
}

/// Result of reading a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckResult {
    /// All damage that was found. Empty: the backup is intact.
    pub damage: Vec<Damage>,
    /// The checksums could be read, so all files without damage are verified.
    pub verified: bool,
}

impl CheckResult {
    fn add(&mut self, name: &str, kind: DamageKind) {
        // Record only one fault for each file. Lost data take precedence over a damaged header or padding.
        match self.damage.iter_mut().find(|damage| damage.name == name) {
            Some(damage) if damage.is_data_lost() => {}
            Some(damage) => damage.kind = kind,
            None => self.damage.push(Damage { name: name.to_owned(), kind }),
        }
    }
}

/// Returns the command that unpacks a file with these first bytes to standard output.
fn decoder_command(prefix: &[u8]) -> Option<&'static str> {
    let magic_numbers: [(&[u8], _); 5] = [
        (b"\x1f\x8b", "zcat"),
        (b"\x28\xb5\x2f\xfd", "zstdcat"),
        (b"\xfd7zXZ", "xzcat"),
        (b"BZh", "bzcat"),
        (b"age-encryption.org/", "age -d -i KEY"),
    ];
    magic_numbers.into_iter().find(|(magic, _)| prefix.starts_with(magic)).map(|(_, tool)| tool)
}

/// Fields that the manifest has in every format.
#[derive(Deserialize)]
struct ManifestHeader {
    format: u32,
    version: String,
}

/// Reads a backup from its beginning to its end.
#[derive(Debug)]
pub struct Reader<R> {
    input: R,
    manifest: Manifest,
    result: CheckResult,
    buffer: Vec<u8>,
    /// Table files with damaged blocks. `None`: their blocks are not checked.
    damaged_tables: Option<Vec<String>>,
}

impl<R: Read> Reader<R> {
    /// Reads the manifest.
    ///
    /// # Errors
    /// Any [`ReadError`] except [`ReadError::Write`] and [`ReadError::Cancelled`].
    pub fn new(mut input: R) -> Result<Self, ReadError> {
        let to_error = |source| ReadError::Read { name: MANIFEST_NAME.to_owned(), offset: 0, source };
        let mut first_block = [0; BLOCK_BYTES];
        let bytes_read = read_full(&mut input, &mut first_block).map_err(to_error)?;
        if bytes_read == 0 {
            return Err(ReadError::Empty);
        }
        if !first_block.starts_with(&MANIFEST_NAME.as_bytes()[..bytes_read.min(MANIFEST_NAME.len())]) {
            return Err(decoder_command(&first_block).map_or(ReadError::NotABackup, ReadError::Encoded));
        }
        let size = Header::from_byte_slice(&first_block)
            .entry_size()
            .ok()
            .filter(|size| bytes_read == BLOCK_BYTES && *size <= MANIFEST_BYTES_MAX);
        let size = size.ok_or(ReadError::DamagedManifest)?;
        let mut text = Vec::new();
        input.by_ref().take(size).read_to_end(&mut text).map_err(to_error)?;
        if !has_valid_checksum(&text) {
            return Err(ReadError::DamagedManifest);
        }
        let ManifestHeader { format, version } =
            serde_json::from_slice(&text).map_err(|_| ReadError::DamagedManifest)?;
        if !(FORMAT_VERSION..=FORMAT_WITH_PARTS).contains(&format) {
            return Err(ReadError::UnsupportedFormat { format, version });
        }
        let manifest: Manifest = serde_json::from_slice(&text).map_err(|_| ReadError::DamagedManifest)?;
        manifest.check()?;
        let mut reader = Self {
            input,
            manifest,
            result: CheckResult::default(),
            buffer: vec![0; BUFFER_BYTES],
            damaged_tables: None,
        };
        let expected_header = framing::tar_header(&FileEntry::new(MANIFEST_NAME, size), reader.manifest.created_at_ms)
            .map_err(to_error)?;
        let is_padding_valid = reader.read_expected(MANIFEST_NAME, padding(size), size)?;
        if expected_header != first_block || !is_padding_valid {
            reader.result.add(MANIFEST_NAME, DamageKind::BadFraming);
        }
        Ok(reader)
    }

    /// Returns the manifest of the backup.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Also checks the blocks of table files. The checksums of the backup show only damage from after it was made.
    #[must_use]
    pub fn with_table_checks(self) -> Self {
        Self { damaged_tables: Some(Vec::new()), ..self }
    }

    /// Reads the rest of the backup.
    ///
    /// `destination` returns the path to which a file is unpacked, or `None` to only check the file. The path must not
    /// exist yet. The file is synced; its folder is created but not synced. `on_progress` is called with the number of
    /// bytes read since its last call, and can return `false` to cancel.
    ///
    /// # Errors
    /// The backup cannot be read any further, or a file cannot be written. Files that were written remain. Damage is
    /// not an error: it is in the result.
    pub fn read(
        mut self,
        mut destination: impl FnMut(&FileEntry) -> Option<PathBuf>,
        mut on_progress: impl FnMut(u64) -> bool,
    ) -> Result<CheckResult, ReadError> {
        let files = std::mem::take(&mut self.manifest.files);
        let mut checksums = Checksums::default();
        for (index, file_entry) in files.iter().enumerate() {
            match self.read_file(file_entry, destination(file_entry).as_deref(), &mut on_progress)? {
                Some(file_checksums) => checksums.files.push(file_checksums),
                None => {
                    files
                        .iter()
                        .skip(index + 1)
                        .for_each(|file_entry| self.result.add(&file_entry.name, DamageKind::Missing));
                    return Ok(self.finish());
                }
            }
        }
        self.verify_checksums(&checksums)?;
        Ok(self.finish())
    }

    /// Adds the files that were damaged on the node. They come last, because later damage also fails their check.
    fn finish(mut self) -> CheckResult {
        let names = self.manifest.damaged.iter().chain(self.damaged_tables.iter().flatten());
        names.for_each(|name| self.result.add(name, DamageKind::DamagedOnNode));
        self.result
    }

    /// Reads one file. `None`: the backup ends inside it.
    fn read_file(
        &mut self,
        file_entry: &FileEntry,
        destination: Option<&Path>,
        on_progress: &mut impl FnMut(u64) -> bool,
    ) -> Result<Option<FileChecksums>, ReadError> {
        let expected_header = framing::tar_header(file_entry, self.manifest.created_at_ms)
            .map_err(|source| self.read_error(&file_entry.name, 0, source))?;
        if !self.read_expected(&file_entry.name, &expected_header, 0)? {
            self.result.add(&file_entry.name, DamageKind::BadFraming);
        }
        let write_error = |source| ReadError::Write { path: destination.unwrap_or(Path::new("")).to_owned(), source };
        let mut out =
            destination.map(|path| create_private(path, file_entry.executable)).transpose().map_err(write_error)?;
        let is_checked = self.damaged_tables.is_some() && file_entry.is_table();
        let mut spool =
            if is_checked && out.is_none() { Some(SpooledTempFile::new(TABLE_IN_MEMORY_BYTES_MAX)) } else { None };
        let mut checksummer = Checksummer::default();
        let mut offset = 0;
        while offset < file_entry.bytes {
            let size = usize::try_from(file_entry.bytes - offset)
                .map_or(BUFFER_BYTES, |remaining| remaining.min(BUFFER_BYTES));
            let (chunk, _) = self.buffer.split_at_mut(size);
            let bytes_read = read_full(&mut self.input, chunk);
            let bytes_read =
                bytes_read.map_err(|source| ReadError::Read { name: file_entry.name.clone(), offset, source })?;
            let (chunk, _) = chunk.split_at(bytes_read);
            if let Some(out) = &mut out {
                out.write_all(chunk).map_err(write_error)?;
            }
            if let Some(spool) = &mut spool {
                spool
                    .write_all(chunk)
                    .map_err(|source| ReadError::Write { path: tempfile::env::temp_dir(), source })?;
            }
            checksummer.update(chunk);
            offset += u64::try_from(bytes_read).unwrap_or(0);
            if bytes_read < size {
                self.result.add(&file_entry.name, DamageKind::Truncated(offset));
                return Ok(None);
            }
            if !on_progress(u64::try_from(bytes_read).unwrap_or(0)) {
                return Err(ReadError::Cancelled);
            }
        }
        if let Some(out) = out {
            out.sync_all().map_err(write_error)?;
        }
        let checked = match (spool, destination) {
            (Some(spool), _) => check_table(spool),
            (None, Some(path)) if is_checked => File::open(path).and_then(check_table),
            (None, _) => Ok(None),
        };
        if checked.map_err(|source| self.read_error(&file_entry.name, 0, source))?.is_some() {
            self.damaged_tables.get_or_insert_default().push(file_entry.name.clone());
        }
        if !self.read_expected(&file_entry.name, padding(file_entry.bytes), file_entry.bytes)? {
            self.result.add(&file_entry.name, DamageKind::BadFraming);
        }
        Ok(Some(checksummer.finish(&file_entry.name)))
    }

    /// Compares the computed checksums with the last member.
    fn verify_checksums(&mut self, checksums: &Checksums) -> Result<(), ReadError> {
        let expected =
            framing::to_json_with_checksum(checksums).map_err(|source| self.read_error(CHECKSUMS_NAME, 0, source))?;
        let size = u64::try_from(expected.len()).unwrap_or(u64::MAX);
        let expected_header = framing::tar_header(&FileEntry::new(CHECKSUMS_NAME, size), self.manifest.created_at_ms)
            .map_err(|source| self.read_error(CHECKSUMS_NAME, 0, source))?;
        let mut is_framing_valid = self.read_expected(CHECKSUMS_NAME, &expected_header, 0)?;
        let mut text = vec![0; expected.len()];
        let bytes_read =
            read_full(&mut self.input, &mut text).map_err(|source| self.read_error(CHECKSUMS_NAME, 0, source))?;
        if bytes_read < text.len() {
            self.result.add(CHECKSUMS_NAME, DamageKind::Truncated(u64::try_from(bytes_read).unwrap_or(0)));
            return Ok(());
        }
        let stored = match serde_json::from_slice::<Checksums>(&text) {
            Ok(stored) if has_valid_checksum(&text) && stored.files.len() == checksums.files.len() => stored,
            _ => {
                self.result.add(CHECKSUMS_NAME, DamageKind::ChecksumMismatch(0));
                return Ok(());
            }
        };
        self.result.verified = true;
        for (computed, recorded) in checksums.files.iter().zip(&stored.files) {
            if let Some(offset) = computed.first_mismatch(recorded) {
                self.result.add(&computed.name, DamageKind::ChecksumMismatch(offset));
            }
        }
        is_framing_valid &= self.read_expected(CHECKSUMS_NAME, padding(size), size)?;
        is_framing_valid &= self.read_expected(CHECKSUMS_NAME, &END_OF_ARCHIVE, size)?;
        if !is_framing_valid {
            self.result.add(CHECKSUMS_NAME, DamageKind::BadFraming);
        }
        Ok(())
    }

    /// Reads a header or padding, whose content is known in advance. True when it is correct.
    fn read_expected(&mut self, name: &str, expected: &[u8], offset: u64) -> Result<bool, ReadError> {
        let mut actual = vec![0; expected.len()];
        // Truncated input is not reported here. The caller detects it when it reads the following data or the end of
        // the tar.
        let bytes_read =
            read_full(&mut self.input, &mut actual).map_err(|source| self.read_error(name, offset, source))?;
        Ok(bytes_read == expected.len() && actual == expected)
    }

    fn read_error(&self, name: &str, offset: u64, source: io::Error) -> ReadError {
        ReadError::Read { name: name.to_owned(), offset, source }
    }
}

/// Creates a new file that only its owner can access.
fn create_private(path: &Path, executable: bool) -> io::Result<File> {
    if let Some(dir) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    OpenOptions::new().write(true).create_new(true).mode(if executable { 0o700 } else { 0o600 }).open(path)
}
