//! Queue of one channel group. Pure functions: no tasks, no clocks.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::oneshot;
use wk_raft::Proposed;

use super::pending::PendingAppend;
use crate::channel::command::{HEAD_BYTES, begin_append};
use crate::error::Refusal;
use crate::limits::{ENTRY_BYTES_CLOSE, ENTRY_BYTES_MAX, ENTRY_MESSAGES_CLOSE, QUEUE_BYTES_MAX, QUEUE_MESSAGES_MAX};

/// Messages for one channel, or a command, with the receiver of the result.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) frame: Bytes,
    pub(super) messages: usize,
    pub(super) owner: Owner,
}

/// Receiver of the result of an item.
#[derive(Debug)]
pub(super) enum Owner {
    /// An append request, and the index of the channel in it.
    Append(Arc<PendingAppend>, usize),
    /// The caller of a command. The frame of a command is a whole raft entry.
    Command(oneshot::Sender<Result<Proposed, Refusal>>),
}

impl Item {
    fn is_command(&self) -> bool {
        matches!(self.owner, Owner::Command(_))
    }
}

/// Queued items, oldest first.
#[derive(Debug, Default)]
pub(super) struct Queue {
    items: VecDeque<Item>,
    bytes: usize,
    messages: usize,
}

impl Queue {
    /// Adds an item, or returns it if the queue is full. An empty queue accepts an item of any size. Commands without messages are always accepted,
    /// because they are rare.
    pub(super) fn push(&mut self, item: Item) -> Result<(), Item> {
        let full = self.messages + item.messages > QUEUE_MESSAGES_MAX || self.bytes + item.frame.len() > QUEUE_BYTES_MAX;
        if full && !self.items.is_empty() && item.messages > 0 {
            return Err(item);
        }
        self.bytes += item.frame.len();
        self.messages += item.messages;
        self.items.push_back(item);
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Removes all items, to refuse them.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Item> {
        (self.bytes, self.messages) = (0, 0);
        std::mem::take(&mut self.items).into_iter()
    }

    /// Removes the items of the next entry. `None`: the queue is empty.
    pub(super) fn next(&mut self) -> Option<Next> {
        let mut count = 0;
        let mut bytes = 0;
        let mut messages = 0;
        for item in &self.items {
            let fits = HEAD_BYTES + bytes + item.frame.len() <= ENTRY_BYTES_MAX;
            let open = bytes < ENTRY_BYTES_CLOSE && messages < ENTRY_MESSAGES_CLOSE;
            if count > 0 && (!(fits && open) || item.is_command()) {
                break;
            }
            count += 1;
            bytes += item.frame.len();
            messages += item.messages;
            if item.is_command() {
                break;
            }
        }
        let items: Vec<Item> = self.items.drain(..count).collect();
        self.bytes -= bytes;
        self.messages -= messages;
        (!items.is_empty()).then_some(Next { items, bytes, messages })
    }
}

/// Items of the next raft entry, in order. They are taken from the queue first and copied into the entry later, so that the queue is not locked
/// during the copy.
#[derive(Debug)]
pub(super) struct Next {
    items: Vec<Item>,
    bytes: usize,
    messages: usize,
}

impl Next {
    /// Builds the entry. `version`: format version of an append command.
    pub(super) fn into_entry(self, version: u8, now_ms: i64) -> Entry {
        let Self { items, bytes, messages } = self;
        let command = match items.as_slice() {
            [only] if only.is_command() => only.frame.clone(),
            frames => {
                let mut command: BytesMut = begin_append(version, now_ms, bytes);
                frames.iter().for_each(|item| command.extend_from_slice(&item.frame));
                command.freeze()
            }
        };
        Entry { command, items, messages }
    }
}

/// A raft entry that is ready to be proposed.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) command: Bytes,
    pub(super) items: Vec<Item>,
    pub(super) messages: usize,
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::answer::{Answer, Standing};
    use crate::channel::command::VERSION;

    fn next(queue: &mut Queue) -> Option<Entry> {
        queue.next().map(|next| next.into_entry(VERSION, 1))
    }

    fn item(bytes: usize, messages: usize) -> Item {
        let (sender, _receiver) = mpsc::channel(1);
        let gauge = wk_telemetry::Metrics::new().gauge("wk_test_open", "Test.");
        let answer = Answer::new(1, sender.try_reserve_owned().expect("room"), gauge, Standing::default());
        Item { frame: vec![7; bytes].into(), messages, owner: Owner::Append(Arc::new(PendingAppend::new(1, answer)), 0) }
    }

    #[test]
    fn a_command_is_an_entry_of_its_own_behind_what_came_before() {
        let mut queue = Queue::default();
        queue.push(item(10, QUEUE_MESSAGES_MAX)).expect("room");
        let (done, _wait) = oneshot::channel();
        let command = Item { frame: Bytes::from_static(b"fence"), messages: 0, owner: Owner::Command(done) };
        queue.push(command).expect("a command always fits");
        assert_eq!(next(&mut queue).map(|entry| entry.messages), Some(QUEUE_MESSAGES_MAX));
        queue.push(item(10, 1)).expect("room");
        let entry = next(&mut queue).expect("the command");
        assert_eq!((&entry.command[..], entry.items.len()), (&b"fence"[..], 1));
        assert_eq!(next(&mut queue).map(|entry| entry.messages), Some(1));
        assert!(next(&mut queue).is_none());
    }

    #[test]
    fn entries_close_by_messages_and_bytes_and_keep_the_order() {
        let mut queue = Queue::default();
        for _ in 0..3 {
            queue.push(item(10, 200)).expect("room");
        }
        let entry = next(&mut queue).expect("work");
        assert_eq!((entry.items.len(), entry.messages, entry.command.len()), (2, 400, HEAD_BYTES + 20));
        assert_eq!(next(&mut queue).map(|entry| entry.messages), Some(200));
        assert!(next(&mut queue).is_none() && queue.is_empty());
        queue.push(item(ENTRY_BYTES_CLOSE, 1)).expect("room");
        queue.push(item(1, 1)).expect("room");
        assert_eq!(next(&mut queue).map(|entry| entry.items.len()), Some(1));
    }

    #[test]
    fn a_full_queue_gives_back_and_one_large_item_always_fits() {
        let mut queue = Queue::default();
        queue.push(item(ENTRY_BYTES_MAX - HEAD_BYTES, QUEUE_MESSAGES_MAX)).expect("an empty queue takes anything");
        assert!(queue.push(item(1, 1)).is_err());
        assert_eq!(next(&mut queue).map(|entry| entry.command.len()), Some(ENTRY_BYTES_MAX));
        assert_eq!(queue.drain().count(), 0);
    }
}
