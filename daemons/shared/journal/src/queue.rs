//! Queue between the journal and a consumer, for one group. It does no I/O.
//!
//! A channel can be *held* (blocked): its messages stay in the queue while other channels continue. The cursor cannot move past a held message.

use std::collections::{HashSet, VecDeque};

use wk_proto::cluster::v1::{ChannelRef, MessageChange};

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
    /// Epoch of the feed in which the message was known to be current.
    epoch: u64,
}

/// Messages that are sent together.
#[derive(Debug)]
pub struct Batch<'a> {
    /// At least one message. They are in commit order, and all of one lane.
    pub messages: Vec<&'a Message>,
    /// True: send the batch over a separate connection, because its only message has already failed in a batch of its own.
    pub apart: bool,
    /// Positions of the messages in the queue.
    pub(crate) places: Vec<usize>,
    /// True when the batch has left out earlier or later messages because they belong to another lane.
    pub(crate) has_other_lanes: bool,
}

impl<'a> Batch<'a> {
    /// Creates a batch of these messages.
    pub fn of(messages: &'a [Message]) -> Self {
        Self { messages: messages.iter().collect(), apart: false, places: (0..messages.len()).collect(), has_other_lanes: false }
    }

    /// Lane of the messages.
    pub fn lane(&self) -> u8 {
        self.messages.first().map_or(0, |message| message.lane)
    }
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
    pub(crate) fn push(&mut self, index: u64, messages: Vec<Message>, held: bool, epoch: u64) {
        if let Some(before) = self.items.back_mut().filter(|item| item.index == index) {
            before.last = false;
        }
        self.messages += messages.len();
        if held {
            self.held += messages.len();
            self.held_bytes += messages.iter().map(|message| message.body.len()).sum::<usize>();
        }
        self.items.extend(messages.into_iter().map(|message| Item { index, last: false, message: Some(message), held, epoch }));
        match self.items.back_mut() {
            Some(item) if item.index == index => item.last = true,
            _ => self.items.push_back(Item { index, last: true, message: None, held: false, epoch }),
        }
    }

