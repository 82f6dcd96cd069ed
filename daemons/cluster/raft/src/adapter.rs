//! Connects openraft to the daemon's [`StateMachine`].
//!
//! Committed entries are collected into chunks, and the state machine writes each chunk as one batch. The adapter
//! encodes the applied position as a record, which the state machine stores in the same batch.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use wk_store::{Damage, GroupId, GroupRows, StagedSnapshot};
use wk_types::NodeId;

use crate::codec;
use crate::commit_notice::UrgentIndex;
use crate::limits::{APPLY_BYTES_MAX, APPLY_ENTRIES_MAX};
use crate::log_store::GroupLog;
use crate::state_machine::{ApplyContext, Entry, MachineError, StateMachine};
use crate::types::{LogId, RawEntry, StoredMembership, TypeConfig};

/// Called when a state machine has failed. The process must then end.
pub type FatalHook = Arc<dyn Fn(GroupId, &MachineError) + Send + Sync>;

/// A group applies no more entries, because the next one needs rows of a damaged file.
///
/// openraft would shut the group down after an error. So it is told that the entries were applied, and the replica
/// stays a voter. Only [`Progress`] has the true position, which limits purges, reads and snapshots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stall {
    pub damage: Damage,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Whether the log had later entries when the group was opened. An earlier process may have acknowledged them.
    pub is_in_replay: bool,
}

/// Position in the log, with the membership at this point.
#[derive(Debug, Clone, Default)]
pub(crate) struct Position {
    pub(crate) log_id: Option<LogId>,
    pub(crate) membership: StoredMembership,
}

/// Content of an openraft snapshot. `Some`: rows that another node has sent. `None`: the rows of this node, which are
/// only read when they are sent.
pub(crate) type SnapshotRows = Option<StagedSnapshot>;

/// State that the adapter shares with the rest of the group.
#[derive(Debug)]
pub(crate) struct Progress {
    /// Last applied position. It is in the memtables of the data database, but may not be on disk.
    pub(crate) applied: Mutex<Position>,
    /// Last position that survives a crash.
    pub(crate) flushed: Mutex<Position>,
    /// Whether recovery has ended, so that the group runs.
    pub(crate) running: AtomicBool,
    /// Log index of the last snapshot sent to each node. The node needs the log from there on.
    pub(crate) sent_snapshot_indexes: Mutex<BTreeMap<NodeId, u64>>,
    /// Newest term whose leader knows which entries this process really has. An earlier process may have confirmed
    /// entries that are now lost.
    pub(crate) verified_term: AtomicU64,
    /// Whether this node has applied entries that the leader does not have.
    pub(crate) diverged: AtomicBool,
    pub(crate) stall: OnceLock<Stall>,
    pub(crate) urgent_index: UrgentIndex,
    /// Closed when the adapter is dropped. After that, no more entries of this group are applied.
    pub(crate) adapter_dropped: Semaphore,
}

impl Default for Progress {
    fn default() -> Self {
        Self {
            applied: Mutex::default(),
            flushed: Mutex::default(),
            running: AtomicBool::new(false),
            sent_snapshot_indexes: Mutex::default(),
            verified_term: AtomicU64::new(0),
            diverged: AtomicBool::new(false),
            stall: OnceLock::new(),
            urgent_index: UrgentIndex::default(),
            adapter_dropped: Semaphore::new(0),
        }
    }
}

pub(crate) struct StateMachineAdapter {
    pub(crate) group: GroupId,
    // Never locked, only accessed by `get_mut`. openraft needs `Sync`, but state machines are only `Send`.
    pub(crate) machine: Mutex<Box<dyn StateMachine>>,
    pub(crate) rows: GroupRows,
    pub(crate) progress: Arc<Progress>,
    pub(crate) log: GroupLog,
    pub(crate) on_fatal: FatalHook,
    /// Whether the applied position that the state machine reports next is known to be on disk. True after a start of
    /// the process.
    pub(crate) applied_is_durable: bool,
    /// Last entry of the log when the group was opened.
    pub(crate) last_at_open: Option<LogId>,
}

