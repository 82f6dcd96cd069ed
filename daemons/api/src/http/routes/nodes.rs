//! Removal of a node by its address, for tools that cannot run `wkctl` on a node (`docs/reference/http.md` §11).

use axum::extract::{Extension, State};
use axum::http::HeaderMap;
use serde::Serialize;
use tonic::Code;
use wk_business::dto::RemoveNode;
use wk_business::error::{ApiError, ErrorCode, Problem};
use wk_business::operators::Rights;
use wk_proto::cluster::v1::NodesReply;

use super::body::EnglishJson;
use super::{Api, HandlerResult, ok};
use crate::http::auth::has_manager_token;

/// No member has the address. The response is the same after a removal and for an address that no member ever had.
#[derive(Debug, Serialize, utoipa::ToSchema)]
struct NodeAbsent {
    /// Always 200.
    status: u32,
    /// Addresses of the remaining members. If the node that you meant is among them, the address was wrong.
    members: Vec<String>,
}

impl From<NodesReply> for NodeAbsent {
    fn from(reply: NodesReply) -> Self {
        // A node that has never been in a cluster has no address.
        let members = reply.nodes.into_iter().map(|node| node.address).filter(|address| !address.is_empty());
        Self { status: 200, members: members.collect() }
    }
}

/// Removes the node with this address from the cluster. Repeat the request until the status is 200. It needs
/// `managerToken`. If none is set, it needs the token of an operator with full access.
#[utoipa::path(post, path = "/cluster/nodes/remove", operation_id = "remove_node", tag = "cluster",
    request_body = RemoveNode,
    responses(
        (status = 200, description = "No member has this address, and all replicas are complete", body = NodeAbsent),
        (status = 400, body = Problem),
        (status = 503, description = "The removal is in progress", body = Problem)))]
pub(super) async fn remove(
    State(api): State<Api>,
    Extension(rights): Extension<Rights>,
    headers: HeaderMap,
    EnglishJson(request): EnglishJson<RemoveNode>,
) -> HandlerResult {
    let token = &api.config.manager_token;
    let is_allowed = if token.is_empty() { rights.can_write("*") } else { has_manager_token(&headers, token) };
    if !is_allowed {
        return Err(ApiError::bad_request(
            "nodes can only be removed with managerToken, by an operator with full access, or with wkctl",
        ));
    }
    if request.address.is_empty() {
        return Err(ApiError::bad_request("address is required"));
    }
    match api.admin.remove_node(request.address).await {
        Ok(()) => {
            let reply = api.admin.nodes().await.map_err(|_| ApiError::Unavailable("the members are not known yet"))?;
            ok(&NodeAbsent::from(reply))
        }
        Err(status) if status.code() == Code::InvalidArgument => {
            Err(ApiError::Refused(status.message().to_owned().into()))
        }
        Err(status) => Err(ApiError::Coded(ErrorCode::Unavailable, status.message().to_owned().into())),
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::cluster::v1::NodeState;

    use super::*;

    #[test]
    fn response_lists_the_remaining_addresses() {
        let nodes = ["im-1:11110", ""].map(|address| NodeState { address: address.into(), ..NodeState::default() });
        let response = NodeAbsent::from(NodesReply { nodes: nodes.into(), ..NodesReply::default() });
        assert_eq!(serde_json::to_string(&response).unwrap(), r#"{"status":200,"members":["im-1:11110"]}"#);
    }
}
