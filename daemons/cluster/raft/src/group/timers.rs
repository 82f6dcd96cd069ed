//! Heartbeats and the election timer of a group.
//!
//! openraft drives both with a tick that wakes every replica five times in each heartbeat interval. Here the tick runs
//! only while it may start an election. Heartbeats have their own timer, which fires together with those of the other
//! groups, so that they share one write to each node.

use std::sync::{Arc, Weak};

use tokio::sync::watch;
use wk_base::clock::until_next_tick;

use super::{Group, Inner};

/// Which timers a group needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Timers {
    /// False if this node is the only member. It then needs no timers, and reads need no quorum.
    pub(super) has_peers: bool,
    auto_election: bool,
    /// This node lacks entries that it had confirmed. The beginning of a log may name it as the only voter, and then it
    /// would win an election without asking anybody.
    is_catching_up: bool,
}

impl Default for Timers {
    fn default() -> Self {
        Self { has_peers: false, auto_election: true, is_catching_up: false }
    }
}

impl Group {
    /// Sets whether a timer starts an election when the leader is silent.
    pub fn set_auto_election(&self, enabled: bool) {
        self.update_timers(|timers| timers.auto_election = enabled);
    }

    pub(crate) fn set_has_peers(&self, has_peers: bool) {
        let is_catching_up = self.inner.log.has_lost_entries();
        self.update_timers(|timers| (timers.has_peers, timers.is_catching_up) = (has_peers, is_catching_up));
    }

    fn update_timers(&self, update: impl FnOnce(&mut Timers)) {
        self.inner.timers.send_if_modified(|timers| {
            let previous = *timers;
            update(timers);
            let is_modified = *timers != previous;
            if is_modified {
                self.inner
                    .raft
                    .runtime_config()
                    .tick(timers.has_peers && timers.auto_election && !timers.is_catching_up);
            }
            is_modified
        });
    }

    /// Starts the task that sends the heartbeats. It ends with the group.
    pub(crate) fn spawn_heartbeats(&self) {
        self.inner.runtime.spawn(send_heartbeats(Arc::downgrade(&self.inner), self.inner.timers.subscribe()));
    }
}

async fn send_heartbeats(group: Weak<Inner>, mut timers_rx: watch::Receiver<Timers>) {
    while timers_rx.wait_for(|timers| timers.has_peers).await.is_ok() {
        let Some(interval) = group.upgrade().map(|group| group.options.heartbeat_interval) else { return };
        tokio::time::sleep(until_next_tick(interval)).await;
        let Some(group) = group.upgrade() else { return };
        let was_catching_up = timers_rx.borrow().is_catching_up;
        if was_catching_up && !group.log.has_lost_entries() {
            Group { inner: Arc::clone(&group) }.update_timers(|timers| timers.is_catching_up = false);
        }
        if group.raft.is_leader() && group.raft.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}
