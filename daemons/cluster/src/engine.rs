//! Opens, runs and closes all services of one node. The engine does not depend on local sockets or on the supervisor, so tests can run it in their
//! own process.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::join_all;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use wk_proto::cluster::v1::admin_server::AdminServer;
use wk_proto::cluster::v1::data_server::DataServer;
use wk_proto::cluster::v1::nodes_server::NodesServer;
use wk_raft::{Group, Groups, Network, NoNetwork, ProposeError, RaftOptions};
use wk_rpc::clock::unix_ms;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_store::{DataDb, GroupId, LogWriter, Options, RaftDb, StoreError, WriterOptions};
use wk_types::{Bucket, NodeId};

use crate::append::{Appender, Gate};
use crate::backup::{self, Backups};
use crate::config::Config;
use crate::ids::{IdService, lost};
use crate::limits::{OTHERS_EVERY, READERS, SEARCH_READERS, SLOW_READERS};
use crate::metrics::Metrics;
use crate::node::shards::{GroupParts, GroupsError, open_group};
use crate::node::steward::Nodes;
use crate::node::{
    DataLock, Identity, Layout, Members, NODE_GROUP, NodeMachine, Shards, SharedLayout, Steward, Takeover, channel_group, restored,
    steward, vacant,
};
use crate::peer::join::{self, JoinError};
use crate::peer::{Links, Settings};
use crate::readers::{Priority, Readers};
use crate::retention::{Removal, Walk};
use crate::rpc::admin::AdminService;
use crate::rpc::nodes::NodesService;
use crate::rpc::{DataService, Dispatch};
use crate::upkeep::{self, Upkeep, blocking_flush};

pub use error::OpenError;

mod error;

/// Steps of a start. The store opens first, then the node group, then slot and channel groups together. The service for message ids needs only the
/// store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stage {
    /// The start waits for other nodes of the cluster, for this reason. May be reported several times.
    Waits(String),
    /// The port for other nodes is open, or this node needs none.
    Ingress,
    /// Both databases are open.
    Store,
    /// The node group is open, and the layout of the cluster is known.
    NodeRaft,
    /// All slot groups have recovered. A single node is also their leader by now.
    SlotRaft,
    /// Channel groups with data have recovered. A single node is also their leader by now.
    ChannelRaft,
    /// Message ids can be issued.
    Ids,
}

/// A running node.
#[derive(Debug)]
pub struct Engine {
    dispatch: Arc<Dispatch>,
    backups: Arc<Backups>,
    groups: Groups,
    db: DataDb,
    writer: LogWriter,
    log: RaftDb,
    /// Streams and other work that has to end before the groups close.
    streams: TaskTracker,
    streams_stop: CancellationToken,
    /// Channel group tasks and upkeep.
    tasks: TaskTracker,
    stop: CancellationToken,
    nodes: NodesService,
    takeover: Option<Takeover>,
    _lock: DataLock,
}

/// Result of the first steps of a start.
struct Opened {
    lock: DataLock,
    identity: Identity,
    db: DataDb,
    log: RaftDb,
    /// Groups that have been written to.
    groups: Vec<GroupId>,
    loss_accepted: bool,
    /// A part of the log is lost here, and other nodes still have it.
    log_lost: bool,
}

/// Builds the parts that carry out requests, with their threads.
fn dispatch(config: &Config, metrics: &Metrics, shards: Shards, ids: IdService, gate: &Arc<Gate>) -> io::Result<Dispatch> {
    let slow_readers = Readers::start(SLOW_READERS, Priority::Low)?;
    Ok(Dispatch {
        appender: Appender::new(shards.clone(), Arc::clone(gate), metrics.clone()),
        ids,
        readers: Readers::start(READERS, Priority::Usual)?,
        searchers: Readers::start(SEARCH_READERS, Priority::Low)?,
        lister: Readers::start(1, Priority::Low)?,
        ages: Arc::default(),
        positions: Arc::default(),
        lasts: Arc::default(),
        removal: Removal::new(&shards, &slow_readers, &config.retention, &metrics.retention),
        slow_readers,
        metrics: metrics.clone(),
        shards,
    })
}

