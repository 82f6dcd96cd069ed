//! Tests conversations, pending updates and recorded syncs (`docs/internals/replication.md` §7), with a node in this
//! process and a real socket.

use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;

use crate::client::{Client, TestMessage, append_request, group_channel};
use crate::node::{Node, node_config};

fn conversation_change(uid: &str, channel: &str, merge_mode: pb::MergeMode) -> pb::ConversationChange {
    pb::ConversationChange {
        uid: uid.into(),
        channel: Some(group_channel(channel)),
        kinds: pb::Kinds::Both.into(),
        merge_mode: merge_mode.into(),
        ..Default::default()
    }
}

fn command(routing_id: &str, change: Change) -> pb::Command {
    pb::Command { routing_id: routing_id.into(), change: Some(change) }
}

fn conversation_command(change: pb::ConversationChange) -> pb::Command {
    command(&change.uid.clone(), Change::Conversation(change))
}

async fn propose(client: &mut Client, commands: Vec<pb::Command>) -> u64 {
    match client.call(Op::Propose(pb::ProposeRequest { commands })).await {
        Ok(ReplyResult::Propose(reply)) => reply.index,
        other => unreachable!("not proposed: {other:?}"),
    }
}

/// Returns the channel and the positions `read`, `deleted` and `commands` of each conversation, and whether there are
/// more.
async fn conversations(
    client: &mut Client,
    uid: &str,
    after: Option<&str>,
    limit: u32,
) -> (Vec<(String, [u32; 3])>, bool) {
    let request =
        pb::ConversationsRequest { uid: uid.into(), after: after.map(group_channel), limit, only_with_settings: false };
    let Ok(ReplyResult::Conversations(reply)) = client.call(Op::Conversations(request)).await else {
        unreachable!("no conversations")
    };
    let row = |row: pb::Conversation| (row.channel.expect("a channel").id, [row.read, row.deleted, row.commands]);
    (reply.conversations.into_iter().map(row).collect(), reply.more)
}

async fn pending_updates(client: &mut Client) -> Vec<pb::PendingUpdate> {
    match client.call(Op::PendingUpdates(pb::PendingUpdatesRequest { buckets: (0..1024).collect() })).await {
        Ok(ReplyResult::PendingUpdates(reply)) => reply.updates,
        other => unreachable!("no debts: {other:?}"),
    }
}

#[tokio::test]
async fn members_of_many_shards_join_in_one_request() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let uids: Vec<String> = (0..2000).map(|n| format!("u{n}")).collect();
    let join_command = |uid: &String| {
        conversation_command(pb::ConversationChange {
            read: Some(7),
            ..conversation_change(uid, "g", pb::MergeMode::Join)
        })
    };
    propose(&mut client, uids.iter().map(join_command).collect()).await;
    for uid in ["u0", "u77", "u1999"] {
        assert_eq!(conversations(&mut client, uid, None, 10).await, (vec![("g".into(), [7, 0, 0])], false));
    }
    for channel in ["a", "b____cmd", "c"] {
        propose(&mut client, vec![conversation_command(conversation_change("u0", channel, pb::MergeMode::IfMissing))])
            .await;
    }
    let channel_ids =
        |(rows, more): (Vec<(String, [u32; 3])>, bool)| (rows.into_iter().map(|row| row.0).collect::<Vec<_>>(), more);
    assert_eq!(
        channel_ids(conversations(&mut client, "u0", None, 3).await),
        (vec!["a".into(), "b".into(), "c".into()], true)
    );
    assert_eq!(channel_ids(conversations(&mut client, "u0", Some("c"), 3).await), (vec!["g".into()], false));
    let query_for = |uid: &str, channel: &str| {
        Kind::Conversation(pb::ConversationKey { uid: uid.into(), channel: Some(group_channel(channel)) })
    };
    let found = client.lookup(query_for("u0", "b____cmd")).await.conversation.expect("a conversation");
    assert_eq!((found.channel, found.kinds), (Some(group_channel("b")), pb::Kinds::Both.into()));
    assert_eq!(client.lookup(query_for("u1", "b")).await.conversation, None);
    node.close().await;
}

#[tokio::test]
async fn pending_update_survives_restart_until_cleared() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let pending = |merge_mode: pb::MergeMode, uid: &str| pb::AddPendingUpdate {
        channel: Some(group_channel("g")),
        merge_mode: merge_mode.into(),
        uids: vec![uid.into()],
        last_seq: 5,
        ..Default::default()
    };
    let both = vec![
        command("g", Change::AddPendingUpdate(pending(pb::MergeMode::Leave, "a"))),
        command("g", Change::AddPendingUpdate(pending(pb::MergeMode::Join, "b"))),
    ];
    let first = propose(&mut client, both).await;
    let second =
        propose(&mut client, vec![command("g", Change::AddPendingUpdate(pending(pb::MergeMode::Join, "c")))]).await;
    let third =
        propose(&mut client, vec![command("g", Change::AddPendingUpdate(pending(pb::MergeMode::Leave, "c")))]).await;
    let all = pending_updates(&mut client).await;
    assert_eq!(all.iter().map(|update| update.index).collect::<Vec<_>>(), [first, first, second, third]);
    assert_eq!(all[1].update, Some(pending(pb::MergeMode::Join, "b")));
    drop(client);
    node.close().await;

    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let clear = |index| {
        command("g", Change::ClearPendingUpdates(pb::ClearPendingUpdates { channel: Some(group_channel("g")), index }))
    };
    propose(&mut client, vec![clear(second)]).await;
    assert_eq!(pending_updates(&mut client).await, all[3..]);
    propose(&mut client, vec![clear(third)]).await;
    assert_eq!(pending_updates(&mut client).await, []);
    node.close().await;
}

