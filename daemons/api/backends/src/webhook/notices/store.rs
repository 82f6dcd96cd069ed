//! Storage for notices that an endpoint does not accept.

use wk_journal::spool::{Item, Oldest, Place, Spool, Unwritten};
use wk_proto::cluster::v1 as pb;
use wk_rpc::{CallError, ClusterData};

/// Spool and dead letters of a queue. A trait, so that tests can make it fail.
#[tonic::async_trait]
pub(super) trait Store: Send + Sync + 'static {
    /// Appends rows to the spool.
    async fn put(&self, rows: &[&[Item]]) -> Result<Vec<Place>, Unwritten>;
    /// Reads up to `limit` rows that follow `after`, oldest first. `None`: starts at the oldest row.
    async fn oldest(&self, after: Option<Place>, limit: u32) -> Result<Oldest, CallError>;
    async fn remove(&self, places: &[Place]) -> Result<(), CallError>;
    /// Reports that a worker has written rows up to this time. Rows appended from now on get a later time, which keeps the order.
    fn is_behind(&self, time_ms: u64);
    /// Stores dead letters.
    async fn put_dead(&self, letters: Vec<pb::DeadLetter>) -> Result<(), CallError>;
    /// Time of the last edit or removal of any message, see [`ClusterData::changed_ms`].
    fn changed_ms(&self) -> i64;

    /// Compares copies of messages with the stored ones, see [`ClusterData::current`].
    async fn current(&self, copies: &[pb::MessageCopy]) -> Result<Vec<pb::Current>, CallError>;

    /// Whether the disk is nearly full, so that the oldest rows have to be removed.
    fn disk_is_short(&self) -> bool {
        false
    }
}

/// The implementation in the cluster.
#[derive(Debug)]
pub(super) struct Kept {
    spool: Spool,
    cluster: ClusterData,
}

impl Kept {
    pub(super) fn new(spool: Spool, cluster: ClusterData) -> Self {
        Self { spool, cluster }
    }
}

#[tonic::async_trait]
impl Store for Kept {
    async fn put(&self, rows: &[&[Item]]) -> Result<Vec<Place>, Unwritten> {
        self.spool.put(rows).await
    }

    async fn oldest(&self, after: Option<Place>, limit: u32) -> Result<Oldest, CallError> {
        self.spool.after(after, limit).await
    }

    async fn remove(&self, places: &[Place]) -> Result<(), CallError> {
        self.spool.remove(places).await
    }

    fn is_behind(&self, time_ms: u64) {
        self.spool.is_behind(time_ms);
    }

    async fn put_dead(&self, letters: Vec<pb::DeadLetter>) -> Result<(), CallError> {
        self.cluster.put_dead(letters).await
    }

    fn changed_ms(&self) -> i64 {
        self.cluster.changed_ms()
    }

    async fn current(&self, copies: &[pb::MessageCopy]) -> Result<Vec<pb::Current>, CallError> {
        self.cluster.current(copies).await
    }

    fn disk_is_short(&self) -> bool {
        self.cluster.disk_is_short()
    }
}
