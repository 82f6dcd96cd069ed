//! Interface between the journal and a consumer of its messages.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use wk_proto::cluster::v1 as pb;

use crate::queue::Batch;

/// Receives the messages of the journal.
#[tonic::async_trait]
pub trait Consumer: Send + Sync + 'static {
    /// True when this consumer wants the messages of this channel.
    fn wants(&self, channel: &pb::ChannelRef) -> bool {
        let _ = channel;
        true
    }

    /// Returns the messages of an entry, in order. `None`: the entry cannot be read. It is skipped and counted.
    fn messages(&self, entry: &pb::JournalEntry) -> Option<Vec<Message>>;

    /// Processes a batch. After `Ok` its messages count as *taken* and are not sent again, except after a crash.
    ///
    /// # Errors
    /// [`Failure`]: the batch, or a part of it, is sent again. If a batch of one message fails, [`crate::suspect`] decides what happens to it.
    ///
    /// # Cancel safety
    /// The call may be dropped at shutdown. Then the next run of the process sends the messages again.
    async fn take(&self, batch: &Batch<'_>) -> Result<(), Failure>;

    /// Called when messages will not be sent any more, because they became dead letters. `messages` is their number.
    fn gave_up(&self, messages: u64) {
        let _ = messages;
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
    /// Time at which the message was stored. Unit: s since 1970.
    pub timestamp_s: i64,
    /// The consumer uses lanes to keep messages apart: all messages of a batch have the same lane.
    pub lane: u8,
    /// Data for the consumer, in a format of its own.
    pub body: Bytes,
}

/// Kind of failure. Except after [`Trouble::Away`], a batch of several messages is retried in smaller batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trouble {
    /// The consumer accepts nothing at the moment.
    Away,
    /// The consumer answered and refused these messages.
    Refused,
    /// The consumer refused the messages because the batch is too large.
    TooLarge,
    /// The consumer may accept a smaller batch, for example after a timeout. For a single message this does not count as a refusal.
    TooMuch,
    /// The result is unknown: neither accepted nor refused. The messages may have crashed the consumer.
    Unclear,
}

/// The consumer did not accept a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Kind of failure.
    pub trouble: Trouble,
    /// Reason, for logs and operators.
    pub reason: String,
    /// Minimum pause that the consumer asked for.
    pub retry_after: Option<Duration>,
}
