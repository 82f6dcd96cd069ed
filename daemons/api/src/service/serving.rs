//! Starts what exists only on the serving node, and opens its ports.

use std::sync::Arc;

use wk_backends::datasource::SystemAccountSync;
use wk_backends::webhook::endpoint::Endpoint;
use wk_backends::webhook::notices::ProcessIdentity;
use wk_backends::webhook::{self, PreparedWebhooks};
use wk_business::events::idle::end_idle_streams;
use wk_business::fault_injection::InjectedBug;
use wk_business::metrics::EndpointMetrics;
use wk_business::node::owners::Owners;
use wk_business::operators::generated_files;
use wk_business::sync_commands::expiry::announce_expired;
use wk_journal::ConsumerRegistry;
use wk_lifecycle::{Context, Exit, Failure, OrExit as _};
use wk_manager::alerts::ProblemSource;
use wk_manager::history::Recorder;
use wk_manager::problems::state_cache::StateCache;
use wk_proto::cluster::v1 as pb;
use wk_rpc::ClusterDataClient;
use wk_rpc::limits::RECONNECT_BACKOFF;

use super::components::Components;
use super::early_probes::EarlyProbes;
use super::port::RunningPort;
use super::running::RunningTasks;
use super::{HTTP_COMPONENT, MANAGER_COMPONENT, WEBHOOK_COMPONENT};
use crate::demo::{self, Demo};
use crate::http::routes::{self, ApiState};
use crate::{listen, proxy};

/// Works as a follower until this node is the serving node, and then starts what exists only once in a cluster.
pub(super) async fn start(
    context: &Context,
    components: &Components,
    running: &mut RunningTasks,
    early_probes: &EarlyProbes,
) -> Result<(), Failure> {
    if let Some(follower) = &mut running.follower {
        let token = components.config.manager_token.clone();
        follower.local_routes.init(components.business_router.clone(), components.client_router.clone(), token);
        follower.run_until_serving(context, &components.request_gate).await;
    }
    components.api.file_log.recover(generated_files(context.config())).await;
    components.api.authenticator.load_signing_key();
    components.serving.cancel();
    context.wait_activated().await;
    // Start alerts first: a cluster that does not answer is worth an alert.
    if components.alerts.is_enabled() {
        let source = ProblemSource::Serving(StateCache::new(components.api.problem_sources(context.runtime_dir())));
        let alerts_task = Box::pin(components.alerts.clone().run(source, components.metrics.alert_failures.clone()));
        let threads = components.api.thread_pool.clone();
        let background_stop = components.background_stop.clone();
        components.tasks.spawn(async move { background_stop.run_until_cancelled(threads.run(alerts_task)).await });
    }
    wait_for_cluster(&components.cluster).await;
    let erasures = components.api.erasures.clone();
    let threads = components.api.thread_pool.clone();
    let background_stop = components.background_stop.clone();
    let erasures_task = Box::pin(erasures.run(components.api.erasure_services()));
    components.tasks.spawn(async move { background_stop.run_until_cancelled(threads.run(erasures_task)).await });
    let idle_streams_task = end_idle_streams(Arc::clone(&components.api.node), context.config().channel.stream_timeout);
    let background_stop = components.background_stop.clone();
    components.tasks.spawn(async move { background_stop.run_until_cancelled(idle_streams_task).await });
    start_notices(components, running);
    let webhook_config = &components.config.webhook;
    let endpoints = webhook_config.endpoints.iter().map(|endpoint| Endpoint::open(endpoint, &components.metrics));
    let endpoints: Vec<_> = endpoints.collect::<Result<_, _>>().or_exit(Exit::BadConfig)?;
    if let Some(url) = &components.config.datasource {
        let account_sync = SystemAccountSync::new(
            url.expose(),
            Arc::clone(&components.api.node),
            components.metrics.datasource_down.clone(),
        )
        .or_exit(Exit::BadConfig)?;
        let stop = running.backends_stop.clone();
        running.backends_tasks.spawn(async move { stop.run_until_cancelled(account_sync.run()).await });
    }
    let identity = ProcessIdentity { node: components.config.node, incarnation: context.incarnation() };
    running.webhooks = Some(prepare_webhooks(context, components, running, &endpoints, identity).await);
    let mut notice_queues = std::mem::take(&mut *components.notice_queues.lock());
    notice_queues.injected_bug = InjectedBug::from_env(context.config());
    notice_queues.start(
        &endpoints,
        (&components.cluster, &components.api.node, identity),
        webhook_config,
        &components.metrics,
        (&running.backends_tasks, &running.backends_stop),
    );
    context.component(WEBHOOK_COMPONENT).set_serving();
    if let Some(listener) = &components.manager_listener {
        let router = routes::manager_router(components.api.clone(), context.runtime_dir());
        components.proxy_server.set_router(proxy::Port::Manager, router.clone());
        early_probes.hand_over(proxy::Port::Manager, router.clone());
        running.ports.push(RunningPort::serve(
            listen::Timeouts::default(),
            listener,
            None,
            router,
            components.metrics.connections.clone(),
        )?);
    }
    if components.manager_listener.is_some() || components.alerts.is_enabled() {
        let ApiState { metrics_history: history, admin, node_table, .. } = ApiState::clone(&components.api);
        let dir = context.config().data_path().join("api");
        let disk_dirs = components.config.monitoring.data_dirs.clone();
        let recorder = Recorder { history, dir, admin, node_table, disk_dirs };
        let background_stop = components.background_stop.clone();
        components.tasks.spawn(async move { background_stop.run_until_cancelled(recorder.run()).await });
    }
    context.component(MANAGER_COMPONENT).set_serving();
    context.component(HTTP_COMPONENT).set_serving();
    context.set_ready();
    if let Some(follower) = &running.follower {
        follower.close_ports();
    }
    Ok(())
}

