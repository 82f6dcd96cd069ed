//! Deterministic state machine of a channel group.

use bytes::{Bytes, BytesMut};
use tokio::sync::watch;
use wk_raft::{ApplyContext, Entry, MachineError, StateMachine};
use wk_store::keys::{self, SysKind};
use wk_store::{Batch, Cf, DataDb, GroupRows, StoreError};
use wk_types::{Bucket, MessageId};

use super::cache::ChanCache;
use super::command::{self, ChannelResult, Command, CursorChange, Misread, refuse};
use super::cursors::Cursors;
use super::gap::Restores;
use super::remove::{Remover, Trimmed};
use super::rows::{decode_number, encode_journal, encode_number};
use super::store::{Overlay, Store};
pub(crate) use super::store::{check_channel, check_edit, check_import, check_messages};
use crate::error::Refusal;
use crate::ids::Newest;
use crate::limits::CONSUMER_BYTES_MAX;
use crate::metrics::ApplyMetrics;
use crate::node::GroupPlace;
use crate::node::snapshot::Rows;
use crate::retention::Reclaim;

/// First channel number of a group. 0 means "no number yet".
const FIRST_NUMBER: u64 = 1;

/// State machine of one channel group: messages, indexes, journal, cursors.
///
/// INVARIANT: the result of a command depends only on the commands before it, never on how entries are batched. Cached rows are either written or
/// part of the current batch.
#[derive(Debug)]
pub struct ChannelMachine {
    place: GroupPlace,
    db: DataDb,
    state: Option<State>,
    cache: ChanCache,
    overlay: Overlay,
    batch: Batch,
    /// Channels that the current batch trims.
    trimmed: Vec<Trimmed>,
    /// Size in files of the messages that the current batch removes. Unit: bytes.
    freed: Vec<(Bucket, u64)>,
    reclaim: Option<Reclaim>,
    /// Newest journal index that readers can see.
    journal: watch::Sender<u64>,
    newest: Newest,
    metrics: ApplyMetrics,
}

/// In-memory copy of the group's `sys` rows.
#[derive(Debug)]
struct State {
    next_number: u64,
    /// Value of `next_number` in the database.
    stored_number: u64,
    /// Largest sequence number of all removed channels. New temporary channels begin after it.
    retired: u64,
    restores: Restores,
    cursors: Cursors,
    /// Newest message id that was stored since the rows were read. 0: none.
    newest_id: MessageId,
}

impl ChannelMachine {
    /// Creates a state machine over `db`. `journal` receives the index of each journal row as soon as it can be read, and `newest` receives the ids
    /// of stored messages.
    pub fn new(
        place: GroupPlace,
        db: DataDb,
        cache_rows: usize,
        journal: watch::Sender<u64>,
        newest: Newest,
        metrics: ApplyMetrics,
    ) -> Self {
        let cache = ChanCache::new(cache_rows);
        let overlay = Overlay::default();
        let batch = Batch::new();
        Self {
            place,
            db,
            state: None,
            cache,
            overlay,
            batch,
            trimmed: Vec::new(),
            freed: Vec::new(),
            reclaim: None,
            journal,
            newest,
            metrics,
        }
    }

    /// Reports the size of removed messages to `reclaim`. Every node applies the removal, so every node frees the space.
    #[must_use]
    pub fn with_reclaim(self, reclaim: Reclaim) -> Self {
        Self { reclaim: Some(reclaim), ..self }
    }

    /// Returns the state, which is read from its rows at first use.
    fn load(&mut self) -> Result<State, StoreError> {
        if let Some(state) = self.state.take() {
            return Ok(state);
        }
        let group = self.place.group;
        let next_number = match self.db.get(Cf::Sys, keys::sys(SysKind::Allocator, group))? {
            Some(value) => decode_number(&value)?,
            None => FIRST_NUMBER,
        };
        let retired = self.db.get(Cf::Sys, keys::sys(SysKind::Retired, group))?.map_or(Ok(0), |value| decode_number(&value))?;
        let (restores, cursors) = (Restores::read(&self.db, group)?, Cursors::read(&self.db, group)?);
        self.journal.send_replace(cursors.newest());
        self.newest.found(self.place);
        Ok(State { next_number, stored_number: next_number, retired, restores, cursors, newest_id: 0 })
    }

