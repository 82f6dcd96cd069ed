//! Creation of message ids: each process creates its own ids when messages arrive (`docs/internals/replication.md` §6).
//!
//! | Bits | 41 | 10 | 3 | 1 | 3 | 5 |
//! |---|---|---|---|---|---|---|
//! | | ms since [`EPOCH_MS`] | node | major | 0 | lane | minor |
//!
//! The cluster daemon leases a different *lane* to each process that creates ids. *Major* and *minor* are two counters
//! for the ids of one millisecond.
//!
//! COMPAT: the bit after the major counter is 1 in ids that earlier releases created in advance.
//!
//! JavaScript, and other software that reads numbers as doubles, cannot see the lane and the minor counter. A double of
//! this size loses the lowest 8 bits, and from 2028 on the lowest 9 bits. So each id gets a new major value as long as
//! one is left. The minor counter is increased only at very high message rates.

use std::sync::atomic::{AtomicI64, Ordering};

use crate::{MessageId, NodeId};

/// 2010-11-04 01:42:54.657 UTC. Unit: ms since 1970. Source: bwmarrin/snowflake 0.3.0, which the original uses.
pub const EPOCH_MS: u64 = 1_288_834_974_657;
/// Length of the time range that ids can represent, starting at [`EPOCH_MS`]. A clock outside this range is ignored.
/// Unit: ms.
pub const TIME_RANGE_MS: u64 = 1 << 41;
/// Number of lanes, and so the number of processes per node that can create ids at the same time. Even lanes normally
/// use the major values 0 to 3, and odd lanes 4 to 7.
pub const LANES: usize = 8;
/// Number of ids that a lane has for each millisecond.
const IDS_PER_MS: i64 = MAJOR_COUNT * MINOR_COUNT;
/// When the major values of a millisecond are used up, the time in ids may run this far ahead of the clock. That keeps
/// the ids different as doubles. Unit: ms.
const AHEAD_MS_MAX: i64 = 16;

const TIME_SHIFT: u32 = 22;
const NODE_SHIFT: u32 = 12;
const MAJOR_SHIFT: u32 = 9;
const LANE_SHIFT: u32 = 5;
const MAJOR_COUNT: i64 = 1 << (NODE_SHIFT - MAJOR_SHIFT);
const MINOR_COUNT: i64 = 1 << LANE_SHIFT;

/// Time in an id. Unit: ms since 1970.
pub const fn time_ms(id: MessageId) -> i64 {
    (id >> TIME_SHIFT) + EPOCH_MS.cast_signed()
}

/// Node that has created an id.
pub fn node_of(id: MessageId) -> NodeId {
    NodeId(u16::try_from(id >> NODE_SHIFT & 0x3ff).unwrap_or(0))
}

/// Whether two ids belong to the same lane of the same node. Then the higher one was created later.
pub fn is_same_lane(id: MessageId, other: MessageId) -> bool {
    node_of(id) == node_of(other) && (id ^ other) & lane_bits(LANES - 1) == 0
}