/// Starts the tasks that tell online members of reactions and of expired messages.
fn start_notices(components: &Components, running: &RunningTasks) {
    let node = &components.api.node;
    let stop = running.backends_stop.clone();
    running.backends_tasks.spawn(components.api.reaction_notifier.clone().run(Arc::clone(node), stop.clone()));
    let expiry_task = Box::pin(announce_expired(Arc::clone(node)));
    running.backends_tasks.spawn(async move { stop.run_until_cancelled(expiry_task).await });
}

/// Waits until the cluster answers a lookup. If that row is damaged, others can still be served.
async fn wait_for_cluster(cluster: &ClusterDataClient) {
    let is_damage = |error: &pb::Error| error.code() == pb::Code::Damaged;
    let mut backoff = RECONNECT_BACKOFF;
    loop {
        let row = pb::RowKey { table: pb::Table::System.into(), id: "health".into(), sub: 0 };
        let query = pb::Query { kind: Some(pb::query::Kind::Row(row)) };
        match cluster.lookup(vec![query]).await {
            Ok(results) if results.iter().flat_map(|result| &result.error).all(is_damage) => return,
            Err(err) if err.code() == pb::Code::Damaged => return,
            Ok(_) => tracing::info!("cluster is not ready yet"),
            Err(err) => tracing::info!(%err, "cluster does not answer yet"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Registers the webhooks. Retries while the cluster is busy.
async fn prepare_webhooks(
    context: &Context,
    components: &Components,
    running: &RunningTasks,
    endpoints: &[Arc<Endpoint>],
    identity: ProcessIdentity,
) -> PreparedWebhooks {
    let names: Vec<&str> = endpoints.iter().map(|endpoint| endpoint.name()).collect();
    let owners = if context.config().cluster.is_multi_node() {
        Some(Owners::new(context.node_table(), components.metrics.owner_retries.clone()))
    } else {
        None
    };
    let webhook_context = webhook::WebhookContext {
        cluster: components.cluster.clone(),
        owners,
        consumers: ConsumerRegistry::new(
            Arc::new(components.cluster.clone()),
            &running.webhooks_tasks,
            &running.webhooks_stop,
        ),
        config: components.config.webhook.clone(),
        metrics: components.metrics.clone(),
        gauges: Arc::new(EndpointMetrics::new(context.metrics(), &names)),
        identity,
        health_file: context.config().data_path().join("api").join("webhooks"),
    };
    let mut backoff = RECONNECT_BACKOFF;
    loop {
        match webhook::prepare(&webhook_context, endpoints).await {
            Ok(webhooks) => return webhooks,
            Err(err) => tracing::warn!(%err, "cannot prepare the webhook cursors"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Follows the supervisor's requests until the drain begins.
pub(super) async fn serve(
    context: &Context,
    components: &Components,
    running: &mut RunningTasks,
    early_probes: &EarlyProbes,
) -> Result<(), Failure> {
    let shutdown = context.shutdown_token();
    let mut allow_clients = context.on_allow_clients();
    let mut quiesce = context.on_quiesce();
    let mut demo_port =
        std::pin::pin!(demo::port::bind_with_retry(components.config.demo.as_ref().map(|demo| demo.addr)));
    loop {
        // Cancel-safe: all branches only wait.
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            _ = quiesce.wait_requested() => {
                components.request_gate.quiesce();
                quiesce.done();
            }
            listener = &mut demo_port, if running.demo.is_none() => {
                let Some(config) = &components.config.demo else { continue };
                let data_dir = context.config().data_path();
                let demo = running.demo.insert(Demo::new(components.api.clone(), config.clone(), &data_dir,
                    context.runtime_dir()));
                demo.start();
                let router = demo.clone().router();
                components.proxy_server.set_router(proxy::Port::Demo, router.clone());
                running.ports.push(RunningPort::serve(listen::Timeouts::default(), &listener, None, router,
                    components.metrics.connections.clone())?);
            }
            _ = allow_clients.wait_requested() => {
                components.request_gate.open();
                if let Some(webhooks) = running.webhooks.take() {
                    let webhooks = webhooks.start(&running.webhooks_tasks, &running.webhooks_stop);
                    components.api.webhooks.init(webhooks, Arc::new(components.cluster.clone()));
                }
                let business_ports =
                    [proxy::Port::Http, proxy::Port::Https].map(|port| (port, &components.business_router));
                for (port, router) in business_ports.into_iter()
                    .chain(components.client_router.iter().map(|client_router| (proxy::Port::Clients, client_router))) {
                    if let Some((_, listener, tls_config)) = components.public_listeners.iter()
                        .find(|(listener_port, ..)| *listener_port == port) {
                        let connections = components.metrics.connections.clone();
                        running.ports.push(RunningPort::serve(port.timeouts(context.config()), listener,
                            tls_config.as_ref(), router.clone(), connections)?);
                    }
                    running.ports.extend(early_probes.hand_over(port, router.clone()));
                    components.proxy_server.set_router(port, router.clone());
                }
                components.imports.resume();
                allow_clients.done();
                tracing::info!("admitted");
            }
        }
    }
}
