//! Stores the ring buffer of the node's history in a file. If a write fails, the api continues with the ring in memory,
//! and rewrites the whole file as soon as it can.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use wk_os::file::{AtomicFile, MODE_DEFAULT};

use super::ring::Ring;

/// Access to the file of the ring.
#[derive(Debug)]
pub(crate) struct HistoryFile {
    path: PathBuf,
    /// `None` if the file is missing or out of date, and must be rewritten.
    file: Option<File>,
    /// The last write failed, and this was logged.
    last_write_failed: bool,
}

impl HistoryFile {
    /// Opens the file. Returns the ring of the last process, or an empty one.
    pub(super) fn open(dir: &Path) -> (Self, Ring) {
        let path = dir.join("past");
        let loaded = fs::read(&path)
            .and_then(|bytes| Ring::parse(bytes).map_err(|err| io::Error::new(io::ErrorKind::InvalidData, err)));
        let (file, ring) = match loaded {
            Ok(ring) => (OpenOptions::new().write(true).open(&path).ok(), ring),
            Err(err) => {
                if err.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(%err, path = %path.display(), "cannot read the node's history: starting empty");
                }
                (None, Ring::default())
            }
        };
        (Self { path, file, last_write_failed: false }, ring)
    }

    /// Returns the bytes to write with their offsets: the new rows, or after a failure the whole ring.
    pub(super) fn pending_writes(&self, ring: &Ring, changed: &[Range<usize>]) -> Vec<(u64, Vec<u8>)> {
        if self.file.is_none() {
            return vec![(0, ring.bytes().to_vec())];
        }
        changed
            .iter()
            .filter_map(|range| Some((range.start as u64, ring.bytes().get(range.clone())?.to_vec())))
            .collect()
    }

    /// Writes these bytes. There is no sync, so a power failure may cost the last half minute.
    pub(super) fn write(&mut self, chunks: &[(u64, Vec<u8>)]) {
        let result = match &self.file {
            Some(file) => write_chunks(file, chunks),
            None => self.replace(chunks).map(|file| self.file = Some(file)),
        };
        if let Err(err) = &result {
            self.file = None;
            if !self.last_write_failed {
                tracing::warn!(%err, path = %self.path.display(),
                    "history of the node is kept in memory only, and ends with this process");
            }
        }
        self.last_write_failed = result.is_err();
    }

    fn replace(&self, chunks: &[(u64, Vec<u8>)]) -> io::Result<File> {
        if let Some(dir) = self.path.parent() {
            fs::create_dir_all(dir)?;
        }
        let replacement = AtomicFile::create(&self.path, MODE_DEFAULT)?;
        let file = replacement.as_file().try_clone()?;
        write_chunks(&file, chunks)?;
        replacement.commit()?;
        Ok(file)
    }
}

fn write_chunks(file: &File, chunks: &[(u64, Vec<u8>)]) -> io::Result<()> {
    chunks.iter().try_for_each(|(offset, bytes)| file.write_all_at(bytes, *offset))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::super::ring::{FINE_TIER, RING_BYTES};
    use super::super::series::{Series, SeriesValues};
    use super::*;

    const NOW_S: u32 = 1_797_796_800;

    fn clients(count: f64) -> SeriesValues {
        let mut values = SeriesValues::default();
        values.set(Series::Clients, count);
        values
    }

    fn clients_at(ring: &Ring, at_s: u32) -> Option<f32> {
        ring.get(FINE_TIER, at_s).map(|values| values.get(Series::Clients))
    }

    #[test]
    fn history_survives_reopen() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("api");
        let (mut store, mut ring) = HistoryFile::open(&dir);
        for (at_s, count) in [(NOW_S, 4.0), (NOW_S + 10, 5.0)] {
            let changed = ring.put(at_s, &clients(count));
            store.write(&store.pending_writes(&ring, &changed));
        }
        assert_eq!(fs::metadata(dir.join("past")).unwrap().len(), RING_BYTES as u64);
        let (_, ring) = HistoryFile::open(&dir);
        assert_eq!([NOW_S, NOW_S + 10].map(|at_s| clients_at(&ring, at_s)), [Some(4.0), Some(5.0)]);
    }

    #[test]
    fn invalid_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("past"), "something else").unwrap();
        let (mut store, mut ring) = HistoryFile::open(dir.path());
        let changed = ring.put(NOW_S, &clients(4.0));
        store.write(&store.pending_writes(&ring, &changed));
        assert_eq!(clients_at(&HistoryFile::open(dir.path()).1, NOW_S), Some(4.0));
    }

    #[test]
    fn unwritable_folder_keeps_history_in_memory() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("api");
        fs::write(&dir, "in the way").unwrap();
        let (mut store, mut ring) = HistoryFile::open(&dir);
        let changed = ring.put(NOW_S, &clients(4.0));
        store.write(&store.pending_writes(&ring, &changed));
        assert!(store.last_write_failed);
        assert_eq!(clients_at(&ring, NOW_S), Some(4.0));
        fs::remove_file(&dir).unwrap();
        let changed = ring.put(NOW_S + 10, &clients(5.0));
        store.write(&store.pending_writes(&ring, &changed));
        let (_, ring) = HistoryFile::open(&dir);
        assert_eq!([NOW_S, NOW_S + 10].map(|at_s| clients_at(&ring, at_s)), [Some(4.0), Some(5.0)]);
    }

    /// The test file was written by the first version. Never change that file.
    #[test]
    fn reads_version_1_file() {
        let compressed = fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/past/v1.gz")).unwrap();
        let mut bytes = Vec::new();
        flate2::read::GzDecoder::new(&*compressed).read_to_end(&mut bytes).unwrap();
        let ring = Ring::parse(bytes).unwrap();
        assert_eq!([NOW_S, NOW_S + 10].map(|at_s| clients_at(&ring, at_s)), [Some(12_480.0), Some(12_481.0)]);
    }
}
