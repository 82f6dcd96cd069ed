//! Reads a file that has bad sectors.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use wk_sst::is_media_error;

/// Smallest part of a file that is given up. Unit: bytes.
const SECTOR_BYTES: u64 = 4096;

/// Returns zeros for the sectors that the disk cannot read. The checksums of the file show the damage later.
#[derive(Debug)]
pub struct ZeroFillReader {
    file: File,
    position: u64,
}

impl ZeroFillReader {
    /// Opens a file for reading from `position` on.
    pub fn open(path: &Path, position: u64) -> io::Result<Self> {
        Ok(Self { file: File::open(path)?, position })
    }

    /// Reads up to the end of the current sector.
    fn read_sector(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let end = (self.position + 1).next_multiple_of(SECTOR_BYTES).min(self.file.metadata()?.len());
        let bytes = usize::try_from(end.saturating_sub(self.position)).unwrap_or(0).min(buffer.len());
        let sector = &mut buffer[..bytes];
        match self.file.read_at(sector, self.position) {
            Err(error) if is_media_error(&error) => {
                sector.fill(0);
                Ok(bytes)
            }
            result => result,
        }
    }
}

impl Read for ZeroFillReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = match self.file.read_at(buffer, self.position) {
            Err(error) if is_media_error(&error) => self.read_sector(buffer)?,
            result => result?,
        };
        self.position += bytes as u64;
        Ok(bytes)
    }
}
