//! Conversations of users: format of their rows, and the effect of a change on a row.
//!
//! Positions are merged by maximum, so position changes may arrive in any order, and more than once. Only joining and leaving reset a position.

use bytes::BytesMut;
use wk_link::codec::Body;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{How, Kinds};
use wk_store::StoreError;

use crate::channel::rows::decode_version;

const CHAT: u8 = Kinds::Chat as u8;
const COMMANDS: u8 = Kinds::Commands as u8;

const VERSION: u8 = 1;
/// Version of rows with [`ConversationRow::seen`] and [`ConversationRow::joined`]. Used only if version 1 cannot hold the row.
const RECEIPTS_VERSION: u8 = 2;

/// Value of a conversation's row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConversationRow {
    /// Flags of [`Kinds`].
    pub kinds: u8,
    /// Sequence number up to which messages do not count as unread. It also moves when the user is added to the channel.
    pub read: u32,
    /// Sequence number that the user has reported as read, for read receipts.
    pub seen: u32,
    /// Last sequence number of the channel when the user joined it. 0: the channel was empty, or it is not known.
    pub joined: u32,
    /// Sequence number up to which the user has deleted the chat.
    pub deleted: u32,
    /// Sequence number up to which the user has acknowledged commands.
    pub commands: u32,
    /// Unit: ms since 1970.
    pub created_at_ms: i64,
    /// Time of the last change. Unit: ms since 1970.
    pub updated_at_ms: i64,
}

impl ConversationRow {
    /// Encodes the row.
    pub fn encode(&self) -> BytesMut {
        let has_receipts = (self.seen, self.joined) != (self.read, 0);
        let mut out = BytesMut::from(&[if has_receipts { RECEIPTS_VERSION } else { VERSION }, self.kinds][..]);
        [self.read, self.deleted, self.commands].iter().for_each(|seq| seq.encode(&mut out));
        [self.created_at_ms, self.updated_at_ms].iter().for_each(|time| time.encode(&mut out));
        [self.seen, self.joined].iter().filter(|_| has_receipts).for_each(|seq| seq.encode(&mut out));
        out
    }

    /// Decodes the row.
    pub fn decode(value: &[u8]) -> Result<Self, StoreError> {
        let has_receipts = value.first() == Some(&RECEIPTS_VERSION);
        decode_version(value, if has_receipts { RECEIPTS_VERSION } else { VERSION }, "conversation row", |r| {
            let (kinds, read, deleted, commands) = (r.u8("kinds")?, r.u32("read")?, r.u32("deleted")?, r.u32("commands")?);
            let (created_at_ms, updated_at_ms) = (r.i64("created_at_ms")?, r.i64("updated_at_ms")?);
            let (seen, joined) = if has_receipts { (r.u32("seen")?, r.u32("joined")?) } else { (read, 0) };
            Ok(Self { kinds, read, seen, joined, deleted, commands, created_at_ms, updated_at_ms })
        })
    }

    /// Whether the user has a chat with the channel, and not only commands.
    pub fn is_chat(&self) -> bool {
        self.kinds & CHAT != 0
    }

    /// Whether the user gets commands of the channel.
    pub fn has_commands(&self) -> bool {
        self.kinds & COMMANDS != 0
    }

    /// Converts the row for a reply.
    pub fn to_proto(&self, channel: pb::ChannelRef) -> pb::Conversation {
        pb::Conversation {
            channel: Some(channel),
            kinds: self.kinds.into(),
            read: self.read,
            seen: Some(self.seen).filter(|seen| *seen != self.read),
            joined: self.joined,
            deleted: self.deleted,
            commands: self.commands,
            created_at_ms: self.created_at_ms,
            updated_at_ms: self.updated_at_ms,
        }
    }
}

/// Applies a change to a row. `None`: there is no row afterwards.
pub fn changed(old: Option<ConversationRow>, change: &pb::ConversationChange, now_ms: i64) -> Option<ConversationRow> {
    let how = change.how();
    if how == How::Leave {
        return left(old?, change.kinds(), now_ms);
    }
    if how == How::Suspend {
        let row = old?;
        return left(row, Kinds::Chat, now_ms).map(|left| ConversationRow {
            deleted: row.deleted,
            seen: row.seen,
            joined: row.joined,
            ..left
        });
    }
    if old.is_none() && how == How::IfPresent {
        return None;
    }
    let before = old.unwrap_or(ConversationRow { created_at_ms: now_ms, updated_at_ms: now_ms, ..ConversationRow::default() });
    let asked = u8::try_from(change.kinds).unwrap_or(0) & (CHAT | COMMANDS);
    let (missing, mut row) = (asked & !before.kinds, before);
    row.kinds |= asked;
    let only_missing = how == How::IfMissing;
    let is_added = matches!(how, How::Join | How::Enter | How::Stay);
    let is_new_member = how == How::Enter || how == How::Stay && old.is_none();
    if !only_missing || missing & CHAT != 0 {
        let read = change.read.unwrap_or(0);
        row.read = row.read.max(read);
        row.deleted = if is_new_member || how == How::Join { 0 } else { row.deleted.max(change.deleted.unwrap_or(0)) };
        if is_new_member {
            row.joined = read;
        } else if how != How::Stay {
            row.seen = row.seen.max(read);
        }
    }
    if !(only_missing || is_added) || missing & COMMANDS != 0 {
        row.commands = row.commands.max(change.commands.unwrap_or(0));
    }
    if row != before {
        row.updated_at_ms = now_ms;
    }
    Some(row)
}

