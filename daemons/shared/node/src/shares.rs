//! Assigns the buckets of a worker pool to its slots, and changes the assignment under load.
//! The *share* of a pool is the set of slots that own buckets.
//!
//! [`Shares::turn`] compares the share of a pool with its wanted slots. If they differ, and every daemon concerned is Ready, the buckets move in
//! three steps. Each step is a new epoch, and begins when every process with links has applied the previous one:
//!
//! 1. *hold*: senders hold new items of the moving buckets back, and wait until the old owners have settled the items in flight;
//! 2. *drain*: old owners finish their remaining work (distribution, cursors), and gateways announce their sessions to the next owners;
//! 3. *switch*: the new share applies, and senders send the held items to the new owners.
//!
//! A step that takes too long is cancelled: the held items go to the old owners, and the move is retried later. A process that dies during a move
//! restarts as the old owner, so items never bypass it. One pool moves at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use wk_types::Daemon;

/// Maximum time for which buckets are held during a move. It is well below the deadline of a SEND (5 s), so that no client notices.
pub const SHIFT_MAX: Duration = Duration::from_secs(2);
/// Pause before a cancelled move is retried.
pub const SHIFT_PAUSE: Duration = Duration::from_millis(500);

/// State of the node, as its host sees it. Times are from the host's monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    /// Current time.
    pub now: Duration,
    /// Clients are admitted, so messages may be in flight.
    pub admitted: bool,
    /// The node is stopping and takes no new work.
    pub quiescing: bool,
    /// Every process with links has applied the current epoch.
    pub agreed: bool,
}

/// Wanted slots of a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wish<S> {
    /// Pool.
    pub pool: Daemon,
    /// Slots that the pool should have.
    pub slots: S,
    /// Every current and future owner of its buckets is ready.
    pub ready: bool,
}

/// Result of [`Shares::turn`]. Every result except [`Turn::Still`] requires a new node table, with a new epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    /// Nothing changed.
    Still,
    /// A step was made.
    Changed,
    /// The move of this pool took too long and was cancelled. It is retried later.
    CalledOff(Daemon),
}

/// Slots that own buckets, for each pool of a node, and the current move. `S` is the host's type for a set of slots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shares<S> {
    owned: BTreeMap<Daemon, S>,
    shift: Option<Shift<S>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Shift<S> {
    pool: Daemon,
    to: S,
    step: Step,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Hold {
        until: Duration,
    },
    Drain {
        until: Duration,
    },
    /// The move was cancelled, and is retried after this time.
    Rest {
        until: Duration,
    },
}

impl<S> Default for Shares<S> {
    fn default() -> Self {
        Self { owned: BTreeMap::new(), shift: None }
    }
}

impl<S> FromIterator<(Daemon, S)> for Shares<S> {
    /// Creates the shares of a node without a move.
    fn from_iter<I: IntoIterator<Item = (Daemon, S)>>(owned: I) -> Self {
        Self { owned: owned.into_iter().collect(), shift: None }
    }
}

impl<S: Clone + PartialEq> Shares<S> {
    /// Slots that own the buckets of a pool. They can differ from the wanted ones.
    pub fn get(&self, pool: Daemon) -> Option<&S> {
        self.owned.get(&pool)
    }

    /// All pools with their shares.
    pub fn iter(&self) -> impl Iterator<Item = (Daemon, &S)> {
        self.owned.iter().map(|(pool, share)| (*pool, share))
    }

    /// Sets the share at once, without a move. Only for nodes without messages in flight.
    pub fn set(&mut self, pool: Daemon, share: S) {
        self.owned.insert(pool, share);
    }

    /// Cancels a move to these slots that a previous host had begun. The move is retried when all instances have applied the cancellation.
    pub fn call_off(&mut self, now: Duration, pool: Daemon, to: S) {
        self.shift = Some(Shift { pool, to, step: Step::Rest { until: now } });
    }

    /// The pool that moves or waits for a retry, and its future share.
    pub fn moving(&self) -> Option<(Daemon, &S)> {
        self.shift.as_ref().map(|s| (s.pool, &s.to))
    }

    /// Share of a pool after the current move, and whether the move is in its second step, where nothing is sent any more.
    pub fn next(&self, pool: Daemon) -> Option<(&S, bool)> {
        let shift = self.shift.as_ref().filter(|s| s.pool == pool)?;
        match shift.step {
            Step::Hold { .. } => Some((&shift.to, false)),
            Step::Drain { .. } => Some((&shift.to, true)),
            Step::Rest { .. } => None,
        }
    }

    /// Time at which [`Self::turn`] must be called even if nothing happens. For `agreed`, see [`Seen::agreed`].
    pub fn deadline(&self, agreed: bool) -> Option<Duration> {
        match self.shift.as_ref()?.step {
            Step::Hold { until } | Step::Drain { until } => Some(until),
            // Until all processes have applied the epoch, no timer is needed: their next report calls `turn`.
            Step::Rest { until } => agreed.then_some(until),
        }
    }

    /// Makes the next step, if it is time. `wishes` are the wanted slots of the pools.
    pub fn turn(&mut self, seen: Seen, wishes: impl IntoIterator<Item = Wish<S>>) -> Turn {
        let Some(shift) = self.shift.as_mut() else { return self.begin(seen, wishes) };
        let pool = shift.pool;
        match shift.step {
            _ if seen.quiescing || !seen.admitted => self.shift = None,
            Step::Hold { until } if seen.agreed => shift.step = Step::Drain { until },
            Step::Drain { .. } if seen.agreed => {
                let to = shift.to.clone();
                self.owned.insert(pool, to);
                self.shift = None;
            }
            Step::Hold { until } | Step::Drain { until } if until <= seen.now => {
                shift.step = Step::Rest { until: seen.now + SHIFT_PAUSE };
                return Turn::CalledOff(pool);
            }
            Step::Rest { until } if until <= seen.now && seen.agreed => {
                self.shift = None;
                return self.begin(seen, wishes);
            }
            Step::Hold { .. } | Step::Drain { .. } | Step::Rest { .. } => return Turn::Still,
        }
        Turn::Changed
    }

