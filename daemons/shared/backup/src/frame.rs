//! Tar framing of a backup: headers, padding and checksums. The manifest and the checksum list each begin with a *seal*: a checksum of the rest of
//! their own content.

use std::io::{self, Read};

use serde::{Deserialize, Serialize};
use tar::{Builder, EntryType, Header};

use crate::manifest::{File, Manifest};

/// Name of the first member.
pub(crate) const MANIFEST: &str = "backup.json";
/// Name of the last member.
pub(crate) const SUMS: &str = "sums.json";
/// Block size of a tar. Unit: bytes. Source: tar(5).
pub(crate) const BLOCK: usize = 512;
/// Two empty blocks end a tar.
pub(crate) const END: [u8; 2 * BLOCK] = [0; 2 * BLOCK];
/// Each checksum covers this much data. Unit: bytes.
pub(crate) const PIECE: u64 = 1 << 20;
/// Size of one read or write. Unit: bytes.
pub(crate) const BUFFER: usize = 256 << 10;
/// Number of hexadecimal digits of a checksum.
const DIGITS: usize = 8;

/// Returns the tar header of a member. Format 1 is defined by the output of this function.
pub(crate) fn head(file: &File, moment_ms: u64) -> io::Result<Vec<u8>> {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Regular);
    header.set_mode(if file.program { 0o700 } else { 0o600 });
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(moment_ms / 1000);
    header.set_size(file.bytes);
    let mut builder = Builder::new(Vec::new());
    builder.append_data(&mut header, &file.name, io::empty())?;
    Ok(builder.get_ref().clone())
}

/// Returns the padding after the data of a member: zeros.
pub(crate) fn filling(bytes: u64) -> &'static [u8] {
    let over = usize::try_from(bytes).map_or(0, |bytes| bytes % BLOCK);
    END.get(over..BLOCK).filter(|_| over > 0).unwrap_or_default()
}

/// Checksums of one file, eight digits for each MiB.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileSums {
    pub(crate) name: String,
    pub(crate) crc32c: String,
}

/// Content of the last member: the checksums of all files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sums {
    pub(crate) files: Vec<FileSums>,
}

impl Sums {
    /// Creates placeholders with the final length, before any file is read.
    pub(crate) fn blank(manifest: &Manifest) -> Self {
        let digits = |bytes: u64| "0".repeat(usize::try_from(bytes.div_ceil(PIECE)).unwrap_or(0) * DIGITS);
        Self { files: manifest.files.iter().map(|file| FileSums { name: file.name.clone(), crc32c: digits(file.bytes) }).collect() }
    }
}

impl FileSums {
    /// Returns the first byte of the first MiB whose checksum differs. `None`: the checksums are equal.
    pub(crate) fn differ(&self, other: &Self) -> Option<u64> {
        let pairs = self.crc32c.as_bytes().chunks(DIGITS).zip(other.crc32c.as_bytes().chunks(DIGITS));
        (0..).zip(pairs).find(|(_, (one, other))| one != other).map(|(piece, _): (u64, _)| piece * PIECE)
    }
}

/// Computes the checksums of a file while it is read or written.
#[derive(Debug, Default)]
pub(crate) struct Summing {
    digits: String,
    crc: u32,
    bytes: u64,
}

impl Summing {
    pub(crate) fn add(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            let room = usize::try_from(PIECE - self.bytes).unwrap_or(usize::MAX);
            let (piece, rest) = data.split_at(room.min(data.len()));
            self.crc = crc32c::crc32c_append(self.crc, piece);
            self.bytes += u64::try_from(piece.len()).unwrap_or(0);
            if self.bytes == PIECE {
                self.next();
            }
            data = rest;
        }
    }

    fn next(&mut self) {
        self.digits += &digits(self.crc);
        (self.crc, self.bytes) = (0, 0);
    }

    pub(crate) fn end(mut self, name: &str) -> FileSums {
        if self.bytes > 0 {
            self.next();
        }
        FileSums { name: name.to_owned(), crc32c: self.digits }
    }
}

fn digits(crc: u32) -> String {
    format!("{crc:08x}")
}

/// Returns the first field of a sealed object: the checksum of the rest.
fn seal(rest: &[u8]) -> String {
    format!("{{\"seal\":\"{}\",", digits(crc32c::crc32c(rest)))
}

/// Returns a JSON object with its checksum as the first field.
pub(crate) fn sealed(object: &impl Serialize) -> io::Result<Vec<u8>> {
    let text = serde_json::to_vec(object)?;
    let rest = text.strip_prefix(b"{").unwrap_or_default();
    Ok([seal(rest).as_bytes(), rest].concat())
}

/// True when the object matches its checksum.
pub(crate) fn is_whole(sealed: &[u8]) -> bool {
    sealed.split_at_checked(seal(&[]).len()).is_some_and(|(first, rest)| first == seal(rest).as_bytes())
}

/// Reads until the piece is full or the input ends. Returns the number of bytes read.
pub(crate) fn fill(from: &mut impl Read, mut piece: &mut [u8]) -> io::Result<usize> {
    let size = piece.len();
    while !piece.is_empty() {
        match from.read(piece) {
            Ok(0) => break,
            Ok(read) => piece = piece.split_at_mut(read).1,
            Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
            Err(err) => return Err(err),
        }
    }
    Ok(size - piece.len())
}
