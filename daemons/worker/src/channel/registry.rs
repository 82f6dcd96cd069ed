//! All channels in memory. They are found by key or by index, marked when they change, and dropped when unused.

use std::ops::{Deref, DerefMut};

use hashbrown::{Equivalent, HashMap};
use slab::Slab;
use wk_telemetry::report_broken_invariant;
use wk_types::{ChannelKey, ChannelType};

use super::handler::Rules;
use super::state::Channel;
use crate::limits::RECEIVER_TAG_UIDS_MAX;
use crate::types::Now;

/// Period of the sweep that drops unused channels. Unit: ms.
const SWEEP_INTERVAL_MS: u64 = 5_000;

/// Names a channel while it is loaded. Afterwards the index is *stale*: it names no channel, even if another one has
/// taken its position or the same one is loaded again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChannelIndex {
    position: usize,
    /// Different for each load of a channel.
    generation: u64,
}

/// Borrowed channel key for lookups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ChannelKeyRef<'a> {
    /// Internal id. The fields have the order of [`ChannelKey`], so that both types hash alike.
    id: &'a str,
    kind: ChannelType,
}

impl Equivalent<ChannelKey> for ChannelKeyRef<'_> {
    fn equivalent(&self, key: &ChannelKey) -> bool {
        self.kind == key.kind && *self.id == *key.id
    }
}

#[derive(Debug)]
struct Entry {
    channel: Channel,
    /// The channel is in [`WorkLists::dirty`], or the running flush has taken it from there and not yet processed it.
    is_dirty: bool,
    /// The channel is in [`WorkLists::busy`].
    is_busy: bool,
}

#[derive(Debug, Default)]
struct WorkLists {
    /// Channels that the next flush processes.
    dirty: Vec<ChannelIndex>,
    /// Channels that have messages, or had messages until recently.
    busy: Vec<ChannelIndex>,
}

/// A loaded channel that can be marked as changed.
#[derive(Debug)]
pub(super) struct ChannelMut<'a> {
    entry: &'a mut Entry,
    lists: &'a mut WorkLists,
}

impl ChannelMut<'_> {
    /// Marks the channel as changed. The next flush processes it.
    pub(super) fn mark_dirty(&mut self) {
        if !std::mem::replace(&mut self.entry.is_busy, true) {
            self.lists.busy.push(self.entry.channel.index);
        }
        if !std::mem::replace(&mut self.entry.is_dirty, true) {
            self.lists.dirty.push(self.entry.channel.index);
        }
    }

    /// Removes the mark of a channel from [`ChannelRegistry::take_dirty`], before it is processed.
    pub(super) fn mark_clean(&mut self) {
        self.entry.is_dirty = false;
    }
}

impl Deref for ChannelMut<'_> {
    type Target = Channel;

    fn deref(&self) -> &Channel {
        &self.entry.channel
    }
}

impl DerefMut for ChannelMut<'_> {
    fn deref_mut(&mut self) -> &mut Channel {
        &mut self.entry.channel
    }
}

/// INVARIANT: a channel stays loaded while a part has work for it ([`Channel::is_idle`]). So [`Self::get_mut`] reports
/// a stale index as a bug. Only timers and replies that nothing waits for may outlive their channel; they use
/// [`Self::get_mut_if_loaded`].
#[derive(Debug, Default)]
pub(super) struct ChannelRegistry {
    entries: Slab<Entry>,
    /// Position of each channel in `entries`.
    positions: HashMap<ChannelKey, usize>,
    lists: WorkLists,
    last_generation: u64,
    last_sweep_ms: u64,
}

impl ChannelRegistry {
    pub(super) fn find(&self, id: &str, kind: ChannelType) -> Option<&Channel> {
        let position = *self.positions.get(&ChannelKeyRef { id, kind })?;
        Some(&self.entries[position].channel)
    }

