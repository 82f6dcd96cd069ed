//! Queue between the journal and a consumer, for one group. It does no I/O.
//!
//! A channel can be *blocked*: its messages stay in the queue while other channels continue. The cursor cannot move
//! past a blocked message.

use std::collections::{HashSet, VecDeque};

use wk_proto::cluster::v1::{ChannelRef, MessageChange};

use crate::consumer::Message;

/// One message, or a placeholder for entries without messages to send.
#[derive(Debug)]
struct QueueItem {
    /// Index of the entry.
    index: u64,
    /// True for the last item with this index. When it is done, the cursor may move to the index.
    is_last_of_entry: bool,
    /// `None`: there is nothing to send.
    message: Option<Message>,
    /// True when the channel of the message is blocked.
    is_blocked: bool,
    /// Epoch of the feed in which the message was known to be current.
    epoch: u64,
}

/// Messages that are sent together.
#[derive(Debug)]
pub struct Batch<'a> {
    /// At least one message. They are in commit order, and all of one batch key.
    pub messages: Vec<&'a Message>,
    /// True: send the batch over a separate connection, because its only message has already failed in a batch of its
    /// own.
    pub isolated: bool,
    /// Positions of the messages in the queue.
    pub(crate) positions: Vec<usize>,
    /// True when the batch has left out earlier or later messages because they belong to another batch key.
    pub(crate) has_other_batch_keys: bool,
}

impl<'a> Batch<'a> {
    /// Creates a batch of these messages.
    pub fn new(messages: &'a [Message]) -> Self {
        Self {
            messages: messages.iter().collect(),
            isolated: false,
            positions: (0..messages.len()).collect(),
            has_other_batch_keys: false,
        }
    }

    /// Batch key of the messages.
    pub fn key(&self) -> u8 {
        self.messages.first().map_or(0, |message| message.batch_key)
    }
}

/// Messages of one group in commit order.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    items: VecDeque<QueueItem>,
    message_count: usize,
    /// Number of messages in blocked channels, and the size of their bodies.
    blocked_count: usize,
    blocked_bytes: usize,
}

impl Queue {
    /// Number of messages that are not accepted yet.
    pub(crate) fn message_count(&self) -> usize {
        self.message_count
    }

    /// Number of messages whose channel is not blocked.
    pub(crate) fn unblocked_count(&self) -> usize {
        self.message_count - self.blocked_count
    }

    /// Size of the messages whose channel is blocked. Unit: bytes.
    pub(crate) fn blocked_bytes(&self) -> usize {
        self.blocked_bytes
    }

    /// Returns the oldest message, with the index of its entry.
    pub(crate) fn front(&self) -> Option<(u64, &Message)> {
        self.items.iter().find_map(|item| Some((item.index, item.message.as_ref()?)))
    }

    /// Returns the oldest message whose channel is not blocked.
    pub(crate) fn first_unblocked(&self) -> Option<&Message> {
        self.items.iter().filter(|item| !item.is_blocked).find_map(|item| item.message.as_ref())
    }

    /// Adds an entry with the messages that its consumer wants. Entries of several channels may have the same index.
    pub(crate) fn push(&mut self, index: u64, messages: Vec<Message>, is_blocked: bool, epoch: u64) {
        if let Some(previous) = self.items.back_mut().filter(|item| item.index == index) {
            previous.is_last_of_entry = false;
        }
        self.message_count += messages.len();
        if is_blocked {
            self.blocked_count += messages.len();
            self.blocked_bytes += messages.iter().map(|message| message.body.len()).sum::<usize>();
        }
        self.items.extend(messages.into_iter().map(|message| QueueItem {
            index,
            is_last_of_entry: false,
            message: Some(message),
            is_blocked,
            epoch,
        }));
        match self.items.back_mut() {
            Some(item) if item.index == index => item.is_last_of_entry = true,
            _ => self.items.push_back(QueueItem {
                index,
                is_last_of_entry: true,
                message: None,
                is_blocked: false,
                epoch,
            }),
        }
    }

