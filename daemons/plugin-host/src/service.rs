//! Starts and stops the plugin host.
//!
//! Start:
//! 1. Read the records of the plugins.
//! 2. Start the links to the workers, and serve the socket for other daemons.
//! 3. Wait until the supervisor activates this daemon.
//! 4. Open the socket for plugins, start to deliver stored messages, and report that the host is ready.
//!
//! Stop:
//! 1. Tell the workers to stop asking about messages, unless a plugin is required.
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
use wk_config::{Config, Env, Plugin};
use wk_lifecycle::{Context, Exit, Failure, InFlight, Kept, OrExit as _, Spec};
use wk_rpc::http::ApiHttp;
use wk_types::{Daemon, NodeId};

use crate::host::{Given, Host};
use crate::limits::{LINK_CLOSE_TIMEOUT, REPLAY_FOR};
use crate::links::Links;
use crate::metrics::PluginMetrics;
use crate::node_api::NodeApi;
use crate::operate::Operators;
use crate::programs::{Keeper, Programs};
use crate::record::Records;
use crate::serve::serve;
use crate::socket::Address;
use crate::{persist, programs, requests};

/// Health name of the plugin registry.
const REGISTRY: &str = "wk.plugin-host.registry";

/// Description of this daemon.
pub const SPEC: Spec = Spec { daemon: Daemon::PluginHost, components: &[REGISTRY] };

/// Pause after an accept error such as EMFILE, so that the loop does not use a whole CPU.
const ACCEPT_ERROR_PAUSE: Duration = Duration::from_millis(50);

/// Runs the plugin host. While another node of the cluster serves the clients, it runs no plugins, and only copies their records from that node.
///
/// # Errors
/// See [`run`].
pub async fn at_home(context: Context) -> Result<(), Failure> {
    if context.rests().await.is_some() {
        let following = kept(&context).follow(context.table()).or_exit(Exit::Temporary)?;
        let serves = context.rest().await;
        following.end().await;
        if !serves {
            return Ok(());
        }
    }
    Box::pin(run(context)).await
}

/// Files that are copied from the serving node: the records of plugins with their settings.
fn kept(context: &Context) -> Kept {
    let (folder, node) = (records(context.config()), context.config().cluster.node_id);
    Kept { daemon: Daemon::PluginHost, folder, node, growing: &[], charts: "", exactly: true }
}

fn records(config: &Config) -> PathBuf {
    config.data_path().join("plugin-host")
}

/// Runs until the process is asked to stop.
///
/// # Errors
/// [`Failure`]: a socket cannot be opened.
pub async fn run(context: Context) -> Result<(), Failure> {
    let shutdown = context.shutdown_token();
    let keeper = Arc::new(Keeper::new(program_rules(context.config())));
    let host = host(&context, &keeper)?;
    let (tasks, edges) = (TaskTracker::new(), CancellationToken::new());
    let (links, incoming) = Links::start(&context, &host, &tasks, &edges);
    context.set_in_flight_source({
        let (links, incoming) = (links.clone(), incoming.clone());
        move || InFlight { unsettled: links.unsettled() + incoming.unsettled(), ..InFlight::default() }
    });
    let neighbours = tokio::spawn({
        let (context, incoming) = (context.clone(), incoming.clone());
        let routes = Routes::new(host.clone().into_service())
            .add_service(Operators(host.clone()).into_service())
            .add_service(kept(&context).into_service());
        async move { context.serve_link_beside(routes, Some(incoming.beside()), std::future::pending()).await }
    });
    // Cancel-safe: everything that was started is ended below.
    let served = tokio::select! {
        served = work(&context, &host, &links, &keeper) => served,
        () = shutdown.cancelled() => Ok(()),
    };
    links.tell(!host.config().required.is_empty());
    context.component(REGISTRY).not_serving();
    keeper.end().await;
    incoming.close(LINK_CLOSE_TIMEOUT).await;
    host.end().await;
    host.address().leave();
    edges.cancel();
    tasks.close();
    tasks.wait().await;
    neighbours.abort();
    served
}

