//! Deterministic state machine of a channel group.

use bytes::{Bytes, BytesMut};
use tokio::sync::watch;
use wk_os::clock::unix_ms;
use wk_raft::{ApplyContext, Entry, MachineError, StateMachine};
use wk_store::keys::{self, SysKind};
use wk_store::{Batch, Cf, DataDb, GroupRows, StoreError};
use wk_telemetry::Damaged;
use wk_types::{Bucket, MessageId};

use super::cache::ChannelCache;
use super::changes::LastChangeTime;
use super::command::{self, Command, CommandError, CursorChange};
use super::counts::CountsState;
use super::counts::backfill::CountBackfill;
use super::cursors::Cursors;
use super::expiry_index::{self, ExpiryIndexChange, ExpirySchedule};
use super::newest_id::NewestIdTracker;
use super::reclaim::Reclaimer;
use super::remove::{MessageRemover, TrimmedChannel};
use super::response::{ChannelResult, refusal_response, removed_response};
use super::restore_gap::RestoreHistory;
use super::rows::{decode_number, encode_journal, encode_number};
use super::writer::{BatchOverlay, MessageWriter};
pub use super::writer::{check_channel_id, check_edit, check_import, check_messages};
use crate::apply_metrics::ApplyMetrics;
use crate::error::RequestRefusal;
use crate::group::GroupPlacement;
use crate::limits::CONSUMER_NAME_BYTES_MAX;
use crate::snapshot::GroupKind;

/// First channel number of a group. 0 means "no number yet".
const FIRST_CHANNEL_NUMBER: u64 = 1;

/// State machine of one channel group: messages, indexes, journal, cursors.
///
/// INVARIANT: the result of a command depends only on the commands before it, never on how entries are batched. Cached
/// rows are either written or part of the current batch.
#[derive(Debug)]
pub struct ChannelStateMachine {
    placement: GroupPlacement,
    db: DataDb,
    state: Option<State>,
    cache: ChannelCache,
    overlay: BatchOverlay,
    batch: Batch,
    /// Channels that the current batch trims.
    trimmed_channels: Vec<TrimmedChannel>,
    /// Size in files of the messages that the current batch removes. Unit: bytes.
    freed_bytes: Vec<(Bucket, u64)>,
    reclaimer: Option<Reclaimer>,
    last_change: LastChangeTime,
    expiry_schedule: ExpirySchedule,
    /// Newest journal index that readers can see.
    journal_head: watch::Sender<u64>,
    /// Like `journal_head`, for the rows about changes of messages.
    change_head: watch::Sender<u64>,
    newest_id: NewestIdTracker,
    metrics: ApplyMetrics,
}

/// In-memory copy of the group's `sys` rows.
#[derive(Debug)]
struct State {
    next_channel_number: u64,
    /// Value of `next_channel_number` in the database.
    stored_channel_number: u64,
    /// Largest sequence number of all removed channels. New temporary channels begin after it.
    removed_seq_max: u64,
    /// Highest message id that was refused.
    refused_id_max: MessageId,
    restores: RestoreHistory,
    counts: CountsState,
    /// See [`expiry_index::is_converted`].
    has_converted_expiry: bool,
    cursors: Cursors,
    /// Newest message id that was stored since the rows were read. 0: none.
    newest_id: MessageId,
}

impl ChannelStateMachine {
    /// Creates a state machine over `db`. `journal_head` receives the index of each journal row as soon as it can be
    /// read, and `newest_id` receives the ids of stored messages.
    pub fn new(
        placement: GroupPlacement,
        db: DataDb,
        cache_rows: usize,
        journal_head: watch::Sender<u64>,
        newest_id: NewestIdTracker,
        metrics: ApplyMetrics,
    ) -> Self {
        let cache = ChannelCache::new(cache_rows);
        let overlay = BatchOverlay::default();
        let batch = Batch::new();
        Self {
            placement,
            db,
            state: None,
            cache,
            overlay,
            batch,
            trimmed_channels: Vec::new(),
            freed_bytes: Vec::new(),
            reclaimer: None,
            last_change: LastChangeTime::default(),
            expiry_schedule: ExpirySchedule::default(),
            journal_head,
            change_head: watch::Sender::default(),
            newest_id,
            metrics,
        }
    }

