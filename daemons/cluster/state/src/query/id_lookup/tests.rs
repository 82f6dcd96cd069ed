use bytes::BytesMut;
use wk_link::record::{Message, encode_row};
use wk_store::{Batch, ChannelNumber, DataDb, Options};
use wk_types::Bucket;
use wk_types::message_ids::first_id;

use super::*;
use crate::limits::LOOKUP_ROWS_MAX;
use crate::messages::rows::ChannelRow;

const ID_SECOND: i64 = 1000 << ID_TIME_SHIFT;

/// Creates a log with these ids. One message is stored each second. A negative id marks a deleted message.
fn write_log(db: &DataDb, ids: &[i64]) -> ChannelRow {
    let mut batch = Batch::new();
    let channel_number = 7;
    for (id, seq) in ids.iter().zip(1..).filter(|(id, _)| **id > 0) {
        let message = Message {
            message_id: *id,
            flags: 0,
            setting: 0,
            expire: 0,
            client_seq: 0,
            from_uid: "ann",
            client_msg_no: "n",
            topic: "",
            stream_no: "",
            payload: b"hi",
        };
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes);
        batch.put(
            Cf::Msg,
            keys::msg(Bucket::for_key("g"), ChannelNumber(channel_number), seq),
            encode_row(seq.cast_signed(), &bytes),
        );
    }
    db.write(&batch).unwrap();
    let last_message_id = ids.last().map_or(0, |id| id.abs());
    ChannelRow { channel_number, first_seq: 1, last_seq: ids.len() as u64, last_message_id, ..ChannelRow::default() }
}

