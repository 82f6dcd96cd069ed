//! Reference model of conversations and commands, with which every answer of the server has to agree
//! (`docs/reference/semantics.md` §7, §9).
//!
//! The model has no storage, no processes and no counters: it finds unread messages with a loop over all messages.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use wk_types::channel::{CMD_SUFFIX, split_person_id};
use wk_types::{ChannelKey, ChannelType, SYSTEM_UID};

/// A stored message.
#[derive(Debug, Clone)]
struct Message {
    from: String,
    /// Grows with each message, over all channels.
    time: u64,
    is_deleted: bool,
}

/// State of a user in a channel. All numbers are sequences.
#[derive(Debug, Clone, Default)]
struct UserChannelState {
    is_member: bool,
    has_conversation: bool,
    receives_commands: bool,
    read_seq: u32,
    deleted_seq: u32,
    acked_command_seq: u32,
    /// Commands that were stored while the user was no member.
    missed_commands: Vec<u32>,
}

/// A conversation as a user sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConversationView {
    /// Channel, with its internal id.
    pub channel: ChannelKey,
    /// Number of unread messages.
    pub unread: u32,
    /// Newest sequence that counts as read.
    pub read_seq: u32,
    /// Sequences of all messages that the user may see, newest first.
    pub visible_seqs: Vec<u32>,
}

/// State of all channels and users.
#[derive(Debug, Clone, Default)]
pub struct ConversationModel {
    clock: u64,
    /// Messages by channel. The message at index n has sequence n + 1. Command channels have their own entries.
    messages: BTreeMap<ChannelKey, Vec<Message>>,
    states: BTreeMap<(String, ChannelKey), UserChannelState>,
    /// For each user, the responses to a command sync that are not acknowledged yet, oldest first.
    unacked_syncs: HashMap<String, Vec<Vec<(ChannelKey, u32)>>>,
}

/// Maximum number of unacknowledged syncs that are kept for a user.
const UNACKED_SYNCS_MAX: usize = 4;

impl ConversationModel {
    /// Returns the command channel of a channel.
    pub fn command_channel(channel: &ChannelKey) -> ChannelKey {
        ChannelKey::new(format!("{}{CMD_SUFFIX}", channel.id), channel.kind)
    }

    /// Returns the last sequence of a channel.
    pub fn last_seq(&self, channel: &ChannelKey) -> u32 {
        self.messages.get(channel).map_or(0, |messages| u32::try_from(messages.len()).unwrap_or(u32::MAX))
    }

    /// Stores a message, or a command if `channel` is a command channel. The first message between two users creates
    /// their conversations.
    pub fn send(&mut self, channel: &ChannelKey, from: &str) {
        let previous_seq = self.last_seq(channel);
        let base_channel = ChannelKey::new(channel.routing_id(), channel.kind);
        let person_uids = if channel.kind == ChannelType::PERSON { split_person_id(&base_channel.id) } else { None };
        for uid in person_uids.into_iter().flat_map(|(a, b)| [a, b]).filter(|uid| *uid != SYSTEM_UID) {
            let state = self.states.entry((uid.to_owned(), base_channel.clone())).or_default();
            if channel.is_cmd() && !state.receives_commands {
                (state.receives_commands, state.acked_command_seq) = (true, previous_seq);
            } else if !channel.is_cmd() && !state.has_conversation {
                (state.has_conversation, state.read_seq) = (true, previous_seq);
            }
        }
        if channel.is_cmd() && person_uids.is_none() {
            let absent = self.states.iter_mut().filter(|((_, key), state)| *key == base_channel && !state.is_member);
            absent.for_each(|(_, state)| state.missed_commands.push(previous_seq + 1));
        }
        self.clock += 1;
        self.messages.entry(channel.clone()).or_default().push(Message {
            from: from.to_owned(),
            time: self.clock,
            is_deleted: false,
        });
    }

    /// Adds a member. Older messages count as read, and a deleted conversation is shown again. Returns false, and
    /// changes nothing, if the user is a member already.
    pub fn join(&mut self, uid: &str, channel: &ChannelKey) -> bool {
        let last_seq = self.last_seq(channel);
        let last_command_seq = self.last_seq(&Self::command_channel(channel));
        let state = self.states.entry((uid.to_owned(), channel.clone())).or_default();
        if std::mem::replace(&mut state.is_member, true) {
            return false;
        }
        state.has_conversation = true;
        state.read_seq = state.read_seq.max(last_seq);
        state.deleted_seq = 0;
        if !state.receives_commands {
            (state.receives_commands, state.acked_command_seq) = (true, last_command_seq);
        }
        true
    }

    /// Removes a member, who still gets the commands from before.
    pub fn leave(&mut self, uid: &str, channel: &ChannelKey) {
        if let Some(state) = self.states.get_mut(&(uid.to_owned(), channel.clone())) {
            state.is_member = false;
            state.has_conversation = false;
        }
    }

    /// Marks all except the last `unread` messages as read.
    pub fn set_unread(&mut self, uid: &str, channel: &ChannelKey, unread: u32) {
        let messages = self.messages.get(channel).into_iter().flatten();
        let seqs: Vec<u32> =
            (1..).zip(messages).filter(|(_, message)| !message.is_deleted).map(|(seq, _)| seq).collect();
        let read_seq = match (unread as usize).checked_sub(1) {
            None => self.last_seq(channel),
            Some(newer_count) => seqs.iter().nth_back(newer_count).map_or(0, |seq| seq - 1),
        };
        self.read_to(uid, channel, read_seq);
    }

