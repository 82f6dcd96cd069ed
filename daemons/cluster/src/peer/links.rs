//! The port for other nodes, the connections to them, and the thread that runs them.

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
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use wk_config::{HostPort, PeerNode, Secret};
use wk_proto::peer::v1::{self as pb, Purpose};
use wk_raft::{Groups, Network};
use wk_rpc::clock::unix_ms;
use wk_types::NodeId;

use super::copy::Copies;
use super::dial;
use super::door::accept;
use super::hello::{self, HelloError, Side};
use super::places::{self, Places};
use super::processes::Processes;
use super::raft;
use super::raft::{Caller, PeerNetwork};
use super::secure::{Binding, Seal, Wire};
use super::state::{Seen, State};
use super::tunnel::{self, Far, Tunnels};
use super::twin::Lives;
use crate::limits::{AWAY_AFTER, PEER_HELLO_MAX, PEER_UNACKED_MAX};

/// Configuration of the connections to other nodes.
#[derive(Debug, Clone)]
pub struct Settings {
    pub node: NodeId,
    /// `cluster.addr`.
    pub listen: SocketAddr,
    /// `cluster.token`. Empty: only the nodes of `list` may connect, and only from their addresses.
    pub token: Secret,
    /// `cluster.insecure`: connections are not encrypted.
    pub insecure: bool,
    /// `raft.electionMax`.
    pub lease: Duration,
    /// `cluster.initNodes`.
    pub list: Vec<PeerNode>,
    /// `cluster.seed`.
    pub seeds: Vec<PeerNode>,
    /// `cluster.serverAddr`.
    pub server_addr: Option<HostPort>,
    /// File in which the addresses of other nodes are saved for the next process. `None`: they are not saved.
    pub places: Option<PathBuf>,
}

/// Another node with its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Neighbour {
    pub node: NodeId,
    /// `host:port`.
    pub address: String,
}

/// Requests of other nodes that other parts of the daemon answer.
pub trait Desk: Send + Sync + 'static {
    /// Answers a node that asks to join.
    fn join(&self, request: pb::JoinRequest) -> BoxFuture<'static, pb::JoinReply>;
    /// Proposes a command of the node group for another node. `None`: this node does not lead the group.
    fn operate(&self, command: Bytes) -> BoxFuture<'static, Option<Bytes>>;
    /// State of this node, to be sent to the others.
    fn of_us(&self) -> pb::State;
}

/// The port for other nodes, with all connections. Its thread ends when this value is dropped.
pub struct Links {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

/// State that all connections share.
pub(super) struct Shared {
    pub(super) settings: Settings,
    /// Address on which this node listens.
    pub(super) address: SocketAddr,
    pub(super) seal: Option<Seal>,
    /// Id of the cluster. Empty: this node has no cluster yet.
    pub(super) cluster: Mutex<String>,
    /// All other members. `None`: they are not known yet.
    pub(super) neighbours: watch::Sender<Option<Vec<Neighbour>>>,
    /// Further addresses at which other nodes may be reached.
    pub(super) places: watch::Sender<Places>,
    pub(super) state: Mutex<State>,
    /// Connections on which this node sends requests to others.
    pub(super) callers: Mutex<HashMap<NodeId, Caller>>,
    /// Connections on which other nodes send requests to this one.
    pub(super) turns: Mutex<HashMap<NodeId, Turn>>,
    pub(super) copies: Copies,
    pub(super) processes: Processes,
    pub(super) tunnels: Tunnels,
    pub(super) lives: Lives,
    /// See [`Links::shift_clock`].
    clock_shift_ms: AtomicI64,
    /// Removed when the links close. Otherwise the groups and this value would keep each other alive.
    groups: Mutex<Option<Groups>>,
    desk: OnceLock<Arc<dyn Desk>>,
    pub(super) runtime: Handle,
    stop: CancellationToken,
}

/// Lock for parallel connection attempts to one node.
pub(super) type Race = tokio::sync::Mutex<()>;

/// Lets only one connection from a node be served at a time. A new connection cancels the older one through `stop`, and waits on `ended` until the
/// older one has finished.
#[derive(Default)]
pub(super) struct Turn {
    pub(super) stop: CancellationToken,
    pub(super) ended: Arc<tokio::sync::Mutex<()>>,
}

impl fmt::Debug for Links {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Links").field("address", &self.shared.address).finish_non_exhaustive()
    }
}