#[tokio::test]
async fn sync_ack_advances_commands_of_existing_conversations() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    propose(
        &mut client,
        vec![
            conversation_command(conversation_change("ann", "a", pb::MergeMode::Join)),
            conversation_command(conversation_change("ann", "b", pb::MergeMode::Join)),
        ],
    )
    .await;
    let position = |channel: &str, seq| pb::Position { channel: Some(group_channel(channel)), seq };
    let sync = pb::RecordCommandSync {
        uid: "ann".into(),
        channels: vec![position("a____cmd", 4), position("left", 9), position("b", 2)],
    };
    propose(&mut client, vec![command("ann", Change::RecordCommandSync(sync))]).await;
    let ack = || command("ann", Change::AckCommandSync(pb::AckCommandSync { uid: "ann".into(), seq: 2 }));
    propose(&mut client, vec![ack(), ack()]).await;
    let rows = conversations(&mut client, "ann", None, 10).await.0;
    assert_eq!(rows, [("a".into(), [0, 0, 4]), ("b".into(), [0, 0, 2])]);
    assert_eq!(propose(&mut client, vec![ack()]).await, 0, "no entry in the log when nothing is offered");
    node.close().await;
}

#[tokio::test]
async fn head_reports_last_sent_seq_of_every_sender() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    // Eight users write in turn. The row of the channel holds only the last four senders, so the others move to index
    // rows.
    for id in 1..=20 {
        client
            .append(append_request(&[("g", vec![TestMessage::new(id, &format!("u{}", id % 8), "", b"x")])]))
            .await
            .unwrap();
    }
    client.append(append_request(&[("g", vec![TestMessage::new(21, "____system", "", b"x")])])).await.unwrap();
    for (uid, last_sent_seq) in [("u0", 16), ("u1", 17), ("u4", 20), ("u5", 13), ("u7", 15), ("nobody", 0), ("", 0)] {
        let head = client
            .lookup(Kind::Head(pb::HeadQuery {
                channel: Some(group_channel("g")),
                uid: uid.into(),
                ..Default::default()
            }))
            .await
            .head
            .unwrap();
        assert_eq!((head.first, head.last, head.last_sent_seq), (1, 21, last_sent_seq), "{uid}");
        assert!(head.last_ms > 0);
    }
    let none =
        client.lookup(Kind::Head(pb::HeadQuery { channel: Some(group_channel("none")), ..Default::default() })).await;
    assert_eq!(none.head, Some(pb::Head::default()));
    node.close().await;
}

#[tokio::test]
async fn recent_messages_stop_at_response_size_limit() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    for id in 1..=9 {
        client
            .append(append_request(&[(
                &format!("g{}", id % 3),
                vec![TestMessage::new(id, "ann", "", &vec![7; 900_000])],
            )]))
            .await
            .unwrap();
    }
    let head = |channel: &str, floor| pb::HeadQuery {
        channel: Some(group_channel(channel)),
        uid: "ann".into(),
        after_seq: floor,
        ..Default::default()
    };
    let channels = [head("g0", 2), head("none", 0), head("g1", 0), head("g2", 0), head("g1", 3)];
    let mut responses = Vec::new();
    while responses.len() < channels.len() {
        let request = pb::RecentRequest { channels: channels[responses.len()..].to_vec(), limit: 3 };
        let Ok(ReplyResult::Recent(reply)) = client.call(Op::Recent(request)).await else { unreachable!("no answer") };
        assert!(responses.is_empty() != (reply.channels.len() == 2), "the first answer has room for six messages");
        responses.extend(reply.channels);
    }
    let seqs = |recent: &pb::RecentMessages| {
        StoredMessage::read_all(&recent.records).unwrap().iter().map(|row| row.message_seq).collect::<Vec<_>>()
    };
    assert_eq!(responses.iter().map(seqs).collect::<Vec<_>>(), [vec![3], vec![], vec![1, 2, 3], vec![1, 2, 3], vec![]]);
    assert_eq!(responses.iter().map(|recent| recent.head.unwrap().last_sent_seq).collect::<Vec<_>>(), [3, 0, 3, 3, 3]);
    node.close().await;
}

#[tokio::test]
async fn concurrent_read_marks_share_entries_and_an_invalid_one_fails_alone() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 1)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let mut request_ids = Vec::new();
    for number in 0..200 {
        let mut mark = conversation_change("ann", &format!("g{number}"), pb::MergeMode::Change);
        mark.read = Some(7);
        mark.channel.take_if(|_| number == 100);
        let request = pb::ProposeRequest { commands: vec![conversation_command(mark)] };
        request_ids.push(client.send(Op::Propose(request)).await);
    }
    let mut entries = std::collections::BTreeSet::new();
    for _ in &request_ids {
        let reply = client.next_reply().await.unwrap();
        if let Some(ReplyResult::Propose(applied)) = reply.result {
            entries.insert(applied.index);
        } else {
            assert_eq!(reply.id, request_ids[100], "{reply:?}");
        }
    }
    assert!(entries.len() < 199, "each mark has its own entry");
    let (rows, _) = conversations(&mut client, "ann", None, 500).await;
    assert_eq!(rows.into_iter().map(|(_, [read, ..])| read).collect::<Vec<_>>(), [7; 199]);
}
