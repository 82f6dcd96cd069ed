//! File of a [`ProtectionRecord`]: the protobuf message, and its CRC32C in four bytes, little-endian. All functions
//! block.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use prost::Message as _;
use wk_os::file::{self, MODE_PRIVATE};

use super::{ProtectionError, ProtectionRecord};
use crate::load::LoadedConfig;
use crate::removed::ENFORCE_EXPIRE;
use crate::value::parse_bool;
use crate::{encoding, file as config_file};

/// Paths below the data folder. Any of them shows that it has data.
const DATA_PATHS: [&str; 2] = ["cluster/identity", "cluster/data"];
/// COMPAT: marker of a restore that no start has completed. Up to release 0.7 it listed the protections.
const RESTORE_MARKER: &str = "cluster/restored";
/// COMPAT: the cluster daemon has this file only while it deletes expired messages. So it shows what release 0.7 did,
/// also if the configuration was edited for the upgrade.
const EXPIRY_CLOCK: &str = "cluster/expiry-clock";

impl ProtectionRecord {
    /// Path below the data folder. The sandboxes of the daemons do not include it.
    pub const PATH: &'static str = "supervisor/protections";

    /// Reads the record of a data folder. An empty folder has no protections, and data without a record await the gate.
    ///
    /// # Errors
    /// [`ProtectionError::Unreadable`].
    pub fn read(data_dir: &Path) -> Result<Self, ProtectionError> {
        // Look for data first, because a first start writes the record before the data.
        let has_data = has_data(data_dir);
        let has_clock = data_dir.join(EXPIRY_CLOCK).exists();
        let path = data_dir.join(Self::PATH);
        match fs::read(&path).and_then(|bytes| Self::from_bytes(&bytes)) {
            Err(err) if matches!(err.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(Self {
                protections: protections_in_marker(data_dir).unwrap_or_default(),
                awaits_gate: has_data,
                enforced_expire: has_clock,
            }),
            result => result.map_err(|cause| ProtectionError::Unreadable { path, cause }),
        }
    }

    /// Writes and syncs the record, unless the folder has an equal one.
    ///
    /// # Errors
    /// Any I/O error. The folder then has either the old or the new record.
    pub fn write(&self, data_dir: &Path) -> io::Result<()> {
        let path = data_dir.join(Self::PATH);
        let mut bytes = self.encode_to_vec();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        if fs::read(&path).is_ok_and(|stored| stored == bytes) {
            return Ok(());
        }
        let dir = path.parent().unwrap_or(data_dir);
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        // Daemons without a supervisor may start at the same time.
        let lock = File::open(dir)?;
        lock.lock()?;
        file::replace(&path, MODE_PRIVATE, bytes)?;
        file::sync_dir(data_dir)
    }

    fn from_bytes(bytes: &[u8]) -> io::Result<Self> {
        match bytes.split_last_chunk() {
            Some((message, checksum)) if crc32c::crc32c(message) == u32::from_le_bytes(*checksum) => {
                Ok(Self::decode(message)?)
            }
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, "wrong checksum")),
        }
    }
}

impl LoadedConfig {
    /// Returns [`ProtectionRecord::enforced_expire`] for the data folder. For an empty folder the removed key decides,
    /// because the node may join a cluster that is still below feature level 12. If that never had the key, its data
    /// show this, and no message is deleted.
    pub fn enforced_expire(&self) -> bool {
        let data_dir = self.config.data_path();
        if has_data(&data_dir) {
            ProtectionRecord::read(&data_dir).is_ok_and(|record| record.enforced_expire)
        } else {
            self.removed_keys.contains_key(ENFORCE_EXPIRE)
        }
    }
}

/// Whether a configuration file of 0.7 has `retention.enforceExpire: true`. This release may refuse its other keys.
pub fn file_enforces_expire(path: &Path) -> bool {
    let entries = read_entries(path).unwrap_or_default();
    let entry = entries.get(&ENFORCE_EXPIRE.to_ascii_lowercase());
    entry.and_then(|entry| parse_bool(entry.raw.to_text().trim())).unwrap_or(false)
}

pub(super) fn read_entries(path: &Path) -> Option<config_file::Entries> {
    let (encoding::Decoded::Text(text) | encoding::Decoded::Lossy(text)) =
        encoding::decode(&fs::read(path).ok()?).ok()?;
    Some(config_file::parse("", &text).entries)
}

fn has_data(data_dir: &Path) -> bool {
    DATA_PATHS.iter().any(|path| data_dir.join(path).exists())
}

/// `None`: there is no marker. The cluster daemon refuses one that cannot be read.
fn protections_in_marker(data_dir: &Path) -> Option<Vec<String>> {
    let mut marker: serde_json::Value = serde_json::from_slice(&fs::read(data_dir.join(RESTORE_MARKER)).ok()?).ok()?;
    serde_json::from_value(marker.get_mut("protections")?.take()).ok()
}
