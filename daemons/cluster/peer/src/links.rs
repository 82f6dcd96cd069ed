//! The port for other nodes, the connections to them, and the thread that runs them.
//!
//! - [`dialer`], [`parallel_dial`], [`connect`] and [`client`]: outgoing connections;
//! - [`listener`], [`acceptor`] and [`server`]: incoming connections;
//! - [`snapshot`]: snapshots of groups; [`forwarding`]: read barriers and forwarded writes; [`tunnel`] and
//!   [`tunnel_dialer`]: connections to processes on other nodes;
//! - [`address_book`]: addresses of the nodes; [`duplicate_node`]: two machines with the same node id;
//! - [`probe`]: the cluster to which a configured node belongs.

mod acceptor;
mod address_book;
mod client;
mod connect;
mod dialer;
mod duplicate_node;
pub(crate) mod forwarding;
mod listener;
mod parallel_dial;
pub(crate) mod probe;
mod server;
mod snapshot;
pub mod tunnel;
mod tunnel_dialer;

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use wk_cluster_state::cluster::{ClusterState, Members};
use wk_config::{ClusterTokens, HostPort, PeerNode};
use wk_os::clock::unix_ms;
use wk_proto::peer::v1::{self as pb, Purpose};
use wk_raft::{Groups, Network};
use wk_rpc::limits::RECONNECT_BACKOFF;
use wk_types::NodeId;

use crate::handshake::HandshakeError;
use crate::limits::UNREACHABLE_AFTER;
use crate::processes::ProcessDirectory;
use crate::tls::TlsContext;
use crate::tracker::{PeerStatus, PeerTracker};

use acceptor::accept_loop;
use address_book::AddressBook;
use client::{PeerNetwork, RpcClient};
use duplicate_node::Incarnations;
use forwarding::{ForwardServer, PeerCalls};
use snapshot::SnapshotLimiter;
use tunnel::{RemoteProcessId, Tunnels};
use tunnel_dialer::TunnelDialer;

/// Configuration of the connections to other nodes.
#[derive(Debug, Clone)]
pub struct LinkSettings {
    pub node: NodeId,
    /// `cluster.addr`.
    pub listen: SocketAddr,
    /// `cluster.token`. Without one, every handshake fails.
    pub token: ClusterTokens,
    /// `cluster.insecure`: connections are not encrypted.
    pub insecure: bool,
    /// `raft.electionMax`.
    pub raft_lease: Duration,
    /// `cluster.initNodes`.
    pub init_nodes: Vec<PeerNode>,
    /// `cluster.seed`.
    pub seeds: Vec<PeerNode>,
    /// `cluster.serverAddr`.
    pub server_addr: Option<HostPort>,
    /// File in which the addresses of other nodes are saved for the next process. `None`: they are not saved.
    pub address_file: Option<PathBuf>,
}

/// Another node with its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerAddress {
    pub node: NodeId,
    /// `host:port`.
    pub address: String,
}

/// Requests of other nodes that other parts of the daemon answer.
pub trait PeerHandler: Send + Sync + 'static {
    /// Answers a node that asks to join.
    fn join(&self, request: pb::JoinRequest) -> BoxFuture<'static, pb::JoinReply>;
    /// Proposes a command of the node group for another node. `None`: this node does not lead the group.
    fn propose(&self, command: Bytes) -> BoxFuture<'static, Option<Bytes>>;
    /// Carries out a step of a forced removal. `None`: it has failed.
    fn recover(&self, request: pb::RecoveryRequest) -> BoxFuture<'static, Option<pb::RecoveryReply>>;
    /// State of this node, to be sent to the others.
    fn local_state(&self) -> pb::State;
}

/// The port for other nodes, with all connections. Its thread ends when this value is dropped.
pub struct PeerLinks {
    shared: Arc<SharedLinkState>,
    thread: Option<JoinHandle<()>>,
}

