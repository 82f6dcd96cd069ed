//! Assigns the buckets of a worker pool to its slots, and changes the assignment under load.
//! The *assignment* of a pool is the set of slots that own buckets.
//!
//! [`Assignments::advance`] compares the assignment of a pool with its desired slots. If they differ, and every daemon
//! concerned is Ready, the buckets move in three steps. Each step is a new epoch, and begins when every process with
//! links has applied the previous one:
//!
//! 1. *hold*: senders hold new items of the moving buckets back, and wait until the old owners have settled the items
//!    in flight;
//! 2. *drain*: old owners finish their remaining work (distribution, cursors), and gateways announce their sessions to
//!    the next owners;
//! 3. *switch*: the new assignment applies, and senders send the held items to the new owners.
//!
//! A step that takes too long is cancelled: the held items go to the old owners, and the move is retried later, with
//! more time. A process that dies during a move restarts as the old owner, so items never bypass it. One pool moves at
//! a time, and pools take turns after a cancellation.
//!
//! A failover waits until every process has applied the node table, including the steps of a move. So it cancels the
//! move, which is retried afterwards.
//!
//! If the supervisor dies during a move, the buckets stay on hold until the next one cancels the move and begins again.
//! Requests that change rows of a moving key are answered with NotReady, and the api repeats them. If an old owner
//! answers a login after the switch, the gateway accepts that, and sends the session to the new owner. It ignores
//! refusals and kicks of an old owner.

use std::collections::BTreeMap;
use std::time::Duration;

use wk_os::backoff::Backoff;
use wk_types::Daemon;
use wk_types::limits::SEND_DEADLINE;

/// Maximum time for which buckets are held during a move. It is well below the deadline of a SEND (5 s), so that no
/// client notices.
pub const MOVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Replaces [`MOVE_TIMEOUT`] when a move between slots is retried, because overloaded workers need longer. A still
/// longer hold would make SENDs miss their deadline.
const RETRIED_MOVE_TIMEOUT: Duration = Duration::from_secs(4);
const _: () = assert!(RETRIED_MOVE_TIMEOUT.as_millis() < SEND_DEADLINE.as_millis());
/// Shortest pause before a cancelled move is retried.
pub const MOVE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Pauses after cancelled moves. They grow, because each attempt holds items back.
pub(crate) const MOVE_RETRY_BACKOFF: Backoff = Backoff::new(MOVE_RETRY_DELAY, Duration::from_secs(30));

/// State of the node, as its host sees it. Times are from the host's monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeConditions {
    /// Current time.
    pub now: Duration,
    /// The node accepts clients, so messages may be in flight.
    pub accepts_clients: bool,
    /// The node is stopping and takes no new work.
    pub quiescing: bool,
    /// Every process with links has applied the current epoch.
    pub epoch_applied: bool,
}

/// Desired slots of a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredSlots<S> {
    /// Pool.
    pub pool: Daemon,
    /// Slots that the pool should have.
    pub slots: S,
    /// Every current and future owner of its buckets is ready.
    pub ready: bool,
}

/// Result of [`Assignments::advance`]. Every result except [`MoveProgress::Unchanged`] requires a new node table, with
/// a new epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveProgress {
    /// Nothing changed.
    Unchanged,
    /// A step was made.
    Changed,
    /// The move of this pool took too long and was cancelled. It is retried later.
    Cancelled(Daemon),
}