    /// Reports the size of removed messages to `reclaimer`, edits and removals to `last_change`, and deadlines to
    /// `expiry_schedule`. Every node applies them, so every node frees the space and notices the change.
    #[must_use]
    pub fn with_observers(
        self,
        reclaimer: Reclaimer,
        last_change: LastChangeTime,
        expiry_schedule: ExpirySchedule,
    ) -> Self {
        Self { reclaimer: Some(reclaimer), last_change, expiry_schedule, ..self }
    }

    /// Reports the index of each journal row about a change to `change_head`, as soon as it can be read.
    #[must_use]
    pub fn with_change_head(self, change_head: watch::Sender<u64>) -> Self {
        Self { change_head, ..self }
    }

    /// Returns the state, which is read from its rows at first use.
    fn take_state(&mut self) -> Result<State, StoreError> {
        if let Some(state) = self.state.take() {
            return Ok(state);
        }
        let group = self.placement.group;
        let next_channel_number = self.read_number(SysKind::NextChannelNumber, FIRST_CHANNEL_NUMBER)?;
        let restores = RestoreHistory::load(&self.db, group)?;
        let cursors = Cursors::load(&self.db, group)?;
        self.journal_head.send_replace(cursors.newest_index());
        self.newest_id.queue_scan(self.placement);
        self.placement.buckets().for_each(|bucket| self.expiry_schedule.add(bucket, 0));
        Ok(State {
            next_channel_number,
            stored_channel_number: next_channel_number,
            removed_seq_max: self.read_number(SysKind::RemovedSeqMax, 0)?,
            refused_id_max: self.read_number(SysKind::RefusedIdMax, 0)?.cast_signed(),
            restores,
            counts: CountsState::load(&self.db, group)?,
            has_converted_expiry: expiry_index::is_converted(&self.db, group)?,
            cursors,
            newest_id: 0,
        })
    }

    fn read_number(&self, kind: SysKind, default: u64) -> Result<u64, StoreError> {
        match self.db.get(Cf::Sys, keys::sys(kind, self.placement.group))? {
            Some(value) => decode_number(&value),
            None => Ok(default),
        }
    }

    fn apply_batch(&mut self, context: &ApplyContext, entries: &[Entry]) -> Result<Vec<Bytes>, MachineError> {
        let mut state = self.take_state().map_err(failed_to("load the state of a channel group"))?;
        self.batch.clear();
        self.overlay.clear();
        self.overlay.counts.is_on = state.counts != CountsState::Off;
        let mut responses = Vec::with_capacity(entries.len());
        let previous_head = state.cursors.newest_index();
        let mut has_changes = false;
        let mut change_index = None;
        for entry in entries {
            responses.push(match command::decode(&entry.command) {
                Ok(command) => {
                    has_changes |= command.changes_messages();
                    self.execute(&mut state, entry, command)?
                }
                Err(CommandError::Malformed) => {
                    Damaged::Row.report("entry of the raft log", "malformed command");
                    refusal_response(RequestRefusal::rejected("command is broken"))
                }
                Err(CommandError::UnsupportedVersion(_)) => {
                    return Err(MachineError {
                        what: "command of a newer version: this node must be upgraded",
                        source: None,
                    });
                }
            });
            if let Some(row) = self.overlay.change_row.take() {
                self.batch.put(Cf::Jrnl, keys::jrnl(self.placement.group, entry.index), row);
                state.cursors.record_change(entry.index);
                change_index = Some(entry.index);
            }
        }
        self.overlay.counts.write(&mut self.batch);
        self.put_sys_rows(&mut state, context);
        self.db.write(&self.batch).map_err(failed_to("write the batch of a channel group"))?;
        self.metrics.record(entries.len(), self.batch.bytes());
        self.newest_id.record(state.newest_id);
        self.overlay.expiry.publish(&self.expiry_schedule);
        if has_changes {
            self.last_change.record(unix_ms());
        }
        for trimmed in self.trimmed_channels.drain(..) {
            self.db.record_trim(trimmed.bucket, trimmed.channel, trimmed.first_seq);
        }
        for (bucket, bytes) in self.freed_bytes.drain(..) {
            if let Some(reclaimer) = &self.reclaimer {
                reclaimer.add_garbage(bucket, bytes);
            }
        }
        let head = state.cursors.newest_index();
        self.state = Some(state);
        self.cache.trim();
        if head > previous_head {
            self.journal_head.send_replace(head);
        }
        if let Some(index) = change_index {
            self.change_head.send_replace(index);
        }
        Ok(responses)
    }

