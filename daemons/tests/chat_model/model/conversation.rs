//! Positions of one user in one chat.

use super::Log;
use crate::steps::{Badge, ConversationChange, User};

#[derive(Clone, Copy, Default)]
pub(super) struct Conversation {
    pub(super) read_seq: usize,
    pub(super) deleted_seq: usize,
    /// Newest own message since the chat was last marked as unread.
    pub(super) written_seq: usize,
    /// Newest message that others see as read.
    pub(super) receipt_seq: usize,
    pub(super) joined_seq: usize,
}

impl Conversation {
    pub(super) fn unread(&self, log: &Log) -> usize {
        counted_seqs(log, self.floor()).count()
    }

    pub(super) fn first_mention(&self, log: &Log, user: User) -> Option<usize> {
        let mentions = log.messages.iter().filter(|message| message.sender != user && message.mention.includes(user));
        mentions.map(|message| message.seq).find(|seq| *seq > self.floor())
    }

    fn floor(&self) -> usize {
        self.read_seq.max(self.deleted_seq).max(self.written_seq)
    }

    pub(super) fn read_to(&mut self, seq: usize) {
        self.read_seq = self.read_seq.max(seq);
        self.receipt_seq = self.receipt_seq.max(seq);
    }

    pub(super) fn write(&mut self, seq: usize) {
        self.written_seq = seq;
        self.receipt_seq = seq;
    }

    pub(super) fn apply(&mut self, change: ConversationChange, log: &Log) {
        use ConversationChange::{ClearUnread, Delete, MarkUnread, ReadAllBut, SetUnread};
        match change {
            Delete => self.deleted_seq = log.last_seq,
            ClearUnread | SetUnread(0) | MarkUnread(0) => self.read_to(log.last_seq),
            ReadAllBut(count) => self.read_to(log.last_seq.saturating_sub(count)),
            SetUnread(count) | MarkUnread(count) => {
                let seq = counted_seqs(log, 0).nth(count - 1).map_or(log.cleared_seq, |seq| seq - 1);
                if change == MarkUnread(count) && seq < self.read_seq.max(self.written_seq) {
                    self.read_seq = seq;
                    self.written_seq = 0;
                } else {
                    self.read_to(seq);
                }
            }
        }
    }
}

/// Sequences above `floor` that can count as unread, newest first.
fn counted_seqs(log: &Log, floor: usize) -> impl Iterator<Item = usize> {
    let messages = log.messages.iter().rev().take_while(move |message| message.seq > floor);
    messages.filter(|message| message.badge == Badge::RedDot).map(|message| message.seq)
}