/// Slots that own buckets, for each pool of a node, and the current move. `S` is the host's type for a set of slots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignments<S> {
    owners: BTreeMap<Daemon, S>,
    current_move: Option<BucketMove<S>>,
    /// Pools whose move waits for a retry, with the time of its last cancellation.
    cancelled_at: BTreeMap<Daemon, Duration>,
    /// Desired slots of the pools that have to move.
    requested: Vec<(Daemon, S)>,
    /// Number of moves in a row that took too long, since `requested` last changed.
    timeout_count: u32,
    /// Shards of a node that is down are moving to other nodes.
    is_failing_over: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct BucketMove<S> {
    pool: Daemon,
    target: S,
    step: MoveStep,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MoveStep {
    Hold {
        until: Duration,
    },
    Drain {
        until: Duration,
    },
    /// The move was cancelled, and is retried after this time.
    Backoff {
        until: Duration,
    },
}

impl<S> Default for Assignments<S> {
    fn default() -> Self {
        Self {
            owners: BTreeMap::new(),
            current_move: None,
            cancelled_at: BTreeMap::new(),
            requested: Vec::new(),
            timeout_count: 0,
            is_failing_over: false,
        }
    }
}

impl<S> FromIterator<(Daemon, S)> for Assignments<S> {
    /// Creates the assignments of a node without a move.
    fn from_iter<I: IntoIterator<Item = (Daemon, S)>>(owners: I) -> Self {
        Self { owners: owners.into_iter().collect(), ..Self::default() }
    }
}

impl<S: Clone + PartialEq> Assignments<S> {
    /// Slots that own the buckets of a pool. They can differ from the desired ones.
    pub fn get(&self, pool: Daemon) -> Option<&S> {
        self.owners.get(&pool)
    }

    /// All pools with their assignments.
    pub fn iter(&self) -> impl Iterator<Item = (Daemon, &S)> {
        self.owners.iter().map(|(pool, slots)| (*pool, slots))
    }

    /// Sets the assignment at once, without a move. Only for nodes without messages in flight.
    pub fn set(&mut self, pool: Daemon, slots: S) {
        self.owners.insert(pool, slots);
    }

    /// Cancels a move to these slots that a previous host had begun. The move is retried when all instances have
    /// applied the cancellation.
    pub fn cancel_move(&mut self, now: Duration, pool: Daemon, target: S) {
        self.current_move = Some(BucketMove { pool, target, step: MoveStep::Backoff { until: now } });
    }

    /// Records whether the cluster is in a failover. No buckets move meanwhile. Call [`Self::advance`] afterwards.
    pub fn set_failing_over(&mut self, is_failing_over: bool) {
        self.is_failing_over = is_failing_over;
    }

    /// See [`Self::set_failing_over`].
    pub fn is_failing_over(&self) -> bool {
        self.is_failing_over
    }

    /// The pool that moves or waits for a retry, and its future assignment.
    pub fn pending_move(&self) -> Option<(Daemon, &S)> {
        self.current_move.as_ref().map(|s| (s.pool, &s.target))
    }

    /// Assignment of a pool after the current move, and whether the move is in its second step, where nothing is sent
    /// any more.
    pub fn next_slots(&self, pool: Daemon) -> Option<(&S, bool)> {
        let current_move = self.current_move.as_ref().filter(|s| s.pool == pool)?;
        match current_move.step {
            MoveStep::Hold { .. } => Some((&current_move.target, false)),
            MoveStep::Drain { .. } => Some((&current_move.target, true)),
            MoveStep::Backoff { .. } => None,
        }
    }

    /// Time at which [`Self::advance`] must be called even if nothing happens. For `epoch_applied`, see
    /// [`NodeConditions::epoch_applied`].
    pub fn deadline(&self, epoch_applied: bool) -> Option<Duration> {
        match self.current_move.as_ref()?.step {
            MoveStep::Hold { until } | MoveStep::Drain { until } => Some(until),
            // Otherwise no timer is needed: the next report, or the end of the failover, calls `advance`.
            MoveStep::Backoff { until } => (epoch_applied && !self.is_failing_over).then_some(until),
        }
    }

    /// Makes the next step, if it is time. `desired` are the desired slots of the pools.
    pub fn advance(
        &mut self,
        node: NodeConditions,
        desired: impl IntoIterator<Item = DesiredSlots<S>>,
    ) -> MoveProgress {
        let changes: Vec<_> =
            desired.into_iter().filter(|desired| self.owners.get(&desired.pool) != Some(&desired.slots)).collect();
        self.record_requests(node.now, &changes);
        let Some(current_move) = self.current_move.as_mut() else { return self.begin_move(node, changes) };
        let pool = current_move.pool;
        match current_move.step {
            _ if node.quiescing || !node.accepts_clients => self.current_move = None,
            MoveStep::Backoff { .. } if self.is_failing_over => return MoveProgress::Unchanged,
            _ if self.is_failing_over => current_move.step = MoveStep::Backoff { until: node.now },
            MoveStep::Hold { until } if node.epoch_applied => current_move.step = MoveStep::Drain { until },
            MoveStep::Drain { .. } if node.epoch_applied => {
                let target = current_move.target.clone();
                self.owners.insert(pool, target);
                self.cancelled_at.remove(&pool);
                self.timeout_count = 0;
                self.current_move = None;
            }
            MoveStep::Hold { until } | MoveStep::Drain { until } if until <= node.now => {
                self.timeout_count = self.timeout_count.saturating_add(1);
                let pause = MOVE_RETRY_BACKOFF.delay_after(self.timeout_count);
                current_move.step = MoveStep::Backoff { until: node.now + pause };
                self.cancelled_at.insert(pool, node.now);
                return MoveProgress::Cancelled(pool);
            }
            MoveStep::Backoff { until } if until <= node.now && node.epoch_applied => {
                self.current_move = None;
                return self.begin_move(node, changes);
            }
            MoveStep::Hold { .. } | MoveStep::Drain { .. } | MoveStep::Backoff { .. } => {
                return MoveProgress::Unchanged;
            }
        }
        MoveProgress::Changed
    }

    /// Ends a long pause when other slots are requested, because they may remove the cause of the timeouts.
    fn record_requests(&mut self, now: Duration, changes: &[DesiredSlots<S>]) {
        let requested: Vec<_> = changes.iter().map(|change| (change.pool, change.slots.clone())).collect();
        if requested == self.requested {
            return;
        }
        self.requested = requested;
        self.timeout_count = 0;
        if let Some(BucketMove { step: MoveStep::Backoff { until }, .. }) = &mut self.current_move {
            *until = (*until).min(now + MOVE_RETRY_DELAY);
        }
    }

    /// Begins to move the first pool whose assignment is not the desired one, once all its instances are Ready.
    /// The pool that was cancelled last comes last, because it may be waiting for the pool that limits the node.
    fn begin_move(&mut self, node: NodeConditions, mut changes: Vec<DesiredSlots<S>>) -> MoveProgress {
        self.cancelled_at.retain(|pool, _| changes.iter().any(|change| change.pool == *pool));
        changes.sort_by_key(|change| self.cancelled_at.get(&change.pool).copied());
        for DesiredSlots { pool, slots, ready } in changes {
            if !node.accepts_clients {
                // No messages are in flight, so no move is needed.
                self.owners.insert(pool, slots);
                return MoveProgress::Changed;
            }
            if ready && !node.quiescing && !self.is_failing_over {
                let timeout = if self.cancelled_at.contains_key(&pool) { RETRIED_MOVE_TIMEOUT } else { MOVE_TIMEOUT };
                self.current_move =
                    Some(BucketMove { pool, target: slots, step: MoveStep::Hold { until: node.now + timeout } });
                return MoveProgress::Changed;
            }
        }
        MoveProgress::Unchanged
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use wk_types::Pool;

    const USER: Daemon = Daemon::Worker(Pool::User);
    const PUSH: Daemon = Daemon::Worker(Pool::Push);

    fn state_at(ms: u64, epoch_applied: bool) -> NodeConditions {
        NodeConditions { now: Duration::from_millis(ms), accepts_clients: true, quiescing: false, epoch_applied }
    }

    fn desired(pool: Daemon, slots: u16) -> DesiredSlots<u16> {
        DesiredSlots { pool, slots, ready: true }
    }

    fn assignments() -> Assignments<u16> {
        [(USER, 1), (PUSH, 1)].into_iter().collect()
    }

    #[test]
    fn each_step_waits_until_the_epoch_is_applied() {
        let mut assignments = assignments();
        assert_eq!(
            assignments.advance(state_at(0, true), [DesiredSlots { ready: false, ..desired(USER, 2) }]),
            MoveProgress::Unchanged
        );
        assert_eq!(assignments.advance(state_at(0, true), [desired(USER, 2)]), MoveProgress::Changed);
        assert_eq!((assignments.next_slots(USER), assignments.next_slots(PUSH)), (Some((&2, false)), None));
        assert_eq!(assignments.advance(state_at(1, false), [desired(USER, 2)]), MoveProgress::Unchanged);
        assert_eq!(
            (assignments.advance(state_at(2, true), []), assignments.next_slots(USER)),
            (MoveProgress::Changed, Some((&2, true)))
        );
        assert_eq!(
            (assignments.advance(state_at(3, true), []), assignments.next_slots(USER), assignments.get(USER)),
            (MoveProgress::Changed, None, Some(&2))
        );
        assert_eq!(
            assignments.advance(state_at(4, true), [desired(USER, 2)]),
            MoveProgress::Unchanged,
            "the assignment is already the desired one"
        );
    }

    #[test]
    fn timed_out_move_is_cancelled_and_retried() {
        let mut assignments = assignments();
        assignments.advance(state_at(0, false), [desired(USER, 2)]);
        assert_eq!(
            (assignments.deadline(false), assignments.advance(state_at(1_999, false), [])),
            (Some(MOVE_TIMEOUT), MoveProgress::Unchanged)
        );
        assert_eq!(
            (assignments.advance(state_at(2_000, false), []), assignments.next_slots(USER)),
            (MoveProgress::Cancelled(USER), None)
        );
        assert_eq!((assignments.deadline(false), assignments.pending_move()), (None, Some((USER, &2))));
        assert_eq!(assignments.advance(state_at(2_600, false), [desired(USER, 2)]), MoveProgress::Unchanged);
        assert_eq!(
            (assignments.advance(state_at(2_600, true), [desired(USER, 3)]), assignments.next_slots(USER)),
            (MoveProgress::Changed, Some((&3, false)))
        );
    }

    #[test]
    fn only_a_retry_gets_more_time() {
        let mut assignments = assignments();
        assignments.advance(state_at(0, true), [desired(USER, 2)]);
        assignments.advance(state_at(2_000, false), []);
        assignments.advance(state_at(2_500, true), [desired(USER, 2)]);
        assert_eq!(assignments.deadline(false), Some(Duration::from_millis(6_500)));
        assignments.advance(state_at(5_000, true), []);
        assignments.advance(state_at(6_000, true), []);
        assert_eq!(assignments.get(USER), Some(&2));
        assignments.advance(state_at(7_000, true), [desired(USER, 3)]);
        assert_eq!(assignments.deadline(false), Some(Duration::from_millis(9_000)));
    }

    #[test]
    fn pool_that_cannot_move_does_not_block_the_others() {
        let mut assignments = assignments();
        let mut attempts = Vec::new();
        for start_ms in [0, 10_000, 20_000, 30_000] {
            assignments.advance(state_at(start_ms, true), [desired(USER, 2), desired(PUSH, 2)]);
            attempts.push(assignments.advance(state_at(start_ms + 5_000, false), []));
        }
        assert_eq!(attempts, [USER, PUSH, USER, PUSH].map(MoveProgress::Cancelled));
    }

    #[test]
    fn pauses_grow_until_other_slots_are_requested() {
        let mut assignments = assignments();
        let mut now = Duration::ZERO;
        let mut pauses_ms = Vec::new();
        let mut cancelled_at = now;
        for _ in 0..8 {
            assignments.advance(NodeConditions { now, ..state_at(0, true) }, [desired(USER, 2)]);
            cancelled_at = assignments.deadline(false).unwrap();
            assignments.advance(NodeConditions { now: cancelled_at, ..state_at(0, false) }, [desired(USER, 2)]);
            now = assignments.deadline(true).unwrap();
            pauses_ms.push((now - cancelled_at).as_millis());
        }
        assert_eq!(pauses_ms, [500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000]);
        for now in [cancelled_at, cancelled_at + MOVE_RETRY_DELAY] {
            assignments.advance(NodeConditions { now, ..state_at(0, true) }, [desired(USER, 2), desired(PUSH, 2)]);
        }
        assert_eq!(assignments.next_slots(PUSH), Some((&2, false)));
    }

    #[test]
    fn failover_cancels_a_move_until_it_has_ended() {
        let mut assignments = assignments();
        assignments.set_failing_over(true);
        assert_eq!(assignments.advance(state_at(0, true), [desired(USER, 2)]), MoveProgress::Unchanged);
        for is_draining in [false, true] {
            assignments.set_failing_over(false);
            assignments.advance(state_at(0, true), [desired(USER, 2)]);
            assignments.advance(state_at(0, is_draining), [desired(USER, 2)]);
            assert_eq!(assignments.next_slots(USER), Some((&2, is_draining)));
            assignments.set_failing_over(true);
            assert_eq!(assignments.advance(state_at(0, false), [desired(USER, 2)]), MoveProgress::Changed);
            assert_eq!(assignments.next_slots(USER), None);
            assert_eq!(assignments.advance(state_at(9_000, true), [desired(USER, 2)]), MoveProgress::Unchanged);
            assert_eq!(assignments.deadline(true), None);
        }
    }

    #[test]
    fn quiesce_cancels_move_and_node_without_clients_skips_it() {
        let mut assignments = assignments();
        assignments.advance(state_at(0, false), [desired(USER, 2)]);
        assert_eq!(
            assignments.advance(NodeConditions { quiescing: true, ..state_at(1, false) }, []),
            MoveProgress::Changed
        );
        assert_eq!((assignments.pending_move(), assignments.get(USER)), (None, Some(&1)));
        assert_eq!(
            assignments.advance(NodeConditions { quiescing: true, ..state_at(1, true) }, [desired(USER, 2)]),
            MoveProgress::Unchanged
        );
        assert_eq!(
            assignments.advance(NodeConditions { accepts_clients: false, ..state_at(1, false) }, [desired(USER, 2)]),
            MoveProgress::Changed
        );
        assert_eq!(assignments.get(USER), Some(&2));
    }

    proptest! {
        /// Desired slots change and epochs are applied late, in any order. One pool moves at a time, an assignment
        /// changes only after both steps were applied, and in the end the assignments are the desired ones.
        #[test]
        fn assignments_converge_to_desired_slots(steps in prop::collection::vec((any::<bool>(), 1u16..4, 1u16..4,
            1u64..900), 1..80)) {
            let mut assignments = assignments();
            let mut now = 0;
            let mut wanted_slots = [(USER, 1), (PUSH, 1)];
            let mut applied_steps = 0;
            for (epoch_applied, user, push, ms) in steps.into_iter().chain(std::iter::repeat_n((true, 2, 3, 700), 20)) {
                now += ms;
                wanted_slots = [(USER, user), (PUSH, push)];
                let before = assignments.clone();
                let was_moving =
                    assignments.pending_move().and_then(|(pool, _)| assignments.next_slots(pool)).is_some();
                assignments.advance(state_at(now, epoch_applied),
                    wanted_slots.map(|(pool, slots)| desired(pool, slots)));
                applied_steps = if was_moving { applied_steps + u32::from(epoch_applied) } else { 0 };
                for pool in [USER, PUSH] {
                    if assignments.get(pool) != before.get(pool) {
                        prop_assert!(applied_steps >= 2, "{before:?} {assignments:?}");
                        prop_assert_eq!(before.next_slots(pool).map(|(target, draining)| (Some(target), draining)),
                            Some((assignments.get(pool), true)));
                    }
                }
            }
            for (pool, slots) in wanted_slots {
                prop_assert_eq!(assignments.get(pool), Some(&slots));
            }
        }
    }
}
