//! Frames of one connection that wait for their RECVACK (`docs/reference/semantics.md` §11).

use std::collections::VecDeque;

use bytes::Bytes;
use wk_types::{MessageId, MessageSeq};

use super::missed::{self, MissedMessage};
use crate::limits::{BURST_WINDOW_MS, RETRY_BYTES_MAX, RETRY_FRAMES_MAX};

/// Rules for frames without a RECVACK.
#[derive(Debug, Clone, Copy)]
pub struct RetryPolicy {
    /// Shortest time between two sends of a frame. Unit: ms.
    pub interval_ms: u64,
    /// Period of the scan for resends. Unit: ms.
    pub scan_interval_ms: u64,
    /// Resends before the frame is dropped.
    pub resends_max: u32,
    /// Time after which the app counts as suspended (`webhook.offlineAfter`). `None`: never. Unit: ms.
    pub suspend_after_ms: Option<u64>,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self { interval_ms: 60_000, scan_interval_ms: 30_000, resends_max: 5, suspend_after_ms: None }
    }
}

/// Id and sequence with which a RECVACK names a message.
pub type AckKey = (MessageId, MessageSeq);

/// Finds the message that a RECVACK names. A JavaScript client may have rounded the id; then the sequence decides.
pub fn find_acked(mut messages: impl Iterator<Item = AckKey> + Clone, (id, seq): AckKey) -> Option<usize> {
    let exact = messages.clone().position(|key| key.0 == id);
    exact.or_else(|| messages.position(|key| key.1 == seq && key.0 as f64 == id as f64))
}

#[derive(Debug, Clone)]
struct Entry {
    key: AckKey,
    /// Deliver of the message. A resend is encoded from it.
    deliver: Bytes,
    /// Size of the frame. Unit: bytes.
    frame_bytes: usize,
    /// The backend must be notified if the connection ends, or its app is suspended, before the RECVACK.
    report_if_missed: bool,
    first_sent_ms: u64,
    last_sent_ms: u64,
    resends: u32,
}

/// Unacknowledged frames of one connection, oldest first. Above the bounds, a new frame drops the oldest ones.
#[derive(Debug, Default)]
pub struct UnackedFrames {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Frames that were sent before this time are no sign of a suspended app. COMPAT: the SDK for Flutter acknowledges
    /// only some of the frames that arrive together. Unit: monotonic ms.
    awake_before_ms: u64,
}

impl UnackedFrames {
    /// Adds a frame of `frame_bytes` that was just sent. Returns the number of dropped frames.
    pub fn push(&mut self, key: AckKey, deliver: &Bytes, frame_bytes: usize, now_ms: u64) -> u64 {
        self.bytes += frame_bytes;
        let deliver = deliver.clone();
        self.entries.push_back(Entry {
            key,
            deliver,
            frame_bytes,
            report_if_missed: false,
            first_sent_ms: now_ms,
            last_sent_ms: now_ms,
            resends: 0,
        });
        let mut dropped = 0;
        while self.entries.len() > 1 && (self.entries.len() > RETRY_FRAMES_MAX || self.bytes > RETRY_BYTES_MAX) {
            if let Some(entry) = self.entries.pop_front() {
                self.bytes -= entry.frame_bytes;
                dropped += 1;
            }
        }
        dropped
    }

    /// Marks the newest frame: its message is reported to the backend if the connection ends before the RECVACK.
    pub fn mark_last_reportable(&mut self) {
        if let Some(entry) = self.entries.back_mut() {
            entry.report_if_missed = true;
        }
    }

    /// Replaces the kept Deliver of a streamed message, so that a notice to the backend has the complete text. `uid` is
    /// the user of the connection.
    pub fn replace_deliver(&mut self, id: MessageId, deliver: &[u8], uid: &str) {
        if let Some(entry) = self.entry_mut(id)
            && let Some(deliver) = missed::copy_for_receiver(deliver, uid)
        {
            entry.deliver = deliver;
        }
    }

    /// Records that another device of the user has a message, so that it does not count as missed.
    pub fn clear_reportable(&mut self, id: MessageId) {
        if let Some(entry) = self.entry_mut(id) {
            entry.report_if_missed = false;
        }
    }

