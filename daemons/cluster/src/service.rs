//! Start, drain and stop of the daemon.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::time::sleep;
use wk_lifecycle::{Context, Exit, Failure, InFlight, OrExit, Spec};
use wk_raft::Groups;
use wk_rpc::TableWatch;
use wk_rpc::clock::unix_ms;
use wk_rpc::table::{NODE_SOCKET, Table};
use wk_types::Daemon;

use crate::config::Config;
use crate::engine::{Engine, OpenError, Stage};
use crate::home;
use crate::host::Hosting;
use crate::limits::{DIFFER_WITHIN, STATE_EVERY};
use crate::metrics::Metrics;
use crate::node::restored::RestoreError;
use crate::node::{IdentityError, Takeover, opening};
use crate::peer::join::JoinError;
use crate::retention::Settings;
use crate::tell::tell;

/// Names of the health components.
pub(crate) const COMPONENTS: [&str; 8] = [
    "wk.cluster.store",
    "wk.cluster.node_raft",
    "wk.cluster.slot_raft",
    "wk.cluster.channel_raft",
    "wk.cluster.ids",
    "wk.cluster.ingress",
    ROOM,
    MAJORITY,
];
/// Health component: whether there is disk space for messages.
pub(crate) const ROOM: &str = "wk.cluster.room";
/// Health component: whether clients of this node are served. `/readyz` asks for it by this name.
pub(crate) const MAJORITY: &str = "wk.cluster.majority";

/// Environment variable in which the supervisor passes the path of the configuration file.
const FILE_ENV: &str = "WK_CONFIG_FILE";

/// Name and health components of this program.
pub const SPEC: Spec = Spec { daemon: Daemon::Cluster, components: &COMPONENTS };

/// Runs the daemon until it has drained. `file`: path of the configuration file; `None`: it is in `WK_CONFIG_FILE`, or there is no file.
///
/// # Errors
/// [`Failure`] with the exit code: 75 when the data folder is in use, 78 when data are missing or do not fit the configuration, otherwise 1.
pub async fn run(context: Context, file: Option<PathBuf>) -> Result<(), Failure> {
    let (mode, env) = (context.config().mode, wk_config::Env::process());
    let config = Config::from_file(context.config());
    let raise_after = crate::fault::raise_after(mode, &env).unwrap_or(config.raise_after);
    let hour = crate::fault::retention_hour(mode, &env).unwrap_or(config.retention.hour);
    let config = Config { retention: Settings { hour, ..config.retention }, ..config };
    let mut config = Config { write_delay: crate::fault::write_delay(mode, &env), raise_after, ..config };
    config.beside.file = file.or_else(|| env.get(FILE_ENV).map(PathBuf::from));
    if let Err(problems) = config.validate(context.config()) {
        let text: Vec<String> = problems.iter().map(ToString::to_string).collect();
        return Err(Failure::new(Exit::BadConfig, text.join("; ")));
    }
    let metrics = Metrics::register(context.metrics());
    let waiting = opening::Waiting::new(&context);
    let reached = |stage: Stage| {
        let name = match stage {
            Stage::Waits(why) => return waiting.tell(why),
            Stage::Ingress => COMPONENTS[5],
            Stage::Store => COMPONENTS[0],
            Stage::NodeRaft => COMPONENTS[1],
            Stage::SlotRaft => COMPONENTS[2],
            Stage::ChannelRaft => COMPONENTS[3],
            Stage::Ids => COMPONENTS[4],
        };
        waiting.tell(String::new());
        context.component(name).serving();
    };
    let engine = match opening::open(&context, &config, &waiting, || Engine::open(&config, &metrics, &reached)).await {
        Ok(engine) => Arc::new(engine),
        Err(error) => return not_open(error),
    };
    let differ = replace_copies(engine.dispatch().shards.groups().clone());
    // Cancel-safe: in both cases the process ends.
    tokio::select! {
        ended = Box::pin(serve(&context, engine, &metrics, &waiting)) => ended,
        why = differ => Err(Failure::new(Exit::Temporary, why)),
    }
}

/// Waits until this node is found to have data that the other nodes have lost. Then discards this node's copies of these groups, and returns the
/// reason for the exit. The next process copies the data of the other nodes.
async fn replace_copies(groups: Groups) -> String {
    while !groups.any_differs() {
        sleep(STATE_EVERY).await;
    }
    // Give the other groups time to detect the same problem, so that all affected groups are discarded together.
    sleep(DIFFER_WITHIN).await;
    match groups.give_up(unix_ms()).await {
        Ok(()) => "this node has data that the others have lost: it begins anew, and takes whole copies of theirs".to_owned(),
        Err(err) => format!("this node has data that the others have lost, and cannot note it: {err}"),
    }
}

