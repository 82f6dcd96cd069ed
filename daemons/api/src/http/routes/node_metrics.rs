//! `/metrics` of a node that does not serve: a follower, or a node whose start waits.

use std::path::PathBuf;
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use axum::routing::{MethodRouter, get};
use wk_business::metrics::ApiMetrics;
use wk_business::node::diagnostics;
use wk_rpc::NodeTableWatch;
use wk_telemetry::Metrics;
use wk_types::InstanceName;

pub(crate) const METRICS_PATH: &str = "/metrics";

/// Sources of the metrics of this node's own processes.
#[derive(Clone)]
pub(crate) struct NodeMetrics {
    /// Table of this node alone, which needs neither a quorum nor a cluster daemon that is ready.
    pub(crate) local_table: NodeTableWatch,
    pub(crate) runtime_dir: Arc<PathBuf>,
    pub(crate) instance: InstanceName,
    pub(crate) metrics: ApiMetrics,
    pub(crate) registry: Metrics,
}

impl NodeMetrics {
    pub(crate) fn into_route<S>(self) -> MethodRouter<S> {
        get(respond).with_state(self)
    }
}

async fn respond(State(node): State<NodeMetrics>) -> Response {
    let daemon_pages = async {
        let (mut pages, failures) = diagnostics::fetch_metrics(&node.local_table.get(), node.instance).await;
        node.metrics.gather_failures.inc_by(failures);
        pages.push((node.instance, node.registry.gather()));
        pages.sort_by_key(|(instance, _)| *instance);
        pages
    };
    diagnostics::metrics_response(daemon_pages, &node.runtime_dir, &node.metrics).await
}