    fn entry_mut(&mut self, id: MessageId) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.key.0 == id)
    }

    /// Returns the messages to report to the backend, because the connection has ended. Each is returned once. The rest
    /// of a burst is included, because it may have been lost with the connection.
    pub fn take_missed(&mut self) -> impl Iterator<Item = MissedMessage> {
        self.take_reportable(0)
    }

    /// Like [`Self::take_missed`], for an app that is suspended.
    pub fn take_missed_while_suspended(&mut self) -> impl Iterator<Item = MissedMessage> {
        self.take_reportable(self.awake_before_ms)
    }

    fn take_reportable(&mut self, since_ms: u64) -> impl Iterator<Item = MissedMessage> {
        self.entries.iter_mut().filter(move |entry| entry.first_sent_ms >= since_ms).filter_map(|entry| {
            std::mem::take(&mut entry.report_if_missed).then(|| (entry.key.0, entry.deliver.clone()))
        })
    }

    /// Sending time of the oldest message that [`Self::take_missed_while_suspended`] would return.
    pub fn oldest_reportable_ms(&self) -> Option<u64> {
        let reportable = self.entries.iter().filter(|entry| entry.report_if_missed);
        reportable.map(|entry| entry.first_sent_ms).find(|sent_ms| *sent_ms >= self.awake_before_ms)
    }

    /// Removes the frame that a RECVACK names. Returns its message id, or `None` if no such frame waits.
    pub fn ack(&mut self, key: AckKey) -> Option<MessageId> {
        let acked = self.remove(key)?;
        // The RECVACK says nothing about frames that are not sent yet.
        if let Some(newest) = self.entries.back() {
            let burst_end_ms = newest.first_sent_ms.min(acked.first_sent_ms + BURST_WINDOW_MS);
            self.awake_before_ms = self.awake_before_ms.max(burst_end_ms + 1);
        }
        Some(acked.key.0)
    }

    /// Drops the frame of a deleted message.
    pub fn discard(&mut self, key: AckKey) {
        self.remove(key);
    }

    fn remove(&mut self, key: AckKey) -> Option<Entry> {
        // Clients acknowledge in the order of arrival, so the first entry usually matches.
        let entry = self.entries.remove(find_acked(self.entries.iter().map(|entry| entry.key), key)?)?;
        self.bytes -= entry.frame_bytes;
        Some(entry)
    }

    /// Passes the Delivers of the frames that are due to `due`, in order. Drops frames that were sent too often, and
    /// returns their number. `uid` is the user of the connection.
    pub fn scan(&mut self, now_ms: u64, policy: RetryPolicy, uid: &str, mut due: impl FnMut(&Bytes)) -> u64 {
        let bytes = &mut self.bytes;
        let mut dropped = 0;
        self.entries.retain_mut(|entry| {
            if now_ms < entry.last_sent_ms.saturating_add(policy.interval_ms) {
                return true;
            }
            if entry.resends >= policy.resends_max {
                *bytes -= entry.frame_bytes;
                dropped += 1;
                return false;
            }
            if entry.resends == 0
                && let Some(copy) = missed::copy_for_receiver(&entry.deliver, uid)
            {
                entry.deliver = copy;
            }
            due(&entry.deliver);
            true
        });
        dropped
    }

    /// Counts a resend. Returns false if the frame does not wait any more.
    pub fn record_resend(&mut self, id: MessageId, now_ms: u64) -> bool {
        let Some(entry) = self.entry_mut(id) else { return false };
        entry.resends += 1;
        entry.last_sent_ms = now_ms;
        true
    }

    /// Frees the memory that a burst has left.
    pub fn shrink(&mut self) {
        self.entries.shrink_to(2 * self.entries.len());
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.entries.capacity()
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

    const POLICY: RetryPolicy =
        RetryPolicy { interval_ms: 60, scan_interval_ms: 30, resends_max: 2, suspend_after_ms: None };

    /// Resends what is due. The first byte of each Deliver is its message id. Returns these ids, and the number of
    /// dropped frames.
    fn scan(unacked: &mut UnackedFrames, now: u64) -> (Vec<MessageId>, u64) {
        let mut due = Vec::new();
        let dropped = unacked.scan(now, POLICY, "u1", |deliver| due.push(deliver[0].into()));
        assert!(due.iter().all(|id| unacked.record_resend(*id, now)));
        (due, dropped)
    }

    #[test]
    fn resends_until_limit() {
        let mut unacked = UnackedFrames::default();
        unacked.push((1, 1), &Bytes::from_static(&[1]), 3, 0);
        unacked.push((2, 2), &Bytes::from_static(&[2]), 3, 10);
        assert_eq!(scan(&mut unacked, 59), (vec![], 0));
        assert_eq!(scan(&mut unacked, 60), (vec![1], 0));
        assert_eq!((unacked.ack((2, 2)), unacked.ack((2, 2)), unacked.record_resend(2, 60)), (Some(2), None, false));
        assert_eq!(scan(&mut unacked, 120), (vec![1], 0));
        assert_eq!(scan(&mut unacked, 180), (vec![], 1));
        assert!(unacked.is_empty());
        assert_eq!(unacked.bytes, 0);
    }

    #[test]
    fn is_bounded_by_count_and_bytes() {
        let mut unacked = UnackedFrames::default();
        for id in 0..1000 {
            unacked.push((id, 0), &Bytes::new(), 1, 0);
        }
        assert_eq!(unacked.len(), RETRY_FRAMES_MAX);
        assert_eq!((unacked.ack((0, 0)), unacked.ack((999, 0))), (None, Some(999)));
        assert!(unacked.push((2000, 0), &Bytes::new(), RETRY_BYTES_MAX, 0) > 0);
        assert_eq!(unacked.len(), 1);
    }

    #[test]
    fn rounded_id_is_matched_by_seq() {
        // All three ids become `rounded` when a browser parses and writes them as JSON.
        let first = 2_134_882_005_774_475_264;
        let rounded = 2_134_882_005_774_475_300;
        let sent = [(first, 7), (first + 1, 8), (first + 2, 8)];
        let index_of = |key| find_acked(sent.into_iter(), key);
        assert_eq!((index_of((rounded, 7)), index_of((rounded, 8)), index_of((rounded, 9))), (Some(0), Some(1), None));
        // If the id is exact, the sequence does not matter.
        assert_eq!((index_of((first + 2, 7)), index_of((first + 1_000, 7))), (Some(2), None));
    }
}
