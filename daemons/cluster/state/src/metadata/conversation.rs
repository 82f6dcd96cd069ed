//! Conversations of users: format of their rows, and the effect of a change on a row.
//!
//! Positions are merged by maximum, so position changes may arrive in any order, and more than once. Only joining,
//! leaving and an unread mark reset a position.

mod membership;
mod settings;
mod skipped_commands;

use bytes::BytesMut;
use wk_link::codec::{Body, DecodeError};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{Kinds, Membership, MergeMode};
use wk_store::StoreError;

pub use self::settings::Settings;
use crate::messages::rows::{decode_version, len_u32};

const CHAT_FLAG: u8 = Kinds::Chat as u8;
const COMMANDS_FLAG: u8 = Kinds::Commands as u8;

const VERSION: u8 = 1;
/// Version of rows with [`ConversationRow::receipt_seq`] and [`ConversationRow::joined_seq`]. Used only if version 1
/// cannot hold the row.
const RECEIPTS_VERSION: u8 = 2;
/// Version of rows with the fields from [`ConversationRow::membership`] on. Used only if version 2 cannot hold the row.
const CHAT_STATE_VERSION: u8 = 3;

/// Value of a conversation's row.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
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
    pub membership: Membership,
    /// Last sequence number of the channel when the user was removed.
    pub left_seq: u32,
    /// Last sequence number of the channel when the chat was last marked as unread. 0: never.
    pub marked_seq: u32,
    /// Number of times that the chat was marked as unread.
    pub mark_count: u32,
    /// Commands that do not wait for the user. The ranges are ascending, and touch neither each other nor
    /// `command_seq`.
    pub skipped_commands: Vec<pb::SeqRange>,
    pub settings: Settings,
}

impl ConversationRow {
    /// Encodes the row.
    pub fn encode(&self) -> BytesMut {
        let version = self.lowest_version();
        let mut out = BytesMut::from(&[version, self.kinds][..]);
        [self.read_seq, self.deleted_seq, self.command_seq].iter().for_each(|seq| seq.encode(&mut out));
        [self.created_at_ms, self.updated_at_ms].iter().for_each(|time| time.encode(&mut out));
        if version >= RECEIPTS_VERSION {
            [self.receipt_seq, self.joined_seq].iter().for_each(|seq| seq.encode(&mut out));
        }
        if version >= CHAT_STATE_VERSION {
            (self.membership as u8).encode(&mut out);
            if self.left_seq != 0 || self.has_rare_fields() {
                let ranges = self.skipped_commands.iter().flat_map(|range| [range.first, range.last]);
                let fields = [self.left_seq, self.marked_seq, self.mark_count, len_u32(self.skipped_commands.len())];
                fields.into_iter().chain(ranges).for_each(|number| number.encode(&mut out));
            }
            if !self.settings.is_empty() {
                [self.settings.muted_until_s, self.settings.pinned_at_s].iter().for_each(|time| time.encode(&mut out));
            }
        }
        out
    }

    fn has_rare_fields(&self) -> bool {
        self.mark_count != 0 || !self.skipped_commands.is_empty() || !self.settings.is_empty()
    }

    fn lowest_version(&self) -> u8 {
        if self.membership != Membership::Unspecified || self.has_rare_fields() {
            CHAT_STATE_VERSION
        } else if (self.receipt_seq, self.joined_seq) != (self.read_seq, 0) {
            RECEIPTS_VERSION
        } else {
            VERSION
        }
    }

    /// Decodes the row.
    pub fn decode(value: &[u8]) -> Result<Self, StoreError> {
        let version = value.first().map_or(VERSION, |version| (*version).clamp(VERSION, CHAT_STATE_VERSION));
        decode_version(value, version, "conversation row", |r| {
            let mut row = Self {
                kinds: r.u8("kinds")?,
                read_seq: r.u32("read")?,
                deleted_seq: r.u32("deleted")?,
                command_seq: r.u32("commands")?,
                created_at_ms: r.i64("created_at_ms")?,
                updated_at_ms: r.i64("updated_at_ms")?,
                ..Self::default()
            };
            row.receipt_seq = row.read_seq;
            if version >= RECEIPTS_VERSION {
                row.receipt_seq = r.u32("seen")?;
                row.joined_seq = r.u32("joined")?;
            }
            if version < CHAT_STATE_VERSION {
                return Ok(row);
            }
            let membership = i32::from(r.u8("membership")?);
            row.membership = membership.try_into().map_err(|_| DecodeError::OutOfRange("membership"))?;
            // Most rows end here.
            if !r.is_empty() {
                row.left_seq = r.u32("left")?;
                row.marked_seq = r.u32("marked")?;
                row.mark_count = r.u32("mark_count")?;
                for _ in 0..r.u32("skipped_commands")? {
                    row.skipped_commands.push(pb::SeqRange { first: r.u32("first")?, last: r.u32("last")? });
                }
            }
            if !r.is_empty() {
                row.settings = Settings { muted_until_s: r.i64("muted_until")?, pinned_at_s: r.i64("pinned_at")? };
            }
            Ok(row)
        })
    }

