//! Tracks the command messages that a device of level master has confirmed with a RECVACK. A confirmation advances the user's position in the command
//! log (`docs/protocol/semantics.md` §9).
//!
//! Each connection remembers its last commands, even after their resends have ended. Confirmations are batched and written once for each user
//! and log. If a crash loses them, the user gets these commands again, with the same ids.

use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::HashMap;
use wk_link::item::Deliver;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{How, Kinds};
use wk_types::channel::base_id;
use wk_types::{ChannelKey, MessageId};
use wk_wire::Flags;

use super::retry::{Name, find};
use crate::conversations::cluster::position;
use crate::conversations::rules;
use crate::limits::{COMMANDS_KEPT, CONFIRMED_AFTER_MS, CONFIRMED_MAX};

/// Stored command.
#[derive(Debug, Clone)]
pub struct Command {
    log: Arc<ChannelKey>,
    seq: u32,
    id: MessageId,
}

impl Command {
    /// Command in a Deliver; `None` if the message is no command, or is not stored.
    pub fn of(deliver: &Deliver<'_>) -> Option<Self> {
        let is_command = deliver.message_seq > 0 && Flags::from_byte(deliver.message.flags).sync_once();
        is_command.then(|| Self {
            log: Arc::new(ChannelKey::new(deliver.channel_id, deliver.channel_type)),
            seq: position(deliver.message_seq),
            id: deliver.message.message_id,
        })
    }
}

/// Last commands that a connection got, oldest first. Most connections get none.
#[derive(Debug, Default)]
pub struct Given(Option<Box<Last>>);

#[derive(Debug, Default)]
struct Last {
    commands: VecDeque<Command>,
}

impl Given {
    /// Remembers a command. Above [`COMMANDS_KEPT`], the oldest one is dropped.
    pub fn push(&mut self, command: &Command) {
        let given = &mut self.0.get_or_insert_default().commands;
        if given.len() == COMMANDS_KEPT {
            given.pop_front();
        }
        given.push_back(command.clone());
    }

    /// Removes and returns the command that a RECVACK confirms.
    pub fn confirm(&mut self, named: Name) -> Option<Command> {
        let given = &mut self.0.as_mut()?.commands;
        let at = find(given.iter().map(|command| (command.id, command.seq.into())), named)?;
        given.remove(at)
    }
}

/// User and log.
type CursorKey = (Arc<str>, Arc<ChannelKey>);

/// Positions to write to the cluster.
pub type Unwritten = Vec<(CursorKey, u32)>;

/// Confirmed positions that are not written yet.
#[derive(Debug, Default)]
pub struct Confirmed {
    positions: HashMap<CursorKey, u32>,
    /// Time of the next write; 0: not set yet. Unit: monotonic ms.
    due_ms: u64,
}

impl Confirmed {
    /// Notes a command that a user has confirmed. Above [`CONFIRMED_MAX`] it is not noted, and the user gets the command again.
    pub fn add(&mut self, uid: &Arc<str>, command: Command) {
        self.raise((Arc::clone(uid), command.log), command.seq);
    }

    fn raise(&mut self, place: CursorKey, seq: u32) {
        if self.positions.len() < CONFIRMED_MAX || self.positions.contains_key(&place) {
            let position = self.positions.entry(place).or_default();
            *position = (*position).max(seq);
        }
    }

    /// Queues positions again that could not be written.
    pub fn again(&mut self, positions: Unwritten) {
        positions.into_iter().for_each(|(place, seq)| self.raise(place, seq));
    }

    /// Takes the positions to write, once the batching time is over.
    pub fn due(&mut self, now_ms: u64) -> Option<Unwritten> {
        if self.positions.is_empty() {
            return None;
        }
        if self.due_ms == 0 {
            self.due_ms = now_ms.saturating_add(CONFIRMED_AFTER_MS);
        }
        (now_ms >= self.due_ms).then(|| self.take())
    }

    /// Takes all positions.
    pub fn take(&mut self) -> Unwritten {
        self.due_ms = 0;
        self.positions.drain().collect()
    }
}

/// Command that moves the position in a conversation. A user who has left the channel does not get the conversation back.
pub fn change(((uid, log), seq): &(CursorKey, u32)) -> pb::Command {
    let channel = pb::ChannelRef { id: base_id(&log.id).to_owned(), r#type: u32::from(log.kind.0) };
    let positions = match rules::of_log(&log.id) {
        Kinds::Commands => pb::ConversationChange { commands: Some(*seq), ..pb::ConversationChange::default() },
        // COMPAT: a client may send a command into the chat itself. Confirming it marks the chat as read up to this command.
        _ => pb::ConversationChange { read: Some(*seq), ..pb::ConversationChange::default() },
    };
    rules::change(uid, channel, Kinds::Unspecified, How::IfPresent, positions)
}

#[cfg(test)]
mod tests {
    use super::*;
    use wk_types::ChannelType;

    fn command(id: MessageId, log: &str) -> Command {
        Command { log: Arc::new(ChannelKey::new(log, ChannelType::GROUP)), seq: u32::try_from(id).expect("small"), id }
    }

    #[test]
    fn the_last_commands_can_be_confirmed_once() {
        let mut given = Given::default();
        assert!(given.confirm((1, 1)).is_none());
        for id in 1..=40 {
            given.push(&command(id, "g____cmd"));
        }
        assert!(given.confirm((8, 8)).is_none(), "forgotten after {COMMANDS_KEPT} others");
        assert_eq!(given.confirm((9, 9)).map(|command| command.seq), Some(9));
        assert!(given.confirm((9, 9)).is_none());
    }

    #[test]
    fn positions_are_gathered_and_written_once() {
        let (mut confirmed, uid) = (Confirmed::default(), Arc::from("u1"));
        assert!(confirmed.due(5).is_none());
        for id in [7, 9, 8] {
            confirmed.add(&uid, command(id, "g____cmd"));
        }
        confirmed.add(&uid, command(3, "g"));
        assert!(confirmed.due(1_000).is_none() && confirmed.due(1_000 + CONFIRMED_AFTER_MS - 1).is_none());
        let mut due = confirmed.due(1_000 + CONFIRMED_AFTER_MS).expect("a second has passed");
        due.sort_unstable();
        let row = |command: pb::Command| match command.change {
            Some(pb::command::Change::Conversation(c)) => (c.how(), c.channel.expect("a channel").id, c.read, c.commands),
            other => unreachable!("{other:?}"),
        };
        let rows: Vec<_> = due.iter().map(change).map(row).collect();
        assert_eq!(rows, [(How::IfPresent, "g".into(), Some(3), None), (How::IfPresent, "g".into(), None, Some(9))]);
        // The write failed, and a newer position was confirmed meanwhile.
        confirmed.add(&uid, command(11, "g____cmd"));
        confirmed.again(due);
        assert_eq!(confirmed.take().into_iter().map(|(_, seq)| seq).max(), Some(11));
        assert!(confirmed.due(u64::MAX).is_none());
    }
}
