//! Frames of one connection that wait for their RECVACK (`docs/protocol/semantics.md` §11).

use std::collections::VecDeque;

use bytes::Bytes;
use wk_types::{MessageId, MessageSeq};

use super::left::{self, Missed};
use crate::limits::{RETRY_BYTES_MAX, RETRY_FRAMES_MAX};

/// Rules for frames without a RECVACK.
#[derive(Debug, Clone, Copy)]
pub struct Policy {
    /// Shortest time between two sends of a frame. Unit: ms.
    pub interval_ms: u64,
    /// Period of the scan for resends. Unit: ms.
    pub scan_ms: u64,
    /// Resends before the frame is dropped.
    pub max: u32,
    /// Time after which the app counts as suspended (`webhook.offlineAfter`). `None`: never. Unit: ms.
    pub asleep_ms: Option<u64>,
}

impl Default for Policy {
    fn default() -> Self {
        Self { interval_ms: 60_000, scan_ms: 30_000, max: 5, asleep_ms: None }
    }
}

/// Id and sequence with which a RECVACK names a message.
pub type Name = (MessageId, MessageSeq);

/// Finds the message that a RECVACK names. A JavaScript client may have rounded the id; then the sequence decides.
pub fn find(mut messages: impl Iterator<Item = Name> + Clone, (id, seq): Name) -> Option<usize> {
    let exact = messages.clone().position(|message| message.0 == id);
    exact.or_else(|| messages.position(|message| message.1 == seq && message.0 as f64 == id as f64))
}

#[derive(Debug, Clone)]
struct Entry {
    message: Name,
    /// Deliver of the message. A resend is encoded from it.
    deliver: Bytes,
    /// Size of the frame. Unit: bytes.
    bytes: usize,
    /// The backend must be notified if the connection ends, or its app is suspended, before the RECVACK.
    may_be_missed: bool,
    first_sent_ms: u64,
    sent_ms: u64,
    resends: u32,
}

/// Unacknowledged frames of one connection, oldest first. Above the bounds, a new frame drops the oldest ones.
#[derive(Debug, Default)]
pub struct Unacked {
    entries: VecDeque<Entry>,
    bytes: usize,
}

impl Unacked {
    /// Adds a frame of `bytes` that was just sent. Returns the number of dropped frames.
    pub fn push(&mut self, message: Name, deliver: &Bytes, bytes: usize, now_ms: u64) -> u64 {
        self.bytes += bytes;
        let deliver = deliver.clone();
        self.entries.push_back(Entry { message, deliver, bytes, may_be_missed: false, first_sent_ms: now_ms, sent_ms: now_ms, resends: 0 });
        let mut dropped = 0;
        while self.entries.len() > 1 && (self.entries.len() > RETRY_FRAMES_MAX || self.bytes > RETRY_BYTES_MAX) {
            if let Some(entry) = self.entries.pop_front() {
                self.bytes -= entry.bytes;
                dropped += 1;
            }
        }
        dropped
    }

    /// Marks the newest frame: its message is reported to the backend if the connection ends before the RECVACK.
    pub fn may_be_missed(&mut self) {
        if let Some(entry) = self.entries.back_mut() {
            entry.may_be_missed = true;
        }
    }

    /// Replaces the kept Deliver of a streamed message, so that a notice to the backend has the complete text. `uid` is the user of the connection.
    pub fn has_grown(&mut self, id: MessageId, deliver: &[u8], uid: &str) {
        if let Some(entry) = self.entry(id)
            && let Some(deliver) = left::of_one(deliver, uid)
        {
            entry.deliver = deliver;
        }
    }

    /// Notes that another device of the user has a message, so that it does not count as missed.
    pub fn is_not_missed(&mut self, id: MessageId) {
        if let Some(entry) = self.entry(id) {
            entry.may_be_missed = false;
        }
    }

