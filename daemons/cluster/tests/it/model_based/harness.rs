//! Real state machines and a real database, with a log that the test writes. The test chooses the batch sizes, and can
//! simulate a crash, after which only flushed data remains.

use std::collections::HashMap;

use bytes::Bytes;
use tempfile::TempDir;
use tokio::sync::watch;
use wk_cluster_state::apply_metrics::ApplyMetrics;
use wk_cluster_state::group::GroupPlacement;
use wk_cluster_state::messages::ChannelStateMachine;
use wk_cluster_state::messages::newest_id::NewestIdTracker;
use wk_cluster_state::messages::restore_gap::{Restore, RestoreHistory};
use wk_cluster_state::metadata::MetadataStateMachine;
use wk_raft::{ApplyContext, Entry, StateMachine};
use wk_store::keys::{SysKind, sys};
use wk_store::{Batch, Cf, DataDb, GroupId, Options};

/// One group: its machine, and the entries that a crash would apply again.
struct FakeGroup {
    machine: Box<dyn StateMachine>,
    entries: Vec<Entry>,
    applied: usize,
    next_index: u64,
    /// Response to each entry, by log index.
    responses: HashMap<u64, Bytes>,
}

/// A slot group and a channel group of the same shard.
pub(super) struct Harness {
    pub(super) db: DataDb,
    groups: [FakeGroup; 2],
    /// Dropped after the database, whose last flush would otherwise fail and pause for a second.
    dir: TempDir,
    /// Number of restores so far.
    pub(super) restores: u32,
}

/// Time of the first start after a restore, which is later than all messages. The backup was made `BACKUP_AGE_MS`
/// before. Unit: ms.
const RESTORE_START_MS: i64 = 10_000_000_000;
const BACKUP_AGE_MS: i64 = 100_000;
/// Number of sequences that a quiet channel skips after such a restore.
pub(super) const RESTORE_SEQ_GAP: u32 = 10_100;

/// The files of a backup, and the next log index of each group.
pub(super) struct Backup {
    dir: TempDir,
    next_indexes: [u64; 2],
}

fn machines(db: &DataDb) -> [Box<dyn StateMachine>; 2] {
    let placement = |group| GroupPlacement { group: GroupId(group), shard: 0, shard_count: 1 };
    // Few rows are cached, so that most are read again.
    let channels = ChannelStateMachine::new(
        placement(2),
        db.clone(),
        2,
        watch::channel(0).0,
        NewestIdTracker::default(),
        ApplyMetrics::unregistered(),
    );
    [Box::new(MetadataStateMachine::new(placement(1), db.clone(), ApplyMetrics::unregistered())), Box::new(channels)]
}

impl FakeGroup {
    fn new(machine: Box<dyn StateMachine>) -> Self {
        Self { machine, entries: Vec::new(), applied: 0, next_index: 1, responses: HashMap::new() }
    }

    fn apply(&mut self, batch_sizes: &mut impl Iterator<Item = usize>) {
        while self.applied < self.entries.len() {
            let remaining = self.entries.len() - self.applied;
            let batch: Vec<Entry> =
                self.entries[self.applied..].iter().take(batch_sizes.next().unwrap_or(remaining)).cloned().collect();
            let index = batch.last().expect("a cut takes something").index;
            self.applied += batch.len();
            let context =
                ApplyContext { applied_record: Bytes::copy_from_slice(&index.to_be_bytes()), index, is_replay: false };
            let indexes: Vec<u64> = batch.iter().map(|entry| entry.index).collect();
            for (index, response) in indexes.into_iter().zip(self.machine.apply(&context, batch).expect("a batch")) {
                let previous = self.responses.insert(index, response.clone());
                assert!(
                    previous.is_none_or(|previous| previous == response),
                    "entry {index} has another answer when it is applied again"
                );
            }
        }
    }

    /// Continues with a new state machine, at the position of the stored state.
    fn restart(&mut self, mut machine: Box<dyn StateMachine>) {
        let record = machine.applied_record().expect("a record");
        let index = record.map_or(0, |record| u64::from_be_bytes(record.as_ref().try_into().expect("an index")));
        self.applied = self.entries.iter().take_while(|entry| entry.index <= index).count();
        assert!(self.entries.get(self.applied).is_none_or(|entry| entry.index == index + 1), "an entry is missing");
        self.machine = machine;
    }
}

