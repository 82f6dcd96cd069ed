//! Writes a backup.

use std::io::{self, Read, Write};

use crate::framing::{
    self, BUFFER_BYTES, CHECKSUMS_NAME, Checksummer, Checksums, END_OF_ARCHIVE, MANIFEST_NAME, padding, read_full,
    to_json_with_checksum,
};
use crate::manifest::{FileEntry, Manifest};

/// Size of the whole backup. Unit: bytes.
///
/// # Errors
/// The manifest has a name that is not possible in a tar.
pub fn total_size(manifest: &Manifest) -> io::Result<u64> {
    let metadata_files = [
        FileEntry::new(MANIFEST_NAME, size(&to_json_with_checksum(manifest)?)),
        FileEntry::new(CHECKSUMS_NAME, size(&to_json_with_checksum(&Checksums::placeholder(manifest))?)),
    ];
    let mut framing_bytes = END_OF_ARCHIVE.len();
    let mut data_bytes = 0;
    for file_entry in metadata_files.iter().chain(&manifest.files) {
        framing_bytes +=
            framing::tar_header(file_entry, manifest.created_at_ms)?.len() + padding(file_entry.bytes).len();
        data_bytes += file_entry.bytes;
    }
    Ok(u64::try_from(framing_bytes).map_or(u64::MAX, |framing_bytes| framing_bytes + data_bytes))
}

/// Offsets in the backup at which the data of its files begin. Unit: bytes.
///
/// # Errors
/// See [`total_size`].
pub fn file_offsets(manifest: &Manifest) -> io::Result<Vec<u64>> {
    let manifest_entry = FileEntry::new(MANIFEST_NAME, size(&to_json_with_checksum(manifest)?));
    let mut offsets = Vec::with_capacity(manifest.files.len());
    let mut offset = size(&framing::tar_header(&manifest_entry, manifest.created_at_ms)?);
    let mut previous = &manifest_entry;
    for file in &manifest.files {
        offset += previous.bytes + size(padding(previous.bytes));
        offset += size(&framing::tar_header(file, manifest.created_at_ms)?);
        offsets.push(offset);
        previous = file;
    }
    Ok(offsets)
}

fn size(bytes: &[u8]) -> u64 {
    u64::try_from(bytes.len()).unwrap_or(u64::MAX)
}

/// Writes a backup: first the manifest, then the files, then the checksums.
#[derive(Debug)]
pub struct Writer<W> {
    out: W,
    manifest: Manifest,
    checksums: Checksums,
    buffer: Vec<u8>,
}

impl<W: Write> Writer<W> {
    /// Creates a writer and writes the manifest.
    ///
    /// # Errors
    /// The manifest is invalid ([`Manifest::check`]), or cannot be written.
    pub fn new(mut out: W, manifest: Manifest) -> io::Result<Self> {
        manifest.check().map_err(|err| io::Error::new(io::ErrorKind::InvalidInput, err))?;
        write_member(&mut out, MANIFEST_NAME, &to_json_with_checksum(&manifest)?, manifest.created_at_ms)?;
        Ok(Self { out, manifest, checksums: Checksums::default(), buffer: vec![0; BUFFER_BYTES] })
    }

    /// Writes the next file of the manifest, with the size given there. A file that has grown is truncated, and one
    /// that has shrunk is padded with zeros.
    ///
    /// # Errors
    /// The file cannot be read or written, or all files of the manifest are already written.
    pub fn write_file(&mut self, mut reader: impl Read) -> io::Result<()> {
        let file = self.manifest.files.get(self.checksums.files.len());
        let file =
            file.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "all files of the backup are written"))?;
        self.out.write_all(&framing::tar_header(file, self.manifest.created_at_ms)?)?;
        let mut checksummer = Checksummer::default();
        let mut remaining = file.bytes;
        while remaining > 0 {
            let size = usize::try_from(remaining).map_or(BUFFER_BYTES, |remaining| remaining.min(BUFFER_BYTES));
            let (chunk, _) = self.buffer.split_at_mut(size);
            let bytes_read = read_full(&mut reader, chunk)?;
            chunk.iter_mut().skip(bytes_read).for_each(|byte| *byte = 0);
            self.out.write_all(chunk)?;
            checksummer.update(chunk);
            remaining -= u64::try_from(size).unwrap_or(remaining);
        }
        self.out.write_all(padding(file.bytes))?;
        self.checksums.files.push(checksummer.finish(&file.name));
        Ok(())
    }

    /// Writes the checksums. A backup without them counts as truncated.
    ///
    /// # Errors
    /// Not all files were written, or the checksums cannot be written.
    pub fn finish(mut self) -> io::Result<W> {
        if let Some(file) = self.manifest.files.get(self.checksums.files.len()) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{} was not written", file.name)));
        }
        write_member(
            &mut self.out,
            CHECKSUMS_NAME,
            &to_json_with_checksum(&self.checksums)?,
            self.manifest.created_at_ms,
        )?;
        self.out.write_all(&END_OF_ARCHIVE)?;
        self.out.flush()?;
        Ok(self.out)
    }
}

/// Writes the manifest or the checksum list as a tar member.
fn write_member(out: &mut impl Write, name: &str, json: &[u8], mtime_ms: u64) -> io::Result<()> {
    let file_entry = FileEntry::new(name, u64::try_from(json.len()).unwrap_or(u64::MAX));
    out.write_all(&framing::tar_header(&file_entry, mtime_ms)?)?;
    out.write_all(json)?;
    out.write_all(padding(file_entry.bytes))
}
