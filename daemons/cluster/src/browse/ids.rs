//! Finds messages of a channel by id.
//!
//! Only messages without a client number have an index row by id. The others are found by a binary search, because ids and sequence numbers both grow
//! with time. Only messages that were in flight together may be out of order. Ids are compared only with other ids, because the clock may have been
//! wrong when they were created (`docs/cluster.md` §6).
//!
//! If the clocks of the nodes differed, the ids of a channel are not in order, but those of each node are. So a second search for the missing ids
//! compares each of them only with ids of the same node.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use wk_link::codec::Reader;
use wk_store::{Cf, Direction, StoreError, keys};
use wk_types::NodeId;
use wk_types::message_ids::node_of;

use super::log::{ID_TIME_SHIFT, Log, id_second, shape};
use crate::channel::rows::decode_place;

/// Largest difference between the ids of two messages that are stored in the wrong order. This happens because an id may be created some time before
/// it is used, and a message may be delayed while a process restarts.
const SPREAD: i64 = 30_000 << ID_TIME_SHIFT;
/// Number of messages on each side of the expected position that are read before a longer search.
const BESIDE: u64 = 32;
/// Number of messages that can be compared in the time of one binary search.
const ROWS_OF_SEARCH: usize = 64;
/// Logs of at most this length are read without a binary search.
const FEW: usize = 16;

/// Result of a search for several ids or client numbers.
#[derive(Debug, Default)]
pub(super) struct Looked<K> {
    /// Sequence numbers of the messages that were found.
    pub(super) found: HashMap<K, u64>,
    /// Number of ids or client numbers that were searched, counted from the start of the request.
    pub(super) names: usize,
    /// Whether the search ended at its limit. Then messages that were not found may still exist.
    pub(super) is_cut: bool,
}

/// Ranges of ids that are searched in one pass through a log.
#[derive(Debug)]
pub(super) struct Wanted {
    /// Ranges in ascending order, without overlaps. Each has the number of messages found in it.
    ranges: Vec<(RangeInclusive<i64>, usize)>,
    /// Number of ranges that the scan has passed. A later message can match one of them only if it was in flight for unusually long.
    passed: usize,
    /// Number of passed ranges in which no message was found.
    missing: usize,
    /// Id and sequence number of each message that was found.
    found: Vec<(i64, u64)>,
    /// If set, messages with ids of other nodes are ignored.
    node: Option<NodeId>,
}

impl Wanted {
    pub(super) fn new(mut ranges: Vec<RangeInclusive<i64>>) -> Self {
        ranges.sort_unstable_by_key(|range| *range.start());
        let mut apart: Vec<(RangeInclusive<i64>, usize)> = Vec::with_capacity(ranges.len());
        for range in ranges {
            match apart.last_mut() {
                Some((last, _)) if range.start() <= last.end() => *last = *last.start()..=*last.end().max(range.end()),
                _ => apart.push((range, 0)),
            }
        }
        Self { ranges: apart, passed: 0, missing: 0, found: Vec::new(), node: None }
    }

    /// First id of the first range that the scan has not passed yet.
    fn next(&self) -> Option<i64> {
        self.ranges.get(self.passed).map(|(range, _)| *range.start())
    }

    /// First id of the first passed range in which no message was found.
    fn missing(&self) -> Option<i64> {
        let passed = self.ranges.iter().take(self.passed);
        passed.filter(|(_, messages)| *messages == 0).map(|(range, _)| *range.start()).next()
    }

    /// Divides the ranges in which no message was found by the node that has created their ids.
    fn missing_by_node(&self) -> impl Iterator<Item = Self> + use<> {
        let mut nodes: BTreeMap<NodeId, Vec<RangeInclusive<i64>>> = BTreeMap::new();
        for (range, _) in self.ranges.iter().filter(|(_, messages)| *messages == 0) {
            // The range of a rounded id may begin just below the first id of its node.
            nodes.entry(node_of(*range.end())).or_default().push(range.clone());
        }
        nodes.into_iter().map(|(node, ranges)| Self { node: Some(node), ..Self::new(ranges) })
    }

    /// Compares the next message of the log.
    fn offer(&mut self, id: i64, seq: u64) {
        let is_passed = |range: &RangeInclusive<i64>| range.end().saturating_add(SPREAD) < id;
        while let Some((_, messages)) = self.ranges.get(self.passed).filter(|(range, _)| is_passed(range)) {
            self.missing += usize::from(*messages == 0);
            self.passed += 1;
        }
        let at = self.ranges.partition_point(|(range, _)| *range.start() <= id).wrapping_sub(1);
        if let Some((_, messages)) = self.ranges.get_mut(at).filter(|(range, _)| range.contains(&id)) {
            self.missing -= usize::from(at < self.passed && *messages == 0);
            *messages += 1;
            self.found.push((id, seq));
        }
    }
}

