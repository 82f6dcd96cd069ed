//! The Unix socket of a fake daemon.

use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use tokio::task::JoinHandle;
use tonic::service::Routes;
use wk_rpc::{RawHandler, ServeOptions};

/// A server that runs until [`SocketServer::shutdown`], or until the runtime of the test ends.
#[derive(Debug)]
pub struct SocketServer {
    path: PathBuf,
    task: JoinHandle<()>,
}

impl SocketServer {
    /// Serves gRPC and other protocols on a new socket.
    ///
    /// # Panics
    /// The socket cannot be created.
    pub fn start(path: &Path, routes: Routes, raw_handlers: Vec<RawHandler>) -> Self {
        let listener = UnixListener::bind(path).expect("the test has chosen a free path");
        let options = ServeOptions { identity: None, raw_handlers };
        let serving = wk_rpc::serve(listener, routes, options, std::future::pending());
        Self { path: path.into(), task: tokio::spawn(async { serving.await.expect("the listener is valid") }) }
    }

    /// Stops accepting, and removes the socket. Open connections stay until their clients close them.
    pub async fn shutdown(self) {
        self.task.abort();
        drop(self.task.await);
        drop(std::fs::remove_file(&self.path));
    }
}
