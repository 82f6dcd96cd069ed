//! Tests the import of channels from another server.

use bytes::BytesMut;
use wk_link::record::{StoredMessage, encode_row};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;

use crate::client::{Client, TestMessage, append_request, group_channel};
use crate::node::{Node, node_config};

/// Message `n` of the old server.
fn old_message(n: u32) -> TestMessage {
    TestMessage::new(i64::from(n) + 1000, "ann", &format!("no{n}"), br#"{"mention":{"uids":["ben"]}}"#)
}

/// Creates a request that continues after the old message `after`. 0: the channel is empty.
fn import_request(channel: &str, after: u32, seqs: impl IntoIterator<Item = u32>, more: bool) -> pb::ImportRequest {
    let mut records = BytesMut::new();
    for seq in seqs {
        StoredMessage::encode_from_row(
            &mut records,
            seq.into(),
            &encode_row(i64::from(seq) + 500, &old_message(seq).encode()),
        );
    }
    let after_id = if after == 0 { 0 } else { old_message(after).id };
    pb::ImportRequest {
        channel: Some(group_channel(channel)),
        after_seq: after,
        after_id,
        records: records.freeze(),
        more,
    }
}

async fn import(client: &mut Client, request: pb::ImportRequest) -> Result<(bool, u32), pb::Error> {
    match client.call(Op::Import(request)).await? {
        ReplyResult::Import(reply) => Ok((reply.done, reply.last_seq)),
        other => unreachable!("{other:?}"),
    }
}

async fn claimed_channels(client: &mut Client) -> Vec<String> {
    let mut names = Vec::new();
    let mut after = Vec::new();
    loop {
        let request = pb::ChannelsRequest { claimed: true, limit: 1, after, ..Default::default() };
        let Ok(ReplyResult::Channels(reply)) = client.call(Op::Channels(request)).await else {
            unreachable!("no answer")
        };
        names.extend(reply.channels.into_iter().map(|channel| channel.id));
        if reply.next.is_empty() {
            names.sort_unstable();
            return names;
        }
        after = reply.next;
    }
}

#[tokio::test]
async fn claimed_channel_refuses_sends_until_import_ends() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    for channel in ["g", "g____cmd", "empty"] {
        assert_eq!(import(&mut client, import_request(channel, 0, [], true)).await, Ok((true, 0)));
    }
    let new_message = || append_request(&[("g", vec![TestMessage::new(5000, "ben", "new", b"new")])]);
    let refused = client.append(new_message()).await.unwrap();
    assert_eq!(refused[0].error.as_ref().map(pb::Error::code), Some(Code::Importing));
    assert_eq!(import(&mut client, import_request("g", 0, 1..=200, true)).await, Ok((true, 200)));
    let query = pb::HeadQuery {
        channel: Some(group_channel("g")),
        uid: "ben".into(),
        after_seq: 7,
        find_mention: true,
        ..Default::default()
    };
    assert_eq!(client.lookup(Kind::Head(query)).await.head.unwrap().mention_seq, Some(8));
    node.close().await;

    // After a restart, the import finds the claimed channels and its position in them.
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    assert_eq!(claimed_channels(&mut client).await, ["empty", "g", "g____cmd"]);
    let progress = client.lookup(Kind::LastSeq(group_channel("g"))).await;
    assert_eq!((progress.number, progress.message_id, progress.claimed), (200, old_message(200).id, true));
    // A client sends a new message and repeats an imported one. Only the new one is refused, with sequence 0.
    let mixed = client
        .append(append_request(&[(
            "g",
            vec![TestMessage::new(5000, "ben", "new", b"new"), TestMessage { id: 7000, ..old_message(200) }],
        )]))
        .await
        .unwrap();
    assert_eq!(
        (&mixed[0].error, &*mixed[0].message_seqs, &*mixed[0].duplicates),
        (&None, &[0, 200][..], &[false, true][..])
    );
    assert_eq!(
        import(&mut client, import_request("g", 100, 101..=300, true)).await,
        Ok((false, 200)),
        "it does not follow"
    );
    assert_eq!(import(&mut client, import_request("g", 200, [201, 205], false)).await, Ok((true, 205)));
    for channel in ["g____cmd", "empty"] {
        assert_eq!(import(&mut client, import_request(channel, 0, [], false)).await, Ok((true, 0)));
    }
    assert_eq!(claimed_channels(&mut client).await, [""; 0]);

    // A repeated old message is a duplicate, and a new message gets the next sequence. The last import request can
    // still be repeated.
    let duplicate =
        client.append(append_request(&[("g", vec![TestMessage { id: 7000, ..old_message(205) }])])).await.unwrap();
    assert_eq!(
        (duplicate[0].message_ids[0], duplicate[0].message_seqs[0], duplicate[0].duplicates[0]),
        (old_message(205).id, 205, true)
    );
    assert_eq!(client.append(new_message()).await.unwrap()[0].message_seqs, [206]);
    assert_eq!(import(&mut client, import_request("g", 200, [201, 205], false)).await, Ok((true, 206)));
    assert_eq!(
        import(&mut client, import_request("g", 205, 206..=210, false)).await,
        Ok((false, 206)),
        "both servers have messages of their own"
    );

    // Only the new message is in the journal.
    let mut entries = Vec::new();
    for group in 0..4 {
        entries.extend(client.journal(pb::JournalRequest { group, limit: 100, ..Default::default() }).await.entries);
    }
    let journal_seqs: Vec<_> = entries
        .iter()
        .flat_map(|entry| StoredMessage::read_all(&entry.records).unwrap())
        .map(|row| row.message_seq)
        .collect();
    assert_eq!(journal_seqs, [206]);
    node.close().await;
}

