//! Connections to daemons. Root and the user of the node call them on the sockets that other daemons use. These are
//! closed to other users, whose calls the supervisor forwards.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};
use wk_proto::supervisor::v1 as pb;
use wk_rpc::dial_lazy;
use wk_rpc::table::NODE_SOCKET;
use wk_types::{Daemon, Exit};

use crate::client::{self, RESPONSE_TIMEOUT};
use crate::daemon_sockets::{self, LOCATE_TIMEOUT, SOCKET_HEADER};
use crate::discovery::{CONTROL_SOCKET, NodeSelector, NodeState};
use crate::failure::{Failure, unresponsive_supervisor};
use crate::installation::TARGET_UNIT;

pub(crate) type DaemonChannel = InterceptedService<Channel, ForwardTo>;

/// Names the socket to which the supervisor forwards the calls of a channel. `None`: the channel leads to the daemon.
#[derive(Debug, Clone)]
pub(crate) struct ForwardTo(Option<AsciiMetadataValue>);

impl Interceptor for ForwardTo {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(socket) = &self.0 {
            request.metadata_mut().insert(SOCKET_HEADER, socket.clone());
        }
        Ok(request)
    }
}

/// The way to the daemons of a running node, with its runtime folder.
#[derive(Debug)]
pub(crate) enum Daemons {
    Direct(PathBuf),
    Forwarded(PathBuf),
}

impl Daemons {
    pub(crate) fn find(node: NodeSelector<'_>) -> Result<Self, Failure> {
        match node.find()? {
            NodeState::Supervised { dir } if is_closed(&dir) => Ok(Self::Forwarded(dir)),
            NodeState::Units { dir: Some(dir) } if is_closed(&dir) => {
                let text = format!(
                    "permission denied; the node runs as {TARGET_UNIT}, where only root and the user of the node may \
                     ask the daemons"
                );
                Err(Failure::new(Exit::Denied, text))
            }
            NodeState::Supervised { dir } | NodeState::Units { dir: Some(dir) } => Ok(Self::Direct(dir)),
            state => Err(node.failure(&state)),
        }
    }

    /// See [`daemon_sockets::locate`].
    pub(crate) async fn locate(&self, daemon: Daemon) -> Result<Vec<pb::DaemonSocket>, Failure> {
        let (Self::Direct(dir) | Self::Forwarded(dir)) = self;
        client::ensure_responsive(dir).await.map_err(|error| unresponsive_supervisor(dir, &error.message))?;
        let reply = match self {
            Self::Direct(_) => daemon_sockets::locate(&dir.join(NODE_SOCKET), daemon).await,
            Self::Forwarded(_) => {
                let mut supervisor = client::dial(dir, LOCATE_TIMEOUT + RESPONSE_TIMEOUT).await?;
                supervisor.locate(pb::LocateRequest { daemon: daemon.name().into() }).await?.into_inner()
            }
        };
        if reply.code != 0 {
            return Err(Failure::with_code(reply.code, reply.message));
        }
        Ok(reply.sockets)
    }

    pub(crate) fn connect(&self, socket: &pb::DaemonSocket) -> DaemonChannel {
        match self {
            Self::Direct(_) => InterceptedService::new(dial_lazy(&socket.path), ForwardTo(None)),
            Self::Forwarded(dir) => {
                let name = socket.path.rsplit('/').next().and_then(|name| name.parse().ok());
                InterceptedService::new(dial_lazy(dir.join(CONTROL_SOCKET)), ForwardTo(name))
            }
        }
    }
}

/// Connects to the cluster daemon of this node, or to the api or the plugin host of the serving node.
pub(crate) async fn dial(daemon: Daemon, node: NodeSelector<'_>) -> Result<DaemonChannel, Failure> {
    let daemons = Daemons::find(node)?;
    match daemons.locate(daemon).await?.first() {
        Some(socket) => Ok(daemons.connect(socket)),
        None => Err(Failure::new(Exit::Bug, format!("the supervisor has named no socket of {daemon}"))),
    }
}

/// Connects to the cluster daemon of this node. Unlike [`dial`], it does not wait for one that is known not to run.
pub(crate) async fn dial_running_cluster(node: NodeSelector<'_>) -> Option<DaemonChannel> {
    if let Daemons::Direct(dir) = Daemons::find(node).ok()?
        && !daemon_sockets::is_cluster_started(&dir.join(NODE_SOCKET)).await
    {
        return None;
    }
    dial(Daemon::Cluster, node).await.ok()
}

/// Whether this user may not open the sockets in this runtime folder.
fn is_closed(dir: &Path) -> bool {
    UnixStream::connect(dir.join(NODE_SOCKET)).is_err_and(|err| err.kind() == io::ErrorKind::PermissionDenied)
}