/// State that all connections share.
struct SharedLinkState {
    settings: LinkSettings,
    /// Address on which this node listens.
    listen_addr: SocketAddr,
    tls: Option<TlsContext>,
    /// Id of the cluster. Empty: this node has no cluster yet.
    cluster_id: Mutex<String>,
    /// All other members. `None`: they are not known yet.
    peers: watch::Sender<Option<Vec<PeerAddress>>>,
    /// Further addresses at which other nodes may be reached.
    address_book: watch::Sender<AddressBook>,
    tracker: Mutex<PeerTracker>,
    /// Connections on which this node sends requests to others.
    clients: Mutex<HashMap<NodeId, RpcClient>>,
    /// Connections on which other nodes send requests to this one.
    inbound_conns: Mutex<HashMap<NodeId, InboundConn>>,
    snapshot_limiter: SnapshotLimiter,
    processes: ProcessDirectory,
    tunnels: Tunnels,
    tunnel_dialer: TunnelDialer,
    incarnations: Incarnations,
    forward_server: ForwardServer,
    cluster_state: OnceLock<ClusterState>,
    /// See [`PeerLinks::shift_clock`].
    clock_shift_ms: AtomicI64,
    /// Removed when the links close. Otherwise the groups and this value would keep each other alive.
    groups: Mutex<Option<Groups>>,
    handler: OnceLock<Arc<dyn PeerHandler>>,
    runtime: Handle,
    stop: CancellationToken,
}

/// Lock for parallel connection attempts to one node.
type HandshakeLock = tokio::sync::Mutex<()>;

/// Lets only one connection from a node be served at a time. A new connection cancels the older one through `stop`, and
/// waits on `running` until the older one has finished.
#[derive(Default)]
struct InboundConn {
    stop: CancellationToken,
    running: Arc<tokio::sync::Mutex<()>>,
}

impl fmt::Debug for PeerLinks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerLinks").field("address", &self.shared.listen_addr).finish_non_exhaustive()
    }
}

impl PeerLinks {
    /// Opens the port, but dials nothing yet. `cluster_id`: id of the cluster, or empty if this node has none yet.
    ///
    /// # Errors
    /// The port is in use, or a thread or key could not be created.
    pub fn open(settings: LinkSettings, cluster_id: &str) -> io::Result<Self> {
        let listener = listener::bind(settings.listen)?;
        listener.set_nonblocking(true)?;
        let listen_addr = SocketAddr::new(settings.listen.ip(), listener.local_addr()?.port());
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let incarnations = Incarnations::new()?;
        let shared = Arc::new(SharedLinkState {
            tls: if settings.insecure { None } else { Some(TlsContext::new()?) },
            address_book: watch::channel(dialer::load_address_book(settings.address_file.as_deref())).0,
            tracker: Mutex::new(PeerTracker::new(incarnations.local, settings.raft_lease)),
            settings,
            listen_addr,
            cluster_id: Mutex::new(cluster_id.to_owned()),
            peers: watch::channel(None).0,
            clients: Mutex::default(),
            inbound_conns: Mutex::default(),
            snapshot_limiter: SnapshotLimiter::default(),
            processes: ProcessDirectory::default(),
            tunnels: Tunnels::open()?,
            tunnel_dialer: TunnelDialer::default(),
            incarnations,
            forward_server: ForwardServer::default(),
            cluster_state: OnceLock::new(),
            clock_shift_ms: AtomicI64::new(0),
            groups: Mutex::default(),
            handler: OnceLock::new(),
            runtime: runtime.handle().clone(),
            stop: CancellationToken::new(),
        });
        // The task ends with the thread of the tunnels.
        shared.tunnels.runtime().spawn(tunnel::measure_delay(Arc::clone(&shared)));
        let main_loop = {
            let shared = Arc::clone(&shared);
            async move {
                let stop = shared.stop.clone();
                // Cancelling is safe, because the other nodes repeat their requests.
                tokio::select! {
                    () = accept_loop(&shared, listener) => {}
                    () = dialer::run(&shared) => {}
                    () = dialer::persist_address_book(&shared) => {}
                    () = stop.cancelled() => {}
                }
            }
        };
        let thread = std::thread::Builder::new().name("wk-nodes".into()).spawn(move || runtime.block_on(main_loop))?;
        Ok(Self { shared, thread: Some(thread) })
    }

