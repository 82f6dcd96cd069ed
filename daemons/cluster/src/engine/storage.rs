//! First steps of a start: finds the cluster, and opens the databases and the port for other nodes.

use std::net::Ipv4Addr;

use futures_util::future::join_all;
use tokio::task::spawn_blocking;
use wk_base::clock::unix_ms;
use wk_store::{DataDb, GroupId, Options, RaftDb};
use wk_types::{Bucket, NodeId};

use super::{OpenError, StartupStage};
use crate::backup;
use crate::config::Config;
use crate::ids::recovery;
use crate::node::{DataLock, Identity, Members, NODE_GROUP, empty_folder, reconciler, restore};
use crate::peer::join::{self, JoinError, JoinOutcome};
use crate::peer::{LinkSettings, PeerLinks};

/// Id of a node until the cluster has assigned one.
const UNASSIGNED: NodeId = NodeId(0);

/// Result of the first steps of a start.
pub(super) struct OpenedStorage {
    pub(super) lock: DataLock,
    pub(super) identity: Identity,
    pub(super) db: DataDb,
    pub(super) raft_db: RaftDb,
    /// Groups that have been written to.
    pub(super) groups: Vec<GroupId>,
    pub(super) loss_accepted: bool,
    /// A part of the log is lost here, and other nodes still have it.
    pub(super) log_lost: bool,
}

/// Opens the databases of this node. Unless the node is alone, also connects to the other nodes.
pub(super) async fn open_storage_and_links(
    config: &Config,
    on_stage: &impl Fn(StartupStage),
) -> Result<(OpenedStorage, Option<PeerLinks>), OpenError> {
    let (links, cluster_id) = find_cluster(config, on_stage).await?;
    let stored_id = || Some(Identity::read(&config.folder).filter(|_| config.peers.auto_id)?.node);
    let node = links.as_ref().map(PeerLinks::node).or_else(stored_id).unwrap_or(config.node);
    let config = &Config { node, ..config.clone() };
    let owned_config = config.clone();
    let storage = spawn_blocking(move || open_databases(&owned_config, cluster_id.as_deref()))
        .await
        .map_err(OpenError::BlockingTask)??;
    let members = Members::load(&storage.db).map_err(OpenError::Read)?;
    if members.is_removed(config.node) {
        return Err(OpenError::NodeRemoved { node: config.node });
    }
    let (identity, has_peers) = (&storage.identity, members.serving_node().is_some());
    if (has_peers || identity.joined) && !config.peers.is_multi_node(config.node) {
        return Err(OpenError::MissingPeerConfig);
    }
    let links = match links {
        Some(links) => links,
        None if config.peers.is_multi_node(config.node) => open_links(config, node, &identity.cluster_id, on_stage)?,
        None => {
            on_stage(StartupStage::PeerPort);
            return Ok((storage, None));
        }
    };
    links.set_cluster_id(&identity.cluster_id);
    if members.voters().iter().all(|voter| *voter == config.node) && !identity.joined {
        check_seed_clusters(config, &links, &identity.cluster_id).await?;
    }
    if has_peers {
        // The groups need the votes of these nodes to start.
        links.set_peers(reconciler::peer_addresses(&members, config.node));
    }
    Ok((storage, Some(links)))
}

/// Asks the nodes in `cluster.seed`, and with `auto` those in `cluster.initNodes`, for their cluster id. A node that is
/// about to serve alone refuses to start if a seed belongs to another cluster.
async fn check_seed_clusters(config: &Config, links: &PeerLinks, local_cluster: &str) -> Result<(), OpenError> {
    let peers = &config.peers;
    let seeds = peers.seeds.iter().chain(peers.init_nodes.iter().filter(|_| peers.auto_id));
    let seeds = seeds.filter(|seed| !peers.is_own_entry(seed, config.node)).map(|seed| seed.addr.to_string());
    let queries = seeds.map(async |seed| (links.cluster_id_at(&seed).await, seed));
    for (response, seed) in join_all(queries).await {
        match response {
            Ok(seed_cluster) if !seed_cluster.is_empty() && seed_cluster != local_cluster => {
                return Err(OpenError::ForeignSeed { seed, folder: config.backup_files.data_dir.clone() });
            }
            Ok(_) => {}
            // The nodes of `cluster.initNodes` often start later.
            Err(_) if peers.seeds.is_empty() => {}
            Err(err) => {
                tracing::warn!(seed, %err, "no cluster is found at cluster.seed: this node serves the data that it has")
            }
        }
    }
    Ok(())
}

