//! Tests the removal of messages, on request and by retention limits.
#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::time::Duration;

use wk_cluster::config::{Config, RetentionLimits, RetentionSettings};
use wk_link::record::{ChannelBatch, Message, StoredMessage, encode_message, encode_row};
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_testkit::poll::Poller;
use wk_types::ChannelType;

use crate::client::{Client, TIMEOUT, TestMessage, append_request, group_channel};
use crate::node::{Node, node_config};

fn test_message(n: i64) -> TestMessage {
    TestMessage::new(
        n,
        &format!("u{}", n % 3),
        &if n % 4 == 0 { String::new() } else { format!("no{n}") },
        format!("message {n}").as_bytes(),
    )
}

/// Appends the messages with these numbers to a channel, one request for each. Returns their ids and sequences.
async fn write(client: &mut Client, channel: &str, numbers: impl IntoIterator<Item = i64>) -> Vec<(i64, u64)> {
    let mut ids_and_seqs = Vec::new();
    for n in numbers {
        let stored = client.append(append_request(&[(channel, vec![test_message(n)])])).await.unwrap();
        ids_and_seqs.push((stored[0].message_ids[0], stored[0].message_seqs[0]));
    }
    ids_and_seqs
}

pub(crate) async fn read_seqs(client: &mut Client, channel: &str) -> Vec<u64> {
    let read = client
        .read(pb::ReadRequest { channel: Some(group_channel(channel)), limit: 10_000, ..Default::default() })
        .await;
    StoredMessage::read_all(&read.records).unwrap().iter().map(|row| row.message_seq).collect()
}

pub(crate) async fn remove_messages(client: &mut Client, op: Op) -> Result<u64, pb::Error> {
    match client.call(op).await? {
        ReplyResult::Clear(reply) | ReplyResult::Delete(reply) => Ok(reply.messages),
        other => unreachable!("{other:?}"),
    }
}

pub(crate) fn clear_op(channel: &str, before: Option<pb::clear_request::Before>) -> Op {
    Op::Clear(pb::ClearRequest { channel: Some(group_channel(channel)), before })
}

async fn head(client: &mut Client, channel: &str, uid: &str, floor: u32) -> pb::Head {
    let query = pb::HeadQuery {
        channel: Some(group_channel(channel)),
        uid: uid.into(),
        after_seq: floor,
        ..Default::default()
    };
    client.lookup(Kind::Head(query)).await.head.unwrap()
}

#[tokio::test]
async fn deleted_message_is_hidden_and_still_deduplicated() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    write(&mut client, "g", 1..=10).await;
    let request = pb::FindRequest {
        channel: Some(group_channel("g")),
        seqs: vec![3, 99],
        message_ids: vec![4, 5],
        client_msg_nos: vec!["no10".into(), "none".into()],
        ranges: Vec::new(),
    };
    assert_eq!(remove_messages(&mut client, Op::Delete(request.clone())).await, Ok(4));
    assert_eq!(remove_messages(&mut client, Op::Delete(request)).await, Ok(0), "they are gone");
    assert_eq!(read_seqs(&mut client, "g").await, [1, 2, 6, 7, 8, 9]);
    // Deleted messages are still recognised as duplicates, with or without a `client_msg_no`.
    assert_eq!(write(&mut client, "g", [3, 4, 10, 11]).await, [(3, 3), (4, 4), (10, 10), (11, 11)]);
    let stored_query = |payload: Option<&[u8]>, message_id| {
        let from_uid = "u0".into();
        let client_msg_no = "no3".into();
        let payload = payload.map(<[u8]>::to_vec);
        Kind::Stored(pb::StoredKey {
            check_order: false,
            channel: Some(group_channel("g")),
            message_id,
            from_uid,
            client_msg_no,
            payload,
        })
    };
    for (payload, id, expected_id) in [(Some(&b"message 3"[..]), 77, 3), (None, 3, 3), (None, 77, 0)] {
        assert_eq!(client.lookup(stored_query(payload, id)).await.message_id, expected_id);
    }
    // `gone` counts only deletions above the floor, and above the user's newest own message.
    assert_eq!(head(&mut client, "g", "", 0).await.missing_count, 4);
    assert_eq!(head(&mut client, "g", "", 4).await.missing_count, 2);
    assert_eq!(
        head(&mut client, "g", "u0", 0).await,
        pb::Head { last_sent_seq: 9, missing_count: 1, ..head(&mut client, "g", "", 0).await }
    );
    let query = pb::HeadQuery {
        channel: Some(group_channel("g")),
        uid: String::new(),
        after_seq: 7,
        count_after_seq: Some(3),
        ..Default::default()
    };
    let recent = Op::Recent(pb::RecentRequest { channels: vec![query], limit: 2 });
    let Ok(ReplyResult::Recent(reply)) = client.call(recent).await else { unreachable!("no answer") };
    let found = StoredMessage::read_all(&reply.channels[0].records)
        .unwrap()
        .iter()
        .map(|row| row.message_seq)
        .collect::<Vec<_>>();
    assert_eq!((found, reply.channels[0].head.unwrap().missing_count), (vec![9, 11], 3));
    node.close().await;
}

