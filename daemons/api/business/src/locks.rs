//! Named locks for backends and plugins (`docs/build/locks.md`). The cluster daemon keeps them.

use tonic::{Code, Status};
use wk_proto::cluster::v1 as pb;

use crate::dto::{AcquireLock, LockConflict, LockGranted, LockInfo, LockList, ReleaseLock};
use crate::error::ApiError;

const UNAVAILABLE: &str = "the cluster does not answer, and may have carried out the request: repeat it unchanged";

/// Client of the service `wk.cluster.v1.Locks`. It is a trait so that tests of routes can replace it.
#[tonic::async_trait]
pub trait LockClient: Send + Sync {
    async fn acquire(&self, request: pb::AcquireLockRequest) -> Result<pb::AcquireLockReply, Status>;
    async fn release(&self, request: pb::ReleaseLockRequest) -> Result<pb::ReleaseLockReply, Status>;
    async fn list(&self) -> Result<pb::ListLocksReply, Status>;
}

/// Result of [`acquire`].
#[derive(Debug)]
pub enum Acquisition {
    Granted(LockGranted),
    Conflict(LockConflict),
}

/// `POST /lock/acquire`: grants a free lock, or renews it for its holder.
pub async fn acquire(client: &dyn LockClient, request: AcquireLock) -> Result<Acquisition, ApiError> {
    let AcquireLock { name, holder, seconds } = request;
    let request = pb::AcquireLockRequest { name, holder: holder.clone(), seconds };
    request.validate().map_err(ApiError::bad_request)?;
    let lock = client.acquire(request).await.map_err(to_api_error)?.lock.ok_or(ApiError::Unavailable(UNAVAILABLE))?;
    Ok(if lock.holder == holder {
        Acquisition::Granted(LockGranted { status: 200, number: lock.number })
    } else {
        let msg = "the lock has another holder".to_owned();
        Acquisition::Conflict(LockConflict { msg, status: 409, holder: lock.holder })
    })
}

/// `POST /lock/release`: frees a lock. It is no error if the lock is free already, or has another number.
pub async fn release(client: &dyn LockClient, request: ReleaseLock) -> Result<(), ApiError> {
    let request = pb::ReleaseLockRequest { name: request.name, number: request.number };
    request.validate().map_err(ApiError::bad_request)?;
    client.release(request).await.map(drop).map_err(to_api_error)
}

/// `GET /locks`.
pub async fn list(client: &dyn LockClient) -> Result<LockList, ApiError> {
    let reply = client.list().await.map_err(to_api_error)?;
    Ok(LockList { status: 200, locks: reply.locks.into_iter().map(to_lock_info).collect() })
}

fn to_lock_info(lock: pb::Lock) -> LockInfo {
    let pb::Lock { name, holder, number, seconds, renewals, .. } = lock;
    LockInfo { name, holder, number, seconds, renewals }
}

fn to_api_error(status: Status) -> ApiError {
    match status.code() {
        Code::InvalidArgument | Code::FailedPrecondition => ApiError::Refused(status.message().to_owned().into()),
        _ => {
            tracing::warn!(err = status.message(), "request failed");
            ApiError::Unavailable(UNAVAILABLE)
        }
    }
}
