//! State of all buckets: whether this worker processes their messages, and how far these messages are distributed.

use wk_link::routes::BucketSet;
use wk_proto::cluster::v1 as pb;
use wk_types::{BUCKETS, Bucket};

use super::activation::CURSOR_CONSUMER;
use super::cursor::CursorTracker;
use super::cursor_schedule::CursorScope;
use crate::limits::CURSOR_LAG_MAX;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    /// Its messages wait.
    #[default]
    Closed,
    /// Its journal cannot be read, so its messages are refused.
    Damaged,
    /// Its cursor is stored and its journal was read, so its messages are processed.
    Open,
}

#[derive(Debug, Default)]
struct BucketState {
    /// This worker owns the bucket.
    owned: bool,
    /// INVARIANT: a bucket that is not owned is closed.
    phase: Phase,
    /// Id of the activation (an attempt to take buckets over) that may open this bucket.
    activation_id: u64,
    tracker: CursorTracker,
}

impl BucketState {
    /// True until the bucket is open, its messages are distributed, and its cursor is stored.
    fn is_busy(&self) -> bool {
        self.phase != Phase::Open || !self.tracker.is_idle() || self.tracker.unsaved_cursor().is_some()
    }
}

#[derive(Debug)]
pub struct Buckets {
    /// INVARIANT: one entry for each [`Bucket`].
    states: Box<[BucketState]>,
    /// A node table has been received.
    has_table: bool,
    /// Buckets of shards without a quorum.
    stopped: BucketSet,
    /// Number of activations so far.
    last_activation_id: u64,
    /// Number of channel groups; 0: not known yet.
    group_count: u32,
    /// Highest journal index seen, by group.
    group_max_index: Vec<u64>,
}

impl Default for Buckets {
    fn default() -> Self {
        let states = (0..BUCKETS).map(|_| BucketState::default()).collect();
        Self {
            states,
            has_table: false,
            stopped: BucketSet::default(),
            last_activation_id: 0,
            group_count: 0,
            group_max_index: Vec::new(),
        }
    }
}

impl Buckets {
    fn state_mut(&mut self, bucket: Bucket) -> &mut BucketState {
        &mut self.states[usize::from(bucket.index())]
    }

    /// Cursor of a bucket.
    pub fn cursor_tracker(&mut self, bucket: Bucket) -> &mut CursorTracker {
        &mut self.state_mut(bucket).tracker
    }

    /// True when messages of a bucket are processed.
    pub fn is_open(&self, bucket: Bucket) -> bool {
        self.states[usize::from(bucket.index())].phase == Phase::Open
    }

    pub fn is_damaged(&self, bucket: Bucket) -> bool {
        self.states[usize::from(bucket.index())].phase == Phase::Damaged
    }

    /// True when this worker owns a bucket.
    pub fn is_owned(&self, bucket: Bucket) -> bool {
        self.states[usize::from(bucket.index())].owned
    }

    /// True once every owned bucket is open, except those that cannot be. A worker may own none yet.
    pub fn are_all_open(&self) -> bool {
        self.has_table && !Bucket::all().any(|bucket| self.is_opening(bucket))
    }

    fn is_opening(&self, bucket: Bucket) -> bool {
        self.is_owned(bucket) && !self.is_open(bucket) && !self.refuses_messages(bucket)
    }

    /// True when a bucket is open and its shard has a quorum.
    pub fn is_serving(&self, bucket: Bucket) -> bool {
        self.is_open(bucket) && !self.is_stopped(bucket)
    }

    pub fn refuses_messages(&self, bucket: Bucket) -> bool {
        self.is_stopped(bucket) || self.is_damaged(bucket)
    }

    /// True while the shard of a bucket has no quorum.
    pub fn is_stopped(&self, bucket: Bucket) -> bool {
        self.stopped.contains(bucket)
    }

    pub fn has_stopped(&self) -> bool {
        !self.stopped.is_empty()
    }

    /// Sets the buckets of shards without a quorum. Returns whether they have changed.
    pub fn set_stopped(&mut self, stopped: BucketSet) -> bool {
        std::mem::replace(&mut self.stopped, stopped) != self.stopped
    }

    /// Sets the owned buckets. Returns those that are new.
    pub fn set_owned(&mut self, owns: impl Fn(Bucket) -> bool) -> Vec<u16> {
        self.has_table = true;
        let mut gained = Vec::new();
        for (bucket, state) in Bucket::all().zip(&mut self.states) {
            let is_owned = owns(bucket);
            if is_owned && !state.owned {
                gained.push(bucket.index());
            }
            if !is_owned {
                state.phase = Phase::Closed;
            }
            state.owned = is_owned;
        }
        gained
    }

    /// Begins to activate these buckets. Returns the id of this activation. The buckets stay closed until
    /// [`Buckets::open`] is called with this id.
    pub fn activate(&mut self, buckets: &[u16]) -> u64 {
        self.last_activation_id += 1;
        for bucket in buckets.iter().filter_map(|bucket| Bucket::from_index(*bucket)) {
            let activation_id = self.last_activation_id;
            let state = self.state_mut(bucket);
            (state.phase, state.activation_id) = (Phase::Closed, activation_id);
        }
        self.last_activation_id
    }

