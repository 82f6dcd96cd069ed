//! The known damage of this node. It is kept in a file, so that the next process does not compact a damaged file
//! either, and continues a repair.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use wk_os::file::{self, MODE_DEFAULT};
use wk_protected_files::DamagedFile;
use wk_proto::{Reason, reasons};
use wk_raft::Group;
use wk_store::{Damage, Database, check_file};
use wk_telemetry::{Damaged, OkOrReport as _, read_text_or_report};

use crate::config::Config;

/// Name of the file in the folder of this daemon. It exists only while there is damage.
const FILE_NAME: &str = "damaged";

/// Contents of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    /// Causes by file name, for each database. The name is empty if the file is not known.
    state: BTreeMap<String, String>,
    log: BTreeMap<String, String>,
    /// Applied index of each stalled group whose state has everything that was acknowledged.
    stalled: BTreeMap<u32, u64>,
    /// The leader has allowed this node to discard its damaged databases.
    may_discard: bool,
}

impl Stored {
    fn files(&mut self, database: Database) -> &mut BTreeMap<String, String> {
        match database {
            Database::State => &mut self.state,
            Database::Log => &mut self.log,
        }
    }
}

#[derive(Debug)]
pub struct DamageRecord {
    path: PathBuf,
    state_dir: PathBuf,
    log_dir: PathBuf,
    stored: Mutex<Stored>,
    /// Whether `stored` has a file. Every request reads it.
    has_damage: AtomicBool,
    /// In a cluster: why the repair has not begun. Empty: no reason is known.
    repair_blocker: Mutex<Option<String>>,
    /// Damaged files of other daemons. They are only reported, and do not affect the databases.
    protected_files: Mutex<Vec<DamagedFile>>,
}

impl DamageRecord {
    /// Reads the file. If that fails, the damage will be found again.
    pub(crate) fn load(config: &Config) -> Self {
        let path = config.dir.join(FILE_NAME);
        let stored = match read_text_or_report(&path) {
            Some(text) => {
                serde_json::from_str::<Stored>(&text).ok_or_report(Damaged::File, path.display()).unwrap_or_default()
            }
            None => Stored::default(),
        };
        Self {
            has_damage: AtomicBool::new(!stored.state.is_empty() || !stored.log.is_empty()),
            stored: Mutex::new(stored),
            path,
            state_dir: config.state_dir(),
            log_dir: config.raft_dir.clone(),
            repair_blocker: Mutex::default(),
            protected_files: Mutex::default(),
        }
    }

    pub fn has_damage(&self) -> bool {
        self.has_damage.load(Ordering::Relaxed)
    }

    /// All damaged files of the databases.
    pub fn list(&self) -> Vec<Damage> {
        let mut stored = self.stored.lock().clone();
        let mut damages = Vec::new();
        for database in [Database::State, Database::Log] {
            let dir = self.dir(database);
            for (name, cause) in std::mem::take(stored.files(database)) {
                let file = if name.is_empty() { dir.into() } else { dir.join(name) };
                damages.push(Damage { database, file, cause });
            }
        }
        damages
    }

    pub(crate) fn dir(&self, database: Database) -> &Path {
        match database {
            Database::State => &self.state_dir,
            Database::Log => &self.log_dir,
        }
    }

    /// Records, logs and counts new damage. Blocks until the record is on disk, because the process may end next.
    pub(crate) fn add(&self, damage: &Damage) {
        let name = damage.file.strip_prefix(self.dir(damage.database)).unwrap_or(&damage.file).display().to_string();
        let saved = self.update(|stored| drop(stored.files(damage.database).insert(name, damage.cause.clone())));
        Damaged::File.increment();
        let remedy = self.remedy().text;
        tracing::error!(file = %damage.file.display(), cause = damage.cause, remedy, "a file is damaged");
        if let Err(err) = saved {
            tracing::error!(%err, path = %self.path.display(), "the damage is not recorded on disk");
        }
    }

    /// Forgets the files that the operator has replaced, and those that are gone. Call it when both databases are known
    /// to open. Blocking.
    pub(crate) fn recheck(&self) -> io::Result<()> {
        let mut repaired = self.list();
        repaired.retain(|Damage { file, .. }| {
            !file.exists() || (file.is_file() && matches!(check_file(file, &mut |_| Ok(())), Ok(None)))
        });
        for Damage { database, file, .. } in repaired {
            tracing::info!(file = %file.display(), "a file is no longer damaged");
            self.update(|stored| stored.files(database).retain(|name, _| self.dir(database).join(name) != file))?;
        }
        Ok(())
    }

