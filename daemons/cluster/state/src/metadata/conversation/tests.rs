use super::*;

fn change(mode: MergeMode, kinds: Kinds, read_seq: u32, deleted_seq: u32, command_seq: u32) -> pb::ConversationChange {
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
        assert_eq!(positions(row.clone()), Some((1, 9, 2, 0)));
    }
}

#[test]
fn each_change_mode_updates_the_row_correctly() {
    let row = apply_change(None, &change(MergeMode::Join, Kinds::Both, 7, 0, 3), 10);
    assert_eq!(positions(row.clone()), Some((3, 7, 0, 3)));
    let row = apply_change(row.clone(), &change(MergeMode::Change, Kinds::Chat, 0, 8, 0), 11);
    assert_eq!(positions(row.clone()), Some((3, 7, 8, 3)));
    assert_eq!(
        apply_change(row.clone(), &change(MergeMode::IfMissing, Kinds::Both, 99, 99, 99), 12),
        row,
        "nothing is missing"
    );
    let rejoined = apply_change(row.clone(), &change(MergeMode::Join, Kinds::Both, 9, 0, 50), 12);
    assert_eq!(
        positions(rejoined.clone()),
        Some((3, 9, 0, 3)),
        "a join keeps the position of commands, and resets `deleted`"
    );
    assert_eq!(apply_change(row.clone(), &change(MergeMode::Leave, Kinds::Unspecified, 0, 0, 0), 13), None);
    assert_eq!(apply_change(None, &change(MergeMode::IfPresent, Kinds::Chat, 9, 0, 0), 13), None);
    let denied = apply_change(row.clone(), &change(MergeMode::Leave, Kinds::Chat, 0, 0, 0), 13);
    assert_eq!(positions(denied.clone()), Some((2, 0, 0, 3)), "the user still gets commands");
    assert_eq!(apply_change(denied.clone(), &change(MergeMode::Leave, Kinds::Chat, 0, 0, 0), 13), denied);
    assert_eq!(apply_change(denied.clone(), &change(MergeMode::Leave, Kinds::Commands, 0, 0, 0), 13), None);
    let commands_only = apply_change(None, &change(MergeMode::IfMissing, Kinds::Commands, 9, 9, 4), 13);
    assert_eq!(positions(commands_only.clone()), Some((2, 0, 0, 4)), "only the requested kind is created");
    let both = apply_change(commands_only, &change(MergeMode::IfMissing, Kinds::Both, 9, 0, 8), 14);
    assert_eq!(positions(both.clone()), Some((3, 9, 0, 4)), "the chat was missing");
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
        ..ConversationRow::default()
    };
    let hex: String = row.encode().iter().map(|b| format!("{b:02x}")).collect();
    assert_eq!(hex, include_str!("../../../testdata/rows/v1/conversation.hex").trim());
    assert_eq!(ConversationRow::decode(&row.encode()).expect("own row"), row);
    assert!(ConversationRow::decode(&row.encode()[1..]).is_err());
    assert!(ConversationRow::decode(&[2; 30]).is_err());
}

#[test]
fn rejoin_keeps_receipts_and_deleted_history() {
    let positions =
        |row: Option<ConversationRow>| row.map(|row| (row.read_seq, row.receipt_seq, row.joined_seq, row.deleted_seq));
    let after_enter = apply_change(None, &change(MergeMode::Enter, Kinds::Both, 7, 0, 3), 10);
    assert_eq!(positions(after_enter.clone()), Some((7, 0, 7, 0)));
    let after_read = apply_change(after_enter, &change(MergeMode::Change, Kinds::Chat, 8, 7, 0), 11);
    let after_stay = apply_change(after_read, &change(MergeMode::Stay, Kinds::Both, 20, 0, 9), 12);
    assert_eq!(positions(after_stay.clone()), Some((20, 8, 7, 7)), "only the unread count changes");
    let suspended = apply_change(after_stay, &change(MergeMode::Suspend, Kinds::Chat, 0, 0, 0), 13);
    assert!(suspended.as_ref().is_some_and(|row| !row.is_chat()));
    let resumed = apply_change(suspended, &change(MergeMode::IfMissing, Kinds::Both, 0, 0, 0), 14);
    assert_eq!(positions(resumed.clone()), Some((0, 8, 7, 7)));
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
        ..ConversationRow::default()
    };
    let hex: String = row.encode().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("../../../testdata/rows/v2/conversation.hex").trim());
    assert_eq!(ConversationRow::decode(&row.encode()).unwrap(), row);
}

/// Applies a change of the membership twice, when both logs end at `seq`.
fn with_membership(row: Option<ConversationRow>, mode: MergeMode, membership: Membership, seq: u32) -> ConversationRow {
    let change = pb::ConversationChange { membership: membership.into(), ..change(mode, Kinds::Both, seq, 0, seq) };
    let row = apply_change(row, &change, 1);
    assert_eq!(apply_change(row.clone(), &change, 2), row, "a repetition changes nothing");
    row.unwrap()
}

fn is_waiting(row: &ConversationRow, seq: u32) -> bool {
    seq > row.command_seq && !row.skipped_commands.iter().any(|range| (range.first..=range.last).contains(&seq))
}

