//! Recorded messages between nodes of release 146c57d0. Nodes of that release send them during an upgrade, so they must
//! stay readable.

use prost::Message;
use wk_proto::peer::v1::{HandshakeResult, Hello, JoinReply, JoinRequest, Proof, State};

const GOLDEN_MESSAGES: &str = include_str!("../testdata/frames/146c57d0.txt");

/// Size of a message after decoding and encoding it again. Unit: bytes.
fn reencoded_len<M: Message + Default>(bytes: &[u8]) -> Option<usize> {
    Some(M::decode(bytes).ok()?.encoded_len())
}

#[test]
fn messages_of_earlier_release_keep_all_fields() {
    for line in GOLDEN_MESSAGES.lines() {
        let (name, hex) = line.split_once(' ').unwrap();
        let bytes: Vec<u8> = (0..hex.len())
            .step_by(2)
            .map(|offset| u8::from_str_radix(hex.get(offset..offset + 2).unwrap(), 16).unwrap())
            .collect();
        let len = match name {
            "hello" => reencoded_len::<Hello>(&bytes),
            "proof" => reencoded_len::<Proof>(&bytes),
            "verdict" => reencoded_len::<HandshakeResult>(&bytes),
            "state" => reencoded_len::<State>(&bytes),
            "join" => reencoded_len::<JoinRequest>(&bytes),
            "join_reply" => reencoded_len::<JoinReply>(&bytes),
            _ => None,
        };
        assert_eq!(len, Some(bytes.len()), "{line}");
    }
}
