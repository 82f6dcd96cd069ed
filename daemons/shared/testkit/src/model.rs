//! Reference model of conversations and commands, with which every answer of the server has to agree (`docs/protocol/semantics.md` §7, §9).
//!
//! The model has no storage, no processes and no counters: it finds unread messages with a loop over all messages.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use wk_types::channel::{CMD_SUFFIX, person_parts};
use wk_types::{ChannelKey, ChannelType, SYSTEM_UID};

/// A stored message.
#[derive(Debug, Clone)]
struct Message {
    from: String,
    /// Grows with each message, over all channels.
    time: u64,
    deleted: bool,
}

/// Position of a user in a channel. All numbers are sequences.
#[derive(Debug, Clone, Copy, Default)]
struct Position {
    member: bool,
    /// The user has a conversation.
    chat: bool,
    /// The user gets commands.
    command: bool,
    read: u32,
    deleted: u32,
    commands: u32,
}

/// A conversation as a user sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seen {
    /// Channel, with its internal id.
    pub channel: ChannelKey,
    /// Number of unread messages.
    pub unread: u32,
    /// Newest sequence that counts as read.
    pub read_to: u32,
    /// Sequences of all messages that the user may see, newest first.
    pub messages: Vec<u32>,
}

/// State of all channels and users.
#[derive(Debug, Clone, Default)]
pub struct Model {
    clock: u64,
    /// Messages by channel. The message at index n has sequence n + 1. Each command log is a separate channel.
    logs: BTreeMap<ChannelKey, Vec<Message>>,
    positions: BTreeMap<(String, ChannelKey), Position>,
    /// For each user, the *offers*: answers to a command sync that are not acknowledged yet, oldest first.
    offers: HashMap<String, Vec<Vec<(ChannelKey, u32)>>>,
}

/// Maximum number of unacknowledged offers that are kept for a user.
const OFFERS: usize = 4;

impl Model {
    /// Returns the command log of a channel.
    pub fn command_log(channel: &ChannelKey) -> ChannelKey {
        ChannelKey::new(format!("{}{CMD_SUFFIX}", channel.id), channel.kind)
    }

    /// Returns the last sequence of a log.
    pub fn last(&self, log: &ChannelKey) -> u32 {
        self.logs.get(log).map_or(0, |log| u32::try_from(log.len()).unwrap_or(u32::MAX))
    }

    /// Stores a message, or a command if `log` is a command log. The first message between two people creates their conversations.
    pub fn send(&mut self, log: &ChannelKey, from: &str) {
        let before = self.last(log);
        let base = ChannelKey::new(log.routing_id(), log.kind);
        let pair = if log.kind == ChannelType::PERSON { person_parts(&base.id) } else { None };
        for uid in pair.into_iter().flat_map(|(a, b)| [a, b]).filter(|uid| *uid != SYSTEM_UID) {
            let position = self.positions.entry((uid.to_owned(), base.clone())).or_default();
            if log.is_cmd() && !position.command {
                (position.command, position.commands) = (true, before);
            } else if !log.is_cmd() && !position.chat {
                (position.chat, position.read) = (true, before);
            }
        }
        self.clock += 1;
        self.logs.entry(log.clone()).or_default().push(Message { from: from.to_owned(), time: self.clock, deleted: false });
    }

    /// Adds a member, or adds it again. Older messages count as read. A new member's deleted conversation is shown again. Returns whether the
    /// member is new.
    pub fn join(&mut self, uid: &str, channel: &ChannelKey) -> bool {
        let (last, command) = (self.last(channel), self.last(&Self::command_log(channel)));
        let position = self.positions.entry((uid.to_owned(), channel.clone())).or_default();
        position.chat = true;
        position.read = position.read.max(last);
        let is_new = !std::mem::replace(&mut position.member, true);
        if is_new {
            position.deleted = 0;
        }
        if !position.command {
            (position.command, position.commands) = (true, command);
        }
        is_new
    }

    /// Removes a member.
    pub fn leave(&mut self, uid: &str, channel: &ChannelKey) {
        self.positions.remove(&(uid.to_owned(), channel.clone()));
    }

    /// Marks all except the last `unread` messages as read. Read messages never become unread again.
    pub fn read(&mut self, uid: &str, channel: &ChannelKey, unread: u32) {
        let last = self.last(channel);
        let read = if unread > last { last.saturating_sub(1) } else { last - unread };
        let known = self.positions.get(&(uid.to_owned(), channel.clone())).map_or(0, |position| position.read);
        if read > known {
            let position = self.positions.entry((uid.to_owned(), channel.clone())).or_default();
            (position.chat, position.read) = (true, read);
        }
    }

