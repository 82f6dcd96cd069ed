//! Log of one group. Connects openraft's storage traits to the shared log database and its writer.
//!
//! Entries can be read as soon as `append` returns, long before they are on disk. Entries stay in memory at least until
//! they are on disk, and usually until they are applied. All writes of a group use one queue, so they reach the disk in
//! the order of the calls.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use futures_util::{Stream, StreamExt, TryStreamExt};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use wk_store::{Durability, GroupId, LogBackend, LogItem, LogWrite, LogWriter, MetaTag, StoreError};

use crate::codec;
use crate::limits::{READ_CHUNK_BYTES, TAIL_BYTES_MAX, TAIL_RETAIN_BYTES, TAIL_RETAIN_ENTRIES};
use crate::types::{LogId, RawEntry, TypeConfig, Vote};
use defects::ReplicaDefects;
use sizes::SizeIndex;

pub(crate) mod defects;
mod sizes;

#[derive(Debug, Default)]
struct State {
    vote: Option<Vote>,
    committed: Option<LogId>,
    /// Whether `committed` has changed since it was last written.
    committed_dirty: bool,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// Newest entries without gaps, up to `last`.
    tail: VecDeque<(RawEntry, usize)>,
    tail_bytes: usize,
    /// First index that may not be durable yet.
    durable_end: u64,
    /// First index that is not applied yet.
    applied_end: u64,
    /// Number of truncations. A write that began before a truncation does not prove that later entries are on disk.
    generation: u64,
    sizes: SizeIndex,
    /// Last index that may be purged, because the data database has flushed all entries up to it.
    flushed: Option<u64>,
    defects: ReplicaDefects,
}

impl State {
    /// INVARIANT: the entries in `tail` have no gaps, and end at `last`.
    fn check_invariants(&self) {
        if let Some((newest, _)) = self.tail.back() {
            debug_assert_eq!(Some(newest.log_id), self.last, "tail must end at the last entry");
        }
        debug_assert!(self.purged <= self.last, "purge mark must not pass the log");
    }

    fn tail_start(&self) -> u64 {
        self.tail.front().map_or_else(|| next_index(self.last.as_ref()), |(entry, _)| entry.log_id.index)
    }

    /// Entries of the range `from..to` that are in memory. Stops after `bytes_max`, but returns at least one entry.
    fn tail_range(&self, from: u64, to: u64, bytes_max: usize) -> Vec<(RawEntry, usize)> {
        let start = self.tail_offset(from);
        let end = self.tail_offset(to).max(start);
        take_within_budget(self.tail.range(start..end), bytes_max)
    }

    fn tail_offset(&self, index: u64) -> usize {
        let offset = usize::try_from(index.saturating_sub(self.tail_start())).unwrap_or(usize::MAX);
        offset.min(self.tail.len())
    }

    fn push(&mut self, entry: RawEntry, bytes: usize) {
        self.last = Some(entry.log_id);
        self.tail_bytes += bytes;
        self.sizes.add(entry.log_id.index, bytes as u64);
        self.tail.push_back((entry, bytes));
    }

    /// Drops old entries from memory once they are on disk. Entries that are not applied yet are dropped only above
    /// [`TAIL_BYTES_MAX`].
    fn evict(&mut self) {
        while let Some((oldest, bytes)) = self.tail.front() {
            let index = oldest.log_id.index;
            let is_over_limit = self.tail_bytes > TAIL_RETAIN_BYTES || self.tail.len() > TAIL_RETAIN_ENTRIES;
            let is_evictable = index < self.applied_end && is_over_limit;
            if index >= self.durable_end || !(is_evictable || self.tail_bytes > TAIL_BYTES_MAX) {
                return;
            }
            self.tail_bytes -= bytes;
            self.tail.pop_front();
        }
    }
}

/// Index after this log id. 0: there is no entry.
pub(crate) fn next_index(id: Option<&LogId>) -> u64 {
    id.map_or(0, |id| id.index + 1)
}

struct Shared {
    group: GroupId,
    backend: Arc<dyn LogBackend>,
    writer: LogWriter,
    state: Mutex<State>,
}

