//! Tests messages whose payload a hook has changed. Duplicates are recognised by the payload that the client sent.

use bytes::BytesMut;
use wk_link::record::{ChannelBatch, Message, Stored, encode_changed, encode_message};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::query::Of;
use wk_types::ChannelType;
use wk_types::hash::hash_payload;

use crate::client::{Client, group};
use crate::node::{Node, config};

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

fn append(messages: &[&[u8]]) -> pb::AppendRequest {
    let mut batches = BytesMut::new();
    ChannelBatch::encode(&mut batches, "g1", ChannelType::GROUP, messages.iter().copied());
    pb::AppendRequest { channels: 1, batches: batches.freeze(), owner: None }
}

#[tokio::test]
async fn a_changed_message_is_stored_once_whatever_its_repetition_holds() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::open_with(folder.path(), &config(folder.path(), 4)).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let changed = |id, payload| encode_changed(&message(id, payload), Some(hash_payload(b"damn")));
    let (first, again) = (changed(1, b"****"), changed(1, b"****"));
    let stored = client.append(append(&[&first, &again])).await.unwrap();
    assert_eq!((&*stored[0].message_seqs, &*stored[0].duplicates), (&[1_u64, 1][..], &[false, true][..]));
    // The client repeats the message. The hook changes it differently, or not at all.
    let (other, plain) = (changed(2, b"####"), encode_message(&message(3, b"damn")));
    let stored = client.append(append(&[&other, &plain])).await.unwrap();
    assert_eq!((&*stored[0].message_ids, &*stored[0].duplicates), (&[1_i64, 1][..], &[true, true][..]));
    // A message that is sent with the changed payload is not a duplicate.
    let stored = client.append(append(&[&encode_message(&message(4, b"****"))])).await.unwrap();
    assert_eq!((&*stored[0].message_ids, &*stored[0].message_seqs), (&[4_i64][..], &[2_u64][..]));

    let stored = |payload: &[u8]| {
        let from_uid = "ann".into();
        let client_msg_no = "n1".into();
        let payload = Some(payload.to_vec());
        Of::Stored(pb::StoredKey { channel: Some(group("g1")), message_id: 9, from_uid, client_msg_no, payload })
    };
    for (payload, id) in [(&b"damn"[..], 1), (b"****", 4), (b"####", 0)] {
        assert_eq!(client.lookup(stored(payload)).await.message_id, id);
    }
    let read = client.read(pb::ReadRequest { channel: Some(group("g1")), limit: 9, ..Default::default() }).await;
    let rows = Stored::read_all(&read.records).unwrap();
    assert_eq!(rows.iter().map(|row| row.message.payload).collect::<Vec<_>>(), [b"****", b"****"]);
    node.close().await;
}
