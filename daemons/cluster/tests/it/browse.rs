//! Tests searches and lists, with a node in this process and a real socket.
#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use wk_cluster_state::query::search_messages;
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_telemetry::Damaged;

use crate::client::{Client, TestMessage, append_request, group_channel};
use crate::node::{Node, node_config};

async fn find(client: &mut Client, request: pb::FindRequest) -> Vec<(u64, i64)> {
    let key_count = request.seqs.len() + request.message_ids.len() + request.client_msg_nos.len();
    let ReplyResult::Find(reply) = client.call_with_retry(Op::Find(request)).await else { unreachable!("no answer") };
    assert_eq!(usize::try_from(reply.done), Ok(key_count));
    let rows = StoredMessage::read_all(&reply.records).unwrap();
    assert_eq!(usize::try_from(reply.count), Ok(rows.len()));
    rows.iter().map(|row| (row.message_seq, row.message.message_id)).collect()
}

async fn search(client: &mut Client, request: pb::SearchRequest) -> (Vec<(String, i64)>, Option<pb::SearchCursor>) {
    let ReplyResult::Search(reply) = client.call_with_retry(Op::Search(request)).await else {
        unreachable!("no answer")
    };
    let id = |found: &pb::FoundMessage| StoredMessage::read_all(&found.record).unwrap()[0].message.message_id;
    (reply.messages.iter().map(|found| (found.channel.clone().unwrap().id, id(found))).collect(), reply.next)
}

/// Stores messages with real ids in three groups. Returns the channel and id of each, in the order in which they were
/// stored.
async fn store_sample_messages(client: &mut Client, count: usize) -> Vec<(String, i64)> {
    let mut all = Vec::new();
    for (n, id) in client.alloc_ids(count).await.into_iter().enumerate() {
        let channel = format!("g{}", n % 3);
        let from = format!("u{}", n % 2);
        let payload = format!("message {n} of {count}");
        client
            .append(append_request(&[(
                &channel,
                vec![TestMessage::new(id, &from, &format!("no{}", n / 6), payload.as_bytes())],
            )]))
            .await
            .unwrap();
        all.push((channel, id));
    }
    all
}

#[tokio::test]
async fn finds_messages_by_seq_id_and_client_msg_no() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let all = store_sample_messages(&mut client, 300).await;
    let g1_ids: Vec<i64> = all.iter().filter(|(channel, _)| channel == "g1").map(|(_, id)| *id).collect();
    let request = pb::FindRequest {
        channel: Some(group_channel("g1")),
        seqs: vec![7, 999, 1],
        message_ids: vec![g1_ids[99], 5, g1_ids[0], all[0].1, g1_ids[50]],
        // Both users have used each `client_msg_no`, so the newer message must be found.
        client_msg_nos: vec!["no3".into(), "none".into()],
        ranges: Vec::new(),
    };
    let found = find(&mut client, request.clone()).await;
    assert_eq!(
        found,
        [(7, g1_ids[6]), (1, g1_ids[0]), (100, g1_ids[99]), (1, g1_ids[0]), (51, g1_ids[50]), (8, g1_ids[7])]
    );
    assert_eq!(find(&mut client, pb::FindRequest { channel: Some(group_channel("none")), ..request }).await, []);
    node.close().await;
}

#[tokio::test]
async fn finds_non_member_client_msg_no_in_long_channel() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let messages: Vec<TestMessage> =
        (1..=2_500).map(|id| TestMessage::new(id, "eve", &format!("no{id}"), b"x")).collect();
    for part in messages.chunks(500) {
        client.append(append_request(&[("g", part.to_vec())])).await.unwrap();
    }
    let request_for = |msg_nos: &[&str]| {
        let client_msg_nos = msg_nos.iter().map(|msg_no| (*msg_no).to_owned()).collect();
        pb::FindRequest { channel: Some(group_channel("g")), client_msg_nos, ..Default::default() }
    };
    assert_eq!(find(&mut client, request_for(&["no2400", "none", "no1"])).await, [(2_400, 2_400), (1, 1)]);
    node.close().await;
}