impl Harness {
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let db = DataDb::open(dir.path(), &Options::default()).expect("a database");
        let groups = machines(&db).map(FakeGroup::new);
        Self { db, groups, dir, restores: 0 }
    }

    fn propose(&mut self, group: usize, command: Bytes) -> u64 {
        let group = &mut self.groups[group];
        let index = group.next_index;
        group.next_index += 1;
        group.entries.push(Entry { index, term: 1, command });
        index
    }

    /// Adds an entry to the log of the slot group.
    pub(super) fn propose_metadata(&mut self, command: Bytes) -> u64 {
        self.propose(0, command)
    }

    /// Adds an entry to the log of the channel group.
    pub(super) fn propose_messages(&mut self, command: Bytes) -> u64 {
        self.propose(1, command)
    }

    /// Applies all new log entries, in batches of these sizes. A final batch takes the rest.
    pub(super) fn apply(&mut self, batch_sizes: &[usize]) {
        for group in &mut self.groups {
            group.apply(&mut batch_sizes.iter().copied());
        }
    }

    /// Response to an entry of the channel group.
    pub(super) fn response(&self, index: u64) -> &Bytes {
        &self.groups[1].responses[&index]
    }

    /// Simulates a move to another node: installs snapshots of both groups in a new database.
    pub(super) fn move_to_new_node(&mut self) {
        let dir = tempfile::tempdir().expect("a folder");
        let db = DataDb::open(dir.path(), &Options::default()).expect("a database");
        for (group, mut machine) in self.groups.iter_mut().zip(machines(&db)) {
            let index = group.entries.get(group.applied).map_or(group.next_index, |entry| entry.index) - 1;
            let mut frames = Vec::new();
            let sent = group.machine.rows().export_frames(|frame| {
                frames.push(frame);
                true
            });
            sent.expect("its rows");
            let rows = machine.rows();
            let mut frames = frames.into_iter();
            let staged = rows.stage_frames(|| frames.next()).expect("a copy");
            rows.install(staged, &index.to_be_bytes()).expect("a state");
            machine.on_snapshot_installed().expect("its new rows");
            group.machine = machine;
        }
        self.db = db;
        self.dir = dir;
        self.flush();
    }

    pub(super) fn flush(&mut self) {
        self.db.flush().expect("a flush");
        for group in &mut self.groups {
            group.entries.drain(..group.applied);
            group.applied = 0;
        }
    }

    /// Makes a backup of everything that is applied.
    pub(super) fn backup(&mut self) -> Backup {
        let dir = tempfile::tempdir().expect("a folder");
        self.db.checkpoint(&dir.path().join("data")).expect("a copy");
        Backup { dir, next_indexes: self.groups.each_ref().map(|group| group.next_index) }
    }

    /// Restores a backup.
    pub(super) fn restore(&mut self, backup: &Backup) {
        let dir = tempfile::tempdir().expect("a folder");
        crate::upgrade::copy_dir(&backup.dir.path().join("data"), dir.path());
        let db = DataDb::open(dir.path(), &Options::default()).expect("a database");
        self.restores += 1;
        let restored_at_ms = RESTORE_START_MS + i64::from(self.restores);
        let mut restores = RestoreHistory::load(&db, GroupId(2)).expect("a row");
        restores.add(Restore {
            backup_ms: restored_at_ms - BACKUP_AGE_MS,
            restored_at_ms,
            id_boundary_ms: 0,
            applied_index: backup.next_indexes[1] - 1,
        });
        let mut batch = Batch::new();
        batch.put(Cf::Sys, sys(SysKind::Restores, GroupId(2)), restores.encode());
        db.write(&batch).expect("written");
        db.flush().expect("a flush");
        for ((group, machine), next_index) in self.groups.iter_mut().zip(machines(&db)).zip(backup.next_indexes) {
            *group = FakeGroup { next_index, ..FakeGroup::new(machine) };
        }
        self.db = db;
        self.dir = dir;
    }

    /// Simulates a crash: continues with a copy of the database files, which lacks all unflushed data.
    pub(super) fn crash(&mut self) {
        // If a compaction replaces files during the copy, the copy cannot be opened. Then try again.
        let (copy, db) = (0..100).find_map(|_| self.open_crash_image()).expect("a copy that opens");
        self.db = db;
        for (group, machine) in self.groups.iter_mut().zip(machines(&self.db)) {
            group.restart(machine);
        }
        self.dir = copy;
    }

    fn open_crash_image(&self) -> Option<(TempDir, DataDb)> {
        let copy = tempfile::tempdir().ok()?;
        for file in
            std::fs::read_dir(self.dir.path()).ok()?.filter_map(Result::ok).filter(|file| file.file_name() != "LOCK")
        {
            std::fs::copy(file.path(), copy.path().join(file.file_name())).ok()?;
        }
        let db = DataDb::open(copy.path(), &Options::default()).ok()?;
        Some((copy, db))
    }
}