impl Links {
    /// Opens the port, but dials nothing yet. `cluster`: id of the cluster, or empty if this node has none yet.
    ///
    /// # Errors
    /// The port is in use, or a thread or key could not be created.
    pub fn open(settings: Settings, cluster: &str) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind(settings.listen)?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let lives = Lives::new()?;
        let shared = Arc::new(Shared {
            seal: (!settings.insecure).then(Seal::new).transpose()?,
            places: watch::channel(dial::remembered(settings.places.as_deref())).0,
            settings,
            address,
            cluster: Mutex::new(cluster.to_owned()),
            neighbours: watch::channel(None).0,
            state: Mutex::new(State::of_life(lives.ours)),
            callers: Mutex::default(),
            turns: Mutex::default(),
            copies: Copies::default(),
            processes: Processes::default(),
            tunnels: Tunnels::open()?,
            lives,
            clock_shift_ms: AtomicI64::new(0),
            groups: Mutex::default(),
            desk: OnceLock::new(),
            runtime: runtime.handle().clone(),
            stop: CancellationToken::new(),
        });
        let live = {
            let shared = Arc::clone(&shared);
            async move {
                let stop = shared.stop.clone();
                // Cancelling is safe, because the other nodes repeat their requests.
                tokio::select! {
                    () = accept(&shared, listener) => {}
                    () = dial::run(&shared) => {}
                    () = dial::remember(&shared) => {}
                    () = stop.cancelled() => {}
                }
            }
        };
        let thread = std::thread::Builder::new().name("wk-nodes".into()).spawn(move || runtime.block_on(live))?;
        Ok(Self { shared, thread: Some(thread) })
    }

    pub fn node(&self) -> NodeId {
        self.shared.settings.node
    }

    /// Address on which this node listens.
    pub fn address(&self) -> SocketAddr {
        self.shared.address
    }

    /// Best known address of another node.
    pub fn address_of(&self, node: NodeId) -> Option<String> {
        self.shared.address_of(node)
    }

    /// Network over which raft sends its messages.
    pub fn network(&self) -> Arc<dyn Network> {
        Arc::new(PeerNetwork(Arc::clone(&self.shared)))
    }

    /// Lets other nodes reach these groups.
    pub fn serve(&self, groups: Groups) {
        *self.shared.groups.lock() = Some(groups);
    }

    /// Sets the handler that answers requests of other nodes. Call it once.
    pub fn staff(&self, desk: Arc<dyn Desk>) {
        drop(self.shared.desk.set(desk));
    }

    /// Sets the id of the cluster.
    pub fn belong(&self, cluster: &str) {
        cluster.clone_into(&mut self.shared.cluster.lock());
    }

    /// Sets the list of all other members. Only these are dialled and may connect.
    pub fn meet(&self, neighbours: Vec<Neighbour>) {
        let shared = &self.shared;
        let changed = shared.neighbours.send_if_modified(|known| {
            let news = known.as_ref() != Some(&neighbours);
            if news {
                for gone in known.iter().flatten().filter(|old| !neighbours.iter().any(|new| new.node == old.node)) {
                    shared.state.lock().forget(gone.node);
                    shared.places.send_modify(|places| places.forget(gone.node));
                    // The removed node will dial again, and then learn why it is refused.
                    shared.end_turn(gone.node);
                }
                *known = Some(neighbours);
            }
            news
        });
        if changed {
            tracing::debug!("other nodes of the cluster have changed");
        }
    }

    /// All other members known so far.
    pub fn neighbours(&self) -> Vec<Neighbour> {
        self.shared.neighbours.borrow().clone().unwrap_or_default()
    }

    /// Last known state of another node.
    #[must_use]
    pub fn seen(&self, node: NodeId) -> Seen {
        let mut seen = self.shared.state.lock().seen(std::time::Instant::now(), node);
        seen.is_reached = self.shared.callers.lock().contains_key(&node);
        // Show the address that has answered, because a node in a container may report a wrong one.
        if let (Some(said), Some(reached)) = (&mut seen.said, self.shared.places.borrow().reached(node)) {
            reached.clone_into(&mut said.address);
        }
        seen
    }

    /// Fault injection for tests: shifts the clock that this node compares with those of the others.
    pub fn shift_clock(&self, ms: i64) {
        self.shared.clock_shift_ms.store(ms, Ordering::Relaxed);
    }

    /// Address of a second machine that claims to be this node, and is refused.
    pub fn twin(&self, node: NodeId) -> Option<IpAddr> {
        self.shared.lives.twin(node, std::time::Instant::now())
    }

    /// Configuration keys whose values differ between two nodes. Only keys that both nodes report are compared.
    pub fn unlike(&self, node: NodeId, other: NodeId) -> Vec<&'static str> {
        let marks = |node: NodeId| {
            let said = if node == self.shared.settings.node {
                Some(self.shared.processes.of_us(pb::State::default()))
            } else {
                self.seen(node).said
            };
            said.and_then(|said| said.table).map(|table| table.settings).unwrap_or_default()
        };
        wk_config::unlike(&marks(node), &marks(other))
    }

    /// State of this node, to be sent to the others.
    pub fn of_us(&self) -> pb::State {
        self.shared.of_us()
    }

    /// `raft.electionMax`, which is equal on all nodes.
    pub fn lease(&self) -> Duration {
        self.shared.settings.lease
    }

    /// Processes of this node and of the others.
    pub fn processes(&self) -> &Processes {
        &self.shared.processes
    }

    /// Opens local sockets that lead to these processes on other nodes, and closes all other such sockets.
    ///
    /// # Errors
    /// A socket cannot be created.
    pub fn lead_to(&self, wanted: HashMap<Far, PathBuf>) -> io::Result<()> {
        tunnel::keep(&self.shared, wanted)
    }

    /// Announces that this node will soon be away for this time.
    pub fn away_for(&self, time: Duration) {
        self.shared.state.lock().away_for(time);
    }

    /// Whether all other living nodes have confirmed a message that was sent after `moment`.
    #[must_use]
    pub fn heard_since(&self, moment: std::time::Instant) -> bool {
        self.shared.state.lock().heard_since(std::time::Instant::now(), moment, AWAY_AFTER)
    }

    /// Asks the node at an address to let this node join.
    ///
    /// # Errors
    /// [`HelloError`], with a text for the operator.
    pub async fn ask_to_join(&self, address: &str, request: pb::JoinRequest) -> Result<pb::JoinReply, HelloError> {
        let (shared, address) = (Arc::clone(&self.shared), address.to_owned());
        // Sockets must be used on the thread of the links.
        let asked = self.shared.runtime.spawn(async move { raft::ask_to_join(&shared, &address, request).await });
        asked.await.map_err(io::Error::other)?
    }

    /// Asks another node to propose a command of the node group. Returns the response. `None`: the node does not lead the group, or does not answer.
    pub async fn operate(&self, node: NodeId, command: Bytes) -> Option<Bytes> {
        raft::operate(&self.shared, node, command).await
    }

    /// Finds an address at which a joining node answers. Also returns this node's own address on that connection. `says`: the address that the
    /// joining node reports for itself.
    ///
    /// # Errors
    /// The reasons why no address answers.
    pub async fn probe(&self, node: NodeId, says: &str) -> Result<(String, String), String> {
        let (shared, says) = (Arc::clone(&self.shared), says.to_owned());
        let asked = self.shared.runtime.spawn(async move {
            let addresses = shared.places.borrow().all(node, [says.clone()]);
            let found = shared.find(node, Purpose::Join, &addresses).await;
            let (address, mut wire) = found.map_err(|failed| places::why(&says, failed))?;
            Ok((address, shared.own_address(&mut wire)))
        });
        asked.await.map_err(|err| err.to_string())?
    }

    /// Id of the cluster to which the node at an address belongs. Empty: it has none yet.
    pub async fn cluster_at(&self, address: &str) -> Result<String, HelloError> {
        let (shared, address) = (Arc::clone(&self.shared), address.to_owned());
        let asked = self.shared.runtime.spawn(async move { shared.open(&address, None, (Purpose::Join, ""), &Race::default()).await });
        Ok(asked.await.map_err(io::Error::other)??.1.cluster)
    }
}