/// Log of one group. Clones share it.
#[derive(Clone)]
pub(crate) struct GroupLog {
    shared: Arc<Shared>,
}

impl GroupLog {
    /// Reads the state of the log from the database.
    pub(crate) fn open(group: GroupId, backend: Arc<dyn LogBackend>, writer: LogWriter) -> io::Result<Self> {
        let meta = |tag| backend.meta(group, tag).map_err(io::Error::other);
        let vote = decode_meta(meta(MetaTag::Vote)?, codec::vote_decode, "vote")?;
        let committed = decode_meta(meta(MetaTag::Committed)?, codec::log_id_decode, "committed id")?;
        let purged = decode_meta(meta(MetaTag::Purged)?, codec::log_id_decode, "purged id")?;
        let defects = decode_meta(meta(MetaTag::Defects)?, defects::decode, "mark")?.unwrap_or_default();
        let start = next_index(purged.as_ref());
        let last = match backend.bounds(group, start).map_err(io::Error::other)? {
            None => purged,
            Some(bounds) if purged.is_some() && bounds.first != start => {
                return Err(io::Error::other(format!("log starts at {} instead of {start}", bounds.first)));
            }
            Some(bounds) => {
                let newest =
                    backend.entries(group, bounds.last, bounds.last + 1, usize::MAX).map_err(io::Error::other)?;
                let (index, value) =
                    newest.into_iter().next().ok_or_else(|| io::Error::other("last entry is missing"))?;
                Some(codec::entry_decode(index, value).ok_or_else(|| malformed_error("entry", index))?.log_id)
            }
        };
        let mut sizes = SizeIndex::default();
        if last > purged {
            sizes.add(start, backend.bytes_since(group, start));
        }
        let state = State {
            vote,
            committed,
            purged,
            last,
            durable_end: next_index(last.as_ref()),
            sizes,
            defects,
            ..State::default()
        };
        state.check_invariants();
        Ok(Self { shared: Arc::new(Shared { group, backend, writer, state: Mutex::new(state) }) })
    }

    /// Whether the group is new: it has neither a vote nor a log.
    pub(crate) fn is_pristine(&self) -> bool {
        let state = self.shared.state.lock();
        state.vote.is_none() && state.last.is_none()
    }

