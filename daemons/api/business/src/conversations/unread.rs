//! Counts the unread messages of a user (`docs/reference/semantics.md` §7.2). It uses only sequences, never clocks.

use wk_proto::cluster::v1::{Conversation, Head};

/// Position of a user in a channel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReadPosition {
    /// Newest sequence that was read.
    pub read_seq: u32,
    /// Newest sequence at the time when the conversation was deleted.
    pub deleted_seq: u32,
    /// Newest sequence at the time when the conversation was marked as unread.
    pub marked_seq: u32,
}

impl From<&Conversation> for ReadPosition {
    fn from(row: &Conversation) -> Self {
        Self { read_seq: row.read, deleted_seq: row.deleted, marked_seq: row.marked }
    }
}

impl ReadPosition {
    /// Number of messages above the floor that were not deleted. The floor is the highest sequence that
    /// was read, deleted, written by the user, or trimmed.
    pub fn unread_count(self, head: &Head) -> u32 {
        let floor = self.reported_read_seq(head).max(self.deleted_seq).max(head.first.saturating_sub(1));
        head.last.saturating_sub(floor).saturating_sub(head.missing_count)
    }

    /// Read position that is reported to clients. A user who writes a message has read those before it, unless
    /// the user has marked them as unread since.
    pub(crate) fn reported_read_seq(self, head: &Head) -> u32 {
        if head.last_sent_seq > self.marked_seq { self.read_seq.max(head.last_sent_seq) } else { self.read_seq }
    }

    /// Newest sequence that is hidden from the user.
    pub fn hidden_seq(self, head: &Head) -> u32 {
        self.deleted_seq.max(head.first.saturating_sub(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(first: u32, last: u32, own_seq: u32, deleted_count: u32) -> Head {
        Head { first, last, last_sent_seq: own_seq, missing_count: deleted_count, ..Head::default() }
    }

    #[test]
    fn unread_counts_from_the_highest_floor() {
        let position = |read_seq, deleted_seq| ReadPosition { read_seq, deleted_seq, marked_seq: 0 };
        assert_eq!(position(0, 0).unread_count(&head(1, 10, 0, 0)), 10);
        assert_eq!(position(4, 0).unread_count(&head(1, 10, 0, 0)), 6);
        assert_eq!(position(4, 7).unread_count(&head(1, 10, 0, 0)), 3);
        assert_eq!(position(4, 7).unread_count(&head(1, 10, 9, 0)), 1);
        assert_eq!(position(0, 0).unread_count(&head(8, 10, 0, 0)), 3);
        assert_eq!(position(4, 0).unread_count(&head(1, 10, 0, 2)), 4);
        assert_eq!(position(0, 0).unread_count(&head(0, 0, 0, 0)), 0);
        // Nothing is unread if the position is beyond the log, or if more messages were deleted than there are.
        assert_eq!(position(12, 0).unread_count(&head(1, 10, 0, 0)), 0);
        assert_eq!(position(9, 0).unread_count(&head(1, 10, 0, 5)), 0);
    }

    #[test]
    fn own_messages_count_as_read_but_deleted_do_not() {
        let position = ReadPosition { read_seq: 2, deleted_seq: 9, marked_seq: 0 };
        assert_eq!((position.reported_read_seq(&head(1, 10, 5, 0)), position.hidden_seq(&head(1, 10, 5, 0))), (5, 9));
        assert_eq!(position.hidden_seq(&head(11, 12, 0, 0)), 10);
    }
}
