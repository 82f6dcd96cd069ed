use proptest::prelude::*;

use super::*;
use crate::direct_node::fixtures::{TestNode, group, test_node};

/// Log of the group `g1` with `last` messages. Each response has at most `page_size` of them.
fn cluster_with_log(last: u64, page_size: usize) -> TestNode {
    let cluster = test_node(page_size);
    (0..last).for_each(|_| cluster.store_message(&group("g1"), "u1"));
    cluster
}

fn sync_request(start: u64, end: u64, limit: i64, pull_mode: i64) -> MessageSync {
    MessageSync {
        login_uid: "u1".into(),
        channel_id: "g1".into(),
        channel_type: 2,
        start_message_seq: start,
        end_message_seq: end,
        limit,
        pull_mode,
        ..MessageSync::default()
    }
}

/// (sequences, more, start, end) of a response.
fn run_sync(cluster: &TestNode, request: MessageSync) -> (Vec<u64>, u8, u64, u64) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let response = runtime.block_on(sync(cluster, request)).unwrap();
    let seqs = response.messages.iter().map(|m| m.message_seq).collect();
    (seqs, response.more, response.start_message_seq, response.end_message_seq)
}

#[test]
fn matches_the_examples_of_the_specification() {
    let cluster = cluster_with_log(5, 500);
    assert_eq!(run_sync(&cluster, sync_request(3, 0, 2, 1)), (vec![3, 4], 1, 3, 0));
    assert_eq!(run_sync(&cluster, sync_request(3, 0, 2, 0)), (vec![2, 3], 1, 3, 0));
    assert_eq!(run_sync(&cluster, sync_request(3, 1, 10, 0)), (vec![2, 3], 0, 3, 1));
}

#[test]
fn unbounded_request_returns_the_newest_messages() {
    let cluster = cluster_with_log(5, 500);
    assert_eq!(run_sync(&cluster, sync_request(0, 0, 2, 0)), (vec![4, 5], 1, 0, 0));
    assert_eq!(run_sync(&cluster, sync_request(0, 0, 2, 1)), (vec![4, 5], 1, 0, 0));
    assert_eq!(run_sync(&cluster, sync_request(0, 0, 9, 0)), (vec![1, 2, 3, 4, 5], 0, 0, 0));
}

#[test]
fn range_bounds_are_handled_in_both_directions() {
    let cluster = cluster_with_log(5, 500);
    // Reading downwards needs an end below the start.
    assert_eq!(run_sync(&cluster, sync_request(2, 4, 10, 0)), (vec![], 0, 2, 4));
    assert_eq!(run_sync(&cluster, sync_request(0, 4, 10, 0)), (vec![], 0, 0, 4));
    assert_eq!(run_sync(&cluster, sync_request(3, 3, 10, 0)), (vec![], 0, 3, 3));
    // Reading downwards from beyond the log begins at its last message.
    assert_eq!(run_sync(&cluster, sync_request(100, 0, 2, 0)), (vec![4, 5], 1, 100, 0));
    assert_eq!(run_sync(&cluster, sync_request(1, 0, 10, 0)), (vec![1], 0, 1, 0));
    // Reading upwards excludes the end.
    assert_eq!(run_sync(&cluster, sync_request(2, 4, 10, 1)), (vec![2, 3], 0, 2, 4));
    assert_eq!(run_sync(&cluster, sync_request(0, 1, 10, 1)), (vec![], 0, 0, 1));
    assert_eq!(run_sync(&cluster, sync_request(6, 0, 10, 1)), (vec![], 0, 6, 0));
    assert_eq!(run_sync(&cluster, sync_request(0, 3, 2, 1)), (vec![1, 2], 1, 0, 3));
    // Without a limit, `more` is always 1. Reading upwards returns everything. Reading downwards, or without bounds,
    // returns nothing.
    assert_eq!(run_sync(&cluster, sync_request(1, 0, 0, 1)), (vec![1, 2, 3, 4, 5], 1, 1, 0));
    assert_eq!(run_sync(&cluster, sync_request(3, 0, 0, 0)), (vec![], 1, 3, 0));
    assert_eq!(run_sync(&cluster, sync_request(0, 0, 0, 0)), (vec![], 1, 0, 0));
}

#[test]
fn page_continues_after_a_sequence_gap() {
    let cluster = cluster_with_log(60, 500);
    (11..=50).for_each(|seq| cluster.remove_message(&group("g1"), seq));
    // The SDK for iOS asks in this way for the messages between 10 and 51.
    assert_eq!(run_sync(&cluster, sync_request(11, 52, 5, 1)), ((51..=55).collect(), 1, 11, 52));
    assert_eq!(run_sync(&cluster, sync_request(50, 9, 5, 0)), ((6..=10).collect(), 1, 50, 9));
    // No extra messages are added if the range has a message before the gap, if it fits into the limit, or if the limit
    // is 1 or 0.
    assert_eq!(run_sync(&cluster, sync_request(10, 52, 5, 1)).0, [10, 51]);
    assert_eq!(run_sync(&cluster, sync_request(51, 9, 5, 0)).0, [10, 51]);
    assert_eq!(run_sync(&cluster, sync_request(11, 52, 41, 1)).0, [51]);
    assert_eq!(
        [run_sync(&cluster, sync_request(11, 52, 1, 1)).0, run_sync(&cluster, sync_request(11, 52, 0, 1)).0],
        [[51], [51]]
    );
    // The end or the beginning of a log is not a gap.
    assert_eq!(
        [run_sync(&cluster, sync_request(1000, 59, 5, 0)).0, run_sync(&cluster, sync_request(u64::MAX, 59, 5, 0)).0],
        [[60], [60]]
    );
    (1..=10).for_each(|seq| cluster.remove_message(&group("g1"), seq));
    assert_eq!(
        [run_sync(&cluster, sync_request(1, 52, 5, 1)).0, run_sync(&cluster, sync_request(5, 52, 5, 1)).0],
        [[51], [51]]
    );
}

