//! Description of a backup, and the marker that a restore leaves for the first start.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::framing::{CHECKSUMS_NAME, MANIFEST_NAME};

/// Format of a backup that has the database of one node.
pub const FORMAT_VERSION: u32 = 1;
/// Format of a backup with [`Manifest::parts`], and the newest one that this release can read.
pub const FORMAT_WITH_PARTS: u32 = 2;

/// Temporary folder of a restore. It is inside the target folder, so that disk and permissions are the same.
/// At the end of the restore, its files are moved into the target folder.
pub const RESTORE_TEMP_DIR: &str = "restore.part";

/// The first member of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Format of the file: [`FORMAT_VERSION`] or [`FORMAT_WITH_PARTS`].
    pub format: u32,
    /// Release that created the backup.
    pub version: String,
    /// Id of the cluster.
    pub cluster: String,
    /// Node that created the backup.
    pub node: u16,
    /// Feature level of the node's data (`docs/internals/storage.md` §6).
    pub features: u32,
    /// The backup contains everything that was acknowledged before this time. Unit: ms since 1970.
    #[serde(rename = "moment_ms")]
    pub created_at_ms: u64,
    /// Upper bound of the timestamps in all message ids issued so far. Unit: ms since 1970.
    #[serde(rename = "ids_ms")]
    pub id_time_max_ms: u64,
    /// Only for an incremental backup: the full backup that it is based on, and the table files that it needs from that
    /// backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "since")]
    pub base: Option<BaseBackup>,
    /// Protections of the data (`wk_config::Config::protections`), whether set by file, environment or flag.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub protections: Vec<String>,
    /// See `wk_config::ProtectionRecord::enforced_expire`. Up to release 0.7, only the configuration file says that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub enforced_expire: bool,
    /// The node has checked the blocks of all table files. Releases before 0.5 did not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub verified: bool,
    /// Only for a rescue: shards whose newest data may be missing, because no quorum has confirmed them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unconfirmed: Vec<u16>,
    /// Only for a rescue: names of the files that were damaged on the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<String>,
    /// Databases of other nodes, for the shards whose messages the node did not keep.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<BackupPart>,
    /// Files of the backup, in their order.
    pub files: Vec<FileEntry>,
}

/// Database of another node in a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPart {
    /// The node.
    pub node: u16,
    /// Shards whose messages a restore takes from this database.
    pub shards: Vec<u16>,
}

impl BackupPart {
    /// Folder of all parts, below the data folder.
    pub const PARENT: &'static str = "cluster/parts";

    /// Folder of the database, below the data folder.
    pub fn dir(&self) -> String {
        format!("{}/{}", Self::PARENT, self.node)
    }
}

/// Files that an incremental backup needs from a full backup of the same cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseBackup {
    /// Time of the full backup. Unit: ms since 1970.
    #[serde(rename = "moment_ms")]
    pub created_at_ms: u64,
    /// Files of the full backup that are needed.
    pub files: Vec<FileEntry>,
}

/// A file of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    /// Path below the data folder (`cluster/data/000123.sst`), or below `plugins/` or `config/`.
    pub name: String,
    /// Size of the file. Unit: bytes.
    pub bytes: u64,
    /// True when the file is executable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "program")]
    pub executable: bool,
}

impl FileEntry {
    /// Creates the entry of a file that is not executable.
    pub fn new(name: impl Into<String>, bytes: u64) -> Self {
        Self { name: name.into(), bytes, executable: false }
    }

    /// Whether this is a table file of a database.
    pub fn is_table(&self) -> bool {
        self.name.starts_with("cluster/") && self.name.ends_with(".sst")
    }
}

/// The manifest has a name or size that is not allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// The name is empty, or points outside the folder.
    #[error("{0:?} is not a valid file name in a backup")]
    InvalidName(String),
    /// Two files have the same path, or one is the folder of another.
    #[error("{0:?} occurs twice in the backup")]
    Duplicate(String),
    /// The total size is larger than any disk.
    #[error("the files of a backup are too large")]
    TooLarge,
}

impl Manifest {
    /// Whether the backup is marked as damaged or unconfirmed. It then replaces no other backup, and is no base.
    pub fn is_rescue(&self) -> bool {
        !self.unconfirmed.is_empty() || !self.damaged.is_empty()
    }

    /// Checks all names: none may point outside the folder, and no two may collide.
    ///
    /// # Errors
    /// The first invalid entry.
    pub fn check(&self) -> Result<(), ManifestError> {
        let base_files = self.base.iter().flat_map(|base| &base.files);
        let mut names = BTreeSet::from([MANIFEST_NAME, CHECKSUMS_NAME]);
        let mut bytes = 0_u64;
        for file in self.files.iter().chain(base_files.clone()) {
            // The first part of an absolute path is empty.
            if file.name.contains('\0') || file.name.split('/').any(|part| matches!(part, "" | "." | "..")) {
                return Err(ManifestError::InvalidName(file.name.clone()));
            }
            if !names.insert(&file.name) {
                return Err(ManifestError::Duplicate(file.name.clone()));
            }
            bytes =
                bytes.checked_add(file.bytes).filter(|total| *total < u64::MAX / 2).ok_or(ManifestError::TooLarge)?;
        }
        for file in self.files.iter().chain(base_files) {
            let mut parents = file.name.match_indices('/').filter_map(|(index, _)| file.name.get(..index));
            if parents.any(|parent| names.contains(parent)) {
                return Err(ManifestError::Duplicate(file.name.clone()));
            }
        }
        Ok(())
    }
}

/// Marker that `wkctl restore` leaves for the first start of `wk-cluster`. The daemon removes it when it has taken over
/// the data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreMarker {
    /// Time of the backup. Unit: ms since 1970.
    #[serde(rename = "moment_ms")]
    pub created_at_ms: u64,
    /// Upper bound of the timestamps in all message ids issued so far. Unit: ms since 1970.
    #[serde(rename = "ids_ms")]
    pub id_time_max_ms: u64,
    /// Id of the cluster that made the backup.
    pub cluster: String,
    /// Files are damaged or were left out, so the readable rows of the database have to be copied.
    #[serde(default)]
    pub salvage: bool,
    /// The data were salvaged from the folder of a stopped node. So no node has delivered their pending events.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_data_folder: bool,
    /// Databases that have to be merged into the main one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<BackupPart>,
}

impl RestoreMarker {
    /// Path of the marker below the data folder.
    pub const PATH: &'static str = "cluster/restored";

    /// Reads the marker. `None`: the data were not restored, or a start has already taken them over.
    ///
    /// # Errors
    /// The file exists and cannot be read.
    pub fn read(data_dir: &Path) -> io::Result<Option<Self>> {
        match fs::read(data_dir.join(Self::PATH)) {
            Ok(text) => Ok(Some(serde_json::from_slice(&text)?)),
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(err) => Err(err),
        }
    }

    /// Writes and syncs the marker.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, data_dir: &Path) -> io::Result<()> {
        let path = data_dir.join(Self::PATH);
        fs::write(&path, serde_json::to_vec(self)?)?;
        fs::File::open(path)?.sync_all()
    }
}
