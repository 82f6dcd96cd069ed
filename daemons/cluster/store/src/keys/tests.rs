use super::*;

fn bucket(index: u16) -> Bucket {
    Bucket::from_index(index).unwrap()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn encodes_the_golden_keys() {
    let channel = ChannelNumber(7);
    let hash = ClientMsgHash::for_message("alice", "no-1", b"hello world");
    let encoded = [
        ("sys", sys(SysKind::Applied, GroupId(3)).to_vec()),
        ("chan", chan(bucket(1023), 2, b"group-1")),
        ("msg", msg(bucket(1023), channel, 9).to_vec()),
        ("idx_message_id", idx_message_id(bucket(5), -2).to_vec()),
        ("idx_client_no", idx_client_msg_no(bucket(5), channel, hash).to_vec()),
        ("jrnl", jrnl(GroupId(2), 0x0102_0304_0506_0708).to_vec()),
        ("meta", meta(bucket(0), MetaTable::System, b"\0pk")),
        ("log", log(GroupId(33), 1).to_vec()),
        ("rmeta", raft_meta(GroupId(33), 2).to_vec()),
        ("hash64", hash.msg_no_hash.to_be_bytes().to_vec()),
        ("hash_payload", hash.payload_hash.to_be_bytes().to_vec()),
    ];
    let golden = include_str!("../../testdata/keys/v2/keys.txt");
    let lines: Vec<String> = encoded.iter().map(|(name, key)| format!("{name} {}", hex(key))).collect();
    assert_eq!(golden.lines().collect::<Vec<_>>(), lines);
    let v1 = include_str!("../../testdata/keys/v1/keys.txt");
    let changed: Vec<_> = v1.lines().filter(|line| !golden.lines().any(|l| l == *line)).collect();
    assert!(
        matches!(changed[..], [line] if line.starts_with("idx_client_no ")),
        "format 2 changed one key: {changed:?}"
    );
}

#[test]
fn later_index_kinds_match_golden_keys() {
    assert_eq!(idx_refusal(bucket(5), 0x0102), [0, 5, 8, 1, 2]);
    let mention = idx_mention(bucket(5), ChannelNumber(7), 3, 4);
    assert_eq!(hex(&mention), "000509000000000000000700000000000000030000000000000004");
    assert_eq!(hex(&idx_mention_targets(bucket(5), ChannelNumber(7), 4)), "00050a00000000000000070000000000000004");
    assert_eq!(hex(&idx_seq_leaf(bucket(5), ChannelNumber(7), 4)), "00050f00000000000000070000000000000004");
    assert_eq!(hex(&idx_seq_parent(bucket(5), ChannelNumber(7), 4)), "00051000000000000000070000000000000004");
    let total = idx_reaction_total(bucket(5), ChannelNumber(7), 4, "a");
    assert_eq!(hex(&total), "0005110000000000000007000000000000000461");
    assert_eq!(idx_decode(&total), Some(IdxKey::Counts { bucket: bucket(5), channel: ChannelNumber(7), seq: 4 }));
    let sender_seq = idx_sender_seq(bucket(5), ChannelNumber(7), hash_uid("alice"));
    assert_eq!(hex(&sender_seq), include_str!("../../testdata/keys/v2/own.txt").trim());
    assert_eq!(
        idx_decode(&sender_seq),
        Some(IdxKey::SenderSeq { bucket: bucket(5), channel: ChannelNumber(7), sender_hash: hash_uid("alice") })
    );
    let tombstone = idx_tombstone(bucket(5), ChannelNumber(7), 9);
    assert_eq!(hex(&tombstone), include_str!("../../testdata/keys/v2/gone.txt").trim());
    assert_eq!(
        idx_decode(&tombstone),
        Some(IdxKey::Tombstone { bucket: bucket(5), channel: ChannelNumber(7), seq: 9 })
    );
    let edited = idx_edited(bucket(5), ChannelNumber(7), 1_789_300_800_000);
    assert_eq!(hex(&edited), include_str!("../../testdata/keys/v2/edited.txt").trim());
    assert_eq!(
        idx_decode(&edited),
        Some(IdxKey::Edited { bucket: bucket(5), channel: ChannelNumber(7), time_ms: 1_789_300_800_000 })
    );
}

#[test]
fn keys_round_trip() {
    let channel = ChannelNumber(u64::MAX);
    assert_eq!(sys_decode(&sys(SysKind::Cursors, GroupId(9))), Some((SysKind::Cursors, GroupId(9))));
    assert_eq!(chan_decode(&chan(bucket(3), 2, b"x")), Some((bucket(3), 2, b"x".as_slice())));
    assert_eq!(msg_decode(&msg(bucket(3), channel, 4)), Some((bucket(3), channel, 4)));
    assert_eq!(jrnl_decode(&jrnl(GroupId(1), 2)), Some((GroupId(1), 2)));
    assert_eq!(meta_decode(&meta(bucket(3), MetaTable::Users, b"")), Some((bucket(3), 1, b"".as_slice())));
    assert_eq!(raft_meta_decode(&raft_meta(GroupId(1), 3)), Some((GroupId(1), 3)));
    let message_id = IdxKey::MessageId { bucket: bucket(1), message_id: -1 };
    assert_eq!(idx_decode(&idx_message_id(bucket(1), -1)), Some(message_id));
    let hashes = ClientMsgHash { msg_no_hash: 5, payload_hash: 6 };
    let client_key = IdxKey::ClientMsgNo { bucket: bucket(1), channel, hash: hashes };
    assert_eq!(idx_decode(&idx_client_msg_no(bucket(1), channel, hashes)), Some(client_key));
    assert!(idx_client_msg_no(bucket(1), channel, hashes).starts_with(&idx_client_msg_no_prefix(
        bucket(1),
        channel,
        5
    )));
}

#[test]
fn rejects_malformed_keys() {
    assert_eq!(msg_decode(&[0; 17]), None, "too short");
    assert_eq!(msg_decode(&[0; 19]), None, "too long");
    assert_eq!(msg_decode(&[0xff; 18]), None, "no such bucket");
    assert_eq!(idx_decode(&[0, 0, 9]), None, "no such index");
    assert_eq!(sys_decode(&[200, 0, 0, 0, 0]), None, "no such kind");
    assert_eq!(chan_decode(&[0]), None);
}

#[test]
fn prefix_end_bounds_exactly_the_prefix() {
    assert_eq!(prefix_end(&[1, 2]), vec![1, 3]);
    assert_eq!(prefix_end(&[1, 0xff]), vec![2]);
    assert!(prefix_end(&[0xff, 0xff]).as_slice() > [0xff; 27].as_slice());
}

#[test]
fn hash_separates_parts() {
    assert_ne!(hash64(&[b"ab", b"c"]), hash64(&[b"a", b"bc"]));
    assert_ne!(hash64(&[]), hash64(&[b""]));
}

#[test]
fn payload_hash_depends_on_every_byte_and_length() {
    let mut seen = std::collections::HashSet::new();
    for len in 0..40_usize {
        assert!(seen.insert(hash_payload(&vec![0; len])), "zeros of length {len}");
        for at in 0..len {
            let mut payload = vec![0; len];
            payload[at] = 1;
            assert!(seen.insert(hash_payload(&payload)), "length {len}, byte {at}");
        }
    }
}
