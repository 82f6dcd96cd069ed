//! Opens, runs and closes all services of one node. The engine does not depend on local sockets or on the supervisor,
//! so tests can run it in their own process.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use wk_cluster_peer::{DataLock, Identity, PeerCalls, PeerLinks};
use wk_cluster_state::cluster::{ClusterLayout, ClusterState, Members, NodeStateMachine};
use wk_cluster_state::flush::blocking_flush;
use wk_cluster_state::group::{NODE_GROUP, channel_group_id};
use wk_proto::cluster::v1::admin_server::AdminServer;
use wk_proto::cluster::v1::nodes_server::NodesServer;
use wk_raft::{Group, Groups, Network, NoNetwork, ProposeError, RaftOptions};
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_store::{DataDb, GroupId, LogWriter, RaftDb, StoreError, WriterOptions};

use super::repair;
use crate::backup::Backups;
use crate::config::Config;
use crate::control::local_node::LocalNode;
use crate::control::{Failover, GroupSampler, Reconciler, ReplicaSample, cpu_probe, placement};
use crate::dispatch::{DataService, Dispatcher, TextSearchPool};
use crate::groups::Shards;
use crate::groups::append::{Appender, WriteGate};
use crate::groups::ids::IdService;
use crate::groups::shards::{GroupContext, open_group};
use crate::integrity::{DamageRecord, Scrubber};
use crate::last_backup::LastBackup;
use crate::limits::{READER_THREADS, SEARCH_THREADS, SLOW_READER_THREADS};
use crate::maintenance::{self, Maintenance};
use crate::metrics::Metrics;
use crate::read_pool::{Priority, ReadPool};
use crate::retention::{CountBackfiller, Expirer, Remover, Sweeper};
use crate::routing::{Barrier, Forwarder, OverdueShards};
use crate::rpc::admin::AdminService;
use crate::rpc::locks::LocksService;
use crate::rpc::nodes::NodesService;

use databases::OpenedStorage;
pub use error::OpenError;
use storage::open_storage_and_links;
pub(crate) use storage::wait_for_removal;

mod databases;
mod error;
mod inspection;
mod log_loss;
mod snapshot_wait;
mod storage;

/// Steps of a start. The store opens first, then the node group, then slot and channel groups together. The service for
/// message ids needs only the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartupStage {
    /// The start waits for other nodes or for its disk, for this reason. May be reported several times. The text
    /// begins with "waits", because readers put a subject before it. Empty: the wait has ended.
    Waiting(String),
    /// Like `Waiting`, for a restored node that has found another cluster. The data folder is locked.
    BesideOtherCluster(String),
    /// The port for other nodes is open, or this node needs none.
    PeerPort,
    /// Both databases are open.
    Store,
    /// The node group is open, and the layout of the cluster is known.
    NodeRaft,
    /// All slot groups have recovered. A single node is also their leader by now.
    SlotRaft,
    /// Channel groups with data have recovered. A single node is also their leader by now.
    ChannelRaft,
    /// Message ids can be issued.
    MessageIds,
}

/// A running node.
#[derive(Debug)]
pub struct Engine {
    dispatcher: Arc<Dispatcher>,
    backups: Arc<Backups>,
    scrubber: Arc<Scrubber>,
    identity: Identity,
    groups: Groups,
    db: DataDb,
    log_writer: LogWriter,
    raft_db: RaftDb,
    /// Streams and other work that has to end before the groups close.
    stream_tasks: TaskTracker,
    streams_stop: CancellationToken,
    /// Channel group tasks and maintenance.
    tasks: TaskTracker,
    stop: CancellationToken,
    nodes: NodesService,
    locks: LocksService,
    failover: Option<Failover>,
    _lock: DataLock,
}

