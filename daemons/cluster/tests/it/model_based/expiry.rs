//! The first command of feature level 12 decides which older messages stay in the index of expiring messages.

use bytes::{Bytes, BytesMut};
use wk_cluster_state::messages::command::{
    COUNTS_VERSION, EXPIRY_VERSION, Import, NEW_EXPIRY_VERSION, begin_append, encode_expiry_index_change,
    encode_import, with_version,
};
use wk_cluster_state::messages::expiry_index::ExpiryIndexChange;
use wk_link::record::{ChannelBatch, Message, StoredMessage, encode_message, encode_row};
use wk_store::keys::{IdxKey, idx_decode};
use wk_store::{Cf, Direction};
use wk_types::{Bucket, ChannelType};

use super::harness::Harness;
use crate::client::TestMessage;

fn expiring_message(id: i64) -> Bytes {
    encode_message(&Message { expire: 60, ..TestMessage::new(id, "ann", "", b"text").as_record() })
}

fn append(version: u8, seq: i64) -> Bytes {
    let mut command = begin_append(version, 1_000, 0);
    ChannelBatch::encode(&mut command, "g", ChannelType::GROUP, [&expiring_message(seq)[..]].into_iter());
    command.freeze()
}

fn import(version: u8) -> Bytes {
    let mut records = BytesMut::new();
    StoredMessage::encode_from_row(&mut records, 9, &encode_row(1, &expiring_message(9)));
    let import =
        Import { channel_type: 2, channel_id: "i", after_seq: 0, after_id: 0, has_more: false, records: &records };
    with_version(version, &encode_import(&import), 1_000)
}

fn indexed_seqs(harness: &Harness) -> Vec<u64> {
    let rows = harness.db.range(Cf::Idx, [], [u8::MAX], Direction::Forward, usize::MAX).expect("rows");
    let to_seq = |key| if let IdxKey::Expiry { seq, .. } = key { Some(seq) } else { None };
    rows.iter().filter_map(|(key, _)| to_seq(idx_decode(key)?)).collect()
}

#[test]
fn only_the_first_command_converts_and_imports_never_expire() {
    let backfill =
        ExpiryIndexChange { bucket: Bucket::for_key("g").index(), completes_backfill: true, ..Default::default() };
    for (was_enforced, first_version, expected) in
        [(true, EXPIRY_VERSION, &[1, 2, 3][..]), (true, NEW_EXPIRY_VERSION, &[2, 3]), (false, EXPIRY_VERSION, &[2, 3])]
    {
        for batch_size in [1, 9] {
            let mut harness = Harness::new();
            if was_enforced {
                harness.propose_messages(encode_expiry_index_change(&backfill));
            }
            harness.propose_messages(append(COUNTS_VERSION, 1));
            harness.propose_messages(append(first_version, 2));
            harness.apply(&[batch_size]);
            // The conversion is part of a snapshot.
            harness.move_to_new_node();
            harness.propose_messages(append(NEW_EXPIRY_VERSION, 3));
            harness.propose_messages(import(first_version));
            harness.apply(&[batch_size]);
            assert_eq!(indexed_seqs(&harness), expected, "version {first_version}, batches of {batch_size}");
        }
    }
}