    /// Last vote of this node.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.shared.state.lock().vote
    }

    /// Id of the last entry, even if this entry was purged.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.shared.state.lock().last
    }

    /// Whether this node may have promised to follow another leader. If it was the last leader itself, it has made no
    /// such promise.
    pub(crate) fn may_have_promised_vote(&self, node: u64) -> bool {
        self.vote().map_or(!self.is_pristine(), |vote| !vote.committed || vote.leader_id.voted_for != node)
    }

    /// Whether the log has the entry `id`, or had it before a purge.
    pub(crate) fn covers(&self, id: &LogId) -> bool {
        next_index(self.shared.state.lock().last.as_ref()) > id.index
    }

    /// Restores the vote after the log was lost. Its term must be at least that of `applied`, otherwise new entries
    /// would count as older.
    pub(crate) fn restore_vote(&self, applied: &LogId, node: u64) {
        let mut state = self.shared.state.lock();
        let term = applied.leader_id.term;
        if state.vote.is_none_or(|vote| vote.leader_id.term < term) {
            state.vote = Some(Vote::new(term, node));
        }
    }

    /// Records that all entries up to `index` are applied.
    pub(crate) fn set_applied(&self, index: u64) {
        let mut state = self.shared.state.lock();
        state.applied_end = state.applied_end.max(index + 1);
        state.evict();
    }

    /// Records that the data database has flushed all entries up to `index`, so that they may be purged.
    pub(crate) fn set_flushed(&self, index: u64) {
        let mut state = self.shared.state.lock();
        state.flushed = state.flushed.max(Some(index));
    }

    /// Last index that may be purged.
    pub(crate) fn flushed(&self) -> Option<u64> {
        self.shared.state.lock().flushed
    }

    pub(crate) fn purged(&self) -> Option<u64> {
        self.shared.state.lock().purged.map(|id| id.index)
    }

    /// Approximate size of the entries from an index on. Unit: bytes.
    pub(crate) fn bytes_since(&self, index: u64) -> u64 {
        self.shared.state.lock().sizes.bytes_since(index)
    }

    async fn submit(&self, item: LogItem) -> io::Result<()> {
        // `submit` waits if the queue is full, so an error can only mean that the writer has stopped.
        self.shared.writer.submit(item).await.map_err(|_| io::Error::other(StoreError::Stopped))
    }

    /// Writes to the log, and returns when the write is on disk.
    async fn write_synced(&self, write: LogWrite) -> io::Result<()> {
        let (result_tx, result_rx) = tokio::sync::oneshot::channel();
        let done = Box::new(move |result| drop(result_tx.send(result)));
        self.submit(LogItem { write, done: Some(done) }).await?;
        result_rx.await.map_err(io::Error::other)?.map_err(io::Error::other)
    }

    /// Existing entries of the range `from..to`, in order. Stops after `bytes_max`, but returns at least one entry.
    pub(crate) fn read(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<RawEntry>> {
        let (from, to, tail_start, mut cached) = {
            let state = self.shared.state.lock();
            let from = from.max(next_index(state.purged.as_ref()));
            let to = to.min(next_index(state.last.as_ref()));
            let tail_start = state.tail_start();
            let cached = state.tail_range(from, to, if from >= tail_start { bytes_max } else { usize::MAX });
            (from, to, tail_start, cached)
        };
        if from >= tail_start || from >= to {
            return Ok(cached.into_iter().map(|(entry, _)| entry).collect());
        }
        // Entries that are not in memory are on disk. Only a purge removes them from there.
        let end = to.min(tail_start);
        let stored = self.shared.backend.entries(self.shared.group, from, end, bytes_max).map_err(io::Error::other)?;
        let mut entries = Vec::with_capacity(stored.len() + cached.len());
        let mut bytes = 0;
        for (index, value) in stored {
            bytes += value.len();
            entries.push(codec::entry_decode(index, value).ok_or_else(|| malformed_error("entry", index))?);
        }
        // If the database returned no entries, all existing ones are in memory.
        let complete = entries.last().is_none_or(|entry| entry.log_id.index + 1 == end);
        if complete && bytes < bytes_max {
            cached = take_within_budget(cached.iter(), bytes_max - bytes);
            entries.extend(cached.into_iter().map(|(entry, _)| entry));
        }
        Ok(entries)
    }
}

/// First entries up to a total size, but at least one.
fn take_within_budget<'a>(
    entries: impl Iterator<Item = &'a (RawEntry, usize)>,
    bytes_max: usize,
) -> Vec<(RawEntry, usize)> {
    let mut bytes = 0;
    let mut taken = Vec::new();
    for item in entries {
        bytes = item.1.saturating_add(bytes);
        if !taken.is_empty() && bytes > bytes_max {
            break;
        }
        taken.push(item.clone());
    }
    taken
}

fn malformed_error(what: &str, index: u64) -> io::Error {
    io::Error::other(format!("stored {what} {index} has an unknown shape"))
}

fn decode_meta<T>(
    value: Option<bytes::Bytes>,
    decode: fn(bytes::Bytes) -> Option<T>,
    what: &str,
) -> io::Result<Option<T>> {
    value.map(|value| decode(value).ok_or_else(|| malformed_error(what, 0))).transpose()
}

fn index_range(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<TypeConfig> for GroupLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<RawEntry>, io::Error> {
        let (from, to) = index_range(&range);
        self.read(from, to, usize::MAX)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.shared.state.lock().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<RawEntry>, io::Error> {
        self.read(start, end, READ_CHUNK_BYTES)
    }

    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = Result<RawEntry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = index_range(&range);
        let log = self.clone();
        let chunks = futures_util::stream::try_unfold((log, from), move |(log, next)| async move {
            if next >= to {
                return Ok(None);
            }
            let chunk = log.read(next, to, READ_CHUNK_BYTES)?;
            let Some(last) = chunk.last().map(|entry| entry.log_id.index) else {
                return Ok(None);
            };
            Ok::<_, io::Error>(Some((chunk, (log, last + 1))))
        });
        chunks.map_ok(|chunk| futures_util::stream::iter(chunk).map(Ok)).try_flatten()
    }
}

