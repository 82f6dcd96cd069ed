//! Tracks the shards that this node has begun to lead, and whose overdue messages it has not deleted yet.
//!
//! A leadership is recorded by whoever sees it first: a read, a barrier request or the expirer. So no read can pass
//! between an election and the expirer's next round.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::groups::Shards;

/// Period in which this node leads the channel group of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    term: u64,
    pub since: Instant,
    /// The messages that were overdue at its start are deleted.
    pub is_caught_up: bool,
}

/// The leadership of each shard.
#[derive(Debug)]
pub struct OverdueShards {
    shards: Shards,
    /// By shard.
    states: Box<[ShardState]>,
    /// Number of leaderships that have not caught up.
    overdue_count: AtomicUsize,
}

#[derive(Debug, Default)]
struct ShardState {
    leadership: Mutex<Option<Leadership>>,
    /// Signals a new leadership.
    began: Notify,
}

impl Leadership {
    /// `None`: it has caught up.
    pub fn overdue_since(self) -> Option<Instant> {
        if self.is_caught_up { None } else { Some(self.since) }
    }

    /// The leadership after `known`, if this node now leads in `term`.
    fn in_term(known: Option<Self>, term: u64, now: impl FnOnce() -> Instant) -> Self {
        match known {
            Some(known) if known.term == term => known,
            _ => Self { term, since: now(), is_caught_up: false },
        }
    }
}

impl OverdueShards {
    /// Records the leaderships that exist already.
    pub fn new(shards: Shards) -> Self {
        let count = shards.shard_count();
        let states = (0..count).map(|_| ShardState::default()).collect();
        let this = Self { shards, states, overdue_count: AtomicUsize::new(0) };
        for shard in 0..count {
            this.leadership(shard);
        }
        this
    }

    /// Whether a recorded leadership has not caught up. On a single node, all are recorded before the first read.
    pub fn has_any(&self) -> bool {
        self.overdue_count.load(Ordering::Acquire) > 0
    }

    /// The present leadership of a shard. `None`: this node does not lead it, or deletes no expired messages.
    pub fn leadership(&self, shard: u16) -> Option<Leadership> {
        let state = self.states.get(usize::from(shard))?;
        if !self.shards.enforces_expiry() {
            return None;
        }
        let group = self.shards.channel_group_at(shard.into())?.raft_group();
        self.update(state, |known| Some(Leadership::in_term(known, group?.leader_term()?, Instant::now)))
    }

    /// Records that the overdue messages of a shard are deleted, unless `leadership` has ended meanwhile.
    pub fn set_caught_up(&self, shard: u16, leadership: Leadership) {
        if let Some(state) = self.states.get(usize::from(shard)) {
            let caught_up = Leadership { is_caught_up: true, ..leadership };
            self.update(state, |known| if known == Some(leadership) { Some(caught_up) } else { known });
        }
    }

    /// Forgets the leadership of a shard, so that it has to catch up again.
    pub fn restart(&self, shard: u16) {
        if let Some(state) = self.states.get(usize::from(shard)) {
            self.update(state, |_| None);
        }
    }

    /// Waits until a leadership is recorded, unless that has happened since the last wait. For one caller per shard.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn wait_for_new_leadership(&self, shard: u16) {
        match self.states.get(usize::from(shard)) {
            Some(state) => state.began.notified().await,
            None => std::future::pending().await,
        }
    }

    fn update(
        &self,
        state: &ShardState,
        change: impl FnOnce(Option<Leadership>) -> Option<Leadership>,
    ) -> Option<Leadership> {
        let mut known = state.leadership.lock();
        let old = *known;
        let new = change(old);
        if new != old {
            *known = new;
            if new.and_then(Leadership::overdue_since).is_some() {
                self.overdue_count.fetch_add(1, Ordering::AcqRel);
                state.began.notify_one();
            }
            if old.and_then(Leadership::overdue_since).is_some() {
                self.overdue_count.fetch_sub(1, Ordering::AcqRel);
            }
        }
        new
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_term_has_to_catch_up() {
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        let first = Leadership::in_term(None, 1, || start);
        assert_eq!(Leadership::in_term(Some(first), 1, || later).overdue_since(), Some(start));
        let caught_up = Some(Leadership { is_caught_up: true, ..first });
        assert_eq!(Leadership::in_term(caught_up, 1, || later).overdue_since(), None);
        assert_eq!(Leadership::in_term(caught_up, 3, || later).overdue_since(), Some(later));
    }
}
