//! State of all buckets: whether this worker processes their messages, and how far these messages are distributed.

use wk_proto::cluster::v1 as pb;
use wk_types::{BUCKETS, Bucket};

use super::activate::CONSUMER;
use super::cursor::Tracker;
use crate::limits::CURSOR_LAG_MAX;

#[derive(Debug, Default)]
struct State {
    /// This worker owns the bucket.
    owned: bool,
    /// Its cursor is stored and its journal was read, so its messages are processed. INVARIANT: only an owned bucket is open.
    open: bool,
    /// Number of the activation (an attempt to take buckets over) that may open this bucket.
    activation: u64,
    tracker: Tracker,
}

#[derive(Debug)]
pub struct Buckets {
    /// INVARIANT: one entry for each [`Bucket`].
    all: Box<[State]>,
    /// A node table has been received.
    known: bool,
    /// Number of activations so far.
    activations: u64,
    /// Number of channel groups; 0: not known yet.
    groups: u32,
    /// Highest journal index seen, by group.
    group_seen: Vec<u64>,
}

impl Default for Buckets {
    fn default() -> Self {
        let all = (0..BUCKETS).map(|_| State::default()).collect();
        Self { all, known: false, activations: 0, groups: 0, group_seen: Vec::new() }
    }
}

impl Buckets {
    fn of(&mut self, bucket: Bucket) -> &mut State {
        &mut self.all[usize::from(bucket.index())]
    }

    /// Cursor of a bucket.
    pub fn tracker(&mut self, bucket: Bucket) -> &mut Tracker {
        &mut self.of(bucket).tracker
    }

    /// True when messages of a bucket are processed.
    pub fn moves(&self, bucket: Bucket) -> bool {
        self.all[usize::from(bucket.index())].open
    }

    /// True when this worker owns a bucket.
    pub fn is_ours(&self, bucket: Bucket) -> bool {
        self.all[usize::from(bucket.index())].owned
    }

    /// True once every owned bucket is open. A worker may own none yet.
    pub fn are_open(&self) -> bool {
        self.known && self.all.iter().all(|state| state.open || !state.owned)
    }

    /// Sets the owned buckets. Returns those that are new.
    pub fn share(&mut self, owned: impl Fn(Bucket) -> bool) -> Vec<u16> {
        self.known = true;
        let mut gained = Vec::new();
        for (bucket, state) in Bucket::all().zip(&mut self.all) {
            let now = owned(bucket);
            if now && !state.owned {
                gained.push(bucket.index());
            }
            state.open &= now;
            state.owned = now;
        }
        gained
    }

    /// Begins to take over these buckets. Returns the number of this activation. The buckets stay closed until [`Buckets::open`] is called with this
    /// number.
    pub fn activate(&mut self, buckets: &[u16]) -> u64 {
        self.activations += 1;
        for bucket in buckets.iter().filter_map(|bucket| Bucket::from_index(*bucket)) {
            let activation = self.activations;
            let state = self.of(bucket);
            (state.open, state.activation) = (false, activation);
        }
        self.activations
    }

    /// Cursor of a bucket, if this activation is still taking it over.
    pub fn taken_over(&mut self, bucket: Bucket, activation: u64) -> Option<&mut Tracker> {
        Some(self.of(bucket)).filter(|state| state.activation == activation && !state.open).map(|state| &mut state.tracker)
    }

    /// Sets the cursors of gained buckets to their stored positions, from which distribution continues.
    pub fn started(&mut self, activation: u64, groups: u32, starts: &[(u16, u64)]) {
        self.groups = groups;
        self.group_seen.resize(usize::try_from(groups).unwrap_or(0), 0);
        for (bucket, index) in starts {
            if let Some(tracker) = Bucket::from_index(*bucket).and_then(|bucket| self.taken_over(bucket, activation)) {
                tracker.restart(*index);
            }
        }
    }

    /// Opens buckets whose journals have been read, if this worker still owns them.
    pub fn open(&mut self, activation: u64, buckets: &[u16]) {
        for bucket in buckets.iter().filter_map(|bucket| Bucket::from_index(*bucket)) {
            let state = self.of(bucket);
            state.open |= state.owned && state.activation == activation;
        }
    }

    /// Closes a bucket: its messages wait. Returns false if it was closed already.
    pub fn close(&mut self, bucket: Bucket) -> bool {
        std::mem::take(&mut self.of(bucket).open)
    }

    /// Notes that the journal of a group has reached this index.
    pub fn reached(&mut self, group: u32, index: u64) {
        if let Some(seen) = usize::try_from(group).ok().and_then(|g| self.group_seen.get_mut(g)) {
            *seen = (*seen).max(index);
        }
    }

    /// Returns cursors to save now. Call [`Buckets::cursors_saved`] when they are stored. The cursor of an idle bucket is advanced to the latest
    /// index of its group if it lags by more than [`CURSOR_LAG_MAX`], or if `all` is true.
    pub fn unsaved_cursors(&mut self, all: bool) -> Vec<pb::Cursor> {
        if self.groups == 0 {
            return Vec::new();
        }
        let (groups, group_seen) = (self.groups, &self.group_seen);
        let mut cursors = Vec::new();
        for (bucket, state) in (0_u32..).zip(&mut self.all) {
            if !state.open {
                continue;
            }
            let group = bucket % groups;
            let seen = usize::try_from(group).ok().and_then(|g| group_seen.get(g)).copied().unwrap_or(0);
            if all || seen > state.tracker.cursor().saturating_add(CURSOR_LAG_MAX) {
                state.tracker.catch_up(seen);
            }
            if let Some(index) = state.tracker.unsaved() {
                cursors.push(pb::Cursor { consumer: CONSUMER.to_owned(), group, bucket, index, remove: false });
            }
        }
        cursors
    }

    /// Notes that the cluster has stored these cursors.
    pub fn cursors_saved(&mut self, cursors: &[pb::Cursor]) {
        for cursor in cursors {
            if let Some(state) = usize::try_from(cursor.bucket).ok().and_then(|b| self.all.get_mut(b)) {
                state.tracker.saved(cursor.index);
            }
        }
    }

    /// True when all messages of owned buckets that match `moving` are distributed, and the cursors are stored.
    pub fn have_let_go(&self, moving: impl Fn(Bucket) -> bool) -> bool {
        let busy = |state: &State| !state.open || !state.tracker.is_idle() || state.tracker.unsaved().is_some();
        !Bucket::all().zip(&self.all).any(|(bucket, state)| state.owned && moving(bucket) && busy(state))
    }
}
