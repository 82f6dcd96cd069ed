//! Public listeners. The supervisor binds them once, and passes them to each new process of their daemon.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};

use serde::{Deserialize, Serialize};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use wk_types::Daemon;

use crate::config::PublicAddr;
use crate::limits::LISTEN_BACKLOG;
use crate::os::proc;
use crate::os::proc::socket_inode;
use crate::systemd::notify::PassedFds;

/// Copies of listeners, by name.
pub type ListenerFds = Vec<(&'static str, OwnedFd)>;

/// The open listeners of the node.
#[derive(Debug, Default)]
pub struct Listeners {
    /// `None`: only the daemon that accepts on it has the socket. It is bound again when that process is gone.
    entries: Vec<(PublicAddr, Option<TcpListener>)>,
}

/// A public listener. With this record, the next supervisor finds the same socket among the descriptors of the daemons.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerRecord {
    /// Configuration key.
    pub key: String,
    /// Address as configured.
    #[serde(rename = "wanted")]
    pub configured_addr: String,
    /// Inode of the socket, as shown in `/proc/<pid>/fd`.
    pub inode: u64,
}

/// An address cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{}: {} = {} cannot be used: {source}{}", .public_addr.daemon, .public_addr.key, .public_addr.addr,
    owner_text(.port_owner))]
pub struct BindError {
    pub public_addr: PublicAddr,
    #[source]
    pub source: io::Error,
    /// Process that uses the port, if it is known.
    pub port_owner: Option<String>,
}

impl BindError {
    pub(crate) fn new(public_addr: PublicAddr, source: io::Error) -> Self {
        let port_owner = if source.kind() == io::ErrorKind::AddrInUse { port_owner(public_addr.addr) } else { None };
        Self { public_addr, source, port_owner }
    }
}

fn owner_text(port_owner: &Option<String>) -> String {
    port_owner.as_ref().map_or_else(String::new, |h| format!(" (held by {h})"))
}

impl Listeners {
    /// Takes over the listeners passed by systemd and binds the others. If one fails, none is opened.
    ///
    /// # Errors
    /// The first address that cannot be used, with its key and the process that holds it.
    pub fn open(addrs: &[PublicAddr], passed_fds: &mut PassedFds) -> Result<Self, BindError> {
        Self::open_with(bind, addrs, passed_fds)
    }

    fn open_with(
        bind: impl Fn(SocketAddr) -> io::Result<TcpListener>,
        addrs: &[PublicAddr],
        passed_fds: &mut PassedFds,
    ) -> Result<Self, BindError> {
        let mut entries = Vec::with_capacity(addrs.len());
        for addr in addrs {
            let inherited = passed_fds.take_listener(addr).map(|l| l.set_nonblocking(true).map(|()| l));
            let listener =
                inherited.unwrap_or_else(|| bind(addr.addr)).map_err(|source| BindError::new(*addr, source))?;
            entries.push((*addr, Some(listener)));
        }
        Ok(Self { entries })
    }

    /// Applies a changed list of addresses: binds new ones, closes removed ones, and keeps the others open. If one
    /// fails, nothing changes. A port may get another address, such as 0.0.0.0 instead of 127.0.0.1. The new socket is
    /// then bound beside the old one, on which a daemon still accepts, and listens after that daemon has ended.
    ///
    /// # Errors
    /// The first address that cannot be used.
    pub fn reconfigure(&mut self, addrs: &[PublicAddr]) -> Result<(), BindError> {
        let added: Vec<PublicAddr> =
            addrs.iter().filter(|w| self.entries.iter().all(|(a, _)| a != *w)).copied().collect();
        let removed: Vec<&TcpListener> =
            self.entries.iter().filter(|(a, _)| !addrs.contains(a)).filter_map(|(_, l)| l.as_ref()).collect();
        let opened = Self::open_with(|addr| bind_beside(addr, &removed), &added, &mut PassedFds::default());
        if opened.is_err() {
            for old in &removed {
                set_reuse_port(old, false).unwrap_or_default();
            }
        }
        let opened = opened?;
        self.entries.retain(|(a, _)| addrs.contains(a));
        self.entries.extend(opened.entries);
        self.entries.sort_by_key(|(a, _)| addrs.iter().position(|w| w == a));
        Ok(())
    }

    pub fn is_closed(&self) -> bool {
        self.entries.is_empty()
    }

