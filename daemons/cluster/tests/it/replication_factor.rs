//! Tests a cluster in which only three nodes keep the messages of each shard.
#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::time::Duration;

use futures_util::future::join_all;
use tempfile::TempDir;
use wk_cluster::config::Config;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_store::{Cf, Direction, keys};
use wk_types::NodeId;
use wk_types::message_ids::first_id;

use crate::backup_restore::{backup, unpack};
use crate::client::{Client, group_channel};
use crate::clustering::{
    POLL, append_on_leader, first_node_config, free_port, joining_config, list_nodes, wait_for_equal_replicas,
};
use crate::node::{Node, node_config};
use crate::routing::write;

const SHARDS: u16 = 5;
const CHANNELS: usize = 20;
const ROUNDS: usize = 3;

fn channel(index: usize) -> pb::ChannelRef {
    group_channel(&format!("g{}", index % CHANNELS))
}

/// Stores messages in all channels, and gives a user conversations in them. Returns the ids of the messages.
async fn write_data(nodes: &[Node]) -> Vec<i64> {
    let mut clients = join_all(nodes.iter().map(|node| Client::connect(&node.socket))).await;
    let ids: Vec<i64> =
        (0..CHANNELS * ROUNDS).map(|n| first_id(unix_ms() + i64::try_from(n).unwrap(), NodeId(1001), 0)).collect();
    for (index, id) in ids.iter().enumerate() {
        append_on_leader(&mut clients, &channel(index).id, *id).await;
    }
    for index in 0..CHANNELS {
        let mention = pb::EditRequest {
            channel: Some(channel(index)),
            message_seq: 1,
            payload: r#"{"content":"text","mention":{"uids":["bob"]}}"#.into(),
            change: pb::MessageChange::BackendEdit.into(),
            ..Default::default()
        };
        write(&mut clients[0], Op::Edit(mention)).await;
    }
    let join = |index| {
        let uid = "bob".to_owned();
        let kinds = pb::Kinds::Chat.into();
        let merge_mode = pb::MergeMode::Change.into();
        let change =
            pb::ConversationChange { uid, channel: Some(channel(index)), kinds, merge_mode, ..Default::default() };
        pb::Command { routing_id: "bob".into(), change: Some(Change::Conversation(change)) }
    };
    write(&mut clients[0], Op::Propose(pb::ProposeRequest { commands: (0..CHANNELS + 1).map(join).collect() })).await;
    ids
}

/// Requests of every kind that reads messages. Lists have several pages.
fn read_requests(ids: &[i64]) -> Vec<Op> {
    let all = || (0..CHANNELS).map(channel);
    let head_of = |channel| pb::HeadQuery { channel: Some(channel), uid: "ann".into(), ..Default::default() };
    let queries = all().flat_map(|channel| {
        let conversation = pb::ConversationKey { uid: "bob".into(), channel: Some(channel.clone()) };
        [Kind::LastSeq(channel.clone()), Kind::Conversation(conversation), Kind::Head(head_of(channel))]
    });
    let copy = |channel| pb::MessageCopy {
        channel: Some(channel),
        seq: 1,
        receivers: vec!["ann".into()],
        ..Default::default()
    };
    let sync = |page_size, last_seq: usize| {
        let last_msg_seqs = all().map(|channel| format!("{}:2:{last_seq}|", channel.id)).collect();
        let uid = "bob".to_owned();
        let kinds = pb::Kinds::Chat.into();
        Op::ConversationSync(pb::ConversationSyncRequest {
            uid,
            kinds,
            page_size,
            last_msg_seqs,
            message_limit: 2,
            ..Default::default()
        })
    };
    let channels = pb::ChannelsRequest { last_bucket: Some(1023), limit: 3, ..Default::default() };
    let search = pb::SearchRequest { limit: 7, ..Default::default() };
    let text_search = pb::TextSearchRequest { filter: Some(Default::default()), limit: 7, ..Default::default() };
    let searched = |channel| pb::SearchedChannel { channel: Some(channel), hidden_seq: 1 };
    let oldest = Some(pb::SearchCursor { message_id: ids[1], seq: 1, channel: None });
    let mut requests = vec![
        Op::Lookup(pb::LookupRequest {
            queries: queries.map(|of| pb::Query { kind: Some(of) }).collect(),
            partial: false,
        }),
        Op::Recent(pb::RecentRequest { channels: all().map(head_of).collect(), limit: 2 }),
        Op::Current(pb::CurrentRequest { messages: all().map(copy).collect() }),
        Op::UnreadTotals(pb::UnreadTotalsRequest { uids: vec!["ann".into(), "bob".into()], red_dot_only: false }),
        Op::LoadCursors(pb::LoadCursorsRequest { consumer: "dispatch".into(), ..Default::default() }),
        Op::Channels(channels.clone()),
        Op::Channels(pb::ChannelsRequest { newest: true, ..channels.clone() }),
        Op::Channels(pb::ChannelsRequest { newest: true, prefix: "g1".into(), ..channels.clone() }),
        Op::Channels(pb::ChannelsRequest { by_age: Some(pb::AgePage::default()), ..channels.clone() }),
        Op::Channels(pb::ChannelsRequest { claimed: true, ..channels }),
        Op::Newest(pb::NewestRequest { limit: 3, ..Default::default() }),
        Op::Newest(pb::NewestRequest {
            limit: 3,
            page: Some(pb::AgePage { cursor: 1, newer: true }),
            ..Default::default()
        }),
        Op::TextSearch(pb::TextSearchRequest { all_channels: true, ..text_search.clone() }),
        Op::TextSearch(pb::TextSearchRequest { channels: all().map(searched).collect(), ..text_search }),
        Op::Search(search.clone()),
        Op::Search(pb::SearchRequest { payload: b"ex".to_vec(), cursor: oldest, newer: true, ..search.clone() }),
        Op::Search(pb::SearchRequest { ids: Some(pb::IdRange { first: ids[2], last: ids[6] }), ..search.clone() }),
    ];
    requests.extend([sync(100, 1), sync(100, ROUNDS), sync(5, 1), sync(5, ROUNDS)]);
    for (channel, message_id) in all().map(Some).zip(ids.iter().copied()) {
        requests.extend([
            Op::Read(pb::ReadRequest { channel: channel.clone(), limit: 10, ..Default::default() }),
            Op::Find(pb::FindRequest { channel: channel.clone(), message_ids: vec![message_id], ..Default::default() }),
            Op::Readers(pb::ReadersRequest { channel, message_seqs: vec![1], excluded_uid: String::new() }),
            Op::Search(pb::SearchRequest { message_id, ..search.clone() }),
        ]);
    }
    requests
}