proptest::proptest! {
    /// Steps: 0 stores a command, 1 joins or leaves, 2 acknowledges one command.
    #[test]
    fn only_unacknowledged_commands_of_a_stay_wait(steps in proptest::collection::vec((0..3, 0..40_u32), 0..90)) {
        let mut row = with_membership(None, MergeMode::Enter, Membership::Member, 0);
        let mut expected = vec![false];
        for (step, seq) in steps {
            let last_seq = len_u32(expected.len()) - 1;
            match step {
                0 => expected.push(row.is_chat()),
                1 if row.is_chat() => row = with_membership(Some(row), MergeMode::Leave, Membership::Left, last_seq),
                1 => row = with_membership(Some(row), MergeMode::Enter, Membership::Member, last_seq),
                _ if seq <= last_seq && row.skipped_commands.len() < crate::limits::ACKED_COMMAND_RANGES_MAX => {
                    row.acknowledge_commands(pb::SeqRange { first: seq, last: seq });
                    expected[seq as usize] = false;
                }
                _ => {}
            }
            let waiting: Vec<_> = (0..len_u32(expected.len())).map(|seq| is_waiting(&row, seq)).collect();
            assert_eq!(waiting, expected);
            assert_eq!(ConversationRow::decode(&row.encode()).unwrap(), row);
        }
    }
}

#[test]
fn full_list_of_ranges_never_reveals_an_absence() {
    let mut row = with_membership(None, MergeMode::Enter, Membership::Member, 0);
    for round in 0..100 {
        row = with_membership(Some(row), MergeMode::Leave, Membership::Left, 2 * round + 1);
        row = with_membership(Some(row), MergeMode::Enter, Membership::Member, 2 * round + 2);
    }
    row.acknowledge_commands(pb::SeqRange { first: 300, last: 300 });
    assert_eq!(row.skipped_commands.len(), crate::limits::SKIPPED_COMMAND_RANGES_MAX);
    assert!((1..=100).all(|round| !is_waiting(&row, 2 * round)));
    assert!([199, 299, 300].into_iter().all(|seq| is_waiting(&row, seq)));
}

#[test]
fn new_member_inherits_nothing_from_a_leftover_row() {
    let leftover = apply_change(None, &change(MergeMode::IfMissing, Kinds::Both, 2, 2, 2), 1);
    let row = with_membership(leftover, MergeMode::Enter, Membership::Member, 9);
    assert_eq!(positions(Some(row)), Some((3, 9, 0, 9)));
}

#[test]
fn repeated_or_late_unread_mark_undoes_no_read() {
    let read = |row, seq| apply_change(row, &change(MergeMode::Change, Kinds::Chat, seq, 0, 0), 1);
    let mark = pb::ConversationChange {
        mark: Some(pb::UnreadMark { expected_read: 9, expected_mark_count: 0, last_seq: 9 }),
        ..change(MergeMode::MarkUnread, Kinds::Unspecified, 7, 0, 0)
    };
    let marked = apply_change(read(None, 9), &mark, 2).unwrap();
    assert_eq!(marked.read_position(), 7);
    assert_eq!(marked.receipt_seq, 9);
    for row in [read(Some(marked), 9), read(None, 10)] {
        assert_eq!(apply_change(row.clone(), &mark, 3), row);
    }
}

#[test]
fn golden_rows_v3() {
    let member = with_membership(None, MergeMode::Enter, Membership::Member, 4);
    let left = with_membership(Some(member.clone()), MergeMode::Leave, Membership::Left, 9);
    let rows = [member, ConversationRow { marked_seq: 6, mark_count: 2, ..left }];
    let to_hex = |row: &ConversationRow| row.encode().iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let golden: Vec<_> = include_str!("../../../testdata/rows/v3/conversation.hex").lines().collect();
    assert_eq!(rows.iter().map(to_hex).collect::<Vec<_>>(), golden);
    assert_eq!(rows.clone().map(|row| ConversationRow::decode(&row.encode()).unwrap()), rows);
}

fn set(row: Option<ConversationRow>, muted_until: Option<i64>, pinned_at: Option<i64>) -> Option<ConversationRow> {
    let merge_mode = MergeMode::Settings.into();
    apply_change(row, &pb::ConversationChange { merge_mode, muted_until, pinned_at, ..Default::default() }, 1)
}

#[test]
fn golden_row_v3_with_settings() {
    let row = set(set(None, Some(i64::MAX), None), None, Some(7)).unwrap();
    let hex: String = row.encode().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("../../../testdata/rows/v3/conversation-settings.hex").trim());
    assert_eq!(ConversationRow::decode(&row.encode()).unwrap(), row);
}

#[test]
fn settings_and_other_changes_do_not_affect_each_other() {
    let mut changes = Vec::new();
    for mode in (1..).map_while(|number| MergeMode::try_from(number).ok()) {
        for membership in [Membership::Unspecified, Membership::Member, Membership::Denied, Membership::Left] {
            let to_change =
                |kinds| pb::ConversationChange { membership: membership.into(), ..change(mode, kinds, 5, 2, 3) };
            changes.extend([Kinds::Chat, Kinds::Both].map(to_change));
        }
    }
    for first in &changes {
        for second in &changes {
            let apply = |row| apply_change(apply_change(row, first, 1), second, 1);
            assert_eq!(apply(set(None, Some(9), Some(8))), set(apply(None), Some(9), Some(8)), "{first:?} {second:?}");
        }
    }
}

#[test]
fn erasure_or_reset_of_the_last_setting_removes_the_row() {
    let muted = set(None, Some(9), None);
    assert_eq!(set(muted.clone(), Some(0), None), None);
    assert_eq!(apply_change(muted, &change(MergeMode::Leave, Kinds::Unspecified, 0, 0, 0), 1), None);
}
