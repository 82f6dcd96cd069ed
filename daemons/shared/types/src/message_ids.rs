//! Creation of message ids: each process creates its own ids when messages arrive (`docs/cluster.md` §6).
//!
//! | Bits | 41 | 10 | 3 | 1 | 3 | 5 |
//! |---|---|---|---|---|---|---|
//! | | ms since [`EPOCH_MS`] | node | turn | 0 | lane | step |
//!
//! The cluster daemon leases a different *lane* to each process that creates ids. *Turn* and *step* are two counters for the ids of one millisecond.
//!
//! COMPAT: the bit after the turn is 1 in ids that earlier releases created in advance.
//!
//! JavaScript, and other software that reads numbers as doubles, cannot see lane and step. A double of this size loses the lowest 8 bits, and from
//! 2028 on the lowest 9 bits. So each id gets a new turn as long as turns are left. The step is increased only at very high message rates.

use std::sync::atomic::{AtomicI64, Ordering};

use crate::{MessageId, NodeId};

/// 2010-11-04 01:42:54.657 UTC. Unit: ms since 1970. Source: bwmarrin/snowflake 0.3.0, which the original uses.
pub const EPOCH_MS: u64 = 1_288_834_974_657;
/// Length of the time range that ids can represent, starting at [`EPOCH_MS`]. A clock outside this range is ignored. Unit: ms.
pub const SPAN_MS: u64 = 1 << 41;
/// Number of lanes, and so the number of processes per node that can create ids at the same time. Even lanes normally use turns 0 to 3, and odd lanes
/// turns 4 to 7.
pub const LANES: usize = 8;
/// Number of ids that a lane has for each millisecond.
const IDS_PER_MS: i64 = TURNS * STEPS;
/// When the turns of a millisecond are used up, the time in ids may run this far ahead of the clock. That keeps the ids different as doubles.
/// Unit: ms.
const AHEAD_MS: i64 = 16;

const TIME_SHIFT: u32 = 22;
const NODE_SHIFT: u32 = 12;
const TURN_SHIFT: u32 = 9;
const LANE_SHIFT: u32 = 5;
const TURNS: i64 = 1 << (NODE_SHIFT - TURN_SHIFT);
const STEPS: i64 = 1 << LANE_SHIFT;

/// Time in an id. Unit: ms since 1970.
pub const fn time_ms(id: MessageId) -> i64 {
    (id >> TIME_SHIFT) + EPOCH_MS.cast_signed()
}

/// Node that has created an id.
pub fn node_of(id: MessageId) -> NodeId {
    NodeId(u16::try_from(id >> NODE_SHIFT & 0x3ff).unwrap_or(0))
}

/// Returns the first id that a lane of a node has for the time `time_ms`, in ms since 1970. The time is clamped to the range that ids can represent.
pub fn first_id(time_ms: i64, node: NodeId, lane: usize) -> MessageId {
    let ms = time_ms.saturating_sub_unsigned(EPOCH_MS).clamp(0, SPAN_MS.cast_signed() - 1);
    ms << TIME_SHIFT | i64::from(node.0 & 0x3ff) << NODE_SHIFT | lane_bits(lane)
}

/// Lease for message ids: the range in which a process may create ids of its lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdLease {
    /// New ids are above this one.
    pub first: MessageId,
    /// Exclusive upper bound of the ids.
    pub end: MessageId,
}

/// Creates the message ids of a process. Threads share it without a lock: creating an id takes one compare-and-swap.
#[derive(Debug, Default)]
pub struct IdMaker {
    /// The newest id.
    last: AtomicI64,
    /// End of the lease.
    end: AtomicI64,
    /// The lease should be renewed when `last` reaches this id.
    low: AtomicI64,
    /// Time by which ids are ahead of the clock, after the clock was set back. Unit: ms.
    lead_ms: AtomicI64,
}

impl IdMaker {
    /// Creates a maker that continues after the id `last`. It creates no ids until [`IdMaker::renew`] is called.
    pub fn behind(last: MessageId) -> Self {
        Self { last: AtomicI64::new(last), ..Self::default() }
    }

