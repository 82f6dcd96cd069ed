//! Tunnels to processes on other nodes. For each remote process, this node opens a local socket and forwards all its
//! bytes to that process.
//!
//! So the daemons connect to each other in the same way on all nodes, and need neither token nor keys. Each local
//! connection has its own connection between the nodes. Tunnels run on their own thread, so that they do not delay
//! heartbeats.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{fs, io};

use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use wk_os::clock::until_next_tick;
use wk_rpc::Socket;
use wk_types::{InstanceName, NodeId};

use super::{SharedLinkState, tunnel_dialer};
use crate::limits::{PEER_STATE_INTERVAL, TUNNEL_BUFFER_BYTES, TUNNEL_HANDSHAKES_MAX, TUNNELS_MAX};
use crate::tls::PeerStream;

/// Process on another node.
pub type RemoteProcessId = (NodeId, InstanceName);

/// Thread of all tunnels, and the local sockets.
pub(super) struct Tunnels {
    runtime: Handle,
    stop: CancellationToken,
    thread: Mutex<Option<JoinHandle<()>>>,
    sockets: Mutex<HashMap<RemoteProcessId, LocalSocket>>,
    /// For each node that has sockets, the token that ends its tunnels. A lost node would keep them open for long.
    node_tokens: Mutex<HashMap<NodeId, CancellationToken>>,
    permits: Arc<Semaphore>,
}

/// Local socket that accepts connections.
struct LocalSocket {
    path: PathBuf,
    _accept_task: AbortOnDropHandle<()>,
}

impl Drop for LocalSocket {
    fn drop(&mut self) {
        // The error is ignored: the next start of this daemon replaces the file.
        drop(fs::remove_file(&self.path));
    }
}

impl Tunnels {
    pub(super) fn open() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let stop = CancellationToken::new();
        let handle = runtime.handle().clone();
        let stopped = stop.clone();
        let thread = std::thread::Builder::new()
            .name("wk-tunnels".into())
            .spawn(move || runtime.block_on(stopped.cancelled()))?;
        let permits = Arc::new(Semaphore::new(TUNNELS_MAX));
        let thread = Mutex::new(Some(thread));
        let sockets = Mutex::default();
        let node_tokens = Mutex::default();
        Ok(Self { runtime: handle, stop, thread, sockets, node_tokens, permits })
    }

    /// Runtime of the thread. It also does the handshakes of new connections.
    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Ends all tunnels and their thread.
    pub(super) fn close(&self) {
        self.sockets.lock().clear();
        self.stop.cancel();
        if self.thread.lock().take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the thread of the tunnels panicked");
        }
    }
}

/// Opens all wanted sockets that are missing, and closes the others. Ends the tunnels to nodes without sockets.
pub(super) fn sync_sockets(
    shared: &Arc<SharedLinkState>,
    desired: HashMap<RemoteProcessId, PathBuf>,
) -> io::Result<()> {
    let tunnels = &shared.tunnels;
    let mut sockets = tunnels.sockets.lock();
    // A listener whose file was deleted gets no more connections, so it is replaced. Its open tunnels are not affected.
    sockets.retain(|target, socket| desired.get(target) == Some(&socket.path) && socket.path.exists());
    let mut node_tokens = tunnels.node_tokens.lock();
    for (_, token) in node_tokens.extract_if(|node, _| !desired.keys().any(|(target_node, _)| target_node == node)) {
        token.cancel();
    }
    for (target, path) in desired {
        if sockets.contains_key(&target) {
            continue;
        }
        match fs::remove_file(&path) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err),
            _ => {}
        }
        let listener = UnixListener::bind(&path)?;
        listener.set_nonblocking(true)?;
        let node_left = node_tokens.entry(target.0).or_default().clone();
        let accept_task = tunnels.runtime.spawn(accept_loop(Arc::clone(shared), target, listener, node_left));
        sockets.insert(target, LocalSocket { path, _accept_task: AbortOnDropHandle::new(accept_task) });
    }
    Ok(())
}

/// Measures how late the timers of the tunnels' thread run. Never returns.
pub(super) async fn measure_delay(shared: Arc<SharedLinkState>) {
    let mut previous = Duration::ZERO;
    loop {
        let due_at = Instant::now() + until_next_tick(PEER_STATE_INTERVAL);
        tokio::time::sleep_until(due_at.into()).await;
        let delay = due_at.elapsed();
        // One late timer is only a pause of the process.
        shared.tracker.lock().record_tunnel_delay(delay.min(previous));
        previous = delay;
    }
}