#[tokio::test]
async fn lookup_of_many_keys_scans_the_channel_once() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    // Only every fifth id belongs to a message. The sender is not a member, so the index cannot be used.
    let id = |n: i64| (1_000_000 + n * 10) << 22;
    let messages: Vec<TestMessage> =
        (1..=5_000).map(|n| TestMessage::new(id(n * 5), "eve", &format!("no{n}"), b"x")).collect();
    for part in messages.chunks(500) {
        client.append(append_request(&[("g", part.to_vec())])).await.unwrap();
    }
    let ordinals: Vec<i64> = (1..=10_000).rev().collect();
    let by_ids = pb::FindRequest {
        channel: Some(group_channel("g")),
        message_ids: ordinals.iter().map(|n| id(*n)).collect(),
        ..Default::default()
    };
    let by_msg_nos = pb::FindRequest {
        channel: Some(group_channel("g")),
        client_msg_nos: ordinals.iter().map(|n| format!("no{n}")).collect(),
        ..Default::default()
    };
    let single_key =
        pb::FindRequest { channel: Some(group_channel("g")), client_msg_nos: vec!["no".into()], ..Default::default() };
    let started = std::time::Instant::now();
    assert_eq!(find(&mut client, single_key).await, []);
    let scan_time = started.elapsed();
    for (request, count) in [(by_ids, 2_000), (by_msg_nos, 5_000)] {
        let started = std::time::Instant::now();
        let found = find(&mut client, request).await;
        let expected: Vec<u64> = (1..=count).rev().collect();
        assert_eq!(found.iter().map(|(seq, _)| *seq).collect::<Vec<_>>(), expected);
        assert!(
            started.elapsed() < scan_time * 2_000 + std::time::Duration::from_secs(5),
            "{:?} for 10,000, {scan_time:?} for one",
            started.elapsed()
        );
    }
    let range = pb::IdRange { first: id(9) + 1, last: id(20) };
    let by_range = pb::FindRequest { channel: Some(group_channel("g")), ranges: vec![range], ..Default::default() };
    let ReplyResult::Find(reply) = client.call_with_retry(Op::Find(by_range)).await else { unreachable!("no answer") };
    assert_eq!((reply.ids, reply.count), (vec![id(10), id(15), id(20)], 0));
    node.close().await;
}

#[tokio::test]
async fn search_by_id_resumes_after_time_limit() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let base = client.alloc_ids(1).await[0];
    let channels: Vec<(i64, String)> = (1..=3_000).map(|n| (base + n, format!("g{n}"))).collect();
    for part in channels.chunks(1000) {
        let batches: Vec<_> = part
            .iter()
            .map(|(id, channel)| (channel.as_str(), vec![TestMessage::new(*id, "ann", "n", b"x")]))
            .collect();
        client.append(append_request(&batches)).await.unwrap();
    }
    for (id, expected) in [(base + 1_234, vec![("g1234".to_owned(), base + 1_234)]), (base + 9_999, Vec::new())] {
        let mut request = pb::SearchRequest { message_id: id, limit: 1, timeout_ms: 1, ..Default::default() };
        let mut found = Vec::new();
        let mut requests = 0;
        loop {
            let (page, next) = search(&mut client, request.clone()).await;
            found.extend(page);
            requests += 1;
            if next.is_none() {
                break;
            }
            assert!(requests < 3_000, "no progress");
            assert!(next != request.cursor, "no progress");
            request.cursor = next;
        }
        assert_eq!(found, expected, "after {requests} requests");
    }
    node.close().await;
}