    /// Adds the effects of one command to the batch, and returns its response.
    fn execute(&mut self, state: &mut State, entry: &Entry, command: Command<'_>) -> Result<Bytes, MachineError> {
        let group = self.placement.group;
        if state.counts == CountsState::Off && command::enables_counts(&entry.command) {
            let has_channels = state.next_channel_number != FIRST_CHANNEL_NUMBER;
            self.set_counts(state, if has_channels { CountsState::Backfilling } else { CountsState::Complete });
        }
        let old_expiry_rows = command::old_expiry_rows(&entry.command);
        if !state.has_converted_expiry
            && let Some(old_rows) = old_expiry_rows
        {
            state.has_converted_expiry = true;
            let converted = self.overlay.expiry.convert(&self.db, &mut self.batch, self.placement, old_rows);
            converted.map_err(failed_to("read the index of expiring messages"))?;
        }
        match command {
            Command::Append { now_ms, track_senders, frames } => self
                .append(state, entry, now_ms, track_senders, frames)
                .map_err(failed_to("read rows while applying an append")),
            Command::SaveCursors { changes, save_summary } => {
                let response = self.save_cursors(state, entry.index, &changes);
                if save_summary && let Some(row) = state.cursors.take_summary(entry.index) {
                    self.batch.put(Cf::Sys, keys::sys(SysKind::JournalHeads, group), row.encode());
                }
                Ok(response)
            }
            Command::Trim(trims) => {
                self.remover(entry).trim(&trims).map_err(failed_to("read rows while trimming channels"))
            }
            Command::RemoveChannel(removal) => {
                let previous = state.removed_seq_max;
                let removed = self
                    .remover(entry)
                    .remove_channel(&removal, &mut state.removed_seq_max)
                    .map_err(failed_to("read rows while removing a channel"))?;
                if state.removed_seq_max > previous {
                    self.batch.put(
                        Cf::Sys,
                        keys::sys(SysKind::RemovedSeqMax, group),
                        encode_number(state.removed_seq_max),
                    );
                }
                Ok(removed)
            }
            Command::Delete(delete, deleted) => self
                .remover(entry)
                .delete(&delete, deleted.as_ref())
                .map_err(failed_to("read rows while deleting messages")),
            Command::Import(import) => self
                .writer(state, entry, 0, true)
                .import(&import, old_expiry_rows.is_none())
                .map_err(failed_to("read rows while importing messages")),
            Command::Edit(edit) => self
                .writer(state, entry, edit.now_ms, true)
                .edit(&edit)
                .map_err(failed_to("read rows while editing a message")),
            Command::StreamEnd(end) => self
                .writer(state, entry, end.now_ms, true)
                .end_stream(&end)
                .map_err(failed_to("read rows while ending a stream")),
            Command::React(react) => self
                .writer(state, entry, react.now_ms, true)
                .react(&react)
                .map_err(failed_to("read rows while storing a reaction")),
            Command::EraseReactions(erase) => self
                .writer(state, entry, 0, true)
                .erase_reactions(&erase)
                .map_err(failed_to("read rows while erasing reactions")),
            Command::ChangeExpiryIndex(change) => Ok(self.change_expiry_index(&change)),
            Command::BackfillCounts(backfill) => {
                self.backfill_counts(state, entry, &backfill).map_err(failed_to("read rows while adding counts"))
            }
            Command::RecordRecovery { newest_message_ms, at_ms } => {
                state.restores.record_recovery(newest_message_ms, at_ms);
                self.batch.put(Cf::Sys, keys::sys(SysKind::Restores, group), state.restores.encode());
                Ok(Bytes::new())
            }
            Command::RecordLoss { at_ms } => {
                if state.restores.record_loss(at_ms) {
                    self.batch.put(Cf::Sys, keys::sys(SysKind::Restores, group), state.restores.encode());
                }
                Ok(Bytes::new())
            }
        }
    }

