//! The checksum file of a protected file. It has one line: the size and the CRC32C, or `removed`.

use std::fmt;
use std::path::{Path, PathBuf};

const REMOVED: &str = "removed";
const SUFFIX: &str = ".sum";

/// Result of the last deliberate write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checksum {
    /// The file was removed or renamed.
    Removed,
    /// The file was written. The audit log may have grown since.
    Content {
        /// Size of the content.
        bytes: usize,
        /// CRC32C of the content.
        crc: u32,
    },
}

impl Checksum {
    /// Calculates the checksum of a whole file.
    pub fn for_content(content: &[u8]) -> Self {
        Self::Content { bytes: content.len(), crc: crc32c::crc32c(content) }
    }

    /// Whether `content` begins with the bytes that have this checksum.
    pub fn matches_prefix(self, content: &[u8]) -> bool {
        match self {
            Self::Removed => false,
            Self::Content { bytes, .. } => content.get(..bytes).is_some_and(|prefix| Self::for_content(prefix) == self),
        }
    }

    pub(crate) fn parse(line: &[u8]) -> Option<Self> {
        let line = str::from_utf8(line).ok()?.strip_suffix('\n')?;
        if line == REMOVED {
            return Some(Self::Removed);
        }
        let (bytes, crc) = line.split_once(' ')?;
        Some(Self::Content { bytes: bytes.parse().ok()?, crc: u32::from_str_radix(crc, 16).ok()? })
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Removed => writeln!(f, "{REMOVED}"),
            Self::Content { bytes, crc } => writeln!(f, "{bytes} {crc:08x}"),
        }
    }
}

/// Path of the checksum of `file`. Its name begins with a dot, so no release replicates it.
pub(crate) fn path_for(file: &Path) -> PathBuf {
    file.with_file_name(format!(".{}{SUFFIX}", file.file_name().unwrap_or_default().display()))
}

/// Name of the file whose checksum has this name.
pub(crate) fn covered_name(name: &str) -> Option<&str> {
    name.strip_prefix('.')?.strip_suffix(SUFFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_format_stays() {
        let samples = [
            (include_str!("../testdata/checksum/v1/content"), Checksum::for_content(b"123456789")),
            (include_str!("../testdata/checksum/v1/removed"), Checksum::Removed),
        ];
        for (line, checksum) in samples {
            assert_eq!(Checksum::parse(line.as_bytes()), Some(checksum));
            assert_eq!(checksum.to_string(), line);
        }
        assert_eq!(Checksum::parse(b"9 e306"), None);
    }
}