#[tokio::test]
async fn search_pages_return_each_message_once() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let all = store_sample_messages(&mut client, 200).await;
    let mut pages = Vec::new();
    let mut request = pb::SearchRequest { limit: 7, ..Default::default() };
    loop {
        let (page, next) = search(&mut client, request.clone()).await;
        pages.push(page);
        if next.is_none() {
            break;
        }
        request.cursor = next;
    }
    let mut results = pages.concat();
    // The order is exact within a channel. Between channels it is only exact to the second.
    for channel in ["g0", "g1", "g2"] {
        let ids_in = |list: &[(String, i64)]| {
            list.iter().filter(|(channel_id, _)| channel_id == channel).map(|(_, id)| *id).collect::<Vec<_>>()
        };
        assert_eq!(ids_in(&results), ids_in(&all).into_iter().rev().collect::<Vec<_>>());
    }
    // Page backwards from the last message of a page. Like a client, give its id and sequence but not its channel.
    let last = pages[2].last().unwrap().clone();
    let seq = all.iter().filter(|(channel, id)| *channel == last.0 && *id <= last.1).count();
    let from = Some(pb::SearchCursor { message_id: last.1, seq: u32::try_from(seq).unwrap(), channel: None });
    let (newer, _) =
        search(&mut client, pb::SearchRequest { cursor: from.clone(), newer: true, limit: 6, ..Default::default() })
            .await;
    assert_eq!(newer, pages[2][..6]);
    assert_eq!(
        search(&mut client, pb::SearchRequest { cursor: from, limit: 7, ..Default::default() }).await.0,
        pages[3]
    );
    results.sort_unstable();
    results.dedup();
    assert_eq!(results.len(), all.len());
    node.close().await;
}

#[tokio::test]
async fn search_resumes_after_channel_limit() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let channels: Vec<(i64, String)> = (1..=10_001).map(|id| (id, format!("g{id}"))).collect();
    for part in channels.chunks(1000) {
        let batches: Vec<_> =
            part.iter().map(|(id, channel)| (channel.as_str(), vec![TestMessage::new(*id, "ann", "", b"x")])).collect();
        client.append(append_request(&batches)).await.unwrap();
    }
    let mut request = pb::SearchRequest { payload: b"none".to_vec(), limit: 1, ..Default::default() };
    // A request may also end at its time limit, so the number of requests varies.
    let mut searches = 0;
    loop {
        // The node's search thread has a low priority. On a busy machine it cannot open this many channels in time.
        let pb::SearchReply { messages, next, .. } = search_messages(node.engine().db(), &request).unwrap();
        assert_eq!(messages, []);
        searches += 1;
        if next.is_none() {
            break;
        }
        assert_ne!(next, request.cursor, "no progress");
        request.cursor = next;
    }
    assert!(searches > 1, "one channel is left after the first");
    node.close().await;
}

#[tokio::test]
async fn search_applies_every_filter() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let all = store_sample_messages(&mut client, 60).await;
    let base = pb::SearchRequest { limit: 100, ..Default::default() };
    let count = async |client: &mut Client, request| search(client, request).await.0.len();
    assert_eq!(count(&mut client, base.clone()).await, 60);
    assert_eq!(count(&mut client, pb::SearchRequest { channel: Some(group_channel("g1")), ..base.clone() }).await, 20);
    assert_eq!(count(&mut client, pb::SearchRequest { from_uid: "u1".into(), ..base.clone() }).await, 30);
    assert_eq!(count(&mut client, pb::SearchRequest { client_msg_no: "no3".into(), ..base.clone() }).await, 6);
    assert_eq!(
        search(&mut client, pb::SearchRequest { payload: b"e 17 o".to_vec(), ..base.clone() }).await.0,
        all[17..18]
    );
    assert_eq!(
        search(&mut client, pb::SearchRequest { message_id: all[9].1, ..base.clone() }).await,
        (all[9..10].to_vec(), None)
    );
    let other = pb::SearchRequest { message_id: all[9].1, from_uid: "u0".into(), ..base.clone() };
    assert_eq!(search(&mut client, other).await, (vec![], None));
    let by_msg_no = pb::SearchRequest { client_msg_no: "no0".into(), from_uid: "u1".into(), ..base };
    assert_eq!(count(&mut client, by_msg_no).await, 3, "one of each channel");
    node.close().await;
}