#[tokio::test]
async fn cleared_channel_continues_its_sequence() {
    use pb::clear_request::Before;
    let dir = tempfile::tempdir().unwrap();
    let config = node_config(dir.path(), 4);
    let node = Node::open_with(dir.path(), &config).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    write(&mut client, "g", 1..=100).await;
    assert_eq!(remove_messages(&mut client, clear_op("g", Some(Before::Seq(80)))).await, Ok(79));
    assert_eq!(remove_messages(&mut client, clear_op("g", Some(Before::Seq(80)))).await, Ok(0));
    assert_eq!(
        remove_messages(&mut client, clear_op("g", Some(Before::Second(1000)))).await,
        Ok(0),
        "nothing is so old"
    );
    assert_eq!(read_seqs(&mut client, "g").await, (80..=100).collect::<Vec<_>>());
    assert_eq!(head(&mut client, "g", "", 0).await.first, 80);
    // If a trimmed message is repeated, it is stored as a new one.
    assert_eq!(write(&mut client, "g", [5, 8, 81]).await, [(5, 101), (8, 102), (81, 81)]);
    node.close().await;

    // On a full disk, appends are refused, but messages can still be removed.
    let node = Node::open_with(dir.path(), &Config { disk_reserve_bytes: u64::MAX / 4, ..config }).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let is_refused = async || client.append(append_request(&[("g", vec![test_message(200)])])).await.is_err();
    Poller::new(TIMEOUT).assert("a refused append", is_refused).await;
    let single = pb::FindRequest { channel: Some(group_channel("g")), seqs: vec![90], ..Default::default() };
    assert_eq!(remove_messages(&mut client, Op::Delete(single)).await, Ok(1));
    assert!(remove_messages(&mut client, clear_op("g", None)).await.unwrap() >= 22);
    assert_eq!(read_seqs(&mut client, "g").await, [0_u64; 0]);
    let head = head(&mut client, "g", "", 0).await;
    assert_eq!((head.first, head.missing_count), (head.last + 1, 0));
    node.close().await;
}

#[tokio::test]
async fn removal_count_excludes_already_deleted_messages() {
    use pb::clear_request::Before;
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    write(&mut client, "g", 1..=10).await;
    // Message 1 is named by sequence and by id, and message 2 twice by sequence.
    let two = pb::FindRequest {
        channel: Some(group_channel("g")),
        seqs: vec![1, 2, 2],
        message_ids: vec![1],
        ..Default::default()
    };
    assert_eq!(remove_messages(&mut client, Op::Delete(two)).await, Ok(2));
    assert_eq!(remove_messages(&mut client, clear_op("g", Some(Before::Seq(5)))).await, Ok(2), "3 and 4");
    let one = pb::FindRequest { channel: Some(group_channel("g")), seqs: vec![7], ..Default::default() };
    assert_eq!(remove_messages(&mut client, Op::Delete(one)).await, Ok(1));
    assert_eq!(remove_messages(&mut client, clear_op("g", None)).await, Ok(5));
    node.close().await;
}

