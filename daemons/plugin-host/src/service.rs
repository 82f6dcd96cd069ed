//! Starts and stops the plugin host.
//!
//! Start:
//! 1. Read the records of the plugins.
//! 2. Start the links to the workers, and serve the socket for other daemons.
//! 3. Wait until the supervisor activates this daemon.
//! 4. Open the socket for plugins, start to deliver stored messages, and report that the host is ready.
//!
//! Stop:
//! 1. Tell the workers to stop asking about messages, unless a plugin is required. In a cluster, stop accepting their
//!    requests instead, so that the messages wait for the next plugin host.
//! 2. Stop the plugin programs, while their connections still work.
//! 3. Stop delivering stored messages, and close the connections of plugins.
//! 4. Close the links.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nix::unistd::Uid;
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use wk_config::{Config, Env, Plugin as PluginConfig};
use wk_file_replication::{FileLog, ReplicatedFiles};
use wk_lifecycle::{Context, DaemonSpec, Exit, Failure, InFlight, OrExit as _};
use wk_rpc::http::ApiHttpClient;
use wk_types::{Daemon, NodeId};

use crate::backlog_service::BacklogService;
use crate::conn_task::serve;
use crate::host::{Host, HostParams};
use crate::limits::{LINK_CLOSE_TIMEOUT, REPLAY_RETENTION_DEFAULT};
use crate::links::WorkerLinks;
use crate::metrics::PluginMetrics;
use crate::node_api::NodeApi;
use crate::plugin_record::RecordStore;
use crate::programs::{ProgramManager, Programs};
use crate::socket::SocketAddress;
use crate::{persist_hook, programs, requests};

/// Health name of the protected files.
const FILES_COMPONENT: &str = "wk.plugin-host.files";
/// Health name of the plugin registry.
const REGISTRY_COMPONENT: &str = "wk.plugin-host.registry";

/// Description of this daemon.
pub const SPEC: DaemonSpec =
    DaemonSpec { daemon: Daemon::PluginHost, components: &[FILES_COMPONENT, REGISTRY_COMPONENT] };

/// Backoff after an accept error such as EMFILE, so that the loop does not use a whole CPU.
const ACCEPT_ERROR_BACKOFF: Duration = Duration::from_millis(50);

/// Runs the plugin host. While another node of the cluster serves the clients, it runs no plugins, and only replicates
/// their records from that node.
///
/// # Errors
/// [`Failure`]: a socket cannot be opened.
pub async fn run_when_serving(context: Context) -> Result<(), Failure> {
    // Also on standby, because alert rules take missing metrics to mean that the process does not run.
    let metrics = PluginMetrics::register(context.metrics());
    if context.check_standby().await.is_some() {
        let follower = replicated_files(&context).follow(context.node_table()).or_exit(Exit::Temporary)?;
        let is_serving = context.wait_in_standby().await;
        follower.stop().await;
        if !is_serving {
            return Ok(());
        }
    }
    Box::pin(run(context, metrics)).await
}

/// Files that are replicated from the serving node: the records of plugins with their settings.
fn replicated_files(context: &Context) -> ReplicatedFiles {
    let dir = records_dir(context.config());
    let node = context.config().cluster.node_id.id;
    ReplicatedFiles {
        daemon: Daemon::PluginHost,
        dir,
        node,
        append_only: &[],
        protected: wk_protected_files::PLUGIN_HOST,
        charts_file: "",
        delete_extraneous: true,
    }
}

fn records_dir(config: &Config) -> PathBuf {
    config.data_path().join("plugin-host")
}

/// Runs until the process is asked to stop.
async fn run(context: Context, metrics: PluginMetrics) -> Result<(), Failure> {
    let shutdown = context.shutdown_token();
    let manager = Arc::new(ProgramManager::new(programs_config(context.config())));
    let cluster = context.cluster_client();
    let file_log = FileLog::new(replicated_files(&context), &context, FILES_COMPONENT, &cluster);
    if shutdown.run_until_cancelled(file_log.recover(Vec::new())).await.is_none() {
        return Ok(());
    }
    let host = create_host(&context, &manager, cluster, file_log, metrics)?;
    let tasks = TaskTracker::new();
    let stop_links = CancellationToken::new();
    let (links, link_server) = WorkerLinks::start(&context, &host, &tasks, &stop_links);
    context.set_in_flight_source({
        let links = links.clone();
        let link_server = link_server.clone();
        move || InFlight { unsettled: links.unsettled() + link_server.unsettled_count(), ..InFlight::default() }
    });
    let rpc_server = tokio::spawn({
        let context = context.clone();
        let link_server = link_server.clone();
        let routes = Routes::new(host.clone().into_service())
            .add_service(BacklogService(host.clone()).into_service())
            .add_service(replicated_files(&context).into_service());
        async move { context.serve_link_with(routes, Some(link_server.raw_handler()), std::future::pending()).await }
    });
    // Cancel-safe: everything that was started is ended below.
    let result = tokio::select! {
        result = serve_plugins(&context, &host, &links, &manager) => result,
        () = shutdown.cancelled() => Ok(()),
    };
    if context.node_table().get().cluster_node_id().0 == 0 {
        links.set_send_hook(!host.config().required.is_empty());
    } else {
        link_server.close(LINK_CLOSE_TIMEOUT).await;
    }
    context.component(REGISTRY_COMPONENT).set_not_serving();
    manager.stop_all().await;
    link_server.close(LINK_CLOSE_TIMEOUT).await;
    host.shutdown().await;
    host.address().unlink();
    stop_links.cancel();
    tasks.close();
    tasks.wait().await;
    rpc_server.abort();
    result
}

