//! Interface to the journal.

use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_rpc::{CallError, ClusterDataClient};

/// Entries, cursors and dead letters. It is a trait so that tests can simulate failures.
#[tonic::async_trait]
pub trait Journal: Send + Sync + 'static {
    /// Returns entries of a group after an index. Waits until there is one.
    async fn read(&self, request: pb::JournalRequest) -> Result<pb::JournalReply, CallError>;
    /// Saves cursors.
    async fn save_cursors(&self, cursors: Vec<pb::Cursor>) -> Result<(), CallError>;
    /// Returns the saved cursors of a consumer, and the newest index of each group. Groups without a quorum are left
    /// out.
    async fn load_cursors(&self, consumer: &str) -> Result<pb::LoadCursorsReply, CallError>;
    /// Stores a dead letter.
    async fn put_dead_letter(&self, dead_letter: pb::DeadLetter) -> Result<(), CallError>;
    /// Time of the last edit or removal of any message, see [`ClusterDataClient::last_change_ms`].
    fn last_change_ms(&self) -> i64 {
        0
    }

    /// Compares copies of messages with the stored ones, see [`ClusterDataClient::current_versions`].
    async fn current_versions(&self, copies: &[pb::MessageCopy]) -> Result<Vec<pb::CurrentMessage>, CallError> {
        Ok(vec![pb::CurrentMessage::default(); copies.len()])
    }

    /// System time. Unit: ms since 1970.
    fn now_ms(&self) -> i64 {
        unix_ms()
    }
    /// True when the node is short of disk space, so that the oldest waiting messages must be skipped.
    fn is_disk_low(&self) -> bool {
        false
    }
}

/// Refuses a reply that has left out groups.
pub(crate) fn require_all_groups(loaded: pb::LoadCursorsReply) -> Result<pb::LoadCursorsReply, CallError> {
    if loaded.stopped_groups.is_empty() { Ok(loaded) } else { Err(no_quorum()) }
}

pub(crate) fn no_quorum() -> CallError {
    pb::Error { code: pb::Code::NoLeader.into(), detail: "a shard has no quorum".into(), ..pb::Error::default() }.into()
}

#[tonic::async_trait]
impl Journal for ClusterDataClient {
    async fn read(&self, request: pb::JournalRequest) -> Result<pb::JournalReply, CallError> {
        self.call(request).await
    }

    async fn save_cursors(&self, cursors: Vec<pb::Cursor>) -> Result<(), CallError> {
        self.save_cursors(cursors).await
    }

    async fn load_cursors(&self, consumer: &str) -> Result<pb::LoadCursorsReply, CallError> {
        self.load_cursors(consumer, &[]).await
    }

    async fn put_dead_letter(&self, dead_letter: pb::DeadLetter) -> Result<(), CallError> {
        self.put_dead_letters(vec![dead_letter]).await
    }

    fn last_change_ms(&self) -> i64 {
        self.last_change_ms()
    }

    async fn current_versions(&self, copies: &[pb::MessageCopy]) -> Result<Vec<pb::CurrentMessage>, CallError> {
        self.current_versions(copies).await
    }

    fn is_disk_low(&self) -> bool {
        self.is_disk_low()
    }
}