    /// Says that this node has other nodes from which it will be repaired. `blocker`: why that has not begun.
    pub(crate) fn set_repair_blocker(&self, blocker: String) {
        *self.repair_blocker.lock() = Some(blocker);
    }

    /// Says that no other node has the data.
    pub(crate) fn set_alone(&self) {
        *self.repair_blocker.lock() = None;
    }

    /// What happens next, or what the operator has to do.
    pub(crate) fn remedy(&self) -> Reason {
        match self.repair_blocker.lock().as_deref() {
            None => reasons::repair_by_hand(),
            Some("") => reasons::repairs_itself(),
            Some(blocker) => reasons::repair_waits(reasons::repairs_itself(), blocker),
        }
    }

    /// Replaces the list of damaged protected files. Logs and counts the new ones.
    pub(crate) fn set_protected_files(&self, files: Vec<DamagedFile>) {
        let mut known = self.protected_files.lock();
        for DamagedFile { path, cause } in files.iter().filter(|file| !known.contains(file)) {
            Damaged::File.increment();
            let remedy = reasons::repair_protected_file().text;
            tracing::error!(file = %path.display(), cause, remedy, "a file is damaged");
        }
        *known = files;
    }

    /// Paths and causes of all damaged files, those of the databases first, and the remedy for the first one.
    pub(crate) fn report(&self) -> (Vec<(PathBuf, String)>, Reason) {
        let mut files: Vec<_> = self.list().into_iter().map(|damage| (damage.file, damage.cause)).collect();
        let remedy = if files.is_empty() { reasons::repair_protected_file() } else { self.remedy() };
        files.extend(self.protected_files.lock().iter().map(|file| (file.path.clone(), file.cause.to_owned())));
        (files, remedy)
    }

    /// The first damaged file of the databases and the remedy. `None`: they are intact.
    pub fn describe(&self) -> Option<Reason> {
        if self.has_damage() { self.describe_all() } else { None }
    }

    /// The first damaged file and the remedy, for the operator. `None`: there is no damage.
    pub(crate) fn describe_all(&self) -> Option<Reason> {
        let (all, remedy) = self.report();
        let ((first, _), others) = all.split_first()?;
        let files = match others.len() {
            0 => reasons::one_file_damaged(first.display()),
            count => reasons::files_damaged(first.display(), count),
        };
        Some(reasons::damaged(files, remedy))
    }

    /// Whether a group has stalled before entries that may have been acknowledged, so that its rows must not be read.
    pub(crate) fn is_outdated(&self, group: &Group) -> bool {
        group.stall().is_some_and(|stall| {
            let complete_at = self.stored.lock().stalled.get(&group.id().0).copied();
            stall.is_in_replay && complete_at.is_none_or(|index| stall.applied < index)
        })
    }

    /// The stalled groups that are not outdated, with their applied indexes, if that differs from the record.
    pub(crate) fn changed_stalls(&self, groups: &[Group]) -> Option<BTreeMap<u32, u64>> {
        let complete = groups.iter().filter(|group| !self.is_outdated(group));
        let stalls = complete.filter_map(|group| Some((group.id().0, group.stall()?.applied))).collect();
        if stalls == self.stored.lock().stalled { None } else { Some(stalls) }
    }

    /// Stores the result of [`Self::changed_stalls`], after a flush of the state. Blocking.
    pub(crate) fn set_stalls(&self, stalls: BTreeMap<u32, u64>) -> io::Result<()> {
        self.update(|stored| stored.stalled = stalls)
    }

    /// Whether the next start discards the damaged databases.
    pub(crate) fn may_discard(&self) -> bool {
        self.stored.lock().may_discard
    }

    pub(crate) fn allow_discard(&self) -> io::Result<()> {
        self.update(|stored| stored.may_discard = true)
    }

    /// Forgets the damage of a database that was replaced.
    pub(crate) fn clear(&self, database: Database) -> io::Result<()> {
        self.update(|stored| stored.files(database).clear())
    }

    fn update(&self, change: impl FnOnce(&mut Stored)) -> io::Result<()> {
        let mut stored = self.stored.lock();
        change(&mut stored);
        let has_damage = !stored.state.is_empty() || !stored.log.is_empty();
        self.has_damage.store(has_damage, Ordering::Relaxed);
        if has_damage {
            return file::replace(&self.path, MODE_DEFAULT, serde_json::to_vec(&*stored)?);
        }
        *stored = Stored::default();
        file::remove(&self.path)
    }
}
