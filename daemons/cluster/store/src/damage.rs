//! Recognises damaged files in the errors of an open database, and stops the compactions that would read them.
//!
//! A compaction that meets a damaged block fails all later writes of the database. Without compactions the damage
//! affects only the reads of that block.
//!
//! If a compaction is the first to find the damage, the process ends once. The compactions stay off after a restart.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rocksdb::ErrorKind;

use crate::cf::Cf;
use crate::dir;
use crate::error::{EngineError, StoreError};
use crate::options::Options;
use crate::rocksdb_options::{Db, LOG_CF, RAFT_META_CF};

/// One of the two databases of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Database {
    /// [`crate::DataDb`].
    State,
    /// [`crate::RaftDb`].
    Log,
}

impl Database {
    /// Names of its column families.
    pub(crate) fn families(self) -> Vec<&'static str> {
        match self {
            Self::State => Cf::ALL.map(Cf::name).into(),
            Self::Log => vec![LOG_CF, RAFT_META_CF],
        }
    }
}

/// A file of a database is missing, truncated or corrupt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} is damaged: {cause}", file.display())]
pub struct Damage {
    pub database: Database,
    /// The folder of the database, if RocksDB names no file.
    pub file: PathBuf,
    pub cause: String,
}

/// Called once for each damaged file, on the thread that found it, before the error is returned.
pub type DamageHandler = Arc<dyn Fn(&Damage) + Send + Sync>;

/// How a database was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    ReadOnly,
    ReadWrite,
}

/// The damaged files of an open database.
pub(crate) struct DamageMonitor {
    pub(crate) database: Database,
    pub(crate) dir: PathBuf,
    access: Access,
    files: Mutex<Vec<PathBuf>>,
    on_damage: DamageHandler,
}

impl DamageMonitor {
    /// `db` was opened without compactions if [`Options::known_damage`] has any of its files.
    pub(crate) fn new(database: Database, db: &Db, options: &Options, access: Access) -> Self {
        let known = options.known_damage.iter().filter(|damage| damage.database == database);
        let files: Vec<PathBuf> = known.map(|damage| damage.file.clone()).collect();
        let on_damage = Arc::clone(&options.on_damage);
        let this = Self { database, dir: db.path().into(), access, files: Mutex::new(files.clone()), on_damage };
        if !files.is_empty() {
            this.limit_compactions(db, &files);
        }
        this
    }

    pub(crate) fn has_damage(&self) -> bool {
        !self.files.lock().is_empty()
    }

    /// Converts the error of a read.
    pub(crate) fn read_error(&self, db: &Db, error: rocksdb::Error) -> StoreError {
        match self.inspect(db, &error) {
            Some(damage) => StoreError::Damaged(damage),
            None if error.kind() == ErrorKind::Incomplete => StoreError::NotInMemory,
            None => StoreError::Read(error.into()),
        }
    }

    /// Converts the error of a write or flush. It may be the delayed error of a compaction.
    pub(crate) fn write_error(&self, db: &Db, error: rocksdb::Error) -> EngineError {
        self.inspect(db, &error);
        error.into()
    }

    fn inspect(&self, db: &Db, error: &rocksdb::Error) -> Option<Damage> {
        let table = dir::table_named_in(error.as_ref(), &self.dir);
        let is_damage = error.kind() == ErrorKind::Corruption || (table.is_some() && dir::is_failed_read(error));
        if !is_damage {
            return None;
        }
        Some(self.record(db, table.as_deref().unwrap_or(&self.dir), error.to_string()))
    }

    pub(crate) fn record(&self, db: &Db, file: &Path, cause: String) -> Damage {
        let damage = Damage { database: self.database, file: file.into(), cause };
        let mut files = self.files.lock();
        if !files.contains(&damage.file) {
            files.push(damage.file.clone());
            (self.on_damage)(&damage);
            self.limit_compactions(db, &files);
        }
        damage
    }

    /// Allows compactions only in column families without a damaged file.
    fn limit_compactions(&self, db: &Db, damaged: &[PathBuf]) {
        // RocksDB would write a file with the new options anyway.
        if self.access == Access::ReadOnly {
            return;
        }
        let mut tables = db.live_files().unwrap_or_default();
        tables.retain(|table| damaged.contains(&dir::table_path(&self.dir, table)));
        for family in self.database.families() {
            let is_damaged =
                damaged.contains(&self.dir) || tables.iter().any(|table| table.column_family_name == family);
            let option = [("disable_auto_compactions", if is_damaged { "true" } else { "false" })];
            if let Some(Err(err)) = db.cf_handle(family).map(|handle| db.set_options_cf(handle, &option)) {
                // A compaction has already failed.
                tracing::debug!(%err, family, "automatic compactions cannot be switched on or off");
            }
        }
    }
}
