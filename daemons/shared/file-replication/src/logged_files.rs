//! Tracks which local files the raft log has: repairs them from it, and finds their deliberate changes. Blocking.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;

use wk_protected_files::{Format, Inspection, Lock, State};
use wk_proto::cluster::v1 as pb;
use wk_proto::link::v1::FileState;
use wk_telemetry::Damaged;

use crate::chunks::{self, CHUNK_BYTES};
use crate::reconcile::{Action, LogRole, decide};
use crate::{Listings, ReplicatedFiles, file_state};

/// Relation of a local file to its copy in the log.
#[derive(Debug)]
enum Tracked {
    /// The log has the file as it was in this state.
    Stored {
        state: FileState,
        /// Last chunk of an audit log, which the next append stores again.
        last_chunk: Option<Vec<u8>>,
    },
    /// The log has an older version of this size. Unit: bytes.
    Outdated(u64),
    /// There is no good copy. The file is examined again when it leaves this state.
    Damaged(Option<FileState>),
}

impl Tracked {
    /// `content`: the file from the start of any chunk on.
    fn stored(name: &str, state: FileState, content: &[u8]) -> Self {
        let last_chunk = match Format::for_file(name) {
            Format::AuditLog => Some(content.as_chunks::<CHUNK_BYTES>().1.to_vec()),
            _ => None,
        };
        Self::Stored { state, last_chunk }
    }
}

/// Commands that make the log equal to a local file.
#[derive(Debug)]
pub(crate) struct Update {
    name: String,
    /// `None`: the file was removed.
    result: Option<Tracked>,
    pub(crate) commands: Vec<pb::Command>,
}

#[derive(Debug)]
pub(crate) struct LoggedFiles {
    files: ReplicatedFiles,
    queue: String,
    tracked: BTreeMap<String, Tracked>,
    listings: Listings,
    /// Names of the files that the reconciliation has repaired.
    repaired: Vec<String>,
}

impl LoggedFiles {
    /// Compares the local files with the `stored` ones, and replaces those that are damaged or outdated.
    pub(crate) fn reconcile(
        files: ReplicatedFiles,
        queue: String,
        stored: &BTreeMap<String, Vec<u8>>,
        role: LogRole,
    ) -> io::Result<Self> {
        let mut names = files.protected.list(&files.dir)?;
        names.extend(stored.keys().filter(|name| files.protected.protects(name)).cloned());
        let mut this = Self { files, queue, tracked: BTreeMap::new(), listings: Listings::new(), repaired: Vec::new() };
        for name in names {
            if let Some(tracked) = this.reconcile_file(&name, stored.get(&name).map(Vec::as_slice), role)? {
                this.tracked.insert(name, tracked);
            }
        }
        Ok(this)
    }

    fn reconcile_file(&mut self, name: &str, stored: Option<&[u8]>, role: LogRole) -> io::Result<Option<Tracked>> {
        let path = self.files.dir.join(name);
        let format = Format::for_file(name);
        let current_state = || fs::metadata(&path).map(|metadata| file_state(self.files.node, &metadata));
        let lock = Lock::acquire(&path)?;
        let local = lock.inspect()?;
        let content = match (decide(format, &local, stored, role), local.content) {
            (Action::LeaveDamaged, _) => return Ok(Some(Tracked::Damaged(current_state().ok()))),
            (Action::RemoveLocal, _) | (Action::KeepLocal, None) => {
                lock.remove()?;
                if stored.is_none() {
                    lock.remove_checksum()?;
                }
                return Ok(stored.map(|stored| Tracked::Outdated(stored.len() as u64)));
            }
            (Action::KeepLocal, Some(content)) if local.state == State::Verified => content,
            (Action::KeepLocal, Some(content)) => lock.accept(&content).map(|()| content)?,
            (Action::Restore(content), _) => {
                lock.replace(&content)?;
                if role == LogRole::Replica {
                    Damaged::File.increment();
                    tracing::warn!(file = %path.display(), "a damaged file was repaired from the raft log");
                    // An intact audit log only lacks lines, as after a restore or a power failure.
                    if format != Format::AuditLog || matches!(local.state, State::Damaged(_)) {
                        self.repaired.push(name.to_owned());
                    }
                }
                content
            }
        };
        let Some(stored) = stored else { return Ok(None) };
        let bytes = stored.len() as u64;
        Ok(Some(if content == stored || (format == Format::AuditLog && content.starts_with(stored)) {
            Tracked::stored(name, FileState { bytes, ..current_state()? }, stored)
        } else {
            Tracked::Outdated(bytes)
        }))
    }

