//! Simple in-memory model of conversations, with which the real state machines are compared.

use std::collections::BTreeMap;

/// A user, or a channel, by its number.
pub(super) type User = usize;
pub(super) type Channel = usize;

/// Positions of a user in a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Conversation {
    pub(super) has_chat: bool,
    pub(super) has_commands: bool,
    pub(super) read: u32,
    pub(super) deleted: u32,
    pub(super) commands: u32,
}

/// A conversation that must still be created or removed, because a member list has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PendingUpdate {
    pub(super) channel: Channel,
    pub(super) is_join: bool,
    pub(super) user: User,
    pub(super) last_seq: u32,
    pub(super) last_command_seq: u32,
}

/// Channel and sequence.
pub(super) type Position = (Channel, u32);

#[derive(Debug, Clone, Default)]
pub(super) struct Model {
    /// Sender of each message, and of each command, by channel.
    pub(super) messages: BTreeMap<Channel, Vec<User>>,
    pub(super) commands: BTreeMap<Channel, Vec<User>>,
    pub(super) rows: BTreeMap<(User, Channel), Conversation>,
    /// Oldest first.
    pub(super) pending_updates: Vec<PendingUpdate>,
    /// Syncs that each user has not acknowledged, oldest first.
    unacked_syncs: BTreeMap<User, Vec<Vec<Position>>>,
    /// Sequence in each user's last acknowledgement that matched a sync.
    acknowledged: BTreeMap<User, u32>,
}

fn message_count(senders: Option<&Vec<User>>) -> u32 {
    u32::try_from(senders.map_or(0, Vec::len)).expect("few")
}

impl Model {
    pub(super) fn last_seq(&self, channel: Channel) -> u32 {
        message_count(self.messages.get(&channel))
    }

    pub(super) fn last_command_seq(&self, channel: Channel) -> u32 {
        message_count(self.commands.get(&channel))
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

    /// Raises the positions of a conversation. A missing conversation is created only if `create` is true.
    pub(super) fn change(
        &mut self,
        user: User,
        channel: Channel,
        (read, deleted, commands): (u32, u32, u32),
        create: bool,
    ) {
        if !create && !self.rows.contains_key(&(user, channel)) {
            return;
        }
        let row = self.rows.entry((user, channel)).or_default();
        row.has_chat |= create;
        row.read = row.read.max(read);
        row.deleted = row.deleted.max(deleted);
        row.commands = row.commands.max(commands);
    }

    /// Creates the conversation for a first message or command, if it is missing.
    pub(super) fn on_first_message(&mut self, user: User, channel: Channel, is_command: bool, previous_seq: u32) {
        let row = self.rows.entry((user, channel)).or_default();
        if is_command && !row.has_commands {
            (row.has_commands, row.commands) = (true, row.commands.max(previous_seq));
        }
        if !is_command && !row.has_chat {
            (row.has_chat, row.read) = (true, row.read.max(previous_seq));
        }
    }

    /// Applies the oldest pending updates.
    pub(super) fn apply_pending(&mut self, count: usize) {
        for update in self.pending_updates.drain(..count) {
            let key = (update.user, update.channel);
            if !update.is_join {
                self.rows.remove(&key);
                continue;
            }
            let row = self.rows.entry(key).or_default();
            row.read = row.read.max(update.last_seq);
            row.deleted = 0;
            row.commands = if row.has_commands { row.commands } else { row.commands.max(update.last_command_seq) };
            (row.has_chat, row.has_commands) = (true, true);
        }
    }

    /// Commands that a user has not acknowledged.
    pub(super) fn unacked_commands(&self, user: User) -> Vec<Position> {
        let user_rows = self.rows.iter().filter(|((uid, _), row)| *uid == user && row.has_commands);
        user_rows
            .flat_map(|((_, channel), row)| {
                (row.commands + 1..=self.last_command_seq(*channel)).map(|seq| (*channel, seq))
            })
            .collect()
    }

    pub(super) fn record_sync(&mut self, user: User, sync: Vec<Position>) {
        let unacked_syncs = self.unacked_syncs.entry(user).or_default();
        if !unacked_syncs.contains(&sync) {
            unacked_syncs.push(sync);
            unacked_syncs.drain(..unacked_syncs.len().saturating_sub(4));
        }
    }

    pub(super) fn acknowledge(&mut self, user: User, seq: u32) {
        let unacked_syncs = self.unacked_syncs.entry(user).or_default();
        let acknowledged = self.acknowledged.entry(user).or_default();
        let matches_ack = |sync: &Vec<Position>| {
            sync.last().is_some_and(|last| last.1 == seq) || sync.iter().map(|position| position.1).max() == Some(seq)
        };
        let newest = unacked_syncs.iter().rposition(matches_ack);
        if unacked_syncs.is_empty() || newest.is_none() && *acknowledged == seq {
            return;
        }
        *acknowledged = if newest.is_some() { seq } else { 0 };
        let mut matched: Vec<_> =
            unacked_syncs.drain(..=newest.unwrap_or(0)).filter(|sync| newest.is_none() || matches_ack(sync)).collect();
        let mut sync = matched.pop().unwrap_or_default();
        sync.retain_mut(|(channel, seq)| {
            matched.iter().all(|other| {
                other
                    .iter()
                    .find(|(other_channel, _)| other_channel == channel)
                    .map(|(_, other_seq)| *seq = (*seq).min(*other_seq))
                    .is_some()
            })
        });
        for (channel, seq) in sync {
            self.change(user, channel, (0, 0, seq), false);
        }
    }
}