/// Builds the parts that carry out requests, with their threads. `peers`: `None` if this node is alone.
fn start_dispatcher(
    config: &Config,
    context: &GroupContext,
    (shards, id_service): (Shards, IdService),
    (write_gate, damage): (&Arc<WriteGate>, &Arc<DamageRecord>),
    peers: Option<PeerCalls>,
) -> io::Result<Arc<Dispatcher>> {
    let GroupContext { metrics, tasks, stop, .. } = context;
    let slow_read_pool = ReadPool::start(SLOW_READER_THREADS, Priority::Low)?;
    let forwarder = Forwarder::new(shards.clone(), peers.clone(), metrics.cluster.forwarded_requests.clone());
    let remover =
        Remover::new(shards.clone(), slow_read_pool.clone(), forwarder.clone(), &config.retention, &metrics.retention);
    let overdue = Arc::new(OverdueShards::new(shards.clone()));
    let dispatcher = Arc::new(Dispatcher {
        appender: Appender::new(shards.clone(), Arc::clone(write_gate), metrics.clone()),
        mark_queues: (0..shards.shard_count()).map(|_| Default::default()).collect(),
        id_service,
        read_pool: ReadPool::start(READER_THREADS, Priority::Normal)?,
        search_pool: ReadPool::start(SEARCH_THREADS, Priority::Low)?,
        text_search_pool: TextSearchPool::start()?,
        list_pool: ReadPool::start(1, Priority::Low)?,
        age_cache: Arc::default(),
        read_positions: Arc::default(),
        activity_cache: Arc::default(),
        request_fault: config.request_fault.clone(),
        remover,
        barrier: peers.clone().map(|peers| Arc::new(Barrier::new(shards.clone(), peers, metrics.cluster.clone()))),
        overdue,
        forwarder,
        damage: Arc::clone(damage),
        slow_read_pool,
        metrics: metrics.clone(),
        shards,
    });
    tasks.spawn(dispatcher.shards.reclaimer().clone().run(context.db.clone(), stop.clone()));
    if let Some(peers) = peers
        && let Some(barrier) = dispatcher.barrier.clone()
    {
        peers.set_handler(Arc::<Dispatcher>::downgrade(&dispatcher));
        tasks.spawn(stop.clone().run_until_cancelled_owned(async move { barrier.run().await }));
    }
    Ok(dispatcher)
}

/// Opens the node group, and then the groups of all shards.
async fn open_groups(
    config: &Config,
    context: &GroupContext,
    storage: &OpenedStorage,
    on_stage: &impl Fn(StartupStage),
) -> Result<(Shards, Group), OpenError> {
    let on_waiting = |reason: String| on_stage(StartupStage::Waiting(reason));
    let node_group = open_node_group(config, context, storage.identity.joined, &on_waiting).await?;
    let layout = agree_on_layout(config, context, &node_group, &storage.identity).await?;
    on_stage(StartupStage::NodeRaft);
    let members = context.cluster_state.members();
    let is_multi_node = storage.identity.joined || members.serving_node().is_some();
    let is_needed = |id: &GroupId| storage.groups.contains(id) || (is_multi_node && members.keeps(config.node, *id));
    let channel_groups: Vec<GroupId> = (0..layout.shard_count).map(channel_group_id).filter(is_needed).collect();
    let shards = Shards::new(context.clone(), layout);
    // Slot and channel groups are independent, so they open concurrently and share their log syncs.
    let slot_groups = async { shards.open_slot_groups().await.map(|()| on_stage(StartupStage::SlotRaft)) };
    let channels =
        async { shards.open_channel_groups(&channel_groups).await.map(|()| on_stage(StartupStage::ChannelRaft)) };
    tokio::try_join!(slot_groups, channels)?;
    shards.refresh_content_epoch().map_err(OpenError::Read)?;
    Ok((shards, node_group))
}