    /// Sequence number up to which messages are not unread.
    pub fn read_position(&self) -> u32 {
        // COMPAT: below feature level 10, the deny list resets `read_seq`, but keeps the other two.
        if self.marked_seq == 0 { self.read_seq.max(self.receipt_seq).max(self.joined_seq) } else { self.read_seq }
    }

    /// Whether the user has a chat with the channel, and not only commands.
    pub fn is_chat(&self) -> bool {
        self.kinds & CHAT_FLAG != 0
    }

    /// Whether the user gets commands of the channel.
    pub fn has_commands(&self) -> bool {
        self.kinds & COMMANDS_FLAG != 0
    }

    /// Whether the row exists only for its settings. All other changes treat it as missing.
    pub fn has_only_settings(&self) -> bool {
        self.kinds == 0 && self.membership == Membership::Unspecified && !self.settings.is_empty()
    }

    /// Converts the row for a reply.
    pub fn to_proto(&self, channel: pb::ChannelRef) -> pb::Conversation {
        pb::Conversation {
            channel: Some(channel),
            kinds: self.kinds.into(),
            read: self.read_position(),
            seen: Some(self.receipt_seq).filter(|receipt_seq| *receipt_seq != self.read_position()),
            joined: self.joined_seq,
            deleted: self.deleted_seq,
            commands: self.command_seq,
            created_at_ms: self.created_at_ms,
            updated_at_ms: self.updated_at_ms,
            membership: self.membership.into(),
            left: self.left_seq,
            skipped_commands: self.skipped_commands.clone(),
            marked: self.marked_seq,
            mark_count: self.mark_count,
            muted_until: self.settings.muted_until_s,
            pinned_at: self.settings.pinned_at_s,
        }
    }
}

/// Applies a change to a row. `None`: there is no row afterwards.
pub fn apply_change(
    old: Option<ConversationRow>,
    change: &pb::ConversationChange,
    now_ms: i64,
) -> Option<ConversationRow> {
    let settings = old.as_ref().map(|row| row.settings).unwrap_or_default().apply(change);
    let row = match change_state(old.filter(|row| !row.has_only_settings()), change, now_ms) {
        Some(row) => row,
        None if settings.is_empty() => return None,
        None => ConversationRow { created_at_ms: now_ms, updated_at_ms: now_ms, ..ConversationRow::default() },
    };
    Some(ConversationRow { settings, ..row })
}

/// Applies a change to everything but the settings.
fn change_state(old: Option<ConversationRow>, change: &pb::ConversationChange, now_ms: i64) -> Option<ConversationRow> {
    if change.membership() != Membership::Unspecified {
        return membership::apply(old, change, now_ms);
    }
    match change.merge_mode() {
        MergeMode::AckCommands => old.map(|mut row| {
            row.acknowledge_commands(change.acked_commands.unwrap_or_default());
            row
        }),
        MergeMode::Settings => old,
        MergeMode::MarkUnread => old.map(|row| mark_unread(row, change, now_ms)),
        _ => {
            // A change that names kinds replaces a tombstone.
            let old = old.filter(|row| row.membership != Membership::Left || change.kinds() == Kinds::Unspecified);
            let old_kinds = old.as_ref().map(|row| row.kinds);
            let mut row = merge(old, change, now_ms)?;
            // The author of this change has not read the lists, so readers have to.
            if old_kinds != Some(row.kinds) {
                row.membership = Membership::Unspecified;
            }
            row.advance_over_skipped_commands();
            Some(row)
        }
    }
}

fn mark_unread(mut row: ConversationRow, change: &pb::ConversationChange, now_ms: i64) -> ConversationRow {
    let mark = change.mark.unwrap_or_default();
    if (row.read_position(), row.mark_count) == (mark.expected_read, mark.expected_mark_count) {
        row.read_seq = change.read();
        row.marked_seq = mark.last_seq;
        row.mark_count = row.mark_count.wrapping_add(1).max(1);
        row.updated_at_ms = now_ms;
    }
    row
}

/// Merges the kinds and positions of a change that has no membership.
fn merge(old: Option<ConversationRow>, change: &pb::ConversationChange, now_ms: i64) -> Option<ConversationRow> {
    let mode = change.merge_mode();
    if mode == MergeMode::Leave {
        return remove_kinds(old?, change.kinds(), now_ms);
    }
    if mode == MergeMode::Suspend {
        let row = old?;
        return remove_kinds(row.clone(), Kinds::Chat, now_ms).map(|remaining| ConversationRow {
            deleted_seq: row.deleted_seq,
            receipt_seq: row.receipt_seq,
            joined_seq: row.joined_seq,
            ..remaining
        });
    }
    if old.is_none() && mode == MergeMode::IfPresent {
        return None;
    }
    let is_new_member = mode == MergeMode::Enter || mode == MergeMode::Stay && old.is_none();
    let before =
        old.unwrap_or(ConversationRow { created_at_ms: now_ms, updated_at_ms: now_ms, ..ConversationRow::default() });
    let requested_kinds = change.kinds() as u8 & (CHAT_FLAG | COMMANDS_FLAG);
    let missing_kinds = requested_kinds & !before.kinds;
    let mut row = before.clone();
    row.kinds |= requested_kinds;
    let only_missing = mode == MergeMode::IfMissing;
    let is_added = matches!(mode, MergeMode::Join | MergeMode::Enter | MergeMode::Stay);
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
mod tests;
