//! First steps of a start: finds the cluster, and opens the databases and the port for other nodes.

use std::net::Ipv4Addr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use wk_cluster_peer::join::{self, JoinError, JoinOutcome};
use wk_cluster_peer::limits::RECONCILE_INTERVAL;
use wk_cluster_peer::{DataLock, Identity, LinkSettings, PeerLinks};
use wk_cluster_state::cluster::Members;
use wk_os::backoff::Backoff;
use wk_topology::shortage::Shortage;
use wk_types::NodeId;

use super::databases::{self, OpenedStorage};
use super::{OpenError, StartupStage};
use crate::config::Config;
use crate::control::reconciler;
use crate::integrity::DamageRecord;
use crate::limits::STATS_INTERVAL;
use crate::startup::restore::split_guard::{self, Origin};
use crate::startup::{empty_dir, repair, restore};

/// Id of a node until the cluster has assigned one.
const UNASSIGNED: NodeId = NodeId(0);
/// Delays between attempts to open the databases. Each attempt reads the whole log.
const OPEN_RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// Opens the databases of this node. Unless the node is alone, also connects to the other nodes.
pub(super) async fn open_storage_and_links(
    config: &Config,
    on_stage: &impl Fn(StartupStage),
) -> Result<(OpenedStorage, Option<PeerLinks>), OpenError> {
    let (links, cluster_id) = find_cluster(config, on_stage).await?;
    let node = match &links {
        Some(links) => links.node(),
        None => match Identity::read(&config.dir) {
            Some(identity) if config.peers.auto_id => identity.node,
            _ => config.node,
        },
    };
    let config = &Config { node, ..config.clone() };
    let storage = open_or_repair(config, cluster_id, on_stage).await?;
    let members = Members::load(&storage.db).map_err(OpenError::Read)?;
    let identity = &storage.identity;
    let has_peers = members.serving_node().is_some();
    let links = match links {
        Some(links) => links,
        None if config.peers.is_multi_node() => open_links(config, node, &identity.cluster_id, on_stage)?,
        None => {
            on_stage(StartupStage::PeerPort);
            return Ok((storage, None));
        }
    };
    links.set_cluster_id(&identity.cluster_id);
    let serves_alone = members.voters().iter().all(|voter| *voter == config.node) && !identity.joined;
    match Origin::read(&config.dir)? {
        Origin::RestoredUnserved => {
            split_guard::wait_for_peers(&links, &config.peers, |reason| {
                on_stage(StartupStage::BesideOtherCluster(reason))
            })
            .await;
            on_stage(StartupStage::Waiting(String::new()));
        }
        Origin::Regular if serves_alone => check_seed_clusters(config, &links, &identity.cluster_id).await?,
        Origin::Regular | Origin::RestoredServed => {}
    }
    if has_peers {
        storage.damage.set_repair_blocker(String::new());
        // The groups need the votes of these nodes to start.
        links.set_peers(reconciler::peer_addresses(&members, config.node));
    }
    Ok((storage, Some(links)))
}