#[tokio::test]
async fn imported_stream_events_are_removed_with_their_message() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let stream_ref = pb::StreamRef { channel: Some(group_channel("g")), client_msg_no: old_message(2).client_msg_no };
    let key = pb::EventKey {
        key: "main".into(),
        text: "all of it".into(),
        status: pb::EventStatus::Closed.into(),
        ..Default::default()
    };
    let events = pb::Events { revision: 1, writer: 1, keys: vec![key], ..Default::default() };
    let save = pb::EventsChange { stream: Some(stream_ref.clone()), events: Some(events), pieces: Vec::new() };
    let save = pb::Command { routing_id: "g".into(), change: Some(pb::command::Change::Events(save)) };
    let stream = pb::StreamRow {
        channel: Some(group_channel("g")),
        from_uid: "ann".into(),
        message_id: old_message(2).id,
        deleted: false,
    };
    // A save may be repeated.
    for command in [&save, &stream.put_command(&old_message(2).client_msg_no), &save] {
        client.call(Op::Propose(pb::ProposeRequest { commands: vec![command.clone()] })).await.unwrap();
    }
    assert_eq!(import(&mut client, import_request("g", 0, 1..=3, false)).await, Ok((true, 3)));
    let mut stored_text = async || {
        let Ok(ReplyResult::Events(reply)) = client
            .call(Op::Events(pb::EventsRequest { streams: vec![stream_ref.clone()], public: false, values_max: None }))
            .await
        else {
            unreachable!("no answer")
        };
        reply.events[0].keys.first().map(|key| key.text.clone())
    };
    assert_eq!(stored_text().await.as_deref(), Some("all of it"));
    let mut other = Client::connect(&node.socket).await;
    for (seq, is_retained) in [(2, true), (3, false)] {
        let before = Some(pb::clear_request::Before::Seq(seq));
        other.call(Op::Clear(pb::ClearRequest { channel: Some(group_channel("g")), before })).await.unwrap();
        assert_eq!(stored_text().await.is_some(), is_retained);
    }
    node.close().await;
}

#[tokio::test]
async fn invalid_import_is_refused_atomically() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 1)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let truncated = |mut request: pb::ImportRequest| {
        request.records.truncate(request.records.len() - 1);
        request
    };
    let cases = [
        (import_request("g", 0, 1..=257, true), Code::TooLarge),
        (import_request("g", 0, [1, 1], true), Code::Rejected),
        (import_request("g", 0, [2, 1], true), Code::Rejected),
        (import_request("g", 5, [5], true), Code::Rejected),
        (truncated(import_request("g", 0, [1, 2], true)), Code::Rejected),
        (import_request("", 0, [1], true), Code::Rejected),
        (pb::ImportRequest { channel: None, ..import_request("g", 0, [1], true) }, Code::Rejected),
    ];
    for (request, code) in cases {
        let refused = import(&mut client, request.clone()).await;
        assert_eq!(refused.map_err(|error| error.code()), Err(code), "{request:?}");
    }
    assert_eq!(client.lookup(Kind::LastSeq(group_channel("g"))).await, pb::QueryResult::default(), "not even claimed");
    node.close().await;
}
