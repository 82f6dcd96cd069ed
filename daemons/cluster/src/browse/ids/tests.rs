use bytes::BytesMut;
use wk_link::record::{Message, encode_row};
use wk_store::{Batch, ChannelNumber, DataDb, Options};
use wk_types::Bucket;
use wk_types::message_ids::first_id;

use super::*;
use crate::channel::rows::ChanRow;
use crate::limits::COMPARED_MAX;

const S: i64 = 1000 << ID_TIME_SHIFT;

/// Creates a log with these ids. One message is stored each second. A negative id marks a deleted message.
fn log(db: &DataDb, ids: &[i64]) -> ChanRow {
    let (mut batch, number) = (Batch::new(), 7);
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
        batch.put(Cf::Msg, keys::msg(Bucket::of("g"), ChannelNumber(number), seq), encode_row(seq.cast_signed(), &bytes));
    }
    db.write(&batch).unwrap();
    let last_message_id = ids.last().map_or(0, |id| id.abs());
    ChanRow { number, first_seq: 1, last_seq: ids.len() as u64, last_message_id, ..ChanRow::default() }
}

fn with_log(ids: &[i64], test: impl FnOnce(Log<'_>)) {
    let folder = tempfile::tempdir().unwrap();
    let db = DataDb::open(folder.path(), &Options::default()).unwrap();
    let row = log(&db, ids);
    test(Log { db: &db, bucket: Bucket::of("g"), row });
}

/// Checks that `ids` are found at the sequence numbers `wanted`, both in one request and in a separate request for each id.
fn check(log: &Log<'_>, ids: &[i64], wanted: &[Option<u64>]) {
    let all = log.by_ids(ids, COMPARED_MAX).unwrap();
    assert_eq!(ids.iter().map(|id| all.found.get(id).copied()).collect::<Vec<_>>(), wanted, "all at once");
    for (id, wanted) in ids.iter().zip(wanted) {
        let one = log.by_ids(&[*id], COMPARED_MAX).unwrap();
        assert_eq!((one.found.get(id).copied(), one.names), (*wanted, 1), "{id}");
    }
}

#[test]
fn the_clock_does_not_matter() {
    // The ids are years ahead of the stored times. From message 701 on, they are one more year ahead.
    let year = 365 * 24 * 3600 * S;
    let ids: Vec<i64> = (1..=2_000).map(|n| 20 * year + n * S + if n > 700 { year } else { 0 }).collect();
    with_log(&ids, |log| {
        check(&log, &[ids[0], ids[699], ids[700], ids[1_999], 7, ids[700] - 1], &[Some(1), Some(700), Some(701), Some(2_000), None, None]);
        let around = log.in_ranges(vec![ids[800]..=ids[801], ids[5] - 1..=ids[5] + 1], COMPARED_MAX).unwrap();
        assert_eq!(around, [(ids[5], 6), (ids[800], 801), (ids[801], 802)]);
        assert!(log.may_have(ids[3]) && !log.may_have(ids[1_999] + year));
    });
}

#[test]
fn messages_that_were_on_their_way_together_are_found() {
    // Two processes take turns. The second one uses ids that are 9 s old. One message was in flight for most of an hour.
    let mut ids: Vec<i64> = (1..=3_000).map(|n| if n % 2 == 0 { (9_999 + n) * S } else { (9_990 + n) * S + 1 }).collect();
    ids[2_500] = ids[10] + 7;
    let wanted: Vec<Option<u64>> = (1..=3_000).map(Some).collect();
    with_log(&ids, |log| {
        let all = log.by_ids(&ids, COMPARED_MAX).unwrap();
        assert_eq!(ids.iter().map(|id| all.found.get(id).copied()).collect::<Vec<_>>(), wanted);
        for at in (0..3_000).step_by(97).chain([2_500]) {
            check(&log, &ids[at..=at], &wanted[at..=at]);
        }
    });
}

#[test]
fn deleted_messages_leave_gaps() {
    let is_gone = |n| n == 1 || n == 251 || n > 480;
    let ids: Vec<i64> = (1..=500).map(|n| if is_gone(n) { -n * 60 * S } else { n * 60 * S }).collect();
    let asked: Vec<i64> = ids.iter().map(|id| id.abs()).collect();
    let wanted: Vec<Option<u64>> = (1..=500).map(|n| (!is_gone(n)).then_some(n.cast_unsigned())).collect();
    with_log(&ids, |log| check(&log, &asked, &wanted));
}

#[test]
fn ranges_are_joined_and_counted_once() {
    let mut wanted = Wanted::new(vec![5..=9, 1..=2, 8..=12, 20..=20]);
    assert_eq!(wanted.ranges.iter().map(|(range, _)| range.clone()).collect::<Vec<_>>(), [1..=2, 5..=12, 20..=20]);
    for (id, seq) in [(2, 1), (4, 2), (9, 3), (8, 4), (SPREAD + 30, 5)] {
        wanted.offer(id, seq);
    }
    assert_eq!((wanted.found.clone(), wanted.next(), wanted.missing()), (vec![(2, 1), (9, 3), (8, 4)], None, Some(20)));
    wanted.offer(20, 6);
    assert_eq!((wanted.found.last(), wanted.missing), (Some(&(20, 6)), 0));
}

#[test]
fn ids_of_nodes_with_different_clocks_are_found() {
    // Three nodes take turns: one is a day behind, and one is five minutes ahead from message 1,000 on. A fourth writes only twice, a year ahead.
    let id = |n: i64| {
        let (node, ahead_s) = match n % 3 {
            _ if n == 700 || n == 2_990 => (4, 365 * 86_400),
            0 => (1, 0),
            1 => (2, -86_400),
            _ => (3, if n < 1_000 { 0 } else { 300 }),
        };
        first_id(1_800_000_000_000 + (n + ahead_s) * 1_000, NodeId(node), 0)
    };
    let ids: Vec<i64> = (1..=3_000).map(id).collect();
    let wanted: Vec<Option<u64>> = (1..=3_000).map(Some).collect();
    with_log(&ids, |log| {
        let all = log.by_ids(&ids, COMPARED_MAX).unwrap();
        assert_eq!(ids.iter().map(|id| all.found.get(id).copied()).collect::<Vec<_>>(), wanted);
        for at in (0..3_000).step_by(41).chain([699, 2_989, 2_999]) {
            check(&log, &ids[at..=at], &wanted[at..=at]);
            assert_eq!(log.in_ranges(vec![ids[at] - 128..=ids[at] + 128], COMPARED_MAX).unwrap(), [(ids[at], at as u64 + 1)]);
        }
        check(&log, &[ids[5] + 1, ids[699] + 1], &[None, None]);
        assert_eq!(log.by_ids(&ids[2_989..2_990], 500).unwrap().found.len(), 1, "a recent message needs no scan of the whole log");
    });
}