    pub fn node(&self) -> NodeId {
        self.shared.settings.node
    }

    /// Address on which this node listens.
    pub fn listen_addr(&self) -> SocketAddr {
        self.shared.listen_addr
    }

    /// Addresses at which other nodes last answered, also in an earlier process.
    pub fn known_addresses(&self) -> Vec<String> {
        self.shared.address_book.borrow().all_last_good()
    }

    /// Best known address of another node.
    pub fn address_of(&self, node: NodeId) -> Option<String> {
        self.shared.address_of(node)
    }

    /// Whether this node, also in an earlier process, has ever had a connection to another member.
    pub fn was_ever_reached(&self, node: NodeId) -> bool {
        self.shared.address_book.borrow().last_good(node).is_some()
    }

    /// Network over which raft sends its messages.
    pub fn network(&self) -> Arc<dyn Network> {
        Arc::new(PeerNetwork(Arc::clone(&self.shared)))
    }

    /// Client for read barriers and forwarded writes.
    pub fn calls(&self) -> PeerCalls {
        PeerCalls(Arc::clone(&self.shared))
    }

    /// Sets the state that says which nodes are marked as down. Call it once, before the groups open.
    pub fn set_cluster_state(&self, cluster_state: ClusterState) {
        drop(self.shared.cluster_state.set(cluster_state));
    }

    /// Lets other nodes reach these groups.
    pub fn set_groups(&self, groups: Groups) {
        *self.shared.groups.lock() = Some(groups);
    }

    /// Sets the handler that answers requests of other nodes. Call it once.
    pub fn set_handler(&self, handler: Arc<dyn PeerHandler>) {
        drop(self.shared.handler.set(handler));
    }

    /// Sets the id of the cluster.
    pub fn set_cluster_id(&self, cluster_id: &str) {
        cluster_id.clone_into(&mut self.shared.cluster_id.lock());
    }

    /// Sets the list of all other members. Only these are dialled and may connect.
    pub fn set_peers(&self, peers: Vec<PeerAddress>) {
        let shared = &self.shared;
        let changed = shared.peers.send_if_modified(|current| {
            let is_changed = current.as_ref() != Some(&peers);
            if is_changed {
                for removed in current.iter().flatten().filter(|old| !peers.iter().any(|new| new.node == old.node)) {
                    shared.tracker.lock().remove(removed.node);
                    shared.address_book.send_modify(|address_book| address_book.remove(removed.node));
                    // The removed node will dial again, and then learn why it is refused.
                    shared.close_inbound(removed.node);
                }
                let now = std::time::Instant::now();
                peers.iter().for_each(|peer| shared.tracker.lock().add(now, peer.node));
                *current = Some(peers);
            }
            is_changed
        });
        if changed {
            tracing::debug!("other nodes of the cluster have changed");
        }
    }

    /// All other members known so far.
    pub fn peers(&self) -> Vec<PeerAddress> {
        self.shared.peers.borrow().clone().unwrap_or_default()
    }

    /// Last known state of another node.
    #[must_use]
    pub fn peer_status(&self, node: NodeId) -> PeerStatus {
        let mut status = self.shared.tracker.lock().peer_status(std::time::Instant::now(), node);
        status.is_connected = self.shared.clients.lock().contains_key(&node);
        // Show the address that has answered, because a node in a container may report a wrong IP address. A host
        // name is from its configuration.
        if let Some(state) = &mut status.last_state
            && let Some(last_good) = self.shared.address_book.borrow().last_good(node)
            && state.address != last_good
            && (state.address.is_empty() || state.address.parse::<SocketAddr>().is_ok())
        {
            last_good.clone_into(&mut Arc::make_mut(state).address);
        }
        status
    }

    /// Fault injection for tests: shifts the clock that this node compares with those of the others.
    pub fn shift_clock(&self, ms: i64) {
        self.shared.clock_shift_ms.store(ms, Ordering::Relaxed);
    }

    /// Address of a second machine that claims to be this node, and is refused.
    pub fn duplicate_node_ip(&self, node: NodeId) -> Option<IpAddr> {
        self.shared.incarnations.duplicate_ip(node, std::time::Instant::now())
    }