    fn run(&mut self, context: &ApplyContext, entries: &[Entry]) -> Result<Vec<Bytes>, MachineError> {
        let failed = |what| move |error: StoreError| MachineError::new(what, error);
        let mut state = self.load().map_err(failed("load the state of a channel group"))?;
        self.batch.clear();
        self.overlay.clear();
        let mut answers = Vec::with_capacity(entries.len());
        let newest_before = state.cursors.newest();
        for entry in entries {
            answers.push(match command::decode(&entry.command) {
                Ok(command) => self.execute(&mut state, entry, command)?,
                Err(Misread::Broken) => refuse(Refusal::rejected("command is broken")),
                Err(Misread::Version(_)) => {
                    return Err(MachineError { what: "command of a newer version: this node must be upgraded", source: None });
                }
            });
            if let Some(row) = self.overlay.change.take() {
                self.batch.put(Cf::Jrnl, keys::jrnl(self.place.group, entry.index), row);
                state.cursors.changed(entry.index);
            }
        }
        self.finish(&mut state, context);
        self.db.write(&self.batch).map_err(failed("write the batch of a channel group"))?;
        self.metrics.applied(entries.len(), self.batch.bytes());
        self.newest.stored(state.newest_id);
        for trimmed in self.trimmed.drain(..) {
            self.db.trimmed(trimmed.bucket, trimmed.channel, trimmed.first);
        }
        for (bucket, bytes) in self.freed.drain(..) {
            self.reclaim.iter().for_each(|reclaim| reclaim.owe(bucket, bytes));
        }
        let newest = state.cursors.newest();
        self.state = Some(state);
        self.cache.trim();
        if newest > newest_before {
            self.journal.send_replace(newest);
        }
        Ok(answers)
    }

    /// Adds the effects of one command to the batch, and returns its answer.
    fn execute(&mut self, state: &mut State, entry: &Entry, command: Command<'_>) -> Result<Bytes, MachineError> {
        let failed = |what| move |error: StoreError| MachineError::new(what, error);
        let group = self.place.group;
        match command {
            Command::Append { now_ms, senders, frames } => {
                self.append(state, entry, now_ms, senders, frames).map_err(failed("read rows while applying an append"))
            }
            Command::SaveCursors { changes, notes } => {
                let answer = self.save_cursors(state, entry.index, &changes);
                if let Some(row) = notes.then(|| state.cursors.take_newest(entry.index)).flatten() {
                    self.batch.put(Cf::Sys, keys::sys(SysKind::Newest, group), row.encode());
                }
                Ok(answer)
            }
            Command::Trim(trims) => self.remover().trim(&trims).map_err(failed("read rows while trimming channels")),
            Command::Forget(forget) => {
                let before = state.retired;
                let removed = self.remover().forget(&forget, &mut state.retired).map_err(failed("read rows while removing a channel"))?;
                if state.retired > before {
                    self.batch.put(Cf::Sys, keys::sys(SysKind::Retired, group), encode_number(state.retired));
                }
                Ok(removed)
            }
            Command::Delete(delete, remains) => {
                self.remover().delete(&delete, remains.as_ref()).map_err(failed("read rows while deleting messages"))
            }
            Command::Import(import) => {
                self.store(state, entry, 0, true).import(&import).map_err(failed("read rows while importing messages"))
            }
            Command::Edit(edit) => {
                self.store(state, entry, edit.now_ms, true).edit(&edit).map_err(failed("read rows while editing a message"))
            }
            Command::StreamEnd(end) => {
                self.store(state, entry, end.now_ms, true).end_stream(&end).map_err(failed("read rows while ending a stream"))
            }
            Command::Loss { at_ms } => {
                if state.restores.lose(at_ms) {
                    self.batch.put(Cf::Sys, keys::sys(SysKind::Restored, group), state.restores.encode());
                }
                Ok(Bytes::new())
            }
        }
    }