    /// Calls `visit` with each listener and its name.
    pub fn for_each(&self, mut visit: impl FnMut(&'static str, &TcpListener)) {
        self.entries
            .iter()
            .filter_map(|(addr, l)| Some((addr.name, l.as_ref()?)))
            .for_each(|(name, listener)| visit(name, listener));
    }

    /// Closes the supervisor's copies.
    pub fn close(&mut self) {
        self.entries.clear();
    }

    /// Takes over the listeners of an earlier supervisor. Uses the copy that systemd kept, or calls `copy` to duplicate
    /// the socket from the daemon's process by its inode. If both fail, binds the address again, unless
    /// `is_daemon_running` says that the daemon is still running. In that case only the daemon has the socket.
    #[must_use]
    pub fn recover(
        addrs: &[PublicAddr],
        records: &[ListenerRecord],
        passed_fds: &mut PassedFds,
        copy: impl Fn(Daemon, u64) -> Option<OwnedFd>,
        is_daemon_running: impl Fn(Daemon) -> bool,
    ) -> Self {
        if records.is_empty() {
            return Self::default();
        }
        let mut entries = Vec::new();
        for addr in addrs {
            let record = records.iter().find(|r| r.key == addr.key && r.configured_addr == addr.addr.to_string());
            let mut listener =
                passed_fds.take_listener(addr).filter(|l| record.is_none_or(|r| socket_inode(l) == Some(r.inode)));
            if listener.is_none()
                && let Some(record) = record
            {
                listener = copy(addr.daemon, record.inode).map(TcpListener::from);
            }
            // An address that is new in the configuration has no socket yet.
            if listener.is_none() && (record.is_none() || !is_daemon_running(addr.daemon)) {
                listener = bind(addr.addr).ok();
            }
            entries.push((*addr, listener));
        }
        Self { entries }
    }

    /// Open listeners by configuration key.
    pub fn by_key(&self) -> impl Iterator<Item = (&'static str, &TcpListener)> {
        self.entries.iter().filter_map(|(addr, l)| Some((addr.key, l.as_ref()?)))
    }

    /// Labels of the listeners that only their daemon holds.
    pub fn daemon_only_labels(&self) -> Vec<&'static str> {
        self.entries.iter().filter(|(_, l)| l.is_none()).map(|(a, _)| a.label).collect()
    }

    /// Records of the listeners for the next supervisor.
    pub fn records(&self) -> Vec<ListenerRecord> {
        let mut records = Vec::new();
        for (addr, listener) in &self.entries {
            if let Some(inode) = listener.as_ref().and_then(socket_inode) {
                records.push(ListenerRecord {
                    key: addr.key.to_owned(),
                    configured_addr: addr.addr.to_string(),
                    inode,
                });
            }
        }
        records
    }

    /// Duplicates the listeners for a new process of a daemon. The daemon's previous process must have ended.
    ///
    /// # Errors
    /// No descriptor is free, or an address that its last process held cannot be bound.
    pub fn dup_for_daemon(&mut self, daemon: Daemon) -> io::Result<ListenerFds> {
        let mut fds = Vec::new();
        for (addr, listener) in self.entries.iter_mut().filter(|(a, _)| a.daemon == daemon) {
            let listener = match listener {
                Some(listener) => listener,
                none => none.insert(bind(addr.addr)?),
            };
            // A socket that was bound beside an older one does not listen yet.
            SockRef::from(&*listener).listen(LISTEN_BACKLOG)?;
            set_reuse_port(&*listener, false)?;
            fds.push((addr.name, OwnedFd::from(listener.try_clone()?)));
        }
        Ok(fds)
    }

    /// Addresses to show to users, with the port that the kernel chose: "tcp 0.0.0.0:5100".
    pub fn addresses(&self) -> Vec<String> {
        let mut addresses = Vec::new();
        for (addr, listener) in &self.entries {
            let bound = listener.as_ref().and_then(|l| l.local_addr().ok());
            addresses.push(format!("{} {}", addr.label, bound.unwrap_or(addr.addr)));
        }
        addresses
    }
}

fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = bind_socket(addr, false)?;
    socket.listen(LISTEN_BACKLOG)?;
    Ok(socket.into())
}

