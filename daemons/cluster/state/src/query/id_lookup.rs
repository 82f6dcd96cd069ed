//! Finds messages of a channel by id.
//!
//! Only messages without a `client_msg_no` have an index row by id. The others are found by a binary search, because
//! ids and sequence numbers both grow with time. Only messages that were in flight together may be out of order. Ids
//! are compared only with other ids, because the clock may have been wrong when they were created
//! (`docs/internals/replication.md` §6).
//!
//! If the clocks of the nodes differed, the ids of a channel are not in order, but those of each node are. So a second
//! search for the missing ids compares each of them only with ids of the same node.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use wk_link::codec::Reader;
use wk_store::{Cf, Direction, StoreError, keys};
use wk_types::NodeId;
use wk_types::message_ids::node_of;

use crate::messages::message_log::{ID_TIME_SHIFT, MessageLog, id_time_s, malformed_row};
use crate::messages::rows::decode_location;

/// Largest difference between the ids of two messages that are stored in the wrong order. This happens because an id
/// may be created some time before it is used, and a message may be delayed while a process restarts.
const REORDER_WINDOW: i64 = 30_000 << ID_TIME_SHIFT;
/// Number of messages on each side of the expected position that are read before a longer search.
const NEARBY_ROWS: u64 = 32;
/// Number of messages that can be compared in the time of one binary search.
const BINARY_SEARCH_COST_ROWS: usize = 64;
/// Logs of at most this length are read without a binary search.
const LINEAR_SCAN_ROWS_MAX: usize = 16;

/// Result of a search for several ids or `client_msg_no`s.
#[derive(Debug, Default)]
pub(super) struct Lookup<K> {
    /// Sequence numbers of the messages that were found.
    pub(super) found: HashMap<K, u64>,
    /// Number of ids or `client_msg_no`s that were searched, counted from the start of the request.
    pub(super) keys_searched: usize,
    /// Whether the search ended at its limit. Then messages that were not found may still exist.
    pub(super) is_truncated: bool,
}

/// Ranges of ids that are searched in one pass through a log.
#[derive(Debug)]
pub(super) struct IdRanges {
    /// Ranges in ascending order, without overlaps. Each has the number of messages found in it.
    ranges: Vec<(RangeInclusive<i64>, usize)>,
    /// Number of ranges that the scan has passed. A later message can match one of them only if it was in flight for
    /// unusually long.
    passed_count: usize,
    /// Number of passed ranges in which no message was found.
    missing_count: usize,
    /// Id and sequence number of each message that was found.
    found: Vec<(i64, u64)>,
    /// If set, messages with ids of other nodes are ignored.
    node: Option<NodeId>,
}

impl IdRanges {
    pub(super) fn new(mut ranges: Vec<RangeInclusive<i64>>) -> Self {
        ranges.sort_unstable_by_key(|range| *range.start());
        let mut merged: Vec<(RangeInclusive<i64>, usize)> = Vec::with_capacity(ranges.len());
        for range in ranges {
            match merged.last_mut() {
                Some((last, _)) if range.start() <= last.end() => *last = *last.start()..=*last.end().max(range.end()),
                _ => merged.push((range, 0)),
            }
        }
        Self { ranges: merged, passed_count: 0, missing_count: 0, found: Vec::new(), node: None }
    }

    /// First id of the first range that the scan has not passed yet.
    fn next_id(&self) -> Option<i64> {
        self.ranges.get(self.passed_count).map(|(range, _)| *range.start())
    }

    /// First id of the first passed range in which no message was found.
    fn first_missing_id(&self) -> Option<i64> {
        let passed = self.ranges.iter().take(self.passed_count);
        passed.filter(|(_, hits)| *hits == 0).map(|(range, _)| *range.start()).next()
    }

    /// Divides the ranges in which no message was found by the node that has created their ids.
    fn missing_by_node(&self) -> impl Iterator<Item = Self> + use<> {
        let mut nodes: BTreeMap<NodeId, Vec<RangeInclusive<i64>>> = BTreeMap::new();
        for (range, _) in self.ranges.iter().filter(|(_, hits)| *hits == 0) {
            // The range of a rounded id may begin just below the first id of its node.
            nodes.entry(node_of(*range.end())).or_default().push(range.clone());
        }
        nodes.into_iter().map(|(node, ranges)| Self { node: Some(node), ..Self::new(ranges) })
    }

    /// Compares the next message of the log.
    fn observe(&mut self, id: i64, seq: u64) {
        let is_passed = |range: &RangeInclusive<i64>| range.end().saturating_add(REORDER_WINDOW) < id;
        while let Some((_, hits)) = self.ranges.get(self.passed_count).filter(|(range, _)| is_passed(range)) {
            self.missing_count += usize::from(*hits == 0);
            self.passed_count += 1;
        }
        let index = self.ranges.partition_point(|(range, _)| *range.start() <= id).wrapping_sub(1);
        if let Some((_, hits)) = self.ranges.get_mut(index).filter(|(range, _)| range.contains(&id)) {
            self.missing_count -= usize::from(index < self.passed_count && *hits == 0);
            *hits += 1;
            self.found.push((id, seq));
        }
    }

