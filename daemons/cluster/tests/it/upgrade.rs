//! Tests data folders of earlier releases. They must open with all their data, and get new features only after the
//! waiting time. The first release left its folder when it was killed.

use std::path::Path;
use std::time::Duration;

use wk_cluster::config::Config;
use wk_cluster_state::cluster::Members;
use wk_cluster_state::messages::read::read_channel;
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_store::{DataDb, Options};
use wk_types::features;

use crate::client::{Client, TIMEOUT, TestMessage, append_request, group_channel};
use crate::node::{Node, node_config};
use crate::startup::Daemon;

/// Number of messages in the folder. The second half is only in the raft log.
const MESSAGES: i64 = 60;

/// Message `n`, and its channel.
fn message(n: i64) -> (String, TestMessage) {
    let channel = format!("g{}{}", n % 3, if n % 4 == 0 { "____cmd" } else { "" });
    let msg_no = if n % 5 == 0 { String::new() } else { format!("no{n}") };
    (channel, TestMessage::new(n, &format!("u{}", n % 7), &msg_no, format!("message {n}").as_bytes()))
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a folder");
    for file in std::fs::read_dir(from).expect("the folder").map(|file| file.expect("a file")) {
        let to = to.join(file.file_name());
        match file.path() {
            path if path.is_dir() => copy_dir(&path, &to),
            path => assert!(std::fs::copy(path, to).is_ok()),
        }
    }
}

pub(crate) async fn check_messages(client: &mut Client) {
    for channel in ["g0", "g1", "g2", "g0____cmd", "g1____cmd", "g2____cmd"] {
        let request =
            pb::ReadRequest { channel: Some(group_channel(channel)), first: 0, last: 0, limit: 100, newest: false };
        let read = client.read(request).await;
        let rows = StoredMessage::read_all(&read.records).expect("records");
        let messages: Vec<TestMessage> = (1..=MESSAGES)
            .map(message)
            .filter(|(message_channel, _)| message_channel == channel)
            .map(|(_, message)| message)
            .collect();
        let stored = rows.iter().map(|row| {
            TestMessage::new(
                row.message.message_id,
                row.message.from_uid,
                row.message.client_msg_no,
                row.message.payload,
            )
        });
        assert_eq!(stored.collect::<Vec<_>>(), messages, "{channel}");
        let repeated = client.append(append_request(&[(channel, messages)])).await.expect("known messages");
        assert!(repeated[0].duplicates.iter().all(|is_duplicate| *is_duplicate), "{channel} has a message twice");
    }
}

async fn head(client: &mut Client, uid: &str) -> pb::Head {
    client
        .lookup(Kind::Head(pb::HeadQuery { channel: Some(group_channel("g1")), uid: uid.into(), ..Default::default() }))
        .await
        .head
        .expect("a head")
}

#[tokio::test]
async fn first_release_data_opens_and_allows_rollback_for_a_while() {
    let dir = tempfile::tempdir().unwrap();
    copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/folder/v2"), dir.path());
    let old_features_config = Config { feature_raise_delay: Duration::from_secs(3600), ..node_config(dir.path(), 2) };
    let node = Node::open_with(dir.path(), &old_features_config).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    check_messages(&mut client).await;
    let list = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(group_channel("g1")) };
    assert_eq!(client.lookup(Kind::Count(list)).await.number, 3);
    let key = pb::RowKey { table: pb::Table::ChannelInfo.into(), id: "g1".into(), sub: 2 };
    assert_eq!(client.lookup(Kind::Row(key)).await.value.as_deref(), Some(&b"row"[..]));
    let bucket = u32::from(wk_types::Bucket::for_key("g1").index());
    assert!(client.load_cursors().await.cursors.iter().any(|cursor| (cursor.bucket, cursor.index) == (bucket, 7)));

    // Requests are refused if they would write data that the first release cannot read.
    let channel = Some(group_channel("g1"));
    let change = pb::ConversationChange {
        uid: "u1".into(),
        channel,
        kinds: pb::Kinds::Chat.into(),
        merge_mode: pb::MergeMode::Join.into(),
        ..Default::default()
    };
    let join = || {
        Op::Propose(pb::ProposeRequest {
            commands: vec![pb::Command { routing_id: "u1".into(), change: Some(Change::Conversation(change.clone())) }],
        })
    };
    assert_eq!(client.call(join()).await.unwrap_err().code(), Code::Rejected);
    let edit = pb::EditRequest {
        channel: Some(group_channel("g1")),
        message_seq: 1,
        payload: (&b"edited"[..]).into(),
        ..Default::default()
    };
    let claim = pb::ImportRequest { channel: Some(group_channel("g9")), more: true, ..Default::default() };
    assert_eq!(client.call(Op::Import(claim)).await.unwrap_err().code(), Code::NotReady);
    assert_eq!(client.edit(edit.clone()).await.unwrap_err().code(), Code::NotReady);
    client.append(append_request(&[("g1", vec![TestMessage::new(100, "u1", "", b"old")])])).await.unwrap();
    assert_eq!(head(&mut client, "u1").await.last_sent_seq, 0);
    assert_eq!(node.features(), features::LEVEL_INITIAL);
    drop(client);
    node.close().await;

    let node = Node::open_with(dir.path(), &node_config(dir.path(), 2)).await.unwrap();
    let raised = async {
        while node.features() <= features::LEVEL_INITIAL {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, raised).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    assert!(matches!(client.call(join()).await, Ok(ReplyResult::Propose(_))));
    client.append(append_request(&[("g1", vec![TestMessage::new(101, "u1", "", b"new")])])).await.unwrap();
    let head = head(&mut client, "u1").await;
    assert_eq!((head.last_sent_seq, head.first), (head.last, 1));
    let edited = client.edit(edit).await.unwrap();
    assert_eq!((edited.result(), edited.version), (pb::EditResult::Done, 1));
    node.close().await;
}