    fn entry(&mut self, id: MessageId) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.message.0 == id)
    }

    /// Returns the messages to report to the backend, because the connection has ended or its app is suspended. Each is returned once.
    pub fn missed(&mut self) -> impl Iterator<Item = Missed> {
        self.entries
            .iter_mut()
            .filter_map(|entry| std::mem::take(&mut entry.may_be_missed).then(|| (entry.message.0, entry.deliver.clone())))
    }

    /// Sending time of the oldest message that may have to be reported to the backend.
    pub fn may_be_missed_since(&self) -> Option<u64> {
        self.entries.iter().find(|entry| entry.may_be_missed).map(|entry| entry.first_sent_ms)
    }

    /// Removes the frame that a RECVACK names. Returns its message id, or `None` if no such frame waits.
    pub fn ack(&mut self, named: Name) -> Option<MessageId> {
        // Clients acknowledge in the order of arrival, so the first entry usually matches.
        let entry = self.entries.remove(find(self.entries.iter().map(|entry| entry.message), named)?)?;
        self.bytes -= entry.bytes;
        Some(entry.message.0)
    }

    /// Passes the Delivers of the frames that are due to `due`, in order. Drops frames that were sent too often, and returns their number. `uid` is the
    /// user of the connection.
    pub fn scan(&mut self, now_ms: u64, policy: Policy, uid: &str, mut due: impl FnMut(&Bytes)) -> u64 {
        let (bytes, mut dropped) = (&mut self.bytes, 0);
        self.entries.retain_mut(|e| {
            if now_ms < e.sent_ms.saturating_add(policy.interval_ms) {
                return true;
            }
            if e.resends >= policy.max {
                *bytes -= e.bytes;
                dropped += 1;
                return false;
            }
            if let Some(copy) = (e.resends == 0).then(|| left::of_one(&e.deliver, uid)).flatten() {
                e.deliver = copy;
            }
            due(&e.deliver);
            true
        });
        dropped
    }

    /// Counts a resend. Returns false if the frame does not wait any more.
    pub fn resent(&mut self, id: MessageId, now_ms: u64) -> bool {
        self.entry(id).map(|entry| (entry.resends, entry.sent_ms) = (entry.resends + 1, now_ms)).is_some()
    }

    /// Number of waiting frames.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: Policy = Policy { interval_ms: 60, scan_ms: 30, max: 2, asleep_ms: None };

    /// Resends what is due. The first byte of each Deliver is its message id. Returns these ids, and the number of dropped frames.
    fn scan(u: &mut Unacked, now: u64) -> (Vec<MessageId>, u64) {
        let mut due = Vec::new();
        let dropped = u.scan(now, POLICY, "u1", |deliver| due.push(deliver[0].into()));
        assert!(due.iter().all(|id| u.resent(*id, now)));
        (due, dropped)
    }

    #[test]
    fn resends_until_the_bound() {
        let mut u = Unacked::default();
        u.push((1, 1), &Bytes::from_static(&[1]), 3, 0);
        u.push((2, 2), &Bytes::from_static(&[2]), 3, 10);
        assert_eq!(scan(&mut u, 59), (vec![], 0));
        assert_eq!(scan(&mut u, 60), (vec![1], 0));
        assert_eq!((u.ack((2, 2)), u.ack((2, 2)), u.resent(2, 60)), (Some(2), None, false));
        assert_eq!(scan(&mut u, 120), (vec![1], 0));
        assert_eq!(scan(&mut u, 180), (vec![], 1));
        assert!(u.is_empty() && u.bytes == 0);
    }

    #[test]
    fn is_bounded_by_count_and_bytes() {
        let mut u = Unacked::default();
        for id in 0..1000 {
            u.push((id, 0), &Bytes::new(), 1, 0);
        }
        assert_eq!(u.len(), RETRY_FRAMES_MAX);
        assert_eq!((u.ack((0, 0)), u.ack((999, 0))), (None, Some(999)));
        assert!(u.push((2000, 0), &Bytes::new(), RETRY_BYTES_MAX, 0) > 0);
        assert_eq!(u.len(), 1);
    }

    #[test]
    fn a_rounded_id_is_found_by_its_sequence() {
        // All three ids become `rounded` when a browser parses and writes them as JSON.
        let (first, rounded) = (2_134_882_005_774_475_264, 2_134_882_005_774_475_300);
        let sent = [(first, 7), (first + 1, 8), (first + 2, 8)];
        let place = |named| find(sent.into_iter(), named);
        assert_eq!((place((rounded, 7)), place((rounded, 8)), place((rounded, 9))), (Some(0), Some(1), None));
        // If the id is exact, the sequence does not matter.
        assert_eq!((place((first + 2, 7)), place((first + 1_000, 7))), (Some(2), None));
    }
}
