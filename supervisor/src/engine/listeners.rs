//! Public listeners. The supervisor binds them once, and passes them to each new process of their daemon.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};

use socket2::{Domain, Protocol, SockRef, Socket, Type};
use wk_types::Daemon;

use crate::config::PublicAddr;
use crate::engine::proc;
use crate::limits::LISTEN_BACKLOG;
use crate::systemd::notify::Passed;
use crate::takeover::adopt::socket_inode;
use crate::takeover::ledger::ListenerRecord;

/// Copies of listeners, by name.
pub type Copies = Vec<(&'static str, OwnedFd)>;

/// The open listeners of the node.
#[derive(Debug, Default)]
pub struct Listeners {
    /// `None`: only the daemon that accepts on it has the socket. It is bound again when that process is gone.
    open: Vec<(PublicAddr, Option<TcpListener>)>,
}

/// An address cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{}: {} = {} cannot be used: {source}{}", .wanted.daemon, .wanted.key, .wanted.addr, holder_text(.holder))]
pub struct BindError {
    pub wanted: PublicAddr,
    #[source]
    pub source: io::Error,
    /// Process that uses the port, if it is known.
    pub holder: Option<String>,
}

fn holder_text(holder: &Option<String>) -> String {
    holder.as_ref().map_or_else(String::new, |h| format!(" (held by {h})"))
}

impl Listeners {
    /// Takes over the listeners passed by systemd and binds the others. If one fails, none is opened.
    ///
    /// # Errors
    /// The first address that cannot be used, with its key and the process that holds it.
    pub fn open(wanted: &[PublicAddr], passed: &mut Passed) -> Result<Self, BindError> {
        Self::open_by(bind, wanted, passed)
    }

    fn open_by(
        bind: impl Fn(SocketAddr) -> io::Result<TcpListener>,
        wanted: &[PublicAddr],
        passed: &mut Passed,
    ) -> Result<Self, BindError> {
        let mut open = Vec::with_capacity(wanted.len());
        for addr in wanted {
            let ready = passed.listener(addr).map(|l| l.set_nonblocking(true).map(|()| l));
            let listener = ready.unwrap_or_else(|| bind(addr.addr)).map_err(|source| {
                let holder = (source.kind() == io::ErrorKind::AddrInUse).then(|| holder(addr.addr)).flatten();
                BindError { wanted: *addr, source, holder }
            })?;
            open.push((*addr, Some(listener)));
        }
        Ok(Self { open })
    }

    /// Applies a changed list of addresses: binds new ones, closes removed ones, and keeps the others open. If one fails, nothing changes.
    /// A port may get another address, such as 0.0.0.0 instead of 127.0.0.1. The new socket is then bound beside the old one, on which a
    /// daemon still accepts, and listens after that daemon has ended.
    ///
    /// # Errors
    /// The first address that cannot be used.
    pub fn follow(&mut self, wanted: &[PublicAddr]) -> Result<(), BindError> {
        let same = |open: &PublicAddr| wanted.contains(open);
        let new: Vec<PublicAddr> = wanted.iter().filter(|w| self.open.iter().all(|(a, _)| a != *w)).copied().collect();
        let left: Vec<&TcpListener> = self.open.iter().filter(|(a, _)| !same(a)).filter_map(|(_, l)| l.as_ref()).collect();
        let ours = |addr: SocketAddr| left.iter().filter(move |l| l.local_addr().is_ok_and(|old| old.port() == addr.port()));
        let bind = |addr| match ours(addr).next() {
            None => bind(addr),
            Some(_) => ours(addr).try_for_each(|old| share_port(old, true)).and_then(|()| bound(addr, true)).map(TcpListener::from),
        };
        let opened = Self::open_by(bind, &new, &mut Passed::default());
        if opened.is_err() {
            left.iter().for_each(|old| share_port(old, false).unwrap_or_default());
        }
        let opened = opened?;
        self.open.retain(|(a, _)| same(a));
        self.open.extend(opened.open);
        self.open.sort_by_key(|(a, _)| wanted.iter().position(|w| w == a));
        Ok(())
    }

    pub fn is_closed(&self) -> bool {
        self.open.is_empty()
    }

    /// Calls `act` with each listener and its name.
    pub fn each(&self, mut act: impl FnMut(&'static str, &TcpListener)) {
        self.open.iter().filter_map(|(addr, l)| Some((addr.name, l.as_ref()?))).for_each(|(name, listener)| act(name, listener));
    }

    /// Closes the supervisor's copies.
    pub fn close(&mut self) {
        self.open.clear();
    }

    /// Takes over the listeners of an earlier supervisor. Uses the copy that systemd kept, or calls `copy` to duplicate the socket from the
    /// daemon's process by its inode. If both fail, binds the address again, unless `held` says that the daemon is still running. In that
    /// case only the daemon has the socket.
    #[must_use]
    pub fn regain(
        wanted: &[PublicAddr],
        records: &[ListenerRecord],
        passed: &mut Passed,
        copy: impl Fn(Daemon, u64) -> Option<OwnedFd>,
        held: impl Fn(Daemon) -> bool,
    ) -> Self {
        if records.is_empty() {
            return Self::default();
        }
        let mut regain = |addr: &PublicAddr| {
            let record = records.iter().find(|r| r.key == addr.key && r.wanted == addr.addr.to_string());
            let kept = passed.listener(addr).filter(|l| record.is_none_or(|r| socket_inode(l) == Some(r.inode)));
            let copied = || copy(addr.daemon, record?.inode).map(TcpListener::from);
            // An address that is new in the configuration has no socket yet.
            let fresh = || if held(addr.daemon) && record.is_some() { None } else { bind(addr.addr).ok() };
            kept.or_else(copied).or_else(fresh)
        };
        Self { open: wanted.iter().map(|addr| (*addr, regain(addr))).collect() }
    }

    /// Open listeners by configuration key.
    pub fn by_key(&self) -> impl Iterator<Item = (&'static str, &TcpListener)> {
        self.open.iter().filter_map(|(addr, l)| Some((addr.key, l.as_ref()?)))
    }

    /// Labels of the listeners that only their daemon holds.
    pub fn away(&self) -> Vec<&'static str> {
        self.open.iter().filter(|(_, l)| l.is_none()).map(|(a, _)| a.label).collect()
    }

    /// Records of the listeners for the next supervisor.
    pub fn records(&self) -> Vec<ListenerRecord> {
        let record = |(addr, listener): &(PublicAddr, Option<TcpListener>)| {
            let inode = listener.as_ref().and_then(socket_inode)?;
            Some(ListenerRecord { key: addr.key.to_owned(), wanted: addr.addr.to_string(), inode })
        };
        self.open.iter().filter_map(record).collect()
    }

    /// Duplicates the listeners for a new process of a daemon. The daemon's previous process must have ended.
    ///
    /// # Errors
    /// No descriptor is free, or an address that its last process held cannot be bound.
    pub fn copies(&mut self, daemon: Daemon) -> io::Result<Copies> {
        let mut copies = Vec::new();
        for (addr, listener) in self.open.iter_mut().filter(|(a, _)| a.daemon == daemon) {
            let listener = match listener {
                Some(listener) => listener,
                none => none.insert(bind(addr.addr)?),
            };
            // A socket that was bound beside an older one does not listen yet.
            SockRef::from(&*listener).listen(LISTEN_BACKLOG)?;
            share_port(&*listener, false)?;
            copies.push((addr.name, OwnedFd::from(listener.try_clone()?)));
        }
        Ok(copies)
    }

    /// Addresses to show to people, with the port that the kernel chose: "tcp 0.0.0.0:5100".
    pub fn addresses(&self) -> Vec<String> {
        let shown = |a: &PublicAddr, l: &Option<TcpListener>| l.as_ref().and_then(|l| l.local_addr().ok()).unwrap_or(a.addr);
        self.open.iter().map(|(a, l)| format!("{} {}", a.label, shown(a, l))).collect()
    }
}

fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = bound(addr, false)?;
    socket.listen(LISTEN_BACKLOG)?;
    Ok(socket.into())
}