    /// Returns the next batch: the oldest messages of one lane within the limits. A single message may exceed the size limit. Held channels are left
    /// out, and so are messages behind one of their channel in another lane. `None`: there is nothing to send.
    pub(crate) fn batch(&self, messages_max: usize, bytes_max: usize) -> Option<Batch<'_>> {
        let lane = self.first_free()?.lane;
        let capacity = messages_max.min(self.free());
        let (mut messages, mut places, mut blocked) = (Vec::with_capacity(capacity), Vec::with_capacity(capacity), HashSet::new());
        // The sizes include brackets around the messages and commas between them.
        let mut bytes = 1;
        for (at, item) in self.items.iter().enumerate().filter(|(_, item)| !item.held) {
            let Some(message) = &item.message else { continue };
            if !messages.is_empty() && (messages.len() >= messages_max || bytes + message.body.len() + 1 > bytes_max) {
                break;
            }
            if message.lane != lane {
                blocked.insert(name(message));
            } else if blocked.is_empty() || !blocked.contains(&name(message)) {
                bytes += message.body.len() + 1;
                messages.push(message);
                places.push(at);
            }
        }
        Some(Batch { messages, apart: false, places, has_other_lanes: !blocked.is_empty() })
    }

    /// Removes messages that were taken, or given up. Returns the new cursor, if it moved.
    pub(crate) fn taken(&mut self, places: &[usize]) -> Option<u64> {
        places.iter().for_each(|at| self.replace(*at, None));
        self.skip_empty()
    }

    /// Replaces or removes the message at a position. All positions stay valid.
    pub(crate) fn replace(&mut self, at: usize, new: Option<Message>) {
        let Some(item) = self.items.get_mut(at) else { return };
        let Some(old) = item.message.take() else { return };
        self.messages -= usize::from(new.is_none());
        if item.held {
            self.held -= usize::from(new.is_none());
            self.held_bytes = self.held_bytes + new.as_ref().map_or(0, |new| new.body.len()) - old.body.len();
        }
        item.held &= new.is_some();
        item.message = new;
    }

    /// Returns the message at a position if it was read before this epoch, so that it may be outdated.
    pub(crate) fn outdated(&self, at: usize, epoch: u64) -> Option<&Message> {
        self.items.get(at).filter(|item| item.epoch < epoch)?.message.as_ref()
    }

    /// Records that the message at a position was current in this epoch.
    pub(crate) fn confirm(&mut self, at: usize, epoch: u64) {
        if let Some(item) = self.items.get_mut(at) {
            item.epoch = epoch;
        }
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

    /// Identifies the message at a position: the index of its entry, and its sequence number. Unlike the position, this never changes.
    pub(crate) fn identity(&self, at: usize) -> Option<(u64, u64)> {
        let item = self.items.get(at)?;
        Some((item.index, item.message.as_ref()?.seq))
    }

    /// Returns the positions of up to `most` messages with which to test the consumer after a failure.
    /// Each is the oldest of a channel that is not held. Each `round` selects different channels.
    pub(crate) fn others(&self, lane: u8, most: usize, round: usize) -> Vec<usize> {
        let (mut seen, mut firsts) = (HashSet::new(), Vec::new());
        for (at, item) in self.items.iter().enumerate().filter(|(_, item)| !item.held) {
            let Some(message) = &item.message else { continue };
            if seen.insert(name(message)) && message.lane == lane {
                firsts.push(at);
            }
        }
        let skipped = (round * most) % firsts.len().max(1);
        firsts.iter().cycle().skip(skipped).take(most.min(firsts.len())).copied().collect()
    }

    /// Like [`Self::others`], but ignores the order within channels and skips the position `but`. A change still never overtakes its message.
    /// Returns two messages, which advance with each `round`, and the newest one, which may be accepted even if many older ones are refused.
    pub(crate) fn any(&self, lane: u8, but: Option<usize>, round: usize) -> Vec<usize> {
        let mut seen = HashSet::new();
        let is_meant = |(at, item): (usize, &Item)| {
            let message = item.message.as_ref()?;
            let is_first = seen.insert(message.id) || message.change == MessageChange::Unspecified;
            (is_first && Some(at) != but && message.lane == lane).then_some(at)
        };
        let all: Vec<usize> = self.items.iter().enumerate().filter_map(is_meant).collect();
        let next = all.iter().skip(2 * round % all.len().max(1)).take(2);
        next.chain(all.last()).copied().collect()
    }

    /// Creates a batch of one message.
    pub(crate) fn single(&self, at: usize, apart: bool) -> Option<Batch<'_>> {
        let message = self.items.get(at)?.message.as_ref()?;
        Some(Batch { messages: vec![message], apart, places: vec![at], has_other_lanes: false })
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

/// Identifies the channel of a message.
fn name(message: &Message) -> (&str, u32) {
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
            lane: 0,
            body: vec![0; 10].into(),
            change: MessageChange::Unspecified,
            version: 0,
        };
        ids.iter().map(message).collect()
    }

    /// One entry can hold messages of two channels. Taking the first one must not skip the second.
    #[test]
    fn an_index_is_done_when_all_its_channels_are() {
        let mut queue = Queue::default();
        queue.push(5, messages("a", &[1, 2]), false, 0);
        queue.push(5, messages("b", &[3]), false, 0);
        queue.push(5, Vec::new(), false, 0);
        queue.push(6, messages("a", &[4]), false, 0);
        let places = queue.batch(2, 100).map(|batch| batch.places).expect("a batch");
        assert_eq!(queue.taken(&places), None);
        let places = queue.batch(1, 100).map(|batch| batch.places).expect("a batch");
        assert_eq!(queue.taken(&places), Some(5));
    }

    #[test]
    fn a_batch_has_a_bound_of_bytes_but_for_one_message() {
        let mut queue = Queue::default();
        queue.push(1, messages("a", &[1, 2, 3]), false, 0);
        let len = |bytes| queue.batch(9, bytes).map(|batch| batch.messages.len());
        // The size limit counts `[`, three messages of ten bytes, two commas and `]`.
        assert_eq!((len(5), len(23), len(33), len(34)), (Some(1), Some(2), Some(2), Some(3)));
    }

    fn filled() -> Queue {
        let mut queue = Queue::default();
        for (index, (channel, ids)) in (1..).zip([("a", &[1, 2][..]), ("b", &[3, 4]), ("c", &[5]), ("a", &[6]), ("d", &[7])]) {
            queue.push(index, messages(channel, ids), false, 0);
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
        queue.push(6, messages("b", &[8]), false, 0);
        queue.push(7, messages("a", &[9]), true, 0);
        assert_eq!((queue.messages(), queue.free(), queue.held_bytes()), (9, 5, 40));
        let batch = queue.batch(9, 1_000).expect("a batch");
        assert_eq!(batch.messages.iter().map(|message| message.id).collect::<Vec<_>>(), [3, 4, 5, 7, 8]);
        let places = batch.places;
        assert_eq!((queue.taken(&places), queue.free()), (None, 0), "the cursor waits");
        assert!(queue.batch(9, 1_000).is_none() && queue.items.len() <= 7, "{queue:?}");
        let first = queue.first_of(&a).expect("it waits");
        assert_eq!((ids(&queue, [first]), queue.taken(&[first])), (vec![1], None));
        queue.hold(&a, false);
        let rest = queue.batch(9, 1_000).map(|batch| (batch.messages.iter().map(|message| message.id).collect::<Vec<_>>(), batch.places));
        let (rest, places) = rest.expect("they go on");
        assert_eq!((rest, queue.held_bytes()), (vec![2, 6, 9], 0));
        assert_eq!((queue.taken(&places), queue.messages()), (Some(7), 0));
    }

    #[test]
    fn lanes_are_batched_across_channels_and_a_change_never_overtakes_its_message() {
        let changes = |channel, ids| {
            messages(channel, ids).into_iter().map(|new| Message { lane: 1, change: MessageChange::Delete, ..new }).collect()
        };
        let mut queue = Queue::default();
        for (index, entry) in
            (1..).zip([changes("a", &[1]), messages("b", &[2]), changes("b", &[2]), messages("a", &[3]), changes("c", &[4])])
        {
            queue.push(index, entry, false, 0);
        }
        assert_eq!((ids(&queue, queue.others(1, 9, 0)), ids(&queue, queue.any(1, None, 0))), (vec![1, 4], vec![1, 4, 4]));
        let mut sent = Vec::new();
        while let Some((lane, places)) = queue.batch(9, 1_000).map(|batch| (batch.lane(), batch.places)) {
            sent.push((lane, ids(&queue, places.clone()), queue.taken(&places)));
        }
        assert_eq!(sent, [(1, vec![1, 4], Some(1)), (0, vec![2, 3], Some(2)), (1, vec![2], Some(5))]);
    }
}
