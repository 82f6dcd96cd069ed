//! Simple in-memory model of conversations, with which the real state machines are compared.

use std::collections::BTreeMap;

/// A user, or a channel, by its number.
pub(super) type User = usize;
pub(super) type Channel = usize;

/// Positions of a user in a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Row {
    pub(super) chat: bool,
    pub(super) has_commands: bool,
    pub(super) read: u32,
    pub(super) deleted: u32,
    pub(super) commands: u32,
}

/// A conversation that must still be created or removed, because a member list has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Debt {
    pub(super) channel: Channel,
    pub(super) joins: bool,
    pub(super) user: User,
    pub(super) last: u32,
    pub(super) last_command: u32,
}

/// Channel and sequence.
pub(super) type Position = (Channel, u32);

#[derive(Debug, Clone, Default)]
pub(super) struct Model {
    /// Sender of each message, and of each command, by channel.
    pub(super) messages: BTreeMap<Channel, Vec<User>>,
    pub(super) commands: BTreeMap<Channel, Vec<User>>,
    pub(super) rows: BTreeMap<(User, Channel), Row>,
    /// Oldest first.
    pub(super) debts: Vec<Debt>,
    /// What each user was offered and has not acknowledged, oldest first.
    offers: BTreeMap<User, Vec<Vec<Position>>>,
    /// Sequence in each user's last acknowledgement that matched an offer.
    acknowledged: BTreeMap<User, u32>,
}

fn last(log: Option<&Vec<User>>) -> u32 {
    u32::try_from(log.map_or(0, Vec::len)).expect("few")
}

impl Model {
    pub(super) fn last(&self, channel: Channel) -> u32 {
        last(self.messages.get(&channel))
    }

    pub(super) fn last_command(&self, channel: Channel) -> u32 {
        last(self.commands.get(&channel))
    }

    /// Number of messages after the user's read position, deleted position and newest own message.
    pub(super) fn unread(&self, user: User, channel: Channel) -> u32 {
        let row = self.rows.get(&(user, channel)).copied().unwrap_or_default();
        let mut unread = 0;
        for (seq, sender) in (1..).zip(self.messages.get(&channel).into_iter().flatten()) {
            if *sender == user {
                unread = 0;
            } else if seq > row.read && seq > row.deleted {
                unread += 1;
            }
        }
        unread
    }

    /// Raises the positions of a conversation. A missing conversation is created only if `make` is true.
    pub(super) fn change(&mut self, user: User, channel: Channel, (read, deleted, commands): (u32, u32, u32), make: bool) {
        if !make && !self.rows.contains_key(&(user, channel)) {
            return;
        }
        let row = self.rows.entry((user, channel)).or_default();
        row.chat |= make;
        row.read = row.read.max(read);
        row.deleted = row.deleted.max(deleted);
        row.commands = row.commands.max(commands);
    }

    /// Creates the conversation for a first message or command, if it is missing.
    pub(super) fn first(&mut self, user: User, channel: Channel, command: bool, before: u32) {
        let row = self.rows.entry((user, channel)).or_default();
        if command && !row.has_commands {
            (row.has_commands, row.commands) = (true, row.commands.max(before));
        }
        if !command && !row.chat {
            (row.chat, row.read) = (true, row.read.max(before));
        }
    }

    /// Pays the oldest debts.
    pub(super) fn pay(&mut self, count: usize) {
        for debt in self.debts.drain(..count) {
            let place = (debt.user, debt.channel);
            if !debt.joins {
                self.rows.remove(&place);
                continue;
            }
            let row = self.rows.entry(place).or_default();
            row.read = row.read.max(debt.last);
            row.deleted = 0;
            row.commands = if row.has_commands { row.commands } else { row.commands.max(debt.last_command) };
            (row.chat, row.has_commands) = (true, true);
        }
    }

    /// Commands that a user has not acknowledged.
    pub(super) fn waiting(&self, user: User) -> Vec<Position> {
        let own = self.rows.iter().filter(|((uid, _), row)| *uid == user && row.has_commands);
        own.flat_map(|((_, channel), row)| (row.commands + 1..=self.last_command(*channel)).map(|seq| (*channel, seq))).collect()
    }

    pub(super) fn offer(&mut self, user: User, offer: Vec<Position>) {
        let offers = self.offers.entry(user).or_default();
        if !offers.contains(&offer) {
            offers.push(offer);
            offers.drain(..offers.len().saturating_sub(4));
        }
    }

    pub(super) fn acknowledge(&mut self, user: User, seq: u32) {
        let (offers, acknowledged) = (self.offers.entry(user).or_default(), self.acknowledged.entry(user).or_default());
        let fits = |offer: &Vec<Position>| {
            offer.last().is_some_and(|last| last.1 == seq) || offer.iter().map(|position| position.1).max() == Some(seq)
        };
        let newest = offers.iter().rposition(fits);
        if offers.is_empty() || newest.is_none() && *acknowledged == seq {
            return;
        }
        *acknowledged = if newest.is_some() { seq } else { 0 };
        let mut taken: Vec<_> = offers.drain(..=newest.unwrap_or(0)).filter(|offer| newest.is_none() || fits(offer)).collect();
        let mut offer = taken.pop().unwrap_or_default();
        offer.retain_mut(|(channel, seq)| {
            taken.iter().all(|other| other.iter().find(|(it, _)| it == channel).map(|(_, at)| *seq = (*seq).min(*at)).is_some())
        });
        for (channel, seq) in offer {
            self.change(user, channel, (0, 0, seq), false);
        }
    }
}
