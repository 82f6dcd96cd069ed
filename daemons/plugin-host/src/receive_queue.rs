//! Queue of the messages for bound users. No I/O.
//!
//! The senders to one user take turns, and each chat keeps its order. All plugins share one budget. When it is
//! exceeded, the plugin that uses most of it loses the newest message of its heaviest sender.

use std::collections::{BTreeSet, HashMap, VecDeque};

use prost::Message as _;
use tokio::time::Instant;
use wk_proto::wkplugin::RecvPacket;
use wk_types::ChannelType;

use crate::limits::{RECEIVE_QUEUED_BYTES_MAX, RECEIVE_QUEUED_MAX};

/// Increases in the order of arrival.
type MessageId = u64;
/// Type and id of a channel, as the bound user sees it.
type Chat = (u32, String);

#[derive(Debug)]
pub(crate) struct QueuedMessage {
    pub(crate) packet: RecvPacket,
    /// The plugin whose share of the budget it uses.
    pub(crate) plugin_no: String,
    /// After this time it no longer waits for a plugin that is not ready.
    pub(crate) deadline: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct ReceiveQueue {
    messages: HashMap<MessageId, QueuedMessage>,
    next_id: MessageId,
    /// By the uid of the bound user. An inbox exists while a task delivers from it.
    inboxes: HashMap<String, Inbox>,
    /// By `plugin_no`.
    shares: HashMap<String, Share>,
}

/// Order of the messages for one bound user.
#[derive(Debug, Default)]
struct Inbox {
    chats: HashMap<Chat, BTreeSet<MessageId>>,
    /// The oldest message of each chat, by its sender.
    heads: HashMap<String, BTreeSet<MessageId>>,
    /// The keys of `heads`, the next sender first.
    turns: VecDeque<String>,
}

/// Use of the budget by one plugin.
#[derive(Debug, Default)]
struct Share {
    cost: usize,
    /// Cost and messages of each sender.
    senders: HashMap<String, (usize, BTreeSet<MessageId>)>,
    /// Cost and newest message of each sender.
    ranking: BTreeSet<(usize, MessageId)>,
}

impl QueuedMessage {
    /// Small messages have a minimum cost, so that one budget limits both number and size.
    fn cost(&self) -> usize {
        self.packet.encoded_len().max(RECEIVE_QUEUED_BYTES_MAX.get() / RECEIVE_QUEUED_MAX)
    }

    fn chat(&self) -> Chat {
        let RecvPacket { from_uid, channel_id, channel_type, .. } = &self.packet;
        (*channel_type, if *channel_type == u32::from(ChannelType::PERSON.0) { from_uid } else { channel_id }.clone())
    }
}

impl ReceiveQueue {
    /// Adds a message. Returns true if this opens an inbox: the caller must then deliver from it until
    /// [`Self::close_if_empty`] succeeds. Call [`Self::evict`] afterwards.
    pub(crate) fn push(&mut self, message: QueuedMessage) -> bool {
        let id = self.next_id;
        let RecvPacket { from_uid, to_uid, .. } = &message.packet;
        self.next_id += 1;
        let is_new = !self.inboxes.contains_key(to_uid);
        let inbox = self.inboxes.entry(to_uid.clone()).or_default();
        let chat = inbox.chats.entry(message.chat()).or_default();
        chat.insert(id);
        if chat.len() == 1 {
            inbox.add_head(from_uid, id);
        }
        self.shares.entry(message.plugin_no.clone()).or_default().update(from_uid, |cost, ids| {
            *cost += message.cost();
            ids.insert(id);
        });
        self.messages.insert(id, message);
        is_new
    }

    /// Removes one message if the budget is exceeded.
    pub(crate) fn evict(&mut self) -> Option<QueuedMessage> {
        if self.shares.values().map(|share| share.cost).sum::<usize>() <= RECEIVE_QUEUED_BYTES_MAX.get() {
            return None;
        }
        let (_, id) = *self.shares.values().max_by_key(|share| share.cost)?.ranking.last()?;
        self.remove(id)
    }

    /// Offers the next message of each sender in turn, and removes the first one that is accepted.
    pub(crate) fn pop(&mut self, uid: &str, mut accept: impl FnMut(&QueuedMessage) -> bool) -> Option<QueuedMessage> {
        let inbox = self.inboxes.get_mut(uid)?;
        let (index, id) = inbox.turns.iter().enumerate().find_map(|(index, sender)| {
            let id = inbox.heads.get(sender)?.first()?;
            accept(self.messages.get(id)?).then_some((index, *id))
        })?;
        let sender = inbox.turns.remove(index)?;
        inbox.turns.push_back(sender);
        self.remove(id)
    }

    pub(crate) fn close_if_empty(&mut self, uid: &str) -> bool {
        let is_empty = self.inboxes.get(uid).is_none_or(|inbox| inbox.chats.is_empty());
        if is_empty {
            self.inboxes.remove(uid);
        }
        is_empty
    }

