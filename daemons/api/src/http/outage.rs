//! Adds the page about an outage to the manager port of a node that does not serve.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use wk_business::metrics::ApiMetrics;
use wk_business::node::owners::Owners;
use wk_lifecycle::Context;
use wk_manager::pages::outage::OutageFallback;
use wk_rpc::table::{NODE_SOCKET, NodeTableWatch, watch};

/// Lists the daemons of this node. After a start without a quorum, the table of the whole cluster stays empty.
pub(crate) fn watch_local_table(context: &Context) -> NodeTableWatch {
    watch(context.runtime_dir().join(NODE_SOCKET), "manager", 0)
}

fn local_owners(context: &Context, metrics: &ApiMetrics) -> Owners {
    Owners::new(watch_local_table(context), metrics.owner_retries.clone())
}

pub(crate) fn with_outage_page(router: Router, context: &Context, metrics: &ApiMetrics) -> Router {
    let fallback = OutageFallback::new(context.config(), context.runtime_dir(), local_owners(context, metrics));
    router.layer(middleware::from_fn_with_state(Arc::new(fallback), serve))
}

async fn serve(State(fallback): State<Arc<OutageFallback>>, request: Request, next: Next) -> Response {
    fallback.serve(request, |request| next.run(request)).await
}
