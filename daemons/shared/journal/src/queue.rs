//! Queue between the journal and a consumer, for one group. It does no I/O.
//!
//! A channel can be *held* (blocked): its messages stay in the queue while other channels continue. The cursor cannot move past a held message.

use std::collections::{HashSet, VecDeque};

use wk_proto::cluster::v1::ChannelRef;

use crate::consumer::Message;

/// One message, or a placeholder for entries without messages to send.
#[derive(Debug)]
struct Item {
    /// Index of the entry.
    index: u64,
    /// True for the last item with this index. When it is done, the cursor may move to the index.
    last: bool,
    /// `None`: there is nothing to send.
    message: Option<Message>,
    /// True when the channel of the message is held.
    held: bool,
}

/// Messages that are sent together.
#[derive(Debug)]
pub struct Batch<'a> {
    /// At least one message. They are in commit order, and all of one lane.
    pub messages: Vec<&'a Message>,
    /// True: send the batch over a separate connection, because its only message has already failed in a batch of its own.
    pub apart: bool,
    /// Number of queue items that the batch covers, including held ones between its messages.
    items: usize,
}

impl<'a> Batch<'a> {
    /// Creates a batch of these messages.
    pub fn of(messages: &'a [Message]) -> Self {
        Self { messages: messages.iter().collect(), apart: false, items: messages.len() }
    }

    /// Lane of the messages.
    pub fn lane(&self) -> u8 {
        self.messages.first().map_or(0, |message| message.lane)
    }

    pub(crate) fn size(&self) -> Size {
        Size { messages: self.messages.len(), items: self.items }
    }
}

/// Part of the queue that a batch covers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Size {
    pub(crate) messages: usize,
    items: usize,
}

/// Messages of one group in commit order.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    items: VecDeque<Item>,
    messages: usize,
    /// Number of messages in held channels, and the size of their bodies.
    held: usize,
    held_bytes: usize,
}

impl Queue {
    /// Number of messages that are not taken yet.
    pub(crate) fn messages(&self) -> usize {
        self.messages
    }

    /// Number of messages whose channel is not held.
    pub(crate) fn free(&self) -> usize {
        self.messages - self.held
    }

    /// Size of the messages whose channel is held. Unit: bytes.
    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Returns the oldest message, with the index of its entry.
    pub(crate) fn front(&self) -> Option<(u64, &Message)> {
        self.items.iter().find_map(|item| Some((item.index, item.message.as_ref()?)))
    }

    /// Returns the oldest message whose channel is not held.
    pub(crate) fn first_free(&self) -> Option<&Message> {
        self.items.iter().filter(|item| !item.held).find_map(|item| item.message.as_ref())
    }

    /// Adds an entry with the messages that its consumer wants. Entries of several channels may have the same index.
    pub(crate) fn push(&mut self, index: u64, messages: Vec<Message>, held: bool) {
        if let Some(before) = self.items.back_mut().filter(|item| item.index == index) {
            before.last = false;
        }
        self.messages += messages.len();
        if held {
            self.held += messages.len();
            self.held_bytes += messages.iter().map(|message| message.body.len()).sum::<usize>();
        }
        self.items.extend(messages.into_iter().map(|message| Item { index, last: false, message: Some(message), held }));
        match self.items.back_mut() {
            Some(item) if item.index == index => item.last = true,
            _ => self.items.push_back(Item { index, last: true, message: None, held: false }),
        }
    }