    /// Cursor of a bucket, if this activation is still in progress for it.
    pub fn activating_tracker(&mut self, bucket: Bucket, activation_id: u64) -> Option<&mut CursorTracker> {
        Some(self.state_mut(bucket))
            .filter(|state| state.activation_id == activation_id && state.phase != Phase::Open)
            .map(|state| &mut state.tracker)
    }

    /// Sets the cursors of gained buckets to their stored positions, from which distribution continues.
    pub fn restart_cursors(&mut self, activation_id: u64, group_count: u32, start_indexes: &[(u16, u64)]) {
        self.group_count = group_count;
        self.group_max_index.resize(usize::try_from(group_count).unwrap_or(0), 0);
        for (bucket, index) in start_indexes {
            if let Some(tracker) =
                Bucket::from_index(*bucket).and_then(|bucket| self.activating_tracker(bucket, activation_id))
            {
                tracker.restart(*index);
            }
        }
    }

    /// Opens buckets whose journals have been read, if this worker still owns them.
    pub fn open(&mut self, activation_id: u64, buckets: &[u16]) {
        self.set_phase(activation_id, buckets, Phase::Open);
    }

    /// Marks buckets whose journals cannot be read, if this worker still owns them.
    pub fn mark_damaged(&mut self, activation_id: u64, buckets: &[u16]) {
        self.set_phase(activation_id, buckets, Phase::Damaged);
    }

    fn set_phase(&mut self, activation_id: u64, buckets: &[u16], phase: Phase) {
        for bucket in buckets.iter().filter_map(|bucket| Bucket::from_index(*bucket)) {
            let state = self.state_mut(bucket);
            if state.owned && state.activation_id == activation_id {
                state.phase = phase;
            }
        }
    }

    /// Closes a bucket: its messages wait. Returns false if it was not open.
    pub fn close(&mut self, bucket: Bucket) -> bool {
        let phase = &mut self.state_mut(bucket).phase;
        let was_open = *phase == Phase::Open;
        if was_open {
            *phase = Phase::Closed;
        }
        was_open
    }

    /// Records that the journal of a group has reached this index.
    pub fn record_group_index(&mut self, group: u32, index: u64) {
        if let Some(max_index) =
            usize::try_from(group).ok().and_then(|group_index| self.group_max_index.get_mut(group_index))
        {
            *max_index = (*max_index).max(index);
        }
    }

    /// Returns cursors to save now. Call [`Buckets::mark_cursors_saved`] when they are stored. The cursor of an idle
    /// bucket is advanced to the latest index of its group if it lags by more than [`CURSOR_LAG_MAX`], or if
    /// `scope` is [`CursorScope::All`].
    pub fn unsaved_cursors(&mut self, scope: CursorScope) -> Vec<pb::Cursor> {
        if self.group_count == 0 {
            return Vec::new();
        }
        let group_count = self.group_count;
        let group_max_index = &self.group_max_index;
        let mut cursors = Vec::new();
        for (bucket, state) in Bucket::all().zip(&mut self.states) {
            // One stopped shard would make the save of all cursors fail.
            if state.phase != Phase::Open || self.stopped.contains(bucket) {
                continue;
            }
            let bucket = u32::from(bucket.index());
            let group = bucket % group_count;
            let max_index = usize::try_from(group)
                .ok()
                .and_then(|group_index| group_max_index.get(group_index))
                .copied()
                .unwrap_or(0);
            if scope == CursorScope::All || max_index > state.tracker.cursor().saturating_add(CURSOR_LAG_MAX) {
                state.tracker.catch_up(max_index);
            }
            if let Some(index) = state.tracker.unsaved_cursor() {
                cursors.push(pb::Cursor { consumer: CURSOR_CONSUMER.to_owned(), group, bucket, index, remove: false });
            }
        }
        cursors
    }

    /// Records that the cluster has stored these cursors.
    pub fn mark_cursors_saved(&mut self, cursors: &[pb::Cursor]) {
        for cursor in cursors {
            if let Some(state) =
                usize::try_from(cursor.bucket).ok().and_then(|bucket_index| self.states.get_mut(bucket_index))
            {
                state.tracker.mark_saved(cursor.index);
            }
        }
    }

    pub(super) fn check_invariants(&self, bucket: Bucket) {
        let state = &self.states[usize::from(bucket.index())];
        assert!(state.owned || state.phase == Phase::Closed, "a bucket that is not owned is closed");
    }

    /// True when all messages of owned buckets that match `is_moving` are distributed, and the cursors are stored.
    pub fn can_release(&self, is_moving: impl Fn(Bucket) -> bool) -> bool {
        !Bucket::all().zip(&self.states).any(|(bucket, state)| state.owned && is_moving(bucket) && state.is_busy())
    }
}