    pub(super) fn find_mut(&mut self, id: &str, kind: ChannelType) -> Option<ChannelMut<'_>> {
        let position = *self.positions.get(&ChannelKeyRef { id, kind })?;
        Some(ChannelMut { entry: &mut self.entries[position], lists: &mut self.lists })
    }

    /// Returns a channel, and records its use. Loads the channel if it is new.
    pub(super) fn get_or_insert(&mut self, id: &str, kind: ChannelType, now_ms: u64) -> ChannelMut<'_> {
        let position = match self.positions.get(&ChannelKeyRef { id, kind }) {
            Some(position) => *position,
            None => self.insert(ChannelKey::new(id, kind), now_ms),
        };
        let entry = &mut self.entries[position];
        entry.channel.last_used_ms = now_ms;
        ChannelMut { entry, lists: &mut self.lists }
    }

    fn insert(&mut self, key: ChannelKey, now_ms: u64) -> usize {
        self.last_generation += 1;
        let index = ChannelIndex { position: self.entries.vacant_key(), generation: self.last_generation };
        self.positions.insert(key.clone(), index.position);
        self.entries.insert(Entry { channel: Channel::new(index, key, now_ms), is_dirty: false, is_busy: false })
    }

    /// Returns a channel that must be loaded; `None` is reported as a broken invariant.
    #[track_caller]
    pub(super) fn get_mut(&mut self, index: ChannelIndex) -> Option<ChannelMut<'_>> {
        let channel = self.get_mut_if_loaded(index);
        if channel.is_none() {
            report_broken_invariant("a channel with pending work is loaded");
        }
        channel
    }

    /// Like [`Self::get_mut`], and marks the channel as changed.
    #[track_caller]
    pub(super) fn mark_dirty(&mut self, index: ChannelIndex) -> Option<ChannelMut<'_>> {
        let mut channel = self.get_mut(index)?;
        channel.mark_dirty();
        Some(channel)
    }

    pub(super) fn get_if_loaded(&self, index: ChannelIndex) -> Option<&Channel> {
        self.entry(index).map(|entry| &entry.channel)
    }

    pub(super) fn get_mut_if_loaded(&mut self, index: ChannelIndex) -> Option<ChannelMut<'_>> {
        let entry = self.entries.get_mut(index.position).filter(|entry| entry.channel.index == index)?;
        Some(ChannelMut { entry, lists: &mut self.lists })
    }

    fn entry(&self, index: ChannelIndex) -> Option<&Entry> {
        self.entries.get(index.position).filter(|entry| entry.channel.index == index)
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Channel> {
        self.entries.iter().map(|(_, entry)| &entry.channel)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Channel> {
        self.entries.iter_mut().map(|(_, entry)| &mut entry.channel)
    }

    /// All channels with messages, and some that had messages until recently.
    pub(super) fn busy(&self) -> impl Iterator<Item = &Channel> {
        self.lists.busy.iter().map(|index| &self.entries[index.position].channel)
    }

    /// Indexes of the [busy](Self::busy) channels that match `predicate`.
    pub(super) fn busy_where(&self, predicate: impl Fn(&Channel) -> bool) -> Vec<ChannelIndex> {
        self.busy().filter(|channel| predicate(channel)).map(|channel| channel.index).collect()
    }

    /// Number of messages that are not yet distributed or answered.
    pub(super) fn message_count(&self) -> usize {
        self.busy().map(Channel::message_count).sum()
    }

    /// Marks all channels that match `predicate` as changed.
    pub(super) fn mark_dirty_where(&mut self, predicate: impl Fn(&Channel) -> bool) {
        for (_, entry) in &mut self.entries {
            if !entry.is_dirty && predicate(&entry.channel) {
                entry.is_dirty = true;
                self.lists.dirty.push(entry.channel.index);
            }
        }
    }

    /// Takes the indexes of changed channels; `None` if there are none. Each keeps its mark until it is processed.
    pub(super) fn take_dirty(&mut self) -> Option<Vec<ChannelIndex>> {
        if self.lists.dirty.is_empty() { None } else { Some(std::mem::take(&mut self.lists.dirty)) }
    }

    /// Drops channels and cached lists of receivers that were unused for a long time. If there are too many, they are
    /// dropped after a short time.
    pub(super) fn sweep(&mut self, rules: &Rules, now: Now) {
        // Do this before a channel leaves memory.
        self.lists.busy.retain(|index| {
            let entry = &mut self.entries[index.position];
            entry.is_busy = entry.channel.has_messages();
            entry.is_busy
        });
        if now.mono_ms < self.last_sweep_ms.saturating_add(SWEEP_INTERVAL_MS) {
            return;
        }
        self.last_sweep_ms = now.mono_ms;
        let tag_uids: usize = self.iter().map(|channel| channel.receivers.uid_count()).sum();
        let tag_ttl_ms = effective_ttl(rules.tag_expire_ms, tag_uids > RECEIVER_TAG_UIDS_MAX.get());
        let idle_ttl_ms = effective_ttl(rules.idle_ttl_ms, self.entries.len() > rules.channels_max);
        self.entries.retain(|_, Entry { channel, is_dirty, .. }| {
            if channel.outgoing.is_empty() {
                channel.receivers.expire(tag_ttl_ms, now);
            }
            let keep =
                *is_dirty || !channel.is_idle() || now.mono_ms < channel.last_used_ms.saturating_add(idle_ttl_ms);
            if !keep {
                self.positions.remove(&channel.key);
            }
            keep
        });
    }

    /// Gives each channel a new generation, as if it had been unloaded and its position reused.
    pub(super) fn renew_generations(&mut self) {
        for (_, entry) in &mut self.entries {
            self.last_generation += 1;
            entry.channel.index.generation = self.last_generation;
        }
        for index in self.lists.dirty.iter_mut().chain(&mut self.lists.busy) {
            *index = self.entries[index.position].channel.index;
        }
    }

    /// Returns the channel of an index that `holder` has stored. For `check_invariants`: panics if the index is stale.
    #[track_caller]
    pub(super) fn assert_loaded(&self, index: ChannelIndex, holder: &str) -> &Channel {
        assert!(self.entry(index).is_some(), "stale channel index in {holder}");
        &self.entries[index.position].channel
    }

    pub(super) fn check_invariants(&self) {
        assert_eq!(self.positions.len(), self.entries.len(), "each channel has one key");
        for index in &self.lists.dirty {
            assert!(self.entry(*index).is_some_and(|entry| entry.is_dirty), "the dirty list has only dirty channels");
        }
        for index in &self.lists.busy {
            assert!(self.entry(*index).is_some_and(|entry| entry.is_busy), "the busy list has only busy channels");
        }
        let mut dirty_count = 0;
        let mut busy_count = 0;
        for (_, entry) in &self.entries {
            assert!(entry.is_busy || !entry.channel.has_messages(), "a channel with messages is busy");
            dirty_count += usize::from(entry.is_dirty);
            busy_count += usize::from(entry.is_busy);
        }
        assert_eq!(dirty_count, self.lists.dirty.len(), "each dirty channel is listed once");
        assert_eq!(busy_count, self.lists.busy.len(), "each busy channel is listed once");
    }
}

/// Above a bound, everything that was unused for one sweep period is dropped.
fn effective_ttl(ttl_ms: u64, is_over_limit: bool) -> u64 {
    if is_over_limit { SWEEP_INTERVAL_MS.min(ttl_ms) } else { ttl_ms }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::channel::outgoing::{OutgoingMessage, OutgoingQueue};

    #[test]
    fn key_ref_hashes_like_channel_key() {
        let mut map = HashMap::new();
        map.insert(ChannelKey::new("g1", ChannelType::GROUP), 1);
        assert_eq!(map.get(&ChannelKeyRef { id: "g1", kind: ChannelType::GROUP }), Some(&1));
        assert_eq!(map.get(&ChannelKeyRef { id: "g1", kind: ChannelType::LIVE }), None);
    }

    #[test]
    fn message_count_visits_only_busy_channels() {
        let mut registry = ChannelRegistry::default();
        let rules = Rules { idle_ttl_ms: 0, ..Rules::default() };
        let indexes: Vec<ChannelIndex> =
            (0..100).map(|n| registry.get_or_insert(&format!("g{n}"), ChannelType::GROUP, 0).index).collect();
        let message = || OutgoingMessage::new(Bytes::new(), Now { mono_ms: 0, unix_ms: 0 });
        for index in [indexes[7], indexes[7], indexes[9]] {
            registry.mark_dirty(index).unwrap().outgoing.push(message());
        }
        assert_eq!((registry.message_count(), registry.lists.busy.len()), (3, 2));
        for index in registry.take_dirty().unwrap() {
            registry.get_mut(index).unwrap().mark_clean();
        }
        registry.get_mut(indexes[9]).unwrap().outgoing = OutgoingQueue::default();
        registry.sweep(&rules, Now { mono_ms: SWEEP_INTERVAL_MS, unix_ms: 0 });
        assert_eq!((registry.message_count(), registry.lists.busy.len(), registry.len()), (2, 1, 1));
        // A new channel that reuses the position of a dropped channel is counted once.
        let reused = registry.get_or_insert("new", ChannelType::GROUP, 0).index;
        registry.mark_dirty(reused).unwrap().outgoing.push(message());
        assert_eq!((registry.message_count(), registry.lists.busy.len()), (3, 2));
        registry.check_invariants();
    }

    #[test]
    fn stale_index_does_not_reach_the_next_channel_at_its_position() {
        let mut registry = ChannelRegistry::default();
        let stale = registry.get_or_insert("old", ChannelType::GROUP, 0).index;
        registry.sweep(&Rules { idle_ttl_ms: 0, ..Rules::default() }, Now { mono_ms: SWEEP_INTERVAL_MS, unix_ms: 0 });
        let current = registry.get_or_insert("new", ChannelType::GROUP, 0).index;
        assert_eq!(current.position, stale.position);
        assert!(registry.get_if_loaded(stale).is_none());
        assert!(registry.get_mut_if_loaded(stale).is_none());
        assert!(registry.get_mut(current).is_some());
    }
}