#[tokio::test]
async fn clearing_commands_keeps_stream_events_of_the_chat() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    write(&mut client, "g", [1]).await;
    write(&mut client, "g____cmd", 2..=4).await;
    let query = pb::StreamRef { channel: Some(group_channel("g")), client_msg_no: "no1".into() };
    let events = pb::Events { revision: 1, writer: 1, ..Default::default() };
    let save = pb::EventsChange { stream: Some(query.clone()), events: Some(events), pieces: Vec::new() };
    let save = pb::Command { routing_id: "g".into(), change: Some(pb::command::Change::Events(save)) };
    // The time in id 1 makes the stream message look very old.
    let stream =
        pb::StreamRow { channel: Some(group_channel("g")), from_uid: "u1".into(), message_id: 1, deleted: false };
    for command in [stream.put_command("no1"), save] {
        client.call(Op::Propose(pb::ProposeRequest { commands: vec![command] })).await.unwrap();
    }
    let mut revision = async || {
        let Ok(ReplyResult::Events(reply)) = client
            .call(Op::Events(pb::EventsRequest { streams: vec![query.clone()], public: false, values_max: None }))
            .await
        else {
            unreachable!()
        };
        reply.events[0].revision
    };
    assert_eq!(revision().await, 1);
    let mut other = Client::connect(&node.socket).await;
    assert_eq!(remove_messages(&mut other, clear_op("g____cmd", None)).await, Ok(3));
    assert_eq!(revision().await, 1, "the chat is still there");
    assert_eq!(remove_messages(&mut other, clear_op("g", None)).await, Ok(1));
    assert_eq!(revision().await, 0);
    node.close().await;
}

/// Moves the cursors of all groups except `skipped_group` to the end of the journal.
pub(crate) async fn consume_journal(client: &mut Client, skipped_group: u16) {
    let cursors = client.load_cursors().await;
    let at_end = |cursor: pb::Cursor| pb::Cursor { index: u64::MAX, ..cursor };
    let cursors =
        cursors.cursors.into_iter().filter(|cursor| cursor.group != u32::from(skipped_group)).map(at_end).collect();
    client.call(Op::SaveCursors(pb::SaveCursorsRequest { cursors, owner: None })).await.unwrap();
}

#[tokio::test]
async fn limits_trim_only_messages_read_by_all_consumers() {
    let dir = tempfile::tempdir().unwrap();
    let limits = RetentionLimits { count: Some(10), ..RetentionLimits::default() };
    let retention = RetentionSettings {
        by_type: [(2, limits)].into(),
        min_age: Duration::from_millis(600),
        ..RetentionSettings::default()
    };
    let node = Node::open_with(dir.path(), &Config { retention, ..node_config(dir.path(), 4) }).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    write(&mut client, "many", 1..=50).await;
    write(&mut client, "few", 1..=5).await;
    write(&mut client, "own", 1..=50).await;
    let key = pb::RowKey { table: pb::Table::Retention.into(), id: "own".into(), sub: 2 };
    let channel_limits = pb::RetentionRow { max_count: Some(3), ..Default::default() };
    let change =
        pb::command::Change::Put(pb::PutRow { key: Some(key), value: prost::Message::encode_to_vec(&channel_limits) });
    let commands = vec![pb::Command { routing_id: "own".into(), change: Some(change) }];
    client.call(Op::Propose(pb::ProposeRequest { commands })).await.unwrap();
    // `unconsumed_channel` is in another raft group, whose journal is never read. So its messages must be kept.
    let shard = |id: &str| wk_types::Bucket::for_key(id).index() % 4;
    let unconsumed_channel = (0..)
        .map(|n| format!("held{n}"))
        .find(|id| !["many", "own", "few"].iter().any(|known| shard(known) == shard(id)))
        .unwrap();
    write(&mut client, &unconsumed_channel, 1..=50).await;
    // Wait for two trims. By the second one, the retention check has certainly visited the group of
    // `unconsumed_channel` too.
    for last in [50, 60] {
        consume_journal(&mut client, shard(&unconsumed_channel)).await;
        let are_trimmed =
            async || read_seqs(&mut client, "many").await.len() <= 10 && read_seqs(&mut client, "own").await.len() <= 3;
        Poller::new(TIMEOUT).assert("a trim", are_trimmed).await;
        assert_eq!(read_seqs(&mut client, "many").await, (last - 9..=last).collect::<Vec<_>>());
        write(&mut client, "many", 51..=60).await;
    }
    assert_eq!(read_seqs(&mut client, "own").await, [48, 49, 50]);
    assert_eq!(
        (read_seqs(&mut client, "few").await.len(), read_seqs(&mut client, &unconsumed_channel).await.len()),
        (5, 50)
    );
    node.close().await;
}

