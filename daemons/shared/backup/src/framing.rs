//! Tar framing of a backup: headers, padding and checksums. The manifest and the checksum list each begin with the
//! JSON field `seal`, a checksum of the rest of their own content.

use std::io::{self, Read};

use serde::{Deserialize, Serialize};
use tar::{Builder, EntryType, Header};

use crate::manifest::{FileEntry, Manifest};

/// Name of the first member.
pub(crate) const MANIFEST_NAME: &str = "backup.json";
/// Name of the last member.
pub(crate) const CHECKSUMS_NAME: &str = "sums.json";
/// Block size of a tar. Unit: bytes. Source: tar(5).
pub(crate) const BLOCK_BYTES: usize = 512;
/// Two empty blocks end a tar.
pub(crate) const END_OF_ARCHIVE: [u8; 2 * BLOCK_BYTES] = [0; 2 * BLOCK_BYTES];
/// Each checksum covers this much data. Unit: bytes.
pub(crate) const CHUNK_BYTES: u64 = 1 << 20;
/// Size of one read or write. Unit: bytes.
pub(crate) const BUFFER_BYTES: usize = 256 << 10;
/// Number of hexadecimal digits of a checksum.
const CRC_HEX_DIGITS: usize = 8;

/// Returns the tar header of a member. Format 1 is defined by the output of this function.
pub(crate) fn tar_header(file_entry: &FileEntry, mtime_ms: u64) -> io::Result<Vec<u8>> {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Regular);
    header.set_mode(if file_entry.executable { 0o700 } else { 0o600 });
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(mtime_ms / 1000);
    header.set_size(file_entry.bytes);
    let mut builder = Builder::new(Vec::new());
    builder.append_data(&mut header, &file_entry.name, io::empty())?;
    Ok(builder.get_ref().clone())
}

/// Returns the padding after the data of a member: zeros.
pub(crate) fn padding(bytes: u64) -> &'static [u8] {
    let remainder = usize::try_from(bytes).map_or(0, |bytes| bytes % BLOCK_BYTES);
    if remainder == 0 {
        return &[];
    }
    END_OF_ARCHIVE.get(remainder..BLOCK_BYTES).unwrap_or_default()
}

/// Checksums of one file, eight digits for each MiB.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileChecksums {
    pub(crate) name: String,
    pub(crate) crc32c: String,
}

/// Content of the last member: the checksums of all files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checksums {
    pub(crate) files: Vec<FileChecksums>,
}

impl Checksums {
    /// Creates placeholders with the final length, before any file is read.
    pub(crate) fn placeholder(manifest: &Manifest) -> Self {
        let mut files = Vec::with_capacity(manifest.files.len());
        for file in &manifest.files {
            let chunk_count = usize::try_from(file.bytes.div_ceil(CHUNK_BYTES)).unwrap_or(0);
            files.push(FileChecksums { name: file.name.clone(), crc32c: "0".repeat(chunk_count * CRC_HEX_DIGITS) });
        }
        Self { files }
    }
}

impl FileChecksums {
    /// Returns the first byte of the first MiB whose checksum differs. `None`: the checksums are equal.
    pub(crate) fn first_mismatch(&self, other: &Self) -> Option<u64> {
        let pairs = self.crc32c.as_bytes().chunks(CRC_HEX_DIGITS).zip(other.crc32c.as_bytes().chunks(CRC_HEX_DIGITS));
        (0..)
            .zip(pairs)
            .find(|(_, (ours, theirs))| ours != theirs)
            .map(|(chunk_index, _): (u64, _)| chunk_index * CHUNK_BYTES)
    }
}

/// Computes the checksums of a file while it is read or written.
#[derive(Debug, Default)]
pub(crate) struct Checksummer {
    hex: String,
    crc: u32,
    chunk_bytes: u64,
}

impl Checksummer {
    pub(crate) fn update(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            let remaining = usize::try_from(CHUNK_BYTES - self.chunk_bytes).unwrap_or(usize::MAX);
            let (chunk, rest) = data.split_at(remaining.min(data.len()));
            self.crc = crc32c::crc32c_append(self.crc, chunk);
            self.chunk_bytes += u64::try_from(chunk.len()).unwrap_or(0);
            if self.chunk_bytes == CHUNK_BYTES {
                self.finish_chunk();
            }
            data = rest;
        }
    }

    fn finish_chunk(&mut self) {
        self.hex += &crc_hex(self.crc);
        (self.crc, self.chunk_bytes) = (0, 0);
    }

    pub(crate) fn finish(mut self, name: &str) -> FileChecksums {
        if self.chunk_bytes > 0 {
            self.finish_chunk();
        }
        FileChecksums { name: name.to_owned(), crc32c: self.hex }
    }
}

fn crc_hex(crc: u32) -> String {
    format!("{crc:08x}")
}

/// Returns the first field of a JSON object: the checksum of the rest.
fn checksum_field(rest: &[u8]) -> String {
    format!("{{\"seal\":\"{}\",", crc_hex(crc32c::crc32c(rest)))
}

/// Returns a JSON object with its checksum as the first field.
pub(crate) fn to_json_with_checksum(object: &impl Serialize) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(object)?;
    let rest = json.strip_prefix(b"{").unwrap_or_default();
    Ok([checksum_field(rest).as_bytes(), rest].concat())
}

/// True when the object matches its checksum.
pub(crate) fn has_valid_checksum(json: &[u8]) -> bool {
    json.split_at_checked(checksum_field(&[]).len())
        .is_some_and(|(prefix, rest)| prefix == checksum_field(rest).as_bytes())
}

/// Reads until the buffer is full or the input ends. Returns the number of bytes read.
pub(crate) fn read_full(reader: &mut impl Read, mut buf: &mut [u8]) -> io::Result<usize> {
    let size = buf.len();
    while !buf.is_empty() {
        match reader.read(buf) {
            Ok(0) => break,
            Ok(len) => buf = buf.split_at_mut(len).1,
            Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
            Err(err) => return Err(err),
        }
    }
    Ok(size - buf.len())
}
