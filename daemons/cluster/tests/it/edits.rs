//! Tests edits of messages, with a node in this process.

use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;

use crate::backup_restore::{backup, unpack};
use crate::client::{Client, TestMessage, append_request, group_channel};
use crate::node::{Node, node_config};

fn edit_request(message_seq: u32, expected_version: u32, request_id: &str, payload: &'static str) -> pb::EditRequest {
    let channel = Some(group_channel("g1"));
    let request_id = request_id.into();
    let payload = payload.into();
    pb::EditRequest {
        channel,
        message_seq,
        expected_version,
        request_id,
        payload,
        change: pb::MessageChange::BackendEdit.into(),
    }
}

/// Payloads and versions of all messages.
async fn read_payloads(client: &mut Client) -> Vec<(String, u32)> {
    let read =
        client.read(pb::ReadRequest { channel: Some(group_channel("g1")), limit: 99, ..Default::default() }).await;
    let payload_and_version = |row: &StoredMessage<'_>| {
        (String::from_utf8_lossy(row.message.payload).into_owned(), row.last_edit.map_or(0, |edited| edited.version))
    };
    StoredMessage::read_all(&read.records).expect("whole records").iter().map(payload_and_version).collect()
}

/// Sequences of the edited messages, and the time of the last edit.
async fn list_edited(client: &mut Client, after_ms: i64) -> (Vec<u64>, i64) {
    match client.call(Op::Edited(pb::EditedRequest { channel: Some(group_channel("g1")), after_ms, limit: 99 })).await {
        Ok(ReplyResult::Edited(reply)) => {
            let rows = StoredMessage::read_all(&reply.records).expect("whole records");
            (rows.iter().map(|row| row.message_seq).collect(), reply.last_ms)
        }
        other => unreachable!("not a list of edits: {other:?}"),
    }
}

fn owned_payloads(pairs: &[(&str, u32)]) -> Vec<(String, u32)> {
    pairs.iter().map(|(payload, version)| ((*payload).to_owned(), *version)).collect()
}

#[tokio::test]
async fn edit_is_idempotent_and_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let sent = vec![
        TestMessage::new(1, "ann", "n1", b"a"),
        TestMessage::new(2, "ann", "", b"b"),
        TestMessage::new(3, "ann", "n3", b"c"),
    ];
    client.append(append_request(&[("g1", sent.clone())])).await.unwrap();
    let applied = client.edit(edit_request(1, 0, "r1", "A")).await.unwrap();
    assert_eq!((applied.result(), applied.version), (pb::EditResult::Done, 1));
    assert_eq!(client.edit(edit_request(1, 0, "r1", "A")).await.unwrap(), applied, "the answer was lost");
    for other in [edit_request(1, 0, "r2", "A"), edit_request(1, 0, "r1", "X"), edit_request(1, 2, "r1", "A")] {
        let reply = client.edit(other).await.unwrap();
        assert_eq!((reply.result(), reply.version), (pb::EditResult::Conflict, 1));
    }
    assert_eq!(client.edit(edit_request(9, 0, "r1", "A")).await.unwrap().result(), pb::EditResult::Missing);
    assert_eq!(client.edit(edit_request(2, 0, "r1", "B")).await.unwrap().version, 1);
    let (seqs, last_ms) = list_edited(&mut client, 0).await;
    assert_eq!((&*seqs, list_edited(&mut client, applied.time_ms).await), (&[1, 2][..], (vec![2], last_ms)));
    // The sender got no acknowledgement and repeats the original messages. They must be recognised as duplicates.
    let duplicates = client.append(append_request(&[("g1", sent)])).await.unwrap().remove(0);
    assert_eq!((&*duplicates.message_seqs, &*duplicates.duplicates), (&[1, 2, 3][..], &[true; 3][..]));
    client
        .call(Op::Delete(pb::FindRequest { channel: Some(group_channel("g1")), seqs: vec![2], ..Default::default() }))
        .await
        .unwrap();
    assert_eq!(client.edit(edit_request(2, 1, "r2", "B")).await.unwrap().result(), pb::EditResult::Missing);
    drop(client);
    node.close().await;

    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    assert_eq!(read_payloads(&mut client).await, owned_payloads(&[("A", 1), ("c", 0)]));
    assert_eq!(client.edit(edit_request(1, 0, "r1", "A")).await.unwrap(), applied);
    assert_eq!(list_edited(&mut client, 0).await, (vec![1], last_ms));
    node.close().await;
}

#[tokio::test]
async fn restore_reverts_edits_and_bumps_content_epoch() {
    let source_dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(source_dir.path(), &node_config(source_dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    client.append(append_request(&[("g1", vec![TestMessage::new(1, "ann", "n1", b"a")])])).await.unwrap();
    client.edit(edit_request(1, 0, "r1", "A")).await.unwrap();
    let file = backup(&node.socket, pb::BackupRequest::default()).await.unwrap();
    let lost = client.edit(edit_request(1, 1, "r2", "lost")).await.unwrap();
    let epoch = async |client: &mut Client| {
        client.send(Op::Lookup(pb::LookupRequest::default())).await;
        client.next_reply().await.unwrap().content_epoch
    };
    assert_eq!(epoch(&mut client).await, 0);
    node.close().await;

    let dir = tempfile::tempdir().unwrap();
    unpack(&file, dir.path());
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    assert!(epoch(&mut client).await > 0);
    assert_eq!(read_payloads(&mut client).await, owned_payloads(&[("A", 1)]));
    let new = client.edit(edit_request(1, 1, "r3", "new")).await.unwrap();
    assert!(new.time_ms > lost.time_ms, "a client that saw the lost edit must get this one");
    node.close().await;
}