async fn accept_loop(
    shared: Arc<SharedLinkState>,
    target: RemoteProcessId,
    listener: UnixListener,
    node_left: CancellationToken,
) {
    let listener = match tokio::net::UnixListener::from_std(listener) {
        Ok(listener) => listener,
        Err(err) => return tracing::error!(%err, "a tunnel cannot be used"),
    };
    let mut incoming = Box::pin(wk_rpc::serve::accept_allowed_peers(listener));
    // If all connections of a burst began their handshakes at once, the other node would abort most of them.
    let handshake_permits = Arc::new(Semaphore::new(TUNNEL_HANDSHAKES_MAX));
    while let Ok(handshake_permit) = Arc::clone(&handshake_permits).acquire_owned().await
        && let Some(Ok(local_conn)) = incoming.next().await
    {
        // If there are too many tunnels, the connection is dropped, and the client dials again.
        let Ok(permit) = Arc::clone(&shared.tunnels.permits).try_acquire_owned() else { continue };
        let shared = Arc::clone(&shared);
        let node_left = node_left.child_token();
        tokio::spawn(async move {
            let result =
                node_left.run_until_cancelled(forward_outbound(&shared, target, local_conn, handshake_permit)).await;
            tracing::debug!(node = %target.0, process = %target.1, outcome = ?result, "a tunnel has ended");
            drop(permit);
        });
    }
}

/// Forwards one local connection to the other node.
async fn forward_outbound(
    shared: &Arc<SharedLinkState>,
    (node, process): RemoteProcessId,
    local_conn: UnixStream,
    handshake_permit: OwnedSemaphorePermit,
) -> io::Result<(u64, u64)> {
    let conn = tunnel_dialer::open(shared, node, &process.to_string()).await;
    drop(handshake_permit);
    let mut local_conn = Socket::new(local_conn)?;
    let mut conn = conn.map_err(io::Error::other)?;
    copy_bidirectional_with_sizes(&mut local_conn, &mut conn, TUNNEL_BUFFER_BYTES, TUNNEL_BUFFER_BYTES).await
}

/// Moves a socket to the runtime of the calling thread.
pub(super) fn move_to_current_runtime(socket: &mut TcpStream) -> io::Result<()> {
    let duplicate = socket.as_fd().try_clone_to_owned()?;
    *socket = TcpStream::from_std(duplicate.into())?;
    Ok(())
}

/// Forwards a connection of another node to a process on this node.
pub(super) fn forward_inbound(shared: &Arc<SharedLinkState>, process: &str, mut conn: Box<dyn PeerStream>) {
    let Some(socket) = shared.processes.socket_of(process) else {
        return tracing::debug!(process, "a tunnel was refused: unknown process");
    };
    let Ok(permit) = Arc::clone(&shared.tunnels.permits).try_acquire_owned() else {
        return tracing::debug!(process, "a tunnel was refused: too many tunnels");
    };
    let process = process.to_owned();
    shared.tunnels.runtime.spawn(async move {
        let forwarding = async {
            move_to_current_runtime(conn.socket())?;
            let mut local_conn = Socket::connect(&socket).await?;
            copy_bidirectional_with_sizes(&mut local_conn, &mut conn, TUNNEL_BUFFER_BYTES, TUNNEL_BUFFER_BYTES).await
        };
        let result = forwarding.await;
        tracing::debug!(process, outcome = ?result, "a tunnel of another node has ended");
        drop(permit);
    });
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn moved_socket_outlives_the_accepting_runtime() {
        let [first, second] = [0, 1].map(|_| Builder::new_current_thread().enable_all().build().unwrap());
        let (mut local, remote) = first.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let remote = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            (listener.accept().await.unwrap().0, remote.into_std().unwrap())
        });
        second.block_on(async { move_to_current_runtime(local.socket()).unwrap() });
        drop(first);
        second.block_on(async {
            let mut remote = TcpStream::from_std(remote).unwrap();
            remote.write_all(b"word").await.unwrap();
            let mut buf = [0; 4];
            local.read_exact(&mut buf).await.unwrap();
            assert_eq!(&buf, b"word");
        });
    }
}