/// Entries for one call of the state machine.
#[derive(Default)]
struct Chunk {
    entries: Vec<Entry>,
    /// For each log entry, in order: whether it has a command, and who waits for its response.
    responders: Vec<(bool, Option<ApplyResponder<TypeConfig>>)>,
    bytes: usize,
}

impl Chunk {
    fn push(&mut self, entry: RawEntry, responder: Option<ApplyResponder<TypeConfig>>, position: &mut Position) {
        position.log_id = Some(entry.log_id);
        let command = match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(command) => Some(command.0),
            EntryPayload::Membership(membership) => {
                position.membership = StoredMembership::new(Some(entry.log_id), membership);
                None
            }
        };
        self.responders.push((command.is_some(), responder));
        if let Some(command) = command {
            self.bytes += command.len();
            self.entries.push(Entry { index: entry.log_id.index, term: entry.log_id.leader_id.term, command });
        }
    }

    fn is_full(&self) -> bool {
        self.responders.len() >= APPLY_ENTRIES_MAX || self.bytes >= APPLY_BYTES_MAX
    }
}

impl StateMachineAdapter {
    fn report_fatal(&self, error: MachineError) -> io::Error {
        (self.on_fatal)(self.group, &error);
        io::Error::other(error)
    }

    fn stall_or_fail(&self, error: MachineError) -> io::Result<()> {
        let Some(damage) = error.damage().cloned() else { return Err(self.report_fatal(error)) };
        tracing::error!(group = self.group.0, err = %damage, "a group applies no more entries");
        let applied = self.progress.applied.lock().log_id;
        let is_in_replay = applied < self.last_at_open;
        let applied = applied.map_or(0, |id| id.index);
        self.progress.stall.get_or_init(|| Stall { damage, applied, is_in_replay });
        Ok(())
    }

    fn apply_context(&self, position: &Position) -> ApplyContext {
        ApplyContext {
            applied_record: codec::applied_encode(position.log_id.as_ref(), &position.membership),
            index: position.log_id.map_or(0, |id| id.index),
            is_replay: !self.progress.running.load(Ordering::Relaxed),
        }
    }

    fn apply_chunk(&mut self, chunk: Chunk, position: &Position) -> io::Result<()> {
        // Dropped responders report an unknown outcome. That is right: a repair applies these entries.
        if self.progress.stall.get().is_some() {
            return Ok(());
        }
        let context = self.apply_context(position);
        let command_count = chunk.entries.len();
        let responses = match self.machine.get_mut().apply(&context, chunk.entries) {
            Ok(responses) => responses,
            Err(error) => return self.stall_or_fail(error),
        };
        if responses.len() != command_count {
            return Err(
                self.report_fatal(MachineError { what: "machine answered another number of commands", source: None })
            );
        }
        *self.progress.applied.lock() = position.clone();
        self.log.set_applied(context.index);
        let mut responses = responses.into_iter();
        for (has_command, responder) in chunk.responders {
            let response = if has_command { responses.next().unwrap_or_default() } else { Bytes::new() };
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }
}

impl Drop for StateMachineAdapter {
    fn drop(&mut self) {
        self.progress.adapter_dropped.close();
    }
}

impl RaftStateMachine<TypeConfig> for StateMachineAdapter {
    type SnapshotData = SnapshotRows;
    type SnapshotBuilder = PositionSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let record = self.machine.get_mut().applied_record();
        let Some(record) = record.map_err(|error| self.report_fatal(error))? else {
            return Ok((None, StoredMembership::default()));
        };
        let Some((log_id, membership)) = codec::applied_decode(record) else {
            return Err(self.report_fatal(MachineError { what: "applied record has an unknown shape", source: None }));
        };
        let position = Position { log_id, membership: membership.clone() };
        *self.progress.applied.lock() = position.clone();
        if let Some(id) = log_id {
            self.log.set_applied(id.index);
            // Only the first reported position is known to be on disk. openraft asks again after it has replayed
            // entries, which are not flushed yet.
            if self.applied_is_durable {
                self.log.set_flushed(id.index);
                *self.progress.flushed.lock() = position;
            }
        }
        self.applied_is_durable = false;
        Ok((log_id, membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut position = self.progress.applied.lock().clone();
        let mut chunk = Chunk::default();
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            chunk.push(entry, responder, &mut position);
            if chunk.is_full() {
                self.apply_chunk(std::mem::take(&mut chunk), &position)?;
            }
        }
        if !chunk.responders.is_empty() {
            self.apply_chunk(chunk, &position)?;
        }
        Ok(())
    }

