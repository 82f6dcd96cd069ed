//! Tunnels to processes on other nodes. For each remote process, this node opens a local socket and forwards all its bytes to that process.
//!
//! So the daemons connect to each other in the same way on all nodes, and need neither token nor keys. Each local connection has its own connection
//! between the nodes. Tunnels run on their own thread, so that they do not delay heartbeats.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::{fs, io};

use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use wk_proto::peer::v1::Purpose;
use wk_types::{InstanceName, NodeId};

use super::links::Shared;
use super::secure::Wire;
use crate::limits::{TUNNEL_BYTES, TUNNEL_HANDSHAKES_MAX, TUNNELS_MAX};

/// Process on another node.
pub type Far = (NodeId, InstanceName);

/// Thread of all tunnels, and the local sockets.
pub(super) struct Tunnels {
    runtime: Handle,
    stop: CancellationToken,
    thread: Mutex<Option<JoinHandle<()>>>,
    sockets: Mutex<HashMap<Far, Open>>,
    room: Arc<Semaphore>,
}

/// Local socket that accepts connections.
struct Open {
    path: PathBuf,
    _served: AbortOnDropHandle<()>,
}

impl Drop for Open {
    fn drop(&mut self) {
        // The error is ignored: the next start of this daemon replaces the file.
        drop(fs::remove_file(&self.path));
    }
}

impl Tunnels {
    pub(super) fn open() -> io::Result<Self> {
        let (runtime, stop) = (Builder::new_current_thread().enable_all().build()?, CancellationToken::new());
        let (handle, ended) = (runtime.handle().clone(), stop.clone());
        let thread = std::thread::Builder::new().name("wk-tunnels".into()).spawn(move || runtime.block_on(ended.cancelled()))?;
        let room = Arc::new(Semaphore::new(TUNNELS_MAX));
        Ok(Self { runtime: handle, stop, thread: Mutex::new(Some(thread)), sockets: Mutex::default(), room })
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

/// Opens all wanted sockets that are missing, and closes the others.
pub(super) fn keep(shared: &Arc<Shared>, wanted: HashMap<Far, PathBuf>) -> io::Result<()> {
    let tunnels = &shared.tunnels;
    let mut sockets = tunnels.sockets.lock();
    sockets.retain(|far, open| wanted.get(far) == Some(&open.path));
    for (far, path) in wanted {
        if sockets.contains_key(&far) {
            continue;
        }
        match fs::remove_file(&path) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err),
            _ => {}
        }
        let listener = UnixListener::bind(&path)?;
        listener.set_nonblocking(true)?;
        let served = tunnels.runtime.spawn(serve(Arc::clone(shared), far, listener));
        sockets.insert(far, Open { path, _served: AbortOnDropHandle::new(served) });
    }
    Ok(())
}

async fn serve(shared: Arc<Shared>, far: Far, listener: UnixListener) {
    let listener = match tokio::net::UnixListener::from_std(listener) {
        Ok(listener) => listener,
        Err(err) => return tracing::error!(%err, "a tunnel cannot be used"),
    };
    let mut incoming = Box::pin(wk_rpc::serve::accepted(listener));
    // If all connections of a burst began their handshakes at once, the other node would abort most of them.
    let handshakes = Arc::new(Semaphore::new(TUNNEL_HANDSHAKES_MAX));
    while let Ok(handshake) = Arc::clone(&handshakes).acquire_owned().await
        && let Some(Ok(near)) = incoming.next().await
    {
        // If there are too many tunnels, the connection is dropped, and the client dials again.
        let Ok(room) = Arc::clone(&shared.tunnels.room).try_acquire_owned() else { continue };
        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            let ended = lead(&shared, far, near, handshake).await;
            tracing::debug!(node = %far.0, process = %far.1, ?ended, "a tunnel has ended");
            drop(room);
        });
    }
}

/// Forwards one local connection to the other node.
async fn lead(shared: &Shared, (node, process): Far, mut near: UnixStream, handshake: OwnedSemaphorePermit) -> io::Result<(u64, u64)> {
    let address = shared.address_of(node).ok_or(io::ErrorKind::HostUnreachable)?;
    let wire = shared.connect_with(&address, Some(node), (Purpose::Tunnel, &process.to_string())).await;
    drop(handshake);
    let mut wire = wire.map_err(io::Error::other)?;
    copy_bidirectional_with_sizes(&mut near, &mut wire, TUNNEL_BYTES, TUNNEL_BYTES).await
}

/// Moves a socket to the runtime of the calling thread.
pub(super) fn move_here(socket: &mut TcpStream) -> io::Result<()> {
    let same = socket.as_fd().try_clone_to_owned()?;
    *socket = TcpStream::from_std(same.into())?;
    Ok(())
}

/// Forwards a connection of another node to a process on this node.
pub(super) fn lead_on(shared: &Arc<Shared>, process: &str, mut wire: Box<dyn Wire>) {
    let (Some(socket), Ok(room)) = (shared.processes.socket_of(process), Arc::clone(&shared.tunnels.room).try_acquire_owned()) else {
        return tracing::debug!(process, "a tunnel leads nowhere now");
    };
    let process = process.to_owned();
    shared.tunnels.runtime.spawn(async move {
        let led = async {
            move_here(wire.socket())?;
            let mut near = UnixStream::connect(socket).await?;
            copy_bidirectional_with_sizes(&mut near, &mut wire, TUNNEL_BYTES, TUNNEL_BYTES).await
        };
        let ended = led.await;
        tracing::debug!(process, ?ended, "a tunnel of another node has ended");
        drop(room);
    });
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn a_socket_that_has_moved_does_without_the_thread_that_accepted_it() {
        let [first, second] = [0, 1].map(|_| Builder::new_current_thread().enable_all().build().unwrap());
        let (mut near, far) = first.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let far = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            (listener.accept().await.unwrap().0, far.into_std().unwrap())
        });
        second.block_on(async { move_here(near.socket()).unwrap() });
        drop(first);
        second.block_on(async {
            let mut far = TcpStream::from_std(far).unwrap();
            far.write_all(b"word").await.unwrap();
            let mut read = [0; 4];
            near.read_exact(&mut read).await.unwrap();
            assert_eq!(&read, b"word");
        });
    }
}
