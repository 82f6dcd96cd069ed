//! Heartbeats and the election timer of a group.
//!
//! openraft's election timer is off at the start, and [`Timers`] decides when it runs. Its heartbeat timer is always
//! off. Ours fires together with those of the other groups, so that they share one write to each node. A node with very
//! many groups lets them take turns.
//!
//! A group that has just replicated to all followers skips some heartbeats. In shard groups, an append that only
//! announces a commit waits briefly, and is dropped if another append follows. A read barrier releases it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch;
use wk_os::clock::until_next_tick;

use super::{Group, Inner};
use crate::limits::{LONG_HEARTBEAT_INTERVAL_MAX, MANY_GROUPS, SKIPPED_HEARTBEATS_MAX};
use crate::options::RaftOptions;
use crate::types::to_raw_node_id;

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
                    .elect(timers.has_peers && timers.auto_election && !timers.is_catching_up);
            }
            is_modified
        });
    }

    /// Starts the task that sends the heartbeats. It ends with the group.
    pub(crate) fn spawn_heartbeats(&self, group_count: Arc<AtomicUsize>) {
        self.inner.runtime.spawn(send_heartbeats(
            Arc::downgrade(&self.inner),
            self.inner.timers.subscribe(),
            group_count,
        ));
    }
}

/// Returns the number of ticks between two heartbeats of a group. Heartbeats are most of the work of an idle group.
/// They cannot stop, because a leader without a lease refuses writes. At least 40 % of the lease are left for the round
/// trip.
fn ticks_per_heartbeat(group_count: usize, options: &RaftOptions) -> u32 {
    let longest = (options.election_timeout_max * 3 / 5).min(LONG_HEARTBEAT_INTERVAL_MAX);
    let ticks_max = longest.as_millis() / options.heartbeat_interval.as_millis().max(1);
    u32::try_from(ticks_max.min(group_count.div_ceil(MANY_GROUPS) as u128)).unwrap_or(1).max(1)
}

async fn send_heartbeats(group: Weak<Inner>, mut timers_rx: watch::Receiver<Timers>, group_count: Arc<AtomicUsize>) {
    let Some((id, options)) = group.upgrade().map(|group| (group.id, Arc::clone(&group.options))) else { return };
    let mut skipped = 0;
    while timers_rx.wait_for(|timers| timers.has_peers).await.is_ok() {
        let ticks = ticks_per_heartbeat(group_count.load(Ordering::Relaxed), &options);
        let period = options.heartbeat_interval * ticks;
        // Shards are assigned to the nodes in turn, so neighbouring groups share a turn. Then each node has all turns.
        let delay = until_next_tick(period) + options.heartbeat_interval * (id.0 / 64 % ticks);
        tokio::time::sleep(if delay > period { delay - period } else { delay }).await;
        let Some(group) = group.upgrade() else { return };
        let was_catching_up = timers_rx.borrow().is_catching_up;
        if was_catching_up && !group.log.has_lost_entries() {
            Group { inner: Arc::clone(&group) }.update_timers(|timers| timers.is_catching_up = false);
        }
        if !group.raft.is_leader() {
            continue;
        }
        skipped =
            if ticks == 1 && skipped < SKIPPED_HEARTBEATS_MAX && group.has_just_replicated() { skipped + 1 } else { 0 };
        if skipped == 0 && group.raft.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}

impl Inner {
    /// Whether all followers have confirmed a request that was sent within half a heartbeat interval. That has renewed
    /// the lease as a heartbeat would.
    fn has_just_replicated(&self) -> bool {
        let metrics_rx = self.raft.metrics();
        let metrics = metrics_rx.borrow_watched();
        let is_recent = |sent_at: &_| openraft::Instant::elapsed(sent_at) < self.options.heartbeat_interval / 2;
        metrics.heartbeat.as_ref().is_some_and(|acks| {
            acks.iter().all(|(node, ack)| *node == to_raw_node_id(self.node) || ack.as_deref().is_some_and(is_recent))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_groups_take_turns_as_far_as_the_lease_allows() {
        let options = RaftOptions::default();
        assert_eq!([0, 33, 257, 513, 2_049].map(|groups| ticks_per_heartbeat(groups, &options)), [1, 1, 1, 2, 3]);
        let short_lease = RaftOptions { election_timeout_max: 3 * options.heartbeat_interval, ..options };
        assert_eq!(ticks_per_heartbeat(2_049, &short_lease), 1);
    }
}