impl Drop for Links {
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

impl Shared {
    /// Clock of this node. Unit: ms since 1970.
    pub(super) fn unix_ms(&self) -> i64 {
        unix_ms() + self.clock_shift_ms.load(Ordering::Relaxed)
    }

    /// Groups that other nodes may reach. `None`: this node is still starting.
    pub(super) fn groups(&self) -> Option<Groups> {
        self.groups.lock().clone()
    }

    /// State of this node, to be sent to the others.
    pub(super) fn of_us(&self) -> pb::State {
        let state = self.desk.get().map(|desk| desk.of_us()).unwrap_or_default();
        let connected: Vec<NodeId> = self.callers.lock().keys().copied().collect();
        let place = |node: NodeId| Some((node.0.into(), self.places.borrow().reached(node)?.to_owned()));
        let reached = connected.into_iter().filter_map(place).collect();
        self.processes.of_us(pb::State { life: self.lives.ours, reached, unix_ms: self.unix_ms(), ..state })
    }

    /// Proposes a command of the node group for another node.
    pub(super) async fn operate(&self, command: Bytes) -> Option<Bytes> {
        self.desk.get()?.operate(command).await
    }

    pub(super) fn members(&self) -> Vec<NodeId> {
        self.neighbours.borrow().iter().flatten().map(|known| known.node).collect()
    }