/// Completes if a node with `cluster.nodeId: auto` was removed from its cluster before this start, and returns its id.
/// Its own replicas may never show that, because the other nodes no longer send it anything.
pub(crate) async fn wait_for_removal(config: &Config) -> NodeId {
    if let Some(identity) = Identity::read(&config.folder).filter(|_| config.peers.auto_id) {
        // These links only dial, so the question does not depend on how far the start gets.
        let listen = (Ipv4Addr::LOCALHOST, 0).into();
        match PeerLinks::open(LinkSettings { listen, address_file: None, ..link_settings(config, UNASSIGNED) }, "") {
            Ok(links) if join::was_removed(&links, &config.peers, &identity).await => return identity.node,
            Ok(_) => {}
            Err(err) => tracing::warn!(%err, "cannot ask whether this node is still a member"),
        }
    }
    std::future::pending().await
}

fn link_settings(config: &Config, node: NodeId) -> LinkSettings {
    let peers = &config.peers;
    LinkSettings {
        node,
        listen: peers.listen.0,
        token: peers.token.clone(),
        insecure: peers.insecure,
        raft_lease: config.raft.election_timeout_max,
        init_nodes: peers.init_nodes.clone(),
        seeds: peers.seeds.clone(),
        server_addr: peers.server_addr.clone(),
        address_file: Some(config.folder.join("places")),
    }
}

/// Opens the port for other nodes.
fn open_links(
    config: &Config,
    node: NodeId,
    cluster_id: &str,
    on_stage: &impl Fn(StartupStage),
) -> Result<PeerLinks, OpenError> {
    let links = PeerLinks::open(link_settings(config, node), cluster_id)
        .map_err(|source| OpenError::PeerPort { address: config.peers.listen.0, source })?;
    on_stage(StartupStage::PeerPort);
    Ok(links)
}

/// If the data folder is empty and other nodes are configured, joins their cluster. Returns the connections to the
/// other nodes, and the id of the joined cluster, if any.
async fn find_cluster(
    config: &Config,
    on_stage: &impl Fn(StartupStage),
) -> Result<(Option<PeerLinks>, Option<String>), OpenError> {
    let is_empty = empty_folder::is_fresh(config);
    if is_empty {
        empty_folder::check_no_other_data(&config.backup_files)?;
    }
    if !is_empty || config.peers.other_nodes(config.node).next().is_none() {
        let is_own_seed = is_empty && !config.peers.seeds.is_empty();
        return if is_own_seed { Err(JoinError::SeedIsSelf { node: config.node }.into()) } else { Ok((None, None)) };
    }
    let mut node = if config.peers.auto_id { UNASSIGNED } else { config.node };
    loop {
        // The id is part of every handshake, so the links are opened again when it changes.
        let links = open_links(config, node, "", on_stage)?;
        match join::find_cluster(&links, config, &|reason| on_stage(StartupStage::Waiting(reason))).await? {
            JoinOutcome::Joined(cluster_id) => return Ok((Some(links), Some(cluster_id))),
            JoinOutcome::Create => return Ok((Some(links).filter(|_| node == config.node), None)),
            JoinOutcome::Assigned(assigned) => node = assigned,
        }
    }
}

