//! Tests searches and lists, with a node in this process and a real socket.
#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use wk_link::record::Stored;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;

use crate::client::{Client, Text, append, group};
use crate::node::{Node, config};

async fn find(client: &mut Client, request: pb::FindRequest) -> Vec<(u64, i64)> {
    let asked = request.seqs.len() + request.message_ids.len() + request.client_msg_nos.len();
    let ReplyResult::Find(reply) = client.call_patiently(Op::Find(request)).await else { unreachable!("no answer") };
    assert_eq!(usize::try_from(reply.done), Ok(asked));
    let rows = Stored::read_all(&reply.records).unwrap();
    assert_eq!(usize::try_from(reply.count), Ok(rows.len()));
    rows.iter().map(|row| (row.message_seq, row.message.message_id)).collect()
}

async fn search(client: &mut Client, request: pb::SearchRequest) -> (Vec<(String, i64)>, Option<pb::Place>) {
    let ReplyResult::Search(reply) = client.call_patiently(Op::Search(request)).await else { unreachable!("no answer") };
    let id = |found: &pb::Found| Stored::read_all(&found.record).unwrap()[0].message.message_id;
    (reply.messages.iter().map(|found| (found.channel.clone().unwrap().id, id(found))).collect(), reply.next)
}

/// Stores messages with real ids in three groups. Returns the channel and id of each, in the order in which they were stored.
async fn chat(client: &mut Client, count: usize) -> Vec<(String, i64)> {
    let mut all = Vec::new();
    for (n, id) in client.alloc(count).await.into_iter().enumerate() {
        let (channel, from) = (format!("g{}", n % 3), format!("u{}", n % 2));
        let payload = format!("message {n} of {count}");
        client.append(append(&[(&channel, vec![Text::new(id, &from, &format!("no{}", n / 6), payload.as_bytes())])])).await.unwrap();
        all.push((channel, id));
    }
    all
}

