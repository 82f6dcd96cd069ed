//! Fingerprints of the old server's data at the last run. A run skips data whose fingerprint has not changed. So an accidental run after the clients
//! have moved to this server does not undo their changes.
//!
//! The file is a list of pairs: 8 bytes for the name and 8 bytes for the content. The last pair of each name counts.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use parking_lot::Mutex;
use wk_types::hash::hash_payload;

const PAIR: usize = 16;

/// Fingerprints by name. They take about 20 bytes of memory for each user and channel.
#[derive(Debug)]
pub(super) struct Prints {
    known: Mutex<HashMap<u64, u64>>,
    /// Pairs that are not written yet.
    new: Mutex<Vec<u8>>,
    file: File,
}

/// Fingerprint of an object: hashes of its name and its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Print {
    name: u64,
    content: u64,
}

impl Print {
    /// `kind` distinguishes objects with the same id.
    pub(super) fn new(kind: &str, id: &str, sub: u64, content: &str) -> Self {
        Self { name: hash_payload(format!("{kind}\n{sub}\n{id}").as_bytes()), content: hash_payload(content.as_bytes()) }
    }
}

impl Prints {
    /// Reads the fingerprints in a folder. A partial pair left by an interrupted write is ignored.
    pub(super) fn open(folder: &Path) -> io::Result<Self> {
        let path = folder.join("prints");
        let mut bytes = Vec::new();
        match File::open(&path) {
            Ok(mut file) => drop(file.read_to_end(&mut bytes)?),
            Err(err) if err.kind() == io::ErrorKind::NotFound => {}
            Err(err) => return Err(err),
        }
        let number = |pair: &[u8], at: usize| pair.get(at..at + 8).and_then(|part| part.try_into().ok()).map_or(0, u64::from_le_bytes);
        let known: HashMap<u64, u64> = bytes.chunks_exact(PAIR).map(|pair| (number(pair, 0), number(pair, 8))).collect();
        // Rewrite the file without replaced pairs, and without a partial pair at its end.
        let new = path.with_extension("new");
        let mut file = OpenOptions::new().create(true).write(true).truncate(true).mode(0o600).open(&new)?;
        let pairs: Vec<u8> = known.iter().flat_map(|(name, content)| pair(*name, *content)).collect();
        file.write_all(&pairs)?;
        file.sync_all()?;
        fs::rename(&new, &path)?;
        Ok(Self { known: Mutex::new(known), new: Mutex::default(), file })
    }

    /// Whether the object had this content on the old server at the last run.
    pub(super) fn is_same(&self, print: Print) -> bool {
        self.known.lock().get(&print.name) == Some(&print.content)
    }

    /// Whether the old server has ever had this object.
    pub(super) fn knows(&self, print: Print) -> bool {
        self.known.lock().contains_key(&print.name)
    }

    /// Records that this node now has the content of the old server.
    pub(super) fn keep(&self, print: Print) {
        if self.known.lock().insert(print.name, print.content) != Some(print.content) {
            self.new.lock().extend(pair(print.name, print.content));
        }
    }

    /// Writes new fingerprints. If a power failure loses some of them, their objects are imported again.
    pub(super) fn flush(&self) -> io::Result<()> {
        let new = std::mem::take(&mut *self.new.lock());
        (&self.file).write_all(&new)
    }
}

fn pair(name: u64, content: u64) -> [u8; PAIR] {
    let mut pair = [0; PAIR];
    pair[..8].copy_from_slice(&name.to_le_bytes());
    pair[8..].copy_from_slice(&content.to_le_bytes());
    pair
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_one_counts_also_for_the_next_process() {
        let dir = tempfile::tempdir().unwrap();
        let of = |content| Print::new("token", "ann", 1, content);
        let prints = Prints::open(dir.path()).unwrap();
        assert!(!prints.knows(of("a")));
        for content in ["a", "b"] {
            prints.keep(of(content));
            prints.flush().unwrap();
        }
        // An interrupted write.
        fs::OpenOptions::new().append(true).open(dir.path().join("prints")).unwrap().write_all(b"half").unwrap();
        for _ in 0..2 {
            let prints = Prints::open(dir.path()).unwrap();
            assert!(prints.is_same(of("b")) && !prints.is_same(of("a")) && prints.knows(of("c")));
            assert!(!prints.knows(Print::new("token", "ann", 2, "b")) && !prints.knows(Print::new("list", "ann", 1, "b")));
        }
        assert_eq!(fs::metadata(dir.path().join("prints")).unwrap().len(), 16);
    }
}
