//! Tracks the command messages that a device of level master has confirmed with a RECVACK. A confirmation covers only
//! its own command, because older ones may still wait (`docs/reference/semantics.md` §9).
//!
//! Each connection remembers its last commands, even after their resends have ended. Confirmations are batched, and
//! consecutive ones are written as one range. If a crash loses them, the user gets these commands again, with the same
//! ids.

use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::HashMap;
use wk_link::item::Deliver;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{Kinds, MergeMode};
use wk_types::channel::{CMD_SUFFIX, strip_cmd_suffix};
use wk_types::{ChannelKey, MessageId};
use wk_wire::Flags;

use super::retry::{AckKey, find_acked};
use crate::conversations::cluster::seq_to_u32;
use crate::conversations::rules;
use crate::limits::{COMMAND_ACK_BATCH_MS, COMMAND_ACKS_MAX, SENT_COMMANDS_MAX};

/// Stored command.
#[derive(Debug, Clone)]
pub struct CommandMessage {
    channel: Arc<ChannelKey>,
    seq: u32,
    id: MessageId,
}

impl CommandMessage {
    /// Command in a Deliver; `None` if the message is not stored in a command log.
    pub fn from_deliver(deliver: &Deliver<'_>) -> Option<Self> {
        let is_command = deliver.message_seq > 0
            && Flags::from_byte(deliver.message.flags).sync_once()
            && deliver.channel_id.ends_with(CMD_SUFFIX);
        if !is_command {
            return None;
        }
        Some(Self {
            channel: Arc::new(ChannelKey::new(deliver.channel_id, deliver.channel_type)),
            seq: seq_to_u32(deliver.message_seq),
            id: deliver.message.message_id,
        })
    }
}

/// Last commands that a connection got, oldest first. Most connections get none.
#[derive(Debug, Default)]
pub struct SentCommands(Option<Box<CommandQueue>>);

#[derive(Debug, Default)]
struct CommandQueue {
    commands: VecDeque<CommandMessage>,
}

impl SentCommands {
    /// Remembers a command. Above [`SENT_COMMANDS_MAX`], the oldest one is dropped.
    pub fn push(&mut self, command: &CommandMessage) {
        let commands = &mut self.0.get_or_insert_default().commands;
        if commands.len() == SENT_COMMANDS_MAX {
            commands.pop_front();
        }
        commands.push_back(command.clone());
    }

    /// Removes and returns the command that a RECVACK confirms.
    pub fn confirm(&mut self, key: AckKey) -> Option<CommandMessage> {
        let commands = &mut self.0.as_mut()?.commands;
        let index = find_acked(commands.iter().map(|command| (command.id, command.seq.into())), key)?;
        commands.remove(index)
    }

    /// Frees the memory that a burst has left.
    pub fn shrink(&mut self) {
        let Some(queue) = &mut self.0 else { return };
        if queue.commands.is_empty() {
            self.0 = None;
        } else {
            queue.commands.shrink_to(2 * queue.commands.len());
        }
    }
}

/// Consecutive commands of one channel that a user has confirmed.
#[derive(Debug, Clone)]
pub struct AckedRange {
    pub uid: Arc<str>,
    pub channel: Arc<ChannelKey>,
    pub seqs: pb::SeqRange,
}

impl AckedRange {
    /// Command that records the confirmation. It needs feature level 10.
    pub fn to_command(&self) -> pb::Command {
        let change = pb::ConversationChange { acked_commands: Some(self.seqs), ..Default::default() };
        rules::conversation_command(&self.uid, self.base_channel(), Kinds::Unspecified, MergeMode::AckCommands, change)
    }

    pub fn conversation_query(&self) -> pb::Query {
        let key = pb::ConversationKey { uid: self.uid.to_string(), channel: Some(self.base_channel()) };
        pb::Query { kind: Some(pb::query::Kind::Conversation(key)) }
    }

    /// COMPAT: below feature level 10, a conversation has only a position. It moves if no older command waits.
    pub fn to_position_command(&self, stored: &pb::Conversation) -> Option<pb::Command> {
        if self.seqs.first > stored.commands.saturating_add(1) {
            return None;
        }
        let change = pb::ConversationChange { commands: Some(self.seqs.last), ..Default::default() };
        Some(rules::conversation_command(
            &self.uid,
            self.base_channel(),
            Kinds::Unspecified,
            MergeMode::IfPresent,
            change,
        ))
    }

    fn base_channel(&self) -> pb::ChannelRef {
        pb::ChannelRef { id: strip_cmd_suffix(&self.channel.id).to_owned(), r#type: self.channel.kind.0.into() }
    }
}

/// Confirmations that are not written yet.
#[derive(Debug, Default)]
pub struct CommandAcks {
    ranges: Vec<AckedRange>,
    /// Index of the newest range of each user and channel.
    newest: HashMap<(Arc<str>, Arc<ChannelKey>), usize>,
    /// Time of the next write; 0: not set yet. Unit: monotonic ms.
    due_ms: u64,
}

impl CommandAcks {
    /// Records a command that a user has confirmed.
    pub fn add(&mut self, uid: &Arc<str>, command: CommandMessage) {
        let seqs = pb::SeqRange { first: command.seq, last: command.seq };
        self.insert(AckedRange { uid: Arc::clone(uid), channel: command.channel, seqs });
    }

