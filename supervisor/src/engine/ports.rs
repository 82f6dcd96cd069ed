//! Public listeners of the node, and the copies that systemd keeps for the next supervisor.

use std::io;

use wk_types::Daemon;

use crate::config::{Config, PublicAddr};
use crate::listeners::{BindError, ListenerFds, Listeners, bind_socket};
use crate::systemd::notify::{Notifier, PassedFds};

#[derive(Debug)]
pub(super) struct Ports {
    listeners: Listeners,
    passed_fds: PassedFds,
}

impl Ports {
    pub(super) fn new(listeners: Listeners, passed_fds: PassedFds) -> Self {
        Self { listeners, passed_fds }
    }

    pub(super) fn listeners(&self) -> &Listeners {
        &self.listeners
    }

    /// Addresses to show to users. Empty while nothing listens.
    pub(super) fn addresses(&self, config: &Config) -> Vec<String> {
        let mut addresses = self.listeners.addresses();
        // The api daemon opens the port of the demo itself.
        let demo = &config.settings.demo;
        if demo.on && demo.addr.0.port() != 0 && !addresses.is_empty() {
            addresses.push(format!("demo http://{}/chatdemo", demo.addr.0));
        }
        addresses
    }

    /// Copies for a new process of a daemon.
    pub(super) fn dup_for_daemon(&mut self, daemon: Daemon) -> io::Result<ListenerFds> {
        self.listeners.dup_for_daemon(daemon)
    }

    /// Finds an IP address that this machine does not have yet. Binds each port for a moment, without listening.
    ///
    /// # Errors
    /// A port cannot be used for a reason that waiting does not cure.
    pub(super) fn find_missing<'a>(
        &self,
        addrs: impl Iterator<Item = &'a PublicAddr>,
    ) -> Result<Option<PublicAddr>, BindError> {
        let mut missing = None;
        for addr in addrs.filter(|addr| !self.passed_fds.has_listener(addr)) {
            match bind_socket(addr.addr, false) {
                Ok(_) => {}
                Err(err) if err.kind() == io::ErrorKind::AddrNotAvailable => missing = missing.or(Some(*addr)),
                Err(err) => return Err(BindError::new(*addr, err)),
            }
        }
        Ok(missing)
    }

    /// Opens all listeners, unless they are open.
    pub(super) fn open(&mut self, addrs: &[PublicAddr], systemd: &mut Notifier) -> Result<(), BindError> {
        if self.listeners.is_closed() {
            self.listeners = Listeners::open(addrs, &mut self.passed_fds)?;
            self.store_in_systemd(systemd);
        }
        Ok(())
    }

    /// Closes the listeners and their copies, so that no client is queued for a node that is down.
    pub(super) fn close(&mut self, systemd: &mut Notifier) {
        self.listeners.for_each(|name, _| systemd.remove_fd(&PassedFds::listener_fd_name(name)));
        self.listeners.close();
    }

    /// Checks that the addresses that `new` adds can be bound, if the listeners are open. Binds each for a moment,
    /// without listening.
    pub(super) fn probe_changes(&self, old: &Config, new: &Config) -> Result<(), BindError> {
        if self.listeners.is_closed() {
            return Ok(());
        }
        for added in new.required_addrs().filter(|addr| old.required_addrs().all(|other| other != *addr)) {
            let mut probed = added.addr;
            // The node still holds this port, so only the IP address can be tried.
            if old.required_addrs().any(|held| held.addr.port() == probed.port()) {
                probed.set_port(0);
            }
            bind_socket(probed, false).map_err(|err| BindError::new(*added, err))?;
        }
        Ok(())
    }

    /// Applies changed addresses, if the listeners are open. Also replaces the copies in systemd, because an old copy
    /// would still queue clients that no daemon answers.
    pub(super) fn reconfigure(
        &mut self,
        old: &[PublicAddr],
        new: &[PublicAddr],
        systemd: &mut Notifier,
    ) -> Result<(), BindError> {
        if self.listeners.is_closed() {
            return Ok(());
        }
        self.listeners.reconfigure(new)?;
        if old != new {
            for addr in old {
                systemd.remove_fd(&PassedFds::listener_fd_name(addr.name));
            }
            self.store_in_systemd(systemd);
        }
        Ok(())
    }

    /// Makes systemd keep copies of the listeners.
    pub(super) fn store_in_systemd(&self, systemd: &mut Notifier) {
        self.listeners.for_each(|name, listener| systemd.store_fd(&PassedFds::listener_fd_name(name), listener));
    }
}
