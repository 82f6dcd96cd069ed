//! Accepts connections from other nodes, after checking which nodes they are.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use wk_cluster_state::cluster::members::removed_message;
use wk_os::clock::millis;
use wk_proto::peer::v1::{self as pb, Purpose};
use wk_telemetry::LogRateLimiter;
use wk_types::NodeId;

use super::connect::set_socket_timeouts;
use super::tunnel::{self, move_to_current_runtime};
use super::{SharedLinkState, server, snapshot};
use crate::handshake::{self, HandshakeError};
use crate::limits::{PEER_CONNECTIONS_MAX, PEER_HANDSHAKES_MAX};
use crate::tls::{ChannelBinding, PeerStream};

static UNKNOWN_CLIENT_LIMITER: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(10));
static REFUSED_NODE_LIMITER: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(10));

/// Accepts connections until the listener fails.
pub(super) async fn accept_loop(shared: &Arc<SharedLinkState>, listener: std::net::TcpListener) {
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(err) => return tracing::error!(%err, "the port for other nodes cannot be used"),
    };
    let mut handshakes = PendingHandshakes::default();
    let mut connections = JoinSet::new();
    loop {
        // Cancel-safe: a connection is either accepted or still in the queue of the listener.
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((socket, remote)) => {
                    handshakes.start(shared, socket, SocketAddr::new(remote.ip().to_canonical(), remote.port()));
                }
                Err(err) => {
                    tracing::warn!(%err, "accept failed");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            },
            Some(outcome) = handshakes.tasks.join_next(), if !handshakes.tasks.is_empty() => match outcome {
                Ok(Some(conn)) if connections.len() < PEER_CONNECTIONS_MAX =>
                    drop(connections.spawn(serve_peer(Arc::clone(shared), conn))),
                // Dropping the connection makes the node dial again.
                _ => {}
            },
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
        }
    }
}

/// Connection after a successful handshake.
struct AuthenticatedConn {
    node: NodeId,
    hello: pb::Hello,
    conn: Box<dyn PeerStream>,
    remote: SocketAddr,
}

/// Connections in the handshake. They have their own limit, so that unauthenticated clients cannot lock out real nodes.
#[derive(Default)]
struct PendingHandshakes {
    tasks: JoinSet<Option<AuthenticatedConn>>,
    /// Handshakes, oldest first. The flag says whether the connection comes from the address of a member.
    by_age: VecDeque<(AbortHandle, bool)>,
}

impl PendingHandshakes {
    /// Begins a handshake. If too many are in progress, first aborts the oldest handshake that does not come from a
    /// member's address. If all come from members, aborts the oldest of them.
    fn start(&mut self, shared: &Arc<SharedLinkState>, socket: TcpStream, remote: SocketAddr) {
        self.by_age.retain(|(handshake, _)| !handshake.is_finished());
        if self.by_age.len() >= PEER_HANDSHAKES_MAX {
            let oldest = self.by_age.iter().position(|(_, is_member)| !is_member).unwrap_or(0);
            if let Some((handshake, _)) = self.by_age.remove(oldest) {
                handshake.abort();
            }
        }
        // Do the handshake on another thread, so that the cryptography for unauthenticated clients does not delay
        // heartbeats.
        let handshake =
            self.tasks.spawn_on(handshake_inbound(Arc::clone(shared), socket, remote), shared.tunnels.runtime());
        self.by_age.push_back((handshake, shared.is_member_ip(remote.ip())));
    }
}

/// Does the handshake. `None`: the connection is refused.
async fn handshake_inbound(
    shared: Arc<SharedLinkState>,
    mut socket: TcpStream,
    remote: SocketAddr,
) -> Option<AuthenticatedConn> {
    let authenticating = async {
        move_to_current_runtime(&mut socket)?;
        handshake::exchange_preamble(&mut socket, false, shared.settings.insecure).await?;
        set_socket_timeouts(&socket, Purpose::Snapshot)?;
        let (mut conn, channel_binding): (Box<dyn PeerStream>, ChannelBinding) = match &shared.tls {
            Some(tls) => tls.accept(socket).await?,
            None => (Box::new(socket), ChannelBinding::default()),
        };
        let authorize = |node, hello: &pb::Hello| shared.authorize(node, hello, remote.ip());
        let (node, hello) =
            shared.new_handshake(Purpose::Unspecified, channel_binding).accept(&mut conn, authorize).await?;
        Ok::<_, HandshakeError>(AuthenticatedConn { node, hello, conn, remote })
    };
    match tokio::time::timeout(shared.handshake_timeout(), authenticating).await {
        Ok(Ok(authenticated)) => return Some(authenticated),
        // Usually a program that checks whether the port is open.
        Ok(Err(HandshakeError::NotANode)) => tracing::debug!(%remote, "a connection did not come from a node"),
        Ok(Err(HandshakeError::Io(err))) if is_disconnect(&err) => {
            tracing::debug!(%remote, "a node closed the connection in the handshake")
        }
        Ok(Err(err)) => {
            // Nodes with the right token have their own log rate limit, so that warnings about unknown clients do not
            // suppress warnings about these nodes.
            let limiter =
                if matches!(err, HandshakeError::Refused(_)) { &REFUSED_NODE_LIMITER } else { &UNKNOWN_CLIENT_LIMITER };
            if let Some(suppressed) = limiter.check() {
                tracing::warn!(%remote, %err, suppressed, "the connection of a node was refused");
            }
        }
        Err(_) => tracing::debug!(%remote, "a handshake timed out"),
    }
    None
}

