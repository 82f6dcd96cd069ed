//! Routes for named locks (`docs/reference/http.md` §15). The original has none of them, so requests are read strictly.
//! They are not written to the audit log, because holders renew and poll too often.

use axum::extract::State;
use axum::http::StatusCode;
use wk_business::dto::{AcquireLock, LockConflict, LockGranted, LockList, ReleaseLock, Status};
use wk_business::error::{Problem, json_response};
use wk_business::locks::{self, Acquisition};

use super::body::EnglishJson;
use super::{Api, HandlerResult, ok};

/// Acquires a lock, or renews it for its holder. It does not wait for a lock that has another holder.
#[utoipa::path(post, path = "/lock/acquire", operation_id = "acquire_lock", tag = "locks", request_body = AcquireLock,
    responses((status = 200, body = LockGranted), (status = 400, body = Problem),
        (status = 409, description = "The lock has another holder", body = LockConflict)))]
pub(super) async fn acquire(State(api): State<Api>, EnglishJson(request): EnglishJson<AcquireLock>) -> HandlerResult {
    match locks::acquire(api.admin.locks(), request).await? {
        Acquisition::Granted(granted) => ok(&granted),
        Acquisition::Conflict(conflict) => Ok(json_response(StatusCode::CONFLICT, &conflict)),
    }
}

/// Releases a lock if `number` is still its fencing number.
#[utoipa::path(post, path = "/lock/release", operation_id = "release_lock", tag = "locks", request_body = ReleaseLock,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn release(State(api): State<Api>, EnglishJson(request): EnglishJson<ReleaseLock>) -> HandlerResult {
    locks::release(api.admin.locks(), request).await?;
    ok(&Status::OK)
}

/// All locks that are held.
#[utoipa::path(get, path = "/locks", operation_id = "list_locks", tag = "locks",
    responses((status = 200, body = LockList), (status = 400, body = Problem)))]
pub(super) async fn list(State(api): State<Api>) -> HandlerResult {
    ok(&locks::list(api.admin.locks()).await?)
}
