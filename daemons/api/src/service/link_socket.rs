//! The socket on which other processes reach the api.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use wk_business::node::report::Reporter;
use wk_business::operators::access_service::AccessService;
use wk_file_replication::{FileLog, NOT_REPLICATED};
use wk_lifecycle::Context;
use wk_proto::cluster::v1::Code;
use wk_rpc::status::with_code;

use super::components::Components;
use super::replicated_files;

/// Serves the socket on which other processes reach the api.
pub(super) fn serve_links(context: &Context, components: &Components) -> JoinHandle<()> {
    let socket_handlers = [components.link_server.raw_handler(), components.proxy_server.socket_handler()];
    let authenticator = &components.api.authenticator;
    let routes = Routes::new(components.internal_api.clone().into_service())
        .add_service(components.api.webhooks.clone().into_service(authenticator.audit_log.clone()))
        .add_service(AccessService(Arc::clone(authenticator)).into_service())
        .add_service(components.alerts.clone().into_service())
        .add_service(components.api.problem_sources(context.runtime_dir()).into_problems_service())
        .add_service(components.imports.clone().into_service())
        .add_service(replicated_files(context).into_service());
    let routes = routes.into_axum_router().layer(from_fn_with_state(components.api.file_log.clone(), commit_changes));
    let routes = routes.layer(from_fn_with_state(components.serving.clone(), hold_until_serving));
    // Added after the layers, because followers answer too.
    let reporter = Reporter::new(Arc::clone(&components.config), context.node_table(), context.runtime_dir());
    let routes = Routes::from(routes).add_service(reporter.into_service());
    let context = context.clone();
    tokio::spawn(async move {
        if let Err(err) = context.serve_link_with(routes, socket_handlers, std::future::pending()).await {
            tracing::error!(%err, "link socket failed");
        }
    })
}

/// Delays a gRPC call until this node is the serving node, because the services use the replicated files.
async fn hold_until_serving(State(serving): State<CancellationToken>, request: Request, next: Next) -> Response {
    serving.cancelled().await;
    next.run(request).await
}

/// Stores a new password, and the audit log of `wkctl`, in the cluster before the caller gets the answer.
async fn commit_changes(State(file_log): State<FileLog>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let sets_password = path.starts_with("/wk.api.v1.Access/");
    let changes_files = sets_password || path.starts_with("/wk.api.v1.Webhooks/");
    let response = next.run(request).await;
    if changes_files && file_log.commit().await.is_err() && sets_password {
        return with_code(Code::NotReady, NOT_REPLICATED).into_http();
    }
    response
}