impl RaftLogStorage<TypeConfig> for GroupLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.shared.state.lock();
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: state.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let mut write = LogWrite::new(self.shared.group, Durability::Synced);
        write.meta.push((MetaTag::Vote, codec::vote_encode(vote)));
        self.shared.state.lock().vote = Some(*vote);
        self.write_synced(write).await
    }

    /// Keeps the value in memory, and writes it with the next entries. If it is lost, the next start replays more
    /// entries, but loses no data.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let mut state = self.shared.state.lock();
        if state.committed != committed {
            state.committed = committed;
            state.committed_dirty = true;
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.shared.state.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RawEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut write = LogWrite::new(self.shared.group, Durability::Synced);
        let (generation, end) = {
            let mut state = self.shared.state.lock();
            for entry in entries {
                let value = codec::entry_encode(&entry);
                // The first entry of an empty log may have any index. Only openraft knows which index is right there.
                let expected = state.last.map_or(entry.log_id.index, |last| last.index + 1);
                if entry.log_id.index != expected {
                    return Err(io::Error::other(format!(
                        "append of {} leaves a hole after {expected}",
                        entry.log_id.index
                    )));
                }
                let bytes = value.len();
                write.entries.push((entry.log_id.index, value));
                state.push(entry, bytes);
            }
            if std::mem::take(&mut state.committed_dirty)
                && let Some(committed) = &state.committed
            {
                write.meta.push((MetaTag::Committed, codec::log_id_encode(committed)));
            }
            state.check_invariants();
            (state.generation, next_index(state.last.as_ref()))
        };
        let shared = Arc::clone(&self.shared);
        let done = Box::new(move |result: Result<(), StoreError>| {
            if result.is_ok() {
                let mut state = shared.state.lock();
                if state.generation == generation {
                    state.durable_end = state.durable_end.max(end);
                    state.evict();
                }
            }
            callback.io_completed(result.map_err(io::Error::other));
        });
        self.submit(LogItem { write, done: Some(done) }).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let mut write = LogWrite::new(self.shared.group, Durability::Synced);
        let start = next_index(last_log_id.as_ref());
        write.remove = Some(start..u64::MAX);
        {
            let mut state = self.shared.state.lock();
            while state.tail.back().is_some_and(|(entry, _)| entry.log_id.index >= start) {
                let bytes = state.tail.pop_back().map_or(0, |(_, bytes)| bytes);
                state.tail_bytes -= bytes;
            }
            if next_index(state.last.as_ref()) > start {
                state.last = last_log_id.max(state.purged);
            }
            state.durable_end = state.durable_end.min(start);
            state.generation += 1;
            state.check_invariants();
        }
        // Wait for the sync, because a snapshot from another node may replace these entries. If they came back after a
        // crash, they would contradict the snapshot.
        self.write_synced(write).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        let mut write = LogWrite::new(self.shared.group, Durability::Lazy);
        {
            let mut state = self.shared.state.lock();
            // INVARIANT: only entries that the data database has flushed are purged. Otherwise a crash would lose
            // acknowledged commands.
            if state.flushed < Some(log_id.index) {
                let detail = format!("purge up to {} with {:?} flushed", log_id.index, state.flushed);
                return Err(io::Error::other(detail));
            }
            let start = next_index(state.purged.as_ref());
            write.remove = Some(start..log_id.index + 1);
            write.meta.push((MetaTag::Purged, codec::log_id_encode(&log_id)));
            while state.tail.front().is_some_and(|(entry, _)| entry.log_id.index <= log_id.index) {
                let bytes = state.tail.pop_front().map_or(0, |(_, bytes)| bytes);
                state.tail_bytes -= bytes;
            }
            state.sizes.purge(log_id.index);
            state.purged = state.purged.max(Some(log_id));
            if state.last < Some(log_id) {
                state.last = Some(log_id);
                state.durable_end = state.durable_end.max(log_id.index + 1);
            }
            state.check_invariants();
        }
        self.submit(LogItem { write, done: None }).await
    }
}

#[cfg(test)]
mod tests;