    /// For openraft a snapshot is only a position, because the state is already in the database. Its rows are read only
    /// when it is sent to a follower ([`crate::snapshot`]).
    /// Without `force` only flushed entries count, because the caller wants to purge the log. With `force`, during
    /// recovery, all applied entries count. The log store itself refuses to purge entries that are not flushed.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<PositionSnapshotBuilder> {
        let position = if force { &self.progress.applied } else { &self.progress.flushed };
        Some(PositionSnapshotBuilder { position: position.lock().clone() })
    }

    async fn get_snapshot_builder(&mut self) -> PositionSnapshotBuilder {
        PositionSnapshotBuilder { position: self.progress.flushed.lock().clone() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot_rows: SnapshotRows,
    ) -> Result<(), io::Error> {
        let position = Position { log_id: meta.last_log_id, membership: meta.last_membership.clone() };
        let context = self.apply_context(&position);
        // openraft's test suite installs snapshots without rows.
        let staged = match snapshot_rows {
            Some(staged) => staged,
            None if cfg!(test) => StagedSnapshot::default(),
            None => return Err(self.report_fatal(MachineError { what: "a snapshot without rows", source: None })),
        };
        let rows = self.rows.clone();
        let applied_record = context.applied_record;
        // Installing the files of a large group takes seconds. On a blocking thread, it does not delay the other
        // groups.
        let installed = tokio::task::spawn_blocking(move || rows.install(staged, &applied_record)).await;
        let installed = installed.map_err(|error| MachineError::new("install a snapshot", error));
        installed
            .and_then(|result| result.map_err(|error| MachineError::new("install a snapshot", error)))
            .map_err(|error| self.report_fatal(error))?;
        let reloaded = self.machine.get_mut().on_snapshot_installed();
        reloaded.map_err(|error| self.report_fatal(error))?;
        *self.progress.applied.lock() = position.clone();
        *self.progress.flushed.lock() = position;
        self.log.set_applied(context.index);
        self.log.set_flushed(context.index);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<TypeConfig, SnapshotRows>>, io::Error> {
        let position = self.progress.applied.lock().clone();
        let is_running = self.progress.running.load(Ordering::Relaxed);
        if !is_running || position.log_id.is_none() {
            return Ok(None);
        }
        Ok(Some(new_snapshot(position, None)))
    }
}

/// Builds a snapshot that consists only of a position.
pub(crate) struct PositionSnapshotBuilder {
    position: Position,
}

impl RaftSnapshotBuilder<TypeConfig> for PositionSnapshotBuilder {
    type SnapshotData = SnapshotRows;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<TypeConfig, SnapshotRows>, io::Error> {
        Ok(new_snapshot(self.position.clone(), None))
    }
}

pub(crate) fn new_snapshot(position: Position, rows: SnapshotRows) -> SnapshotOf<TypeConfig, SnapshotRows> {
    let meta = SnapshotMetaOf::<TypeConfig> { last_log_id: position.log_id, last_membership: position.membership };
    Snapshot { meta, snapshot: rows }
}