#[tokio::test]
async fn release_0_2_data_opens_and_accepts_edits_after_raise() {
    let dir = tempfile::tempdir().unwrap();
    copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/folder/v2-features-5"), dir.path());
    let base_config = Config { node: wk_types::NodeId(251), ..node_config(dir.path(), 16) };
    let read_request =
        pb::ReadRequest { channel: Some(group_channel("team")), first: 0, last: 0, limit: 1_000, newest: false };
    let edit = pb::EditRequest {
        channel: Some(group_channel("team")),
        message_seq: 301,
        payload: (&b"edited"[..]).into(),
        ..Default::default()
    };

    let node =
        Node::open_with(dir.path(), &Config { feature_raise_delay: Duration::from_secs(3600), ..base_config.clone() })
            .await
            .unwrap();
    let mut client = Client::connect(&node.socket).await;
    let before = client.read(read_request.clone()).await.records;
    assert_eq!(
        client.edit(edit.clone()).await.unwrap_err().code(),
        Code::NotReady,
        "release 0.2 could not read an edit"
    );
    drop(client);
    node.close().await;

    let node = Node::open_with(dir.path(), &base_config).await.unwrap();
    wk_testkit::wait_until("features for edits", async || Ok((node.features() >= features::LEVEL_EDITS).then_some(())))
        .await
        .unwrap();
    let mut client = Client::connect(&node.socket).await;
    assert_eq!(client.edit(edit).await.unwrap().version, 1);
    let after = client.read(read_request).await.records;
    let before = StoredMessage::read_all(&before).unwrap();
    let after = StoredMessage::read_all(&after).unwrap();
    assert_eq!((before.len(), after.len()), (300, 300));
    let changed: Vec<_> =
        before.iter().zip(&after).filter(|(old, new)| old.message != new.message).map(|(_, new)| new).collect();
    assert!(matches!(changed[..], [new] if new.message_seq == 301 && new.message.payload == b"edited"), "{changed:?}");
    node.close().await;
}

#[tokio::test]
async fn release_0_3_data_opens_and_records_changes_after_raise() {
    let dir = tempfile::tempdir().unwrap();
    copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/folder/v2-features-6"), dir.path());
    let base_config = Config { node: wk_types::NodeId(1001), ..node_config(dir.path(), 16) };
    let read_request =
        pb::ReadRequest { channel: Some(group_channel("team")), first: 0, last: 0, limit: 9, newest: false };
    let conversation_query =
        Kind::Conversation(pb::ConversationKey { uid: "ben".into(), channel: Some(group_channel("team")) });
    // The second message was edited once by the old release. Each round edits it again.
    for (version, feature_raise_delay, expected_change) in
        [(1, 3600, pb::MessageChange::Unspecified), (2, 0, pb::MessageChange::BackendEdit)]
    {
        let node = Node::open_with(
            dir.path(),
            &Config { feature_raise_delay: Duration::from_secs(feature_raise_delay), ..base_config.clone() },
        )
        .await
        .unwrap();
        let features = if feature_raise_delay == 0 { features::LEVEL_SINGLE_NODE_AUTO } else { features::LEVEL_EDITS };
        wk_testkit::wait_until("the features", async || Ok((node.features() == features).then_some(()))).await.unwrap();
        let mut client = Client::connect(&node.socket).await;
        let payload = (&b"again"[..]).into();
        let change = pb::MessageChange::BackendEdit.into();
        let edit = pb::EditRequest {
            channel: Some(group_channel("team")),
            message_seq: 2,
            expected_version: version,
            payload,
            change,
            ..Default::default()
        };
        assert_eq!(client.edit(edit).await.unwrap().result(), pb::EditResult::Done);
        let records = client.read(read_request.clone()).await.records;
        let messages: Vec<_> = StoredMessage::read_all(&records)
            .unwrap()
            .iter()
            .map(|row| (row.message.payload, row.last_edit.map(|last| last.change)))
            .collect();
        assert_eq!(
            messages,
            [(&b"one"[..], None), (b"again", Some(expected_change)), (b"three!", Some(pb::MessageChange::Unspecified))]
        );
        let conversation = client.lookup(conversation_query.clone()).await.conversation.unwrap();
        assert_eq!((conversation.read, conversation.seen, conversation.joined), (2, None, 0));
        drop(client);
        node.close().await;
    }
}

