//! Start, drain and stop of the daemon.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use wk_cluster_peer::IdentityError;
use wk_cluster_peer::join::JoinError;
use wk_cluster_peer::limits::PEER_STATE_INTERVAL;
use wk_cluster_table_host::TableServer;
use wk_lifecycle::{Context, DaemonSpec, Exit, Failure, InFlight, OrExit};
use wk_os::clock::{unix_ms, until_next_tick};
use wk_raft::Groups;
use wk_rpc::NodeTableWatch;
use wk_rpc::table::{NODE_SOCKET, Table};
use wk_types::{Daemon, NodeId};

use crate::components::{
    CHANNEL_RAFT_COMPONENT, COMPONENTS, MESSAGE_IDS_COMPONENT, NODE_RAFT_COMPONENT, PEER_PORT_COMPONENT,
    SLOT_RAFT_COMPONENT, STORE_COMPONENT,
};
use crate::config::{Config, RetentionSettings};
use crate::control::{Failover, node_lease};
use crate::fault;
use crate::health_report::report_loop;
use crate::limits::DIVERGENCE_RESET_DELAY;
use crate::metrics::Metrics;
use crate::startup::engine::{Engine, OpenError, StartupStage, wait_for_removal};
use crate::startup::restore::{RestoreError, split_guard};
use crate::startup::{progress, rejoin, standby_table};

/// Environment variable in which the supervisor passes the path of the configuration file.
const CONFIG_FILE_ENV: &str = "WK_CONFIG_FILE";

/// Name and health components of this program.
pub const SPEC: DaemonSpec = DaemonSpec { daemon: Daemon::Cluster, components: &COMPONENTS };

/// Runs the daemon until it has drained. `config_file`: path of the configuration file; `None`: it is in
/// `WK_CONFIG_FILE`, or there is no file.
///
/// # Errors
/// [`Failure`] with the exit code: 75 when the data folder is in use, 78 when data are missing or do not fit the
/// configuration, otherwise 1.
pub async fn run(context: Context, config_file: Option<PathBuf>) -> Result<(), Failure> {
    let mode = context.config().mode;
    let env = wk_config::Env::from_process();
    let config = Config::from_file(context.config());
    let test_duration = |name, default| fault::duration(mode, &env, name).unwrap_or(default);
    let min_age = test_duration(fault::RETENTION_MIN_AGE_ENV, config.retention.min_age);
    let record = wk_config::ProtectionRecord::read(&context.config().data_path());
    let mut config = Config {
        write_delay: fault::WriteDelay::from_env(mode, &env),
        log_buffer_bytes: fault::log_buffer_bytes(mode, &env),
        feature_raise_delay: test_duration(fault::FEATURE_RAISE_DELAY_ENV, config.feature_raise_delay),
        stable_after: test_duration(fault::STABLE_AFTER_ENV, config.stable_after),
        retention: RetentionSettings { min_age, ..config.retention },
        enforced_expire: record.is_ok_and(|record| record.enforced_expire),
        ..config
    };
    config.backup_files.config_file = config_file.or_else(|| env.get(CONFIG_FILE_ENV).map(PathBuf::from));
    if let Err(problems) = config.validate(context.config()) {
        let text: Vec<String> = problems.iter().map(ToString::to_string).collect();
        return Err(Failure::new(Exit::BadConfig, text.join("; ")));
    }
    rejoin::archive_removed_data(&config.dir, &config.raft_dir).map_err(OpenError::Identity).or_else(map_open_error)?;
    // Cancel-safe: in both cases the process ends.
    tokio::select! {
        biased;
        node = wait_for_removal(&config), if config.peers.auto_id => Err(restart_as_new_node(&config, node)),
        result = Box::pin(open_and_serve(&context, &config)) => result,
    }
}

/// Ends the process of a removed node, so that the next one joins with a new id.
fn restart_as_new_node(config: &Config, node: NodeId) -> Failure {
    match rejoin::mark_removed(&config.dir, node) {
        Ok(()) => Failure::new(Exit::Superseded, format!("node {node} was removed: it restarts, and joins again")),
        Err(error) => Failure::new(Exit::Failed, error),
    }
}