/// Asks the nodes in `cluster.seed`, and with `auto` those in `cluster.initNodes`, for their cluster id. A node that is
/// about to serve alone refuses to start if a seed belongs to another cluster.
async fn check_seed_clusters(config: &Config, links: &PeerLinks, local_cluster: &str) -> Result<(), OpenError> {
    let peers = &config.peers;
    let init_nodes = if peers.auto_id { peers.init_nodes.as_slice() } else { &[] };
    let seeds = peers.seeds.iter().chain(init_nodes);
    let seeds = seeds.filter(|seed| !peers.is_own_entry(seed, config.node)).map(|seed| seed.addr.to_string());
    let queries = seeds.map(async |seed| (links.cluster_id_at(&seed).await, seed));
    for (response, seed) in join_all(queries).await {
        match response {
            Ok(seed_cluster) if !seed_cluster.is_empty() && seed_cluster != local_cluster => {
                return Err(OpenError::ForeignSeed { seed, dir: config.backup_files.data_dir.clone() });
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

/// Completes if the other nodes say that this node was removed from their cluster, and returns its id. Its own replicas
/// may never show that, because the other nodes no longer send it anything.
pub(crate) async fn wait_for_removal(config: &Config) -> NodeId {
    match find_removal(config).await {
        Some(node) => node,
        None => std::future::pending().await,
    }
}

/// Asks the other nodes until one knows. Returns the id of this node if it was removed.
pub(super) async fn find_removal(config: &Config) -> Option<NodeId> {
    let identity = Identity::read(&config.dir)?;
    let sender = if config.peers.auto_id { UNASSIGNED } else { config.node };
    match open_dial_only_links(LinkSettings { address_file: None, ..link_settings(config, sender) }) {
        Ok(links) => join::was_removed(&links, &config.peers, &identity).await.then_some(identity.node),
        Err(err) => {
            tracing::warn!(err = wk_os::error::error_chain(&err), "cannot ask whether this node is still a member");
            None
        }
    }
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
        address_file: Some(config.dir.join("places")),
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
    let is_empty = empty_dir::is_fresh(config);
    if is_empty {
        empty_dir::check_no_other_data(&config.backup_files)?;
    }
    if !is_empty || config.peers.other_nodes(config.node).next().is_none() {
        let is_own_seed = is_empty && !config.peers.seeds.is_empty();
        return if is_own_seed { Err(JoinError::SeedIsSelf { node: config.node }.into()) } else { Ok((None, None)) };
    }
    let mut node = if config.peers.auto_id { UNASSIGNED } else { config.node };
    loop {
        // The id is part of every handshake, so the links are opened again when it changes.
        let links = open_links(config, node, "", on_stage)?;
        let on_wait = |reason| on_stage(StartupStage::Waiting(reason));
        match join::find_cluster(&links, &config.peers, &config.dir, config.slot_groups, on_wait).await? {
            JoinOutcome::Joined(cluster_id) => return Ok((Some(links), Some(cluster_id))),
            JoinOutcome::Create if node == config.node => return Ok((Some(links), None)),
            JoinOutcome::Create => return Ok((None, None)),
            JoinOutcome::Assigned(assigned) => node = assigned,
        }
    }
}

/// Opens the databases. If one is damaged and this node has others, waits until it may replace it, or until the
/// operator has put the file back.
async fn open_or_repair(
    config: &Config,
    cluster_id: Option<String>,
    on_stage: &impl Fn(StartupStage),
) -> Result<OpenedStorage, OpenError> {
    loop {
        let damage = match open_when_writable(config, cluster_id.as_deref(), on_stage).await {
            Err(OpenError::Damaged(damage)) => damage,
            result => return result,
        };
        let identity = match Identity::read(&config.dir) {
            Some(identity) if config.peers.is_multi_node() && !restore::is_pending(config) => identity,
            _ => return Err(OpenError::Damaged(damage)),
        };
        let links = open_dial_only_links(link_settings(config, config.node))?;
        let mut addresses = links.known_addresses();
        addresses.extend(config.peers.other_nodes(config.node).map(|other| other.addr.to_string()));
        if addresses.is_empty() {
            return Err(OpenError::Damaged(damage));
        }
        let record = DamageRecord::load(config);
        match repair::ask(&links, addresses, &identity).await {
            Ok(()) => {
                record.set_repair_blocker(String::new());
                let _lock = DataLock::acquire(&config.dir)?;
                record.add(&damage);
                repair::begin(&record).map_err(OpenError::Repair)?;
            }
            Err(blocker) => {
                record.set_repair_blocker(blocker);
                on_stage(StartupStage::Waiting(format!("waits for a repair: {damage}. {}", record.remedy())));
                sleep(RECONCILE_INTERVAL).await;
            }
        }
    }
}

/// Opens the databases, and waits as long as a [`Shortage`] prevents that.
async fn open_when_writable(
    config: &Config,
    cluster_id: Option<&str>,
    on_stage: &impl Fn(StartupStage),
) -> Result<OpenedStorage, OpenError> {
    let dirs = [&config.dir, &config.raft_dir];
    let mut backoff = OPEN_RETRY_BACKOFF;
    loop {
        while let Some(reason) = dirs.iter().find_map(|dir| Some(Shortage::detect(dir, 0)?.describe(dir))) {
            // The files of an interrupted backup may be what fills the disk.
            if let Ok(_lock) = DataLock::acquire(&config.dir) {
                crate::backup::remove_temp_files(&config.dir);
            }
            on_stage(StartupStage::Waiting(format!("waits: {reason}")));
            sleep(STATS_INTERVAL).await;
        }
        let owned_config = config.clone();
        let cluster_id = cluster_id.map(str::to_owned);
        let opened = spawn_blocking(move || databases::open(&owned_config, cluster_id.as_deref())).await;
        let opened = opened.map_err(OpenError::BlockingTask)?;
        let cause = opened.as_ref().err().map(|error| wk_os::error::error_chain(error)).unwrap_or_default();
        let Some(shortage) = Shortage::from_error_text(&cause) else { return opened };
        tracing::warn!(cause, "the databases cannot be opened yet");
        let is_in_log = cause.contains(&*config.raft_dir.to_string_lossy());
        let dir = if is_in_log { &config.raft_dir } else { &config.dir };
        on_stage(StartupStage::Waiting(format!("waits: {}", shortage.describe(dir))));
        sleep(backoff.next_delay()).await;
    }
}

/// Opens links that only dial, so that a question to other nodes does not depend on how far the start gets.
fn open_dial_only_links(settings: LinkSettings) -> Result<PeerLinks, OpenError> {
    let listen = (Ipv4Addr::LOCALHOST, 0).into();
    PeerLinks::open(LinkSettings { listen, ..settings }, "")
        .map_err(|source| OpenError::PeerPort { address: listen, source })
}