    /// Stores the frames of one entry and its journal row.
    fn append(
        &mut self,
        state: &mut State,
        entry: &Entry,
        now_ms: i64,
        track_senders: bool,
        frames: &[u8],
    ) -> Result<Bytes, StoreError> {
        let previous_refused_id = state.refused_id_max;
        let mut writer = self.writer(state, entry, now_ms, track_senders);
        let (checked_frames, is_complete) = writer.decode_frames(frames);
        writer.prefetch(&checked_frames)?;
        let mut response = BytesMut::new();
        let mut journal_items = Vec::new();
        for frame in &checked_frames {
            let (result, item) = writer.write_frame(frame)?;
            result.encode(&mut response);
            journal_items.extend(item);
        }
        if !is_complete {
            // Frames after a broken one have no result: the response ends here.
            ChannelResult::Refused(RequestRefusal::rejected("frame is broken")).encode(&mut response);
        }
        if state.refused_id_max > previous_refused_id {
            let key = keys::sys(SysKind::RefusedIdMax, self.placement.group);
            self.batch.put(Cf::Sys, key, encode_number(state.refused_id_max.cast_unsigned()));
        }
        for item in &journal_items {
            state.cursors.record_write(item.bucket, entry.index);
        }
        if !journal_items.is_empty() {
            self.batch.put(Cf::Jrnl, keys::jrnl(self.placement.group, entry.index), encode_journal(&journal_items));
        }
        Ok(response.freeze())
    }

