//! Stores the ring buffer of the node's history in a file. If a write fails, the api continues with the ring in memory, and rewrites the whole file
//! as soon as it can.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::ring::Ring;

/// Access to the file of the ring.
#[derive(Debug)]
pub(crate) struct Store {
    path: PathBuf,
    /// `None` if the file is missing or out of date, and must be rewritten.
    file: Option<File>,
    /// The last write failed, and this was logged.
    failed: bool,
}

impl Store {
    /// Opens the file. Returns the ring of the last process, or an empty one.
    pub(super) fn open(folder: &Path) -> (Self, Ring) {
        let path = folder.join("past");
        let read = fs::read(&path).and_then(|bytes| Ring::parse(bytes).map_err(|err| io::Error::new(io::ErrorKind::InvalidData, err)));
        let (file, ring) = match read {
            Ok(ring) => (OpenOptions::new().write(true).open(&path).ok(), ring),
            Err(err) => {
                if err.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(%err, path = %path.display(), "history of the node cannot be read and begins anew");
                }
                (None, Ring::default())
            }
        };
        (Self { path, file, failed: false }, ring)
    }

    /// Returns the bytes to write with their offsets: the new rows, or after a failure the whole ring.
    pub(super) fn missing(&self, ring: &Ring, new: &[Range<usize>]) -> Vec<(u64, Vec<u8>)> {
        if self.file.is_none() {
            return vec![(0, ring.bytes().to_vec())];
        }
        new.iter().filter_map(|place| Some((place.start as u64, ring.bytes().get(place.clone())?.to_vec()))).collect()
    }

    /// Writes these bytes. There is no sync, so a power failure may cost the last half minute.
    pub(super) fn write(&mut self, parts: &[(u64, Vec<u8>)]) {
        let written = match &self.file {
            Some(file) => fill(file, parts),
            None => self.replace(parts).map(|file| self.file = Some(file)),
        };
        if let Err(err) = &written {
            self.file = None;
            if !self.failed {
                tracing::warn!(%err, path = %self.path.display(), "history of the node is kept in memory only, and ends with this process");
            }
        }
        self.failed = written.is_err();
    }

    fn replace(&self, parts: &[(u64, Vec<u8>)]) -> io::Result<File> {
        if let Some(folder) = self.path.parent() {
            fs::create_dir_all(folder)?;
        }
        let new = self.path.with_extension("new");
        let written = File::create(&new).and_then(|file| {
            fill(&file, parts)?;
            fs::rename(&new, &self.path)?;
            Ok(file)
        });
        written.inspect_err(|_| drop(fs::remove_file(&new)))
    }
}

fn fill(file: &File, parts: &[(u64, Vec<u8>)]) -> io::Result<()> {
    parts.iter().try_for_each(|(at, bytes)| file.write_all_at(bytes, *at))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::super::ring::{BYTES, FINE};
    use super::super::series::{Series, Values};
    use super::*;

    const NOW: u32 = 1_797_796_800;

    fn clients(count: f64) -> Values {
        let mut values = Values::default();
        values.set(Series::Clients, count);
        values
    }

    fn known(ring: &Ring, at_s: u32) -> Option<f32> {
        ring.get(FINE, at_s).map(|values| values.get(Series::Clients))
    }

    #[test]
    fn the_next_process_goes_on() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("api");
        let (mut store, mut ring) = Store::open(&folder);
        for (at, count) in [(NOW, 4.0), (NOW + 10, 5.0)] {
            let new = ring.put(at, &clients(count));
            store.write(&store.missing(&ring, &new));
        }
        assert_eq!(fs::metadata(folder.join("past")).unwrap().len(), BYTES as u64);
        let (_, ring) = Store::open(&folder);
        assert_eq!([NOW, NOW + 10].map(|at| known(&ring, at)), [Some(4.0), Some(5.0)]);
    }

    #[test]
    fn a_foreign_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("past"), "something else").unwrap();
        let (mut store, mut ring) = Store::open(dir.path());
        let new = ring.put(NOW, &clients(4.0));
        store.write(&store.missing(&ring, &new));
        assert_eq!(known(&Store::open(dir.path()).1, NOW), Some(4.0));
    }

    #[test]
    fn a_folder_that_cannot_be_written_costs_nothing_until_it_can() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("api");
        fs::write(&folder, "in the way").unwrap();
        let (mut store, mut ring) = Store::open(&folder);
        let new = ring.put(NOW, &clients(4.0));
        store.write(&store.missing(&ring, &new));
        assert!(store.failed && known(&ring, NOW) == Some(4.0));
        fs::remove_file(&folder).unwrap();
        let new = ring.put(NOW + 10, &clients(5.0));
        store.write(&store.missing(&ring, &new));
        let (_, ring) = Store::open(&folder);
        assert_eq!([NOW, NOW + 10].map(|at| known(&ring, at)), [Some(4.0), Some(5.0)]);
    }

    /// The test file was written by the first version. Never change that file.
    #[test]
    fn the_first_version_is_read() {
        let sample = fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/past/v1.gz")).unwrap();
        let mut bytes = Vec::new();
        flate2::read::GzDecoder::new(&*sample).read_to_end(&mut bytes).unwrap();
        let ring = Ring::parse(bytes).unwrap();
        assert_eq!([NOW, NOW + 10].map(|at| known(&ring, at)), [Some(12_480.0), Some(12_481.0)]);
    }
}
