//! Conversations of users: format of their rows, and the effect of a change on a row.
//!
//! Positions are merged by maximum, so position changes may arrive in any order, and more than once. Only joining and
//! leaving reset a position.

use bytes::BytesMut;
use wk_link::codec::Body;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{Kinds, MergeMode};
use wk_store::StoreError;

use crate::messages::rows::decode_version;

const CHAT_FLAG: u8 = Kinds::Chat as u8;
const COMMANDS_FLAG: u8 = Kinds::Commands as u8;

const VERSION: u8 = 1;
/// Version of rows with [`ConversationRow::receipt_seq`] and [`ConversationRow::joined_seq`]. Used only if version 1
/// cannot hold the row.
const RECEIPTS_VERSION: u8 = 2;

/// Value of a conversation's row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConversationRow {
    /// Flags of [`Kinds`].
    pub kinds: u8,
    /// Sequence number up to which messages do not count as unread. It also moves when the user is added to the
    /// channel.
    pub read_seq: u32,
    /// Sequence number that the user has reported as read, for read receipts.
    pub receipt_seq: u32,
    /// Last sequence number of the channel when the user joined it. 0: the channel was empty, or it is not known.
    pub joined_seq: u32,
    /// Sequence number up to which the user has deleted the chat.
    pub deleted_seq: u32,
    /// Sequence number up to which the user has acknowledged commands.
    pub command_seq: u32,
    /// Unit: ms since 1970.
    pub created_at_ms: i64,
    /// Time of the last change. Unit: ms since 1970.
    pub updated_at_ms: i64,
}

impl ConversationRow {
    /// Encodes the row.
    pub fn encode(&self) -> BytesMut {
        let has_receipts = (self.receipt_seq, self.joined_seq) != (self.read_seq, 0);
        let mut out = BytesMut::from(&[if has_receipts { RECEIPTS_VERSION } else { VERSION }, self.kinds][..]);
        [self.read_seq, self.deleted_seq, self.command_seq].iter().for_each(|seq| seq.encode(&mut out));
        [self.created_at_ms, self.updated_at_ms].iter().for_each(|time| time.encode(&mut out));
        [self.receipt_seq, self.joined_seq].iter().filter(|_| has_receipts).for_each(|seq| seq.encode(&mut out));
        out
    }

    /// Decodes the row.
    pub fn decode(value: &[u8]) -> Result<Self, StoreError> {
        let has_receipts = value.first() == Some(&RECEIPTS_VERSION);
        decode_version(value, if has_receipts { RECEIPTS_VERSION } else { VERSION }, "conversation row", |r| {
            let (kinds, read_seq, deleted_seq, command_seq) =
                (r.u8("kinds")?, r.u32("read")?, r.u32("deleted")?, r.u32("commands")?);
            let (created_at_ms, updated_at_ms) = (r.i64("created_at_ms")?, r.i64("updated_at_ms")?);
            let (receipt_seq, joined_seq) =
                if has_receipts { (r.u32("seen")?, r.u32("joined")?) } else { (read_seq, 0) };
            Ok(Self {
                kinds,
                read_seq,
                receipt_seq,
                joined_seq,
                deleted_seq,
                command_seq,
                created_at_ms,
                updated_at_ms,
            })
        })
    }

    /// Whether the user has a chat with the channel, and not only commands.
    pub fn is_chat(&self) -> bool {
        self.kinds & CHAT_FLAG != 0
    }

    /// Whether the user gets commands of the channel.
    pub fn has_commands(&self) -> bool {
        self.kinds & COMMANDS_FLAG != 0
    }

    /// Converts the row for a reply.
    pub fn to_proto(&self, channel: pb::ChannelRef) -> pb::Conversation {
        pb::Conversation {
            channel: Some(channel),
            kinds: self.kinds.into(),
            read: self.read_seq,
            seen: Some(self.receipt_seq).filter(|receipt_seq| *receipt_seq != self.read_seq),
            joined: self.joined_seq,
            deleted: self.deleted_seq,
            commands: self.command_seq,
            created_at_ms: self.created_at_ms,
            updated_at_ms: self.updated_at_ms,
        }
    }
}