    /// Marks the messages up to a sequence as read. Read messages never become unread again.
    pub fn read_to(&mut self, uid: &str, channel: &ChannelKey, read_seq: u32) {
        let current_read_seq = self.states.get(&(uid.to_owned(), channel.clone())).map_or(0, |state| state.read_seq);
        let is_member = self.states.get(&(uid.to_owned(), channel.clone())).is_some_and(|state| state.is_member);
        if read_seq > current_read_seq && (is_member || channel.kind == ChannelType::PERSON) {
            let state = self.states.entry((uid.to_owned(), channel.clone())).or_default();
            (state.has_conversation, state.read_seq) = (true, read_seq);
        }
    }

    /// Deletes a user's conversation.
    pub fn delete_conversation(&mut self, uid: &str, channel: &ChannelKey) {
        let last_seq = self.last_seq(channel);
        if let Some(state) = self.states.get_mut(&(uid.to_owned(), channel.clone())) {
            state.deleted_seq = last_seq;
        }
    }

    /// Deletes one message for all users.
    pub fn delete_message(&mut self, channel: &ChannelKey, seq: u32) {
        let index = usize::try_from(seq).unwrap_or(usize::MAX).checked_sub(1);
        if let Some(message) = index.and_then(|index| self.messages.get_mut(channel)?.get_mut(index)) {
            message.is_deleted = true;
        }
    }

    /// Deletes the messages below the sequence `before_seq` for all users.
    pub fn clear_before(&mut self, channel: &ChannelKey, before_seq: u32) {
        (1..before_seq.min(self.last_seq(channel) + 1)).for_each(|seq| self.delete_message(channel, seq));
    }

    /// Returns the conversations that a user sees, in the order of their newest messages.
    #[must_use]
    pub fn conversations(&self, uid: &str) -> Vec<ConversationView> {
        let mut views: Vec<(u64, ConversationView)> = Vec::new();
        for ((_, channel), state) in
            self.states.iter().filter(|((owner, _), state)| owner == uid && state.has_conversation)
        {
            let messages = self.messages.get(channel).map(Vec::as_slice).unwrap_or_default();
            let visible = (1..).zip(messages).filter(|(_, message)| !message.is_deleted);
            let last_sent_seq =
                (1..).zip(messages).filter(|(_, message)| message.from == uid).map(|(seq, _)| seq).max().unwrap_or(0);
            let read_seq = state.read_seq.max(last_sent_seq);
            let mut visible_seqs: Vec<u32> =
                visible.map(|(seq, _)| seq).filter(|seq| *seq > state.deleted_seq).collect();
            visible_seqs.reverse();
            let unread = u32::try_from(visible_seqs.iter().filter(|seq| **seq > read_seq).count()).unwrap_or(u32::MAX);
            if !visible_seqs.is_empty()
                && let Some(last) = messages.iter().rfind(|message| !message.is_deleted)
            {
                views.push((last.time, ConversationView { channel: channel.clone(), unread, read_seq, visible_seqs }));
            }
        }
        views.sort_by_key(|(time, _)| Reverse(*time));
        views.into_iter().map(|(_, view)| view).collect()
    }

    /// Returns the oldest commands that a user has not acknowledged, as command channel and sequence.
    pub fn sync_commands(&mut self, uid: &str, limit: usize) -> Vec<(ChannelKey, u32)> {
        let mut commands: Vec<(ChannelKey, u32)> = Vec::new();
        for ((_, channel), state) in
            self.states.iter().filter(|((owner, _), state)| owner == uid && state.receives_commands)
        {
            let command_channel = Self::command_channel(channel);
            let stored = (1..).zip(self.messages.get(&command_channel).map(Vec::as_slice).unwrap_or_default());
            let unacked = stored.filter(|(seq, command)| {
                *seq > state.acked_command_seq && !command.is_deleted && !state.missed_commands.contains(seq)
            });
            commands.extend(unacked.map(|(seq, _)| (command_channel.clone(), seq)));
        }
        // Sort by channel type first, like the server. [`ChannelKey`] itself sorts by id first.
        commands.sort_by(|(a, x), (b, y)| (a.kind, &a.id, x).cmp(&(b.kind, &b.id, y)));
        commands.truncate(limit);
        if !commands.is_empty() {
            let unacked_syncs = self.unacked_syncs.entry(uid.to_owned()).or_default();
            if !unacked_syncs.contains(&commands) {
                unacked_syncs.push(commands.clone());
            }
            unacked_syncs.drain(..unacked_syncs.len().saturating_sub(UNACKED_SYNCS_MAX));
        }
        commands
    }

    /// Acknowledges the sync whose last or largest sequence is `seq`, or else the oldest sync. Older syncs are removed
    /// too. If several syncs match, only the commands that are in all of them are acknowledged.
    pub fn ack_commands(&mut self, uid: &str, seq: u32) {
        let Some(unacked_syncs) = self.unacked_syncs.get_mut(uid).filter(|unacked_syncs| !unacked_syncs.is_empty())
        else {
            return;
        };
        let matches_seq = |sync: &Vec<(ChannelKey, u32)>| {
            sync.last().is_some_and(|(_, last)| *last == seq) || sync.iter().map(|(_, seq)| *seq).max() == Some(seq)
        };
        let newest = unacked_syncs.iter().rposition(matches_seq);
        let matching: Vec<_> =
            unacked_syncs.drain(..=newest.unwrap_or(0)).filter(|sync| newest.is_none() || matches_seq(sync)).collect();
        for (command_channel, seq) in
            matching.first().into_iter().flatten().filter(|command| matching.iter().all(|sync| sync.contains(command)))
        {
            let channel = ChannelKey::new(command_channel.routing_id(), command_channel.kind);
            if let Some(state) = self.states.get_mut(&(uid.to_owned(), channel)) {
                state.acked_command_seq = state.acked_command_seq.max(*seq);
            }
        }
    }
}