    /// Returns the next batch: the oldest messages of one batch key within the limits. A single message may exceed the
    /// size limit. Blocked channels are left out, and so are messages behind one of their channel in another batch key.
    /// `None`: there is nothing to send.
    pub(crate) fn next_batch(&self, messages_max: usize, bytes_max: usize) -> Option<Batch<'_>> {
        let batch_key = self.first_unblocked()?.batch_key;
        let capacity = messages_max.min(self.unblocked_count());
        let mut messages = Vec::with_capacity(capacity);
        let mut positions = Vec::with_capacity(capacity);
        let mut deferred = HashSet::new();
        // The sizes include brackets around the messages and commas between them.
        let mut bytes = 1;
        for (position, item) in self.items.iter().enumerate().filter(|(_, item)| !item.is_blocked) {
            let Some(message) = &item.message else { continue };
            if !messages.is_empty() && (messages.len() >= messages_max || bytes + message.body.len() + 1 > bytes_max) {
                break;
            }
            if message.batch_key != batch_key {
                deferred.insert(channel_key(message));
            } else if deferred.is_empty() || !deferred.contains(&channel_key(message)) {
                bytes += message.body.len() + 1;
                messages.push(message);
                positions.push(position);
            }
        }
        Some(Batch { messages, isolated: false, positions, has_other_batch_keys: !deferred.is_empty() })
    }

    /// Removes messages that were accepted, or became dead letters. Returns the new cursor, if it moved.
    pub(crate) fn complete(&mut self, positions: &[usize]) -> Option<u64> {
        positions.iter().for_each(|position| self.replace(*position, None));
        self.skip_placeholders()
    }

    /// Replaces or removes the message at a position. All positions stay valid.
    pub(crate) fn replace(&mut self, position: usize, new: Option<Message>) {
        let Some(item) = self.items.get_mut(position) else { return };
        let Some(old) = item.message.take() else { return };
        self.message_count -= usize::from(new.is_none());
        if item.is_blocked {
            self.blocked_count -= usize::from(new.is_none());
            self.blocked_bytes = self.blocked_bytes + new.as_ref().map_or(0, |new| new.body.len()) - old.body.len();
        }
        item.is_blocked &= new.is_some();
        item.message = new;
    }

    /// Returns the message at a position if it was read before this epoch, so that it may be outdated.
    pub(crate) fn get_if_outdated(&self, position: usize, epoch: u64) -> Option<&Message> {
        self.items.get(position).filter(|item| item.epoch < epoch)?.message.as_ref()
    }

    /// Records that the message at a position was current in this epoch.
    pub(crate) fn mark_current(&mut self, position: usize, epoch: u64) {
        if let Some(item) = self.items.get_mut(position) {
            item.epoch = epoch;
        }
    }

    /// Blocks or unblocks a channel.
    pub(crate) fn set_blocked(&mut self, channel: &ChannelRef, is_blocked: bool) {
        let mut messages = 0;
        let mut bytes = 0;
        for item in self.items.iter_mut().filter(|item| item.is_blocked != is_blocked) {
            if let Some(message) = item.message.as_ref().filter(|message| *message.channel == *channel) {
                (messages, bytes) = (messages + 1, bytes + message.body.len());
                item.is_blocked = is_blocked;
            }
        }
        (self.blocked_count, self.blocked_bytes) = if is_blocked {
            (self.blocked_count + messages, self.blocked_bytes + bytes)
        } else {
            (self.blocked_count - messages, self.blocked_bytes - bytes)
        };
    }

    /// Position of the oldest message of a channel.
    pub(crate) fn first_in_channel(&self, channel: &ChannelRef) -> Option<usize> {
        self.items.iter().position(|item| item.message.as_ref().is_some_and(|message| *message.channel == *channel))
    }

    /// Identifies the message at a position: the index of its entry, and its sequence number. Unlike the position, this
    /// never changes.
    pub(crate) fn message_key(&self, position: usize) -> Option<(u64, u64)> {
        let item = self.items.get(position)?;
        Some((item.index, item.message.as_ref()?.seq))
    }

    /// Returns the positions of up to `count_max` messages with which to test the consumer after a failure.
    /// Each is the oldest of a channel that is not blocked. Each `round` selects different channels.
    pub(crate) fn probe_candidates(&self, batch_key: u8, count_max: usize, round: usize) -> Vec<usize> {
        let mut seen = HashSet::new();
        let mut firsts = Vec::new();
        for (position, item) in self.items.iter().enumerate().filter(|(_, item)| !item.is_blocked) {
            let Some(message) = &item.message else { continue };
            if seen.insert(channel_key(message)) && message.batch_key == batch_key {
                firsts.push(position);
            }
        }
        let skipped = (round * count_max) % firsts.len().max(1);
        firsts.iter().cycle().skip(skipped).take(count_max.min(firsts.len())).copied().collect()
    }

    /// Like [`Self::probe_candidates`], but ignores the order within channels and skips the position `except`. A change
    /// still never overtakes its message. Returns two messages, which advance with each `round`, and the newest one,
    /// which may be accepted even if many older ones are refused.
    pub(crate) fn fallback_probes(&self, batch_key: u8, except: Option<usize>, round: usize) -> Vec<usize> {
        let mut seen = HashSet::new();
        let mut candidates = Vec::new();
        for (position, item) in self.items.iter().enumerate() {
            let Some(message) = &item.message else { continue };
            let is_first = seen.insert(message.id) || message.change == MessageChange::Unspecified;
            if is_first && Some(position) != except && message.batch_key == batch_key {
                candidates.push(position);
            }
        }
        let next = candidates.iter().skip(2 * round % candidates.len().max(1)).take(2);
        next.chain(candidates.last()).copied().collect()
    }

    /// Creates a batch of one message.
    pub(crate) fn single_batch(&self, position: usize, isolated: bool) -> Option<Batch<'_>> {
        let message = self.items.get(position)?.message.as_ref()?;
        Some(Batch { messages: vec![message], isolated, positions: vec![position], has_other_batch_keys: false })
    }

    /// Removes placeholders from the front. Returns the new cursor, if it moved.
    pub(crate) fn skip_placeholders(&mut self) -> Option<u64> {
        let placeholders = self.items.iter().take_while(|item| item.message.is_none()).count();
        let cursor = self.drop_front(placeholders);
        if self.blocked_count > 0 {
            self.merge_placeholders();
        }
        cursor
    }

    /// Merges consecutive placeholders behind a blocked message into one.
    fn merge_placeholders(&mut self) {
        let mut merged: VecDeque<QueueItem> = VecDeque::with_capacity(self.message_count + self.blocked_count + 1);
        for item in self.items.drain(..) {
            match merged.back_mut().filter(|previous| previous.message.is_none() && item.message.is_none()) {
                Some(previous) if item.is_last_of_entry || !previous.is_last_of_entry => *previous = item,
                // An item of an incomplete entry does not move the cursor, so it can be dropped.
                Some(_) => {}
                None => merged.push_back(item),
            }
        }
        self.items = merged;
    }

    fn drop_front(&mut self, count: usize) -> Option<u64> {
        let removed = self.items.drain(..count.min(self.items.len()));
        removed.filter(|item| item.is_last_of_entry).last().map(|item| item.index)
    }
}