/// Applies a change to a row. `None`: there is no row afterwards.
pub fn apply_change(
    old: Option<ConversationRow>,
    change: &pb::ConversationChange,
    now_ms: i64,
) -> Option<ConversationRow> {
    let mode = change.merge_mode();
    if mode == MergeMode::Leave {
        return remove_kinds(old?, change.kinds(), now_ms);
    }
    if mode == MergeMode::Suspend {
        let row = old?;
        return remove_kinds(row, Kinds::Chat, now_ms).map(|remaining| ConversationRow {
            deleted_seq: row.deleted_seq,
            receipt_seq: row.receipt_seq,
            joined_seq: row.joined_seq,
            ..remaining
        });
    }
    if old.is_none() && mode == MergeMode::IfPresent {
        return None;
    }
    let before =
        old.unwrap_or(ConversationRow { created_at_ms: now_ms, updated_at_ms: now_ms, ..ConversationRow::default() });
    let requested_kinds = change.kinds() as u8 & (CHAT_FLAG | COMMANDS_FLAG);
    let (missing_kinds, mut row) = (requested_kinds & !before.kinds, before);
    row.kinds |= requested_kinds;
    let only_missing = mode == MergeMode::IfMissing;
    let is_added = matches!(mode, MergeMode::Join | MergeMode::Enter | MergeMode::Stay);
    let is_new_member = mode == MergeMode::Enter || mode == MergeMode::Stay && old.is_none();
    if !only_missing || missing_kinds & CHAT_FLAG != 0 {
        let read_seq = change.read.unwrap_or(0);
        row.read_seq = row.read_seq.max(read_seq);
        row.deleted_seq =
            if is_new_member || mode == MergeMode::Join { 0 } else { row.deleted_seq.max(change.deleted.unwrap_or(0)) };
        if is_new_member {
            row.joined_seq = read_seq;
        } else if mode != MergeMode::Stay {
            row.receipt_seq = row.receipt_seq.max(read_seq);
        }
    }
    if !(only_missing || is_added) || missing_kinds & COMMANDS_FLAG != 0 {
        row.command_seq = row.command_seq.max(change.commands.unwrap_or(0));
    }
    if row != before {
        row.updated_at_ms = now_ms;
    }
    Some(row)
}

