//! Storage for notices that an endpoint does not accept.

use std::collections::HashSet;
use std::sync::Arc;

use futures_util::future::join_all;
use wk_business::node::Node;
use wk_journal::spool::{RowPage, RowPosition, Spool, SpoolItem, WriteError, encode};
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::OnlineConn;
use wk_rpc::{CallError, ClusterDataClient};

pub(super) type NewRow = (RowPosition, Vec<SpoolItem>);

/// Connections of the requested users.
#[derive(Default)]
pub(super) struct PresentConns {
    pub(super) conns: Vec<OnlineConn>,
    /// Users whose worker has not answered.
    pub(super) unanswered: HashSet<String>,
}

/// Spool and dead letters of a queue. A trait, so that tests can make it fail.
#[tonic::async_trait]
pub(super) trait NoticeStore: Send + Sync + 'static {
    /// Returns an unused position after all earlier ones.
    fn next_position(&self) -> RowPosition;
    /// Writes rows to the spool.
    async fn put(&self, rows: Vec<NewRow>) -> Result<(), WriteError>;
    /// Reads up to `limit` rows that follow `after`, oldest first. `None`: starts at the oldest row.
    async fn read_oldest(&self, after: Option<RowPosition>, limit: u32) -> Result<RowPage, CallError>;
    async fn remove(&self, positions: &[RowPosition]) -> Result<(), CallError>;
    /// Reports that a worker has written rows up to this time. Rows appended from now on get a later time, which keeps
    /// the order.
    fn advance_past(&self, time_ms: u64);
    /// Stores dead letters.
    async fn put_dead_letters(&self, dead_letters: Vec<pb::DeadLetter>) -> Result<(), CallError>;
    /// Time of the last edit or removal of any message, see [`ClusterDataClient::last_change_ms`].
    fn last_change_ms(&self) -> i64;

    /// Compares copies of messages with the stored ones, see [`ClusterDataClient::current_versions`].
    async fn current_messages(&self, queries: &[pb::MessageCopy]) -> Result<Vec<pb::CurrentMessage>, CallError>;

    /// Returns the present connections of these users.
    async fn online_conns(&self, uids: Vec<String>) -> PresentConns;

    /// Whether the disk is nearly full, so that the oldest rows have to be removed.
    fn is_disk_low(&self) -> bool {
        false
    }
}

/// The implementation in the cluster.
pub(super) struct ClusterStore {
    pub(super) spool: Spool,
    pub(super) cluster: ClusterDataClient,
    pub(super) node: Arc<dyn Node>,
}

#[tonic::async_trait]
impl NoticeStore for ClusterStore {
    fn next_position(&self) -> RowPosition {
        self.spool.next_position()
    }

    async fn put(&self, rows: Vec<NewRow>) -> Result<(), WriteError> {
        self.spool.write(rows.iter().map(|(position, items)| (*position, encode(items))).collect()).await.map(drop)
    }

    async fn read_oldest(&self, after: Option<RowPosition>, limit: u32) -> Result<RowPage, CallError> {
        self.spool.read_after(after, limit).await
    }

    async fn remove(&self, positions: &[RowPosition]) -> Result<(), CallError> {
        self.spool.remove(positions).await
    }

    fn advance_past(&self, time_ms: u64) {
        self.spool.advance_past(time_ms);
    }

    async fn put_dead_letters(&self, dead_letters: Vec<pb::DeadLetter>) -> Result<(), CallError> {
        self.cluster.put_dead_letters(dead_letters).await
    }

    fn last_change_ms(&self) -> i64 {
        self.cluster.last_change_ms()
    }

    async fn current_messages(&self, queries: &[pb::MessageCopy]) -> Result<Vec<pb::CurrentMessage>, CallError> {
        self.cluster.current_versions(queries).await
    }

    async fn online_conns(&self, uids: Vec<String>) -> PresentConns {
        let ask = async |uids: Vec<String>| (self.node.online_conns(uids.clone()).await, uids);
        let mut present = PresentConns::default();
        for (result, uids) in join_all(self.node.group_by_owner(uids).into_iter().map(ask)).await {
            match result {
                Ok(conns) => present.conns.extend(conns),
                Err(err) => {
                    tracing::debug!(%err, "online events will be compared later");
                    present.unanswered.extend(uids);
                }
            }
        }
        present
    }

    fn is_disk_low(&self) -> bool {
        self.cluster.is_disk_low()
    }
}