    /// Configuration keys whose values differ between two nodes. Only keys that both nodes report are compared.
    pub fn differing_settings(&self, node: NodeId, other: NodeId) -> Vec<&'static str> {
        wk_config::differing_settings(&self.settings_fingerprint(node), &self.settings_fingerprint(other))
    }

    fn settings_fingerprint(&self, node: NodeId) -> Vec<u8> {
        if node == self.shared.settings.node {
            return self.shared.processes.settings_fingerprint();
        }
        let tracker = self.shared.tracker.lock();
        tracker.last_state(node).and_then(|state| Some(state.table.as_ref()?.settings.clone())).unwrap_or_default()
    }

    /// State of this node, to be sent to the others.
    pub fn local_state(&self) -> pb::State {
        self.shared.local_state()
    }

    /// See [`PeerTracker::newest_members`].
    pub fn newest_members(&self, applied: Arc<Members>) -> Arc<Members> {
        self.shared.tracker.lock().newest_members(applied)
    }

    /// See [`PeerTracker::record_timer_delay`].
    pub fn record_timer_delay(&self, delay: Duration) -> Duration {
        self.shared.tracker.lock().record_timer_delay(std::time::Instant::now(), delay)
    }

    /// `raft.electionMax`, which is equal on all nodes.
    pub fn raft_lease(&self) -> Duration {
        self.shared.settings.raft_lease
    }

    /// Processes of this node and of the others.
    pub fn processes(&self) -> &ProcessDirectory {
        &self.shared.processes
    }

    /// Opens local sockets that lead to these processes on other nodes, and closes all other such sockets.
    ///
    /// # Errors
    /// A socket cannot be created.
    pub fn sync_tunnels(&self, sockets: HashMap<RemoteProcessId, PathBuf>) -> io::Result<()> {
        tunnel::sync_sockets(&self.shared, sockets)
    }

    /// Announces that this node will soon be away for this time.
    pub fn announce_absence(&self, duration: Duration) {
        self.shared.tracker.lock().announce_absence(duration);
    }

    /// Whether all other living nodes have confirmed a message that was sent after `since`.
    #[must_use]
    pub fn is_acked_since(&self, since: std::time::Instant) -> bool {
        self.shared.tracker.lock().is_acked_since(std::time::Instant::now(), since, UNREACHABLE_AFTER)
    }

    /// Asks the node at an address to let this node join.
    ///
    /// # Errors
    /// [`HandshakeError`], with a text for the operator.
    pub async fn request_join(&self, address: &str, request: pb::JoinRequest) -> Result<pb::JoinReply, HandshakeError> {
        let shared = Arc::clone(&self.shared);
        let address = address.to_owned();
        // Sockets must be used on the thread of the links.
        let task = self.shared.runtime.spawn(async move { client::request_join(&shared, &address, request).await });
        task.await.map_err(io::Error::other)?
    }

    /// Asks another node to propose a command of the node group. Returns the response. `None`: the node does not lead
    /// the group, or does not answer.
    pub async fn forward_proposal(&self, node: NodeId, command: Bytes) -> Option<Bytes> {
        client::forward_proposal(&self.shared, node, command).await
    }

    /// Sends a step of a forced removal to a node. It has no timeout. `None`: it has failed.
    pub async fn recover(&self, node: NodeId, request: &pb::RecoveryRequest) -> Option<pb::RecoveryReply> {
        let response = client::call(&self.shared, node, crate::frame::KIND_RECOVERY, request.encode_to_vec().into());
        pb::RecoveryReply::decode(response.await.ok()?).ok()
    }

    /// Finds an address at which a joining node answers. Also returns this node's own address on that connection.
    /// `advertised`: the address that the joining node reports for itself.
    ///
    /// # Errors
    /// The reasons why no address answers.
    pub async fn probe_joiner(&self, node: NodeId, advertised: &str) -> Result<(String, String), String> {
        let shared = Arc::clone(&self.shared);
        let advertised = advertised.to_owned();
        let task = self.shared.runtime.spawn(async move {
            let addresses = shared.address_book.borrow().candidates(node, [advertised.clone()]);
            let found = shared.dial_any(node, Purpose::Join, &addresses, &RECONNECT_BACKOFF).await;
            let (address, mut conn) =
                found.map_err(|failures| address_book::describe_failures(&advertised, failures))?;
            Ok((address, shared.advertised_address(&mut conn)))
        });
        task.await.map_err(|err| err.to_string())?
    }

    /// Id of the cluster to which the node at an address belongs. Empty: it has none yet.
    pub async fn cluster_id_at(&self, address: &str) -> Result<String, HandshakeError> {
        let shared = Arc::clone(&self.shared);
        let address = address.to_owned();
        let task = self
            .shared
            .runtime
            .spawn(async move { shared.dial(&address, None, (Purpose::Join, ""), &HandshakeLock::default()).await });
        Ok(task.await.map_err(io::Error::other)??.1.cluster)
    }
}

