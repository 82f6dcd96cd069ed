//! The supervisor's own two sockets. They are created at the start, and again if the runtime folder was cleaned
//! (`supervisor/tests/faults.md`, row 50).
//!
//! Open connections survive the loss of the path. The sockets of running daemons are only created again when these
//! daemons restart.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener as StdListener;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::stream::{self, Stream};
use socket2::{Domain, SockAddr, Type};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::time::{Interval, MissedTickBehavior, interval};
use wk_os::file::ignore_not_found;

use crate::config::Config;
use crate::engine::Command;
use crate::limits::{ACCEPT_ERROR_BACKOFF, CONTROL_BACKLOG, SOCKET_CHECK_INTERVAL};
use crate::node_dirs::NodeDirs;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketKind {
    /// For `wkctl`.
    Control,
    /// For the daemons.
    NodeTable,
}

impl SocketKind {
    pub fn path(self, config: &Config) -> PathBuf {
        config.runtime_dir.join(match self {
            Self::Control => "control.sock",
            Self::NodeTable => "node.sock",
        })
    }

    /// Creates the socket and replaces an existing file. If other users have a role, they may connect to the control
    /// socket. Their credentials decide what they may do, not the mode of the file.
    pub fn bind(self, config: &Config) -> io::Result<StdListener> {
        let path = self.path(config);
        let allow_others = self == Self::Control && config.access_policy.has_groups();
        if allow_others {
            // Other users need access to the folder of the control socket. The folders of the other sockets stay
            // closed.
            fs::set_permissions(&config.runtime_dir, Permissions::from_mode(0o711))?;
        }
        ignore_not_found(fs::remove_file(&path))?;
        // Bind, set the mode, and only then listen, so that no other process can connect in between.
        let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.bind(&SockAddr::unix(&path)?)?;
        fs::set_permissions(&path, Permissions::from_mode(if allow_others { 0o666 } else { 0o600 }))?;
        socket.listen(CONTROL_BACKLOG)?;
        Ok(socket.into())
    }
}

struct Acceptor {
    kind: SocketKind,
    listener: UnixListener,
    recheck: Interval,
    config: Arc<Config>,
    /// Channel to the engine, which passes the socket on to the next supervisor.
    commands: mpsc::Sender<Command>,
}

/// Endless stream of connections. A failed accept is retried after a delay, and a removed socket file is created again.
pub fn connections(
    kind: SocketKind,
    listener: StdListener,
    config: Arc<Config>,
    commands: mpsc::Sender<Command>,
) -> io::Result<impl Stream<Item = UnixStream>> {
    let mut recheck = interval(SOCKET_CHECK_INTERVAL);
    recheck.set_missed_tick_behavior(MissedTickBehavior::Delay);
    Ok(stream::unfold(
        Acceptor { kind, listener: register(listener)?, recheck, config, commands },
        |mut acceptor| async move {
            loop {
                // Both branches are cancel-safe: an accept and a tick.
                tokio::select! {
                    accepted = acceptor.listener.accept() => match accepted {
                        Ok((stream, _)) => return Some((stream, acceptor)),
                        Err(err) => {
                            tracing::warn!(%err, "accept failed");
                            tokio::time::sleep(ACCEPT_ERROR_BACKOFF).await;
                        }
                    },
                    _ = acceptor.recheck.tick() => acceptor.recheck(),
                }
            }
        },
    ))
}

fn register(listener: StdListener) -> io::Result<UnixListener> {
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

impl Acceptor {
    fn recheck(&mut self) {
        let kind = self.kind;
        let path = self.kind.path(&self.config);
        if path.exists() {
            return;
        }
        let result = NodeDirs::create_dirs(&self.config.runtime_dir)
            .map_err(io::Error::other)
            .and_then(|()| kind.bind(&self.config));
        match result.and_then(|l| Ok((OwnedFd::from(l.try_clone()?), register(l)?))) {
            Ok((copy, listener)) => {
                tracing::warn!(path = %path.display(), "socket was removed, made again");
                self.listener = listener;
                if self.commands.try_send(Box::new(move |engine| engine.on_socket_recreated(kind, copy))).is_err() {
                    tracing::warn!("cannot notify the engine of the new socket");
                }
            }
            Err(err) => tracing::error!(path = %path.display(), %err, "socket was removed and cannot be made again"),
        }
    }
}
