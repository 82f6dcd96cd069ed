//! Leases message ids to processes. Each lease is on disk before a process gets it.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Mutex, oneshot};
use wk_cluster_state::error::RequestRefusal;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_store::{Durability, GroupId, LogBackend, LogItem, LogWrite, LogWriter, MetaTag, StoreError};
use wk_types::{IdLease, MessageId, NodeId};

use super::lanes::{LaneTable, LeaseRequest};
use super::recovery;

/// Leases message ids. Clones share the lanes.
#[derive(Debug, Clone)]
pub struct IdService {
    /// Locked while the table is written, so that the newest table is stored last.
    lanes: Arc<Mutex<LaneTable>>,
    /// Writes the table into the metadata of the raft log.
    log_writer: LogWriter,
}

impl IdService {
    /// Reads the stored table. New ids are larger than all earlier ones, even if the clock was set back.
    ///
    /// # Errors
    /// The table cannot be read.
    pub fn open(node: NodeId, log_writer: LogWriter, backend: &dyn LogBackend) -> Result<Self, StoreError> {
        let lanes = LaneTable::load(
            node,
            recovery::read_ceiling_ms(backend)?,
            backend.meta(GroupId(0), MetaTag::IdLanes)?.as_deref(),
        )?;
        Ok(Self { lanes: Arc::new(Mutex::new(lanes)), log_writer })
    }

    /// Returns the time from which on no ids exist. Waits while a lease is being stored. Unit: ms since 1970.
    pub async fn ceiling_ms(&self) -> u64 {
        self.lanes.lock().await.ceiling_ms()
    }

    /// Makes new ids larger than `newest_id`, an id that another node has created.
    pub async fn advance_past(&self, newest_id: MessageId) {
        self.lanes.lock().await.advance_past(newest_id);
    }

    /// Gives a lease to a process.
    ///
    /// # Errors
    /// [`RequestRefusal`]: the request has no owner, or the log writer has stopped.
    ///
    /// # Cancel safety
    /// Cancelling may waste a lease, but never gives its ids to another process.
    pub async fn alloc(&self, request: &pb::AllocIdsRequest) -> Result<pb::AllocIdsReply, RequestRefusal> {
        if request.owner == 0 {
            return Err(RequestRefusal::rejected("the lease has no owner"));
        }
        let mut lanes = self.lanes.lock().await;
        let lease_request =
            LeaseRequest { owner: request.owner, parity: usize::from(request.side == 1), last_id: request.last };
        let IdLease { first, end } = lanes.lease(lease_request, unix_ms());
        self.store(&lanes).await?;
        Ok(pb::AllocIdsReply { lease: Some(pb::IdLease { first, end }) })
    }

    /// Stores the table, and returns when it is synced to disk.
    async fn store(&self, lanes: &LaneTable) -> Result<(), RequestRefusal> {
        let (result_tx, result_rx) = oneshot::channel();
        let mut write = LogWrite::new(GroupId(0), Durability::Synced);
        write.meta.push((MetaTag::IdCeiling, Bytes::copy_from_slice(&lanes.ceiling_ms().to_be_bytes())));
        write.meta.push((MetaTag::IdLanes, lanes.encode().into()));
        let on_done = Box::new(move |result: Result<(), StoreError>| {
            // The error is ignored: it means that the caller is gone, and the table is stored anyway.
            let _ignored = result_tx.send(result.is_ok());
        });
        self.log_writer
            .submit(LogItem { write, done: Some(on_done) })
            .await
            .map_err(|_| RequestRefusal::not_ready("log writer is stopped"))?;
        match result_rx.await {
            Ok(true) => Ok(()),
            _ => Err(RequestRefusal::not_ready("log writer is stopped")),
        }
    }
}
