//! Public listeners of the node, and the copies that systemd keeps for the next supervisor.

use std::io;

use wk_types::Daemon;

use crate::config::PublicAddr;
use crate::engine::listeners::{BindError, Copies, Listeners};
use crate::systemd::notify::{Notifier, Passed};

#[derive(Debug)]
pub(super) struct Ports {
    listeners: Listeners,
    passed: Passed,
}

impl Ports {
    pub(super) fn new(listeners: Listeners, passed: Passed) -> Self {
        Self { listeners, passed }
    }

    pub(super) fn listeners(&self) -> &Listeners {
        &self.listeners
    }

    /// Copies for a new process of a daemon.
    pub(super) fn copies(&mut self, daemon: Daemon) -> io::Result<Copies> {
        self.listeners.copies(daemon)
    }

    /// Opens all listeners, unless they are open.
    pub(super) fn open(&mut self, wanted: &[PublicAddr], systemd: &mut Notifier) -> Result<(), BindError> {
        if self.listeners.is_closed() {
            self.listeners = Listeners::open(wanted, &mut self.passed)?;
            self.store(systemd);
        }
        Ok(())
    }

    /// Closes the listeners and their copies, so that no client is queued for a node that is down.
    pub(super) fn close(&mut self, systemd: &mut Notifier) {
        self.listeners.each(|name, _| systemd.forget(&Passed::listener_name(name)));
        self.listeners.close();
    }

    /// Applies changed addresses, if the listeners are open. Also replaces the copies in systemd, because an old copy would still queue
    /// clients that no daemon answers.
    pub(super) fn follow(&mut self, old: &[PublicAddr], new: &[PublicAddr], systemd: &mut Notifier) -> Result<(), BindError> {
        if self.listeners.is_closed() {
            return Ok(());
        }
        self.listeners.follow(new)?;
        if old != new {
            old.iter().for_each(|addr| systemd.forget(&Passed::listener_name(addr.name)));
            self.store(systemd);
        }
        Ok(())
    }

    /// Makes systemd keep copies of the listeners.
    pub(super) fn store(&self, systemd: &mut Notifier) {
        self.listeners.each(|name, listener| systemd.store(&Passed::listener_name(name), listener));
    }
}