fn create_host(
    context: &Context,
    manager: &Arc<ProgramManager>,
    cluster: wk_rpc::ClusterDataClient,
    file_log: FileLog,
    metrics: PluginMetrics,
) -> Result<Host, Failure> {
    let config = context.config();
    let params = HostParams {
        node: NodeId(config.cluster.node_id.id),
        address: socket_address(context),
        config: config.plugin.clone(),
        data_root: config.plugin_data_path(),
        record_store: Arc::new(RecordStore::open(&records_dir(config)).or_exit(Exit::BadConfig)?),
        programs: Arc::clone(manager) as Arc<dyn Programs>,
        node_api: NodeApi(ApiHttpClient::new(context.node_table())),
        metrics,
        cluster,
        file_log,
    };
    Host::new(params).or_exit(Exit::BadConfig)
}

/// Serves plugins after the supervisor has activated this daemon.
async fn serve_plugins(
    context: &Context,
    host: &Host,
    links: &WorkerLinks,
    manager: &Arc<ProgramManager>,
) -> Result<(), Failure> {
    context.wait_activated().await;
    let address = host.address();
    let listener = listen(host.address())?;
    tracing::info!(%address, "listening for plugins");
    let replay_retention = context.config().webhook.replay_for.unwrap_or(REPLAY_RETENTION_DEFAULT);
    host.tasks().spawn(persist_hook::manage_subscriptions(
        host.clone(),
        host.cluster().clone(),
        replay_retention,
        host.shutdown_token(),
    ));
    context.component(REGISTRY_COMPONENT).set_serving();
    context.set_ready();
    tokio::join!(
        accept_loop(&listener, address.is_abstract(), host, context),
        links.sync_send_hook(host),
        links.sync_bindings(host),
        requests::close_abandoned_streams(host),
        update_metrics(host),
        run_programs(manager, host, &context.config().plugin)
    );
    Ok(())
}

/// Returns the operator's settings for programs.
fn programs_config(config: &Config) -> programs::ProgramsConfig {
    let plugin = &config.plugin;
    programs::ProgramsConfig {
        programs_dir: config.plugins_path(),
        data_root: config.plugin_data_path(),
        sandboxed: config.supervisor.sandbox,
        stop_timeout: plugin.stop_timeout,
        memory_limits: (
            plugin.memory,
            plugin.memory_of.iter().map(|limit| (limit.plugin_no.clone(), limit.bytes)).collect(),
        ),
        env: plugin.env.iter().map(|variable| (variable.name.clone(), variable.value.expose().to_owned())).collect(),
        inherited_env: Env::from_process(),
    }
}

async fn run_programs(manager: &Arc<ProgramManager>, host: &Host, config: &PluginConfig) {
    if !config.enable {
        tracing::info!("plugin.enable is false: no programs run");
        return;
    }
    manager.run(host.clone(), host.address().to_string(), config.hot_reload, &config.install).await;
}

/// Returns the address to which plugins connect.
fn socket_address(context: &Context) -> SocketAddress {
    let configured = &context.config().plugin.socket_path;
    if configured.is_empty() {
        return SocketAddress::for_path(&context.runtime_dir().join("plugin.sock"));
    }
    let address = SocketAddress::for_path(configured.as_ref());
    if address.is_abstract() {
        tracing::warn!(configured, %address,
            "socket path has capitals or over 100 bytes: plugins use an abstract socket");
    }
    address
}

fn listen(address: &SocketAddress) -> Result<UnixListener, Failure> {
    address
        .listen()
        .and_then(UnixListener::from_std)
        .map_err(|err| Failure::new(Exit::BadConfig, format!("plugin.socketPath = {address}: {err}")))
}

/// Accepts connections of plugins. If `check_peer_uid` is true, any local user can reach the socket, so the user of
/// each peer is checked.
async fn accept_loop(listener: &UnixListener, check_peer_uid: bool, host: &Host, context: &Context) {
    let content_bytes_max = usize::try_from(context.config().plugin.max_frame.0).unwrap_or(usize::MAX);
    loop {
        match listener.accept().await {
            Ok((stream, _)) if check_peer_uid && !is_trusted_peer(&stream) => {
                tracing::warn!("a plugin of another user was refused")
            }
            Ok((stream, _)) => drop(host.tasks().spawn(serve(stream, host.clone(), content_bytes_max))),
            Err(err) => {
                tracing::warn!(%err, "accept failed");
                tokio::time::sleep(ACCEPT_ERROR_BACKOFF).await;
            }
        }
    }
}

/// Whether the peer runs as root or as the user of this process.
fn is_trusted_peer(stream: &UnixStream) -> bool {
    stream.peer_cred().is_ok_and(|peer| peer.uid() == 0 || peer.uid() == Uid::effective().as_raw())
}

/// Keeps the metrics up to date.
async fn update_metrics(host: &Host) {
    let mut changes = host.watch_changes();
    loop {
        let registered_plugins = host.registry().iter().filter(|plugin| plugin.active_conn().is_some()).count();
        host.metrics().registered_plugins.set(i64::try_from(registered_plugins).unwrap_or(i64::MAX));
        let failing_plugins = host.registry().iter().filter(|plugin| plugin.problem().is_some()).count();
        host.metrics().failing_plugins.set(i64::try_from(failing_plugins).unwrap_or(i64::MAX));
        if changes.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use wk_testkit::reload::assert_readers_declared;

    use super::*;

    #[test]
    fn reload_reaches_every_key_that_is_read() {
        assert_readers_declared(Daemon::PluginHost, |file| {
            (
                programs_config(file),
                records_dir(file),
                file.plugin.clone(),
                file.webhook.replay_for,
                (file.links.batches, file.links.batch_items),
            )
        });
    }
}
