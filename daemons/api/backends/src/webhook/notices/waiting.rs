//! Notices in memory that wait for a request. No I/O.
//!
//! Each ordering key has its own list, so a long backlog of one channel does not slow down the search for the next
//! notice.

use std::collections::{BTreeMap, HashMap, VecDeque};

use tokio::time::Instant;

use super::requests::{DeliveryUnit, Notice};

pub(super) enum NextStep {
    /// Send these units in one or several requests.
    Send(Vec<DeliveryUnit>),
    Wait(Instant),
    /// No notice can be sent before a request ends, or another notice arrives.
    Empty,
}

#[derive(Default)]
pub(super) struct WaitingNotices {
    by_key: HashMap<u64, KeyQueue>,
    /// The keys that are not busy, by the `seq` of their first notice.
    free_keys: BTreeMap<u64, u64>,
    last_seq: u64,
    len: usize,
    bytes: usize,
}

#[derive(Default)]
struct KeyQueue {
    notices: VecDeque<Notice>,
    /// Number of units that were taken and not released. The key is *busy* while there are any.
    taken_units: usize,
}

impl KeyQueue {
    fn first_free_seq(&self) -> Option<u64> {
        if self.taken_units == 0 { self.notices.front().map(|notice| notice.seq) } else { None }
    }

    /// Removes a notice, together with the other notices about its message.
    fn remove_unit(&mut self, mut index: usize) -> DeliveryUnit {
        let mut unit: DeliveryUnit = self.notices.remove(index).into_iter().collect();
        let message_id = unit.first().map_or(0, |first| first.message_id);
        if message_id == 0 {
            return unit;
        }
        while let Some(notice) = self.notices.get(index) {
            if notice.message_id == message_id {
                unit.extend(self.notices.remove(index));
            } else {
                index += 1;
            }
        }
        unit
    }
}

impl Extend<Notice> for WaitingNotices {
    fn extend<I: IntoIterator<Item = Notice>>(&mut self, notices: I) {
        for notice in notices {
            self.last_seq += 1;
            self.insert(Notice { seq: self.last_seq, ..notice });
        }
    }
}

impl WaitingNotices {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// True when a notice with this key waits, or was taken and is not released.
    pub(super) fn has_key(&self, key: u64) -> bool {
        self.by_key.contains_key(&key)
    }

