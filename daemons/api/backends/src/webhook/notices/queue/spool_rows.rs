//! The rows of the spool that must not be read again.

use std::collections::{BTreeMap, VecDeque};

use wk_journal::spool::RowPosition;

/// Rows deleted in one call.
const DELETE_BATCH_ROWS: usize = 500;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RowState {
    /// The write is in flight. A read may return the row already.
    Writing,
    /// This many of its notices are in memory, and the others are finished.
    Loaded(usize),
    /// The row has to be deleted, or it was deleted after the read in flight began.
    Finished,
}

#[derive(Debug, Default)]
pub(super) struct SpoolRows {
    states: BTreeMap<RowPosition, RowState>,
    to_delete: VecDeque<RowPosition>,
    deleted: Vec<RowPosition>,
}

impl SpoolRows {
    pub(super) fn contains(&self, position: RowPosition) -> bool {
        self.states.contains_key(&position)
    }

    pub(super) fn newest(&self) -> Option<RowPosition> {
        self.states.keys().next_back().copied()
    }

    pub(super) fn set_writing(&mut self, position: RowPosition) {
        self.states.insert(position, RowState::Writing);
    }

    /// Ends the write in flight. Rows that [`Self::add_notices`] was not called for are deleted if they may exist.
    pub(super) fn end_write(&mut self, may_exist: impl Fn(RowPosition) -> bool) {
        let unused = self.states.iter().filter(|(_, state)| **state == RowState::Writing);
        for position in unused.map(|(position, _)| *position).collect::<Vec<_>>() {
            if may_exist(position) { self.set_finished(position) } else { self.forget(position) }
        }
    }

    pub(super) fn add_notices(&mut self, position: RowPosition, count: usize) {
        let loaded = if let Some(RowState::Loaded(loaded)) = self.states.get(&position) { *loaded } else { 0 };
        self.states.insert(position, RowState::Loaded(loaded + count));
    }

    pub(super) fn finish_notice(&mut self, position: RowPosition) {
        match self.states.get_mut(&position) {
            Some(RowState::Loaded(1)) => self.set_finished(position),
            Some(RowState::Loaded(count)) => *count -= 1,
            state => debug_assert!(false, "a notice belongs to a row in the state {state:?}"),
        }
    }

    pub(super) fn set_finished(&mut self, position: RowPosition) {
        self.states.insert(position, RowState::Finished);
        self.to_delete.push_back(position);
    }

    /// Lets a row be read again.
    pub(super) fn forget(&mut self, position: RowPosition) {
        self.states.remove(&position);
    }

    pub(super) fn take_to_delete(&mut self) -> Vec<RowPosition> {
        self.to_delete.drain(..self.to_delete.len().min(DELETE_BATCH_ROWS)).collect()
    }

    pub(super) fn end_delete(&mut self, positions: Vec<RowPosition>, is_ok: bool) {
        if is_ok { self.deleted.extend(positions) } else { self.to_delete.extend(positions) }
    }

    /// Must not be called while a read is in flight.
    pub(super) fn forget_deleted(&mut self) {
        std::mem::take(&mut self.deleted).into_iter().for_each(|position| self.forget(position));
    }
}