impl Engine {
    /// Opens a node (`docs/cluster.md` §4) and calls `reached` at each [`Stage`].
    ///
    /// # Errors
    /// [`OpenError`]. No part of the node keeps running then.
    pub async fn open(config: &Config, metrics: &Metrics, reached: impl Fn(Stage)) -> Result<Self, OpenError> {
        let waits = |why: String| reached(Stage::Waits(why));
        let (opened, links) = open_folders(config, &reached).await?;
        let writer = LogWriter::start(Arc::new(opened.log.clone()), WriterOptions::default()).map_err(OpenError::Threads)?;
        reached(Stage::Store);

        let groups = start_consensus(config, &opened, &writer, links.as_ref())?;
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        let agreed = SharedLayout::default();
        let parts = GroupParts {
            groups: groups.clone(),
            db: opened.db.clone(),
            members: if opened.identity.joined { Vec::new() } else { vec![config.node] },
            metrics: metrics.clone(),
            agreed: agreed.clone(),
            cache_rows: (config.channel_rows / usize::from(config.slot_groups.max(1))).max(64),
            tasks: tasks.clone(),
            stop: stop.clone(),
        };
        let ids = IdService::open(config.node, writer.clone(), &opened.log).map_err(OpenError::Read)?;
        let grouped = async {
            let group = node_group(config, &parts, opened.identity.joined, &waits).await?;
            let layout = agree(config, &parts, &group, &opened.identity).await?;
            reached(Stage::NodeRaft);
            let several = opened.identity.joined || agreed.members().home().is_some();
            let wanted = if several { (0..layout.shards).map(channel_group).collect() } else { opened.groups.clone() };
            let shards = Shards::new(parts, layout);
            // Slot and channel groups are independent, so they open concurrently and share their log syncs.
            let slots = async { shards.open_slots().await.map(|()| reached(Stage::SlotRaft)) };
            let channels = async { shards.open_channels(&wanted).await.map(|()| reached(Stage::ChannelRaft)) };
            tokio::try_join!(slots, channels)?;
            shards.read_epoch().map_err(OpenError::Read)?;
            Ok::<_, OpenError>((shards, group))
        };
        let (shards, node_group) = grouped.await.map_err(|error| explain_loss(error, &config.raft_folder))?;
        reached(Stage::Ids);

        let gate = Arc::new(Gate::default());
        let dispatch = Arc::new(dispatch(config, metrics, shards, ids, &gate).map_err(OpenError::Threads)?);
        tasks.spawn(dispatch.shards.reclaim().clone().run(opened.db.clone(), stop.clone()));
        let upkeep = Upkeep {
            dispatch: Arc::clone(&dispatch),
            writer: writer.clone(),
            log: opened.log.clone(),
            folders: [config.folder.clone(), config.raft_folder.clone()],
            disk_reserve_bytes: config.disk_reserve_bytes,
            gate: Arc::clone(&gate),
        };
        tasks.spawn(upkeep.run(stop.clone()));
        let nodes = Nodes { node: config.node, shards: dispatch.shards.clone(), group: node_group.clone(), agreed: agreed.clone(), gate };
        let nodes = NodesService::start(nodes, links, &config.peers, &tasks, &stop);
        let doubtful = metrics.retention.clock_doubtful.clone();
        tasks.spawn(Walk::new(dispatch.removal.clone(), config.retention.clone(), nodes.steward().cloned(), doubtful).run(stop.clone()));
        let takeover = start_takeover(&nodes, &dispatch.ids, &tasks, &stop);
        tasks.spawn(upkeep::raise_features(node_group, agreed, opened.db.clone(), config.raise_after, stop.clone()));
        tasks.spawn(upkeep::flush_loop(groups.clone(), opened.db.clone(), config.flush_every, metrics.clone(), stop.clone()));
        tracing::info!(node = %config.node, cluster = opened.identity.cluster, slot_groups = config.slot_groups, groups = opened.groups.len(), "node is open");
        Ok(Self {
            dispatch,
            backups: Arc::new(Backups::new(config, metrics.backup.clone())),
            groups,
            db: opened.db,
            writer,
            log: opened.log,
            streams: TaskTracker::new(),
            streams_stop: CancellationToken::new(),
            tasks,
            stop,
            nodes,
            takeover,
            _lock: opened.lock,
        })
    }

    /// Carries out requests.
    pub fn dispatch(&self) -> &Arc<Dispatch> {
        &self.dispatch
    }

    /// Service that reports and manages the nodes of the cluster.
    pub(crate) fn nodes(&self) -> &NodesService {
        &self.nodes
    }

    /// Steward, which keeps copies of the data on other nodes. `None`: this node is alone, and its port is closed.
    pub fn steward(&self) -> Option<&Steward> {
        self.nodes.steward()
    }

    /// Takeover, which decides which node serves. `None`: this node is alone.
    pub fn takeover(&self) -> Option<&Takeover> {
        self.takeover.as_ref()
    }

