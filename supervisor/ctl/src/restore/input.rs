//! Opens the backups that a command names, and checks whether they belong together.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use wk_backup::{Manifest, ReadError, Reader};
use wk_types::Exit;

use super::format_time;
use crate::backup::partial_file::io_failure;
use crate::failure::Failure;

/// A backup whose manifest has been read.
pub(super) struct BackupInput {
    pub(super) name: String,
    pub(super) reader: Reader<Box<dyn Read + Send>>,
}

impl fmt::Debug for BackupInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupInput").field("name", &self.name).finish_non_exhaustive()
    }
}

impl BackupInput {
    fn open(path: &Path) -> Result<Self, Failure> {
        let name = path.display().to_string();
        let input: Box<dyn Read + Send> = if name != "-" {
            Box::new(File::open(path).map_err(|err| io_failure(path, &err))?)
        } else if io::stdin().is_terminal() {
            return Err(Failure::new(Exit::Usage, "standard input is a terminal: wkctl restore - < FILE"));
        } else {
            Box::new(io::stdin())
        };
        let reader = Reader::new(input).map_err(|err| read_failure(&name, &err))?.with_table_checks();
        Ok(Self { name, reader })
    }
}

/// A full backup, an incremental backup (*increment*), or both.
#[derive(Debug)]
pub(super) struct BackupInputs {
    first: BackupInput,
    increment: Option<BackupInput>,
}

impl BackupInputs {
    /// Opens the backups, in any order. An increment alone can be checked, but not restored.
    pub(super) fn open(file: &Path, increment: Option<&Path>) -> Result<Self, Failure> {
        let first = BackupInput::open(file)?;
        let second = increment.map(BackupInput::open).transpose()?;
        let (first, increment) = match second {
            Some(second) if is_increment(&first) && !is_increment(&second) => (second, Some(first)),
            second => (first, second),
        };
        if let Some(increment) = &increment {
            check_increment_base(first.reader.manifest(), increment.reader.manifest())
                .map_err(|text| Failure::new(Exit::Usage, format!("{} and {}: {text}", first.name, increment.name)))?;
        }
        Ok(Self { first, increment })
    }

    /// Manifest with the newest state of the node.
    pub(super) fn newest_manifest(&self) -> &Manifest {
        self.increment.as_ref().unwrap_or(&self.first).reader.manifest()
    }

    /// Size of the data in both. Unit: bytes.
    pub(super) fn total_bytes(&self) -> u64 {
        input_bytes(&self.first) + self.increment.as_ref().map_or(0, input_bytes)
    }

    /// Refuses an increment without its full backup.
    pub(super) fn ensure_restorable(&self) -> Result<(), Failure> {
        match &self.first.reader.manifest().base {
            Some(base) => {
                let name = &self.first.name;
                let base_time = format_time(base.created_at_ms);
                let text = format!(
                    "{name} is an increment to the full backup of {base_time}, so name both: wkctl restore FULL_BACKUP \
                     {name}"
                );
                Err(Failure::new(Exit::Usage, text))
            }
            None => Ok(()),
        }
    }

    /// The backups in order, the full one first.
    pub(super) fn into_ordered(self) -> impl Iterator<Item = BackupInput> {
        std::iter::once(self.first).chain(self.increment)
    }
}

fn is_increment(input: &BackupInput) -> bool {
    input.reader.manifest().base.is_some()
}

fn input_bytes(input: &BackupInput) -> u64 {
    input.reader.manifest().files.iter().map(|file| file.bytes).sum::<u64>()
}

/// Checks that an increment belongs to this full backup.
pub(crate) fn check_increment_base(full: &Manifest, increment: &Manifest) -> Result<(), String> {
    let Some(base) = &increment.base else { return Err("both are full backups: restore one of them".to_owned()) };
    if full.base.is_some() {
        return Err(format!("neither is a full backup; the one of {} is needed", format_time(base.created_at_ms)));
    }
    let base_files: BTreeMap<&str, u64> = full.files.iter().map(|file| (file.name.as_str(), file.bytes)).collect();
    let has_all_files = base.files.iter().all(|file| base_files.get(file.name.as_str()) == Some(&file.bytes));
    if (&full.cluster, full.created_at_ms) != (&increment.cluster, base.created_at_ms) || !has_all_files {
        return Err(format!(
            "these do not belong together; the full backup of {} is needed",
            format_time(base.created_at_ms)
        ));
    }
    Ok(())
}

/// Error for a backup that cannot be read.
pub(super) fn read_failure(name: &str, err: &ReadError) -> Failure {
    let exit = match err {
        ReadError::Encoded(unpack_command) => {
            let file = if name == "-" { "FILE" } else { name };
            return Failure::new(Exit::Usage, format!("{name}: {err}: {unpack_command} {file} | wkctl restore -"));
        }
        ReadError::NotABackup | ReadError::UnsupportedFormat { .. } => Exit::Usage,
        ReadError::Empty | ReadError::DamagedManifest | ReadError::InvalidManifest(_) => Exit::Incomplete,
        ReadError::Read { source, .. } => {
            return Failure { message: format!("{name}: {err}: {source}"), ..io_failure(Path::new(name), source) };
        }
        ReadError::Write { path, source } => return io_failure(path, source),
        ReadError::Cancelled => return crate::backup::shutdown_signals::interrupted_failure(),
    };
    Failure::new(exit, format!("{name}: {err}"))
}
