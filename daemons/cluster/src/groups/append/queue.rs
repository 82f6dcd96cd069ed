//! Queue of one channel group. Pure functions: no tasks, no clocks.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::oneshot;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::messages::command::{HEADER_BYTES, begin_append};
use wk_raft::AppliedProposal;

use super::pending::PendingAppend;
use crate::limits::{ENTRY_BYTES_MAX, ENTRY_BYTES_TARGET, ENTRY_MESSAGES_TARGET, QUEUE_BYTES_MAX, QUEUE_MESSAGES_MAX};

/// Messages for one channel, or a command, with the receiver of the result.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) frame: Bytes,
    pub(super) message_count: usize,
    pub(super) reply_to: ReplyTo,
}

/// Receiver of the result of an item.
#[derive(Debug)]
pub(super) enum ReplyTo {
    /// An append request, and the index of the channel in it.
    Append(Arc<PendingAppend>, usize),
    /// The caller of a command. The frame of a command is a whole raft entry.
    Command(oneshot::Sender<Result<AppliedProposal, RequestRefusal>>),
}

impl Item {
    fn is_command(&self) -> bool {
        matches!(self.reply_to, ReplyTo::Command(_))
    }
}

/// Queued items, oldest first.
#[derive(Debug, Default)]
pub(super) struct Queue {
    items: VecDeque<Item>,
    bytes: usize,
    message_count: usize,
}

impl Queue {
    /// Adds an item, or returns it if the queue is full. An empty queue accepts an item of any size. Commands without
    /// messages are always accepted, because they are rare.
    pub(super) fn push(&mut self, item: Item) -> Result<(), Item> {
        let full = self.message_count + item.message_count > QUEUE_MESSAGES_MAX
            || self.bytes + item.frame.len() > QUEUE_BYTES_MAX;
        if full && !self.items.is_empty() && item.message_count > 0 {
            return Err(item);
        }
        self.bytes += item.frame.len();
        self.message_count += item.message_count;
        self.items.push_back(item);
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Removes all items, to refuse them.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Item> {
        (self.bytes, self.message_count) = (0, 0);
        std::mem::take(&mut self.items).into_iter()
    }

    /// Removes the items of the next entry. `None`: the queue is empty.
    pub(super) fn pop_entry_items(&mut self) -> Option<EntryItems> {
        let mut count = 0;
        let mut bytes = 0;
        let mut message_count = 0;
        for item in &self.items {
            let fits = HEADER_BYTES + bytes + item.frame.len() <= ENTRY_BYTES_MAX;
            let is_below_target = bytes < ENTRY_BYTES_TARGET && message_count < ENTRY_MESSAGES_TARGET;
            if count > 0 && (!(fits && is_below_target) || item.is_command()) {
                break;
            }
            count += 1;
            bytes += item.frame.len();
            message_count += item.message_count;
            if item.is_command() {
                break;
            }
        }
        let items: Vec<Item> = self.items.drain(..count).collect();
        self.bytes -= bytes;
        self.message_count -= message_count;
        if items.is_empty() {
            return None;
        }
        Some(EntryItems { items, bytes, message_count })
    }
}

/// Items of the next raft entry, in order. They are taken from the queue first and copied into the entry later, so that
/// the queue is not locked during the copy.
#[derive(Debug)]
pub(super) struct EntryItems {
    items: Vec<Item>,
    bytes: usize,
    message_count: usize,
}

impl EntryItems {
    /// Builds the entry. `version`: format version of an append command.
    pub(super) fn into_entry(self, version: u8, now_ms: i64) -> PreparedEntry {
        let Self { items, bytes, message_count } = self;
        let command = match items.as_slice() {
            [only] if only.is_command() => only.frame.clone(),
            append_items => {
                let mut command: BytesMut = begin_append(version, now_ms, bytes);
                append_items.iter().for_each(|item| command.extend_from_slice(&item.frame));
                command.freeze()
            }
        };
        PreparedEntry { command, items, message_count }
    }
}

/// A raft entry that is ready to be proposed.
#[derive(Debug)]
pub(super) struct PreparedEntry {
    pub(super) command: Bytes,
    pub(super) items: Vec<Item>,
    pub(super) message_count: usize,
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use wk_cluster_state::messages::command::BASE_VERSION;

    use super::*;
    use crate::response::{NodeStatus, PendingResponse};

    fn next_entry(queue: &mut Queue) -> Option<PreparedEntry> {
        queue.pop_entry_items().map(|items| items.into_entry(BASE_VERSION, 1))
    }

    fn item(bytes: usize, message_count: usize) -> Item {
        let (sender, _receiver) = mpsc::channel(1);
        let gauge = wk_telemetry::Metrics::new().gauge("wk_test_open", "Test.");
        let response = PendingResponse::new(1, sender.try_reserve_owned().expect("room"), gauge, NodeStatus::default());
        Item {
            frame: vec![7; bytes].into(),
            message_count,
            reply_to: ReplyTo::Append(Arc::new(PendingAppend::new(1, response)), 0),
        }
    }

    #[test]
    fn command_gets_its_own_entry_in_queue_order() {
        let mut queue = Queue::default();
        queue.push(item(10, QUEUE_MESSAGES_MAX)).expect("room");
        let (result_tx, _result_rx) = oneshot::channel();
        let command =
            Item { frame: Bytes::from_static(b"fence"), message_count: 0, reply_to: ReplyTo::Command(result_tx) };
        queue.push(command).expect("a command always fits");
        assert_eq!(next_entry(&mut queue).map(|entry| entry.message_count), Some(QUEUE_MESSAGES_MAX));
        queue.push(item(10, 1)).expect("room");
        let entry = next_entry(&mut queue).expect("the command");
        assert_eq!((&entry.command[..], entry.items.len()), (&b"fence"[..], 1));
        assert_eq!(next_entry(&mut queue).map(|entry| entry.message_count), Some(1));
        assert!(next_entry(&mut queue).is_none());
    }

    #[test]
    fn entries_split_by_message_count_and_size() {
        let mut queue = Queue::default();
        for _ in 0..3 {
            queue.push(item(10, 200)).expect("room");
        }
        let entry = next_entry(&mut queue).expect("work");
        assert_eq!((entry.items.len(), entry.message_count, entry.command.len()), (2, 400, HEADER_BYTES + 20));
        assert_eq!(next_entry(&mut queue).map(|entry| entry.message_count), Some(200));
        assert!(next_entry(&mut queue).is_none());
        assert!(queue.is_empty());
        queue.push(item(ENTRY_BYTES_TARGET, 1)).expect("room");
        queue.push(item(1, 1)).expect("room");
        assert_eq!(next_entry(&mut queue).map(|entry| entry.items.len()), Some(1));
    }

    #[test]
    fn full_queue_refuses_and_empty_queue_takes_any_size() {
        let mut queue = Queue::default();
        queue.push(item(ENTRY_BYTES_MAX - HEADER_BYTES, QUEUE_MESSAGES_MAX)).expect("an empty queue accepts any size");
        assert!(queue.push(item(1, 1)).is_err());
        assert_eq!(next_entry(&mut queue).map(|entry| entry.command.len()), Some(ENTRY_BYTES_MAX));
        assert_eq!(queue.drain().count(), 0);
    }
}
