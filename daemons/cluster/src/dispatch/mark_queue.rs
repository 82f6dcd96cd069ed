//! Collects the read marks of a slot group while an entry with earlier ones is in flight. No I/O.

use std::collections::VecDeque;

use crate::limits::{MARKS_PER_ENTRY_MAX, QUEUED_MARKS_MAX};

#[derive(Debug, Default)]
pub enum MarkQueue<T> {
    #[default]
    Idle,
    /// An entry is in flight, and these marks wait for it.
    Busy(VecDeque<T>),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum PushOutcome<T> {
    /// The caller must propose the mark, and then call [`MarkQueue::next_entry`].
    Propose(T),
    Queued,
    Full(T),
}

impl<T> MarkQueue<T> {
    pub(super) fn push(&mut self, mark: T) -> PushOutcome<T> {
        match self {
            Self::Idle => {
                *self = Self::Busy(VecDeque::new());
                PushOutcome::Propose(mark)
            }
            Self::Busy(waiting) if waiting.len() >= QUEUED_MARKS_MAX => PushOutcome::Full(mark),
            Self::Busy(waiting) => {
                waiting.push_back(mark);
                PushOutcome::Queued
            }
        }
    }

    /// Ends the entry in flight, whatever its outcome. Returns the marks of the next one.
    pub(super) fn next_entry(&mut self) -> Option<Vec<T>> {
        match self {
            Self::Busy(waiting) if !waiting.is_empty() => {
                Some(waiting.drain(..waiting.len().min(MARKS_PER_ENTRY_MAX)).collect())
            }
            _ => {
                *self = Self::Idle;
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_wait_only_for_an_entry_in_flight_and_within_the_limits() {
        let mut queue = MarkQueue::default();
        assert_eq!(queue.push(0), PushOutcome::Propose(0));
        assert!((0..QUEUED_MARKS_MAX).all(|mark| queue.push(mark) == PushOutcome::Queued));
        assert_eq!(queue.push(1), PushOutcome::Full(1));
        let entries: Vec<_> = std::iter::from_fn(|| queue.next_entry()).collect();
        assert!(entries.iter().all(|entry| entry.len() == MARKS_PER_ENTRY_MAX));
        assert!(entries.into_iter().flatten().eq(0..QUEUED_MARKS_MAX));
        assert_eq!(queue.push(2), PushOutcome::Propose(2));
    }
}