async fn open_and_serve(context: &Context, config: &Config) -> Result<(), Failure> {
    let metrics = Metrics::register(context.metrics());
    let wait_status = progress::WaitStatus::new(context);
    let split_found = CancellationToken::new();
    let on_stage = |stage| report_stage(context, &wait_status, &split_found, stage);
    let start_ended = CancellationToken::new();
    let opening = async {
        let result = progress::open(context, config, &wait_status, || Engine::open(config, &metrics, &on_stage)).await;
        start_ended.cancel();
        Ok(result)
    };
    let (result, ()) =
        tokio::try_join!(opening, standby_table::host(context, config.node, &split_found, &start_ended))?;
    let engine = match result {
        Ok(engine) => Arc::new(engine),
        Err(OpenError::NodeRemoved { node }) if config.peers.auto_id => return Err(restart_as_new_node(config, node)),
        Err(error) => return map_open_error(error),
    };
    if config.peers.auto_id {
        wk_config::publish_node_id(context.runtime_dir(), engine.nodes().local_id().0).or_exit(Exit::Failed)?;
    }
    let diverged = discard_diverged_replicas(engine.dispatcher().shards.groups().clone());
    let repair = engine.wait_for_repair();
    // Cancel-safe: in all cases the process ends.
    tokio::select! {
        result = Box::pin(serve(context, config, engine, &metrics)) => result,
        reason = diverged => Err(Failure::new(Exit::Temporary, reason)),
        permitted = repair => permitted.or_exit(Exit::Failed).and(Err(Failure::new(
            Exit::Temporary,
            "a database is damaged: this node restarts, and fetches its data from the other nodes",
        ))),
    }
}

fn report_stage(
    context: &Context,
    wait_status: &progress::WaitStatus,
    split_found: &CancellationToken,
    stage: StartupStage,
) {
    let name = match stage {
        StartupStage::Waiting(reason) => return wait_status.set_reason(reason),
        StartupStage::BesideOtherCluster(reason) => {
            split_found.cancel();
            return wait_status.set_reason(reason);
        }
        StartupStage::PeerPort => PEER_PORT_COMPONENT,
        StartupStage::Store => STORE_COMPONENT,
        StartupStage::NodeRaft => NODE_RAFT_COMPONENT,
        StartupStage::SlotRaft => SLOT_RAFT_COMPONENT,
        StartupStage::ChannelRaft => CHANNEL_RAFT_COMPONENT,
        StartupStage::MessageIds => MESSAGE_IDS_COMPONENT,
    };
    wait_status.set_reason(String::new());
    context.component(name).set_serving();
}

/// Waits until this node is found to have data that the other nodes have lost. Then discards this node's replicas of
/// these groups, and returns the reason for the exit. The next process copies the data of the other nodes.
async fn discard_diverged_replicas(groups: Groups) -> String {
    while !groups.any_diverged() {
        sleep(until_next_tick(PEER_STATE_INTERVAL)).await;
    }
    // Give the other groups time to detect the same problem, so that all affected groups are discarded together.
    sleep(DIVERGENCE_RESET_DELAY).await;
    match groups.mark_diverged_for_reset(unix_ms()).await {
        Ok(()) => {
            "this node has data that the others have lost: it restarts, and replaces its replicas with snapshots of \
             theirs"
                .to_owned()
        }
        Err(err) => format!("this node has data that the others have lost, and cannot record that: {err}"),
    }
}