/// Binds an address. If some of the `old` listeners have its port, shares the port with them and does not listen yet.
fn bind_beside(addr: SocketAddr, old: &[&TcpListener]) -> io::Result<TcpListener> {
    let on_same_port: Vec<_> =
        old.iter().filter(|l| l.local_addr().is_ok_and(|local| local.port() == addr.port())).collect();
    if on_same_port.is_empty() {
        return bind(addr);
    }
    for listener in on_same_port {
        set_reuse_port(listener, true)?;
    }
    bind_socket(addr, true).map(TcpListener::from)
}

/// Sets `SO_REUSEPORT`. Sockets of the same user can share a port if they all set it.
fn set_reuse_port(socket: impl AsFd, on: bool) -> io::Result<()> {
    rustix::net::sockopt::set_socket_reuseport(socket, on).map_err(Into::into)
}

/// Binds a socket without listening, so it takes no connections yet. `reuse_port`: share the port with another socket
/// of this node.
pub(crate) fn bind_socket(addr: SocketAddr, reuse_port: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    set_reuse_port(&socket, reuse_port)?;
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    Ok(socket)
}

/// Process that listens on the address, if its descriptors are visible.
fn port_owner(addr: SocketAddr) -> Option<String> {
    let stat = proc::with_sockets(&proc::listening_inodes(addr)).next()?.stat().ok()?;
    Some(format!("pid {}, {}", stat.pid, stat.comm))
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn bind_error_names_the_port_owner() {
        let occupied = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = occupied.local_addr().unwrap();
        let public_addr = PublicAddr { daemon: Daemon::Gateway, name: "tcp", label: "tcp", key: "addr", addr };
        let text = Listeners::open(&[public_addr], &mut PassedFds::default()).unwrap_err().to_string();
        assert!(text.starts_with(&format!("gateway: addr = {addr} cannot be used")), "{text}");
        assert!(text.contains(&format!("held by pid {}", std::process::id())), "{text}");
    }

    /// The address can change while a daemon still accepts on its copy of the old socket.
    #[test]
    fn listener_can_move_to_another_ip_on_the_same_port() {
        let public_addr = |addr: &str| PublicAddr {
            daemon: Daemon::Api,
            name: "http",
            label: "api",
            key: "httpAddr",
            addr: addr.parse().unwrap(),
        };
        let mut listeners = Listeners::open(&[public_addr("127.0.0.1:0")], &mut PassedFds::default()).unwrap();
        let port = listeners.entries[0].1.as_ref().unwrap().local_addr().unwrap().port();
        let can_connect = |ip: &str| TcpStream::connect((ip, port)).is_ok();
        let mut daemon_fds = listeners.dup_for_daemon(Daemon::Api).unwrap();
        for (addr, is_wildcard) in [("0.0.0.0", true), ("127.0.0.1", false), ("0.0.0.0", true)] {
            listeners.reconfigure(&[public_addr(&format!("{addr}:{port}"))]).unwrap();
            assert_eq!(
                (can_connect("127.0.0.1"), can_connect("127.0.0.2")),
                (true, !is_wildcard),
                "{addr}: the old process goes on"
            );
            drop(daemon_fds);
            daemon_fds = listeners.dup_for_daemon(Daemon::Api).unwrap();
            assert_eq!((can_connect("127.0.0.1"), can_connect("127.0.0.2")), (true, is_wildcard), "{addr}");
            assert!(TcpListener::bind(("127.0.0.1", port)).is_err(), "nothing else gets the port");
        }
        // An address that another process has is still refused, and nothing changes.
        let occupied = TcpListener::bind("127.0.0.1:0").unwrap();
        let other = PublicAddr { key: "httpsAddr", ..public_addr(&occupied.local_addr().unwrap().to_string()) };
        assert!(listeners.reconfigure(&[public_addr(&format!("127.0.0.1:{port}")), other]).is_err());
        assert!(can_connect("127.0.0.2"));
    }

    #[test]
    fn reports_kernel_assigned_port() {
        let any = PublicAddr {
            daemon: Daemon::Api,
            name: "http",
            label: "api",
            key: "httpAddr",
            addr: "127.0.0.1:0".parse().unwrap(),
        };
        let mut listeners = Listeners::open(&[any], &mut PassedFds::default()).unwrap();
        assert!(!listeners.addresses()[0].ends_with(":0"));
        assert_eq!(listeners.dup_for_daemon(Daemon::Api).unwrap().len(), 1);
        assert!(listeners.dup_for_daemon(Daemon::Gateway).unwrap().is_empty());
        listeners.close();
        assert!(listeners.is_closed());
    }
}