/// Identifies the channel of a message.
fn channel_key(message: &Message) -> (&str, u32) {
    (&message.channel.id, message.channel.r#type)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn messages(channel: &str, ids: &[i64]) -> Vec<Message> {
        let channel = Arc::new(ChannelRef { id: channel.into(), r#type: 2 });
        let message = |id: &i64| Message {
            channel: Arc::clone(&channel),
            seq: 1,
            id: *id,
            timestamp_s: 1,
            batch_key: 0,
            body: vec![0; 10].into(),
            change: MessageChange::Unspecified,
            version: 0,
        };
        ids.iter().map(message).collect()
    }

    /// One entry can hold messages of two channels. Accepting the first one must not skip the second.
    #[test]
    fn cursor_waits_for_all_channels_of_an_entry() {
        let mut queue = Queue::default();
        queue.push(5, messages("a", &[1, 2]), false, 0);
        queue.push(5, messages("b", &[3]), false, 0);
        queue.push(5, Vec::new(), false, 0);
        queue.push(6, messages("a", &[4]), false, 0);
        let positions = queue.next_batch(2, 100).map(|batch| batch.positions).expect("a batch");
        assert_eq!(queue.complete(&positions), None);
        let positions = queue.next_batch(1, 100).map(|batch| batch.positions).expect("a batch");
        assert_eq!(queue.complete(&positions), Some(5));
    }

    #[test]
    fn batch_respects_byte_limit_except_for_one_message() {
        let mut queue = Queue::default();
        queue.push(1, messages("a", &[1, 2, 3]), false, 0);
        let len = |bytes| queue.next_batch(9, bytes).map(|batch| batch.messages.len());
        // The size limit counts `[`, three messages of ten bytes, two commas and `]`.
        assert_eq!((len(5), len(23), len(33), len(34)), (Some(1), Some(2), Some(2), Some(3)));
    }

    fn sample_queue() -> Queue {
        let mut queue = Queue::default();
        for (index, (channel, ids)) in
            (1..).zip([("a", &[1, 2][..]), ("b", &[3, 4]), ("c", &[5]), ("a", &[6]), ("d", &[7])])
        {
            queue.push(index, messages(channel, ids), false, 0);
        }
        queue
    }

    fn ids(queue: &Queue, positions: impl IntoIterator<Item = usize>) -> Vec<i64> {
        positions
            .into_iter()
            .filter_map(|position| queue.single_batch(position, false))
            .map(|batch| batch.messages[0].id)
            .collect()
    }

    #[test]
    fn probes_are_the_oldest_messages_of_other_channels() {
        let mut queue = sample_queue();
        let channel_a = Arc::clone(&messages("a", &[1])[0].channel);
        queue.set_blocked(&channel_a, true);
        let probes = |count_max, round| ids(&queue, queue.probe_candidates(0, count_max, round));
        assert_eq!(
            (probes(2, 0), probes(2, 1), probes(9, 0), probes(9, 9)),
            (vec![3, 5], vec![7, 3], vec![3, 5, 7], vec![3, 5, 7])
        );
        let fallback = |round| ids(&queue, queue.fallback_probes(0, queue.first_in_channel(&channel_a), round));
        assert_eq!((fallback(0), fallback(1), fallback(3)), (vec![2, 3, 7], vec![4, 5, 7], vec![2, 3, 7]));
        assert!(Queue::default().probe_candidates(0, 3, 7).is_empty());
        assert!(queue.probe_candidates(1, 3, 0).is_empty());
    }

    #[test]
    fn blocked_channel_waits_while_others_continue() {
        let mut queue = sample_queue();
        let channel_a = Arc::clone(&messages("a", &[1])[0].channel);
        queue.set_blocked(&channel_a, true);
        queue.push(6, messages("b", &[8]), false, 0);
        queue.push(7, messages("a", &[9]), true, 0);
        assert_eq!((queue.message_count(), queue.unblocked_count(), queue.blocked_bytes()), (9, 5, 40));
        let batch = queue.next_batch(9, 1_000).expect("a batch");
        assert_eq!(batch.messages.iter().map(|message| message.id).collect::<Vec<_>>(), [3, 4, 5, 7, 8]);
        let positions = batch.positions;
        assert_eq!((queue.complete(&positions), queue.unblocked_count()), (None, 0), "the cursor waits");
        assert!(queue.next_batch(9, 1_000).is_none(), "{queue:?}");
        assert!(queue.items.len() <= 7, "{queue:?}");
        let first = queue.first_in_channel(&channel_a).expect("the blocked message is still queued");
        assert_eq!((ids(&queue, [first]), queue.complete(&[first])), (vec![1], None));
        queue.set_blocked(&channel_a, false);
        let rest = queue
            .next_batch(9, 1_000)
            .map(|batch| (batch.messages.iter().map(|message| message.id).collect::<Vec<_>>(), batch.positions));
        let (rest, positions) = rest.expect("the remaining messages form a batch");
        assert_eq!((rest, queue.blocked_bytes()), (vec![2, 6, 9], 0));
        assert_eq!((queue.complete(&positions), queue.message_count()), (Some(7), 0));
    }

    #[test]
    fn batches_by_key_and_keeps_changes_after_their_message() {
        let changes = |channel, ids| {
            messages(channel, ids)
                .into_iter()
                .map(|new| Message { batch_key: 1, change: MessageChange::Delete, ..new })
                .collect()
        };
        let mut queue = Queue::default();
        for (index, entry) in (1..).zip([
            changes("a", &[1]),
            messages("b", &[2]),
            changes("b", &[2]),
            messages("a", &[3]),
            changes("c", &[4]),
        ]) {
            queue.push(index, entry, false, 0);
        }
        assert_eq!(
            (ids(&queue, queue.probe_candidates(1, 9, 0)), ids(&queue, queue.fallback_probes(1, None, 0))),
            (vec![1, 4], vec![1, 4, 4])
        );
        let mut sent = Vec::new();
        while let Some((batch_key, positions)) = queue.next_batch(9, 1_000).map(|batch| (batch.key(), batch.positions))
        {
            sent.push((batch_key, ids(&queue, positions.clone()), queue.complete(&positions)));
        }
        assert_eq!(sent, [(1, vec![1, 4], Some(1)), (0, vec![2, 3], Some(2)), (1, vec![2], Some(5))]);
    }
}