#[tokio::test]
async fn unlimited_channel_is_exempt_from_total_size_limit() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 1)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let key = pb::RowKey { table: pb::Table::Retention.into(), id: "kept".into(), sub: 2 };
    let unlimited = pb::RetentionRow { max_age_s: Some(0), max_count: Some(0), max_bytes: Some(0) };
    let change =
        pb::command::Change::Put(pb::PutRow { key: Some(key), value: prost::Message::encode_to_vec(&unlimited) });
    let commands = vec![pb::Command { routing_id: "kept".into(), change: Some(change) }];
    client.call(Op::Propose(pb::ProposeRequest { commands })).await.unwrap();
    let bucket = |id: &str| wk_types::Bucket::for_key(id).index();
    let before = (0..).map(|n| format!("before{n}")).find(|id| bucket(id) < bucket("kept")).unwrap();
    let after = (0..).map(|n| format!("behind{n}")).find(|id| bucket(id) > bucket("kept")).unwrap();
    for channel in ["kept", &before, &after] {
        write(&mut client, channel, 1..=20).await;
    }
    // Restart, so that all messages are in files, where their size is measured.
    node.close().await;
    let by_type = [(2, RetentionLimits { age_s: Some(86_400), ..RetentionLimits::default() })].into();
    let retention = RetentionSettings {
        total_bytes_max: 1,
        by_type,
        min_age: Duration::from_millis(600),
        ..RetentionSettings::default()
    };
    let node = Node::open_with(dir.path(), &Config { retention, ..node_config(dir.path(), 1) }).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    consume_journal(&mut client, u16::MAX).await;
    // The retention check visits the buckets in order. When both of these channels are empty, it has also checked
    // "kept", which is between them.
    let are_removed =
        async || read_seqs(&mut client, &before).await.is_empty() && read_seqs(&mut client, &after).await.is_empty();
    Poller::new(TIMEOUT).assert("the removal of both channels", are_removed).await;
    assert_eq!(read_seqs(&mut client, "kept").await.len(), 20);
    node.close().await;
}

#[tokio::test]
async fn total_size_limit_removes_only_the_excess() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 1)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    // 100 messages of 4 kB from two days ago, one each second. Their ages hardly differ.
    let start_s = unix_ms() / 1000 - 2 * 86_400;
    let mut records = bytes::BytesMut::new();
    for seq in 1..=100 {
        let mut payload = [0; 4_000];
        getrandom::fill(&mut payload).unwrap();
        let row = encode_row(start_s + seq, &TestMessage::new(seq, "ann", "", &payload).encode());
        StoredMessage::encode_from_row(&mut records, seq.cast_unsigned(), &row);
    }
    let import =
        pb::ImportRequest { channel: Some(group_channel("g")), records: records.freeze(), ..Default::default() };
    client.call(Op::Import(import)).await.unwrap();
    consume_journal(&mut client, u16::MAX).await;
    // Restart, so that all messages are in files, where their size is measured.
    node.close().await;
    let retention = RetentionSettings {
        total_bytes_max: 300_000,
        min_age: Duration::from_millis(600),
        ..RetentionSettings::default()
    };
    let node = Node::open_with(dir.path(), &Config { retention, ..node_config(dir.path(), 1) }).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    Poller::new(TIMEOUT).assert("the limit", async || read_seqs(&mut client, "g").await.len() <= 75).await;
    let kept = read_seqs(&mut client, "g").await.len();
    assert!(kept >= 60, "only {kept} messages are left");
    node.close().await;
}

