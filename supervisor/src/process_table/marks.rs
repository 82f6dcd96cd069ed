//! Marks that commands put on instances: stopped, and on hold.

use std::collections::BTreeSet;

use wk_types::InstanceName;

#[derive(Debug, Default)]
pub(super) struct InstanceMarks {
    /// Instances that should not run, because an operator or a rollback has stopped them.
    stopped: BTreeSet<InstanceName>,
    /// Instances that are not restarted when they end, not killed when they hang, and skipped by rolling restarts.
    on_hold: BTreeSet<InstanceName>,
}

impl InstanceMarks {
    pub(super) fn new(stopped: BTreeSet<InstanceName>, on_hold: BTreeSet<InstanceName>) -> Self {
        Self { stopped, on_hold }
    }

    pub(super) fn is_stopped(&self, name: InstanceName) -> bool {
        self.stopped.contains(&name)
    }

    pub(super) fn stopped(&self) -> impl Iterator<Item = InstanceName> {
        self.stopped.iter().copied()
    }

    /// Returns whether any of the instances was not stopped before.
    pub(super) fn stop(&mut self, names: impl IntoIterator<Item = InstanceName>) -> bool {
        let before = self.stopped.len();
        self.stopped.extend(names);
        self.stopped.len() != before
    }

    pub(super) fn start(&mut self, name: InstanceName) {
        self.stopped.remove(&name);
    }

    pub(super) fn is_on_hold(&self, name: InstanceName) -> bool {
        self.on_hold.contains(&name)
    }

    pub(super) fn on_hold(&self) -> impl Iterator<Item = InstanceName> {
        self.on_hold.iter().copied()
    }

    pub(super) fn hold(&mut self, names: impl IntoIterator<Item = InstanceName>) {
        self.on_hold.extend(names);
    }

    /// Returns whether the instance was on hold.
    pub(super) fn unhold(&mut self, name: InstanceName) -> bool {
        self.on_hold.remove(&name)
    }

    pub(super) fn unhold_all(&mut self) {
        self.on_hold.clear();
    }

    /// Removes both marks of an instance.
    pub(super) fn clear(&mut self, name: InstanceName) {
        self.stopped.remove(&name);
        self.on_hold.remove(&name);
    }
}
