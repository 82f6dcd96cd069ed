//! Expected state of the users and chats of one run (`docs/reference/semantics.md` §4, §7 and §9). It does no I/O.

mod commands;
mod conversation;
mod notices;
mod reactions;
mod settings;
mod views;

use std::collections::{BTreeMap, BTreeSet};

use wk_types::Reason;

use self::commands::Commands;
use self::conversation::Conversation;
pub(crate) use self::notices::Notice;
use self::notices::Notices;
pub(crate) use self::reactions::Reactions;
pub(crate) use self::settings::{ChatSettings, SettingsList};
pub(crate) use self::views::{ChatList, Entry, RECENTS_MAX, Receipt, Recent};
use crate::steps::{
    Badge, ConversationChange, Group, List, ListRoute, MemberRoute, Mention, MessageChange, Side, Target, USERS, User,
};

#[derive(Default)]
pub(crate) struct Model {
    /// The key is [`Side::chat`].
    logs: BTreeMap<Side, Log>,
    /// In a group, exactly the members have a conversation.
    conversations: BTreeMap<Side, Conversation>,
    lists: BTreeMap<(Target, List), BTreeSet<User>>,
    /// Last sequence of a personal chat when the user was erased.
    erased_seqs: BTreeMap<Side, usize>,
    /// Messages of a group when a former member was removed.
    left_messages: BTreeMap<Side, Vec<Message>>,
    /// Newest message that was ever sent with the uid. It counts as read even after a deletion or an erasure.
    sent_seqs: BTreeMap<Side, usize>,
    settings: BTreeMap<User, SettingsList>,
    notices: Notices,
    pub(crate) commands: Commands,
}

#[derive(Default)]
pub(crate) struct Log {
    pub(crate) last_seq: usize,
    cleared_seq: usize,
    /// Messages that were not deleted, oldest first.
    pub(crate) messages: Vec<Message>,
    /// Also has the reactions to deleted messages.
    reactions: Reactions,
}

#[derive(Clone, Copy)]
pub(crate) struct Message {
    /// Number of the step that sent it. This is also its `client_msg_no`, and stands for its time.
    pub(crate) number: usize,
    pub(crate) seq: usize,
    pub(crate) edits: usize,
    sender: User,
    badge: Badge,
    mention: Mention,
    is_recalled: bool,
}

impl Model {
    pub(crate) fn new() -> Self {
        let logs = USERS.into_iter().flat_map(User::sides).map(|side| (side.chat(), Log::default())).collect();
        Self { logs, ..Self::default() }
    }

    pub(crate) fn log(&self, side: Side) -> &Log {
        &self.logs[&side.chat()]
    }

    fn is_on_list(&self, Side(user, owner): Side, list: List) -> bool {
        self.lists.get(&(owner, list)).is_some_and(|users| users.contains(&user))
    }

    pub(crate) fn is_receiver(&self, side: Side) -> bool {
        !side.1.is_group() || self.conversations.contains_key(&side)
    }

    pub(crate) fn receivers(&self, side: Side) -> Vec<Side> {
        side.all_sides().into_iter().filter(|side| self.is_receiver(*side)).collect()
    }

    pub(crate) fn may_read(&self, side: Side) -> bool {
        !side.1.is_group() || self.is_receiver(side) && !self.is_on_list(side, List::Deny)
    }

    /// Reason in the SENDACK for a device.
    pub(crate) fn send_reason(&self, side: Side) -> Reason {
        let has_allow_list = self.lists.get(&(side.1, List::Allow)).is_some_and(|users| !users.is_empty());
        if self.is_on_list(side, List::Deny) {
            Reason::IN_BLACKLIST
        } else if !self.is_receiver(side) {
            Reason::SUBSCRIBER_NOT_EXIST
        } else if side.1.is_group() && has_allow_list && !self.is_on_list(side, List::Allow) {
            Reason::NOT_IN_WHITELIST
        } else {
            Reason::SUCCESS
        }
    }

    pub(crate) fn change_members(&mut self, group: Group, route: MemberRoute, users: &[User]) {
        for user in USERS {
            let side = Side(user, Target::Group(group));
            match (route, users.contains(&user)) {
                (MemberRoute::Add | MemberRoute::Channel | MemberRoute::Remove, false) => {}
                (MemberRoute::Remove | MemberRoute::RemoveAll, _) | (_, false) => {
                    if self.conversations.remove(&side).is_some() {
                        self.left_messages.insert(side, self.log(side).messages.clone());
                    }
                }
                (_, true) => self.add_member(side),
            }
        }
    }