    /// Begins to move the first pool whose share is not the wanted one, once all its instances are Ready.
    fn begin(&mut self, seen: Seen, wishes: impl IntoIterator<Item = Wish<S>>) -> Turn {
        for Wish { pool, slots, ready } in wishes {
            if self.owned.get(&pool) == Some(&slots) {
                continue;
            }
            if !seen.admitted {
                // No messages are in flight, so no move is needed.
                self.owned.insert(pool, slots);
                return Turn::Changed;
            }
            if ready && !seen.quiescing {
                self.shift = Some(Shift { pool, to: slots, step: Step::Hold { until: seen.now + SHIFT_MAX } });
                return Turn::Changed;
            }
        }
        Turn::Still
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use wk_types::Pool;

    const USER: Daemon = Daemon::Worker(Pool::User);
    const PUSH: Daemon = Daemon::Worker(Pool::Push);

    fn at(ms: u64, agreed: bool) -> Seen {
        Seen { now: Duration::from_millis(ms), admitted: true, quiescing: false, agreed }
    }

    fn wish(pool: Daemon, slots: u16) -> Wish<u16> {
        Wish { pool, slots, ready: true }
    }

    fn shares() -> Shares<u16> {
        [(USER, 1), (PUSH, 1)].into_iter().collect()
    }

    #[test]
    fn three_steps_each_after_the_agreement_of_all() {
        let mut shares = shares();
        assert_eq!(shares.turn(at(0, true), [Wish { ready: false, ..wish(USER, 2) }]), Turn::Still);
        assert_eq!(shares.turn(at(0, true), [wish(USER, 2)]), Turn::Changed);
        assert_eq!((shares.next(USER), shares.next(PUSH)), (Some((&2, false)), None));
        assert_eq!(shares.turn(at(1, false), [wish(USER, 2)]), Turn::Still);
        assert_eq!((shares.turn(at(2, true), []), shares.next(USER)), (Turn::Changed, Some((&2, true))));
        assert_eq!((shares.turn(at(3, true), []), shares.next(USER), shares.get(USER)), (Turn::Changed, None, Some(&2)));
        assert_eq!(shares.turn(at(4, true), [wish(USER, 2)]), Turn::Still, "it is what is wanted");
    }

    #[test]
    fn a_step_that_takes_too_long_is_called_off_and_tried_again_when_all_have_heard_so() {
        let mut shares = shares();
        shares.turn(at(0, false), [wish(USER, 2)]);
        assert_eq!((shares.deadline(false), shares.turn(at(1_999, false), [])), (Some(SHIFT_MAX), Turn::Still));
        assert_eq!((shares.turn(at(2_000, false), []), shares.next(USER)), (Turn::CalledOff(USER), None));
        assert_eq!((shares.deadline(false), shares.moving()), (None, Some((USER, &2))));
        assert_eq!(shares.turn(at(2_600, false), [wish(USER, 2)]), Turn::Still);
        assert_eq!((shares.turn(at(2_600, true), [wish(USER, 3)]), shares.next(USER)), (Turn::Changed, Some((&3, false))));
    }

    #[test]
    fn a_stop_calls_a_move_off_and_without_clients_nothing_needs_one() {
        let mut shares = shares();
        shares.turn(at(0, false), [wish(USER, 2)]);
        assert_eq!(shares.turn(Seen { quiescing: true, ..at(1, false) }, []), Turn::Changed);
        assert_eq!((shares.moving(), shares.get(USER)), (None, Some(&1)));
        assert_eq!(shares.turn(Seen { quiescing: true, ..at(1, true) }, [wish(USER, 2)]), Turn::Still);
        assert_eq!(shares.turn(Seen { admitted: false, ..at(1, false) }, [wish(USER, 2)]), Turn::Changed);
        assert_eq!(shares.get(USER), Some(&2));
    }

    proptest! {
        /// Wanted slots change and processes agree late, in any order. One pool moves at a time, a share changes only after all have agreed to both
        /// steps, and in the end the shares are the wanted ones.
        #[test]
        fn shares_follow_what_is_wanted(steps in prop::collection::vec((any::<bool>(), 1u16..4, 1u16..4, 1u64..900), 1..80)) {
            let mut shares = shares();
            let mut now = 0;
            let mut want = [(USER, 1), (PUSH, 1)];
            let mut agreements = 0;
            for (agreed, user, push, ms) in steps.into_iter().chain(std::iter::repeat_n((true, 2, 3, 700), 20)) {
                now += ms;
                want = [(USER, user), (PUSH, push)];
                let (before, held) = (shares.clone(), shares.moving().and_then(|(pool, _)| shares.next(pool)).is_some());
                shares.turn(at(now, agreed), want.map(|(pool, slots)| wish(pool, slots)));
                agreements = if held { agreements + u32::from(agreed) } else { 0 };
                for pool in [USER, PUSH] {
                    if shares.get(pool) != before.get(pool) {
                        prop_assert!(agreements >= 2, "{before:?} {shares:?}");
                        prop_assert_eq!(before.next(pool).map(|(to, held)| (Some(to), held)), Some((shares.get(pool), true)));
                    }
                }
            }
            for (pool, slots) in want {
                prop_assert_eq!(shares.get(pool), Some(&slots));
            }
        }
    }
}
