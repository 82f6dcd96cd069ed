//! Accepts connections from other nodes, after checking which nodes they are.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use wk_proto::peer::v1::{self as pb, Purpose};
use wk_telemetry::RateLimited;
use wk_types::NodeId;

use super::hello::{self, HelloError};
use super::links::{Shared, lease_ms, tune};
use super::secure::{Binding, Wire};
use super::tunnel::move_here;
use super::{copy, serve, tunnel};
use crate::limits::{PEER_CONNECTIONS_MAX, PEER_HELLO_MAX, PEER_NEWCOMERS_MAX};
use crate::node::members::has_left;

static STRANGERS: RateLimited = RateLimited::every(Duration::from_secs(10));
static REFUSED: RateLimited = RateLimited::every(Duration::from_secs(10));

/// Accepts connections until the listener fails.
pub(super) async fn accept(shared: &Arc<Shared>, listener: std::net::TcpListener) {
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(err) => return tracing::error!(%err, "the port for other nodes cannot be used"),
    };
    let (mut newcomers, mut open) = (Newcomers::default(), JoinSet::new());
    loop {
        // Cancel-safe: a connection is either accepted or still in the queue of the listener.
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((socket, from)) => newcomers.take(shared, socket, from),
                Err(err) => {
                    tracing::warn!(%err, "accept failed");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            },
            Some(greeted) = newcomers.greeting.join_next(), if !newcomers.greeting.is_empty() => match greeted {
                Ok(Some(node)) if open.len() < PEER_CONNECTIONS_MAX => drop(open.spawn(serve_node(Arc::clone(shared), node))),
                // Dropping the connection makes the node dial again.
                _ => {}
            },
            Some(_) = open.join_next(), if !open.is_empty() => {}
        }
    }
}

/// Connection after a successful handshake.
struct Greeted {
    hello: pb::Hello,
    wire: Box<dyn Wire>,
    from: SocketAddr,
}

/// Connections in the handshake. They have their own limit, so that unauthenticated clients cannot lock out real nodes.
#[derive(Default)]
struct Newcomers {
    greeting: JoinSet<Option<Greeted>>,
    /// Handshakes, oldest first. The flag says whether the connection comes from the address of a member.
    ages: VecDeque<(AbortHandle, bool)>,
}

impl Newcomers {
    /// Begins a handshake. If too many are in progress, first aborts the oldest handshake that does not come from a member's address. If all come
    /// from members, aborts the oldest of them.
    fn take(&mut self, shared: &Arc<Shared>, socket: TcpStream, from: SocketAddr) {
        self.ages.retain(|(newcomer, _)| !newcomer.is_finished());
        if self.ages.len() >= PEER_NEWCOMERS_MAX {
            let oldest = self.ages.iter().position(|(_, is_member)| !is_member).unwrap_or(0);
            if let Some((newcomer, _)) = self.ages.remove(oldest) {
                newcomer.abort();
            }
        }
        // Do the handshake on another thread, so that the cryptography for unauthenticated clients does not delay heartbeats.
        let newcomer = self.greeting.spawn_on(greet(Arc::clone(shared), socket, from), shared.tunnels.runtime());
        self.ages.push_back((newcomer, shared.is_at_member(from.ip())));
    }
}

/// Does the handshake. `None`: the connection is refused.
async fn greet(shared: Arc<Shared>, mut socket: TcpStream, from: SocketAddr) -> Option<Greeted> {
    let greeted = async {
        move_here(&mut socket)?;
        hello::begin(&mut socket, false, shared.settings.insecure).await?;
        tune(&socket, Purpose::Copy)?;
        let known = shared.known_at(from.ip()).await;
        let (mut wire, binding): (Box<dyn Wire>, Binding) = match &shared.seal {
            Some(seal) => seal.accept(socket).await?,
            None => (Box::new(socket), Binding::default()),
        };
        let judge = |hello: &pb::Hello| shared.judge(hello, from.ip(), known.as_deref());
        let hello = shared.side(Purpose::Unspecified, binding).answer(&mut wire, judge).await?;
        Ok::<_, HelloError>(Greeted { hello, wire, from })
    };
    match tokio::time::timeout(PEER_HELLO_MAX, greeted).await {
        Ok(Ok(greeted)) => return Some(greeted),
        // Usually a program that checks whether the port is open.
        Ok(Err(HelloError::Stranger)) => tracing::debug!(%from, "a connection did not come from a node"),
        Ok(Err(HelloError::Io(err))) if has_gone(&err) => tracing::debug!(%from, "a node closed the connection in the handshake"),
        Ok(Err(err)) => {
            // Nodes with the right token have their own log rate limit, so that warnings about unknown clients do not suppress warnings about these
            // nodes.
            let limit = if matches!(err, HelloError::Refused(_)) { &REFUSED } else { &STRANGERS };
            if let Some(suppressed) = limit.pass() {
                tracing::warn!(%from, %err, suppressed, "a node was not let in");
            }
        }
        Err(_) => tracing::debug!(%from, "a handshake timed out"),
    }
    None
}

