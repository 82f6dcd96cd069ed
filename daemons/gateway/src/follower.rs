//! Runs while this node may not serve clients. Closes every client connection at once, so that clients try another
//! address.

use std::net::TcpListener;
use std::time::Duration;

use tokio::task::JoinSet;
use wk_lifecycle::{Context, Exit, Failure, OrExit};

/// Backoff after an accept error such as EMFILE, so that the loop does not spin.
const ACCEPT_ERROR_BACKOFF: Duration = Duration::from_millis(50);

/// Closes all incoming connections. Returns true when this node may serve clients, and false when the process must
/// stop.
pub(crate) async fn run(context: &Context) -> Result<bool, Failure> {
    let mut close_tasks = JoinSet::new();
    for name in ["tcp", "ws", "tls", "wss"] {
        if let Some(listener) = context.dup_listener(name).or_exit(Exit::Temporary)? {
            close_tasks.spawn(accept_and_close(into_tokio_listener(listener).or_exit(Exit::Failed)?));
        }
    }
    let may_serve = context.wait_in_standby().await;
    close_tasks.shutdown().await;
    Ok(may_serve)
}

fn into_tokio_listener(listener: TcpListener) -> std::io::Result<tokio::net::TcpListener> {
    listener.set_nonblocking(true)?;
    tokio::net::TcpListener::from_std(listener)
}

async fn accept_and_close(listener: tokio::net::TcpListener) {
    loop {
        match listener.accept().await {
            Ok(client) => drop(client),
            Err(_) => tokio::time::sleep(ACCEPT_ERROR_BACKOFF).await,
        }
    }
}