/// Takes the lock, reads the identity and opens both databases in parallel. `cluster_id`: id of the cluster that this
/// node has just joined. Blocking.
fn open_databases(config: &Config, cluster_id: Option<&str>) -> Result<OpenedStorage, OpenError> {
    let lock = DataLock::acquire(&config.folder)?;
    let data_folder = config.folder.join("data");
    let options = Options::new(config.cache_bytes).with_write_buffers(config.write_buffer_bytes);
    let mut options = options.with_faults(crate::fault::fault_injector(config.write_delay));
    options.accepted_loss.clone_from(&config.accepted_loss);
    options.disk_reserve_bytes = config.disk_reserve_bytes;
    backup::remove_temp_files(&config.folder);
    restore::finish_restore(config, &options, unix_ms())?;
    let (has_state, has_log) = (data_folder.join("CURRENT").exists(), RaftDb::exists(&config.raft_folder));
    let mut identity = match cluster_id {
        Some(cluster_id) => Identity::create_joined(&config.folder, config.node, cluster_id)?,
        None => Identity::load_or_create(&config.folder, config.node, has_state || has_log)?,
    };
    if !options.accepted_loss.is_empty() {
        tracing::warn!(value = options.accepted_loss, "storage.acceptLogLoss is set: remove it after this start");
    }
    let mut log_lost = false;
    if has_state && !has_log && !RaftDb::is_loss_accepted(&config.raft_folder, &options) {
        // A single node creates no new log here, because the disk with the old log may not be mounted yet.
        let db = DataDb::open(&data_folder, &options).map_err(OpenError::Store)?;
        if !db.applied_groups().map_err(OpenError::Read)?.is_empty() {
            let what = "there is no log, although the state was written with one: is its disk mounted?".into();
            accept_loss_if_replicated(&db, config.node, RaftDb::missing_log_error(&config.raft_folder, what))?;
            log_lost = true;
        }
    }
    let (raft_db, db) = std::thread::scope(|scope| {
        let raft_db = scope.spawn(|| RaftDb::open(&config.raft_folder, &options));
        let db = DataDb::open(&data_folder, &options);
        (raft_db.join(), db)
    });
    let raft_db = raft_db
        .map_err(|_| OpenError::SpawnThreads(std::io::Error::other("a thread that opened a database panicked")))?;
    let db = db.map_err(OpenError::Store)?;
    let raft_db = match raft_db {
        Err(error @ wk_store::OpenError::LogLoss { .. }) => {
            options.accepted_loss = accept_loss_if_replicated(&db, config.node, error)?;
            log_lost = true;
            RaftDb::open(&config.raft_folder, &options)
        }
        result => result,
    };
    let raft_db = raft_db.map_err(OpenError::Store)?;
    if !identity.joined && wk_raft::needs_reset(&raft_db, NODE_GROUP).map_err(OpenError::Read)? {
        // This node has discarded its replica of the node group, including the list of members. Without this step the
        // node would believe that it is alone.
        identity = Identity::create_joined(&config.folder, config.node, &identity.cluster_id)?;
    }
    let mut groups = raft_db.groups().map_err(OpenError::Read)?;
    let loss_accepted = !log_lost && RaftDb::is_loss_accepted(&config.raft_folder, &options);
    if loss_accepted || log_lost {
        // The groups are taken from the state, because a lost log does not list them.
        groups.extend(db.applied_groups().map_err(OpenError::Read)?);
        groups.sort_unstable();
        groups.dedup();
        // The lost log also recorded which message ids were in use.
        recovery::raise_ceiling(
            &raft_db,
            0,
            recovery::scan_newest_id(&db, Bucket::all()).map_err(OpenError::Read)?,
            unix_ms(),
        )
        .map_err(OpenError::Read)?;
    }
    Ok(OpenedStorage { lock, identity, db, raft_db, groups, loss_accepted, log_lost })
}

/// Accepts the loss of a part of the log if other nodes have the data, and returns the value for `accepted_loss`. If
/// there are no other voters, returns `error`.
fn accept_loss_if_replicated(db: &DataDb, node: NodeId, error: wk_store::OpenError) -> Result<String, OpenError> {
    let has_other_voters = Members::load(db).map_err(OpenError::Read)?.voters().into_iter().any(|voter| voter != node);
    match error {
        wk_store::OpenError::LogLoss { folder, what, accept_token } if has_other_voters => {
            tracing::error!(folder = %folder.display(), what, "a part of the raft log is lost: this node fetches it \
                from the others, and does not count as a replica until then");
            Ok(accept_token)
        }
        error => Err(OpenError::Store(error)),
    }
}
