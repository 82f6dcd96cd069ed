//! Writes a backup.

use std::io::{self, Read, Write};

use crate::frame::{self, BUFFER, END, MANIFEST, SUMS, Summing, Sums, fill, filling, sealed};
use crate::manifest::{File, Manifest};

/// Size of the whole backup. Unit: bytes.
///
/// # Errors
/// The manifest has a name that is not possible in a tar.
pub fn whole_size(manifest: &Manifest) -> io::Result<u64> {
    let list = |name: &str, text: &[u8]| File::new(name, u64::try_from(text.len()).unwrap_or(u64::MAX));
    let lists = [list(MANIFEST, &sealed(manifest)?), list(SUMS, &sealed(&Sums::blank(manifest))?)];
    let mut whole = END.len();
    let mut data = 0;
    for file in lists.iter().chain(&manifest.files) {
        whole += frame::head(file, manifest.moment_ms)?.len() + filling(file.bytes).len();
        data += file.bytes;
    }
    Ok(u64::try_from(whole).map_or(u64::MAX, |whole| whole + data))
}

/// Writes a backup: first the manifest, then the files, then the checksums.
#[derive(Debug)]
pub struct Writer<W> {
    out: W,
    manifest: Manifest,
    sums: Sums,
    buffer: Vec<u8>,
}

impl<W: Write> Writer<W> {
    /// Creates a writer and writes the manifest.
    ///
    /// # Errors
    /// The manifest is invalid ([`Manifest::check`]), or cannot be written.
    pub fn new(mut out: W, manifest: Manifest) -> io::Result<Self> {
        manifest.check().map_err(|err| io::Error::new(io::ErrorKind::InvalidInput, err))?;
        list(&mut out, MANIFEST, &sealed(&manifest)?, manifest.moment_ms)?;
        Ok(Self { out, manifest, sums: Sums::default(), buffer: vec![0; BUFFER] })
    }

    /// Writes the next file of the manifest, with the size given there. A file that has grown is truncated, and one that has shrunk is padded with
    /// zeros.
    ///
    /// # Errors
    /// The file cannot be read or written, or all files of the manifest are already written.
    pub fn file(&mut self, mut from: impl Read) -> io::Result<()> {
        let file = self.manifest.files.get(self.sums.files.len());
        let file = file.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "all files of the backup are written"))?;
        self.out.write_all(&frame::head(file, self.manifest.moment_ms)?)?;
        let (mut sums, mut left) = (Summing::default(), file.bytes);
        while left > 0 {
            let size = usize::try_from(left).map_or(BUFFER, |left| left.min(BUFFER));
            let (piece, _) = self.buffer.split_at_mut(size);
            let read = fill(&mut from, piece)?;
            piece.iter_mut().skip(read).for_each(|byte| *byte = 0);
            self.out.write_all(piece)?;
            sums.add(piece);
            left -= u64::try_from(size).unwrap_or(left);
        }
        self.out.write_all(filling(file.bytes))?;
        self.sums.files.push(sums.end(&file.name));
        Ok(())
    }

    /// Writes the checksums. A backup without them counts as truncated.
    ///
    /// # Errors
    /// Not all files were written, or the checksums cannot be written.
    pub fn finish(mut self) -> io::Result<W> {
        if let Some(file) = self.manifest.files.get(self.sums.files.len()) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{} was not written", file.name)));
        }
        list(&mut self.out, SUMS, &sealed(&self.sums)?, self.manifest.moment_ms)?;
        self.out.write_all(&END)?;
        self.out.flush()?;
        Ok(self.out)
    }
}

/// Writes the manifest or the checksum list as a tar member.
fn list(out: &mut impl Write, name: &str, text: &[u8], moment_ms: u64) -> io::Result<()> {
    let file = File::new(name, u64::try_from(text.len()).unwrap_or(u64::MAX));
    out.write_all(&frame::head(&file, moment_ms)?)?;
    out.write_all(text)?;
    out.write_all(filling(file.bytes))
}
