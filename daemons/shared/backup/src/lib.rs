//! File format of a backup: a tar that begins with a list of its files and ends with their checksums.
//!
//! | Member | Holds |
//! |---|---|
//! | `backup.json` | the [`Manifest`]: version, time of the backup, names and sizes of all files |
//! | the files | in the order of the manifest |
//! | `sums.json` | a CRC32C of each MiB of each file |
//!
//! `wk-cluster` streams the backup with a [`Writer`]. [`total_size`] returns the size in advance. `wkctl` reads the
//! backup with a [`Reader`]. A restore leaves a [`RestoreMarker`], which `wk-cluster` reads at its next start.
//!
//! Invariants
//! - The manifest, the files and their checksums determine every byte. So damage is detected at any position, and
//!   reported with the file name.
//! - Table files have checksums of their own, which show damage from before the backup ([`check_table`]).
//! - The manifest determines the position of each file, so the files after a damaged one can still be read.
//! - Names cannot point outside the folder that is restored.
//!
//! Not included: compression (table files are compressed already), encryption (pipe the backup through a program),
//! links, owners.

#![warn(missing_docs, clippy::missing_errors_doc)]

mod framing;
mod manifest;
mod reader;
mod salvage;
mod writer;

pub use manifest::{
    BackupPart, BaseBackup, FORMAT_VERSION, FORMAT_WITH_PARTS, FileEntry, Manifest, ManifestError, RESTORE_TEMP_DIR,
    RestoreMarker,
};
pub use reader::{CheckResult, Damage, DamageKind, ReadError, Reader, check_table};
pub use salvage::{DamagedChannel, LostFile, SalvageReport};
pub use wk_sst::is_media_error;
pub use writer::{Writer, file_offsets, total_size};

/// Header of the response that streams a backup. It is set if the node's configuration file is missing, and has its
/// path.
pub const MISSING_CONFIG_HEADER: &str = "wk-missing-config-bin";

#[cfg(test)]
mod tests;