/// Serves the connection of a node.
async fn serve_peer(
    shared: Arc<SharedLinkState>,
    AuthenticatedConn { node, hello, mut conn, remote }: AuthenticatedConn,
) {
    if let Err(err) = move_to_current_runtime(conn.socket()) {
        return tracing::warn!(%remote, %err, "the connection of a node cannot be served");
    }
    let purpose = hello.purpose();
    let result = match purpose {
        Purpose::Peer => {
            let (stop, lock) = shared.replace_inbound(node);
            let _guard = lock.lock_owned().await;
            tokio::select! {
                biased;
                () = stop.cancelled() => Ok(()),
                result = server::run(&shared, node, remote.ip(), purpose, conn) => result,
            }
        }
        Purpose::Snapshot => snapshot::receive(&shared, conn).await,
        Purpose::Backup => return shared.forward_server.accept_backup(conn),
        Purpose::Tunnel => return tunnel::forward_inbound(&shared, &hello.target, conn),
        _ => server::run(&shared, node, remote.ip(), purpose, conn).await,
    };
    tracing::debug!(%node, %remote, outcome = ?result, "a connection of a node has ended");
}

/// Whether the other side has closed the connection.
fn is_disconnect(err: &io::Error) -> bool {
    matches!(err.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe)
}

impl SharedLinkState {
    /// Ends the older connection of a node. The new connection must take the returned lock before it begins, which
    /// waits for the older connection to end.
    fn replace_inbound(&self, node: NodeId) -> (CancellationToken, Arc<tokio::sync::Mutex<()>>) {
        let mut inbound_conns = self.inbound_conns.lock();
        let inbound = inbound_conns.entry(node).or_default();
        std::mem::take(&mut inbound.stop).cancel();
        (inbound.stop.clone(), Arc::clone(&inbound.running))
    }

    /// Ends the connection of a node that has left.
    pub(super) fn close_inbound(&self, node: NodeId) {
        if let Some(inbound) = self.inbound_conns.lock().remove(&node) {
            inbound.stop.cancel();
        }
    }

    /// Decides whether a node with a valid proof may connect.
    fn authorize(&self, node: NodeId, hello: &pb::Hello, remote: IpAddr) -> Result<(), String> {
        let settings = &self.settings;
        if hello.incarnation == self.incarnations.local {
            return Err(
                "this node itself answers there: correct the address, or set it as cluster.serverAddr".to_owned()
            );
        }
        // Nodes that wait for an id all have 0.
        if node == settings.node && node != NodeId(0) {
            let advice =
                "give each its own id (cluster.nodeId); if the address is that of this node itself, correct it";
            return Err(format!("both nodes have the id {node}: {advice}"));
        }
        if hello.lease_ms != millis(settings.raft_lease) {
            let ours = millis(settings.raft_lease);
            let theirs = hello.lease_ms;
            return Err(format!(
                "raft.electionMax is {ours}ms on node {} and {theirs}ms on node {node}: set the same value",
                settings.node
            ));
        }
        if hello.purpose() == Purpose::Join {
            return Ok(());
        }
        let ours = self.cluster_id.lock().clone();
        if ours.is_empty() {
            return Err(format!("node {} is still joining: will retry", settings.node));
        }
        if hello.cluster != ours {
            return Err(format!("node {node} belongs to another cluster than node {}", settings.node));
        }
        self.refuse_duplicate(node, hello, remote)?;
        let is_unknown = self.peers.borrow().as_ref().is_some_and(|peers| !peers.iter().any(|peer| peer.node == node));
        if is_unknown {
            return Err(removed_message(node));
        }
        Ok(())
    }

    /// Whether a member was last reached at this IP address.
    fn is_member_ip(&self, remote: IpAddr) -> bool {
        let members = self.members();
        let address_book = self.address_book.borrow();
        let mut addresses =
            members.into_iter().filter_map(|node| address_book.last_good(node)?.parse::<SocketAddr>().ok());
        addresses.any(|address| address.ip().to_canonical() == remote.to_canonical())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use wk_config::ClusterTokens;

    use super::*;
    use crate::LinkSettings;
    use crate::links::PeerLinks;

    fn open_links(node: u16) -> PeerLinks {
        let settings = LinkSettings {
            node: NodeId(node),
            listen: "127.0.0.1:0".parse().unwrap(),
            token: ClusterTokens::new(["sixteen letters."]),
            insecure: false,
            raft_lease: Duration::from_secs(3),
            init_nodes: Vec::new(),
            seeds: Vec::new(),
            server_addr: None,
            address_file: None,
        };
        PeerLinks::open(settings, "c").unwrap()
    }

    /// Half of the unknown clients send nothing. The others send only the first bytes of a handshake.
    #[tokio::test]
    async fn idle_clients_cannot_lock_out_a_node() {
        let local = open_links(1);
        let remote = open_links(2);
        let mut idle_clients = Vec::new();
        for n in 0..2 * PEER_HANDSHAKES_MAX + 2 {
            let mut client = TcpStream::connect(local.listen_addr()).await.unwrap();
            if n % 2 == 0 {
                client.write_all(b"wkn1\x01").await.unwrap();
            }
            idle_clients.push(client);
        }
        assert_eq!(remote.cluster_id_at(&local.listen_addr().to_string()).await.unwrap(), "c");
    }

    #[tokio::test]
    async fn node_id_out_of_range_is_refused() {
        let local = open_links(1);
        let error = open_links(1024).cluster_id_at(&local.listen_addr().to_string()).await.unwrap_err().to_string();
        assert!(error.contains("node id 1024 is out of range"), "{error}");
    }
}