    /// Above [`COMMAND_ACKS_MAX`] the range is not recorded, and the user gets its commands again.
    fn insert(&mut self, range: AckedRange) {
        let key = (Arc::clone(&range.uid), Arc::clone(&range.channel));
        let newest = self.newest.get(&key).and_then(|index| self.ranges.get_mut(*index));
        if let Some(newest) = newest
            && (newest.seqs.first..=newest.seqs.last.saturating_add(1)).contains(&range.seqs.first)
        {
            newest.seqs.last = newest.seqs.last.max(range.seqs.last);
        } else if self.ranges.len() < COMMAND_ACKS_MAX {
            self.newest.insert(key, self.ranges.len());
            self.ranges.push(range);
        }
    }

    /// Queues ranges again that could not be written.
    pub fn requeue(&mut self, ranges: Vec<AckedRange>) {
        for range in ranges {
            self.insert(range);
        }
    }

    /// Takes the ranges to write, once the batching time is over.
    pub fn take_due(&mut self, now_ms: u64) -> Option<Vec<AckedRange>> {
        if self.ranges.is_empty() {
            return None;
        }
        if self.due_ms == 0 {
            self.due_ms = now_ms.saturating_add(COMMAND_ACK_BATCH_MS);
        }
        if now_ms >= self.due_ms { Some(self.take()) } else { None }
    }

    /// Takes all ranges. Those of one user and channel are ascending, and do not touch.
    pub fn take(&mut self) -> Vec<AckedRange> {
        let mut unordered = std::mem::take(self).ranges;
        unordered.sort_unstable_by_key(|range| range.seqs.first);
        self.requeue(unordered);
        std::mem::take(self).ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wk_types::ChannelType;

    fn command(id: MessageId, channel_id: &str) -> CommandMessage {
        CommandMessage {
            channel: Arc::new(ChannelKey::new(channel_id, ChannelType::GROUP)),
            seq: u32::try_from(id).expect("small"),
            id,
        }
    }

    #[test]
    fn recent_commands_can_be_confirmed_once() {
        let mut sent = SentCommands::default();
        assert!(sent.confirm((1, 1)).is_none());
        for id in 1..=MessageId::try_from(SENT_COMMANDS_MAX).unwrap() + 8 {
            sent.push(&command(id, "g____cmd"));
        }
        assert!(sent.confirm((8, 8)).is_none(), "forgotten after {SENT_COMMANDS_MAX} others");
        assert_eq!(sent.confirm((9, 9)).map(|command| command.seq), Some(9));
        assert!(sent.confirm((9, 9)).is_none());
    }

    #[test]
    fn consecutive_confirmations_are_written_as_one_range() {
        let mut acks = CommandAcks::default();
        let uid = Arc::from("u1");
        let seqs = |ranges: &[AckedRange]| -> Vec<_> {
            ranges.iter().map(|range| range.seqs.first..=range.seqs.last).collect()
        };
        assert!(acks.take_due(5).is_none());
        for id in [7, 9, 3, 8] {
            acks.add(&uid, command(id, "g____cmd"));
        }
        assert!(acks.take_due(1_000).is_none());
        assert!(acks.take_due(1_000 + COMMAND_ACK_BATCH_MS - 1).is_none());
        let due = acks.take_due(1_000 + COMMAND_ACK_BATCH_MS).expect("a second has passed");
        assert_eq!(seqs(&due), [3..=3, 7..=9]);
        let stored = pb::Conversation { commands: 2, ..Default::default() };
        assert!(due[0].to_position_command(&stored).is_some());
        assert!(due[1].to_position_command(&stored).is_none(), "older commands wait");
        // The write failed, and a newer command was confirmed meanwhile.
        acks.add(&uid, command(10, "g____cmd"));
        acks.requeue(due);
        assert_eq!(seqs(&acks.take()), [3..=3, 7..=10]);
        assert!(acks.take_due(u64::MAX).is_none());
    }

    #[test]
    fn shrink_frees_confirmed_commands() {
        let mut sent = SentCommands::default();
        for id in 1..=200 {
            sent.push(&command(id, "g____cmd"));
        }
        for id in 1..200 {
            assert!(sent.confirm((id, 0)).is_some());
        }
        sent.shrink();
        assert!(sent.0.as_ref().unwrap().commands.capacity() < 10);
        assert!(sent.confirm((200, 0)).is_some());
        sent.shrink();
        assert!(sent.0.is_none());
    }
}
