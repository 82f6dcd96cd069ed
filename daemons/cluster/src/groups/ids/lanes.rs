//! Ranges of message ids, called lanes. Each lane is leased to one process at a time. Pure functions.
//!
//! Each id contains a time and a lane. A lease covers only times that no earlier owner of the lane has leased. So no id
//! is created twice, even if clocks are wrong or processes crash.

use bytes::{Buf, BufMut};
use wk_store::StoreError;
use wk_types::limits::ID_LEASE_DURATION;
use wk_types::message_ids::{EPOCH_MS, LANES, TIME_RANGE_MS, first_id, time_ms};
use wk_types::{IdLease, Incarnation, MessageId, NodeId};

/// [`ID_LEASE_DURATION`] in ms.
const LEASE_MS: i64 = ID_LEASE_DURATION.as_secs().cast_signed() * 1000;
/// COMPAT: the last row belongs to no lane. Earlier releases used it for the time up to which they had reserved ids.
const TABLE_ROWS: usize = LANES + 1;
/// Size of a stored table: its ceiling, then the owner and the end of each row. Unit: bytes.
const TABLE_BYTES: usize = 8 + TABLE_ROWS * 16;

/// A lane with its last owner. Times from `end_ms` on were never leased. Unit: ms since 1970.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Lane {
    owner: Incarnation,
    end_ms: i64,
}

/// Request of a process for a lease.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeaseRequest {
    /// Incarnation of the process, not 0.
    pub owner: Incarnation,
    /// 0 or 1: prefers even or odd lanes.
    pub parity: usize,
    /// Newest id that the process has created. 0: none.
    pub last_id: MessageId,
}

/// The lanes of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaneTable {
    node: NodeId,
    rows: [Lane; TABLE_ROWS],
    /// Ids up to this time may exist. New ids get a later time, even if the clock was set back. Unit: ms since 1970.
    newest_ms: i64,
}

impl LaneTable {
    /// Loads the stored table. The *ceiling* is the time from which on no ids exist. If the ceiling in the table
    /// differs from `ceiling_ms`, the last program that ran was an earlier release, which updates only `ceiling_ms`.
    /// Then all lanes begin at `ceiling_ms`.
    ///
    /// # Errors
    /// The table has the wrong size.
    pub fn load(node: NodeId, ceiling_ms: u64, table: Option<&[u8]>) -> Result<Self, StoreError> {
        if let Some(mut table) = table {
            if table.len() != TABLE_BYTES {
                return Err(StoreError::Malformed { what: "lanes of message ids" });
            }
            if table.get_u64() == ceiling_ms {
                let rows = std::array::from_fn(|_| Lane { owner: table.get_u64(), end_ms: table.get_i64() });
                return Ok(Self::new(node, rows));
            }
        }
        // Earlier releases wrapped around to the epoch when they reached the end of the time range of ids.
        let end_ms = (EPOCH_MS + ceiling_ms.saturating_sub(EPOCH_MS) % TIME_RANGE_MS).cast_signed();
        Ok(Self::new(node, [Lane { owner: 0, end_ms }; TABLE_ROWS]))
    }

    fn new(node: NodeId, rows: [Lane; TABLE_ROWS]) -> Self {
        let newest_ms = rows.iter().map(|row| row.end_ms).max().unwrap_or(0) - LEASE_MS;
        Self { node, rows, newest_ms }
    }

    /// No ids exist from this time on. Unit: ms since 1970.
    pub fn ceiling_ms(&self) -> u64 {
        self.rows.iter().map(|row| row.end_ms).max().unwrap_or(0).cast_unsigned()
    }

    /// Encodes the table for the database.
    pub fn encode(&self) -> Vec<u8> {
        let mut table = Vec::with_capacity(TABLE_BYTES);
        table.put_u64(self.ceiling_ms());
        for row in &self.rows {
            table.put_u64(row.owner);
            table.put_i64(row.end_ms);
        }
        table
    }

    /// Makes new ids larger than `newest_id`, an id that another node has created.
    pub fn advance_past(&mut self, newest_id: MessageId) {
        self.newest_ms = self.newest_ms.max(time_ms(newest_id) + 1);
    }

    /// Leases a lane to a process, or renews its lease. The table must be stored before the process gets the lease.
    pub fn lease(&mut self, request: LeaseRequest, now_ms: i64) -> IdLease {
        let owned_lane = self.rows.iter().take(LANES).position(|row| row.owner == request.owner);
        if let Some(row) = owned_lane.and_then(|lane| self.rows.get(lane)) {
            self.newest_ms = self.newest_ms.max(time_ms(request.last_id).min(row.end_ms));
        }
        let mut from_ms = self.lease_start_ms(now_ms);
        let lane = owned_lane.unwrap_or_else(|| self.pick_free_lane(request.parity, from_ms));
        let row = &mut self.rows[lane];
        if owned_lane.is_none() {
            from_ms = from_ms.max(row.end_ms);
        }
        *row = Lane { owner: request.owner, end_ms: row.end_ms.max(from_ms + LEASE_MS) };
        self.newest_ms = self.newest_ms.max(from_ms);
        IdLease { first: first_id(from_ms, self.node, lane), end: first_id(row.end_ms, NodeId(0), 0) }
    }

    /// Time from which new ids may be leased.
    fn lease_start_ms(&self, now_ms: i64) -> i64 {
        let min_ms = EPOCH_MS.cast_signed();
        let max_ms = (EPOCH_MS + TIME_RANGE_MS).cast_signed();
        // The clock is ignored if its time is outside the range of ids.
        (if now_ms < max_ms { now_ms } else { min_ms }).max(min_ms).max(self.newest_ms)
    }

    /// Returns a lane whose lease has ended by `from_ms`. If there is none, returns the lane whose lease ends first.
    fn pick_free_lane(&self, parity: usize, from_ms: i64) -> usize {
        let preference =
            |(lane, row): &(usize, &Lane)| (Some(row.end_ms).filter(|end| *end > from_ms), lane % 2 != parity);
        self.rows.iter().take(LANES).enumerate().min_by_key(preference).map_or(0, |(lane, _)| lane)
    }
}

#[cfg(test)]
mod tests;