#[tokio::test]
async fn release_0_4_data_opens_and_continues() {
    let dir = tempfile::tempdir().unwrap();
    copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/folder/v2-features-8"), dir.path());
    let config = Config { node: wk_types::NodeId(251), ..node_config(dir.path(), 16) };
    let node = Node::open_with(dir.path(), &config).await.unwrap();
    assert_eq!(node.features(), features::LEVEL_DISTRIBUTED);
    let mut client = Client::connect(&node.socket).await;
    let request =
        pb::ReadRequest { channel: Some(group_channel("team")), first: 0, last: 0, limit: 999, newest: false };
    let read = client.read(request).await;
    let rows = StoredMessage::read_all(&read.records).unwrap();
    let row = |seq| rows.iter().find(|row| row.message_seq == seq).map(|row| row.message.client_msg_no);
    assert_eq!((read.last_seq, [1, 101, 301].map(row)), (302, ["team-1", "team-101", "large"].map(Some)));
    let list = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(group_channel("team")) };
    assert_eq!(client.lookup(Kind::Count(list)).await.number, 3);
    let stored = client.append(append_request(&[("team", vec![TestMessage::new(1, "ann", "", b"new")])])).await;
    assert_eq!(stored.unwrap()[0].message_seqs, [303]);
    node.close().await;
}

/// Heads after each sequence, and reactions, of the group with deleted and silent messages.
async fn read_club(client: &mut Client) -> (Vec<pb::Head>, pb::MessageReactionsReply) {
    let channel = Some(group_channel("club"));
    let mut heads = Vec::new();
    for (after_seq, red_dot_only) in (0..12).flat_map(|seq| [(seq, false), (seq, true)]) {
        let newest_count = after_seq;
        let query =
            pb::HeadQuery { channel: channel.clone(), after_seq, newest_count, red_dot_only, ..Default::default() };
        heads.push(client.lookup(Kind::Head(query)).await.head.expect("a head"));
    }
    let request = pb::MessageReactionsRequest {
        channel,
        last_message_seq: 99,
        limit: 99,
        with_totals: true,
        uid: "noa".into(),
        ..Default::default()
    };
    let Ok(ReplyResult::MessageReactions(reactions)) = client.call(Op::MessageReactions(request)).await else {
        unreachable!("no reactions")
    };
    (heads, reactions)
}

#[tokio::test]
async fn release_0_6_data_gives_the_same_counts_after_the_backfill() {
    let dir = tempfile::tempdir().unwrap();
    copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/folder/v2-features-10"), dir.path());
    let config = Config { node: wk_types::NodeId(251), ..node_config(dir.path(), 16) };
    let old_config = Config { feature_raise_delay: Duration::from_secs(3600), ..config.clone() };
    let node = Node::open_with(dir.path(), &old_config).await.unwrap();
    assert_eq!(node.features(), features::LEVEL_CHAT_STATE);
    let before = read_club(&mut Client::connect(&node.socket).await).await;
    assert!(before.0[1].missing_count > before.0[0].missing_count, "some messages are silent");
    let totals = &before.1.totals[0];
    assert_eq!((totals.message_seq, totals.counts.len(), totals.own_emoji.as_str()), (1, 3, "👍"));
    node.close().await;

    let node = Node::open_with(dir.path(), &config).await.unwrap();
    let has_counts = || read_channel(node.engine().db(), &group_channel("club")).unwrap().1.unwrap().has_counts;
    wk_testkit::wait_until("the backfill", async || Ok(has_counts().then_some(()))).await.unwrap();
    assert_eq!(read_club(&mut Client::connect(&node.socket).await).await, before);
    node.close().await;
}

#[tokio::test]
async fn release_0_4_member_keeps_its_cluster() {
    check_last_member("v2-features-8-member").await;
}

#[tokio::test]
async fn release_0_6_member_keeps_its_cluster() {
    check_last_member("v2-features-10-member").await;
}

/// This node was the only one that remained of its cluster.
async fn check_last_member(folder: &str) {
    let dir = tempfile::tempdir().expect("a step of the test");
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/folder").join(folder);
    copy_dir(&stored, &dir.path().join("data"));
    let cluster = "cluster: {nodeId: 251, addr: 'tcp://127.0.0.1:0', token: sixteen letters.}";
    let daemon = Daemon::start(dir.path(), &format!("{}{cluster}", wk_testkit::node::OLD_DATA_CONFIG));
    let mut client = Client::connect(&daemon.socket).await;
    client
        .append(append_request(&[("new", vec![TestMessage::new(1, "ann", "", b"new")])]))
        .await
        .expect("a step of the test");
    drop(client);
    assert_eq!(daemon.stop().await, 0);
    let state =
        DataDb::open_read_only(&dir.path().join("data/cluster/data"), &Options::default()).expect("a step of the test");
    let members = Members::load(&state).expect("a step of the test");
    assert_eq!(members.voters(), [wk_types::NodeId(251)]);
    assert!(members.is_removed(wk_types::NodeId(252)));
}