    /// Deletes a user's conversation.
    pub fn delete(&mut self, uid: &str, channel: &ChannelKey) {
        let last = self.last(channel);
        if let Some(position) = self.positions.get_mut(&(uid.to_owned(), channel.clone())) {
            position.deleted = last;
        }
    }

    /// Deletes one message for all users.
    pub fn remove(&mut self, channel: &ChannelKey, seq: u32) {
        let at = usize::try_from(seq).unwrap_or(usize::MAX).checked_sub(1);
        if let Some(message) = at.and_then(|at| self.logs.get_mut(channel)?.get_mut(at)) {
            message.deleted = true;
        }
    }

    /// Deletes the messages below the sequence `before` for all users.
    pub fn clear(&mut self, log: &ChannelKey, before: u32) {
        (1..before.min(self.last(log) + 1)).for_each(|seq| self.remove(log, seq));
    }

    /// Returns the conversations that a user sees, in the order of their newest messages.
    #[must_use]
    pub fn conversations(&self, uid: &str) -> Vec<Seen> {
        let mut found: Vec<(u64, Seen)> = Vec::new();
        for ((_, channel), position) in self.positions.iter().filter(|((owner, _), position)| owner == uid && position.chat) {
            let log = self.logs.get(channel).map(Vec::as_slice).unwrap_or_default();
            let numbered = (1..).zip(log).filter(|(_, message)| !message.deleted);
            let own = (1..).zip(log).filter(|(_, message)| message.from == uid).map(|(seq, _)| seq).max().unwrap_or(0);
            let read_to = position.read.max(own);
            let mut messages: Vec<u32> = numbered.map(|(seq, _)| seq).filter(|seq| *seq > position.deleted).collect();
            messages.reverse();
            let unread = u32::try_from(messages.iter().filter(|seq| **seq > read_to).count()).unwrap_or(u32::MAX);
            if let (Some(last), false) = (log.last(), messages.is_empty()) {
                found.push((last.time, Seen { channel: channel.clone(), unread, read_to, messages }));
            }
        }
        found.sort_by_key(|(time, _)| Reverse(*time));
        found.into_iter().map(|(_, seen)| seen).collect()
    }

    /// Returns the oldest commands that a user has not acknowledged, as command log and sequence.
    pub fn give_commands(&mut self, uid: &str, limit: usize) -> Vec<(ChannelKey, u32)> {
        let mut given: Vec<(ChannelKey, u32)> = Vec::new();
        for ((_, channel), position) in self.positions.iter().filter(|((owner, _), position)| owner == uid && position.command) {
            let log = Self::command_log(channel);
            let stored = (1..).zip(self.logs.get(&log).map(Vec::as_slice).unwrap_or_default());
            let waiting = stored.filter(|(seq, command)| *seq > position.commands && !command.deleted);
            given.extend(waiting.map(|(seq, _)| (log.clone(), seq)));
        }
        // Sort by channel type first, like the server. [`ChannelKey`] itself sorts by id first.
        given.sort_by(|(a, x), (b, y)| (a.kind, &a.id, x).cmp(&(b.kind, &b.id, y)));
        given.truncate(limit);
        if !given.is_empty() {
            let offers = self.offers.entry(uid.to_owned()).or_default();
            if !offers.contains(&given) {
                offers.push(given.clone());
            }
            offers.drain(..offers.len().saturating_sub(OFFERS));
        }
        given
    }

    /// Acknowledges the offer whose last or largest sequence is `seq`, or else the oldest offer. Older offers are removed too.
    /// If several offers match, only the commands that are in all of them are acknowledged.
    pub fn acknowledge(&mut self, uid: &str, seq: u32) {
        let Some(offers) = self.offers.get_mut(uid).filter(|offers| !offers.is_empty()) else { return };
        let fits = |offer: &Vec<(ChannelKey, u32)>| {
            offer.last().is_some_and(|(_, last)| *last == seq) || offer.iter().map(|(_, seq)| *seq).max() == Some(seq)
        };
        let newest = offers.iter().rposition(fits);
        let taken: Vec<_> = offers.drain(..=newest.unwrap_or(0)).filter(|offer| newest.is_none() || fits(offer)).collect();
        for (log, seq) in taken.first().into_iter().flatten().filter(|command| taken.iter().all(|offer| offer.contains(command))) {
            let channel = ChannelKey::new(log.routing_id(), log.kind);
            if let Some(position) = self.positions.get_mut(&(uid.to_owned(), channel)) {
                position.commands = position.commands.max(*seq);
            }
        }
    }
}