    /// Returns the next batch: the longest run of messages of one lane within the limits. A single message may exceed the size limit. Held channels
    /// are left out. `None`: there is nothing to send.
    pub(crate) fn batch(&self, messages_max: usize, bytes_max: usize) -> Option<Batch<'_>> {
        let lane = self.first_free()?.lane;
        // The sizes include brackets around the messages and commas between them.
        let mut messages = Vec::with_capacity(messages_max.min(self.free()));
        let mut items = 0;
        let mut bytes = 1;
        for item in &self.items {
            if let Some(message) = item.message.as_ref().filter(|_| !item.held) {
                bytes += message.body.len() + 1;
                let full = messages.len() >= messages_max || bytes > bytes_max;
                if !messages.is_empty() && full || message.lane != lane {
                    break;
                }
                messages.push(message);
            }
            items += 1;
        }
        Some(Batch { messages, apart: false, items })
    }

    /// Removes a batch that was taken. Returns the new cursor, if it moved.
    pub(crate) fn taken(&mut self, size: Size) -> Option<u64> {
        self.messages = self.messages.saturating_sub(size.messages);
        if self.held == 0 {
            return self.drop_front(size.items);
        }
        for item in self.items.iter_mut().take(size.items).filter(|item| !item.held) {
            item.message = None;
        }
        self.skip_empty()
    }

    /// Holds a channel, or releases it.
    pub(crate) fn hold(&mut self, channel: &ChannelRef, held: bool) {
        let (mut messages, mut bytes) = (0, 0);
        for item in self.items.iter_mut().filter(|item| item.held != held) {
            if let Some(message) = item.message.as_ref().filter(|message| *message.channel == *channel) {
                (messages, bytes) = (messages + 1, bytes + message.body.len());
                item.held = held;
            }
        }
        (self.held, self.held_bytes) =
            if held { (self.held + messages, self.held_bytes + bytes) } else { (self.held - messages, self.held_bytes - bytes) };
    }

    /// Position of the oldest message of a channel.
    pub(crate) fn first_of(&self, channel: &ChannelRef) -> Option<usize> {
        self.items.iter().position(|item| item.message.as_ref().is_some_and(|message| *message.channel == *channel))
    }

    /// Returns the positions of up to `most` messages with which to test the consumer after a failure.
    /// Each is the oldest of a channel that is not held. Each `round` selects different channels.
    pub(crate) fn others(&self, lane: u8, most: usize, round: usize) -> Vec<usize> {
        let (mut seen, mut firsts) = (HashSet::new(), Vec::new());
        for (at, item) in self.items.iter().enumerate().filter(|(_, item)| !item.held) {
            let Some(message) = item.message.as_ref().filter(|message| message.lane == lane) else { continue };
            if seen.insert((&message.channel.id, message.channel.r#type)) {
                firsts.push(at);
            }
        }
        let skipped = (round * most) % firsts.len().max(1);
        firsts.iter().cycle().skip(skipped).take(most.min(firsts.len())).copied().collect()
    }

    /// Like [`Self::others`], but ignores the order within channels and skips the position `but`.
    /// Returns two messages, which advance with each `round`, and the newest one, which may be accepted even if many older ones are refused.
    pub(crate) fn any(&self, lane: u8, but: Option<usize>, round: usize) -> Vec<usize> {
        let is_meant = |(at, item): (usize, &Item)| (Some(at) != but && item.message.as_ref()?.lane == lane).then_some(at);
        let all: Vec<usize> = self.items.iter().enumerate().filter_map(is_meant).collect();
        let next = all.iter().skip(2 * round % all.len().max(1)).take(2);
        next.chain(all.last()).copied().collect()
    }

    /// Creates a batch of one message.
    pub(crate) fn single(&self, at: usize, apart: bool) -> Option<Batch<'_>> {
        let message = self.items.get(at)?.message.as_ref()?;
        Some(Batch { messages: vec![message], apart, items: 1 })
    }

    /// Removes a message that was taken out of order, or given up. Returns the new cursor, if it moved.
    pub(crate) fn taken_early(&mut self, at: usize) -> Option<u64> {
        let item = self.items.get_mut(at)?;
        let message = item.message.take()?;
        self.messages -= 1;
        if std::mem::take(&mut item.held) {
            self.held -= 1;
            self.held_bytes -= message.body.len();
        }
        self.skip_empty()
    }

    /// Removes placeholders from the front. Returns the new cursor, if it moved.
    pub(crate) fn skip_empty(&mut self) -> Option<u64> {
        let empty = self.items.iter().take_while(|item| item.message.is_none()).count();
        let moved = self.drop_front(empty);
        if self.held > 0 {
            self.join_empty();
        }
        moved
    }

    /// Merges consecutive placeholders behind a held message into one.
    fn join_empty(&mut self) {
        let mut joined: VecDeque<Item> = VecDeque::with_capacity(self.messages + self.held + 1);
        for item in self.items.drain(..) {
            match joined.back_mut().filter(|before| before.message.is_none() && item.message.is_none()) {
                Some(before) if item.last || !before.last => *before = item,
                // An item of an incomplete entry does not move the cursor, so it can be dropped.
                Some(_) => {}
                None => joined.push_back(item),
            }
        }
        self.items = joined;
    }

    fn drop_front(&mut self, items: usize) -> Option<u64> {
        let gone = self.items.drain(..items.min(self.items.len()));
        gone.filter(|item| item.last).last().map(|item| item.index)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use wk_proto::cluster::v1::ChannelRef;

    use super::*;

    fn messages(channel: &str, ids: &[i64]) -> Vec<Message> {
        let channel = Arc::new(ChannelRef { id: channel.into(), r#type: 2 });
        let message =
            |id: &i64| Message { channel: Arc::clone(&channel), seq: 1, id: *id, timestamp_s: 1, lane: 0, body: vec![0; 10].into() };
        ids.iter().map(message).collect()
    }

    /// One entry can hold messages of two channels. Taking the first one must not skip the second.
    #[test]
    fn an_index_is_done_when_all_its_channels_are() {
        let mut queue = Queue::default();
        queue.push(5, messages("a", &[1, 2]), false);
        queue.push(5, messages("b", &[3]), false);
        queue.push(5, Vec::new(), false);
        queue.push(6, messages("a", &[4]), false);
        let size = queue.batch(2, 100).map(|batch| batch.size()).expect("a batch");
        assert_eq!(queue.taken(size), None);
        let size = queue.batch(1, 100).map(|batch| batch.size()).expect("a batch");
        assert_eq!(queue.taken(size), Some(5));
    }

    #[test]
    fn a_batch_has_a_bound_of_bytes_but_for_one_message() {
        let mut queue = Queue::default();
        queue.push(1, messages("a", &[1, 2, 3]), false);
        let len = |bytes| queue.batch(9, bytes).map(|batch| batch.messages.len());
        // The size limit counts `[`, three messages of ten bytes, two commas and `]`.
        assert_eq!((len(5), len(23), len(33), len(34)), (Some(1), Some(2), Some(2), Some(3)));
    }

    fn filled() -> Queue {
        let mut queue = Queue::default();
        for (index, (channel, ids)) in (1..).zip([("a", &[1, 2][..]), ("b", &[3, 4]), ("c", &[5]), ("a", &[6]), ("d", &[7])]) {
            queue.push(index, messages(channel, ids), false);
        }
        queue
    }

    fn ids(queue: &Queue, places: impl IntoIterator<Item = usize>) -> Vec<i64> {
        places.into_iter().filter_map(|at| queue.single(at, false)).map(|batch| batch.messages[0].id).collect()
    }

    #[test]
    fn others_are_the_first_of_their_channels() {
        let mut queue = filled();
        let a = Arc::clone(&messages("a", &[1])[0].channel);
        queue.hold(&a, true);
        let others = |most, round| ids(&queue, queue.others(0, most, round));
        assert_eq!((others(2, 0), others(2, 1), others(9, 0), others(9, 9)), (vec![3, 5], vec![7, 3], vec![3, 5, 7], vec![3, 5, 7]));
        let any = |round| ids(&queue, queue.any(0, queue.first_of(&a), round));
        assert_eq!((any(0), any(1), any(3)), (vec![2, 3, 7], vec![4, 5, 7], vec![2, 3, 7]));
        assert!(Queue::default().others(0, 3, 7).is_empty() && queue.others(1, 3, 0).is_empty());
    }

    #[test]
    fn a_held_channel_waits_in_its_place_and_the_others_go_on() {
        let mut queue = filled();
        let a = Arc::clone(&messages("a", &[1])[0].channel);
        queue.hold(&a, true);
        queue.push(6, messages("b", &[8]), false);
        queue.push(7, messages("a", &[9]), true);
        assert_eq!((queue.messages(), queue.free(), queue.held_bytes()), (9, 5, 40));
        let batch = queue.batch(9, 1_000).expect("a batch");
        assert_eq!(batch.messages.iter().map(|message| message.id).collect::<Vec<_>>(), [3, 4, 5, 7, 8]);
        let size = batch.size();
        assert_eq!((queue.taken(size), queue.free()), (None, 0), "the cursor waits");
        assert!(queue.batch(9, 1_000).is_none() && queue.items.len() <= 7, "{queue:?}");
        let first = queue.first_of(&a).expect("it waits");
        assert_eq!((ids(&queue, [first]), queue.taken_early(first)), (vec![1], None));
        queue.hold(&a, false);
        let rest = queue.batch(9, 1_000).map(|batch| (batch.messages.iter().map(|message| message.id).collect::<Vec<_>>(), batch.size()));
        let (rest, size) = rest.expect("they go on");
        assert_eq!((rest, queue.held_bytes()), (vec![2, 6, 9], 0));
        assert_eq!((queue.taken(size), queue.messages()), (Some(7), 0));
    }
}