fn host(context: &Context, keeper: &Arc<Keeper>) -> Result<Host, Failure> {
    let config = context.config();
    let given = Given {
        node: NodeId(config.cluster.node_id),
        address: address(context),
        config: config.plugin.clone(),
        data: config.plugin_data_path(),
        records: Arc::new(Records::open(&records(config)).or_exit(Exit::BadConfig)?),
        programs: Arc::clone(keeper) as Arc<dyn Programs>,
        node_api: NodeApi(ApiHttp::new(context.table())),
        metrics: PluginMetrics::register(context.metrics()),
        cluster: context.cluster(),
    };
    Host::new(given).or_exit(Exit::BadConfig)
}

/// Serves plugins after the supervisor has activated this daemon.
async fn work(context: &Context, host: &Host, links: &Links, keeper: &Arc<Keeper>) -> Result<(), Failure> {
    context.activated().await;
    let (address, listener) = (host.address(), listen(host.address())?);
    tracing::info!(%address, "plugins connect here");
    let replay_for = context.config().webhook.replay_for.unwrap_or(REPLAY_FOR);
    host.tasks().spawn(persist::keep_following(host.clone(), host.cluster().clone(), replay_for, host.end_token()));
    context.component(REGISTRY).serving();
    context.ready();
    tokio::join!(
        accept(&listener, address.is_open(), host, context),
        links.keep_telling(host),
        links.keep_binding(host),
        requests::keep_ending(host),
        count(host),
        run_programs(keeper, host, &context.config().plugin)
    );
    Ok(())
}

/// Returns the operator's settings for programs.
fn program_rules(config: &Config) -> programs::Rules {
    let plugin = &config.plugin;
    programs::Rules {
        folder: config.plugins_path(),
        data: config.plugin_data_path(),
        fenced: config.supervisor.sandbox,
        stop_within: plugin.stop_timeout,
        memory: (plugin.memory, plugin.memory_of.iter().map(|of| (of.no.clone(), of.bytes)).collect()),
        env: plugin.env.iter().map(|variable| (variable.name.clone(), variable.value.expose().to_owned())).collect(),
        inherited: Env::process(),
    }
}

async fn run_programs(keeper: &Arc<Keeper>, host: &Host, config: &Plugin) {
    if !config.enable {
        tracing::info!("plugin.enable is false: no programs run");
        return;
    }
    keeper.run(host.clone(), host.address().to_string(), config.hot_reload, &config.install).await;
}

/// Returns the address to which plugins connect.
fn address(context: &Context) -> Address {
    let wished = &context.config().plugin.socket_path;
    if wished.is_empty() {
        return Address::of(&context.runtime_dir().join("plugin.sock"));
    }
    let address = Address::of(wished.as_ref());
    if address.is_open() {
        tracing::warn!(wished, %address, "socket path has capitals or over 100 bytes: plugins use an abstract socket");
    }
    address
}

fn listen(address: &Address) -> Result<UnixListener, Failure> {
    let failed = |err| Failure::new(Exit::BadConfig, format!("plugin.socketPath = {address}: {err}"));
    address.listen().and_then(UnixListener::from_std).map_err(failed)
}

/// Accepts connections of plugins. If `open` is true, any local user can reach the socket, so the user of each peer is checked.
async fn accept(listener: &UnixListener, open: bool, host: &Host, context: &Context) {
    let content_max = usize::try_from(context.config().plugin.max_frame.0).unwrap_or(usize::MAX);
    loop {
        match listener.accept().await {
            Ok((stream, _)) if open && !is_ours(&stream) => tracing::warn!("a plugin of another user was refused"),
            Ok((stream, _)) => drop(host.tasks().spawn(serve(stream, host.clone(), content_max))),
            Err(err) => {
                tracing::warn!(%err, "accept failed");
                tokio::time::sleep(ACCEPT_ERROR_PAUSE).await;
            }
        }
    }
}

/// Whether the peer runs as root or as the user of this process.
fn is_ours(stream: &UnixStream) -> bool {
    stream.peer_cred().is_ok_and(|peer| peer.uid() == 0 || peer.uid() == Uid::effective().as_raw())
}

/// Keeps the metrics up to date.
async fn count(host: &Host) {
    let mut changes = host.changes();
    loop {
        let registered = host.registry().all().filter(|plugin| plugin.connected().is_some()).count();
        host.metrics().registered.set(i64::try_from(registered).unwrap_or(i64::MAX));
        if changes.changed().await.is_err() {
            return;
        }
    }
}
