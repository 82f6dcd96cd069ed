//! Tests messages whose payload a hook has rewritten. Duplicates are recognised by the payload that the client sent.

use bytes::BytesMut;
use wk_link::record::{ChannelBatch, Message, StoredMessage, encode_message, encode_with_original_hash};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::query::Kind;
use wk_types::ChannelType;
use wk_types::hash::hash_payload;

use crate::client::{Client, group_channel};
use crate::node::{Node, node_config};

fn message(id: i64, payload: &[u8]) -> Message<'_> {
    Message {
        message_id: id,
        flags: 0,
        setting: 0,
        expire: 0,
        client_seq: 1,
        from_uid: "ann",
        client_msg_no: "n1",
        topic: "",
        stream_no: "",
        payload,
    }
}

fn append_request(messages: &[&[u8]]) -> pb::AppendRequest {
    let mut batches = BytesMut::new();
    ChannelBatch::encode(&mut batches, "g1", ChannelType::GROUP, messages.iter().copied());
    pb::AppendRequest { channels: 1, batches: batches.freeze(), owner: None }
}

#[tokio::test]
async fn rewritten_message_is_deduplicated_by_original_payload() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), &node_config(dir.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let rewritten = |id, payload| encode_with_original_hash(&message(id, payload), Some(hash_payload(b"damn")));
    let first = rewritten(1, b"****");
    let duplicate = rewritten(1, b"****");
    let appended = client.append(append_request(&[&first, &duplicate])).await.unwrap();
    assert_eq!((&*appended[0].message_seqs, &*appended[0].duplicates), (&[1_u64, 1][..], &[false, true][..]));
    // The client repeats the message. The hook changes it differently, or not at all.
    let other = rewritten(2, b"####");
    let plain = encode_message(&message(3, b"damn"));
    let appended = client.append(append_request(&[&other, &plain])).await.unwrap();
    assert_eq!((&*appended[0].message_ids, &*appended[0].duplicates), (&[1_i64, 1][..], &[true, true][..]));
    // A message that is sent with the changed payload is not a duplicate.
    let appended = client.append(append_request(&[&encode_message(&message(4, b"****"))])).await.unwrap();
    assert_eq!((&*appended[0].message_ids, &*appended[0].message_seqs), (&[4_i64][..], &[2_u64][..]));

    let stored_query = |payload: &[u8]| {
        let from_uid = "ann".into();
        let client_msg_no = "n1".into();
        let payload = Some(payload.to_vec());
        Kind::Stored(pb::StoredKey {
            check_order: false,
            channel: Some(group_channel("g1")),
            message_id: 9,
            from_uid,
            client_msg_no,
            payload,
        })
    };
    for (payload, id) in [(&b"damn"[..], 1), (b"****", 4), (b"####", 0)] {
        assert_eq!(client.lookup(stored_query(payload)).await.message_id, id);
    }
    let read =
        client.read(pb::ReadRequest { channel: Some(group_channel("g1")), limit: 9, ..Default::default() }).await;
    let rows = StoredMessage::read_all(&read.records).unwrap();
    assert_eq!(rows.iter().map(|row| row.message.payload).collect::<Vec<_>>(), [b"****", b"****"]);
    node.close().await;
}