/// Serves the connection of a node.
async fn serve_node(shared: Arc<Shared>, Greeted { hello, mut wire, from }: Greeted) {
    if let Err(err) = move_here(wire.socket()) {
        return tracing::warn!(%from, %err, "the connection of a node cannot be served");
    }
    let (purpose, node) = (hello.purpose(), NodeId(u16::try_from(hello.node).unwrap_or(0)));
    let ended = match purpose {
        Purpose::Peer => {
            let (stop, turn) = shared.turn(node);
            let _turn = turn.lock_owned().await;
            tokio::select! {
                biased;
                () = stop.cancelled() => Ok(()),
                ended = serve::run(&shared, node, from.ip(), purpose, wire) => ended,
            }
        }
        Purpose::Copy => copy::answer(&shared, wire).await,
        Purpose::Tunnel => return tunnel::lead_on(&shared, &hello.target, wire),
        _ => serve::run(&shared, node, from.ip(), purpose, wire).await,
    };
    tracing::debug!(%node, %from, ?ended, "a connection of a node has ended");
}

/// Whether the other side has closed the connection.
fn has_gone(err: &io::Error) -> bool {
    matches!(err.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe)
}

impl Shared {
    /// Ends the older connection of a node. The new connection must take the returned lock before it begins, which waits for the older connection to
    /// end.
    fn turn(&self, node: NodeId) -> (CancellationToken, Arc<tokio::sync::Mutex<()>>) {
        let mut turns = self.turns.lock();
        let turn = turns.entry(node).or_default();
        std::mem::take(&mut turn.stop).cancel();
        (turn.stop.clone(), Arc::clone(&turn.ended))
    }

    /// Ends the connection of a node that has left.
    pub(super) fn end_turn(&self, node: NodeId) {
        if let Some(turn) = self.turns.lock().remove(&node) {
            turn.stop.cancel();
        }
    }

    /// Decides whether a node with a valid proof may connect. `known`: ids of the nodes that `cluster.initNodes` lists at its address; `None`: there
    /// is a token, so the address does not matter.
    fn judge(&self, hello: &pb::Hello, from: IpAddr, known: Option<&[u16]>) -> Result<(), String> {
        let (settings, node) = (&self.settings, hello.node);
        if node == u32::from(settings.node.0) {
            let cure = "give each one of its own (cluster.nodeId); if the address is that of this node itself, correct it";
            return Err(format!("both nodes have the number {node}: {cure}"));
        }
        if hello.lease_ms != lease_ms(settings) {
            let (ours, theirs) = (lease_ms(settings), hello.lease_ms);
            return Err(format!("raft.electionMax is {ours}ms on node {} and {theirs}ms on node {node}: set it alike", settings.node));
        }
        if known.is_some_and(|known| !known.iter().any(|id| u32::from(*id) == node)) {
            let text = "without cluster.token only nodes of cluster.initNodes are let in, from the addresses there";
            return Err(format!("{text}: set the same cluster.token on all nodes, or the address of node {node} in the list"));
        }
        if hello.purpose() == Purpose::Join {
            return Ok(());
        }
        let ours = self.cluster.lock().clone();
        if ours.is_empty() {
            return Err(format!("node {} is only joining: it is asked again", settings.node));
        }
        if hello.cluster != ours {
            return Err(format!("node {node} belongs to another cluster than node {}", settings.node));
        }
        self.refuse_twin(hello, from)?;
        let stranger = self.neighbours.borrow().as_ref().is_some_and(|all| !all.iter().any(|known| u32::from(known.node.0) == node));
        if stranger {
            return Err(has_left(NodeId(u16::try_from(node).unwrap_or(0))));
        }
        Ok(())
    }

    /// Whether a member was last reached at this IP address.
    fn is_at_member(&self, from: IpAddr) -> bool {
        let (members, places) = (self.members(), self.places.borrow());
        let mut addresses = members.into_iter().filter_map(|node| places.reached(node)?.parse::<SocketAddr>().ok());
        addresses.any(|address| address.ip().to_canonical() == from.to_canonical())
    }

    /// Ids of the nodes in `cluster.initNodes` whose host has this address. `None`: there is a token, so the address does not matter.
    async fn known_at(&self, from: IpAddr) -> Option<Vec<u16>> {
        if !self.settings.token.is_empty() {
            return None;
        }
        let mut known = Vec::new();
        for node in &self.settings.list {
            let found = tokio::net::lookup_host((node.addr.host.trim_matches(['[', ']']), node.addr.port)).await;
            if found.is_ok_and(|mut found| found.any(|address| address.ip().to_canonical() == from.to_canonical())) {
                known.push(node.id);
            }
        }
        Some(known)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use wk_config::Secret;

    use super::super::{Links, Settings};
    use super::*;

    fn open(node: u16) -> Links {
        let settings = Settings {
            node: NodeId(node),
            listen: "127.0.0.1:0".parse().unwrap(),
            token: Secret::new("sixteen letters."),
            insecure: false,
            lease: Duration::from_secs(3),
            list: Vec::new(),
            seeds: Vec::new(),
            server_addr: None,
            places: None,
        };
        Links::open(settings, "c").unwrap()
    }

    /// Half of the unknown clients send nothing. The others send only the first bytes of a handshake.
    #[tokio::test]
    async fn strangers_that_hold_every_place_keep_no_node_out() {
        let (here, there) = (open(1), open(2));
        let mut strangers = Vec::new();
        for n in 0..2 * PEER_NEWCOMERS_MAX + 2 {
            let mut stranger = TcpStream::connect(here.address()).await.unwrap();
            if n % 2 == 0 {
                stranger.write_all(b"wkn1\x01").await.unwrap();
            }
            strangers.push(stranger);
        }
        assert_eq!(there.cluster_at(&here.address().to_string()).await.unwrap(), "c");
    }
}
