//! Connections to `control.sock`: identifies the user and process at the other end, and checks what they may call.

use std::future::Future;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{fs, io};

use futures_util::{Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::NamedService;
use tonic::transport::server::Connected;
use tower::Service;
use wk_proto::reasons;
use wk_proto::supervisor::v1 as pb;
use wk_types::Daemon;

use crate::control::ancestry::ancestry;
use crate::observe::events::{EventHub, new_event};
use crate::observe::snapshot::Snapshot;
use crate::os::sys;
use crate::process_table::InstanceView;
use crate::process_table::event_cause::EventCause;
use crate::roles::{AccessPolicy, Actor, Peer, call_name, is_allowed_for_manager, is_node_process, required_role};

/// A connection and its identified peer.
#[derive(Debug)]
pub struct Conn {
    stream: UnixStream,
    peer: Arc<Peer>,
}

impl Connected for Conn {
    type ConnectInfo = Arc<Peer>;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.peer.clone()
    }
}

impl AsyncRead for Conn {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Conn {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Identifies the peer of each connection. A peer without credentials is disconnected at once. A peer without a role
/// gets an error at its first call.
pub fn identify_peers(incoming: impl Stream<Item = UnixStream>) -> impl Stream<Item = io::Result<Conn>> {
    incoming.filter_map(|stream| async move {
        match identify(&stream) {
            Ok(peer) => Some(Ok(Conn { stream, peer: Arc::new(peer) })),
            Err(err) => {
                tracing::warn!(%err, "peer without credentials refused");
                None
            }
        }
    })
}

fn identify(stream: &UnixStream) -> io::Result<Peer> {
    let cred = stream.peer_cred()?;
    let mut gids = sys::peer_groups(stream.as_fd())?;
    gids.push(cred.gid());
    let pid = cred.pid().unwrap_or(0);
    let comm = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    let comm = comm.trim().chars().filter(|c| !c.is_control()).collect();
    Ok(Peer { uid: cred.uid(), gids, pid, comm, ancestry: ancestry(pid.unsigned_abs(), cred.uid()), operator: None })
}

/// User who sent the command.
pub(super) fn actor<T>(request: &tonic::Request<T>) -> Actor {
    request.extensions().get::<Arc<Peer>>().cloned().unwrap_or_default()
}

/// Allows a call if the role of its peer is sufficient. Otherwise records an event and returns `PERMISSION_DENIED`.
#[derive(Debug, Clone)]
pub struct AuthGuard<S> {
    inner: S,
    policy: Arc<AccessPolicy>,
    events: EventHub,
    /// Used to look up the pid of the api daemon, and whether its manager pages may kill workers.
    snapshot: watch::Receiver<Arc<Snapshot>>,
}

impl<S> AuthGuard<S> {
    pub fn new(
        inner: S,
        policy: Arc<AccessPolicy>,
        events: EventHub,
        snapshot: watch::Receiver<Arc<Snapshot>>,
    ) -> Self {
        Self { inner, policy, events, snapshot }
    }

    /// Recognizes the api daemon, which calls on behalf of an operator and names that operator in a header. From any
    /// other process this header is ignored.
    fn identify_operator(&self, request: &mut http::Request<Body>) {
        let Some(peer) = request.extensions().get::<Arc<Peer>>().cloned() else { return };
        let is_api = |instance: &InstanceView| {
            instance.name.daemon == Daemon::Api && instance.pid != 0 && i64::from(instance.pid) == i64::from(peer.pid)
        };
        if self.snapshot.borrow().instances.iter().any(is_api) {
            let name =
                request.headers().get("wk-operator").and_then(|name| name.to_str().ok()).unwrap_or_default().to_owned();
            request.extensions_mut().insert(Arc::new(Peer { operator: Some(name), ..(*peer).clone() }));
        }
    }

    /// Whether the peer is a process of the node. Such processes run as the node's user, but must not get that user's
    /// permissions, because an attacker may control one of them.
    fn is_node_process(&self, peer: &Peer) -> bool {
        let daemons: Vec<u32> =
            self.snapshot.borrow().instances.iter().map(|instance| instance.pid).filter(|pid| *pid != 0).collect();
        is_node_process(peer, &daemons, std::process::id())
    }

    fn check_access(&self, peer: Option<&Arc<Peer>>, path: &str) -> Option<Status> {
        let unknown = Peer { uid: u32::MAX, ..Peer::default() };
        let peer = peer.map_or(&unknown, |p| &**p);
        let role = self.policy.role(peer);
        let required = required_role(path);
        let from_manager = peer.operator.is_some();
        let from_node = self.is_node_process(peer);
        let is_allowed = if from_manager {
            is_allowed_for_manager(path, self.snapshot.borrow().allow_kill)
        } else {
            required.is_some_and(|required| role >= required) && !from_node
        };
        if is_allowed {
            return None;
        }
        let method = call_name(path);
        let reason = if from_manager {
            reasons::denied_to_manager(method)
        } else if from_node {
            reasons::denied_to_daemons(method)
        } else if let Some(required) = required {
            reasons::role_required(method, required.name(), role.name(), self.policy.role_hint(required))
        } else {
            format!("the supervisor does not forward {method}").into()
        };
        let actor = peer.to_string();
        tracing::warn!(actor, text = reason.text, "call refused");
        let details = pb::EventDetails { reason: reason.to_field(), ..Default::default() };
        let event = new_event(Some(peer), "denied", EventCause::Denied, reason.to_string(), details);
        self.events.push(pb::Event { wall_ms: wk_os::clock::unix_ms(), ..event });
        Some(reason.into_status(tonic::Code::PermissionDenied))
    }
}

impl<S: NamedService> NamedService for AuthGuard<S> {
    const NAME: &'static str = S::NAME;
}

pub(super) type ResponseFuture<E> = Pin<Box<dyn Future<Output = Result<http::Response<Body>, E>> + Send>>;

impl<S> Service<http::Request<Body>> for AuthGuard<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = S::Error;
    type Future = ResponseFuture<S::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        self.identify_operator(&mut request);
        match self.check_access(request.extensions().get::<Arc<Peer>>(), request.uri().path()) {
            Some(status) => {
                let response = status.into_http();
                Box::pin(async move { Ok(response) })
            }
            None => Box::pin(self.inner.call(request)),
        }
    }
}