    fn remove(&mut self, id: MessageId) -> Option<QueuedMessage> {
        let message = self.messages.remove(&id)?;
        let RecvPacket { from_uid, to_uid, .. } = &message.packet;
        self.shares.get_mut(&message.plugin_no)?.update(from_uid, |cost, ids| {
            *cost -= message.cost();
            ids.remove(&id);
        });
        let inbox = self.inboxes.get_mut(to_uid)?;
        let key = message.chat();
        let chat = inbox.chats.get_mut(&key)?;
        chat.remove(&id);
        let head = chat.first().copied();
        inbox.remove_head(from_uid, id);
        match head {
            Some(head) => inbox.add_head(&self.messages.get(&head)?.packet.from_uid, head),
            None => drop(inbox.chats.remove(&key)),
        }
        Some(message)
    }
}

impl Inbox {
    fn add_head(&mut self, sender: &str, id: MessageId) {
        let heads = self.heads.entry(sender.to_owned()).or_default();
        if heads.is_empty() {
            self.turns.push_back(sender.to_owned());
        }
        heads.insert(id);
    }

    fn remove_head(&mut self, sender: &str, id: MessageId) {
        if self.heads.get_mut(sender).is_some_and(|heads| heads.remove(&id) && heads.is_empty())
            && let Some(index) = self.turns.iter().rposition(|other| other == sender)
        {
            self.heads.remove(sender);
            self.turns.remove(index);
        }
    }
}

impl Share {
    /// Changes the cost and the messages of a sender.
    fn update(&mut self, sender: &str, change: impl FnOnce(&mut usize, &mut BTreeSet<MessageId>)) {
        let (mut cost, mut ids) = self.senders.remove(sender).unwrap_or_default();
        if let Some(newest) = ids.last() {
            self.ranking.remove(&(cost, *newest));
            self.cost -= cost;
        }
        change(&mut cost, &mut ids);
        if let Some(newest) = ids.last() {
            self.ranking.insert((cost, *newest));
            self.cost += cost;
            self.senders.insert(sender.to_owned(), (cost, ids));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues a message in a group, for a user with a plugin of the same name. Returns the senders who lose a message.
    fn push(queue: &mut ReceiveQueue, (from, group, to): (&str, &str, &str), bytes: usize) -> Vec<String> {
        let from_uid = from.into();
        let channel_id = group.into();
        let to_uid = to.into();
        let packet = RecvPacket { from_uid, to_uid, channel_id, channel_type: 2, payload: vec![0; bytes].into() };
        queue.push(QueuedMessage { packet, plugin_no: to.into(), deadline: Instant::now() });
        std::iter::from_fn(|| queue.evict()).map(|message| message.packet.from_uid).collect()
    }

    fn drain(queue: &mut ReceiveQueue, uid: &str, skipped_sender: &str) -> Vec<String> {
        let messages = std::iter::from_fn(|| queue.pop(uid, |message| message.packet.from_uid != skipped_sender));
        messages.map(|message| format!("{} {}", message.packet.from_uid, message.packet.channel_id)).collect()
    }

    #[test]
    fn senders_take_turns_and_chats_keep_their_order() {
        let filled = || {
            let mut queue = ReceiveQueue::default();
            for (from, group) in [("eve", "a"), ("eve", "b"), ("eve", "c"), ("ann", "c"), ("ann", "d"), ("ben", "d")] {
                push(&mut queue, (from, group, "bot"), 1);
            }
            queue
        };
        assert_eq!(drain(&mut filled(), "bot", ""), ["eve a", "ann d", "eve b", "ben d", "eve c", "ann c"]);
        assert_eq!(drain(&mut filled(), "bot", "eve"), ["ann d", "ben d"]);
    }

    #[test]
    fn only_the_heaviest_sender_loses_messages() {
        let mut queue = ReceiveQueue::default();
        let dropped: usize = (0..40_000).map(|_| push(&mut queue, ("eve", "a", "bot"), 10).len()).sum();
        assert!((40_000 - dropped).abs_diff(RECEIVE_QUEUED_MAX) <= 1);
        assert_eq!(push(&mut queue, ("ann", "b", "bot"), 10), ["eve"]);
        for _ in 0..300 {
            assert!(!push(&mut queue, ("kim", "c", "bot"), 700_000).contains(&"ann".into()));
        }
        assert!(queue.messages.values().map(QueuedMessage::cost).sum::<usize>() <= RECEIVE_QUEUED_BYTES_MAX.get());
        assert!(!queue.close_if_empty("bot"));
        assert_eq!(drain(&mut queue, "bot", "")[..3], ["eve a", "ann b", "kim c"]);
        assert!(queue.close_if_empty("bot"));
        assert!(queue.messages.is_empty());
        assert!(queue.shares["bot"].senders.is_empty());
    }

    #[test]
    fn stuck_plugin_does_not_displace_another() {
        let mut queue = ReceiveQueue::default();
        for sender in (0..2 * RECEIVE_QUEUED_MAX).map(|number| number.to_string()) {
            push(&mut queue, (&sender, &sender, "stuck"), 10);
        }
        (0..100).for_each(|_| drop(push(&mut queue, ("ann", "a", "bot"), 10)));
        assert_eq!(drain(&mut queue, "bot", "").len(), 100);
    }
}