#[tokio::test]
async fn messages_are_found_by_every_name() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::open_with(folder.path(), &config(folder.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let all = chat(&mut client, 300).await;
    let own: Vec<i64> = all.iter().filter(|(channel, _)| channel == "g1").map(|(_, id)| *id).collect();
    let request = pb::FindRequest {
        channel: Some(group("g1")),
        seqs: vec![7, 999, 1],
        message_ids: vec![own[99], 5, own[0], all[0].1, own[50]],
        // Both users have used each client number, so the newer message must be found.
        client_msg_nos: vec!["no3".into(), "none".into()],
        ranges: Vec::new(),
    };
    let found = find(&mut client, request.clone()).await;
    assert_eq!(found, [(7, own[6]), (1, own[0]), (100, own[99]), (1, own[0]), (51, own[50]), (8, own[7])]);
    assert_eq!(find(&mut client, pb::FindRequest { channel: Some(group("none")), ..request }).await, []);
    node.close().await;
}

#[tokio::test]
async fn a_number_of_a_stranger_is_found_behind_many_messages() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::open_with(folder.path(), &config(folder.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let texts: Vec<Text> = (1..=2_500).map(|id| Text::new(id, "eve", &format!("no{id}"), b"x")).collect();
    for part in texts.chunks(500) {
        client.append(append(&[("g", part.to_vec())])).await.unwrap();
    }
    let ask = |numbers: &[&str]| {
        let client_msg_nos = numbers.iter().map(|no| (*no).to_owned()).collect();
        pb::FindRequest { channel: Some(group("g")), client_msg_nos, ..Default::default() }
    };
    assert_eq!(find(&mut client, ask(&["no2400", "none", "no1"])).await, [(2_400, 2_400), (1, 1)]);
    node.close().await;
}

#[tokio::test]
async fn many_names_are_one_walk() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::open_with(folder.path(), &config(folder.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    // Only every fifth id belongs to a message. The sender is not a member, so the index cannot be used.
    let id = |n: i64| (1_000_000 + n * 10) << 22;
    let texts: Vec<Text> = (1..=5_000).map(|n| Text::new(id(n * 5), "eve", &format!("no{n}"), b"x")).collect();
    for part in texts.chunks(500) {
        client.append(append(&[("g", part.to_vec())])).await.unwrap();
    }
    let asked: Vec<i64> = (1..=10_000).rev().collect();
    let ids = pb::FindRequest { channel: Some(group("g")), message_ids: asked.iter().map(|n| id(*n)).collect(), ..Default::default() };
    let numbers = pb::FindRequest {
        channel: Some(group("g")),
        client_msg_nos: asked.iter().map(|n| format!("no{n}")).collect(),
        ..Default::default()
    };
    let one = pb::FindRequest { channel: Some(group("g")), client_msg_nos: vec!["no".into()], ..Default::default() };
    let begun = std::time::Instant::now();
    assert_eq!(find(&mut client, one).await, []);
    let walk = begun.elapsed();
    for (request, count) in [(ids, 2_000), (numbers, 5_000)] {
        let begun = std::time::Instant::now();
        let found = find(&mut client, request).await;
        let wanted: Vec<u64> = (1..=count).rev().collect();
        assert_eq!(found.iter().map(|(seq, _)| *seq).collect::<Vec<_>>(), wanted);
        assert!(begun.elapsed() < walk * 2_000 + std::time::Duration::from_secs(5), "{:?} for 10,000, {walk:?} for one", begun.elapsed());
    }
    let range = pb::IdRange { first: id(9) + 1, last: id(20) };
    let ranges = pb::FindRequest { channel: Some(group("g")), ranges: vec![range], ..Default::default() };
    let ReplyResult::Find(reply) = client.call_patiently(Op::Find(ranges)).await else { unreachable!("no answer") };
    assert_eq!((reply.ids, reply.count), (vec![id(10), id(15), id(20)], 0));
    node.close().await;
}

#[tokio::test]
async fn a_search_by_id_goes_on_where_its_time_was_over() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::open_with(folder.path(), &config(folder.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let base = client.alloc(1).await[0];
    let channels: Vec<(i64, String)> = (1..=3_000).map(|n| (base + n, format!("g{n}"))).collect();
    for part in channels.chunks(1000) {
        let batches: Vec<_> = part.iter().map(|(id, channel)| (channel.as_str(), vec![Text::new(*id, "ann", "n", b"x")])).collect();
        client.append(append(&batches)).await.unwrap();
    }
    for (id, wanted) in [(base + 1_234, vec![("g1234".to_owned(), base + 1_234)]), (base + 9_999, Vec::new())] {
        let mut request = pb::SearchRequest { message_id: id, limit: 1, within_ms: 1, ..Default::default() };
        let (mut found, mut requests) = (Vec::new(), 0);
        loop {
            let (page, next) = search(&mut client, request.clone()).await;
            found.extend(page);
            requests += 1;
            if next.is_none() {
                break;
            }
            assert!(requests < 3_000 && next != request.from, "no progress");
            request.from = next;
        }
        assert_eq!(found, wanted, "after {requests} requests");
    }
    node.close().await;
}

#[tokio::test]
async fn pages_of_a_search_have_every_message_once() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::open_with(folder.path(), &config(folder.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let all = chat(&mut client, 200).await;
    let mut pages = Vec::new();
    let mut request = pb::SearchRequest { limit: 7, ..Default::default() };
    loop {
        let (page, next) = search(&mut client, request.clone()).await;
        pages.push(page);
        if next.is_none() {
            break;
        }
        request.from = next;
    }
    let mut seen = pages.concat();
    // The order is exact within a channel. Between channels it is only exact to the second.
    for channel in ["g0", "g1", "g2"] {
        let of = |list: &[(String, i64)]| list.iter().filter(|(id, _)| id == channel).map(|(_, id)| *id).collect::<Vec<_>>();
        assert_eq!(of(&seen), of(&all).into_iter().rev().collect::<Vec<_>>());
    }
    // Page backwards from the last message of a page. Like a client, give its id and sequence but not its channel.
    let last = pages[2].last().unwrap().clone();
    let seq = all.iter().filter(|(channel, id)| *channel == last.0 && *id <= last.1).count();
    let from = Some(pb::Place { message_id: last.1, seq: u32::try_from(seq).unwrap(), channel: None });
    let (newer, _) = search(&mut client, pb::SearchRequest { from: from.clone(), newer: true, limit: 6, ..Default::default() }).await;
    assert_eq!(newer, pages[2][..6]);
    assert_eq!(search(&mut client, pb::SearchRequest { from, limit: 7, ..Default::default() }).await.0, pages[3]);
    seen.sort_unstable();
    seen.dedup();
    assert_eq!(seen.len(), all.len());
    node.close().await;
}

#[tokio::test]
async fn a_search_goes_on_behind_the_channels_that_it_looks_at() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::open_with(folder.path(), &config(folder.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let channels: Vec<(i64, String)> = (1..=10_001).map(|id| (id, format!("g{id}"))).collect();
    for part in channels.chunks(1000) {
        let batches: Vec<_> = part.iter().map(|(id, channel)| (channel.as_str(), vec![Text::new(*id, "ann", "", b"x")])).collect();
        client.append(append(&batches)).await.unwrap();
    }
    let mut request = pb::SearchRequest { payload: b"none".to_vec(), limit: 1, ..Default::default() };
    // A request may also end at its time limit, so the number of requests varies.
    let mut searches = 0;
    loop {
        let (found, next) = search(&mut client, request.clone()).await;
        assert_eq!(found, []);
        searches += 1;
        if next.is_none() {
            break;
        }
        assert_ne!(next, request.from, "no progress");
        request.from = next;
    }
    assert!(searches > 1, "one channel is left after the first");
    node.close().await;
}

#[tokio::test]
async fn every_filter_counts() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::open_with(folder.path(), &config(folder.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let all = chat(&mut client, 60).await;
    let ask = pb::SearchRequest { limit: 100, ..Default::default() };
    let count = async |client: &mut Client, request| search(client, request).await.0.len();
    assert_eq!(count(&mut client, ask.clone()).await, 60);
    assert_eq!(count(&mut client, pb::SearchRequest { channel: Some(group("g1")), ..ask.clone() }).await, 20);
    assert_eq!(count(&mut client, pb::SearchRequest { from_uid: "u1".into(), ..ask.clone() }).await, 30);
    assert_eq!(count(&mut client, pb::SearchRequest { client_msg_no: "no3".into(), ..ask.clone() }).await, 6);
    assert_eq!(search(&mut client, pb::SearchRequest { payload: b"e 17 o".to_vec(), ..ask.clone() }).await.0, all[17..18]);
    assert_eq!(search(&mut client, pb::SearchRequest { message_id: all[9].1, ..ask.clone() }).await, (all[9..10].to_vec(), None));
    let other = pb::SearchRequest { message_id: all[9].1, from_uid: "u0".into(), ..ask.clone() };
    assert_eq!(search(&mut client, other).await, (vec![], None));
    let number = pb::SearchRequest { client_msg_no: "no0".into(), from_uid: "u1".into(), ..ask };
    assert_eq!(count(&mut client, number).await, 3, "one of each channel");
    node.close().await;
}

/// All pages of a list.
async fn listed(client: &mut Client, mut request: pb::ChannelsRequest) -> Vec<String> {
    let mut channels = Vec::new();
    loop {
        let ReplyResult::Channels(reply) = client.call_patiently(Op::Channels(request.clone())).await else { unreachable!("no answer") };
        assert_eq!(reply.sorted, request.through.is_some());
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
    let folder = tempfile::tempdir().unwrap();
    let node = Node::open_with(folder.path(), &config(folder.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let bucket = wk_types::Bucket::of("u0");
    let ids: Vec<String> = (0_u32..).map(|n| format!("u{n}")).filter(|id| wk_types::Bucket::of(id) == bucket).take(5).collect();
    let text = || vec![Text::new(1, "ann", "", b"x")];
    client
        .append(append(&[(&ids[0], text()), (&format!("{}____cmd", ids[0]), text()), (&format!("{}____cmd", ids[1]), text())]))
        .await
        .unwrap();
    let mut commands = Vec::new();
    for id in &ids[1..] {
        let key = pb::RowKey { table: pb::Table::ChannelInfo.into(), id: id.clone(), sub: 2 };
        commands.push(Change::Put(pb::PutRow { key: Some(key), value: id.clone().into_bytes() }));
    }
    for id in &ids[..3] {
        let list = Some(pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(group(id)) });
        commands.push(Change::Add(pb::ListChange { list, members: vec!["ann".into()] }));
    }
    let commands = commands.into_iter().map(|change| pb::Command { routing_id: ids[0].clone(), change: Some(change) }).collect();
    client.call(Op::Propose(pb::ProposeRequest { commands })).await.unwrap();

    let bucket = u32::from(bucket.index());
    for limit in [1, 2, 10] {
        let mut channels = listed(&mut client, pb::ChannelsRequest { bucket, limit, ..Default::default() }).await;
        channels.sort_unstable();
        let mut wanted = ids.clone();
        wanted.sort_unstable();
        assert_eq!(channels, wanted, "pages of {limit}");
    }
    // Sorted, over all buckets.
    for (prefix, r#type, limit) in [("", 0, 1), ("u", 0, 2), ("u", 2, 10), ("u", 3, 10), ("x", 0, 10), (ids[2].as_str(), 0, 10)] {
        let request = pb::ChannelsRequest { limit, prefix: prefix.into(), r#type, through: Some(1023), ..Default::default() };
        let channels = listed(&mut client, request).await;
        let mut wanted: Vec<String> = ids.iter().filter(|id| id.starts_with(prefix) && r#type != 3).cloned().collect();
        wanted.sort_unstable();
        assert_eq!(channels, wanted, "{prefix:?} of type {type}, pages of {limit}");
    }
    for limit in [1, 2, 10] {
        let request = pb::ChannelsRequest { limit, through: Some(1023), newest: true, ..Default::default() };
        let mut channels = listed(&mut client, request).await;
        assert_eq!(channels[0], ids[0], "it has the newest message");
        channels.sort_unstable();
        channels.dedup();
        assert_eq!(channels.len(), 5, "pages of {limit}: {channels:?}");
    }
    let extent = pb::ExtentRequest { channel: Some(group(&ids[0])) };
    let ReplyResult::Extent(extent) = client.call_patiently(Op::Extent(extent)).await else { unreachable!("no answer") };
    assert!(extent.bytes > 0 && extent.limits == Some(pb::RetentionRow::default()), "{extent:?}");
    let ask = |after, limit| Op::Rows(pb::RowsRequest { table: pb::Table::ChannelInfo.into(), bucket, after, limit, ..Default::default() });
    let ReplyResult::Rows(first) = client.call_patiently(ask(None, 3)).await else { unreachable!("no answer") };
    let ReplyResult::Rows(second) = client.call_patiently(ask(first.rows[2].key.clone(), 3)).await else { unreachable!("no answer") };
    assert_eq!((first.rows.len(), first.more, second.rows.len(), second.more), (3, true, 1, false));
    assert!(first.rows.iter().chain(&second.rows).all(|row| row.key.as_ref().unwrap().id.as_bytes() == row.value));
    node.close().await;
}

#[tokio::test]
async fn the_newest_come_first_and_changes_show_at_once() {
    use prost::Message as _;
    let folder = tempfile::tempdir().unwrap();
    let node = Node::open_with(folder.path(), &config(folder.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    for n in 1..=30_i64 {
        let id = format!("u{n}");
        let key = pb::RowKey { table: pb::Table::User.into(), id: id.clone(), sub: 0 };
        let put = pb::PutRow { key: Some(key), value: pb::UserRow { created_at_ms: n }.encode_to_vec() };
        let command = pb::Command { routing_id: id.clone(), change: Some(pb::command::Change::Put(put)) };
        client.call(Op::Propose(pb::ProposeRequest { commands: vec![command] })).await.unwrap();
        client.append(append(&[(&id, vec![Text::new(n, "ann", "", b"x")])])).await.unwrap();
        let users = pb::NewestRequest { table: pb::Table::User.into(), limit: 2, ..Default::default() };
        let ReplyResult::Newest(users) = client.call_patiently(Op::Newest(users)).await else { unreachable!("no answer") };
        let ids: Vec<String> = users.rows.into_iter().map(|row| row.key.unwrap().id).collect();
        let newest: Vec<String> = (1..=n).rev().take(2).map(|n| format!("u{n}")).collect();
        assert_eq!((ids, users.more, users.total), (newest, n > 2, n.unsigned_abs()));
        let channels = pb::NewestRequest { limit: 1, ..Default::default() };
        let ReplyResult::Newest(channels) = client.call_patiently(Op::Newest(channels)).await else { unreachable!("no answer") };
        assert_eq!(channels.total, n.unsigned_abs());
    }
    node.close().await;
}
