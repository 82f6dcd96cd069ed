//! Keeps waiting messages current. A message that was edited since it was read is sent with its new text, and a deleted
//! one is dropped.
//!
//! Messages are compared with the stored ones only after some message of the cluster has changed, or after a failure.
//! Otherwise this costs nothing. A message with a lifetime is compared at least once: it may be overdue after a start
//! or a failover, and only the comparison waits for its deletion.

use wk_link::codec::Reader;
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;

use super::Feed;
use crate::consumer::Message;
use crate::journal::Journal;
use crate::limits::READ_RETRY_DELAY;

/// Epoch before all others, for messages that must be compared in any case.
const UNCHECKED_EPOCH: u64 = 0;

/// Counter that grows whenever messages that were read earlier may be outdated.
#[derive(Debug, Default)]
pub(super) struct ChangeEpoch {
    number: u64,
    changed_ms: i64,
    /// The queue has deleted messages that the cursor has not passed yet.
    has_deleted: bool,
}

impl ChangeEpoch {
    pub(super) fn current(&mut self, journal: &dyn Journal) -> u64 {
        let changed_ms = journal.last_change_ms();
        self.number += u64::from(std::mem::replace(&mut self.changed_ms, changed_ms) != changed_ms);
        UNCHECKED_EPOCH + 1 + self.number
    }

    /// Call it after a failure. During a backoff this process may get no reply of the cluster that would tell of a
    /// change.
    pub(super) fn advance(&mut self) {
        self.number += 1;
    }
}

/// Epoch in which the messages of an entry are known to be current, if it was read in `read_epoch`.
pub(super) fn entry_epoch(entry: &pb::JournalEntry, read_epoch: u64) -> u64 {
    if has_lifetime(entry) { UNCHECKED_EPOCH } else { read_epoch }
}

impl Feed {
    /// Refreshes the messages of the next batch. False: the cluster did not answer, so nothing may be sent.
    pub(super) async fn refresh_batch(&mut self) -> bool {
        let epoch = self.change_epoch.current(self.shared.journal());
        // A refreshed batch may have room for further messages.
        while let Some(positions) = self
            .queue
            .next_batch(self.sizer.size(), self.shared.config.batch_limits.bytes_max)
            .map(|batch| batch.positions)
        {
            if positions.iter().all(|position| self.queue.get_if_outdated(*position, epoch).is_none()) {
                break;
            }
            if !self.refresh(&positions).await {
                return false;
            }
        }
        true
    }

    /// Refreshes the messages at these positions, which stay valid. False: the cluster did not answer, so they may not
    /// be sent.
    pub(super) async fn refresh(&mut self, positions: &[usize]) -> bool {
        let epoch = self.change_epoch.current(self.shared.journal());
        let mut deletions = Vec::new();
        let mut messages = Vec::new();
        for &position in positions {
            let Some(message) = self.queue.get_if_outdated(position, epoch) else { continue };
            if message.change == pb::MessageChange::Delete {
                deletions.push((position, message.clone()));
            } else {
                messages.push((position, message.clone()));
            }
        }
        let copies: Vec<_> = messages.iter().map(|(_, message)| to_message_copy(message)).collect();
        let versions = match self.stop.run_until_cancelled(self.shared.journal().current_versions(&copies)).await {
            Some(Ok(versions)) if versions.len() == copies.len() => versions,
            result => {
                tracing::debug!(
                    consumer = &*self.shared.name,
                    outcome = ?result,
                    "cannot check queued messages for edits and deletions"
                );
                self.sleep_unless_stopped(READ_RETRY_DELAY).await;
                return false;
            }
        };
        for ((position, message), current) in messages.iter().zip(versions) {
            if current.deleted || !current.record.is_empty() {
                let updated = if current.deleted { None } else { self.rebuild_message(message, current.record) };
                if updated.is_none() {
                    self.adjust_pending(-1);
                    self.change_epoch.has_deleted = true;
                }
                self.queue.replace(*position, updated);
            }
        }
        for (position, _) in deletions.iter().chain(&messages) {
            self.queue.mark_current(*position, epoch);
        }
        true
    }

    /// Creates a message again from its current record.
    fn rebuild_message(&self, old: &Message, records: bytes::Bytes) -> Option<Message> {
        let channel = Some(pb::ChannelRef::clone(&old.channel));
        let change = old.change.into();
        let entry = pb::JournalEntry {
            channel,
            count: 1,
            records,
            timestamp: old.timestamp_s,
            change,
            ..pb::JournalEntry::default()
        };
        self.shared.consumer.decode_entry(&entry)?.pop()
    }

    /// Moves the cursor past the messages that [`Self::refresh`] has dropped.
    pub(super) fn skip_deleted(&mut self) {
        if std::mem::take(&mut self.change_epoch.has_deleted) {
            let new_cursor = self.queue.skip_placeholders();
            self.advance_cursor(new_cursor);
        }
    }
}

/// Whether an entry has the text of a message that expires.
fn has_lifetime(entry: &pb::JournalEntry) -> bool {
    let mut reader = Reader::new(&entry.records);
    let mut messages = std::iter::from_fn(|| StoredMessage::read(&mut reader).ok());
    entry.change() != pb::MessageChange::Delete && messages.any(|stored| stored.message.expire != 0)
}

fn to_message_copy(message: &Message) -> pb::MessageCopy {
    let channel = Some(pb::ChannelRef::clone(&message.channel));
    pb::MessageCopy { channel, seq: message.seq, version: message.version, ..pb::MessageCopy::default() }
}
