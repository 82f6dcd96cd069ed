//! The first of a message and its refusal in the log decides, on every replica.

use wk_cluster_state::messages::command::{CHAT_STATE_VERSION, begin_append};
use wk_cluster_state::messages::response::{ChannelResult, StoredAt};
use wk_link::codec::Reader;
use wk_link::record::{ChannelBatch, Message, encode_message, encode_refusal};
use wk_types::ChannelType;

use super::harness::Harness;

/// Proposes an attempt of the same message, or its refusal. Returns the index of the entry.
fn propose(harness: &mut Harness, message_id: i64, is_refusal: bool) -> u64 {
    let message = Message {
        message_id,
        flags: 0,
        setting: 0,
        expire: 0,
        client_seq: 1,
        from_uid: "ann",
        client_msg_no: "n1",
        topic: "",
        stream_no: "",
        payload: b"hello",
    };
    let encoded = encode_message(&message);
    let entry = if is_refusal { encode_refusal(&message, &encoded) } else { encoded };
    let mut command = begin_append(CHAT_STATE_VERSION, 1_000, 0);
    ChannelBatch::encode(&mut command, "g1", ChannelType::GROUP, [&*entry].into_iter());
    harness.propose_messages(command.freeze())
}

#[test]
fn only_a_later_attempt_is_stored_after_a_refusal() {
    for batch_sizes in [[1, 1], [1, 2], [3, 3]] {
        let refused = |message_id| StoredAt { message_id, seq: 0, duplicate: true };
        let stored = |duplicate| StoredAt { message_id: 7, seq: 1, duplicate };
        let mut harness = Harness::new();
        let rounds: [(fn(&mut Harness), _); 3] = [
            (Harness::crash, [(5, true, refused(5)), (3, true, refused(3)), (5, false, refused(5))]),
            (Harness::move_to_new_node, [(4, false, refused(4)), (6, true, refused(6)), (6, false, refused(6))]),
            (Harness::flush, [(6, false, refused(6)), (7, false, stored(false)), (8, true, stored(true))]),
        ];
        for (disturb, steps) in rounds {
            let proposed = steps.map(|(id, is_refusal, expected)| (propose(&mut harness, id, is_refusal), expected));
            harness.apply(&batch_sizes);
            for (index, expected) in proposed {
                let result = ChannelResult::read(&mut Reader::new(harness.response(index)));
                assert_eq!(result, Ok(ChannelResult::Stored { timestamp_s: 1, messages: vec![expected] }));
            }
            disturb(&mut harness);
        }
    }
}