/// Removes some kinds from a row. `None`: no kind is left.
fn left(row: ConversationRow, kinds: Kinds, updated_at_ms: i64) -> Option<ConversationRow> {
    match kinds {
        Kinds::Chat if row.kinds & COMMANDS != 0 => {
            Some(ConversationRow { kinds: COMMANDS, read: 0, seen: 0, joined: 0, deleted: 0, updated_at_ms, ..row })
        }
        Kinds::Commands if row.kinds & CHAT != 0 => Some(ConversationRow { kinds: CHAT, commands: 0, updated_at_ms, ..row }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(how: How, kinds: Kinds, read: u32, deleted: u32, commands: u32) -> pb::ConversationChange {
        let positions = (Some(read), Some(deleted), Some(commands));
        let (read, deleted, commands) = positions;
        pb::ConversationChange { kinds: kinds.into(), read, deleted, commands, how: how.into(), ..Default::default() }
    }

    fn positions(row: Option<ConversationRow>) -> Option<(u8, u32, u32, u32)> {
        row.map(|row| (row.kinds, row.read, row.deleted, row.commands))
    }

    #[test]
    fn the_larger_position_wins_whatever_comes_last() {
        let slow = change(How::Change, Kinds::Chat, 5, 0, 0);
        let fast = change(How::Change, Kinds::Chat, 9, 2, 0);
        for order in [[&slow, &fast], [&fast, &slow]] {
            let row = order.iter().fold(None, |row, next| changed(row, next, 1));
            assert_eq!(positions(row), Some((1, 9, 2, 0)));
        }
    }

    #[test]
    fn each_way_meets_the_row_in_its_own() {
        let row = changed(None, &change(How::Join, Kinds::Both, 7, 0, 3), 10);
        assert_eq!(positions(row), Some((3, 7, 0, 3)));
        let row = changed(row, &change(How::Change, Kinds::Chat, 0, 8, 0), 11);
        assert_eq!(positions(row), Some((3, 7, 8, 3)));
        assert_eq!(changed(row, &change(How::IfMissing, Kinds::Both, 99, 99, 99), 12), row, "nothing is missing");
        let joined = changed(row, &change(How::Join, Kinds::Both, 9, 0, 50), 12);
        assert_eq!(positions(joined), Some((3, 9, 0, 3)), "a join keeps the position of commands, and resets `deleted`");
        assert_eq!(changed(row, &change(How::Leave, Kinds::Unspecified, 0, 0, 0), 13), None);
        assert_eq!(changed(None, &change(How::IfPresent, Kinds::Chat, 9, 0, 0), 13), None);
        let denied = changed(row, &change(How::Leave, Kinds::Chat, 0, 0, 0), 13);
        assert_eq!(positions(denied), Some((2, 0, 0, 3)), "the user still gets commands");
        assert_eq!(changed(denied, &change(How::Leave, Kinds::Chat, 0, 0, 0), 13), denied);
        assert_eq!(changed(denied, &change(How::Leave, Kinds::Commands, 0, 0, 0), 13), None);
        let commands = changed(None, &change(How::IfMissing, Kinds::Commands, 9, 9, 4), 13);
        assert_eq!(positions(commands), Some((2, 0, 0, 4)), "only the requested kind is created");
        let both = changed(commands, &change(How::IfMissing, Kinds::Both, 9, 0, 8), 14);
        assert_eq!(positions(both), Some((3, 9, 0, 4)), "the chat was missing");
        assert_eq!(both.map(|row| (row.created_at_ms, row.updated_at_ms)), Some((13, 14)));
    }

    #[test]
    fn golden_row_v1() {
        let row = ConversationRow { kinds: 3, read: 5, deleted: 4, commands: 2, created_at_ms: 1, updated_at_ms: 9, joined: 0, seen: 5 };
        let hex: String = row.encode().iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, include_str!("../../testdata/rows/v1/conversation.hex").trim());
        assert_eq!(ConversationRow::decode(&row.encode()).expect("own row"), row);
        assert!(ConversationRow::decode(&row.encode()[1..]).is_err() && ConversationRow::decode(&[2; 30]).is_err());
    }

    #[test]
    fn joining_is_not_reading_and_adding_again_keeps_receipts_and_hidden_history() {
        let positions = |row: Option<ConversationRow>| row.map(|row| (row.read, row.seen, row.joined, row.deleted));
        let entered = changed(None, &change(How::Enter, Kinds::Both, 7, 0, 3), 10);
        assert_eq!(positions(entered), Some((7, 0, 7, 0)));
        let read = changed(entered, &change(How::Change, Kinds::Chat, 8, 7, 0), 11);
        let stayed = changed(read, &change(How::Stay, Kinds::Both, 20, 0, 9), 12);
        assert_eq!(positions(stayed), Some((20, 8, 7, 7)), "only the unread count changes");
        let suspended = changed(stayed, &change(How::Suspend, Kinds::Chat, 0, 0, 0), 13);
        assert!(suspended.is_some_and(|row| !row.is_chat()));
        let back = changed(suspended, &change(How::IfMissing, Kinds::Both, 0, 0, 0), 14);
        assert_eq!(positions(back), Some((0, 8, 7, 7)));
        assert_eq!(positions(changed(back, &change(How::Enter, Kinds::Both, 30, 0, 0), 15)), Some((30, 8, 30, 0)));
    }

    #[test]
    fn row_with_receipts_matches_its_sample() {
        let row = ConversationRow { kinds: 3, read: 9, seen: 5, joined: 4, deleted: 2, commands: 1, created_at_ms: 16, updated_at_ms: 17 };
        let hex: String = row.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("../../testdata/rows/v2/conversation.hex").trim());
        assert_eq!(ConversationRow::decode(&row.encode()).unwrap(), row);
    }
}
