//! Forwards calls to daemons for members of the groups, who cannot open the sockets of the daemons themselves.
//! [`super::AuthGuard`] has checked each call. Bodies are streamed, and never read.

use std::collections::HashMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Instant;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;
use tower::{Service, ServiceExt as _};
use wk_ctl::daemon_sockets::SOCKET_HEADER;
use wk_os::error::error_chain;
use wk_proto::supervisor::v1 as pb;

use super::peer::ResponseFuture;
use crate::limits::{FORWARDED_CALL_EVENT_INTERVAL, SLOW_CALLS_PER_USER_MAX};
use crate::observe::events::{EventHub, new_event};
use crate::process_table::event_cause::EventCause;
use crate::roles::{Actor, Peer, Role, call_name, required_role};

/// Cheap to clone.
#[derive(Debug, Clone)]
pub struct Forwarder {
    /// Folder with the link sockets of the daemons.
    socket_dir: Arc<Path>,
    events: EventHub,
    callers: Arc<Mutex<HashMap<u32, Caller>>>,
}

/// A user that has a role.
#[derive(Debug)]
struct Caller {
    permits: Arc<Semaphore>,
    /// Time of the last event for a call and a process. Calls that only read have no process.
    recorded: HashMap<(String, Option<i32>), Instant>,
}

impl Forwarder {
    pub fn new(runtime_dir: &Path, events: EventHub) -> Self {
        Self { socket_dir: runtime_dir.join("s").into(), events, callers: Arc::default() }
    }

    /// Limits the calls of a user that wait for a daemon, because each takes descriptors of the supervisor.
    pub(super) fn permit(&self, peer: &Peer) -> Result<OwnedSemaphorePermit, Status> {
        let permits = self.with_caller(peer, |caller| caller.permits.clone());
        permits.try_acquire_owned().map_err(|_| Status::resource_exhausted("this user has too many calls in progress"))
    }

    fn with_caller<T>(&self, peer: &Peer, access: impl FnOnce(&mut Caller) -> T) -> T {
        let mut callers = self.callers.lock().unwrap_or_else(PoisonError::into_inner);
        let permits = Arc::new(Semaphore::new(SLOW_CALLS_PER_USER_MAX));
        access(callers.entry(peer.uid).or_insert(Caller { permits, recorded: HashMap::new() }))
    }

    /// Writes an event, unless the call is a repetition. Commands poll, and monitoring repeats whole commands.
    fn record(&self, peer: &Peer, path: &str) {
        let process = if required_role(path) == Some(Role::Viewer) { None } else { Some(peer.pid) };
        let is_new = self.with_caller(peer, |caller| {
            caller.recorded.retain(|_, at| at.elapsed() < FORWARDED_CALL_EVENT_INTERVAL);
            let count = caller.recorded.len();
            caller.recorded.entry((path.to_owned(), process)).or_insert_with(Instant::now);
            caller.recorded.len() > count
        });
        if is_new {
            let text = format!("forwarded the call {}", call_name(path));
            let event = new_event(Some(peer), "command", EventCause::Command, text, pb::EventDetails::default());
            self.events.push(pb::Event { wall_ms: wk_os::clock::unix_ms(), ..event });
        }
    }

    fn socket_of(&self, request: &http::Request<Body>) -> Result<PathBuf, Status> {
        match request.headers().get(SOCKET_HEADER).and_then(|name| name.to_str().ok()) {
            Some(name) if name.ends_with(".sock") && !name.contains('/') => Ok(self.socket_dir.join(name)),
            _ => Err(Status::invalid_argument(format!("the header {SOCKET_HEADER} must name the socket of a daemon"))),
        }
    }

    async fn forward(self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let peer = request.extensions().get::<Actor>().cloned().unwrap_or_default();
        let _permit = self.permit(&peer)?;
        let socket = self.socket_of(&request)?;
        self.record(&peer, request.uri().path());
        // The daemon gets no header of the caller's choice, such as one that names an operator or another node.
        let (parts, body) = request.into_parts();
        let request = http::Request::post(parts.uri.path())
            .version(http::Version::HTTP_2)
            .header(http::header::CONTENT_TYPE, "application/grpc")
            .header(http::header::TE, "trailers")
            .body(body)
            .map_err(|err| Status::invalid_argument(err.to_string()))?;
        wk_rpc::dial_lazy(socket).oneshot(request).await.map_err(|err| Status::unavailable(error_chain(&err)))
    }
}

impl Service<http::Request<Body>> for Forwarder {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture<Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let forwarder = self.clone();
        Box::pin(async move { Ok(forwarder.forward(request).await.unwrap_or_else(Status::into_http)) })
    }
}
