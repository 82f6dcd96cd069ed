//! Effect of a new membership on a conversation. Repeating a change has no further effect.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{Membership, MergeMode};

use super::{CHAT_FLAG, ConversationRow};

/// Applies a change that has a membership. `None`: there is no row afterwards.
pub(super) fn apply(
    old: Option<ConversationRow>,
    change: &pb::ConversationChange,
    now_ms: i64,
) -> Option<ConversationRow> {
    if change.membership() == Membership::Left {
        return old.map(|row| leave(row, change, now_ms));
    }
    let mode = change.merge_mode();
    let mut row = match old {
        None if mode == MergeMode::Suspend => return None,
        Some(row) if row.membership == Membership::Left => enter(row, change, now_ms),
        // A row without a membership may be left over from an earlier stay. A new member inherits nothing from it.
        Some(row) if row.membership != Membership::Unspecified || mode != MergeMode::Enter => row,
        _ => enter(ConversationRow::default(), change, now_ms),
    };
    let shown_before = (row.is_chat(), row.read_position());
    if !row.has_commands() {
        row.command_seq = change.commands();
        row.skipped_commands.clear();
    }
    row.membership = change.membership();
    row.kinds |= change.kinds() as u8;
    if row.membership == Membership::Denied {
        row.kinds &= !CHAT_FLAG;
    }
    if mode == MergeMode::Stay {
        row.read_seq = row.read_seq.max(change.read());
    }
    if (row.is_chat(), row.read_position()) != shown_before {
        row.updated_at_ms = now_ms;
    }
    Some(row)
}

/// Begins a stay. Of an earlier one, only the waiting commands remain.
fn enter(mut earlier: ConversationRow, change: &pb::ConversationChange, now_ms: i64) -> ConversationRow {
    earlier.end_absence(change.commands());
    ConversationRow {
        read_seq: change.read(),
        joined_seq: change.read(),
        receipt_seq: 0,
        deleted_seq: 0,
        left_seq: 0,
        marked_seq: 0,
        created_at_ms: now_ms,
        updated_at_ms: now_ms,
        ..earlier
    }
}

fn leave(mut row: ConversationRow, change: &pb::ConversationChange, now_ms: i64) -> ConversationRow {
    if row.membership != Membership::Left {
        row.membership = Membership::Left;
        row.kinds &= !CHAT_FLAG;
        row.left_seq = change.read();
        row.updated_at_ms = now_ms;
        row.begin_absence(change.commands());
    }
    row
}