/// Serves the other daemons until this one has drained.
async fn serve(context: &Context, config: &Config, engine: Arc<Engine>, metrics: &Metrics) -> Result<(), Failure> {
    register_liveness_probe(context, &engine);
    let writes_in_flight = metrics.writes_in_flight().clone();
    let weak_engine = Arc::downgrade(&engine);
    // A stop of the node waits for unsettled work, and so for the shards that are moving to other nodes.
    let leaving_shards =
        move || weak_engine.upgrade().and_then(|engine| engine.failover().map(Failover::leaving_shards));
    context.set_in_flight_source(move || InFlight {
        unsettled: u64::try_from(writes_in_flight.get()).unwrap_or(0) + leaving_shards().unwrap_or(0) as u64,
        ..InFlight::default()
    });

    let shutdown = context.shutdown_token();
    let node_table = wk_rpc::table::watch(context.runtime_dir().join(NODE_SOCKET), &context.instance().to_string(), 0);
    if let Some(reconciler) = engine.reconciler()
        && !context.is_supervised()
        && !context.is_systemd_native()
    {
        // This daemon was started alone, so nobody sends a table of processes.
        reconciler.links().processes().set_table(wk_proto::node::v1::Table::default());
    }
    engine.connect_processes(context.runtime_dir().to_owned());
    node_lease::maintain_lease_file(context, engine.failover(), metrics.cluster.lease_expiries.clone())
        .await
        .or_exit(Exit::Failed)?;
    if let Some(failover) = engine.failover().cloned() {
        context
            .tasks()
            .spawn(shutdown.clone().run_until_cancelled_owned(fail_over_on_node_stop(node_table.clone(), failover)));
    }
    let routes = engine.routes();
    let data_handler = engine.data_service().into_raw_handler();
    let on_shutdown = {
        let engine = Arc::clone(&engine);
        let shutdown = shutdown.clone();
        let context = context.clone();
        async move {
            shutdown.cancelled().await;
            if let Some(failover) = engine.failover() {
                node_lease::announce_stop(&context, failover, is_node_stopping(&node_table.get())).await;
            }
            engine.stop_streams().await;
        }
    };
    // Without the supervisor, under native systemd units, this process hosts the node table. The lock on the data
    // folder ensures that no other process hosts it.
    let table_host =
        if context.is_systemd_native() { Some(TableServer::open(context).or_exit(Exit::Temporary)?) } else { None };
    let serve_table = async {
        match table_host {
            Some(table_host) => table_host.serve(shutdown.clone()).await.or_exit(Exit::Failed),
            None => Ok(()),
        }
    };
    if !shutdown.is_cancelled() {
        split_guard::mark_served(&config.dir).or_exit(Exit::Failed)?;
    }
    context.set_ready();
    let write_refusal_rx = engine.dispatcher().appender.write_gate().subscribe();
    context.tasks().spawn(report_loop(
        context.clone(),
        engine.nodes().clone(),
        write_refusal_rx,
        Arc::clone(&engine.dispatcher().damage),
        metrics.clone(),
    ));
    let serve_link = async { context.serve_link_with(routes, [data_handler], on_shutdown).await.or_exit(Exit::Failed) };
    tokio::try_join!(serve_link, serve_table)?;
    tracing::info!("the local daemons have disconnected, closing the node");
    // The final flush of acknowledged data is not subject to the drain timeout, because the disk may be slow.
    context.set_flushing();
    match Arc::try_unwrap(engine) {
        Ok(engine) => engine.close().await.or_exit(Exit::Failed),
        // Impossible: the server has ended and its future is dropped, so nothing else holds the engine.
        Err(_) => Err(Failure::new(Exit::Bug, "node is still in use after the server has ended")),
    }
}

/// Lets another node take over as soon as the whole node begins to stop.
async fn fail_over_on_node_stop(mut table: NodeTableWatch, failover: Failover) {
    table.wait_for(|table| table.quiescing.then_some(())).await;
    failover.begin_leaving();
}

/// Whether the whole node stops, and not only the cluster daemon.
fn is_node_stopping(table: &Table) -> bool {
    let has_other_daemons = table.instances().any(|row| row.name.daemon != Daemon::Cluster && row.is_dialable());
    table.quiescing || (table.epoch > 0 && !has_other_daemons)
}

/// Reports this daemon as alive only while the threads of its groups respond.
fn register_liveness_probe(context: &Context, engine: &Engine) {
    let probe = engine.dispatcher().shards.groups().thread_probe();
    context.set_liveness_check(move || {
        let probe = probe.clone();
        async move { probe.ping().await }
    });
}

/// Result of a start that did not open the node.
fn map_open_error(error: OpenError) -> Result<(), Failure> {
    match error {
        // The process was asked to stop while it waited for other nodes.
        OpenError::Cancelled => Ok(()),
        error => Err(Failure::new(exit_code_for(&error), error)),
    }
}

/// Exit code of a start that failed.
fn exit_code_for(error: &OpenError) -> Exit {
    match error {
        // A later start may succeed: the cause can go away without an operator.
        OpenError::Identity(IdentityError::Locked { .. })
        | OpenError::Restore(RestoreError::ClockBehind { .. })
        | OpenError::PeerPort { .. } => Exit::Temporary,
        OpenError::Join(JoinError::OwnAddressFound(_)) => Exit::Superseded,
        OpenError::Identity(
            IdentityError::WrongNode { .. } | IdentityError::Damaged { .. } | IdentityError::Missing { .. },
        )
        | OpenError::LostIdentity { .. }
        | OpenError::Damaged(_)
        | OpenError::SlotGroupCount { .. }
        | OpenError::UnsupportedFeatures { .. }
        | OpenError::ClusterIdMismatch { .. }
        | OpenError::Join(JoinError::Refused { .. } | JoinError::SeedIsSelf { .. })
        | OpenError::ForeignSeed { .. }
        | OpenError::EmptyDir(_)
        | OpenError::MissingPeerConfig
        | OpenError::NodeRemoved { .. }
        | OpenError::Store(wk_store::OpenError::FormatMismatch { .. })
        | OpenError::Restore(RestoreError::ForeignRaftLog { .. } | RestoreError::MissingLayout { .. })
        // A restart does not bring the lost data back.
        | OpenError::Store(wk_store::OpenError::LogLoss { .. }) => Exit::BadConfig,
        _ => Exit::Failed,
    }
}