    /// Answers a node that asks to join.
    pub(super) async fn join(&self, request: pb::JoinRequest) -> pb::JoinReply {
        match self.desk.get() {
            Some(desk) => desk.join(request).await,
            // This node is still starting. If it has a cluster, the reply is empty, and the other node asks again.
            None => pb::JoinReply { empty: self.cluster.lock().is_empty(), ..pb::JoinReply::default() },
        }
    }

    pub(super) fn side(&self, purpose: Purpose, binding: Binding) -> Side<'_> {
        let settings = &self.settings;
        let hello = pb::Hello {
            cluster: self.cluster.lock().clone(),
            node: settings.node.0.into(),
            purpose: purpose.into(),
            lease_ms: lease_ms(settings),
            life: self.lives.ours,
            ..pb::Hello::default()
        };
        Side { hello, token: &settings.token, binding }
    }

    /// Opens a connection. If `target` is set, only that node may answer.
    pub(super) async fn connect(&self, address: &str, target: Option<NodeId>, purpose: Purpose) -> Result<Box<dyn Wire>, HelloError> {
        self.connect_with(address, target, (purpose, "")).await
    }

    /// Like [`Shared::connect`]. `purpose` also names the process to which a tunnel leads.
    pub(super) async fn connect_with(
        &self,
        address: &str,
        target: Option<NodeId>,
        purpose: (Purpose, &str),
    ) -> Result<Box<dyn Wire>, HelloError> {
        self.open(address, target, purpose, &Race::default()).await.map(|(wire, _)| wire)
    }

    /// Opens a connection, and returns it with the description of the other side. Parallel attempts share the lock `race`, so that only one at a time
    /// completes the handshake. This is needed because the other side closes older connections from this node when it accepts a new one.
    pub(super) async fn open(
        &self,
        address: &str,
        target: Option<NodeId>,
        (purpose, process): (Purpose, &str),
        race: &Race,
    ) -> Result<(Box<dyn Wire>, pb::Hello), HelloError> {
        let opening = async {
            let mut socket = TcpStream::connect(address).await.map_err(unreached)?;
            tune(&socket, purpose)?;
            hello::begin(&mut socket, true, self.settings.insecure).await?;
            let (mut wire, binding): (Box<dyn Wire>, Binding) = match &self.seal {
                Some(seal) => seal.connect(socket).await?,
                None => (Box::new(socket), Binding::default()),
            };
            let mut side = self.side(purpose, binding);
            process.clone_into(&mut side.hello.target);
            let hellos = side.ask(&mut wire).await?;
            let answers = hellos.other.node;
            if let Some(meant) = target.filter(|target| answers != u32::from(target.0)) {
                return Err(HelloError::Another { answers, meant });
            }
            let _ahead = race.lock().await;
            let hello = side.greet(&mut wire, hellos).await?;
            if let Some(target) = target {
                self.lives.hear(target, purpose, hello.life);
            }
            Ok((wire, hello))
        };
        let late =
            |_| HelloError::Io(io::Error::new(io::ErrorKind::TimedOut, "no answer within 3 s: look at the address and at firewalls"));
        tokio::time::timeout(PEER_HELLO_MAX, opening).await.map_err(late)?
    }
}

/// Adds advice for the operator to an error of a connection attempt.
fn unreached(err: io::Error) -> io::Error {
    let text = match err.kind() {
        io::ErrorKind::ConnectionRefused => {
            "nothing listens there: start the node, with cluster.token or cluster.initNodes, which open its port"
        }
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable | io::ErrorKind::TimedOut => {
            "there is no way to it: look at the address and at firewalls"
        }
        _ => return err,
    };
    io::Error::new(err.kind(), text)
}

pub(super) fn lease_ms(settings: &Settings) -> u64 {
    u64::try_from(settings.lease.as_millis()).unwrap_or(u64::MAX)
}

/// Sets timeouts that end the connection when the other machine acknowledges nothing for a while, for example because it has lost power.
pub(super) fn tune(socket: &TcpStream, purpose: Purpose) -> io::Result<()> {
    use rustix::net::sockopt;
    socket.set_nodelay(true)?;
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, Duration::from_secs(5))?;
    sockopt::set_tcp_keepintvl(socket, Duration::from_secs(1))?;
    let unacked = if purpose == Purpose::Peer { PEER_UNACKED_MAX } else { PEER_UNACKED_MAX * 10 };
    sockopt::set_tcp_user_timeout(socket, u32::try_from(unacked.as_millis()).unwrap_or(u32::MAX))?;
    Ok(())
}