#[tokio::test]
async fn tombstones_of_expired_messages_are_trimmed() {
    let dir = tempfile::tempdir().unwrap();
    let retention = RetentionSettings { min_age: Duration::from_millis(600), ..RetentionSettings::default() };
    let node = Node::open_with(dir.path(), &Config { retention, ..node_config(dir.path(), 1) }).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    // More than one page of the index. Only the last message but one stays.
    let encode = |n| encode_message(&Message { expire: u32::from(n != 1_499), ..test_message(n).as_record() });
    let messages: Vec<_> = (1..=1_500).map(encode).collect();
    let mut batches = bytes::BytesMut::new();
    ChannelBatch::encode(&mut batches, "g", ChannelType::GROUP, messages.iter().map(|message| &message[..]));
    client.append(pb::AppendRequest { channels: 1, batches: batches.freeze(), owner: None }).await.unwrap();
    consume_journal(&mut client, u16::MAX).await;
    let is_trimmed =
        async || head(&mut client, "g", "", 0).await.first == 1_499 && read_seqs(&mut client, "g").await == [1_499];
    Poller::new(TIMEOUT).assert("the expiry, and the trim after it", is_trimmed).await;
    node.close().await;
}

#[tokio::test]
async fn expired_temp_channel_is_removed_and_seqs_are_not_reused() {
    let dir = tempfile::tempdir().unwrap();
    let fast_retention = RetentionSettings {
        min_age: Duration::from_millis(600),
        temp_channel_ttl: Duration::from_secs(2),
        ..RetentionSettings::default()
    };
    let node =
        Node::open_with(dir.path(), &Config { retention: fast_retention, ..node_config(dir.path(), 1) }).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let channel = |id: &str| Some(pb::ChannelRef { id: id.into(), r#type: 8 });
    let list = || Some(pb::ListKey { list: pb::List::Subscribers.into(), channel: channel("t") });
    let add_members =
        pb::command::Change::Add(pb::ListChange { list: list(), members: vec!["ann".into(), "ben".into()] });
    let commands = vec![pb::Command { routing_id: "t".into(), change: Some(add_members) }];
    client.call(Op::Propose(pb::ProposeRequest { commands })).await.unwrap();
    let send = async |client: &mut Client, n: i64| {
        let mut batches = bytes::BytesMut::new();
        ChannelBatch::encode(&mut batches, "t____cmd", ChannelType::TEMP, [&test_message(n).encode()[..]].into_iter());
        client.append(pb::AppendRequest { channels: 1, batches: batches.freeze(), owner: None }).await.unwrap()[0]
            .message_seqs[0]
    };
    for n in 1..=5 {
        assert_eq!(send(&mut client, n).await, n.cast_unsigned());
    }
    consume_journal(&mut client, u16::MAX).await;
    let last_seq_query = Kind::LastSeq(channel("t____cmd").unwrap());
    let is_removed = async || client.lookup(last_seq_query.clone()).await.number == 0;
    Poller::new(TIMEOUT).assert("the removal of the channel", is_removed).await;
    assert_eq!(client.lookup(Kind::Count(list().unwrap())).await.number, 0);
    let pending =
        Op::PendingUpdates(pb::PendingUpdatesRequest { buckets: vec![wk_types::Bucket::for_key("t").index().into()] });
    let Ok(ReplyResult::PendingUpdates(pending)) = client.call(pending).await else { unreachable!("no answer") };
    let update = pending.updates[0].update.clone().unwrap();
    assert_eq!((update.merge_mode(), update.uids), (pb::MergeMode::Leave, vec!["ann".to_owned(), "ben".to_owned()]));
    drop(client);
    node.close().await;
    // Repeated messages are now stored as new ones, with sequences that no user has acknowledged. Restart with the
    // default retention, so that they cannot expire during the test.
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 1)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    assert_eq!((send(&mut client, 4).await, send(&mut client, 5).await, send(&mut client, 4).await), (6, 7, 6));
    node.close().await;
}
