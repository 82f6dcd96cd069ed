//! Reads that wait for a barrier, and how current the local replica of each group is known to be. No I/O.

use std::collections::BTreeMap;
use std::time::Instant;

use tokio::sync::oneshot;
use wk_store::GroupId;

#[derive(Debug)]
struct Waiter {
    arrived_at: Instant,
    /// Groups that are not confirmed for it yet.
    groups: Vec<GroupId>,
    done_tx: oneshot::Sender<()>,
}

/// Proof that the local replica of a group is current.
#[derive(Debug, Clone, Copy)]
pub(super) struct Confirmation {
    /// The replica has everything that was acknowledged before this time.
    pub(super) at: Instant,
    /// Start of the leadership, if another node leads and has not yet deleted the overdue messages.
    pub(super) overdue_since: Option<Instant>,
}

/// The waiting reads, oldest first.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    waiters: Vec<Waiter>,
    /// The newest of each group, by group number.
    confirmations: Vec<Option<Confirmation>>,
}

fn index_of(group: GroupId) -> usize {
    usize::try_from(group.0).unwrap_or(usize::MAX)
}

impl Waiters {
    /// Adds a read. The result completes when all its groups are confirmed.
    pub(super) fn add(&mut self, arrived_at: Instant, groups: Vec<GroupId>) -> oneshot::Receiver<()> {
        let (done_tx, done_rx) = oneshot::channel();
        self.waiters.push(Waiter { arrived_at, groups, done_tx });
        done_rx
    }

    /// Records a confirmation, unless the group has a newer one.
    pub(super) fn confirm(&mut self, group: GroupId, confirmation: Confirmation) {
        if self.confirmations.len() <= index_of(group) {
            self.confirmations.resize(index_of(group) + 1, None);
        }
        if let Some(newest) = self.confirmations.get_mut(index_of(group))
            && newest.is_none_or(|newest| newest.at <= confirmation.at)
        {
            *newest = Some(confirmation);
        }
    }

    pub(super) fn confirmation(&self, group: GroupId) -> Option<Confirmation> {
        *self.confirmations.get(index_of(group))?
    }

    /// Whether a read that arrived at this time may read a group.
    pub(super) fn is_confirmed(&self, group: GroupId, arrived_at: Instant) -> bool {
        self.confirmation(group).is_some_and(|confirmation| confirmation.at > arrived_at)
    }

    /// Releases the reads that can run, and forgets those that have given up. Returns the groups for which the others
    /// wait, each with the arrival of its newest read.
    pub(super) fn release(&mut self) -> BTreeMap<GroupId, Instant> {
        let mut awaited = BTreeMap::new();
        for mut waiter in std::mem::take(&mut self.waiters) {
            waiter.groups.retain(|group| !self.is_confirmed(*group, waiter.arrived_at));
            if waiter.groups.is_empty() {
                // The error is ignored: the read may have given up.
                waiter.done_tx.send(()).ok();
            } else if !waiter.done_tx.is_closed() {
                awaited.extend(waiter.groups.iter().map(|group| (*group, waiter.arrived_at)));
                self.waiters.push(waiter);
            }
        }
        awaited
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_a_confirmation_from_after_its_arrival_releases_a_read() {
        let start = Instant::now();
        let [one, two] = [1, 2].map(GroupId);
        let at = |ms| start + Duration::from_millis(ms);
        let confirmed_at = |ms| Confirmation { at: at(ms), overdue_since: None };
        let mut waiters = Waiters::default();
        let mut early = waiters.add(at(1), vec![one, two]);
        let mut late = waiters.add(at(3), vec![one]);
        waiters.confirm(one, confirmed_at(2));
        assert_eq!(waiters.release(), [(one, at(3)), (two, at(1))].into());
        waiters.confirm(two, confirmed_at(2));
        waiters.confirm(two, confirmed_at(0));
        assert_eq!(waiters.release(), [(one, at(3))].into());
        assert!(early.try_recv().is_ok());
        assert!(late.try_recv().is_err());
        drop(late);
        assert!(waiters.release().is_empty(), "a cancelled read causes no request");
    }
}
