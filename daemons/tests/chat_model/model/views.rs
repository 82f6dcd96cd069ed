//! Expected responses of the routes that read.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::RangeBounds;

use super::Model;
use super::conversation::Conversation;
use crate::steps::{Filter, Side, Target, User};

/// `msg_count` of all requests.
pub(crate) const RECENTS_MAX: usize = 2;

pub(crate) type ChatList = BTreeMap<Target, Entry>;

/// A chat in a user's list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) unread: usize,
    pub(crate) mention_seq: Option<usize>,
    /// Newest first.
    pub(crate) recents: Vec<Recent>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Recent {
    pub(crate) seq: usize,
    pub(crate) edits: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Receipt {
    pub(crate) read_seq: usize,
    pub(crate) joined_seq: usize,
}

impl Entry {
    pub(crate) fn last_seq(&self) -> usize {
        self.recents.first().map_or(0, |recent| recent.seq)
    }

    /// The part that a list on a screen shows: only the newest message.
    pub(crate) fn preview(mut self) -> Self {
        self.recents.truncate(1);
        self
    }
}

impl Model {
    fn visible_conversation(&self, side: Side) -> Option<&Conversation> {
        self.conversations.get(&side).filter(|_| self.may_read(side))
    }

    fn recents(&self, side: Side, seqs: impl RangeBounds<usize>) -> Vec<Recent> {
        let messages = self.log(side).messages.iter().rev().filter(|message| seqs.contains(&message.seq));
        messages.take(RECENTS_MAX).map(|message| Recent { seq: message.seq, edits: message.edits }).collect()
    }

    fn entry(&self, side: Side, after_seq: usize) -> Entry {
        let conversation = self.conversation_or_new(side);
        Entry {
            unread: conversation.unread(self.log(side)),
            mention_seq: conversation.first_mention(self.log(side), side.0),
            recents: self.recents(side, after_seq + 1..),
        }
    }

    /// Lists the chats that have messages above `floor`.
    fn list_above(&self, user: User, floor: impl Fn(Target, &Conversation) -> usize) -> ChatList {
        let entries = user.sides().filter_map(|side| {
            let conversation = self.visible_conversation(side)?;
            Some((side.1, self.entry(side, floor(side.1, conversation).max(conversation.deleted_seq))))
        });
        entries.filter(|(_, entry)| !entry.recents.is_empty()).collect()
    }

    /// `/conversation/sync` of a fresh device.
    pub(crate) fn list(&self, user: User, filter: Filter) -> ChatList {
        let only_unread = filter == Filter::OnlyUnread;
        let mut list = self.list_above(user, |_, conversation| if only_unread { conversation.read_seq } else { 0 });
        list.retain(|target, entry| match filter {
            Filter::All => true,
            Filter::OnlyUnread => entry.unread > 0,
            Filter::WithoutGroups => !target.is_group(),
        });
        list
    }

    /// The list of a device that is up to date.
    pub(crate) fn previews(&self, user: User) -> ChatList {
        self.list(user, Filter::All).into_iter().map(|(target, entry)| (target, entry.preview())).collect()
    }

    /// Keeps the newest `count` chats, and the pinned ones.
    pub(crate) fn cut(&self, user: User, list: &mut ChatList, count: usize) {
        for target in self.order(user, list).into_iter().skip(count) {
            if !self.is_pinned(Side(user, target)) {
                list.remove(&target);
            }
        }
    }

    pub(crate) fn order(&self, user: User, list: &ChatList) -> Vec<Target> {
        let mut targets: Vec<_> = list.keys().copied().collect();
        targets.sort_by_key(|target| Reverse(self.log(Side(user, *target)).messages.last().map(|last| last.number)));
        targets
    }

    /// Returns the correct element of `/conversation/syncByChannels` that is closest to `actual`.
    pub(crate) fn named_entry(&self, side: Side, actual: Option<&Entry>) -> Entry {
        if self.may_read(side) {
            return self.entry(side, self.erased_seq(side));
        }
        let known = self.left_messages.get(&side).map_or(&[][..], Vec::as_slice);
        let mut recents = self.recents(side, ..=known.last().map_or(0, |message| message.seq));
        // A removed member gets no message that was edited later. The node may also leave out those with earlier edits.
        recents.retain(|recent| {
            let is_known = known.iter().any(|message| message.seq == recent.seq && message.edits == recent.edits);
            is_known && (recent.edits == 0 || actual.is_some_and(|entry| entry.recents.contains(recent)))
        });
        Entry { unread: 0, mention_seq: None, recents }
    }

    /// `/conversation/channels`.
    pub(crate) fn channels(&self, user: User) -> Vec<Target> {
        user.sides().filter(|side| self.visible_conversation(*side).is_some()).map(|side| side.1).collect()
    }

    /// `/channel/readers`. `None`: the user has no conversation, or it is hidden.
    pub(crate) fn receipt(&self, side: Side) -> Option<Receipt> {
        let &Conversation { receipt_seq, joined_seq, .. } = self.visible_conversation(side)?;
        Some(Receipt { read_seq: if receipt_seq > joined_seq { receipt_seq } else { 0 }, joined_seq })
    }

    /// `/message/readers`: the numbers of other members who have read the message, and who have not.
    pub(crate) fn reader_counts(&self, side: Side, seq: usize) -> (usize, usize) {
        let others = side.all_sides().into_iter().filter(|other| *other != side);
        let receipts = others.filter_map(|other| self.receipt(other)).filter(|receipt| receipt.joined_seq < seq);
        let read_count = receipts.clone().filter(|receipt| receipt.read_seq >= seq).count();
        (read_count, receipts.count() - read_count)
    }
}
