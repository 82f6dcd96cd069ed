//! Opens one connection to an address: TCP, TLS and the handshake.

use std::io;
use std::time::Duration;

use tokio::net::TcpStream;
use wk_os::clock::millis;
use wk_proto::peer::v1::{self as pb, Purpose};
use wk_proto::reasons;
use wk_types::NodeId;

use super::{HandshakeLock, SharedLinkState};
use crate::cpu_delay::allowance;
use crate::handshake::{self, Handshake, HandshakeError};
use crate::limits::{PEER_HANDSHAKE_TIMEOUT, PEER_TCP_USER_TIMEOUT, TUNNEL_TCP_USER_TIMEOUT};
use crate::round_trip::round_trip_limit;
use crate::tls::{ChannelBinding, PeerStream};

impl SharedLinkState {
    /// It grows while CPU is scarce, because a handshake that is given up has wasted much of it.
    pub(super) fn handshake_timeout(&self) -> Duration {
        PEER_HANDSHAKE_TIMEOUT + allowance(self.tracker.lock().majority_cpu_delay())
    }

    pub(super) fn new_handshake(&self, purpose: Purpose, channel_binding: ChannelBinding) -> Handshake<'_> {
        let settings = &self.settings;
        let hello = pb::Hello {
            cluster: self.cluster_id.lock().clone(),
            node: settings.node.0.into(),
            purpose: purpose.into(),
            lease_ms: millis(settings.raft_lease),
            incarnation: self.incarnations.local,
            ..pb::Hello::default()
        };
        Handshake { hello, token: &settings.token, channel_binding }
    }

    /// Encrypts an outgoing connection, unless `cluster.insecure` is set.
    pub(super) async fn begin_handshake(
        &self,
        mut socket: TcpStream,
        purpose: Purpose,
    ) -> Result<(Box<dyn PeerStream>, Handshake<'_>), HandshakeError> {
        set_socket_timeouts(&socket, purpose)?;
        handshake::exchange_preamble(&mut socket, true, self.settings.insecure).await?;
        let (conn, channel_binding): (Box<dyn PeerStream>, ChannelBinding) = match &self.tls {
            Some(tls) => tls.connect(socket).await?,
            None => (Box::new(socket), ChannelBinding::default()),
        };
        Ok((conn, self.new_handshake(purpose, channel_binding)))
    }

    /// Opens a connection. If `target` is set, only that node may answer.
    pub(super) async fn connect(
        &self,
        address: &str,
        target: Option<NodeId>,
        purpose: Purpose,
    ) -> Result<Box<dyn PeerStream>, HandshakeError> {
        self.connect_to_process(address, target, (purpose, "")).await
    }

    /// Like [`SharedLinkState::connect`]. `purpose` also names the process to which a tunnel leads.
    pub(super) async fn connect_to_process(
        &self,
        address: &str,
        target: Option<NodeId>,
        purpose: (Purpose, &str),
    ) -> Result<Box<dyn PeerStream>, HandshakeError> {
        self.dial(address, target, purpose, &HandshakeLock::default()).await.map(|(conn, _)| conn)
    }

    /// Opens a connection, and returns it with the description of the other side. Parallel attempts share
    /// `handshake_lock`, so that only one at a time completes the handshake. This is needed because the other side
    /// closes older connections from this node when it accepts a new one.
    pub(super) async fn dial(
        &self,
        address: &str,
        target: Option<NodeId>,
        (purpose, process): (Purpose, &str),
        handshake_lock: &HandshakeLock,
    ) -> Result<(Box<dyn PeerStream>, pb::Hello), HandshakeError> {
        let started = std::time::Instant::now();
        let mut round_trip = Duration::ZERO;
        let opening = async {
            let socket = TcpStream::connect(address).await.map_err(explain_connect_error)?;
            round_trip = started.elapsed();
            let (mut conn, mut handshake) = self.begin_handshake(socket, purpose).await?;
            process.clone_into(&mut handshake.hello.target);
            let hellos = handshake.exchange_hellos(&mut conn).await?;
            let actual = hellos.peer_hello.node;
            if let Some(expected) = target.filter(|target| actual != u32::from(target.0)) {
                return Err(HandshakeError::WrongNode { actual, expected });
            }
            let _guard = handshake_lock.lock().await;
            let hello = handshake.exchange_proofs(&mut conn, hellos).await?;
            if let Some(target) = target {
                self.incarnations.record_accepted(target, purpose, hello.incarnation);
            }
            Ok((conn, hello))
        };
        let result = tokio::time::timeout(self.handshake_timeout(), opening).await;
        result.map_err(|_| explain_timeout(round_trip, round_trip_limit(self.settings.raft_lease)))?
    }
}

/// `round_trip`: time that the TCP connection took. Zero: there is none.
fn explain_timeout(round_trip: Duration, limit: Duration) -> io::Error {
    let text = match round_trip > limit {
        // The time is rounded, because each new text is logged.
        true => reasons::connect_too_slow(format!("{:.1}", round_trip.as_secs_f64()), millis(limit)),
        false => reasons::connect_timeout(),
    };
    io::Error::new(io::ErrorKind::TimedOut, text)
}

/// Adds advice for the operator to an error of a connection attempt.
fn explain_connect_error(err: io::Error) -> io::Error {
    let text = match err.kind() {
        io::ErrorKind::ConnectionRefused => reasons::connect_refused(),
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable | io::ErrorKind::TimedOut => {
            reasons::connect_no_route()
        }
        _ => return err,
    };
    io::Error::new(err.kind(), text)
}

/// Sets timeouts that end the connection when the other machine acknowledges nothing for a while, for example because
/// it has lost power.
pub(super) fn set_socket_timeouts(socket: &TcpStream, purpose: Purpose) -> io::Result<()> {
    use rustix::net::sockopt;
    socket.set_nodelay(true)?;
    sockopt::set_socket_keepalive(socket, true)?;
    let (idle_time, user_timeout) = match purpose {
        Purpose::Peer => (Duration::from_secs(5), PEER_TCP_USER_TIMEOUT),
        Purpose::Tunnel => (TUNNEL_TCP_USER_TIMEOUT / 2, TUNNEL_TCP_USER_TIMEOUT),
        _ => (Duration::from_secs(5), PEER_TCP_USER_TIMEOUT * 10),
    };
    sockopt::set_tcp_keepidle(socket, idle_time)?;
    sockopt::set_tcp_keepintvl(socket, Duration::from_secs(1))?;
    sockopt::set_tcp_user_timeout(socket, u32::try_from(user_timeout.as_millis()).unwrap_or(u32::MAX))?;
    Ok(())
}