#[test]
fn negative_limit_returns_the_oldest_message() {
    let cluster = cluster_with_log(10, 500);
    for ascending in [0, 1] {
        assert_eq!(run_sync(&cluster, sync_request(0, 0, -1, ascending)), (vec![1], 1, 0, 0));
    }
    assert_eq!(run_sync(&cluster, sync_request(3, 0, -1, 0)), (vec![1], 1, 3, 0));
    assert_eq!(run_sync(&cluster, sync_request(7, 4, -9, 0)), (vec![5], 1, 7, 4));
    assert_eq!(run_sync(&cluster, sync_request(3, 0, -1, 1)), (vec![3], 1, 3, 0));
    // `more` is 1 even if the range is empty.
    assert_eq!(run_sync(&cluster, sync_request(4, 4, -1, 0)), (vec![], 1, 4, 4));
    assert_eq!(run_sync(&cluster, sync_request(11, 0, -1, 1)), (vec![], 1, 11, 0));
}

#[test]
fn missing_log_returns_an_empty_page() {
    let cluster = cluster_with_log(0, 500);
    for (start, end, limit, ascending, more) in
        [(4, 0, 5, 0, 0), (3, 7, 2, 1, 0), (0, 0, 10, 0, 0), (2, 4, 10, 0, 0), (1, 0, 0, 1, 1)]
    {
        assert_eq!(run_sync(&cluster, sync_request(start, end, limit, ascending)), (vec![], more, start, end));
    }
}

#[test]
fn long_pages_are_read_in_chunks() {
    let cluster = cluster_with_log(2345, 60);
    let (seqs, more, ..) = run_sync(&cluster, sync_request(0, 0, 1200, 0));
    assert_eq!((seqs, more), ((1146..=2345).collect(), 1));
    let (seqs, more, ..) = run_sync(&cluster, sync_request(5, 0, 20_000, 1));
    assert_eq!((seqs, more), ((5..=2345).collect(), 0));
}

#[test]
fn refuses_empty_channel_id_and_login_uid() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let error_text = |request| runtime.block_on(sync(&cluster_with_log(0, 1), request)).unwrap_err().to_string();
    assert_eq!(error_text(MessageSync { channel_id: " ".into(), ..sync_request(0, 0, 1, 0) }), "channel_id不能为空！");
    assert_eq!(error_text(MessageSync { login_uid: String::new(), ..sync_request(0, 0, 1, 0) }), "login_uid不能为空！");
}

#[test]
fn resolves_the_channel_of_a_query() {
    let id = |channel, kind, login, internal| {
        resolve_query_channel(channel, ChannelType(kind), login, internal).map(|key| key.id.to_string())
    };
    assert_eq!(id("u2", 1, "u1", false), Ok("u2@u1".into()));
    assert_eq!(id("u2@u1", 1, "", true), Ok("u2@u1".into()));
    assert_eq!(id("g1", 2, "", false), Ok("g1".into()));
    assert_eq!(id("u2", 1, "", false), Err(ApiError::bad_request("login_uid不能为空")));
    assert_eq!(id("", 2, "u1", false), Err(ApiError::bad_request("channel_id不能为空")));
}

/// Reference model of the rules in `docs/reference/semantics.md` §8. The log is a plain list.
fn model(last: u64, start: u64, end: u64, limit: u64, ascending: bool) -> (Vec<u64>, u8) {
    let log: Vec<u64> = (1..=last).collect();
    let newest = |all: Vec<u64>| {
        let keep = usize::try_from(limit).unwrap().min(all.len());
        all[all.len() - keep..].to_vec()
    };
    let seqs: Vec<u64> = if start == 0 && end == 0 {
        newest(log)
    } else if ascending {
        let all = log.into_iter().filter(|&s| s >= start && (end == 0 || s < end));
        all.take(usize::try_from(if limit == 0 { SYNC_LIMIT_MAX } else { limit }).unwrap()).collect()
    } else if end <= start {
        newest(log.into_iter().filter(|&s| s > end && s <= start).collect())
    } else {
        Vec::new()
    };
    let more = u64::try_from(seqs.len()).unwrap() >= limit;
    (seqs, more.into())
}

proptest! {
    #[test]
    fn matches_the_reference_model(last in 1_u64..40, start in 0_u64..50, end in 0_u64..50, limit in 0_i64..30,
        ascending: bool, page_size in 1_usize..10) {
        let cluster = cluster_with_log(last, page_size);
        let (seqs, more, ..) = run_sync(&cluster, sync_request(start, end, limit, i64::from(ascending)));
        prop_assert_eq!((seqs, more), model(last, start, end, u64::try_from(limit).unwrap(), ascending));
    }
}

#[test]
fn corrupt_records_fail_to_decode() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let channel = group("g1");
    let request = pb::ReadRequest { channel: Some(channel_ref(&channel)), first: 1, limit: 2, ..Default::default() };
    let records = runtime.block_on(<dyn Node>::call(&cluster_with_log(2, 2), request)).unwrap().records;
    assert_eq!(decode_messages(&channel, &records).unwrap().len(), 2);
    assert!(matches!(
        decode_messages(&channel, &records[..records.len() - 1]),
        Err(NodeError::Cluster(CallError::Mismatch))
    ));
}
