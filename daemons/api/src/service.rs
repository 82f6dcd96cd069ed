//! Defines the order in which the components of the daemon start, drain and stop.
//!
//! Start on every node: probes → (lease) → descriptors → link socket, links, ids, cluster stream → hook, datasource. A
//! follower opens its ports after the lease, and is ready at once (`crate::follower`). The serving node continues:
//! signing key → (activated) alerts → cluster answers → webhook cursors → manager port → ready → (clients allowed)
//! business port, webhooks.
//!
//! Stop: new requests are refused → listeners accept no more connections → requests in flight end → webhooks stop at
//! their cursors → links.

use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::time::timeout;
use wk_business::config::Config;
use wk_business::metrics::ApiMetrics;
use wk_business::node::owners::Owners;
use wk_file_replication::ReplicatedFiles;
use wk_lifecycle::{Context, DaemonSpec, Failure};
use wk_manager::alerts::{Alerts, ProblemSource};
use wk_rpc::limits::CONTROL_DEADLINE;
use wk_types::Daemon;

use crate::follower::Follower;
use crate::http::outage::watch_local_table;

mod components;
mod early_probes;
mod link_socket;
mod load;
mod port;
mod running;
mod serving;

use components::Components;
use early_probes::EarlyProbes;
use link_socket::serve_links;
use running::{RunningTasks, stop};
use serving::{serve, start};

/// Health name of the protected files.
const FILES_COMPONENT: &str = "wk.api.files";
/// Health name of the business port.
const HTTP_COMPONENT: &str = "wk.api.http";
/// Health name of imports from another server.
const IMPORT_COMPONENT: &str = "wk.api.import";
/// Health name that fails while messages are refused because of overload.
const LOAD_COMPONENT: &str = "wk.api.load";
/// Health name of the manager port.
const MANAGER_COMPONENT: &str = "wk.api.manager";
/// Health name of the business port with TLS.
pub(crate) const TLS_COMPONENT: &str = "wk.api.tls";
/// Health name of the webhooks.
const WEBHOOK_COMPONENT: &str = "wk.api.webhook";

/// Name and health components of this program.
pub const SPEC: DaemonSpec = DaemonSpec {
    daemon: Daemon::Api,
    components: &[
        FILES_COMPONENT,
        HTTP_COMPONENT,
        IMPORT_COMPONENT,
        LOAD_COMPONENT,
        MANAGER_COMPONENT,
        TLS_COMPONENT,
        WEBHOOK_COMPONENT,
    ],
};

/// Runs the daemon until it has drained.
///
/// # Errors
/// [`Failure`] with the exit code.
pub async fn run(context: Context) -> Result<(), Failure> {
    let metrics = ApiMetrics::new(context.metrics());
    spawn_isolation_alerts(&context, &metrics);
    let early_probes = EarlyProbes::start(&context, &metrics)?;
    Box::pin(stand_by_and_work(context, metrics, &early_probes)).await?;
    early_probes.shut_down().await;
    Ok(())
}

async fn stand_by_and_work(context: Context, metrics: ApiMetrics, early_probes: &EarlyProbes) -> Result<(), Failure> {
    let is_standby = context.check_standby().await.is_some();
    if context.shutdown_token().is_cancelled() {
        return Ok(());
    }
    let is_follower = is_standby
        || (context.config().cluster.is_multi_node() && context.wait_until_serving().now_or_never().is_none());
    let follower = if is_follower { Some(Follower::start(&context, &metrics)?) } else { None };
    if let Some(follower) = &follower {
        for (port, router) in &follower.routers {
            early_probes.hand_over(*port, router.clone());
        }
    }
    match follower {
        Some(follower) if is_standby && !follower.wait_in_standby(&context).await => {
            follower.shut_down().await;
            Ok(())
        }
        follower => Box::pin(work(context, metrics, follower, early_probes)).await,
    }
}

/// Alerts operators while this node reaches no majority, or its own cluster daemon does not answer. It runs on every
/// node, also during its start.
fn spawn_isolation_alerts(context: &Context, metrics: &ApiMetrics) {
    if !context.config().cluster.is_multi_node() {
        return;
    }
    let Ok(config) = Config::new(context.config()) else { return };
    let alerts = Alerts::for_isolated_node(&config, &context.config().data_path());
    if !alerts.is_enabled() {
        return;
    }
    let mut table = watch_local_table(context);
    let source = ProblemSource::Isolated(Owners::new(table.clone(), metrics.owner_retries.clone()), config.node);
    let failures = metrics.alert_failures.clone();
    context.tasks().spawn(context.shutdown_token().run_until_cancelled_owned(async move {
        // An alert of the previous process may be due at the first check, which needs the table to name its cause.
        timeout(CONTROL_DEADLINE, table.wait_for(|table| (table.epoch > 0).then_some(()))).await.unwrap_or_default();
        alerts.run(source, failures).await;
    }));
}

/// Runs the daemon after its standby. `follower`: `None` if this node is the serving node already.
async fn work(
    context: Context,
    metrics: ApiMetrics,
    follower: Option<Follower>,
    early_probes: &EarlyProbes,
) -> Result<(), Failure> {
    let shutdown = context.shutdown_token();
    let components = Components::new(&context, metrics)?;
    // Workers connect as soon as this process appears in the node table.
    let link_task = serve_links(&context, &components);
    let mut running = RunningTasks { follower, ..RunningTasks::default() };
    // Messages wait for the hook and the datasource, so they start first, and on every node.
    if let Some(hook_dispatcher) = components.hook_dispatcher.lock().take() {
        running.backends_tasks.spawn(hook_dispatcher.run(running.backends_stop.clone()));
    }
    if let Some(pull_worker) = components.pull_worker.lock().take() {
        let node = Arc::clone(&components.api.node);
        let stop = running.backends_stop.clone();
        running.backends_tasks.spawn(async move { stop.run_until_cancelled(pull_worker.run(node)).await });
    }
    // Cancel-safe: components that were started before the shutdown are stopped below.
    let started = tokio::select! {
        started = start(&context, &components, &mut running, early_probes) => started,
        () = shutdown.cancelled() => Ok(()),
    };
    // After a shutdown the start may be incomplete, and this node may not be the serving node.
    if started.is_ok() && !shutdown.is_cancelled() {
        serve(&context, &components, &mut running, early_probes).await?;
    }
    stop(&components, running).await;
    link_task.abort();
    started
}

/// Files that another node needs after a failover: operators, their actions, erasures, an import, charts.
pub(crate) fn replicated_files(context: &Context) -> ReplicatedFiles {
    let dir = context.config().data_path().join("api");
    let node = context.config().cluster.node_id.id;
    ReplicatedFiles {
        daemon: Daemon::Api,
        dir,
        node,
        append_only: &["ledger", "ledger.1", "import/prints"],
        protected: wk_protected_files::API,
        charts_file: "past",
        delete_extraneous: false,
    }
}