/// Removes some kinds from a row. `None`: no kind is left.
fn remove_kinds(row: ConversationRow, kinds: Kinds, updated_at_ms: i64) -> Option<ConversationRow> {
    match kinds {
        Kinds::Chat if row.kinds & COMMANDS_FLAG != 0 => Some(ConversationRow {
            kinds: COMMANDS_FLAG,
            read_seq: 0,
            receipt_seq: 0,
            joined_seq: 0,
            deleted_seq: 0,
            updated_at_ms,
            ..row
        }),
        Kinds::Commands if row.kinds & CHAT_FLAG != 0 => {
            Some(ConversationRow { kinds: CHAT_FLAG, command_seq: 0, updated_at_ms, ..row })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(
        mode: MergeMode,
        kinds: Kinds,
        read_seq: u32,
        deleted_seq: u32,
        command_seq: u32,
    ) -> pb::ConversationChange {
        let positions = (Some(read_seq), Some(deleted_seq), Some(command_seq));
        let (read_seq, deleted_seq, command_seq) = positions;
        pb::ConversationChange {
            kinds: kinds.into(),
            read: read_seq,
            deleted: deleted_seq,
            commands: command_seq,
            merge_mode: mode.into(),
            ..Default::default()
        }
    }

    fn positions(row: Option<ConversationRow>) -> Option<(u8, u32, u32, u32)> {
        row.map(|row| (row.kinds, row.read_seq, row.deleted_seq, row.command_seq))
    }

    #[test]
    fn positions_merge_by_maximum_in_any_order() {
        let slow = change(MergeMode::Change, Kinds::Chat, 5, 0, 0);
        let fast = change(MergeMode::Change, Kinds::Chat, 9, 2, 0);
        for order in [[&slow, &fast], [&fast, &slow]] {
            let row = order.iter().fold(None, |row, next| apply_change(row, next, 1));
            assert_eq!(positions(row), Some((1, 9, 2, 0)));
        }
    }

    #[test]
    fn each_change_mode_updates_the_row_correctly() {
        let row = apply_change(None, &change(MergeMode::Join, Kinds::Both, 7, 0, 3), 10);
        assert_eq!(positions(row), Some((3, 7, 0, 3)));
        let row = apply_change(row, &change(MergeMode::Change, Kinds::Chat, 0, 8, 0), 11);
        assert_eq!(positions(row), Some((3, 7, 8, 3)));
        assert_eq!(
            apply_change(row, &change(MergeMode::IfMissing, Kinds::Both, 99, 99, 99), 12),
            row,
            "nothing is missing"
        );
        let rejoined = apply_change(row, &change(MergeMode::Join, Kinds::Both, 9, 0, 50), 12);
        assert_eq!(
            positions(rejoined),
            Some((3, 9, 0, 3)),
            "a join keeps the position of commands, and resets `deleted`"
        );
        assert_eq!(apply_change(row, &change(MergeMode::Leave, Kinds::Unspecified, 0, 0, 0), 13), None);
        assert_eq!(apply_change(None, &change(MergeMode::IfPresent, Kinds::Chat, 9, 0, 0), 13), None);
        let denied = apply_change(row, &change(MergeMode::Leave, Kinds::Chat, 0, 0, 0), 13);
        assert_eq!(positions(denied), Some((2, 0, 0, 3)), "the user still gets commands");
        assert_eq!(apply_change(denied, &change(MergeMode::Leave, Kinds::Chat, 0, 0, 0), 13), denied);
        assert_eq!(apply_change(denied, &change(MergeMode::Leave, Kinds::Commands, 0, 0, 0), 13), None);
        let commands_only = apply_change(None, &change(MergeMode::IfMissing, Kinds::Commands, 9, 9, 4), 13);
        assert_eq!(positions(commands_only), Some((2, 0, 0, 4)), "only the requested kind is created");
        let both = apply_change(commands_only, &change(MergeMode::IfMissing, Kinds::Both, 9, 0, 8), 14);
        assert_eq!(positions(both), Some((3, 9, 0, 4)), "the chat was missing");
        assert_eq!(both.map(|row| (row.created_at_ms, row.updated_at_ms)), Some((13, 14)));
    }

    #[test]
    fn golden_row_v1() {
        let row = ConversationRow {
            kinds: 3,
            read_seq: 5,
            deleted_seq: 4,
            command_seq: 2,
            created_at_ms: 1,
            updated_at_ms: 9,
            joined_seq: 0,
            receipt_seq: 5,
        };
        let hex: String = row.encode().iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, include_str!("../../testdata/rows/v1/conversation.hex").trim());
        assert_eq!(ConversationRow::decode(&row.encode()).expect("own row"), row);
        assert!(ConversationRow::decode(&row.encode()[1..]).is_err() && ConversationRow::decode(&[2; 30]).is_err());
    }

    #[test]
    fn rejoin_keeps_receipts_and_deleted_history() {
        let positions = |row: Option<ConversationRow>| {
            row.map(|row| (row.read_seq, row.receipt_seq, row.joined_seq, row.deleted_seq))
        };
        let after_enter = apply_change(None, &change(MergeMode::Enter, Kinds::Both, 7, 0, 3), 10);
        assert_eq!(positions(after_enter), Some((7, 0, 7, 0)));
        let after_read = apply_change(after_enter, &change(MergeMode::Change, Kinds::Chat, 8, 7, 0), 11);
        let after_stay = apply_change(after_read, &change(MergeMode::Stay, Kinds::Both, 20, 0, 9), 12);
        assert_eq!(positions(after_stay), Some((20, 8, 7, 7)), "only the unread count changes");
        let suspended = apply_change(after_stay, &change(MergeMode::Suspend, Kinds::Chat, 0, 0, 0), 13);
        assert!(suspended.is_some_and(|row| !row.is_chat()));
        let resumed = apply_change(suspended, &change(MergeMode::IfMissing, Kinds::Both, 0, 0, 0), 14);
        assert_eq!(positions(resumed), Some((0, 8, 7, 7)));
        assert_eq!(
            positions(apply_change(resumed, &change(MergeMode::Enter, Kinds::Both, 30, 0, 0), 15)),
            Some((30, 8, 30, 0))
        );
    }

    #[test]
    fn golden_row_v2() {
        let row = ConversationRow {
            kinds: 3,
            read_seq: 9,
            receipt_seq: 5,
            joined_seq: 4,
            deleted_seq: 2,
            command_seq: 1,
            created_at_ms: 16,
            updated_at_ms: 17,
        };
        let hex: String = row.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("../../testdata/rows/v2/conversation.hex").trim());
        assert_eq!(ConversationRow::decode(&row.encode()).unwrap(), row);
    }
}