    pub(crate) fn repaired(&self) -> &[String] {
        &self.repaired
    }

    /// Whether these are exactly the files that could not be repaired.
    pub(crate) fn is_known_damage(&self, sorted_names: &[String]) -> bool {
        let damaged = self.tracked.iter().filter(|(_, tracked)| matches!(tracked, Tracked::Damaged(_)));
        damaged.map(|(name, _)| name).eq(sorted_names)
    }

    /// Changes of the local files, the smallest first, so that passwords and permissions do not wait for large files.
    /// `None`: a change may be damage, so the files must be reconciled again.
    pub(crate) fn find_updates(&mut self) -> io::Result<Option<Vec<Update>>> {
        let current = match self.files.list(&mut self.listings) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
            current => current?,
        };
        let is_new = |name: &&String| !self.tracked.contains_key(*name) && self.files.protected.protects(name);
        let mut updates = Vec::new();
        for name in self.tracked.keys().chain(current.keys().filter(is_new)) {
            let now = current.get(name).copied();
            let update = match self.tracked.get(name) {
                Some(Tracked::Stored { state, .. }) if Some(*state) == now => continue,
                Some(Tracked::Damaged(state)) if *state == now => continue,
                Some(Tracked::Damaged(_)) => None,
                // If the end is unreadable, the reconciliation repairs the file, or reports the error.
                Some(Tracked::Stored { state, last_chunk: Some(chunk) }) => self.read_appended(name, *state, chunk),
                Some(Tracked::Stored { state: FileState { bytes, .. }, .. } | Tracked::Outdated(bytes)) => {
                    self.read_replaced(name, now, chunks::count(*bytes))?
                }
                None => self.read_replaced(name, now, 0)?,
            };
            let Some(update) = update else { return Ok(None) };
            updates.push(update);
        }
        updates.sort_by_key(|update| update.commands.len());
        Ok(Some(updates))
    }

    /// `state` is from before the read, so a concurrent write is found again.
    fn read_replaced(&self, name: &str, state: Option<FileState>, stored_chunks: usize) -> io::Result<Option<Update>> {
        let Inspection { content, state: State::Verified, .. } =
            wk_protected_files::inspect(&self.files.dir.join(name))?
        else {
            return Ok(None);
        };
        let mut commands = content.as_ref().map_or_else(Vec::new, |content| chunks::put(&self.queue, name, 0, content));
        commands.extend(chunks::remove(&self.queue, name, commands.len()..stored_chunks));
        let result = content.map(|content| {
            Tracked::stored(name, FileState { bytes: content.len() as u64, ..state.unwrap_or_default() }, &content)
        });
        Ok(Some(Update { name: name.to_owned(), result, commands }))
    }

    /// `None`: the file does not continue the stored one.
    fn read_appended(&self, name: &str, old: FileState, last_chunk: &[u8]) -> Option<Update> {
        let file = File::open(self.files.dir.join(name)).ok()?;
        let state = file_state(self.files.node, &file.metadata().ok()?);
        let offset = old.bytes - last_chunk.len() as u64;
        let mut tail = vec![0; usize::try_from(state.bytes.checked_sub(offset)?).ok()?];
        file.read_exact_at(&mut tail, offset).ok()?;
        if state.inode != old.inode || !tail.starts_with(last_chunk) {
            return None;
        }
        Some(Update {
            name: name.to_owned(),
            result: Some(Tracked::stored(name, state, &tail)),
            commands: chunks::put(&self.queue, name, chunks::count(old.bytes) - 1, &tail),
        })
    }

    /// Records that the log has an update.
    pub(crate) fn confirm(&mut self, update: Update) {
        match update.result {
            Some(tracked) => self.tracked.insert(update.name, tracked),
            None => self.tracked.remove(&update.name),
        };
    }
}