    /// Whether a row with this id is within the reorder window of the next wanted id, or after it.
    fn is_near(&self, id: i64) -> bool {
        self.next_id().is_some_and(|next| next.saturating_sub(REORDER_WINDOW) <= id)
    }
}

/// Reads the message id in a row.
fn read_message_id(row: &[u8]) -> Result<i64, StoreError> {
    let mut row = Reader::new(row);
    row.i64("timestamp").and_then(|_| row.i64("message_id")).map_err(malformed_row)
}

impl MessageLog<'_> {
    /// Finds messages by id. Compares at most `scan_limit` messages. First looks near the expected position of each id,
    /// then searches for the remaining ids in one scan.
    pub(super) fn find_by_ids(&self, ids: &[i64], scan_limit: usize) -> Result<Lookup<i64>, StoreError> {
        let mut lookup = Lookup { found: self.find_indexed(ids)?, keys_searched: ids.len(), is_truncated: false };
        let use_binary_search = ids.len().saturating_mul(BINARY_SEARCH_COST_ROWS) < self.len();
        let mut budget = scan_limit;
        let mut unresolved = Vec::new();
        for (id, keys_searched) in ids.iter().zip(1..) {
            if lookup.found.contains_key(id) {
                continue;
            }
            budget = budget.saturating_sub(if use_binary_search { BINARY_SEARCH_COST_ROWS } else { 0 });
            let nearby = if use_binary_search { self.find_nearby(*id)? } else { None };
            match nearby {
                Some(seq) => drop(lookup.found.insert(*id, seq)),
                None => unresolved.push(*id..=*id),
            }
            if budget == 0 {
                lookup.keys_searched = keys_searched;
                break;
            }
        }
        let mut targets = IdRanges::new(unresolved);
        lookup.is_truncated = !(self.search_ranges(&mut targets, &mut { scan_limit }, true)?
            & self.search_ranges_by_node(&mut targets, scan_limit)?);
        lookup.found.extend(targets.found);
        Ok(lookup)
    }

    /// Finds messages whose ids are in these ranges, and returns ids and sequence numbers. Messages that were in flight
    /// for long are not found.
    pub(super) fn find_in_ranges(
        &self,
        ranges: Vec<RangeInclusive<i64>>,
        scan_limit: usize,
    ) -> Result<Vec<(i64, u64)>, StoreError> {
        let mut targets = IdRanges::new(ranges);
        self.search_ranges(&mut targets, &mut { scan_limit }, false)?;
        self.search_ranges_by_node(&mut targets, scan_limit)?;
        Ok(targets.found)
    }

    /// Like [`Self::find_in_ranges`], but assumes that the clocks of all nodes agreed. Most channels then need no read
    /// at all.
    pub(super) fn find_assuming_synced_clocks(
        &self,
        range: RangeInclusive<i64>,
        scan_limit: usize,
    ) -> Result<Vec<(i64, u64)>, StoreError> {
        if !self.may_contain(*range.end()) {
            return Ok(Vec::new());
        }
        let mut targets = IdRanges::new(vec![range]);
        self.search_ranges(&mut targets, &mut { scan_limit }, false)?;
        Ok(targets.found)
    }

    /// Whether a message with this id may be in the channel, according to the channel's row, if the clocks of all nodes
    /// agreed.
    pub(super) fn may_contain(&self, id: i64) -> bool {
        // A message is stored after its id was created. A clock that was set back can only make ids too new.
        self.row.last_message_id >= id.saturating_sub(REORDER_WINDOW)
            && i64::from(self.row.first_time_s) <= id_time_s(id.saturating_add(REORDER_WINDOW))
    }

    /// Number of sequence numbers in the log.
    fn len(&self) -> usize {
        usize::try_from((self.row.last_seq + 1).saturating_sub(self.row.first_seq)).unwrap_or(usize::MAX)
    }

    /// Finds messages without a `client_msg_no`, which have an index row.
    fn find_indexed(&self, ids: &[i64]) -> Result<HashMap<i64, u64>, StoreError> {
        let index_keys: Vec<_> = ids.iter().map(|id| keys::idx_message_id(self.bucket, *id)).collect();
        let mut found = HashMap::new();
        for (id, value) in ids.iter().zip(self.db.multi_get(Cf::Idx, &index_keys)?) {
            let location = value.map(|value| decode_location(&value)).transpose()?;
            found.extend(
                location
                    .filter(|(channel_number, _)| *channel_number == self.row.channel_number)
                    .map(|(_, seq)| (*id, seq)),
            );
        }
        Ok(found)
    }

    /// Expected sequence number of an id. Messages from this position on have the same or a larger id, except for
    /// messages that were in flight together.
    fn expected_seq(&self, id: i64) -> Result<u64, StoreError> {
        if self.row.last_message_id < id.saturating_sub(REORDER_WINDOW) {
            return Ok(self.row.last_seq + 1);
        }
        if self.len() <= LINEAR_SCAN_ROWS_MAX {
            return Ok(self.row.first_seq);
        }
        self.partition_point(|row| Ok(read_message_id(row)? >= id))
    }

    /// Like [`Self::expected_seq`], but compares only ids of one node, so it has to read past the messages of the
    /// others. It begins at the end of the log with growing steps, so that a recent message is found even if its node
    /// rarely writes to the channel.
    fn expected_seq_for_node(&self, id: i64, node: NodeId, budget: &mut usize) -> Result<u64, StoreError> {
        let mut low = self.row.first_seq;
        let mut high = self.row.last_seq + 1;
        let mut step = NEARBY_ROWS;
        while low < high && *budget > 0 {
            let from = high.saturating_sub(step).max(low + (high - low) / 2);
            let mut earlier_seq = None;
            self.scan_ids(from, budget, |row_id, seq| {
                let is_same_node = node_of(row_id) == node;
                earlier_seq = if is_same_node && row_id < id { Some(seq) } else { None };
                !is_same_node && seq + 1 < high
            })?;
            match earlier_seq {
                Some(seq) => low = seq + 1,
                None => high = from,
            }
            step = step.saturating_mul(2);
        }
        Ok(low)
    }

    /// Finds a message near the expected position of its id.
    fn find_nearby(&self, id: i64) -> Result<Option<u64>, StoreError> {
        let expected_seq = self.expected_seq(id)?;
        if let Some((_, row)) = self.get(expected_seq)?
            && read_message_id(&row)? == id
        {
            return Ok(Some(expected_seq));
        }
        let mut found = None;
        let mut result = Ok(());
        self.scan(expected_seq.saturating_sub(NEARBY_ROWS), Direction::Forward, |seq, row| {
            match read_message_id(row) {
                Ok(row_id) if row_id == id => found = Some(seq),
                Ok(_) => {}
                Err(error) => result = Err(error),
            }
            found.is_none() && result.is_ok() && seq < expected_seq + NEARBY_ROWS
        })?;
        result.map(|()| found)
    }

    /// Searches the parts of the log where the wanted ids are expected. If `include_delayed` is set, a second scan
    /// looks for the ids that are still missing, because a message may have been in flight for hours. Returns false if
    /// `budget` is used up.
    fn search_ranges(
        &self,
        targets: &mut IdRanges,
        budget: &mut usize,
        include_delayed: bool,
    ) -> Result<bool, StoreError> {
        let mut from = self.row.first_seq;
        while let Some(next) = targets.next_id() {
            let earliest = next.saturating_sub(REORDER_WINDOW);
            from = from.max(targets.node.map_or_else(
                || self.expected_seq(earliest),
                |node| self.expected_seq_for_node(earliest, node, budget),
            )?);
            let Some(last) = self.match_while(targets, from, budget, IdRanges::is_near)? else { break };
            from = last + 1;
        }
        if include_delayed && let Some(first) = targets.first_missing_id() {
            self.match_while(targets, self.expected_seq(first)?, budget, |targets, _| targets.missing_count > 0)?;
        }
        Ok(*budget > 0)
    }

    /// Searches again for the ranges in which no message was found, among the ids of their nodes. Returns false if
    /// `budget` is used up.
    fn search_ranges_by_node(&self, targets: &mut IdRanges, mut budget: usize) -> Result<bool, StoreError> {
        for mut node_targets in targets.missing_by_node() {
            self.search_ranges(&mut node_targets, &mut budget, false)?;
            targets.found.append(&mut node_targets.found);
        }
        Ok(budget > 0)
    }

    /// Compares messages from `from` on, while `should_continue` returns true. Returns the last sequence number.
    /// `None`: there was no message.
    fn match_while(
        &self,
        targets: &mut IdRanges,
        from: u64,
        budget: &mut usize,
        should_continue: impl Fn(&IdRanges, i64) -> bool,
    ) -> Result<Option<u64>, StoreError> {
        let mut last = None;
        self.scan_ids(from, budget, |id, seq| {
            last = Some(seq);
            targets.node.is_some_and(|node| node != node_of(id)) || {
                targets.observe(id, seq);
                should_continue(targets, id)
            }
        })?;
        Ok(last)
    }

    /// Passes id and sequence number of the messages from `from` on to `on_id`, while it returns true and `budget` is
    /// not 0.
    fn scan_ids(
        &self,
        from: u64,
        budget: &mut usize,
        mut on_id: impl FnMut(i64, u64) -> bool,
    ) -> Result<(), StoreError> {
        let mut result = Ok(());
        if *budget > 0 {
            self.scan(from, Direction::Forward, |seq, row| {
                *budget -= 1;
                read_message_id(row).map_err(|error| result = Err(error)).is_ok_and(|id| on_id(id, seq)) && *budget > 0
            })?;
        }
        result
    }
}

#[cfg(test)]
mod tests;