impl Drop for PeerLinks {
    fn drop(&mut self) {
        self.shared.stop.cancel();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread for other nodes panicked");
        }
        self.shared.groups.lock().take();
        self.shared.tunnels.close();
    }
}

impl SharedLinkState {
    /// Clock of this node. Unit: ms since 1970.
    fn unix_ms(&self) -> i64 {
        unix_ms() + self.clock_shift_ms.load(Ordering::Relaxed)
    }

    /// Groups that other nodes may reach. `None`: this node is still starting.
    fn groups(&self) -> Option<Groups> {
        self.groups.lock().clone()
    }

    /// State of this node, to be sent to the others.
    fn local_state(&self) -> pb::State {
        let state = self.handler.get().map(|handler| handler.local_state()).unwrap_or_default();
        let connected: Vec<NodeId> = self.clients.lock().keys().copied().collect();
        let address_entry =
            |node: NodeId| Some((node.0.into(), self.address_book.borrow().last_good(node)?.to_owned()));
        let last_good = connected.into_iter().filter_map(address_entry).collect();
        let members = self.cluster_state.get().map(ClusterState::members).unwrap_or_default();
        // A node without processes has nothing to apply but the map itself.
        let table_epoch = self.cluster_state.get().map_or(0, |_| members.table_epoch());
        self.tracker.lock().record_evictions(&members);
        let state = self.tracker.lock().add_links_to(std::time::Instant::now(), members, state);
        let state = self.processes.add_processes_to(pb::State {
            incarnation: self.incarnations.local,
            peer_addresses: last_good,
            unix_ms: self.unix_ms(),
            ..state
        });
        // The next owner of a row must not read it before the last writes of the previous one are applied.
        let has_late_writes =
            self.members().into_iter().any(|node| self.is_down(node) && self.forward_server.has_writes_of(node));
        pb::State { epoch: if has_late_writes { 0 } else { state.epoch.min(table_epoch) }, ..state }
    }

    /// Whether the cluster has marked a node as down.
    fn is_down(&self, node: NodeId) -> bool {
        self.cluster_state.get().is_some_and(|cluster_state| cluster_state.members().is_down(node))
    }

    /// Passes a proposal for the node group, or a step of a forced removal, to the handler.
    async fn serve_control(&self, kind: u8, body: Bytes) -> Option<Bytes> {
        let handler = self.handler.get()?;
        if kind != crate::frame::KIND_RECOVERY {
            return handler.propose(body).await;
        }
        Some(handler.recover(pb::RecoveryRequest::decode(body).ok()?).await?.encode_to_vec().into())
    }

    fn members(&self) -> Vec<NodeId> {
        self.peers.borrow().iter().flatten().map(|peer| peer.node).collect()
    }

    /// Answers a node that asks to join.
    async fn join(&self, request: pb::JoinRequest) -> pb::JoinReply {
        match self.handler.get() {
            Some(handler) => handler.join(request).await,
            // This node is still starting. If it has a cluster, the reply is empty, and the other node asks again.
            None => pb::JoinReply { empty: self.cluster_id.lock().is_empty(), ..pb::JoinReply::default() },
        }
    }
}