/// Removes the fields that depend on the node, and returns the request for the next page.
fn normalise(request: Op, reply: &mut ReplyResult) -> Option<Op> {
    match (request, reply) {
        (_, ReplyResult::UnreadTotals(reply)) => {
            let chats = &mut reply.totals[1].unverified;
            assert_eq!(chats.len(), CHANNELS);
            chats.sort_by_key(|chat| chat.channel.clone().map(|channel| channel.id));
            None
        }
        (_, ReplyResult::ConversationSync(reply)) => {
            for head in reply.entries.iter().filter_map(|entry| entry.recent.as_ref()?.head) {
                assert_eq!(head.mention_seq, Some(1));
            }
            None
        }
        (Op::Search(request), ReplyResult::Search(reply)) => {
            reply.sort_keys.clear();
            reply.next.clone().map(|next| Op::Search(pb::SearchRequest { cursor: Some(next), ..request }))
        }
        (Op::TextSearch(request), ReplyResult::TextSearch(reply)) => {
            reply.busy_us = 0;
            reply.next.map(|next| Op::TextSearch(pb::TextSearchRequest { cursor: Some(next), ..request }))
        }
        (Op::Channels(request), ReplyResult::Channels(reply)) => {
            reply.sort_keys.clear();
            let has_next = !reply.next.is_empty() && request.by_age.is_none();
            has_next.then(|| Op::Channels(pb::ChannelsRequest { after: reply.next.clone(), ..request }))
        }
        (Op::Newest(request), ReplyResult::Newest(reply)) => {
            reply.sort_keys.clear();
            let page = Some(pb::AgePage { cursor: reply.next_cursor, ..request.page.unwrap_or_default() });
            reply.more.then_some(Op::Newest(pb::NewestRequest { page, ..request }))
        }
        // Changes of the members add entries to the logs.
        (_, ReplyResult::LoadCursors(reply)) => {
            reply.applied.iter_mut().for_each(|index| *index = u64::from(*index > 0));
            None
        }
        _ => None,
    }
}

/// Carries out all requests with all their pages.
async fn read_all(node: &Node, requests: &[Op]) -> Vec<(Op, ReplyResult)> {
    let mut client = Client::connect(&node.socket).await;
    let mut replies = Vec::new();
    for first in requests {
        let mut next = Some(first.clone());
        while let Some(request) = next.take() {
            let mut reply = client.call_with_retry(request.clone()).await;
            next = normalise(request.clone(), &mut reply);
            replies.push((request, reply));
        }
    }
    replies
}

async fn assert_same_replies(nodes: &[Node], requests: &[Op], expected: &[(Op, ReplyResult)]) {
    for node in nodes {
        let actual = read_all(node, requests).await;
        actual.iter().zip(expected).for_each(|(actual, expected)| assert_eq!(actual, expected));
        assert_eq!(actual.len(), expected.len());
    }
}

