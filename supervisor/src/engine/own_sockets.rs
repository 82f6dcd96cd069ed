//! The supervisor's own two sockets. They are created at the start, and again if the runtime folder was cleaned (`docs/faults.md`, row 50).
//!
//! Open connections survive the loss of the path. The sockets of running daemons are only created again when these daemons restart.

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

use crate::config::Config;
use crate::engine::Command;
use crate::files::removed;
use crate::limits::{ACCEPT_ERROR_PAUSE, CONTROL_BACKLOG, MEND_EVERY};
use crate::runtime::Runtime;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Socket {
    /// For `wkctl`.
    Control,
    /// For the daemons.
    Nodes,
}

impl Socket {
    pub fn path(self, config: &Config) -> PathBuf {
        config.runtime_dir.join(match self {
            Self::Control => "control.sock",
            Self::Nodes => "node.sock",
        })
    }

    /// Creates the socket and replaces an existing file. If other users have a role, they may connect to the control socket. Their
    /// credentials decide what they may do, not the mode of the file.
    pub fn bind(self, config: &Config) -> io::Result<StdListener> {
        let (path, others) = (self.path(config), self == Self::Control && config.roles.is_open());
        if others {
            // Other users need access to the folder of the control socket. The folders of the other sockets stay closed.
            fs::set_permissions(&config.runtime_dir, Permissions::from_mode(0o711))?;
        }
        removed(fs::remove_file(&path))?;
        // Bind, set the mode, and only then listen, so that no other process can connect in between.
        let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.bind(&SockAddr::unix(&path)?)?;
        fs::set_permissions(&path, Permissions::from_mode(if others { 0o666 } else { 0o600 }))?;
        socket.listen(CONTROL_BACKLOG)?;
        Ok(socket.into())
    }
}

struct State {
    which: Socket,
    listener: UnixListener,
    look: Interval,
    config: Arc<Config>,
    /// Channel to the engine, which passes the socket on to the next supervisor.
    commands: mpsc::Sender<Command>,
}

/// Endless stream of connections. A failed accept is retried after a pause, and a removed socket file is created again.
pub fn connections(
    which: Socket,
    listener: StdListener,
    config: Arc<Config>,
    commands: mpsc::Sender<Command>,
) -> io::Result<impl Stream<Item = UnixStream>> {
    let mut look = interval(MEND_EVERY);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    Ok(stream::unfold(State { which, listener: register(listener)?, look, config, commands }, |mut state| async move {
        loop {
            // Both branches are cancel-safe: an accept and a tick.
            tokio::select! {
                accepted = state.listener.accept() => match accepted {
                    Ok((stream, _)) => return Some((stream, state)),
                    Err(err) => {
                        tracing::warn!(%err, "accept failed");
                        tokio::time::sleep(ACCEPT_ERROR_PAUSE).await;
                    }
                },
                _ = state.look.tick() => state.look(),
            }
        }
    }))
}

fn register(listener: StdListener) -> io::Result<UnixListener> {
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

impl State {
    fn look(&mut self) {
        let (which, path) = (self.which, self.which.path(&self.config));
        if path.exists() {
            return;
        }
        let made = Runtime::make_folders(&self.config.runtime_dir).map_err(io::Error::other).and_then(|()| which.bind(&self.config));
        match made.and_then(|l| Ok((OwnedFd::from(l.try_clone()?), register(l)?))) {
            Ok((copy, listener)) => {
                tracing::warn!(path = %path.display(), "socket was removed, made again");
                self.listener = listener;
                if self.commands.try_send(Box::new(move |engine| engine.rebound(which, copy))).is_err() {
                    tracing::warn!("engine is not told of the new socket");
                }
            }
            Err(err) => tracing::error!(path = %path.display(), %err, "socket was removed and cannot be made again"),
        }
    }
}
