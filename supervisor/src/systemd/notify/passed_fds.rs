//! Descriptors passed by systemd: from a socket unit, or stored in systemd by an earlier supervisor.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;

use rustix::net::sockopt;
use wk_config::Env;
use wk_types::InstanceName;

use crate::config::PublicAddr;
use crate::os::sys;

/// First passed descriptor. Source: sd_listen_fds(3).
const FIRST_FD: i32 = 3;
/// Maximum number of passed descriptors.
const FDS_MAX: i32 = 1024;
/// Prefix for the name of a public listener that the supervisor has stored: `l.<name>`.
const LISTENER_PREFIX: &str = "l.";
/// Prefix for the name of a child's pidfd: `p.<instance>`.
const CHILD_PREFIX: &str = "p.";

/// Passed descriptors by name. A name can occur several times, because a socket unit gives all its listeners the same
/// name.
#[derive(Debug, Default)]
pub struct PassedFds {
    fds: Vec<(String, OwnedFd)>,
}

impl PassedFds {
    /// Takes over the descriptors announced by `LISTEN_FDS`. Must be called once, before anything else opens a
    /// descriptor.
    ///
    /// # Errors
    /// An announced descriptor is not open.
    pub fn from_env(env: &Env) -> io::Result<Self> {
        let is_for_us = env.get("LISTEN_PID") == Some(std::process::id().to_string().as_str());
        let count = env
            .get("LISTEN_FDS")
            .and_then(|n| n.parse::<i32>().ok())
            .filter(|n| is_for_us && (0..=FDS_MAX).contains(n))
            .unwrap_or(0);
        let names = env.get("LISTEN_FDNAMES").unwrap_or_default().split(':').chain(std::iter::repeat("unknown"));
        let fds = (FIRST_FD..FIRST_FD + count)
            .zip(names)
            .map(|(raw_fd, name)| Ok((name.to_owned(), sys::take_inherited_fd(raw_fd)?)));
        Ok(Self { fds: fds.collect::<io::Result<_>>()? })
    }

    /// Adds a listener that was inherited over an exec, by the key of its address.
    pub fn add(&mut self, key: &str, listener: OwnedFd) {
        self.fds.push((key.to_owned(), listener));
    }

    /// Name under which a public listener is stored.
    pub fn listener_fd_name(name: &str) -> String {
        format!("{LISTENER_PREFIX}{name}")
    }

    /// Name under which the pidfd of a child is stored.
    pub fn child_fd_name(name: InstanceName) -> String {
        format!("{CHILD_PREFIX}{name}")
    }

    /// Finds a public listener. A listener of a socket unit matches by name or port. A stored listener matches if it
    /// still has the configured address.
    #[must_use]
    pub fn take_listener(&mut self, public_addr: &PublicAddr) -> Option<TcpListener> {
        let index = self.listener_index(public_addr)?;
        Some(self.fds.remove(index).1.into())
    }

    /// Whether [`Self::take_listener`] would find a listener.
    pub fn has_listener(&self, public_addr: &PublicAddr) -> bool {
        self.listener_index(public_addr).is_some()
    }

    fn listener_index(&self, public_addr: &PublicAddr) -> Option<usize> {
        let stored = Self::listener_fd_name(public_addr.name);
        let is_match = |(name, fd): &(String, OwnedFd)| match listener_address(fd) {
            None => false,
            Some(_) if [public_addr.name, public_addr.key].contains(&name.as_str()) => true,
            Some(addr) if *name == stored => {
                addr.ip() == public_addr.addr.ip() && [0, addr.port()].contains(&public_addr.addr.port())
            }
            Some(addr) => !name.starts_with(LISTENER_PREFIX) && addr.port() == public_addr.addr.port(),
        };
        self.fds.iter().position(is_match)
    }

    /// Stored pidfds of the earlier supervisor's children. They give the exit status even if the process has ended
    /// meanwhile.
    #[must_use]
    pub fn take_child_pidfds(&mut self) -> BTreeMap<InstanceName, OwnedFd> {
        let mut children = BTreeMap::new();
        for (name, fd) in std::mem::take(&mut self.fds) {
            match name.strip_prefix(CHILD_PREFIX).and_then(|n| n.parse::<InstanceName>().ok()) {
                Some(instance) => {
                    children.insert(instance, fd);
                }
                None => self.fds.push((name, fd)),
            }
        }
        children
    }
}

/// Address of a passed listener. `None` if the descriptor is not a TCP listener.
fn listener_address(fd: &OwnedFd) -> Option<SocketAddr> {
    if !sockopt::socket_acceptconn(fd).unwrap_or(false) {
        return None;
    }
    rustix::net::getsockname(fd).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use wk_types::Daemon;

    use super::*;

    fn public_addr(addr: &str) -> PublicAddr {
        PublicAddr { daemon: Daemon::Gateway, name: "tcp", label: "tcp", key: "addr", addr: addr.parse().unwrap() }
    }

    #[test]
    fn stored_listener_must_match_configured_address() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let copy = || listener.as_fd().try_clone_to_owned().unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let passed_fds = |name: &str, fd| PassedFds { fds: vec![(name.to_owned(), fd)] };
        assert!(passed_fds("l.tcp", copy()).take_listener(&public_addr(&addr)).is_some());
        assert!(passed_fds("l.tcp", copy()).take_listener(&public_addr("127.0.0.1:0")).is_some());
        assert!(passed_fds("l.tcp", copy()).take_listener(&public_addr("127.0.0.1:1")).is_none());
        assert!(
            passed_fds("tcp", copy()).take_listener(&public_addr("127.0.0.1:1")).is_some(),
            "the address of a socket unit overrides the configured one"
        );
        assert!(passed_fds("public", copy()).take_listener(&public_addr(&addr)).is_some(), "found by its port");
        assert!(passed_fds("public", copy()).take_listener(&public_addr("127.0.0.1:1")).is_none());
        let connected = std::net::TcpStream::connect(&addr).unwrap();
        assert!(passed_fds("tcp", connected.into()).take_listener(&public_addr(&addr)).is_none(), "not a listener");
    }

    #[test]
    fn children_are_found_by_name() {
        let null = || OwnedFd::from(std::fs::File::open("/dev/null").unwrap());
        let mut passed_fds = PassedFds {
            fds: vec![("p.cluster@0".into(), null()), ("p.what".into(), null()), ("l.tcp".into(), null())],
        };
        assert_eq!(
            passed_fds.take_child_pidfds().into_keys().map(|n| n.to_string()).collect::<Vec<_>>(),
            ["cluster@0"]
        );
        assert_eq!(passed_fds.fds.len(), 2);
    }

    #[test]
    fn ignores_descriptors_for_another_pid() {
        let env = Env::from_pairs([("LISTEN_PID", "1"), ("LISTEN_FDS", "3")]);
        assert!(PassedFds::from_env(&env).unwrap().fds.is_empty());
    }
}