    /// Stores the frames of one entry and its journal row.
    fn append(&mut self, state: &mut State, entry: &Entry, now_ms: i64, senders: bool, frames: &[u8]) -> Result<Bytes, StoreError> {
        let mut store = self.store(state, entry, now_ms, senders);
        let (accepted, whole) = store.read(frames);
        store.look_up(&accepted)?;
        let mut answer = BytesMut::new();
        let mut journal = Vec::new();
        for frame in &accepted {
            let (result, item) = store.frame(frame)?;
            result.encode(&mut answer);
            journal.extend(item);
        }
        if !whole {
            // Frames after a broken one have no result: the answer ends here.
            ChannelResult::Refused(Refusal::rejected("frame is broken")).encode(&mut answer);
        }
        for item in &journal {
            state.cursors.written(item.bucket, entry.index);
        }
        if !journal.is_empty() {
            self.batch.put(Cf::Jrnl, keys::jrnl(self.place.group, entry.index), encode_journal(&journal));
        }
        Ok(answer.freeze())
    }

    fn store<'a>(&'a mut self, state: &'a mut State, entry: &'a Entry, now_ms: i64, senders: bool) -> Store<'a> {
        Store {
            db: &self.db,
            batch: &mut self.batch,
            overlay: &mut self.overlay,
            cache: &mut self.cache,
            next_number: &mut state.next_number,
            newest_id: &mut state.newest_id,
            retired: state.retired,
            restores: &state.restores,
            shard: (self.place.shard, self.place.shards),
            command: &entry.command,
            now_ms,
            senders,
        }
    }

    fn remover(&mut self) -> Remover<'_> {
        Remover {
            db: &self.db,
            batch: &mut self.batch,
            overlay: &mut self.overlay,
            cache: &mut self.cache,
            trimmed: &mut self.trimmed,
            freed: &mut self.freed,
            shard: (self.place.shard, self.place.shards),
        }
    }

    fn save_cursors(&mut self, state: &mut State, index: u64, changes: &[CursorChange<'_>]) -> Bytes {
        let named = |change: &CursorChange<'_>| !change.consumer.is_empty() && change.consumer.len() <= CONSUMER_BYTES_MAX;
        if !changes.iter().all(named) {
            return refuse(Refusal::rejected("consumer name is empty or too long"));
        }
        // If there is no space for one new cursor, the other changes are still applied.
        let full = changes.iter().filter(|change| !state.cursors.change(change, index)).count() > 0;
        if let Some((from, to)) = state.cursors.take_cut() {
            let group = self.place.group;
            self.batch.delete_range(Cf::Jrnl, keys::jrnl(group, from), keys::jrnl(group, to + 1));
        }
        if full { refuse(Refusal::rejected("group has too many cursors")) } else { Bytes::new() }
    }

    /// Adds the changed `sys` rows and the applied record to the batch.
    fn finish(&mut self, state: &mut State, context: &ApplyContext) {
        let group = self.place.group;
        if std::mem::replace(&mut state.stored_number, state.next_number) != state.next_number {
            self.batch.put(Cf::Sys, keys::sys(SysKind::Allocator, group), encode_number(state.next_number));
        }
        if let Some(row) = state.cursors.take_row() {
            self.batch.put(Cf::Sys, keys::sys(SysKind::Cursors, group), row.encode());
        }
        self.batch.put(Cf::Sys, keys::sys(SysKind::Applied, group), &context.record);
    }
}

impl StateMachine for ChannelMachine {
    fn applied(&mut self) -> Result<Option<Bytes>, MachineError> {
        let failed = |error: StoreError| MachineError::new("read the applied record of a channel group", error);
        let state = self.load().map_err(failed)?;
        self.state = Some(state);
        self.db.get(Cf::Sys, keys::sys(SysKind::Applied, self.place.group)).map_err(failed)
    }

    fn apply(&mut self, context: &ApplyContext, entries: Vec<Entry>) -> Result<Vec<Bytes>, MachineError> {
        self.run(context, &entries)
    }

    fn rows(&self) -> GroupRows {
        Rows::Messages.of(&self.db, self.place)
    }

    fn replaced(&mut self) -> Result<(), MachineError> {
        self.state = None;
        self.cache.clear();
        // Notifies readers of the new end of the journal.
        let state = self.load().map_err(|error| MachineError::new("load the state of a copied channel group", error))?;
        self.state = Some(state);
        Ok(())
    }
}