/// Sets `SO_REUSEPORT`. Sockets of the same user can share a port if they all set it.
fn share_port(socket: impl AsFd, on: bool) -> io::Result<()> {
    rustix::net::sockopt::set_socket_reuseport(socket, on).map_err(Into::into)
}

/// Binds a socket without listening, so it takes no connections yet. `beside`: share the port with another socket of this node.
pub(crate) fn bound(addr: SocketAddr, beside: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    share_port(&socket, beside)?;
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    Ok(socket)
}

/// Process that listens on the address, if its descriptors are visible.
fn holder(addr: SocketAddr) -> Option<String> {
    let stat = proc::with_sockets(&proc::listening(addr)).next()?.stat().ok()?;
    Some(format!("pid {}, {}", stat.pid, stat.comm))
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn names_who_holds_a_port() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = taken.local_addr().unwrap();
        let wanted = PublicAddr { daemon: Daemon::Gateway, name: "tcp", label: "tcp", key: "addr", addr };
        let text = Listeners::open(&[wanted], &mut Passed::default()).unwrap_err().to_string();
        assert!(text.starts_with(&format!("gateway: addr = {addr} cannot be used")), "{text}");
        assert!(text.contains(&format!("held by pid {}", std::process::id())), "{text}");
    }

    /// The address can change while a daemon still accepts on its copy of the old socket.
    #[test]
    fn a_port_of_ours_gets_another_address() {
        let wanted =
            |addr: &str| PublicAddr { daemon: Daemon::Api, name: "http", label: "api", key: "httpAddr", addr: addr.parse().unwrap() };
        let mut listeners = Listeners::open(&[wanted("127.0.0.1:0")], &mut Passed::default()).unwrap();
        let port = listeners.open[0].1.as_ref().unwrap().local_addr().unwrap().port();
        let reached = |ip: &str| TcpStream::connect((ip, port)).is_ok();
        let mut process = listeners.copies(Daemon::Api).unwrap();
        for (addr, elsewhere) in [("0.0.0.0", true), ("127.0.0.1", false), ("0.0.0.0", true)] {
            listeners.follow(&[wanted(&format!("{addr}:{port}"))]).unwrap();
            assert_eq!((reached("127.0.0.1"), reached("127.0.0.2")), (true, !elsewhere), "{addr}: the old process goes on");
            drop(process);
            process = listeners.copies(Daemon::Api).unwrap();
            assert_eq!((reached("127.0.0.1"), reached("127.0.0.2")), (true, elsewhere), "{addr}");
            assert!(TcpListener::bind(("127.0.0.1", port)).is_err(), "nothing else gets the port");
        }
        // An address that another process has is still refused, and nothing changes.
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let other = PublicAddr { key: "httpsAddr", ..wanted(&taken.local_addr().unwrap().to_string()) };
        assert!(listeners.follow(&[wanted(&format!("127.0.0.1:{port}")), other]).is_err());
        assert!(reached("127.0.0.2"));
    }

    #[test]
    fn tells_the_port_that_the_kernel_chose() {
        let any = PublicAddr { daemon: Daemon::Api, name: "http", label: "api", key: "httpAddr", addr: "127.0.0.1:0".parse().unwrap() };
        let mut listeners = Listeners::open(&[any], &mut Passed::default()).unwrap();
        assert!(!listeners.addresses()[0].ends_with(":0"));
        assert_eq!(listeners.copies(Daemon::Api).unwrap().len(), 1);
        assert!(listeners.copies(Daemon::Gateway).unwrap().is_empty());
        listeners.close();
        assert!(listeners.is_closed());
    }
}
