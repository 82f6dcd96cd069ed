//! Fingerprints of the old server's data at the last run. A run skips data whose fingerprint has not changed. So an
//! accidental run after the clients have moved to this server does not undo their changes.
//!
//! The file is a list of records: 8 bytes for the key and 8 bytes for the content. The last record of each key counts.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::Path;

use parking_lot::Mutex;
use wk_os::file::{AtomicFile, MODE_PRIVATE};
use wk_types::hash::hash_payload;

const RECORD_BYTES: usize = 16;

/// Fingerprints by key. They take about 20 bytes of memory for each user and channel.
#[derive(Debug)]
pub(super) struct Fingerprints {
    by_key: Mutex<HashMap<u64, u64>>,
    /// Records that are not written yet.
    unflushed: Mutex<Vec<u8>>,
    file: File,
}

/// Fingerprint of an object: hashes of its key and its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fingerprint {
    key_hash: u64,
    content_hash: u64,
}

impl Fingerprint {
    /// `kind` distinguishes objects with the same id.
    pub(super) fn new(kind: &str, id: &str, sub_id: u64, content: &str) -> Self {
        Self {
            key_hash: hash_payload(format!("{kind}\n{sub_id}\n{id}").as_bytes()),
            content_hash: hash_payload(content.as_bytes()),
        }
    }
}

impl Fingerprints {
    /// Reads the fingerprints in a folder. A partial record left by an interrupted write is ignored.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let path = dir.join("prints");
        let mut bytes = Vec::new();
        match File::open(&path) {
            Ok(mut file) => drop(file.read_to_end(&mut bytes)?),
            Err(err) if err.kind() == io::ErrorKind::NotFound => {}
            Err(err) => return Err(err),
        }
        let (records, _) = bytes.as_chunks::<RECORD_BYTES>();
        let by_key: HashMap<u64, u64> =
            records.iter().map(|record| (read_u64(record, 0), read_u64(record, 8))).collect();
        // Rewrite the file without replaced records, and without a partial record at its end.
        let replacement = AtomicFile::create(&path, MODE_PRIVATE)?;
        let mut file = replacement.as_file().try_clone()?;
        let records: Vec<u8> =
            by_key.iter().flat_map(|(key_hash, content_hash)| encode_record(*key_hash, *content_hash)).collect();
        file.write_all(&records)?;
        replacement.commit()?;
        Ok(Self { by_key: Mutex::new(by_key), unflushed: Mutex::default(), file })
    }

    /// Whether the object had this content on the old server at the last run.
    pub(super) fn is_unchanged(&self, fingerprint: Fingerprint) -> bool {
        self.by_key.lock().get(&fingerprint.key_hash) == Some(&fingerprint.content_hash)
    }

    /// Whether the old server has ever had this object.
    pub(super) fn contains_key(&self, fingerprint: Fingerprint) -> bool {
        self.by_key.lock().contains_key(&fingerprint.key_hash)
    }

    /// Records that this node now has the content of the old server.
    pub(super) fn insert(&self, fingerprint: Fingerprint) {
        if self.by_key.lock().insert(fingerprint.key_hash, fingerprint.content_hash) != Some(fingerprint.content_hash) {
            self.unflushed.lock().extend(encode_record(fingerprint.key_hash, fingerprint.content_hash));
        }
    }

    /// Writes new fingerprints. If a power failure loses some of them, their objects are imported again.
    pub(super) fn flush(&self) -> io::Result<()> {
        let unflushed = std::mem::take(&mut *self.unflushed.lock());
        (&self.file).write_all(&unflushed)
    }
}

fn read_u64(record: &[u8], offset: usize) -> u64 {
    record.get(offset..offset + 8).and_then(|part| part.try_into().ok()).map_or(0, u64::from_le_bytes)
}

fn encode_record(key_hash: u64, content_hash: u64) -> [u8; RECORD_BYTES] {
    let mut record = [0; RECORD_BYTES];
    record[..8].copy_from_slice(&key_hash.to_le_bytes());
    record[8..].copy_from_slice(&content_hash.to_le_bytes());
    record
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn latest_fingerprint_survives_reopen_and_torn_write() {
        let dir = tempfile::tempdir().unwrap();
        let token_fingerprint = |content| Fingerprint::new("token", "ann", 1, content);
        let fingerprints = Fingerprints::open(dir.path()).unwrap();
        assert!(!fingerprints.contains_key(token_fingerprint("a")));
        for content in ["a", "b"] {
            fingerprints.insert(token_fingerprint(content));
            fingerprints.flush().unwrap();
        }
        // An interrupted write.
        fs::OpenOptions::new().append(true).open(dir.path().join("prints")).unwrap().write_all(b"half").unwrap();
        for _ in 0..2 {
            let fingerprints = Fingerprints::open(dir.path()).unwrap();
            assert!(fingerprints.is_unchanged(token_fingerprint("b")));
            assert!(!fingerprints.is_unchanged(token_fingerprint("a")));
            assert!(fingerprints.contains_key(token_fingerprint("c")));
            assert!(!fingerprints.contains_key(Fingerprint::new("token", "ann", 2, "b")));
            assert!(!fingerprints.contains_key(Fingerprint::new("list", "ann", 1, "b")));
        }
        assert_eq!(fs::metadata(dir.path().join("prints")).unwrap().len(), 16);
    }
}
