//! The index of mentions has exactly the rows that the stored messages need.

use bytes::Bytes;
use wk_cluster_state::messages::channel_heads::read_head;
use wk_cluster_state::messages::command::{
    CHAT_STATE_VERSION, Delete, Edit, RemoveChannel, TRACK_SENDERS_VERSION, begin_append, encode_delete, encode_edit,
    encode_remove_channel, with_version,
};
use wk_link::record::{encode_row, encode_with_original_hash};
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{IdxKey, idx_decode};
use wk_store::{Cf, Direction};

use super::harness::Harness;
use crate::client::{TestMessage, encode_batches, group_channel};

const BEN_AND_CAT: &[u8] = br#"{"mention":{"uids":["ben","cat"]}}"#;
const CAT: &[u8] = br#"{"mention":{"uids":["cat"]}}"#;
const ALL: &[u8] = br#"{"mention":{"all":1,"uids":["ben","cat"]}}"#;

/// In these commands, the id of each message is its sequence.
fn append(version: u8, seq: u32, payload: &[u8]) -> Bytes {
    let mut command = begin_append(version, 1_000, 0);
    command.extend(encode_batches(&[("g", vec![TestMessage::new(seq.into(), "ann", "", payload)])]));
    command.freeze()
}

fn edit(seq: u32, expected_version: u32, payload: &[u8]) -> Bytes {
    let message = TestMessage::new(seq.into(), "ann", "", payload);
    encode_edit(&Edit {
        now_ms: 1_000,
        channel_type: 2,
        channel_id: "g",
        seq: seq.into(),
        expected_version,
        request_hash: 0,
        change: pb::MessageChange::UserEdit,
        row: &encode_row(1, &encode_with_original_hash(&message.as_record(), Some(0))),
    })
}

fn delete(seq: u32) -> Bytes {
    encode_delete(&Delete { channel_type: 2, channel_id: "g", messages: vec![(seq.into(), seq.into())] })
}

/// The first mentions of ben, cat and dan, and the number of rows in the index.
fn read_index(harness: &Harness) -> ([u32; 3], usize) {
    let first_seqs = ["ben", "cat", "dan"].map(|uid| {
        let channel = Some(group_channel("g"));
        let query = pb::HeadQuery { channel, uid: uid.into(), find_mention: true, ..Default::default() };
        read_head(&harness.db, &query).expect("a head").mention_seq()
    });
    let rows = harness.db.range(Cf::Idx, [], [u8::MAX], Direction::Forward, usize::MAX).expect("rows");
    let keys = rows.iter().filter_map(|(key, _)| idx_decode(key));
    (first_seqs, keys.filter(|key| matches!(key, IdxKey::Mention { .. } | IdxKey::MentionTargets { .. })).count())
}

#[test]
fn rows_follow_their_messages_in_batches_of_any_size() {
    let removal = RemoveChannel { channel_type: 2, channel_id: "g", last_seq: 3, message_ids: Vec::new() };
    let steps = [
        // A replica of 0.5 applies these two commands too, so they must write no new rows.
        (append(TRACK_SENDERS_VERSION, 1, ALL), ([0, 0, 0], 0)),
        (edit(1, 0, CAT), ([0, 0, 0], 0)),
        (append(CHAT_STATE_VERSION, 2, BEN_AND_CAT), ([2, 2, 0], 3)),
        (append(CHAT_STATE_VERSION, 3, ALL), ([2, 2, 3], 5)),
        (with_version(CHAT_STATE_VERSION, &edit(2, 0, CAT), 1_000), ([3, 2, 3], 4)),
        (delete(2), ([3, 3, 3], 2)),
        // A retry of the deleted message.
        (append(CHAT_STATE_VERSION, 2, BEN_AND_CAT), ([3, 3, 3], 2)),
        (with_version(CHAT_STATE_VERSION, &edit(3, 0, b"text"), 1_000), ([0, 0, 0], 0)),
        (with_version(CHAT_STATE_VERSION, &edit(1, 1, BEN_AND_CAT), 1_000), ([1, 1, 0], 3)),
        (encode_remove_channel(&removal), ([0, 0, 0], 0)),
    ];
    for batch_size in [1, 3, 8, 10] {
        let mut harness = Harness::new();
        for batch in steps.chunks(batch_size) {
            for (command, _) in batch {
                harness.propose_messages(command.clone());
            }
            harness.apply(&[batch_size]);
            assert_eq!(read_index(&harness), batch.last().unwrap().1, "batches of {batch_size}");
        }
    }
}