/// Returns the first id that a lane of a node has for the time `time_ms`, in ms since 1970. The time is clamped to the
/// range that ids can represent.
pub fn first_id(time_ms: i64, node: NodeId, lane: usize) -> MessageId {
    let ms = time_ms.saturating_sub_unsigned(EPOCH_MS).clamp(0, TIME_RANGE_MS.cast_signed() - 1);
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
pub struct IdGenerator {
    /// The newest id.
    last: AtomicI64,
    /// End of the lease.
    end: AtomicI64,
    /// The lease should be renewed when `last` reaches this id.
    renew_at: AtomicI64,
    /// Time by which ids are ahead of the clock, after the clock was set back. Unit: ms.
    lead_ms: AtomicI64,
}

impl IdGenerator {
    /// Creates a generator that continues after the id `last`. It creates no ids until [`IdGenerator::renew`] is
    /// called.
    pub fn starting_after(last: MessageId) -> Self {
        Self { last: AtomicI64::new(last), ..Self::default() }
    }

    /// Installs a new lease. Only one thread at a time may call this.
    pub fn renew(&self, lease: IdLease) {
        let last = self.last.load(Ordering::Acquire);
        if lane_of(last) != lane_of(lease.first) {
            // Clear `end` first. A thread that has already read the old `last` then either sees that the lease has
            // ended, or fails its compare-and-swap.
            self.end.store(0, Ordering::Release);
            self.last.store(lease.first, Ordering::Release);
        } else {
            self.last.fetch_max(lease.first, Ordering::AcqRel);
        }
        self.renew_at.store(lease.end - (lease.end - lease.first) / 4, Ordering::Relaxed);
        self.end.store(lease.end, Ordering::Release);
    }

    /// Creates an id for a message that arrived at `now_ms`, in ms since 1970. `None`: the lease is used up.
    #[must_use]
    pub fn generate(&self, now_ms: i64) -> Option<MessageId> {
        let wall_ms = now_ms.saturating_sub_unsigned(EPOCH_MS);
        // If the clock is outside the range that ids can represent, use 0. New ids then continue from the last id.
        let wall_ms = if wall_ms < TIME_RANGE_MS.cast_signed() { wall_ms.max(0) } else { 0 };
        loop {
            let last = self.last.load(Ordering::Acquire);
            let lead_ms = self.lead_ms.load(Ordering::Relaxed);
            let id_time = next_id_time(last >> TIME_SHIFT, wall_ms, lead_ms);
            let id = next_id(last, id_time);
            if id >= self.end.load(Ordering::Acquire) {
                return None;
            }
            if self.last.compare_exchange(last, id, Ordering::AcqRel, Ordering::Relaxed).is_ok() {
                let new_lead_ms = (id_time - wall_ms).max(0);
                if new_lead_ms != lead_ms {
                    self.lead_ms.store(new_lead_ms, Ordering::Relaxed);
                }
                return Some(id);
            }
        }
    }

    /// True when the lease should be renewed.
    pub fn needs_renewal(&self) -> bool {
        self.last.load(Ordering::Relaxed) >= self.renew_at.load(Ordering::Relaxed)
    }

    /// The newest id; 0: there is none.
    pub fn last(&self) -> MessageId {
        self.last.load(Ordering::Acquire)
    }

    /// Number of ids that are left in the lease.
    pub fn remaining(&self) -> i64 {
        let end_ms = self.end.load(Ordering::Relaxed) >> TIME_SHIFT;
        let last_ms = self.last.load(Ordering::Relaxed) >> TIME_SHIFT;
        (end_ms - last_ms).max(0) * IDS_PER_MS
    }
}

fn lane_bits(lane: usize) -> i64 {
    i64::try_from(lane % LANES).unwrap_or(0) << LANE_SHIFT
}

/// Node and lane of an id.
const fn lane_of(id: MessageId) -> i64 {
    id & (0x3ff << NODE_SHIFT | 0xf << LANE_SHIFT)
}

/// Returns the time to use for the next id. `last_ms` is the time in the last id, and `wall_ms` is the system clock,
/// both in ms since [`EPOCH_MS`]. `lead_ms` is how many ms the ids are ahead of the system clock.
///
/// If the system clock was set back, new ids must stay above the old ones. The time in ids then advances only in
/// milliseconds in which a message arrives, so the system clock eventually catches up.
fn next_id_time(last_ms: i64, wall_ms: i64, lead_ms: i64) -> i64 {
    let adjusted = wall_ms + lead_ms;
    if lead_ms > 0 && adjusted > last_ms {
        wall_ms.max(last_ms + 1)
    } else if last_ms > adjusted + 2 * AHEAD_MS_MAX {
        last_ms
    } else {
        adjusted
    }
}

/// Returns the id that follows `last`, at a time in ms since [`EPOCH_MS`].
fn next_id(last: MessageId, id_time: i64) -> MessageId {
    let ms = last >> TIME_SHIFT;
    let major = last >> MAJOR_SHIFT & (MAJOR_COUNT - 1);
    let lane = lane_of(last);
    let compose = |ms: i64, major: i64| ms << TIME_SHIFT | major << MAJOR_SHIFT | lane;
    // First of the four major values that this lane normally uses. Even and odd lanes use each other's major values
    // only at very high rates.
    let first_major = (lane >> LANE_SHIFT & 1) * (MAJOR_COUNT / 2);
    if id_time > ms {
        compose(id_time, first_major)
    } else if ms <= id_time + AHEAD_MS_MAX {
        let next = first_major.max(major + 1);
        if next < first_major + MAJOR_COUNT / 2 { compose(ms, next) } else { compose(ms + 1, first_major) }
    } else if last & (MINOR_COUNT - 1) < MINOR_COUNT - 1 {
        last + 1
    } else if major + 1 < MAJOR_COUNT {
        compose(ms, major + 1)
    } else {
        compose(ms + 1, 0)
    }
}

#[cfg(test)]
mod tests;