/// Serves the other daemons until this one has drained.
async fn serve(context: &Context, engine: Arc<Engine>, metrics: &Metrics, waiting: &opening::Waiting) -> Result<(), Failure> {
    feel_threads(context, &engine);
    let open = metrics.writes_open().clone();
    context.set_in_flight_source(move || InFlight { unsettled: u64::try_from(open.get()).unwrap_or(0), ..InFlight::default() });

    let shutdown = context.shutdown_token();
    let table = wk_rpc::table::watch(context.runtime_dir().join(NODE_SOCKET), &context.instance().to_string(), 0);
    engine.connect_processes(context.runtime_dir().to_owned());
    home::follow(context, engine.takeover(), |why| waiting.tell(why)).await.or_exit(Exit::Failed)?;
    if let Some(takeover) = engine.takeover().cloned() {
        context.tasks().spawn(shutdown.clone().run_until_cancelled_owned(leave_with_node(table.clone(), takeover)));
    }
    let routes = engine.routes();
    let ending = {
        let engine = Arc::clone(&engine);
        let shutdown = shutdown.clone();
        let context = context.clone();
        async move {
            shutdown.cancelled().await;
            if let Some(takeover) = engine.takeover() {
                home::announce_stop(&context, takeover, stops(&table.get())).await;
            }
            engine.stop_streams().await;
        }
    };
    // Without the supervisor, under native systemd units, this process hosts the node table. The lock on the data folder ensures that no other
    // process hosts it.
    let hosting = context.native().then(|| Hosting::open(context)).transpose().or_exit(Exit::Temporary)?;
    let hosted = async {
        match hosting {
            Some(hosting) => hosting.serve(shutdown.clone()).await.or_exit(Exit::Failed),
            None => Ok(()),
        }
    };
    context.ready();
    let refusal = engine.dispatch().appender.gate().subscribe();
    context.tasks().spawn(tell(context.clone(), engine.nodes().clone(), refusal, metrics.cluster.clone()));
    let linked = async { context.serve_link(routes, ending).await.or_exit(Exit::Failed) };
    tokio::try_join!(linked, hosted)?;
    tracing::info!("neighbours are gone, closing the node");
    // The final flush of acknowledged data is not subject to the drain timeout, because the disk may be slow.
    context.closing();
    match Arc::try_unwrap(engine) {
        Ok(engine) => engine.close().await.or_exit(Exit::Failed),
        // Impossible: the server has ended and its future is dropped, so nothing else holds the engine.
        Err(_) => Err(Failure::new(Exit::Bug, "node is still in use after the server has ended")),
    }
}

/// Lets another node take over as soon as the whole node begins to stop.
async fn leave_with_node(mut table: TableWatch, takeover: Takeover) {
    table.wait_for(|table| table.quiescing.then_some(())).await;
    takeover.leave();
}

/// Whether the whole node stops, and not only the cluster daemon.
fn stops(table: &Table) -> bool {
    let others = table.instances().any(|row| row.name.daemon != Daemon::Cluster && row.dialable());
    table.quiescing || (table.epoch > 0 && !others)
}

/// Reports this daemon as alive only while the threads of its groups respond.
fn feel_threads(context: &Context, engine: &Engine) {
    let pulse = engine.dispatch().shards.groups().pulse();
    context.set_live_source(move || {
        let pulse = pulse.clone();
        async move { pulse.felt().await }
    });
}

/// Result of a start that did not open the node.
fn not_open(error: OpenError) -> Result<(), Failure> {
    match error {
        // The process was asked to stop while it waited for other nodes.
        OpenError::Left => Ok(()),
        error => Err(Failure::new(exit_of(&error), error)),
    }
}

/// Exit code of a start that failed.
fn exit_of(error: &OpenError) -> Exit {
    match error {
        // A later start may succeed: the cause can go away without an operator.
        OpenError::Identity(IdentityError::Locked { .. })
        | OpenError::Restore(RestoreError::Clock { .. })
        | OpenError::Port { .. } => Exit::Temporary,
        OpenError::Identity(IdentityError::Foreign { .. } | IdentityError::Damaged { .. } | IdentityError::Missing { .. })
        | OpenError::SlotGroups { .. }
        | OpenError::Features { .. }
        | OpenError::MixedUp { .. }
        | OpenError::Join(JoinError::Refused { .. } | JoinError::Itself { .. })
        | OpenError::Elsewhere { .. }
        | OpenError::Vacant(_)
        | OpenError::Unnamed
        | OpenError::TakenOut { .. }
        | OpenError::Store(wk_store::OpenError::Format { .. })
        | OpenError::Restore(RestoreError::Settings { .. } | RestoreError::Log { .. } | RestoreError::State { .. })
        // A restart does not bring the lost data back.
        | OpenError::Store(wk_store::OpenError::Loss { .. }) => Exit::BadConfig,
        _ => Exit::Failed,
    }
}