    /// Connects the other daemons of this node with those of other nodes.
    pub fn connect_processes(&self, runtime: PathBuf) {
        self.streams.spawn(self.nodes.clone().connect_processes(runtime));
    }

    pub fn db(&self) -> &DataDb {
        &self.db
    }

    /// gRPC services for the other daemons of this node.
    pub fn routes(&self) -> Routes {
        let data = DataService::new(Arc::clone(&self.dispatch), self.streams.clone(), self.streams_stop.clone());
        let data = DataServer::new(data).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX);
        let life = (self.streams.clone(), self.streams_stop.clone());
        let admin = AdminService::new(Arc::clone(&self.dispatch), Arc::clone(&self.backups), self.steward().cloned(), life);
        Routes::new(data)
            .add_service(NodesServer::new(self.nodes.clone()))
            .add_service(AdminServer::new(admin).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Stops reading from streams. Requests that were already read are still answered. Returns when no stream is read any more.
    pub async fn stop_streams(&self) {
        self.streams_stop.cancel();
        self.nodes.end_streams();
        self.streams.close();
        self.streams.wait().await;
    }

    /// Closes in order: streams, queued appends, groups, log, flush. Everything acknowledged is in files afterwards, so the next start replays
    /// nothing.
    ///
    /// # Errors
    /// The last flush failed. The log still has all data.
    pub async fn close(self) -> Result<(), StoreError> {
        self.stop_streams().await;
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        let db = self.db.clone();
        let flushed = self.groups.flush_and_purge_last(async || blocking_flush(&db).await).await;
        self.groups.shutdown().await;
        let writer = self.writer.clone();
        if spawn_blocking(move || writer.stop()).await.is_err() {
            tracing::error!("log writer did not stop");
        }
        flushed?;
        // Flushing the rest of the log costs far less than replaying it at the next start.
        let log = self.log;
        spawn_blocking(move || log.flush()).await.unwrap_or(Err(StoreError::Stopped))
    }
}

/// Starts the takeover task, which chooses a new serving node when the current one fails. `None`: this node is alone.
fn start_takeover(nodes: &NodesService, ids: &IdService, tasks: &TaskTracker, stop: &CancellationToken) -> Option<Takeover> {
    let takeover = Takeover::new(nodes.steward()?.clone(), ids.clone());
    tasks.spawn(takeover.clone().run(stop.clone()));
    tasks.spawn(takeover.clone().read_ahead(stop.clone()));
    Some(takeover)
}

/// Starts consensus and lets other nodes reach it.
fn start_consensus(config: &Config, opened: &Opened, writer: &LogWriter, links: Option<&Links>) -> Result<Groups, OpenError> {
    let raft = RaftOptions { accept_log_loss: opened.loss_accepted, log_lost: opened.log_lost, ..config.raft.clone() };
    let network = links.map_or_else(|| Arc::new(NoNetwork) as Arc<dyn Network>, Links::network);
    let groups = Groups::new(config.node, Arc::new(opened.log.clone()), writer.clone(), network, &raft).map_err(OpenError::Raft)?;
    if let Some(links) = links {
        links.serve(groups.clone());
    }
    Ok(groups)
}

/// Converts the error for a raft log that ends before the applied index of the state, which means that acknowledged data are missing. Like the other
/// loss errors, the new error names the folder and tells the operator what to do.
fn explain_loss(error: OpenError, raft_folder: &Path) -> OpenError {
    match error {
        OpenError::Groups(GroupsError::Open { source: source @ wk_raft::OpenError::Behind { .. }, .. }) => {
            OpenError::Store(RaftDb::missing(raft_folder, source.to_string()))
        }
        other => other,
    }
}

/// Opens the databases of this node. Unless the node is alone, also connects to the other nodes.
async fn open_folders(config: &Config, reached: &impl Fn(Stage)) -> Result<(Opened, Option<Links>), OpenError> {
    let (links, cluster) = find_cluster(config, reached).await?;
    let settings = config.clone();
    let opened = spawn_blocking(move || open_databases(&settings, cluster.as_deref())).await.map_err(OpenError::Thread)??;
    let members = Members::stored(&opened.db).map_err(OpenError::Read)?;
    if members.has_left(config.node) {
        return Err(OpenError::TakenOut { node: config.node });
    }
    let (identity, others) = (&opened.identity, members.home().is_some());
    if (others || identity.joined) && !config.peers.wanted(config.node) {
        return Err(OpenError::Unnamed);
    }
    let links = match links {
        Some(links) => links,
        None if config.peers.wanted(config.node) => open_links(config, &identity.cluster, reached)?,
        None => {
            reached(Stage::Ingress);
            return Ok((opened, None));
        }
    };
    links.belong(&identity.cluster);
    if members.voters().iter().all(|voter| *voter == config.node) && !identity.joined {
        ask_seeds(config, &links, &identity.cluster).await?;
    }
    if others {
        // The groups need the votes of these nodes to start.
        links.meet(steward::neighbours(&members, config.node));
    }
    Ok((opened, Some(links)))
}

/// Asks the nodes in `cluster.seed` for their cluster id. A node that is about to serve alone refuses to start if a seed belongs to another cluster.
async fn ask_seeds(config: &Config, links: &Links, ours: &str) -> Result<(), OpenError> {
    let seeds = config.peers.seeds.iter().filter(|seed| seed.id != config.node.0).map(|seed| seed.addr.to_string());
    let asked = seeds.map(async |seed| (links.cluster_at(&seed).await, seed));
    for (answer, seed) in join_all(asked).await {
        match answer {
            Ok(theirs) if !theirs.is_empty() && theirs != ours => {
                return Err(OpenError::Elsewhere { seed, folder: config.beside.data.clone() });
            }
            Ok(_) => {}
            Err(err) => tracing::warn!(seed, %err, "no cluster is found at cluster.seed: this node serves the data that it has"),
        }
    }
    Ok(())
}

/// Opens the port for other nodes.
fn open_links(config: &Config, cluster: &str, reached: &impl Fn(Stage)) -> Result<Links, OpenError> {
    let peers = &config.peers;
    let settings = Settings {
        node: config.node,
        listen: peers.listen.0,
        token: peers.token.clone(),
        insecure: peers.insecure,
        lease: config.raft.election_max,
        list: peers.list.clone(),
        seeds: peers.seeds.clone(),
        server_addr: peers.server_addr.clone(),
        places: Some(config.folder.join("places")),
    };
    let links = Links::open(settings, cluster).map_err(|source| OpenError::Port { address: peers.listen.0, source })?;
    reached(Stage::Ingress);
    Ok(links)
}

/// If the data folder is empty and other nodes are configured, joins their cluster. Returns the connections to the other nodes, and the id of the
/// joined cluster, if any.
async fn find_cluster(config: &Config, reached: &impl Fn(Stage)) -> Result<(Option<Links>, Option<String>), OpenError> {
    let fresh = vacant::is_fresh(config);
    if fresh {
        vacant::look(&config.beside)?;
    }
    if !fresh || config.peers.others(config.node).next().is_none() {
        let misled = fresh && !config.peers.seeds.is_empty();
        return if misled { Err(JoinError::Itself { node: config.node }.into()) } else { Ok((None, None)) };
    }
    let links = open_links(config, "", reached)?;
    let cluster = join::find(&links, config, &|why| reached(Stage::Waits(why))).await?;
    Ok((Some(links), cluster))
}

/// Takes the lock, reads the identity and opens both databases in parallel. `cluster`: id of the cluster that this node has just joined. Blocking.
fn open_databases(config: &Config, cluster: Option<&str>) -> Result<Opened, OpenError> {
    let lock = DataLock::take(&config.folder)?;
    let data_folder = config.folder.join("data");
    let options = Options::new(config.cache_bytes).with_write_buffers(config.write_buffer_bytes);
    let mut options = options.with_faults(crate::fault::faults(config.write_delay));
    options.accepted_loss.clone_from(&config.accepted_loss);
    options.disk_reserve_bytes = config.disk_reserve_bytes;
    backup::forget(&config.folder);
    restored::first_start(config, &options, unix_ms())?;
    let (has_state, has_log) = (data_folder.join("CURRENT").exists(), RaftDb::exists(&config.raft_folder));
    let mut identity = match cluster {
        Some(cluster) => Identity::join(&config.folder, config.node, cluster)?,
        None => Identity::load_or_create(&config.folder, config.node, has_state || has_log)?,
    };
    if !options.accepted_loss.is_empty() {
        tracing::warn!(value = options.accepted_loss, "storage.acceptLogLoss is set: take it out after this start");
    }
    let mut log_lost = false;
    if has_state && !has_log && !RaftDb::loss_accepted(&config.raft_folder, &options) {
        // A single node creates no new log here, because the disk with the old log may not be mounted yet.
        let db = DataDb::open(&data_folder, &options).map_err(OpenError::Store)?;
        if !db.applied_groups().map_err(OpenError::Read)?.is_empty() {
            let what = "there is no log, although the state was written with one: is its disk mounted?".into();
            get_again(&db, config.node, RaftDb::missing(&config.raft_folder, what))?;
            log_lost = true;
        }
    }
    let (log, db) = std::thread::scope(|scope| {
        let log = scope.spawn(|| RaftDb::open(&config.raft_folder, &options));
        let db = DataDb::open(&data_folder, &options);
        (log.join(), db)
    });
    let log = log.map_err(|_| OpenError::Threads(std::io::Error::other("a thread that opened a database panicked")))?;
    let db = db.map_err(OpenError::Store)?;
    let log = match log {
        Err(error @ wk_store::OpenError::Loss { .. }) => {
            options.accepted_loss = get_again(&db, config.node, error)?;
            log_lost = true;
            RaftDb::open(&config.raft_folder, &options)
        }
        opened => opened,
    };
    let log = log.map_err(OpenError::Store)?;
    if !identity.joined && wk_raft::is_given_up(&log, NODE_GROUP).map_err(OpenError::Read)? {
        // This node has discarded its copy of the node group, including the list of members. Without this step the node would believe that it is
        // alone.
        identity = Identity::join(&config.folder, config.node, &identity.cluster)?;
    }
    let mut groups = log.groups().map_err(OpenError::Read)?;
    let loss_accepted = !log_lost && RaftDb::loss_accepted(&config.raft_folder, &options);
    if loss_accepted || log_lost {
        // The groups are taken from the state, because a lost log does not list them.
        groups.extend(db.applied_groups().map_err(OpenError::Read)?);
        groups.sort_unstable();
        groups.dedup();
        // The lost log also recorded which message ids were in use.
        lost::begin_anew(&log, 0, lost::newest(&db, Bucket::all()).map_err(OpenError::Read)?, unix_ms()).map_err(OpenError::Read)?;
    }
    Ok(Opened { lock, identity, db, log, groups, loss_accepted, log_lost })
}

/// Accepts the loss of a part of the log if other nodes have the data, and returns the value for `accepted_loss`. If there are no other voters,
/// returns `error`.
fn get_again(db: &DataDb, node: NodeId, error: wk_store::OpenError) -> Result<String, OpenError> {
    let others = Members::stored(db).map_err(OpenError::Read)?.voters().into_iter().any(|voter| voter != node);
    match error {
        wk_store::OpenError::Loss { folder, what, accept } if others => {
            tracing::error!(folder = %folder.display(), what, "a part of the raft log is lost: this node fetches it from the others, and does not count as a copy until then");
            Ok(accept)
        }
        error => Err(OpenError::Store(error)),
    }
}

/// Opens the node group. A node that joins waits here for a snapshot of the group, without a time limit.
async fn node_group(config: &Config, parts: &GroupParts, joined: bool, waits: &impl Fn(String)) -> Result<Group, OpenError> {
    let machine = Box::new(NodeMachine::new(parts.db.clone(), parts.agreed.clone()));
    if !joined && Members::stored(&parts.db).map_err(OpenError::Read)?.home().is_none() {
        return Ok(open_group(parts, NODE_GROUP, machine).await?);
    }
    let group = open_group(&GroupParts { members: Vec::new(), ..parts.clone() }, NODE_GROUP, machine).await?;
    // The leader adds a new node and sends it the state.
    while timeout(OTHERS_EVERY, parts.agreed.has(config.node)).await.is_err() {
        waits("waits for a copy of the data from the serving node: run `wkctl nodes` on that node to see why it is delayed".to_owned());
    }
    Ok(group)
}

/// Reads the layout of the cluster, or proposes one for a new cluster, and checks that this node fits it.
async fn agree(config: &Config, parts: &GroupParts, group: &Group, identity: &Identity) -> Result<Layout, OpenError> {
    if parts.agreed.get().is_none() {
        let fresh = Layout::fresh(&identity.cluster, config.slot_groups);
        group.propose(fresh.bootstrap()).await.map_err(OpenError::Bootstrap)?;
    }
    let layout = parts.agreed.get().ok_or(OpenError::Bootstrap(ProposeError::UnknownOutcome))?;
    if *layout.cluster != *identity.cluster {
        return Err(OpenError::MixedUp { file: identity.cluster.clone(), state: layout.cluster.into() });
    }
    if layout.features > crate::node::machine::FEATURE_VERSION {
        return Err(OpenError::Features { found: layout.features, known: crate::node::machine::FEATURE_VERSION });
    }
    if layout.shards != config.slot_groups {
        return Err(OpenError::SlotGroups { wanted: config.slot_groups, found: layout.shards, folder: config.folder.clone() });
    }
    Ok(layout)
}
