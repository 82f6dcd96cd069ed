//! Tracks the command messages that a device of level master has confirmed with a RECVACK. A confirmation advances the
//! user's cursor in the command channel (`docs/reference/semantics.md` §9).
//!
//! Each connection remembers its last commands, even after their resends have ended. Confirmations are batched and
//! written once for each user and channel. If a crash loses them, the user gets these commands again, with the same
//! ids.

use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::HashMap;
use wk_link::item::Deliver;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{Kinds, MergeMode};
use wk_types::channel::strip_cmd_suffix;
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
    /// Command in a Deliver; `None` if the message is no command, or is not stored.
    pub fn from_deliver(deliver: &Deliver<'_>) -> Option<Self> {
        let is_command = deliver.message_seq > 0 && Flags::from_byte(deliver.message.flags).sync_once();
        is_command.then(|| Self {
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
}

/// User and channel.
type CursorKey = (Arc<str>, Arc<ChannelKey>);

/// Cursors to write to the cluster.
pub type CursorUpdates = Vec<(CursorKey, u32)>;

/// Confirmed cursors that are not written yet.
#[derive(Debug, Default)]
pub struct CommandAcks {
    cursors: HashMap<CursorKey, u32>,
    /// Time of the next write; 0: not set yet. Unit: monotonic ms.
    due_ms: u64,
}

impl CommandAcks {
    /// Records a command that a user has confirmed. Above [`COMMAND_ACKS_MAX`] it is not recorded, and the user gets
    /// the command again.
    pub fn add(&mut self, uid: &Arc<str>, command: CommandMessage) {
        self.advance((Arc::clone(uid), command.channel), command.seq);
    }

    fn advance(&mut self, key: CursorKey, seq: u32) {
        if self.cursors.len() < COMMAND_ACKS_MAX || self.cursors.contains_key(&key) {
            let cursor = self.cursors.entry(key).or_default();
            *cursor = (*cursor).max(seq);
        }
    }

    /// Queues cursors again that could not be written.
    pub fn requeue(&mut self, updates: CursorUpdates) {
        updates.into_iter().for_each(|(key, seq)| self.advance(key, seq));
    }

    /// Takes the cursors to write, once the batching time is over.
    pub fn take_due(&mut self, now_ms: u64) -> Option<CursorUpdates> {
        if self.cursors.is_empty() {
            return None;
        }
        if self.due_ms == 0 {
            self.due_ms = now_ms.saturating_add(COMMAND_ACK_BATCH_MS);
        }
        (now_ms >= self.due_ms).then(|| self.take())
    }

    /// Takes all cursors.
    pub fn take(&mut self) -> CursorUpdates {
        self.due_ms = 0;
        self.cursors.drain().collect()
    }
}

/// Command that moves the cursor in a conversation. A user who has left the channel does not get the conversation
/// back.
pub fn to_cluster_command(((uid, channel_key), seq): &(CursorKey, u32)) -> pb::Command {
    let channel =
        pb::ChannelRef { id: strip_cmd_suffix(&channel_key.id).to_owned(), r#type: u32::from(channel_key.kind.0) };
    let change = match rules::kinds_for_channel(&channel_key.id) {
        Kinds::Commands => pb::ConversationChange { commands: Some(*seq), ..pb::ConversationChange::default() },
        // COMPAT: a client may send a command into the chat itself. Confirming it marks the chat as read up to this
        // command.
        _ => pb::ConversationChange { read: Some(*seq), ..pb::ConversationChange::default() },
    };
    rules::conversation_command(uid, channel, Kinds::Unspecified, MergeMode::IfPresent, change)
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
        for id in 1..=40 {
            sent.push(&command(id, "g____cmd"));
        }
        assert!(sent.confirm((8, 8)).is_none(), "forgotten after {SENT_COMMANDS_MAX} others");
        assert_eq!(sent.confirm((9, 9)).map(|command| command.seq), Some(9));
        assert!(sent.confirm((9, 9)).is_none());
    }

    #[test]
    fn cursors_are_batched_and_written_once() {
        let (mut acks, uid) = (CommandAcks::default(), Arc::from("u1"));
        assert!(acks.take_due(5).is_none());
        for id in [7, 9, 8] {
            acks.add(&uid, command(id, "g____cmd"));
        }
        acks.add(&uid, command(3, "g"));
        assert!(acks.take_due(1_000).is_none() && acks.take_due(1_000 + COMMAND_ACK_BATCH_MS - 1).is_none());
        let mut due = acks.take_due(1_000 + COMMAND_ACK_BATCH_MS).expect("a second has passed");
        due.sort_unstable();
        let row = |command: pb::Command| match command.change {
            Some(pb::command::Change::Conversation(c)) => {
                (c.merge_mode(), c.channel.expect("a channel").id, c.read, c.commands)
            }
            other => unreachable!("{other:?}"),
        };
        let rows: Vec<_> = due.iter().map(to_cluster_command).map(row).collect();
        assert_eq!(
            rows,
            [(MergeMode::IfPresent, "g".into(), Some(3), None), (MergeMode::IfPresent, "g".into(), None, Some(9))]
        );
        // The write failed, and a newer position was confirmed meanwhile.
        acks.add(&uid, command(11, "g____cmd"));
        acks.requeue(due);
        assert_eq!(acks.take().into_iter().map(|(_, seq)| seq).max(), Some(11));
        assert!(acks.take_due(u64::MAX).is_none());
    }
}
