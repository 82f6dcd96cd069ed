//! All channels in memory. They are found by key or by index, marked when they change, and dropped when unused.

use hashbrown::{Equivalent, HashMap};
use slab::Slab;
use wk_types::{ChannelKey, ChannelType};

use super::handler::Rules;
use super::state::{Channel, ReceiverTagState};
use crate::limits::RECEIVER_TAG_UIDS_MAX;
use crate::types::Now;

/// Period of the sweep that drops unused channels. Unit: ms.
const SWEEP_INTERVAL_MS: u64 = 5_000;

/// Borrowed channel key for lookups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ChannelKeyRef<'a> {
    /// Internal id. The fields have the order of [`ChannelKey`], so that both types hash alike.
    pub id: &'a str,
    pub kind: ChannelType,
}

impl Equivalent<ChannelKey> for ChannelKeyRef<'_> {
    fn equivalent(&self, key: &ChannelKey) -> bool {
        self.kind == key.kind && *self.id == *key.id
    }
}

#[derive(Debug, Default)]
pub struct ChannelRegistry {
    channels: Slab<Channel>,
    indexes: HashMap<ChannelKey, usize>,
    /// Channels that the next flush processes.
    dirty: Vec<usize>,
    /// Channels that have messages, or had messages until recently. Each has [`Channel::in_busy_list`] set.
    busy: Vec<usize>,
    last_sweep_ms: u64,
}

impl ChannelRegistry {
    /// Index of a channel, if it is in memory.
    pub(super) fn find(&self, id: &str, kind: ChannelType) -> Option<usize> {
        self.indexes.get(&ChannelKeyRef { id, kind }).copied()
    }

    /// Returns the index of a channel. Creates the channel if it is new.
    pub(super) fn get_or_insert(&mut self, id: &str, kind: ChannelType, now_ms: u64) -> usize {
        if let Some(index) = self.find(id, kind) {
            if let Some(channel) = self.channels.get_mut(index) {
                channel.last_used_ms = now_ms;
            }
            return index;
        }
        let key = ChannelKey::new(id, kind);
        let index = self.channels.insert(Channel::new(key.clone(), now_ms));
        self.indexes.insert(key, index);
        index
    }

    pub(super) fn get(&self, index: usize) -> Option<&Channel> {
        self.channels.get(index)
    }

    pub(super) fn get_mut(&mut self, index: usize) -> Option<&mut Channel> {
        self.channels.get_mut(index)
    }

    pub(super) fn iter(&self) -> slab::Iter<'_, Channel> {
        self.channels.iter()
    }

    pub(super) fn iter_mut(&mut self) -> slab::IterMut<'_, Channel> {
        self.channels.iter_mut()
    }

    /// Number of messages that are not yet distributed or answered. Looks only at `busy` channels: every channel with
    /// messages is among them.
    pub(super) fn message_count(&self) -> usize {
        self.busy.iter().filter_map(|index| self.channels.get(*index)).map(Channel::message_count).sum()
    }

    /// Indexes of the channels with messages that match `predicate`.
    pub(super) fn busy_where(&self, predicate: impl Fn(&Channel) -> bool) -> Vec<usize> {
        self.busy.iter().copied().filter(|index| self.channels.get(*index).is_some_and(&predicate)).collect()
    }

    /// Returns the channel at an index, and marks it as changed. The next flush processes it.
    pub(super) fn mark_dirty(&mut self, index: usize) -> Option<&mut Channel> {
        let channel = self.channels.get_mut(index)?;
        if !std::mem::replace(&mut channel.in_busy_list, true) {
            self.busy.push(index);
        }
        if !std::mem::replace(&mut channel.dirty, true) {
            self.dirty.push(index);
        }
        Some(channel)
    }

    /// Marks all channels that match `predicate` as changed.
    pub(super) fn mark_dirty_where(&mut self, predicate: impl Fn(&Channel) -> bool) {
        for (index, channel) in self.channels.iter_mut().filter(|(_, channel)| !channel.dirty && predicate(channel)) {
            channel.dirty = true;
            self.dirty.push(index);
        }
    }

    /// Takes the indexes of changed channels; `None` if there are none. Each keeps its mark until it is processed.
    pub(super) fn take_dirty(&mut self) -> Option<Vec<usize>> {
        if self.dirty.is_empty() { None } else { Some(std::mem::take(&mut self.dirty)) }
    }

    /// Drops channels and cached lists of receivers that were unused for a long time. If there are too many, they are
    /// dropped after a short time.
    pub(super) fn sweep(&mut self, rules: &Rules, now: Now) {
        let channels = &mut self.channels;
        // Do this before a channel leaves memory and its index is reused.
        self.busy.retain(|index| {
            channels.get_mut(*index).is_some_and(|channel| {
                channel.in_busy_list = channel.has_messages();
                channel.in_busy_list
            })
        });
        if now.mono_ms < self.last_sweep_ms.saturating_add(SWEEP_INTERVAL_MS) {
            return;
        }
        self.last_sweep_ms = now.mono_ms;
        let tag_uids: usize = self
            .channels
            .iter()
            .map(|(_, channel)| {
                channel.member_updates.len()
                    + if let ReceiverTagState::Ready(tag) = &channel.receiver_tag { tag.uid_count } else { 0 }
            })
            .sum();
        let tag_ttl_ms = effective_ttl(rules.tag_expire_ms, tag_uids > RECEIVER_TAG_UIDS_MAX.get());
        let idle_ttl_ms = effective_ttl(rules.idle_ttl_ms, self.channels.len() > rules.channels_max);
        let indexes = &mut self.indexes;
        self.channels.retain(|_, channel| {
            if matches!(channel.receiver_tag, ReceiverTagState::Ready(_))
                && channel.outgoing.is_empty()
                && now.mono_ms >= channel.tag_used_ms.saturating_add(tag_ttl_ms)
            {
                channel.invalidate_receivers();
            }
            let keep = !channel.is_idle() || now.mono_ms < channel.last_used_ms.saturating_add(idle_ttl_ms);
            if !keep {
                indexes.remove(&channel.key);
            }
            keep
        });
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
    use crate::channel::state::OutgoingMessage;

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
        let indexes: Vec<usize> =
            (0..100).map(|n| registry.get_or_insert(&format!("g{n}"), ChannelType::GROUP, 0)).collect();
        let message = || OutgoingMessage::new(Bytes::new(), Now { mono_ms: 0, unix_ms: 0 });
        for index in [indexes[7], indexes[7], indexes[9]] {
            registry.mark_dirty(index).unwrap().outgoing.push_back(message());
        }
        assert_eq!((registry.message_count(), registry.busy.len()), (3, 2));
        registry.take_dirty().unwrap().into_iter().for_each(|index| registry.get_mut(index).unwrap().dirty = false);
        registry.get_mut(indexes[9]).unwrap().outgoing.clear();
        registry.sweep(&rules, Now { mono_ms: SWEEP_INTERVAL_MS, unix_ms: 0 });
        assert_eq!((registry.message_count(), registry.busy.len(), registry.iter().len()), (2, 1, 1));
        // A new channel that reuses the index of a dropped channel is counted once.
        let reused = registry.get_or_insert("new", ChannelType::GROUP, 0);
        registry.mark_dirty(reused).unwrap().outgoing.push_back(message());
        assert_eq!((registry.message_count(), registry.busy.len()), (3, 2));
    }
}
