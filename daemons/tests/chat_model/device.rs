//! The list of chats that an app keeps. It changes only by live messages and syncs, never by the model.

use crate::model::{ChatList, Entry, Recent};
use crate::steps::{Badge, Target};

#[derive(Debug, Clone, Default)]
pub(crate) struct Device {
    pub(crate) chats: ChatList,
    /// Largest version of any response. 0: there was none yet.
    pub(crate) version: i64,
}

/// An element of a response of `/conversation/sync`.
#[derive(Debug)]
pub(crate) struct Element {
    pub(crate) target: Target,
    pub(crate) entry: Entry,
    pub(crate) version: i64,
    pub(crate) removed: Option<String>,
}

impl Device {
    pub(crate) fn apply_own_message(&mut self, target: Target, seq: usize) {
        if let Some(entry) = self.advance(target, seq) {
            entry.unread = 0;
            entry.mention_seq = None;
        }
    }

    pub(crate) fn apply_message(&mut self, target: Target, seq: usize, badge: Badge, is_mention: bool) {
        if let Some(entry) = self.advance(target, seq) {
            entry.unread += usize::from(badge == Badge::RedDot);
            entry.mention_seq = entry.mention_seq.or(is_mention.then_some(seq));
        }
    }

    /// Makes this message the newest of its chat. `None`: the device has a newer one.
    fn advance(&mut self, target: Target, seq: usize) -> Option<&mut Entry> {
        let entry = self.chats.entry(target).or_default();
        if seq <= entry.last_seq() {
            return None;
        }
        entry.recents = vec![Recent { seq, edits: 0 }];
        Some(entry)
    }

    pub(crate) fn apply_sync(&mut self, elements: &[Element]) {
        for element in elements {
            self.version = self.version.max(element.version);
            match element.removed {
                Some(_) => self.chats.remove(&element.target),
                None => self.chats.insert(element.target, element.entry.clone().preview()),
            };
        }
    }
}