/// All pages of a list.
async fn list_channels(client: &mut Client, mut request: pb::ChannelsRequest) -> Vec<String> {
    let mut channels = Vec::new();
    loop {
        let ReplyResult::Channels(reply) = client.call_with_retry(Op::Channels(request.clone())).await else {
            unreachable!("no answer")
        };
        channels.extend(reply.channels.into_iter().map(|channel| channel.id));
        request.after = reply.next;
        if request.after.is_empty() {
            return channels;
        }
    }
}

#[tokio::test]
async fn a_bucket_lists_its_channels_and_rows_once() {
    use pb::command::Change;
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let bucket = wk_types::Bucket::for_key("u0");
    let ids: Vec<String> =
        (0_u32..).map(|n| format!("u{n}")).filter(|id| wk_types::Bucket::for_key(id) == bucket).take(5).collect();
    let message = || vec![TestMessage::new(1, "ann", "", b"x")];
    client
        .append(append_request(&[
            (&ids[0], message()),
            (&format!("{}____cmd", ids[0]), message()),
            (&format!("{}____cmd", ids[1]), message()),
        ]))
        .await
        .unwrap();
    let mut commands = Vec::new();
    for id in &ids[1..] {
        let key = pb::RowKey { table: pb::Table::ChannelInfo.into(), id: id.clone(), sub: 2 };
        commands.push(Change::Put(pb::PutRow { key: Some(key), value: id.clone().into_bytes() }));
    }
    for id in &ids[..3] {
        let list = Some(pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(group_channel(id)) });
        commands.push(Change::Add(pb::ListChange { list, members: vec!["ann".into()] }));
    }
    let commands =
        commands.into_iter().map(|change| pb::Command { routing_id: ids[0].clone(), change: Some(change) }).collect();
    client.call(Op::Propose(pb::ProposeRequest { commands })).await.unwrap();

    let bucket = u32::from(bucket.index());
    for limit in [1, 2, 10] {
        let mut channels =
            list_channels(&mut client, pb::ChannelsRequest { bucket, limit, ..Default::default() }).await;
        channels.sort_unstable();
        let mut expected = ids.clone();
        expected.sort_unstable();
        assert_eq!(channels, expected, "pages of {limit}");
    }
    // Sorted, over all buckets.
    for (prefix, r#type, limit) in
        [("", 0, 1), ("u", 0, 2), ("u", 2, 10), ("u", 3, 10), ("x", 0, 10), (ids[2].as_str(), 0, 10)]
    {
        let request =
            pb::ChannelsRequest { limit, prefix: prefix.into(), r#type, last_bucket: Some(1023), ..Default::default() };
        let channels = list_channels(&mut client, request).await;
        let mut expected: Vec<String> =
            ids.iter().filter(|id| id.starts_with(prefix) && r#type != 3).cloned().collect();
        expected.sort_unstable();
        assert_eq!(channels, expected, "{prefix:?} of type {type}, pages of {limit}");
    }
    for limit in [1, 2, 10] {
        let request = pb::ChannelsRequest { limit, last_bucket: Some(1023), newest: true, ..Default::default() };
        let mut channels = list_channels(&mut client, request).await;
        assert_eq!(channels[0], ids[0], "it has the newest message");
        channels.sort_unstable();
        channels.dedup();
        assert_eq!(channels.len(), 5, "pages of {limit}: {channels:?}");
    }
    let extent = pb::ChannelUsageRequest { channel: Some(group_channel(&ids[0])) };
    let ReplyResult::ChannelUsage(extent) = client.call_with_retry(Op::ChannelUsage(extent)).await else {
        unreachable!("no answer")
    };
    assert!(extent.bytes > 0, "{extent:?}");
    assert!(extent.limits == Some(pb::RetentionRow::default()), "{extent:?}");
    let rows_op = |after, limit| {
        Op::Rows(pb::RowsRequest { table: pb::Table::ChannelInfo.into(), bucket, after, limit, ..Default::default() })
    };
    let ReplyResult::Rows(first) = client.call_with_retry(rows_op(None, 3)).await else { unreachable!("no answer") };
    let ReplyResult::Rows(second) = client.call_with_retry(rows_op(first.rows[2].key.clone(), 3)).await else {
        unreachable!("no answer")
    };
    assert_eq!((first.rows.len(), first.more, second.rows.len(), second.more), (3, true, 1, false));
    assert!(first.rows.iter().chain(&second.rows).all(|row| row.key.as_ref().unwrap().id.as_bytes() == row.value));
    node.close().await;
}

#[tokio::test]
async fn damaged_channel_row_is_listed_and_counted() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let key = pb::RowKey { table: pb::Table::ChannelInfo.into(), id: "g".into(), sub: 2 };
    // The value ends inside its first tag.
    let put = pb::PutRow { key: Some(key.clone()), value: vec![0xff] };
    let command = pb::Command { routing_id: "g".into(), change: Some(pb::command::Change::Put(put)) };
    client.call(Op::Propose(pb::ProposeRequest { commands: vec![command] })).await.unwrap();

    // Other tests in this process may increase the counter too.
    let total_before = Damaged::Row.total();
    let by_activity = pb::ChannelsRequest {
        limit: 10,
        prefix: "g".into(),
        last_bucket: Some(1023),
        newest: true,
        ..Default::default()
    };
    assert_eq!(list_channels(&mut client, by_activity).await, ["g"]);
    assert!(Damaged::Row.total() > total_before);

    let by_age = pb::NewestRequest { table: pb::Table::ChannelInfo.into(), limit: 10, ..Default::default() };
    let ReplyResult::Newest(reply) = client.call_with_retry(Op::Newest(by_age)).await else {
        unreachable!("no answer")
    };
    assert_eq!(reply.rows.into_iter().map(|row| row.key).collect::<Vec<_>>(), [Some(key)]);
    node.close().await;
}

#[tokio::test]
async fn newest_first_lists_reflect_changes_immediately() {
    use prost::Message as _;
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    for n in 1..=30_i64 {
        let id = format!("u{n}");
        let key = pb::RowKey { table: pb::Table::User.into(), id: id.clone(), sub: 0 };
        let put = pb::PutRow { key: Some(key), value: pb::UserRow { created_at_ms: n }.encode_to_vec() };
        let command = pb::Command { routing_id: id.clone(), change: Some(pb::command::Change::Put(put)) };
        client.call(Op::Propose(pb::ProposeRequest { commands: vec![command] })).await.unwrap();
        client.append(append_request(&[(&id, vec![TestMessage::new(n, "ann", "", b"x")])])).await.unwrap();
        let users = pb::NewestRequest { table: pb::Table::User.into(), limit: 2, ..Default::default() };
        let ReplyResult::Newest(users) = client.call_with_retry(Op::Newest(users)).await else {
            unreachable!("no answer")
        };
        let ids: Vec<String> = users.rows.into_iter().map(|row| row.key.unwrap().id).collect();
        let newest: Vec<String> = (1..=n).rev().take(2).map(|n| format!("u{n}")).collect();
        assert_eq!((ids, users.more, users.total), (newest, n > 2, n.unsigned_abs()));
        let channels = pb::NewestRequest { limit: 1, ..Default::default() };
        let ReplyResult::Newest(channels) = client.call_with_retry(Op::Newest(channels)).await else {
            unreachable!("no answer")
        };
        assert_eq!(channels.total, n.unsigned_abs());
    }
    node.close().await;
}

#[tokio::test]
async fn cancellation_ends_only_the_text_search_with_its_id() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    store_sample_messages(&mut client, 6).await;
    let search = |id, cancel| {
        let filter = Some(pb::TextFilter::default());
        Op::TextSearch(pb::TextSearchRequest { id, cancel, all_channels: true, filter, limit: 9, ..Default::default() })
    };
    client.call(search(7, true)).await.unwrap();
    assert_eq!(client.call(search(7, false)).await.unwrap_err().code(), pb::Code::Overloaded);
    let ReplyResult::TextSearch(reply) = client.call_with_retry(search(8, false)).await else {
        unreachable!("no answer")
    };
    assert_eq!((reply.hits.len(), reply.next), (6, None));
    node.close().await;
}
