//! All channels in memory. They are found by key or by index (`place`), marked when they change, and dropped when unused.

use hashbrown::{Equivalent, HashMap};
use slab::Slab;
use wk_types::{ChannelKey, ChannelType};

use super::cache::{Chan, TagState};
use super::handle::Rules;
use crate::limits::TAG_UIDS_MAX;
use crate::origin::Now;

/// Period of the sweep that drops unused channels. Unit: ms.
const SWEEP_MS: u64 = 5_000;

/// Borrowed channel key for lookups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct KeyRef<'a> {
    /// Internal id. The fields have the order of [`ChannelKey`], so that both types hash alike.
    pub id: &'a str,
    pub kind: ChannelType,
}

impl Equivalent<ChannelKey> for KeyRef<'_> {
    fn equivalent(&self, key: &ChannelKey) -> bool {
        self.kind == key.kind && *self.id == *key.id
    }
}

#[derive(Debug, Default)]
pub struct Chans {
    all: Slab<Chan>,
    places: HashMap<ChannelKey, usize>,
    /// Channels that the next flush processes.
    dirty: Vec<usize>,
    /// Channels that have messages, or had messages until recently. Each has [`Chan::busy`] set.
    busy: Vec<usize>,
    swept_ms: u64,
}

impl Chans {
    /// Index of a channel, if it is in memory.
    pub(super) fn find(&self, id: &str, kind: ChannelType) -> Option<usize> {
        self.places.get(&KeyRef { id, kind }).copied()
    }

    /// Returns the index of a channel. Creates the channel if it is new.
    pub(super) fn place(&mut self, id: &str, kind: ChannelType, now_ms: u64) -> usize {
        if let Some(index) = self.find(id, kind) {
            if let Some(chan) = self.all.get_mut(index) {
                chan.used_ms = now_ms;
            }
            return index;
        }
        let key = ChannelKey::new(id, kind);
        let index = self.all.insert(Chan::new(key.clone(), now_ms));
        self.places.insert(key, index);
        index
    }

    pub(super) fn get(&self, index: usize) -> Option<&Chan> {
        self.all.get(index)
    }

    pub(super) fn get_mut(&mut self, index: usize) -> Option<&mut Chan> {
        self.all.get_mut(index)
    }

    pub(super) fn iter(&self) -> slab::Iter<'_, Chan> {
        self.all.iter()
    }

    pub(super) fn iter_mut(&mut self) -> slab::IterMut<'_, Chan> {
        self.all.iter_mut()
    }

    /// Number of messages that are not yet distributed or answered. Looks only at `busy` channels: every channel with messages is among them.
    pub(super) fn messages(&self) -> usize {
        self.busy.iter().filter_map(|index| self.all.get(*index)).map(Chan::messages).sum()
    }

    /// Returns the channel at an index, and marks it as changed. The next flush processes it.
    pub(super) fn touch(&mut self, index: usize) -> Option<&mut Chan> {
        let chan = self.all.get_mut(index)?;
        if !std::mem::replace(&mut chan.busy, true) {
            self.busy.push(index);
        }
        if !std::mem::replace(&mut chan.dirty, true) {
            self.dirty.push(index);
        }
        Some(chan)
    }

    /// Marks all channels that match `is` as changed.
    pub(super) fn touch_all(&mut self, is: impl Fn(&Chan) -> bool) {
        for (index, chan) in self.all.iter_mut().filter(|(_, chan)| !chan.dirty && is(chan)) {
            chan.dirty = true;
            self.dirty.push(index);
        }
    }

    /// Takes the indexes of changed channels; `None` if there are none. Each keeps its mark until it is processed.
    pub(super) fn take_dirty(&mut self) -> Option<Vec<usize>> {
        (!self.dirty.is_empty()).then(|| std::mem::take(&mut self.dirty))
    }

    /// Drops channels and cached lists of receivers that were unused for a long time. If there are too many, they are dropped after a short time.
    pub(super) fn sweep(&mut self, rules: &Rules, now: Now) {
        let all = &mut self.all;
        // Do this before a channel leaves memory and its index is reused.
        self.busy.retain(|index| {
            all.get_mut(*index).is_some_and(|chan| {
                chan.busy = chan.has_messages();
                chan.busy
            })
        });
        if now.mono_ms < self.swept_ms.saturating_add(SWEEP_MS) {
            return;
        }
        self.swept_ms = now.mono_ms;
        let tag_uids: usize = self.all.iter().map(|(_, c)| c.since.len() + if let TagState::Ready(t) = &c.tag { t.uids } else { 0 }).sum();
        // Above a bound, drop everything that was unused for one sweep period.
        let short = |max: u64, over: bool| if over { SWEEP_MS.min(max) } else { max };
        let tag_ms = short(rules.tag_expire_ms, tag_uids > TAG_UIDS_MAX);
        let idle_ms = short(rules.idle_ms, self.all.len() > rules.channels_max);
        let places = &mut self.places;
        self.all.retain(|_, chan| {
            if matches!(chan.tag, TagState::Ready(_))
                && chan.distributing.is_empty()
                && now.mono_ms >= chan.tag_used_ms.saturating_add(tag_ms)
            {
                chan.forget_receivers();
            }
            let keep = !chan.is_idle() || now.mono_ms < chan.used_ms.saturating_add(idle_ms);
            if !keep {
                places.remove(&chan.key);
            }
            keep
        });
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::channel::cache::Distributing;

    #[test]
    fn keys_hash_alike() {
        let mut map = HashMap::new();
        map.insert(ChannelKey::new("g1", ChannelType::GROUP), 1);
        assert_eq!(map.get(&KeyRef { id: "g1", kind: ChannelType::GROUP }), Some(&1));
        assert_eq!(map.get(&KeyRef { id: "g1", kind: ChannelType::LIVE }), None);
    }

    #[test]
    fn messages_are_counted_without_a_look_at_silent_channels() {
        let (mut chans, rules) = (Chans::default(), Rules { idle_ms: 0, ..Rules::default() });
        let places: Vec<usize> = (0..100).map(|n| chans.place(&format!("g{n}"), ChannelType::GROUP, 0)).collect();
        for index in [places[7], places[7], places[9]] {
            chans.touch(index).unwrap().distributing.push_back(Distributing::new(Bytes::new()));
        }
        assert_eq!((chans.messages(), chans.busy.len()), (3, 2));
        chans.take_dirty().unwrap().into_iter().for_each(|index| chans.get_mut(index).unwrap().dirty = false);
        chans.get_mut(places[9]).unwrap().distributing.clear();
        chans.sweep(&rules, Now { mono_ms: SWEEP_MS, unix_ms: 0 });
        assert_eq!((chans.messages(), chans.busy.len(), chans.iter().len()), (2, 1, 1));
        // A new channel that reuses the index of a dropped channel is counted once.
        let again = chans.place("new", ChannelType::GROUP, 0);
        chans.touch(again).unwrap().distributing.push_back(Distributing::new(Bytes::new()));
        assert_eq!((chans.messages(), chans.busy.len()), (3, 2));
    }
}