    /// Installs a new lease. Only one thread at a time may call this.
    pub fn renew(&self, lease: IdLease) {
        let last = self.last.load(Ordering::Acquire);
        if lane_of(last) != lane_of(lease.first) {
            // Clear `end` first. A thread that has already read the old `last` then either sees that the lease has ended, or fails its
            // compare-and-swap.
            self.end.store(0, Ordering::Release);
            self.last.store(lease.first, Ordering::Release);
        } else {
            self.last.fetch_max(lease.first, Ordering::AcqRel);
        }
        self.low.store(lease.end - (lease.end - lease.first) / 4, Ordering::Relaxed);
        self.end.store(lease.end, Ordering::Release);
    }

    /// Creates an id for a message that arrived at `now_ms`, in ms since 1970. `None`: the lease is used up.
    #[must_use]
    pub fn make(&self, now_ms: i64) -> Option<MessageId> {
        let wall = now_ms.saturating_sub_unsigned(EPOCH_MS);
        // If the clock is outside the range that ids can represent, use 0. New ids then continue from the last id.
        let wall = if wall < SPAN_MS.cast_signed() { wall.max(0) } else { 0 };
        loop {
            let last = self.last.load(Ordering::Acquire);
            let lead = self.lead_ms.load(Ordering::Relaxed);
            let clock = clock(last >> TIME_SHIFT, wall, lead);
            let id = after(last, clock);
            if id >= self.end.load(Ordering::Acquire) {
                return None;
            }
            if self.last.compare_exchange(last, id, Ordering::AcqRel, Ordering::Relaxed).is_ok() {
                let new_lead = (clock - wall).max(0);
                if new_lead != lead {
                    self.lead_ms.store(new_lead, Ordering::Relaxed);
                }
                return Some(id);
            }
        }
    }

    /// True when the lease should be renewed.
    pub fn is_low(&self) -> bool {
        self.last.load(Ordering::Relaxed) >= self.low.load(Ordering::Relaxed)
    }

    /// The newest id; 0: there is none.
    pub fn last(&self) -> MessageId {
        self.last.load(Ordering::Acquire)
    }

    /// Number of ids that are left in the lease.
    pub fn room(&self) -> i64 {
        let ms = |id: &AtomicI64| id.load(Ordering::Relaxed) >> TIME_SHIFT;
        (ms(&self.end) - ms(&self.last)).max(0) * IDS_PER_MS
    }
}

fn lane_bits(lane: usize) -> i64 {
    i64::try_from(lane % LANES).unwrap_or(0) << LANE_SHIFT
}

/// Node and lane of an id.
const fn lane_of(id: MessageId) -> i64 {
    id & (0x3ff << NODE_SHIFT | 0xf << LANE_SHIFT)
}

/// Returns the time to use for the next id. `last` is the time in the last id, and `wall` is the system clock, both in ms since [`EPOCH_MS`]. `lead`
/// is how many ms the ids are ahead of the system clock.
///
/// If the system clock was set back, new ids must stay above the old ones. The time in ids then advances only in milliseconds in which a message
/// arrives, so the system clock eventually catches up.
fn clock(last: i64, wall: i64, lead: i64) -> i64 {
    let clock = wall + lead;
    if lead > 0 && clock > last {
        wall.max(last + 1)
    } else if last > clock + 2 * AHEAD_MS {
        last
    } else {
        clock
    }
}

/// Returns the id that follows `last`, at a time in ms since [`EPOCH_MS`].
fn after(last: MessageId, clock: i64) -> MessageId {
    let ms = last >> TIME_SHIFT;
    let turn = last >> TURN_SHIFT & (TURNS - 1);
    let lane = lane_of(last);
    let at = |ms: i64, turn: i64| ms << TIME_SHIFT | turn << TURN_SHIFT | lane;
    // First of the four turns that this lane normally uses. Even and odd lanes use each other's turns only at very high rates.
    let first = (lane >> LANE_SHIFT & 1) * (TURNS / 2);
    if clock > ms {
        at(clock, first)
    } else if ms <= clock + AHEAD_MS {
        let next = first.max(turn + 1);
        if next < first + TURNS / 2 { at(ms, next) } else { at(ms + 1, first) }
    } else if last & (STEPS - 1) < STEPS - 1 {
        last + 1
    } else if turn + 1 < TURNS {
        at(ms, turn + 1)
    } else {
        at(ms + 1, 0)
    }
}

#[cfg(test)]
mod tests;