    /// All notices, in any order.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Notice> {
        self.by_key.values_mut().flat_map(|queue| &mut queue.notices)
    }

    pub(super) fn get_mut(&mut self, key: u64, seq: u64) -> Option<&mut Notice> {
        let notices = &mut self.by_key.get_mut(&key)?.notices;
        notices.get_mut(notices.binary_search_by_key(&seq, |notice| notice.seq).ok()?)
    }

    /// The notices that will probably be sent next: the first of each free key, and then those of `busy_keys`.
    pub(super) fn upcoming<'a>(&'a self, busy_keys: &'a [u64]) -> impl Iterator<Item = &'a Notice> {
        let at = |key: &u64, index: usize| self.by_key.get(key)?.notices.get(index);
        let indexes = (0..).take_while(move |index| busy_keys.iter().any(|key| at(key, *index).is_some()));
        let blocked = indexes.flat_map(move |index| busy_keys.iter().filter_map(move |key| at(key, index)));
        self.free_keys.values().filter_map(move |key| at(key, 0)).chain(blocked)
    }

    /// Takes the oldest units whose keys are free. Each must be released or put back later.
    pub(super) fn take_next(&mut self, units_max: usize, now: Instant) -> NextStep {
        let mut units = Vec::new();
        let mut next_seq = 0;
        let mut wait_until = None;
        while units.len() < units_max
            && let Some((&seq, &key)) = self.free_keys.range(next_seq..).next()
            && let Some(notice) = self.get_mut(key, seq)
        {
            next_seq = seq + 1;
            // A message without further parts waits only so that a request gets more messages.
            match notice.ready_at.filter(|ready_at| *ready_at > now && (notice.may_have_parts || units.is_empty())) {
                // With batches all notices wait equally long, so the later ones are not ready either.
                Some(ready_at) if units_max > 1 && units.is_empty() => return NextStep::Wait(ready_at),
                Some(ready_at) => wait_until = wait_until.or(Some(ready_at)),
                None => units.push(self.remove_unit(key, 0)),
            }
        }
        for first in units.iter().filter_map(|unit| unit.first()) {
            self.update(first.ordering_key, |queue| queue.taken_units += 1);
        }
        if units.is_empty() { wait_until.map_or(NextStep::Empty, NextStep::Wait) } else { NextStep::Send(units) }
    }

    /// Takes one unit as a *probe*, to test whether the endpoint refuses everything or only certain units.
    ///
    /// Normally the candidates are the first unit of each free key. If `include_blocked` is set, all units are
    /// candidates in two of every three rounds. Each `round` picks a different candidate.
    pub(super) fn take_probe(&mut self, include_blocked: bool, round: usize) -> Option<DeliveryUnit> {
        // A channel with many refused units must not take all probes from the others.
        let mut candidates: Vec<_> = if include_blocked && (self.free_keys.is_empty() || !round.is_multiple_of(3)) {
            let all = self.by_key.values().flat_map(|queue| queue.notices.iter().enumerate());
            all.map(|(index, notice)| (notice.seq, notice.ordering_key, index)).collect()
        } else {
            self.free_keys.iter().map(|(seq, key)| (*seq, *key, 0)).collect()
        };
        candidates.sort_unstable();
        let rotation = if include_blocked { round / 3 + round % 3 } else { round - round / 3 };
        // Every third probe is the newest unit: it may be of a new kind, which the endpoint accepts.
        let candidate =
            if round % 3 == 2 { candidates.last() } else { candidates.get(rotation % candidates.len().max(1)) };
        let (_, key, index) = *candidate?;
        self.update(key, |queue| queue.taken_units += 1);
        Some(self.remove_unit(key, index))
    }

    /// Lets later notices with the key of a taken unit be sent.
    pub(super) fn release(&mut self, unit: &DeliveryUnit) {
        if let Some(first) = unit.first() {
            self.update(first.ordering_key, |queue| queue.taken_units -= 1);
        }
    }

    /// Returns a taken unit to its former position.
    pub(super) fn put_back(&mut self, unit: DeliveryUnit) {
        self.release(&unit);
        unit.into_iter().for_each(|notice| self.insert(notice));
    }

    pub(super) fn remove_where(&mut self, is_match: impl Fn(&Notice) -> bool) -> Vec<Notice> {
        let mut all = Vec::with_capacity(self.len);
        for key in self.by_key.keys().copied().collect::<Vec<_>>() {
            self.update(key, |queue| all.extend(queue.notices.drain(..)));
        }
        self.len = 0;
        self.bytes = 0;
        let (removed, kept): (Vec<_>, Vec<_>) = all.into_iter().partition(is_match);
        kept.into_iter().for_each(|notice| self.insert(notice));
        removed
    }

    fn insert(&mut self, notice: Notice) {
        self.len += 1;
        self.bytes += notice.size;
        self.update(notice.ordering_key, |queue| {
            queue.notices.insert(queue.notices.partition_point(|other| other.seq < notice.seq), notice);
        });
    }

    fn remove_unit(&mut self, key: u64, index: usize) -> DeliveryUnit {
        let unit = self.update(key, |queue| queue.remove_unit(index));
        self.len -= unit.len();
        self.bytes -= unit.iter().map(|notice| notice.size).sum::<usize>();
        unit
    }

    /// Changes the list of a key, and keeps `free_keys` consistent with it.
    fn update<T>(&mut self, key: u64, change: impl FnOnce(&mut KeyQueue) -> T) -> T {
        let queue = self.by_key.entry(key).or_default();
        if let Some(seq) = queue.first_free_seq() {
            self.free_keys.remove(&seq);
        }
        let result = change(queue);
        self.free_keys.extend(queue.first_free_seq().map(|seq| (seq, key)));
        if queue.notices.is_empty() && queue.taken_units == 0 {
            self.by_key.remove(&key);
        }
        result
    }
}
