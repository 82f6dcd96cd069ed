//! Removal of a node by its address, for tools that cannot run `wkctl` on a node (`docs/protocol/http.md` §11).

use axum::extract::State;
use axum::http::HeaderMap;
use tonic::Code;
use wk_business::dto::{RemoveNode, Status};
use wk_business::error::{ApiError, ErrorCode, Problem};

use super::body::StrictJson;
use super::{Api, HandlerResult, ok};
use crate::http::auth::has_manager_token;

/// Removes the node with this address from the cluster. Repeat the request until the answer is 200. It needs
/// `managerToken`.
#[utoipa::path(post, path = "/cluster/nodes/remove", operation_id = "remove_node", tag = "cluster",
    request_body = RemoveNode,
    responses(
        (status = 200, description = "No member has this address, and all replicas are complete", body = Status),
        (status = 400, body = Problem),
        (status = 503, description = "The removal is in progress", body = Problem)))]
pub(super) async fn remove(
    State(api): State<Api>,
    headers: HeaderMap,
    StrictJson(request): StrictJson<RemoveNode>,
) -> HandlerResult {
    if !has_manager_token(&headers, &api.config.manager_token) {
        return Err(ApiError::bad_request("nodes can only be removed with managerToken: set it, or use wkctl"));
    }
    if request.address.is_empty() {
        return Err(ApiError::bad_request("address is required"));
    }
    match api.monitor.remove_node(request.address).await {
        Ok(()) => ok(&Status::OK),
        Err(status) if status.code() == Code::InvalidArgument => {
            Err(ApiError::Refused(status.message().to_owned().into()))
        }
        // UNTIL 0.5: a cluster daemon of 0.3 looks for the id 0.
        Err(status) if status.code() == Code::NotFound => Err(ApiError::Unavailable("the node is being upgraded")),
        Err(status) => Err(ApiError::Coded(ErrorCode::Unavailable, status.message().to_owned().into())),
    }
}