impl Engine {
    /// Opens a node (`docs/internals/replication.md` §4) and calls `on_stage` at each [`StartupStage`].
    ///
    /// # Errors
    /// [`OpenError`]. No part of the node keeps running then.
    pub async fn open(config: &Config, metrics: &Metrics, on_stage: impl Fn(StartupStage)) -> Result<Self, OpenError> {
        let (storage, links) = open_storage_and_links(config, &on_stage).await?;
        let config = &Config { node: storage.identity.node, ..config.clone() };
        let log_writer = LogWriter::start(Arc::new(storage.raft_db.clone()), WriterOptions::default())
            .map_err(OpenError::SpawnThreads)?;
        on_stage(StartupStage::Store);

        let groups = start_consensus(config, &storage, &log_writer, links.as_ref())?;
        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();
        let cluster_state = ClusterState::default();
        links.iter().for_each(|links| links.set_cluster_state(cluster_state.clone()));
        let group_context = GroupContext {
            groups: groups.clone(),
            db: storage.db.clone(),
            initial_members: if storage.identity.joined { Vec::new() } else { vec![config.node] },
            metrics: metrics.clone(),
            cluster_state: cluster_state.clone(),
            enforced_expire: config.enforced_expire,
            cache_rows_max: (config.channel_cache_rows / usize::from(config.slot_groups.max(1))).max(64),
            tasks: tasks.clone(),
            stop: stop.clone(),
        };
        let ids = IdService::open(config.node, log_writer.clone(), &storage.raft_db).map_err(OpenError::Read)?;
        let (shards, node_group) = open_groups(config, &group_context, &storage, &on_stage).await?;
        on_stage(StartupStage::MessageIds);

        let write_gate = Arc::new(WriteGate::default());
        let peers = links.as_ref().map(PeerLinks::calls);
        let dispatcher = start_dispatcher(config, &group_context, (shards, ids), (&write_gate, &storage.damage), peers)
            .map_err(OpenError::SpawnThreads)?;
        let maintenance = Maintenance {
            dispatcher: Arc::clone(&dispatcher),
            log_writer: log_writer.clone(),
            raft_db: storage.raft_db.clone(),
            dirs: [config.dir.clone(), config.raft_dir.clone()],
            disk_reserve_bytes: config.disk_reserve_bytes,
            write_gate: Arc::clone(&write_gate),
        };
        tasks.spawn(maintenance.run(stop.clone()));
        let local_node = LocalNode {
            node: config.node,
            shards: dispatcher.shards.clone(),
            node_group: node_group.clone(),
            cluster_state: cluster_state.clone(),
            write_gate,
            damage: Arc::clone(&storage.damage),
            last_backup: LastBackup::open(&config.dir, metrics.last_backup_time.clone()).into(),
            replica_sampler: GroupSampler::new(ReplicaSample::read).into(),
            fallbacks: watch::Sender::default(),
        };
        let fallbacks = local_node.fallbacks.subscribe();
        let nodes = NodesService::start(local_node.clone(), links, &config.peers, &tasks, &stop);
        let backups = Arc::new(Backups::new(config, Arc::clone(&local_node.last_backup)));
        let locks = LocksService::start(local_node, nodes.reconciler().cloned(), metrics.locks.clone(), &tasks, &stop);
        let databases = (storage.db.clone(), storage.raft_db.clone());
        let scrubber = Arc::new(Scrubber::new(config, databases, storage.damage, metrics.last_scrub_time.clone()));
        tasks.spawn(Arc::clone(&scrubber).run(config.scrub, stop.clone()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&scrubber).watch_protected_files()));
        let failover = start_cluster_tasks(config, &nodes, (&dispatcher, &backups), &tasks, &stop);
        start_housekeeping(config, &group_context, &dispatcher, node_group, nodes.reconciler(), fallbacks);
        tracing::info!(node = %config.node, cluster = storage.identity.cluster_id, slot_groups = config.slot_groups,
            groups = storage.groups.len(), "node is open");
        Ok(Self {
            dispatcher,
            backups,
            scrubber,
            identity: storage.identity,
            groups,
            db: storage.db,
            log_writer,
            raft_db: storage.raft_db,
            stream_tasks: TaskTracker::new(),
            streams_stop: CancellationToken::new(),
            tasks,
            stop,
            nodes,
            locks,
            failover,
            _lock: storage.lock,
        })
    }

    /// Carries out requests.
    pub fn dispatcher(&self) -> &Arc<Dispatcher> {
        &self.dispatcher
    }

    /// Service that reports and manages the nodes of the cluster.
    pub(crate) fn nodes(&self) -> &NodesService {
        &self.nodes
    }

    /// Keeps replicas of the data on other nodes. `None`: this node is alone, and its port is closed.
    pub fn reconciler(&self) -> Option<&Reconciler> {
        self.nodes.reconciler()
    }

    /// Waits until a database is damaged, and the other nodes can replace it. The process must then end, and the next
    /// one discards that database. The future does not keep the engine alive.
    pub fn wait_for_repair(&self) -> impl Future<Output = io::Result<()>> + use<> {
        let reconciler = self.reconciler().cloned();
        let identity = self.identity.clone();
        let stop = self.streams_stop.clone();
        async move {
            if let Some(reconciler) = reconciler
                && let Some(result) =
                    stop.run_until_cancelled(repair::wait_for_permission(&reconciler, &identity)).await
            {
                return result;
            }
            std::future::pending().await
        }
    }

    /// Decides which node serves. `None`: this node is alone.
    pub fn failover(&self) -> Option<&Failover> {
        self.failover.as_ref()
    }

    /// Connects the other daemons of this node with those of other nodes, and this daemon with its supervisor.
    pub fn connect_processes(&self, runtime_dir: PathBuf) {
        self.stream_tasks.spawn(self.nodes.clone().sync_with_supervisor(runtime_dir.clone()));
        self.stream_tasks.spawn(self.nodes.clone().connect_processes(runtime_dir));
    }

    pub fn db(&self) -> &DataDb {
        &self.db
    }

    /// Service for the requests of the message path.
    pub fn data_service(&self) -> DataService {
        DataService::new(Arc::clone(&self.dispatcher), self.stream_tasks.clone(), self.streams_stop.clone())
    }

    /// gRPC services for the other daemons of this node.
    pub fn routes(&self) -> Routes {
        let tasks = self.stream_tasks.clone();
        let stop = self.streams_stop.clone();
        let admin = AdminService::new(
            Arc::clone(&self.dispatcher),
            Arc::clone(&self.backups),
            Arc::clone(&self.scrubber),
            self.reconciler().cloned(),
            tasks,
            stop,
        );
        Routes::new(NodesServer::new(self.nodes.clone()))
            .add_service(self.locks.clone().into_server())
            .add_service(AdminServer::new(admin).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Stops reading from streams. Requests that were already read are still answered. Returns when no stream is read
    /// any more.
    pub async fn stop_streams(&self) {
        self.streams_stop.cancel();
        self.nodes.end_streams();
        self.stream_tasks.close();
        self.stream_tasks.wait().await;
    }

    /// Closes in order: streams, queued appends, groups, log, flush. Everything acknowledged is in files afterwards, so
    /// the next start replays nothing.
    ///
    /// # Errors
    /// The last flush failed. The log still has all data.
    pub async fn close(self) -> Result<(), StoreError> {
        self.stop_streams().await;
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        let db = self.db.clone();
        let flushed = self.groups.final_flush_and_purge(async || blocking_flush(&db).await).await;
        self.groups.shutdown().await;
        let log_writer = self.log_writer.clone();
        if spawn_blocking(move || log_writer.stop()).await.is_err() {
            tracing::error!("log writer did not stop");
        }
        flushed?;
        // Flushing the rest of the log costs far less than replaying it at the next start.
        let raft_db = self.raft_db;
        spawn_blocking(move || raft_db.flush()).await.unwrap_or(Err(StoreError::Stopped))
    }
}

/// Starts the tasks that remove old messages, enable new features and flush the state.
fn start_housekeeping(
    config: &Config,
    context: &GroupContext,
    dispatcher: &Dispatcher,
    node_group: Group,
    reconciler: Option<&Reconciler>,
    fallbacks: watch::Receiver<Vec<String>>,
) {
    let GroupContext { groups, db, metrics, cluster_state, tasks, stop, .. } = context.clone();
    let sweeper = Sweeper::new(
        dispatcher.remover.clone(),
        config.retention.clone(),
        reconciler.cloned(),
        dispatcher.barrier.clone(),
        metrics.retention.clock_suspect.clone(),
    );
    tasks.spawn(sweeper.run(stop.clone()));
    let expirer = Expirer {
        remover: dispatcher.remover.clone(),
        reconciler: reconciler.cloned(),
        barrier: dispatcher.barrier.clone(),
        overdue: Arc::clone(&dispatcher.overdue),
        dir: config.dir.clone(),
    };
    tasks.spawn(stop.clone().run_until_cancelled_owned(Box::pin(expirer.run())));
    let write_gate = Arc::clone(dispatcher.appender.write_gate());
    let backfiller = CountBackfiller { remover: dispatcher.remover.clone(), write_gate };
    tasks.spawn(stop.clone().run_until_cancelled_owned(Box::pin(backfiller.run())));
    let delay = config.feature_raise_delay;
    tasks.spawn(maintenance::raise_features(node_group, cluster_state, db.clone(), delay, fallbacks, stop.clone()));
    tasks.spawn(maintenance::flush_loop(groups, db, config.flush_interval, metrics, stop));
}

/// Starts the tasks that choose the serving node, the leaders, the owners and the replicas of the shards, and the one
/// that contributes to the backups of other nodes. `None`: this node is alone.
fn start_cluster_tasks(
    config: &Config,
    nodes: &NodesService,
    (dispatcher, backups): (&Arc<Dispatcher>, &Arc<Backups>),
    tasks: &TaskTracker,
    stop: &CancellationToken,
) -> Option<Failover> {
    let reconciler = nodes.reconciler()?;
    tasks.spawn(reconciler.clone().maintain_replicas(stop.clone()));
    let cleanup = repair::remove_old_files_when_repaired(reconciler.clone(), config.disk_reserve_bytes);
    tasks.spawn(stop.clone().run_until_cancelled_owned(cleanup));
    let backup_conns = reconciler.links().calls().accept_backups();
    tasks.spawn(Arc::clone(backups).serve_other_nodes(backup_conns, Arc::clone(dispatcher), stop.clone()));
    let follow_backups = {
        let reconciler = reconciler.clone();
        async move { Arc::clone(&reconciler.local().last_backup).follow_peers(reconciler.links()).await }
    };
    tasks.spawn(stop.clone().run_until_cancelled_owned(follow_backups));
    let failover = Failover::new(reconciler.clone(), dispatcher.id_service.clone());
    tasks.spawn(failover.clone().run(stop.clone()));
    tasks.spawn(failover.clone().track_newest_id(stop.clone()));
    tasks.spawn(stop.clone().run_until_cancelled_owned(cpu_probe::run(failover.reconciler().clone())));
    let placement = placement::run(failover.reconciler().clone(), config.stable_after);
    tasks.spawn(stop.clone().run_until_cancelled_owned(placement));
    Some(failover)
}

/// Starts consensus and lets other nodes reach it.
fn start_consensus(
    config: &Config,
    storage: &OpenedStorage,
    log_writer: &LogWriter,
    links: Option<&PeerLinks>,
) -> Result<Groups, OpenError> {
    let raft =
        RaftOptions { accept_log_loss: storage.loss_accepted, log_lost: storage.log_lost, ..config.raft.clone() };
    let network = links.map_or_else(|| Arc::new(NoNetwork) as Arc<dyn Network>, PeerLinks::network);
    let groups = Groups::new(config.node, Arc::new(storage.raft_db.clone()), log_writer.clone(), network, &raft)
        .map_err(OpenError::Raft)?;
    if let Some(links) = links {
        links.set_groups(groups.clone());
    }
    Ok(groups)
}

/// Opens the node group. A node that joins waits here for a snapshot of the group, without a time limit.
async fn open_node_group(
    config: &Config,
    group_context: &GroupContext,
    joined: bool,
    on_waiting: &impl Fn(String),
) -> Result<Group, OpenError> {
    let machine = Box::new(NodeStateMachine::new(group_context.db.clone(), group_context.cluster_state.clone()));
    if !joined && Members::load(&group_context.db).map_err(OpenError::Read)?.serving_node().is_none() {
        return Ok(open_group(group_context, NODE_GROUP, machine).await?);
    }
    let group =
        open_group(&GroupContext { initial_members: Vec::new(), ..group_context.clone() }, NODE_GROUP, machine).await?;
    snapshot_wait::wait_for_membership(config, &group_context.cluster_state, on_waiting).await?;
    Ok(group)
}

/// Reads the layout of the cluster, or proposes one for a new cluster, and checks that this node fits it.
async fn agree_on_layout(
    config: &Config,
    group_context: &GroupContext,
    group: &Group,
    identity: &Identity,
) -> Result<ClusterLayout, OpenError> {
    if group_context.cluster_state.layout().is_none() {
        let initial = ClusterLayout::new(&identity.cluster_id, config.slot_groups);
        group.propose(initial.bootstrap_command()).await.map_err(OpenError::Bootstrap)?;
    }
    let layout = group_context.cluster_state.layout().ok_or(OpenError::Bootstrap(ProposeError::UnknownOutcome))?;
    inspection::check_layout(config, &layout, identity).map(|()| layout)
}