fn with_log(ids: &[i64], test: impl FnOnce(MessageLog<'_>)) {
    let dir = tempfile::tempdir().unwrap();
    let db = DataDb::open(dir.path(), &Options::default()).unwrap();
    let row = write_log(&db, ids);
    test(MessageLog { db: &db, bucket: Bucket::for_key("g"), row });
}

/// Checks that `ids` are found at the sequence numbers `expected`, both in one request and in a separate request for
/// each id.
fn assert_found(log: &MessageLog<'_>, ids: &[i64], expected: &[Option<u64>]) {
    let all = log.find_by_ids(ids, LOOKUP_ROWS_MAX).unwrap();
    assert_eq!(ids.iter().map(|id| all.found.get(id).copied()).collect::<Vec<_>>(), expected, "all ids in one request");
    for (id, expected) in ids.iter().zip(expected) {
        let single = log.find_by_ids(&[*id], LOOKUP_ROWS_MAX).unwrap();
        assert_eq!((single.found.get(id).copied(), single.keys_searched), (*expected, 1), "{id}");
    }
}

#[test]
fn lookup_ignores_skew_between_ids_and_timestamps() {
    // The ids are years ahead of the stored times. From message 701 on, they are one more year ahead.
    let year = 365 * 24 * 3600 * ID_SECOND;
    let ids: Vec<i64> = (1..=2_000).map(|n| 20 * year + n * ID_SECOND + if n > 700 { year } else { 0 }).collect();
    with_log(&ids, |log| {
        assert_found(
            &log,
            &[ids[0], ids[699], ids[700], ids[1_999], 7, ids[700] - 1],
            &[Some(1), Some(700), Some(701), Some(2_000), None, None],
        );
        let in_ranges =
            log.find_in_ranges(vec![ids[800]..=ids[801], ids[5] - 1..=ids[5] + 1], LOOKUP_ROWS_MAX).unwrap();
        assert_eq!(in_ranges, [(ids[5], 6), (ids[800], 801), (ids[801], 802)]);
        assert!(log.may_contain(ids[3]));
        assert!(!log.may_contain(ids[1_999] + year));
    });
}

#[test]
fn finds_messages_stored_out_of_id_order() {
    // Two processes take turns. The second one uses ids that are 9 s old. One message was in flight for most of an
    // hour.
    let mut ids: Vec<i64> =
        (1..=3_000).map(|n| if n % 2 == 0 { (9_999 + n) * ID_SECOND } else { (9_990 + n) * ID_SECOND + 1 }).collect();
    ids[2_500] = ids[10] + 7;
    let expected: Vec<Option<u64>> = (1..=3_000).map(Some).collect();
    with_log(&ids, |log| {
        let all = log.find_by_ids(&ids, LOOKUP_ROWS_MAX).unwrap();
        assert_eq!(ids.iter().map(|id| all.found.get(id).copied()).collect::<Vec<_>>(), expected);
        for index in (0..3_000).step_by(97).chain([2_500]) {
            assert_found(&log, &ids[index..=index], &expected[index..=index]);
        }
    });
}

#[test]
fn lookup_skips_deleted_messages() {
    let is_deleted = |n| n == 1 || n == 251 || n > 480;
    let ids: Vec<i64> =
        (1..=500).map(|n| if is_deleted(n) { -n * 60 * ID_SECOND } else { n * 60 * ID_SECOND }).collect();
    let queried: Vec<i64> = ids.iter().map(|id| id.abs()).collect();
    let expected: Vec<Option<u64>> = (1..=500).map(|n| (!is_deleted(n)).then_some(n.cast_unsigned())).collect();
    with_log(&ids, |log| assert_found(&log, &queried, &expected));
}

#[test]
fn overlapping_ranges_are_merged_and_counted_once() {
    let mut targets = IdRanges::new(vec![5..=9, 1..=2, 8..=12, 20..=20]);
    assert_eq!(targets.ranges.iter().map(|(range, _)| range.clone()).collect::<Vec<_>>(), [1..=2, 5..=12, 20..=20]);
    for (id, seq) in [(2, 1), (4, 2), (9, 3), (8, 4), (REORDER_WINDOW + 30, 5)] {
        targets.observe(id, seq);
    }
    assert_eq!(
        (targets.found.clone(), targets.next_id(), targets.first_missing_id()),
        (vec![(2, 1), (9, 3), (8, 4)], None, Some(20))
    );
    targets.observe(20, 6);
    assert_eq!((targets.found.last(), targets.missing_count), (Some(&(20, 6)), 0));
}

#[test]
fn ids_of_nodes_with_different_clocks_are_found() {
    // Three nodes take turns: one is a day behind, and one is five minutes ahead from message 1,000 on. A fourth writes
    // only twice, a year ahead.
    let id_for = |n: i64| {
        let (node, ahead_s) = match n % 3 {
            _ if n == 700 || n == 2_990 => (4, 365 * 86_400),
            0 => (1, 0),
            1 => (2, -86_400),
            _ => (3, if n < 1_000 { 0 } else { 300 }),
        };
        first_id(1_800_000_000_000 + (n + ahead_s) * 1_000, NodeId(node), 0)
    };
    let ids: Vec<i64> = (1..=3_000).map(id_for).collect();
    let expected: Vec<Option<u64>> = (1..=3_000).map(Some).collect();
    with_log(&ids, |log| {
        let all = log.find_by_ids(&ids, LOOKUP_ROWS_MAX).unwrap();
        assert_eq!(ids.iter().map(|id| all.found.get(id).copied()).collect::<Vec<_>>(), expected);
        for index in (0..3_000).step_by(41).chain([699, 2_989, 2_999]) {
            assert_found(&log, &ids[index..=index], &expected[index..=index]);
            let range = ids[index] - 128..=ids[index] + 128;
            assert_eq!(log.find_in_ranges(vec![range], LOOKUP_ROWS_MAX).unwrap(), [(ids[index], index as u64 + 1)]);
        }
        assert_found(&log, &[ids[5] + 1, ids[699] + 1], &[None, None]);
        assert_eq!(
            log.find_by_ids(&ids[2_989..2_990], 500).unwrap().found.len(),
            1,
            "a recent message needs no scan of the whole log"
        );
    });
}
