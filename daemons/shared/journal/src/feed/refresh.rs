//! Keeps waiting messages current. A message that was edited since it was read is sent with its new text, and a deleted one is dropped.
//!
//! Messages are compared with the stored ones only after some message of the cluster has changed, or after a failure. Otherwise this costs nothing.

use wk_proto::cluster::v1 as pb;

use super::Feed;
use crate::consumer::Message;
use crate::journal::Journal;
use crate::limits::READ_RETRY_PAUSE;

/// Counter that grows whenever messages that were read earlier may be outdated.
#[derive(Debug, Default)]
pub(super) struct Epoch {
    number: u64,
    changed_ms: i64,
    /// The queue has deleted messages that the cursor has not passed yet.
    has_deleted: bool,
}

impl Epoch {
    pub(super) fn now(&mut self, journal: &dyn Journal) -> u64 {
        let changed_ms = journal.changed_ms();
        self.number += u64::from(std::mem::replace(&mut self.changed_ms, changed_ms) != changed_ms);
        self.number
    }

    /// Call it after a failure. During a backoff this process may get no reply of the cluster that would tell of a change.
    pub(super) fn advance(&mut self) {
        self.number += 1;
    }
}

impl Feed {
    /// Refreshes the messages of the next batch. False: the cluster did not answer, so nothing may be sent.
    pub(super) async fn refresh_batch(&mut self) -> bool {
        let epoch = self.epoch.now(self.parts.journal());
        // A refreshed batch may have room for further messages.
        while let Some(places) = self.queue.batch(self.trial.size(), self.parts.terms.pace.bytes).map(|batch| batch.places) {
            if places.iter().all(|at| self.queue.outdated(*at, epoch).is_none()) {
                break;
            }
            if !self.refresh(&places).await {
                return false;
            }
        }
        true
    }

    /// Refreshes the messages at these positions, which stay valid. False: the cluster did not answer, so they may not be sent.
    pub(super) async fn refresh(&mut self, places: &[usize]) -> bool {
        let epoch = self.epoch.now(self.parts.journal());
        let outdated = |at: &usize| Some((*at, self.queue.outdated(*at, epoch)?.clone()));
        let (deletions, messages): (Vec<_>, Vec<_>) =
            places.iter().filter_map(outdated).partition(|(_, message)| message.change == pb::MessageChange::Delete);
        let copies: Vec<_> = messages.iter().map(|(_, message)| copy(message)).collect();
        let current = match self.stop.run_until_cancelled(self.parts.journal().current(&copies)).await {
            Some(Ok(current)) if current.len() == copies.len() => current,
            failed => {
                tracing::debug!(consumer = &*self.parts.name, ?failed, "waiting messages could not be compared with the stored ones");
                self.pause(READ_RETRY_PAUSE).await;
                return false;
            }
        };
        for ((at, message), current) in messages.iter().zip(current) {
            if current.deleted || !current.record.is_empty() {
                let new = (!current.deleted).then(|| self.rebuild(message, current.record)).flatten();
                if new.is_none() {
                    self.pending(-1);
                    self.epoch.has_deleted = true;
                }
                self.queue.replace(*at, new);
            }
        }
        deletions.iter().chain(&messages).for_each(|(at, _)| self.queue.confirm(*at, epoch));
        true
    }

    /// Creates a message again from its current record.
    fn rebuild(&self, old: &Message, records: bytes::Bytes) -> Option<Message> {
        let (channel, change) = (Some(pb::ChannelRef::clone(&old.channel)), old.change.into());
        let entry = pb::JournalEntry { channel, count: 1, records, timestamp: old.timestamp_s, change, ..pb::JournalEntry::default() };
        self.parts.consumer.messages(&entry)?.pop()
    }

    /// Moves the cursor past the messages that [`Self::refresh`] has dropped.
    pub(super) fn skip_deleted(&mut self) {
        if std::mem::take(&mut self.epoch.has_deleted) {
            let upto = self.queue.skip_empty();
            self.moved(upto);
        }
    }
}

fn copy(message: &Message) -> pb::MessageCopy {
    let channel = Some(pb::ChannelRef::clone(&message.channel));
    pb::MessageCopy { channel, seq: message.seq, version: message.version, receivers: Vec::new() }
}