async fn set_replication_factor(node: &Node, replication_factor: u32) {
    let mut client = NodesClient::new(wk_rpc::dial(&node.socket).await.unwrap());
    POLL.assert("the number is accepted", async || {
        client.set_copies(pb::SetCopiesRequest { replication_factor, confirmed: true }).await.is_ok()
    })
    .await;
    POLL.assert("the replicas have moved", async || list_nodes(node).await.shards_moving == 0).await;
}

/// Number of shards of which a node has any rows of messages.
fn stored_shard_count(node: &Node) -> usize {
    let rows = node.engine().db().range(Cf::Chan, [], [0xff; 3], Direction::Forward, usize::MAX).unwrap();
    let shards = rows.iter().map(|(key, _)| keys::chan_decode(key).unwrap().0.index() % SHARDS);
    shards.collect::<std::collections::BTreeSet<_>>().len()
}

/// Restores a backup of a node into a new single node.
async fn restore_backup_of(node: &Node, dir: &TempDir) -> Node {
    let manifest = unpack(&backup(&node.socket, pb::BackupRequest::default()).await.unwrap(), dir.path());
    assert_eq!((manifest.format, manifest.parts.iter().map(|part| part.shards.len()).sum::<usize>()), (2, 2));
    let restored = Node::open_with(dir.path(), &node_config(dir.path(), SHARDS)).await.unwrap();
    assert!(!dir.path().join(wk_backup::BackupPart::PARENT).exists());
    restored
}

#[tokio::test]
async fn every_node_answers_alike_with_three_replicas() {
    let dirs: [TempDir; 5] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = free_port();
    let mut configs = Vec::new();
    let mut nodes = Vec::new();
    for (dir, id) in dirs.iter().map(TempDir::path).zip(1001..) {
        let config = if id == 1001 { first_node_config(dir, first_port) } else { joining_config(dir, id, first_port) };
        let config = Config { stable_after: Duration::ZERO, slot_groups: SHARDS, ..config };
        nodes.push(Node::open_with(dir, &config).await.unwrap());
        configs.push(config);
    }
    POLL.assert("each node has a shard", async || {
        list_nodes(&nodes[0]).await.nodes.iter().all(|node| node.home_shards == 1 && node.has_all_replicas)
    })
    .await;
    let requests = read_requests(&write_data(&nodes).await);
    let expected = read_all(&nodes[0], &requests).await;
    assert!(expected.len() > requests.len() + 30, "the lists have several pages");

    set_replication_factor(&nodes[1], 3).await;
    POLL.assert("each node keeps three shards", async || nodes.iter().all(|node| stored_shard_count(node) == 3)).await;
    assert_same_replies(&nodes, &requests, &expected).await;
    let status = list_nodes(&nodes[2]).await;
    assert_eq!(status.may_fail, 1, "{status:?}");
    assert!(status.nodes.iter().all(|node| node.has_all_replicas && node.groups_missing == 0), "{status:?}");

    // One node is away, and its shard has no owner for a moment.
    nodes.pop().unwrap().close().await;
    assert_same_replies(&nodes, &requests, &expected).await;
    let restore_dir = tempfile::tempdir().unwrap();
    let restored = restore_backup_of(&nodes[3], &restore_dir).await;
    let mut client = Client::connect(&restored.socket).await;
    for (request, reply) in expected.iter().filter(|(request, _)| matches!(request, Op::Read(_) | Op::Find(_))) {
        assert_eq!(client.call(request.clone()).await.as_ref(), Ok(reply));
    }
    drop(client);
    restored.close().await;
    nodes.push(Node::open_with(dirs[4].path(), &configs[4]).await.unwrap());

    // Every node takes writes for every shard, and learns of the changes in the shards that it lacks.
    for index in 0..CHANNELS {
        let last_change = |node: &Node| node.engine().dispatcher().shards.last_change().get();
        let before: Vec<i64> = nodes.iter().map(last_change).collect();
        let delete = pb::FindRequest { channel: Some(channel(index)), seqs: vec![2], ..Default::default() };
        write(&mut Client::connect(&nodes[0].socket).await, Op::Delete(delete)).await;
        POLL.assert("all nodes know of the change", async || {
            nodes.iter().zip(&before).all(|(node, before)| last_change(node) > *before)
        })
        .await;
    }
    let expected = read_all(&nodes[0], &requests).await;

    // The deleted replicas come back.
    set_replication_factor(&nodes[4], 0).await;
    wait_for_equal_replicas(&nodes.iter().collect::<Vec<_>>()).await;
    assert_same_replies(&nodes, &requests, &expected).await;
    assert!(list_nodes(&nodes[0]).await.problems.is_empty());
    for node in nodes.into_iter().rev() {
        node.close().await;
    }
}