/// Reads the message id in a row.
fn id_of(row: &[u8]) -> Result<i64, StoreError> {
    let mut row = Reader::new(row);
    row.i64("timestamp").and_then(|_| row.i64("message_id")).map_err(shape)
}

impl Log<'_> {
    /// Finds messages by id. Compares at most `rows` messages. First looks near the expected position of each id, then searches for the remaining ids
    /// in one scan.
    pub(super) fn by_ids(&self, ids: &[i64], rows: usize) -> Result<Looked<i64>, StoreError> {
        let mut looked = Looked { found: self.indexed(ids)?, names: ids.len(), is_cut: false };
        let searches = ids.len().saturating_mul(ROWS_OF_SEARCH) < self.len();
        let (mut left, mut rest) = (rows, Vec::new());
        for (id, names) in ids.iter().zip(1..) {
            if looked.found.contains_key(id) {
                continue;
            }
            left = left.saturating_sub(if searches { ROWS_OF_SEARCH } else { 0 });
            let beside = if searches { self.beside(*id)? } else { None };
            match beside {
                Some(seq) => drop(looked.found.insert(*id, seq)),
                None => rest.push(*id..=*id),
            }
            if left == 0 {
                looked.names = names;
                break;
            }
        }
        let mut wanted = Wanted::new(rest);
        looked.is_cut = !(self.walk(&mut wanted, &mut { rows }, true)? & self.walk_by_node(&mut wanted, rows)?);
        looked.found.extend(wanted.found);
        Ok(looked)
    }

    /// Finds messages whose ids are in these ranges, and returns ids and sequence numbers. Messages that were in flight for long are not found.
    pub(super) fn in_ranges(&self, ranges: Vec<RangeInclusive<i64>>, rows: usize) -> Result<Vec<(i64, u64)>, StoreError> {
        let mut wanted = Wanted::new(ranges);
        self.walk(&mut wanted, &mut { rows }, false)?;
        self.walk_by_node(&mut wanted, rows)?;
        Ok(wanted.found)
    }

    /// Like [`Self::in_ranges`], but assumes that the clocks of all nodes agreed. Most channels then need no read at all.
    pub(super) fn in_range_quickly(&self, range: RangeInclusive<i64>, rows: usize) -> Result<Vec<(i64, u64)>, StoreError> {
        if !self.may_have(*range.end()) {
            return Ok(Vec::new());
        }
        let mut wanted = Wanted::new(vec![range]);
        self.walk(&mut wanted, &mut { rows }, false)?;
        Ok(wanted.found)
    }

    /// Whether a message with this id may be in the channel, according to the channel's row, if the clocks of all nodes agreed.
    pub(super) fn may_have(&self, id: i64) -> bool {
        // A message is stored after its id was created. A clock that was set back can only make ids too new.
        self.row.last_message_id >= id.saturating_sub(SPREAD) && i64::from(self.row.first_s) <= id_second(id.saturating_add(SPREAD))
    }

    /// Number of sequence numbers in the log.
    fn len(&self) -> usize {
        usize::try_from((self.row.last_seq + 1).saturating_sub(self.row.first_seq)).unwrap_or(usize::MAX)
    }

    /// Finds messages without a client number, which have an index row.
    fn indexed(&self, ids: &[i64]) -> Result<HashMap<i64, u64>, StoreError> {
        let rows: Vec<_> = ids.iter().map(|id| keys::idx_message_id(self.bucket, *id)).collect();
        let mut found = HashMap::new();
        for (id, value) in ids.iter().zip(self.db.multi_get(Cf::Idx, &rows)?) {
            let place = value.map(|value| decode_place(&value)).transpose()?;
            found.extend(place.filter(|(number, _)| *number == self.row.number).map(|(_, seq)| (*id, seq)));
        }
        Ok(found)
    }

    /// Expected sequence number of an id. Messages from this position on have the same or a larger id, except for messages that were in flight
    /// together.
    fn place(&self, id: i64) -> Result<u64, StoreError> {
        if self.row.last_message_id < id.saturating_sub(SPREAD) {
            return Ok(self.row.last_seq + 1);
        }
        if self.len() <= FEW {
            return Ok(self.row.first_seq);
        }
        self.first_where(|row| Ok(id_of(row)? >= id))
    }

    /// Like [`Self::place`], but compares only ids of one node, so it has to read past the messages of the others. It begins at the end of the log
    /// with growing steps, so that a recent message is found even if its node rarely writes to the channel.
    fn place_of_node(&self, id: i64, node: NodeId, left: &mut usize) -> Result<u64, StoreError> {
        let (mut low, mut high, mut step) = (self.row.first_seq, self.row.last_seq + 1, BESIDE);
        while low < high && *left > 0 {
            let from = high.saturating_sub(step).max(low + (high - low) / 2);
            let mut earlier = None;
            self.scan(from, left, |other, seq| {
                let is_of_node = node_of(other) == node;
                earlier = (is_of_node && other < id).then_some(seq);
                !is_of_node && seq + 1 < high
            })?;
            match earlier {
                Some(seq) => low = seq + 1,
                None => high = from,
            }
            step = step.saturating_mul(2);
        }
        Ok(low)
    }

    /// Finds a message near the expected position of its id.
    fn beside(&self, id: i64) -> Result<Option<u64>, StoreError> {
        let place = self.place(id)?;
        if let Some((_, row)) = self.get(place)?
            && id_of(&row)? == id
        {
            return Ok(Some(place));
        }
        let (mut found, mut fault) = (None, Ok(()));
        self.visit(place.saturating_sub(BESIDE), Direction::Forward, |seq, row| {
            match id_of(row) {
                Ok(of_row) if of_row == id => found = Some(seq),
                Ok(_) => {}
                Err(error) => fault = Err(error),
            }
            found.is_none() && fault.is_ok() && seq < place + BESIDE
        })?;
        fault.map(|()| found)
    }

    /// Searches the parts of the log where the wanted ids are expected. If `late` is set, a second scan looks for the ids that are still missing,
    /// because a message may have been in flight for hours. Returns false if no rows are `left`.
    fn walk(&self, wanted: &mut Wanted, left: &mut usize, late: bool) -> Result<bool, StoreError> {
        let mut from = self.row.first_seq;
        while let Some(next) = wanted.next() {
            let earliest = next.saturating_sub(SPREAD);
            from = from.max(wanted.node.map_or_else(|| self.place(earliest), |node| self.place_of_node(earliest, node, left))?);
            let is_near = |wanted: &Wanted, id| wanted.next().is_some_and(|next| next.saturating_sub(SPREAD) <= id);
            let Some(last) = self.compare(wanted, from, left, is_near)? else { break };
            from = last + 1;
        }
        if late && let Some(first) = wanted.missing() {
            self.compare(wanted, self.place(first)?, left, |wanted, _| wanted.missing > 0)?;
        }
        Ok(*left > 0)
    }

    /// Searches again for the ranges in which no message was found, among the ids of their nodes. Returns false if the limit of `rows` was reached.
    fn walk_by_node(&self, wanted: &mut Wanted, mut rows: usize) -> Result<bool, StoreError> {
        for mut of_node in wanted.missing_by_node() {
            self.walk(&mut of_node, &mut rows, false)?;
            wanted.found.append(&mut of_node.found);
        }
        Ok(rows > 0)
    }

    /// Compares messages from `from` on, while `more` returns true. Returns the last sequence number. `None`: there was no message.
    fn compare(
        &self,
        wanted: &mut Wanted,
        from: u64,
        left: &mut usize,
        more: impl Fn(&Wanted, i64) -> bool,
    ) -> Result<Option<u64>, StoreError> {
        let mut last = None;
        self.scan(from, left, |id, seq| {
            last = Some(seq);
            wanted.node.is_some_and(|node| node != node_of(id)) || {
                wanted.offer(id, seq);
                more(wanted, id)
            }
        })?;
        Ok(last)
    }

    /// Passes id and sequence number of the messages from `from` on to `each`, while it returns true and `left` is not 0.
    fn scan(&self, from: u64, left: &mut usize, mut each: impl FnMut(i64, u64) -> bool) -> Result<(), StoreError> {
        let mut fault = Ok(());
        if *left > 0 {
            self.visit(from, Direction::Forward, |seq, row| {
                *left -= 1;
                id_of(row).map_err(|error| fault = Err(error)).is_ok_and(|id| each(id, seq)) && *left > 0
            })?;
        }
        fault
    }
}

#[cfg(test)]
mod tests;