    fn add_member(&mut self, side: Side) {
        self.left_messages.remove(&side);
        let last_seq = self.log(side).last_seq;
        let joined = Conversation { read_seq: last_seq, joined_seq: last_seq, ..Conversation::default() };
        self.conversations.entry(side).or_insert(joined);
    }

    pub(crate) fn change_list(&mut self, owner: Target, list: List, route: ListRoute, users: &[User]) {
        let entries = self.lists.entry((owner, list)).or_default();
        match route {
            ListRoute::Add => entries.extend(users),
            ListRoute::Set => *entries = users.iter().copied().collect(),
            ListRoute::Remove => entries.retain(|user| !users.contains(user)),
            ListRoute::RemoveAll => entries.clear(),
        }
        if let Target::Person(person) = owner
            && matches!(list, List::Allow)
            && matches!(route, ListRoute::Add | ListRoute::Set)
        {
            for side in users.iter().filter(|user| **user != person).flat_map(|user| Side(*user, owner).all_sides()) {
                self.conversations.insert(side, self.conversation_or_new(side));
            }
        }
    }

    fn erased_seq(&self, side: Side) -> usize {
        self.erased_seqs.get(&side).copied().unwrap_or(0)
    }

    fn conversation_or_new(&self, side: Side) -> Conversation {
        let mut new = Conversation { deleted_seq: self.erased_seq(side), ..Conversation::default() };
        new.write(self.sent_seqs.get(&side).copied().unwrap_or(0));
        self.conversations.get(&side).copied().unwrap_or(new)
    }

    pub(crate) fn store_message(&mut self, side: Side, number: usize, badge: Badge, mention: Mention) {
        let log = self.logs.entry(side.chat()).or_default();
        log.last_seq += 1;
        let seq = log.last_seq;
        log.messages.push(Message { number, seq, edits: 0, sender: side.0, badge, mention, is_recalled: false });
        for receiver in self.receivers(side) {
            let mut conversation = self.conversation_or_new(receiver);
            if !self.conversations.contains_key(&receiver) {
                conversation.read_to(seq - 1);
            }
            if receiver == side {
                conversation.write(seq);
                self.sent_seqs.insert(side, seq);
            }
            self.conversations.insert(receiver, conversation);
        }
    }

    pub(crate) fn change_message(&mut self, side: Side, change: MessageChange, seq: usize) {
        let Log { messages, cleared_seq, reactions, .. } = self.logs.entry(side.chat()).or_default();
        match change {
            MessageChange::Edit(_) | MessageChange::Recall => {
                for message in messages.iter_mut().filter(|message| message.seq == seq) {
                    message.edits += 1;
                    message.mention = if let MessageChange::Edit(mention) = change { mention } else { Mention::Nobody };
                    message.is_recalled = change == MessageChange::Recall;
                }
                reactions.retain(|(message_seq, _), _| *message_seq != seq || change != MessageChange::Recall);
            }
            MessageChange::Delete => messages.retain(|message| message.seq != seq),
            MessageChange::Clear => {
                messages.retain(|message| message.seq > seq);
                *cleared_seq = seq;
            }
        }
    }

    pub(crate) fn change_conversation(&mut self, side: Side, change: ConversationChange) {
        let before = self.conversation_or_new(side);
        let mut after = before;
        after.apply(change, self.log(side));
        let is_deletion = change == ConversationChange::Delete && self.log(side).last_seq > 0;
        let is_read = after.read_seq > before.read_seq && after.written_seq == before.written_seq;
        // Reading or deleting creates a missing personal chat, but marking it as unread does not.
        if self.conversations.contains_key(&side) || self.is_receiver(side) && (is_read || is_deletion) {
            self.conversations.insert(side, after);
        }
    }

    pub(crate) fn erase(&mut self, user: User) {
        for side in user.sides() {
            self.conversations.remove(&side);
            self.left_messages.remove(&side);
            let log = self.logs.entry(side.chat()).or_default();
            log.messages.retain(|message| message.sender != user);
            log.reactions.retain(|(_, owner), _| *owner != user);
            if !side.1.is_group() {
                self.erased_seqs.insert(side, log.last_seq);
            }
            let allowed = self.lists.entry((side.1, List::Allow)).or_default();
            if allowed.remove(&user) && allowed.is_empty() && side.1.is_group() {
                allowed.insert(User::System);
            }
        }
        self.lists.retain(|(owner, _), _| *owner != Target::Person(user));
        self.settings.remove(&user);
        self.commands.erase(user);
    }
}
