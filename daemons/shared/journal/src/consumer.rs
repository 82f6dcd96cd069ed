//! Interface between the journal and a consumer of its messages.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;

use crate::queue::Batch;

/// Receives the messages of the journal.
#[tonic::async_trait]
pub trait Consumer: Send + Sync + 'static {
    /// True when this consumer wants the messages of this entry, whose `records` may be missing. The default is all new
    /// messages, and no changes.
    fn wants(&self, entry: &pb::JournalEntry) -> bool {
        entry.change() == pb::MessageChange::Unspecified
    }

    /// True when [`Self::wants`] accepts some changes. Otherwise they are not read.
    fn wants_changes(&self) -> bool {
        false
    }

    /// Returns the messages of an entry, in order. `None`: the entry cannot be read. It is skipped and counted.
    fn decode_entry(&self, entry: &pb::JournalEntry) -> Option<Vec<Message>>;

    /// Processes a batch. After `Ok` its messages count as accepted and are not sent again, except after a crash.
    ///
    /// # Errors
    /// [`Failure`]: the batch, or a part of it, is sent again. If a batch of one message fails,
    /// [`crate::poison_detector`] decides what happens to it.
    ///
    /// # Cancel safety
    /// The call may be dropped at shutdown. Then the next run of the process sends the messages again.
    async fn consume(&self, batch: &Batch<'_>) -> Result<(), Failure>;

    /// Adapts the dead letter of a message before it is stored.
    fn adapt_dead_letter(&self, message: &Message, dead_letter: &mut pb::DeadLetter) {
        let _ = (message, dead_letter);
    }

    /// Called when messages will not be sent any more, because they became dead letters. `count` is their number.
    fn on_dead_lettered(&self, count: u64) {
        let _ = count;
    }
}

/// A message for a consumer.
#[derive(Debug, Clone, PartialEq)]
pub struct Message {
    /// Channel of the message, shared by all messages of the entry.
    pub channel: Arc<pb::ChannelRef>,
    /// Sequence number in the channel.
    pub seq: u64,
    /// Message id.
    pub id: i64,
    /// Number of edits that `body` includes.
    pub version: u32,
    /// What has happened to the message. Unspecified: it is new.
    pub change: pb::MessageChange,
    /// Time at which the message was stored, or changed. Unit: s since 1970.
    pub timestamp_s: i64,
    /// The consumer uses batch keys to keep messages apart: all messages of a batch have the same batch key.
    pub batch_key: u8,
    /// Data for the consumer, in a format of its own.
    pub body: Bytes,
}

impl Message {
    /// Creates the message for one record of an entry. `channel` is that of the entry.
    pub fn new(
        entry: &pb::JournalEntry,
        channel: &Arc<pb::ChannelRef>,
        stored: &StoredMessage<'_>,
        batch_key: u8,
        body: Bytes,
    ) -> Self {
        let channel = Arc::clone(channel);
        let change = entry.change();
        let timestamp_s = if change == pb::MessageChange::Unspecified { stored.timestamp_s } else { entry.timestamp };
        Self {
            channel,
            seq: stored.message_seq,
            id: stored.message.message_id,
            version: stored.version(),
            change,
            timestamp_s,
            batch_key,
            body,
        }
    }
}

/// Kind of failure. Except after [`FailureKind::Unavailable`], a batch of several messages is retried in smaller
/// batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The consumer accepts nothing at the moment.
    Unavailable,
    /// The consumer answered and refused these messages.
    Refused,
    /// The consumer refused the messages because the batch is too large.
    TooLarge,
    /// The consumer may accept a smaller batch, for example after a timeout. For a single message this does not count
    /// as a refusal.
    Overloaded,
    /// The result is unknown: neither accepted nor refused. The messages may have crashed the consumer.
    UnknownOutcome,
}

/// The consumer did not accept a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Kind of failure.
    pub kind: FailureKind,
    /// Reason, for logs and operators.
    pub reason: String,
    /// Minimum delay that the consumer asked for.
    pub retry_after: Option<Duration>,
}