    fn writer<'a>(
        &'a mut self,
        state: &'a mut State,
        entry: &'a Entry,
        now_ms: i64,
        track_senders: bool,
    ) -> MessageWriter<'a> {
        MessageWriter {
            db: &self.db,
            batch: &mut self.batch,
            overlay: &mut self.overlay,
            cache: &mut self.cache,
            next_channel_number: &mut state.next_channel_number,
            newest_id: &mut state.newest_id,
            refused_id_max: &mut state.refused_id_max,
            removed_seq_max: state.removed_seq_max,
            restores: &state.restores,
            shard_and_count: (self.placement.shard, self.placement.shard_count),
            command: &entry.command,
            now_ms,
            track_senders,
            track_chat_state: command::chat_state_time_ms(&entry.command).is_some(),
        }
    }

    fn remover(&mut self, entry: &Entry) -> MessageRemover<'_> {
        MessageRemover {
            now_ms: command::chat_state_time_ms(&entry.command),
            db: &self.db,
            batch: &mut self.batch,
            overlay: &mut self.overlay,
            cache: &mut self.cache,
            trimmed_channels: &mut self.trimmed_channels,
            freed_bytes: &mut self.freed_bytes,
            shard_and_count: (self.placement.shard, self.placement.shard_count),
        }
    }

    fn set_counts(&mut self, state: &mut State, counts: CountsState) {
        state.counts = counts;
        counts.write(&mut self.batch, self.placement.group);
        self.overlay.counts.is_on = true;
    }

    fn backfill_counts(
        &mut self,
        state: &mut State,
        entry: &Entry,
        backfill: &CountBackfill,
    ) -> Result<Bytes, StoreError> {
        let mut writer = self.writer(state, entry, 0, true);
        for channel in &backfill.channels {
            writer.backfill_counts(channel)?;
        }
        if backfill.completes_group {
            self.set_counts(state, CountsState::Complete);
        }
        Ok(removed_response(0))
    }

    fn change_expiry_index(&mut self, change: &ExpiryIndexChange) -> Bytes {
        let Some(bucket) = self.placement.buckets().find(|bucket| bucket.index() == change.bucket) else {
            return refusal_response(RequestRefusal::rejected("bucket belongs to another shard"));
        };
        self.overlay.expiry.apply(&mut self.batch, bucket, change);
        removed_response(0)
    }

    fn save_cursors(&mut self, state: &mut State, index: u64, changes: &[CursorChange<'_>]) -> Bytes {
        let has_valid_name =
            |change: &CursorChange<'_>| !change.consumer.is_empty() && change.consumer.len() <= CONSUMER_NAME_BYTES_MAX;
        if !changes.iter().all(has_valid_name) {
            return refusal_response(RequestRefusal::rejected("consumer name is empty or too long"));
        }
        // If there is no space for one new cursor, the other changes are still applied.
        let is_full = changes.iter().filter(|change| !state.cursors.apply_change(change, index)).count() > 0;
        if let Some((from, to)) = state.cursors.take_truncation() {
            let group = self.placement.group;
            self.batch.delete_range(Cf::Jrnl, keys::jrnl(group, from), keys::jrnl(group, to + 1));
        }
        if is_full { refusal_response(RequestRefusal::rejected("group has too many cursors")) } else { Bytes::new() }
    }

    /// Adds the changed `sys` rows and the applied record to the batch.
    fn put_sys_rows(&mut self, state: &mut State, context: &ApplyContext) {
        let group = self.placement.group;
        if std::mem::replace(&mut state.stored_channel_number, state.next_channel_number) != state.next_channel_number {
            self.batch.put(
                Cf::Sys,
                keys::sys(SysKind::NextChannelNumber, group),
                encode_number(state.next_channel_number),
            );
        }
        if let Some(row) = state.cursors.take_dirty_row() {
            self.batch.put(Cf::Sys, keys::sys(SysKind::Cursors, group), row.encode());
        }
        self.batch.put(Cf::Sys, keys::sys(SysKind::Applied, group), &context.applied_record);
    }
}

/// Converts the error of a step, which `what` describes.
fn failed_to(what: &'static str) -> impl Fn(StoreError) -> MachineError {
    move |error| MachineError::new(what, error)
}

impl StateMachine for ChannelStateMachine {
    fn applied_record(&mut self) -> Result<Option<Bytes>, MachineError> {
        let to_error = |error: StoreError| MachineError::new("read the applied record of a channel group", error);
        let state = self.take_state().map_err(to_error)?;
        self.state = Some(state);
        self.db.get(Cf::Sys, keys::sys(SysKind::Applied, self.placement.group)).map_err(to_error)
    }

    fn apply(&mut self, context: &ApplyContext, entries: Vec<Entry>) -> Result<Vec<Bytes>, MachineError> {
        self.apply_batch(context, &entries)
    }

    fn rows(&self) -> GroupRows {
        GroupKind::Channel.rows(&self.db, self.placement)
    }

    fn on_snapshot_installed(&mut self) -> Result<(), MachineError> {
        self.state = None;
        self.cache.clear();
        self.last_change.record(unix_ms());
        // Notifies readers of the new end of the journal.
        let state = self
            .take_state()
            .map_err(|error| MachineError::new("load the state of a channel group from a snapshot", error))?;
        self.state = Some(state);
        Ok(())
    }
}
