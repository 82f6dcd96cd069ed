//! Calls to the lock service of this node's cluster daemon.

use std::time::Duration;

use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Response, Status};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::locks_client::LocksClient;

use super::Owners;
use crate::locks::LockClient;

/// Timeout of a call. It is longer than the 10 s for which the cluster daemon waits for a leader.
const CALL_DEADLINE: Duration = Duration::from_secs(12);

impl Owners {
    fn locks_client(&self) -> Result<LocksClient<Channel>, Status> {
        let (_, grpc) = self.cluster_grpc_channel().map_err(|err| Status::unavailable(err.to_string()))?;
        Ok(LocksClient::new(grpc))
    }
}

pub(super) async fn await_reply<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    let result = timeout(CALL_DEADLINE, call).await.map_err(|_| Status::deadline_exceeded("no answer in time"))?;
    result.map(Response::into_inner)
}

#[tonic::async_trait]
impl LockClient for Owners {
    async fn acquire(&self, request: pb::AcquireLockRequest) -> Result<pb::AcquireLockReply, Status> {
        let mut client = self.locks_client()?;
        await_reply(client.acquire(request)).await
    }

    async fn release(&self, request: pb::ReleaseLockRequest) -> Result<pb::ReleaseLockReply, Status> {
        let mut client = self.locks_client()?;
        await_reply(client.release(request)).await
    }

    async fn list(&self) -> Result<pb::ListLocksReply, Status> {
        let mut client = self.locks_client()?;
        await_reply(client.list(pb::ListLocksRequest {})).await
    }
}
