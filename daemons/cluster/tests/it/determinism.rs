//! Tests that the state machines are deterministic: the same commands give the same rows and responses, regardless of
//! batch sizes and restarts.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{BufMut, Bytes, BytesMut};
use proptest::prelude::*;
use tokio::sync::watch;
use wk_cluster_state::apply_metrics::ApplyMetrics;
use wk_cluster_state::group::GroupPlacement;
use wk_cluster_state::messages::ChannelStateMachine;
use wk_cluster_state::messages::command::{
    BASE_VERSION, CHAT_STATE_VERSION, CursorChange, Delete, Edit, EraseReactions, Import, NEW_EXPIRY_VERSION,
    RETENTION_VERSION, React, RemoveChannel, TRACK_SENDERS_VERSION, Trim, begin_append, encode_cursors, encode_delete,
    encode_edit, encode_erase_reactions, encode_import, encode_react, encode_record_loss, encode_remove_channel,
    encode_trims, with_version,
};
use wk_cluster_state::messages::newest_id::NewestIdTracker;
use wk_cluster_state::metadata::MetadataStateMachine;
use wk_cluster_state::metadata::command::SlotCommand;
use wk_link::record::{StoredMessage, encode_row, encode_with_original_hash};
use wk_proto::cluster::v1 as pb;
use wk_raft::{ApplyContext, Entry, StateMachine};
use wk_store::keys::{SysKind, hash_payload, hash_uid, hash64};
use wk_store::{Cf, DataDb, Direction, GroupId, Options};

use crate::client::{TestMessage, encode_batches};

const PLACEMENT: GroupPlacement = GroupPlacement { group: GroupId(2), shard: 0, shard_count: 1 };

const PAYLOADS: [&[u8]; 5] = [
    b"text",
    br#"{"mention":{"uids":["u1","u2"]}}"#,
    br#"{"mention":{"all":1}}"#,
    br#"{"mention":{"uids":["u2"]}}"#,
    br#"{"revoke":1}"#,
];

/// Hash of all rows except the applied record.
fn state_hash(db: &DataDb) -> u64 {
    let mut hash = 0;
    for cf in Cf::ALL {
        let row = |key: &[u8], value: &[u8]| {
            if cf != Cf::Sys || key.first() != Some(&(SysKind::Applied as u8)) {
                hash = hash64(&[&hash_bytes(hash), cf.name().as_bytes(), key, value]);
            }
            true
        };
        db.scan(cf, &[], &[0xff; 64], Direction::Forward, row).expect("a read");
    }
    hash
}

fn hash_bytes(hash: u64) -> [u8; 8] {
    hash.to_be_bytes()
}

/// Applies `commands` in chunks of the given sizes (repeated); a chunk of size 0 restarts the machine.
fn apply_in_chunks<M: StateMachine>(
    new_machine: impl Fn(DataDb) -> M,
    commands: &[Bytes],
    chunk_sizes: &[usize],
) -> (u64, Vec<Bytes>) {
    static NEXT_RUN: AtomicU64 = AtomicU64::new(0);
    let dir = tempfile::Builder::new()
        .prefix(&format!("apply-{}", NEXT_RUN.fetch_add(1, Ordering::Relaxed)))
        .tempdir()
        .expect("a folder");
    let db = DataDb::open(dir.path(), &Options::default()).expect("a database");
    let mut machine = new_machine(db.clone());
    machine.applied_record().expect("a record");
    let mut responses = Vec::new();
    let mut offset = 0;
    let mut chunk = 0;
    while offset < commands.len() {
        let size = chunk_sizes[chunk % chunk_sizes.len()].min(commands.len() - offset);
        chunk += 1;
        if size == 0 {
            machine = new_machine(db.clone());
            machine.applied_record().expect("a record");
            continue;
        }
        let entry = |n: usize| Entry { index: n as u64 + 1, term: 1, command: commands[n].clone() };
        let context =
            ApplyContext { applied_record: Bytes::from_static(b"r"), index: (offset + size) as u64, is_replay: false };
        responses.extend(machine.apply(&context, (offset..offset + size).map(entry).collect()).expect("a batch"));
        offset += size;
    }
    (state_hash(&db), responses)
}

fn channel_machine(db: DataDb) -> ChannelStateMachine {
    ChannelStateMachine::new(
        PLACEMENT,
        db,
        1,
        watch::channel(0).0,
        NewestIdTracker::default(),
        ApplyMetrics::unregistered(),
    )
}

fn slot_state_machine(db: DataDb) -> MetadataStateMachine {
    MetadataStateMachine::new(PLACEMENT, db, ApplyMetrics::unregistered())
}

fn channel_command() -> impl Strategy<Value = Bytes> {
    let message = (1..40_i64, 0..7_u8, 0..4_u8, 0..2_usize).prop_map(|(message_id, from, msg_no, payload)| {
        let msg_no = if msg_no == 0 { String::new() } else { format!("no{msg_no}") };
        let from = if from == 0 { "____system".to_owned() } else { format!("u{from}") };
        TestMessage::new(message_id, &from, &msg_no, PAYLOADS[payload])
    });
    let frame = (0..4_u8, prop::collection::vec(message, 0..4))
        .prop_map(|(channel, messages)| (format!("c{channel}"), messages));
    let version = prop_oneof![BASE_VERSION..=TRACK_SENDERS_VERSION, CHAT_STATE_VERSION..=NEW_EXPIRY_VERSION];
    let append = (version, 0..9_i64, prop::collection::vec(frame, 1..4)).prop_map(|(version, now, list)| {
        let list: Vec<(&str, Vec<TestMessage>)> =
            list.iter().map(|(channel, messages)| (channel.as_str(), messages.clone())).collect();
        let mut command = begin_append(version, now * 700, 0);
        command.put_slice(&encode_batches(&list));
        command.freeze()
    });
    let version = prop_oneof![Just(BASE_VERSION), Just(RETENTION_VERSION)];
    let cursor = (version, 0..2_u8, 0..1024_u16, 0..2000_u64, any::<bool>()).prop_map(
        |(version, consumer, bucket, index, remove)| {
            let consumer = if consumer == 0 { "dispatch" } else { "webhook" };
            encode_cursors(version, [CursorChange { consumer, bucket, index, remove }].into_iter())
        },
    );
    // Broken commands keep a known version byte, because an unknown version stops the state machine by design.
    let malformed = prop::collection::vec(any::<u8>(), 0..40).prop_map(|mut bytes| {
        bytes.insert(0, 1);
        Bytes::from(bytes)
    });
    let trims = prop::collection::vec((0..4_u8, 0..30_u64, 0..9_u32), 1..4).prop_map(|trims| {
        let ids: Vec<String> = trims.iter().map(|(channel, ..)| format!("c{channel}")).collect();
        let trim =
            |(channel_id, (_, first_seq, first_time_s))| Trim { channel_type: 2, channel_id, first_seq, first_time_s };
        encode_trims(&ids.iter().map(String::as_str).zip(trims).map(trim).collect::<Vec<_>>())
    });
    let delete = (0..4_u8, prop::collection::vec(1..30_u64, 0..4)).prop_map(|(channel, seqs)| {
        let messages = seqs.into_iter().map(|seq| (seq, seq.cast_signed() + 100)).collect();
        encode_delete(&Delete { channel_type: 2, channel_id: &format!("c{channel}"), messages })
    });
    let remove_channel = (0..4_u8, 0..9_u64).prop_map(|(channel, last_seq)| {
        encode_remove_channel(&RemoveChannel {
            channel_type: 2,
            channel_id: &format!("c{channel}"),
            last_seq,
            message_ids: Vec::new(),
        })
    });
    // An import applies only if `after` matches the end of the channel. Small random values match often enough, and 0
    // matches a new channel.
    let import = (0..4_u8, 0..4_u64, prop::collection::vec((1..4_u64, 0..3_u8), 0..4), any::<bool>()).prop_map(
        |(channel, after, old_messages, has_more)| {
            let mut records = BytesMut::new();
            let mut seq = after;
            for (step, msg_no) in old_messages {
                seq += step;
                let message = TestMessage::new(
                    seq.cast_signed() + 100,
                    "u1",
                    &if msg_no == 0 { String::new() } else { format!("no{msg_no}") },
                    PAYLOADS[usize::from(msg_no % 2)],
                );
                StoredMessage::encode_from_row(&mut records, seq, &encode_row(9, &message.encode()));
            }
            let after_id = if after == 0 { 0 } else { after.cast_signed() + 100 };
            encode_import(&Import {
                channel_type: 2,
                channel_id: &format!("c{channel}"),
                after_seq: after,
                after_id,
                has_more,
                records: &records,
            })
        },
    );
    // Most edits expect version 0, which is usually right, because few messages are edited twice.
    let version = prop_oneof![4 => Just(0), 2 => 1..3_u32];
    let edit =
        (0..4_u8, 1..12_u64, version, 0..9_i64, 0..5_u8).prop_map(|(channel, seq, expected_version, now, msg_no)| {
            let message = TestMessage::new(
                seq.cast_signed() + 100,
                "u1",
                &if msg_no == 0 { String::new() } else { format!("no{msg_no}") },
                PAYLOADS[usize::from(msg_no)],
            );
            let row = encode_row(
                9,
                &encode_with_original_hash(&message.as_record(), Some(hash_payload(PAYLOADS[usize::from(msg_no % 2)]))),
            );
            let channel_id = format!("c{channel}");
            encode_edit(&Edit {
                now_ms: now * 700,
                channel_type: 2,
                channel_id: &channel_id,
                seq,
                expected_version,
                request_hash: u64::from(msg_no % 2),
                row: &row,
                change: pb::MessageChange::BackendEdit,
            })
        });
    let loss = (0..9_i64).prop_map(|now| encode_record_loss(now * 700));
    prop_oneof![6 => append, 2 => cursor, 1 => malformed, 1 => trims, 1 => delete, 2 => remove_channel,
        4 => in_both_versions(import), 6 => in_both_versions(edit), 1 => loss, 8 => reaction_command()]
}

fn reaction_command() -> impl Strategy<Value = Bytes> {
    let user = prop::sample::select(&["u1", "u2"]);
    let emoji = prop::option::weighted(0.9, prop::sample::select(&["", "a", "b"]));
    (0..4_u8, 1..6_u64, user, emoji).prop_map(|(channel, message_seq, uid, emoji)| {
        let channel_id = &format!("c{channel}");
        match emoji {
            Some(emoji) => {
                encode_react(&React { now_ms: 0, channel_type: 2, channel_id, message_seq, message_id: 1, uid, emoji })
            }
            None => {
                let message_seqs = (1..=message_seq).collect();
                encode_erase_reactions(&EraseReactions {
                    channel_type: 2,
                    channel_id,
                    uid_hash: hash_uid(uid),
                    message_seqs,
                })
            }
        }
    })
}

fn in_both_versions(command: impl Strategy<Value = Bytes>) -> impl Strategy<Value = Bytes> {
    (command, 0..9_i64, any::<bool>()).prop_map(|(command, now, is_new)| {
        if is_new { with_version(CHAT_STATE_VERSION, &command, now * 700) } else { command }
    })
}

fn slot_command() -> impl Strategy<Value = Bytes> {
    let list = |n: u8| pb::ListKey {
        list: i32::from(n % 5),
        channel: Some(pb::ChannelRef { id: "g".into(), r#type: u32::from(n % 2) }),
    };
    let change = (0..7_u8, 0..5_u8, prop::collection::vec(0..6_u8, 0..5)).prop_map(move |(kind, n, members)| {
        use pb::command::Change;
        let members = members.iter().map(|m| if *m == 0 { String::new() } else { format!("u{m}") }).collect();
        let key = pb::RowKey { table: i32::from(n), id: "g".into(), sub: u32::from(n) };
        let list_change = pb::ListChange { list: Some(list(n)), members };
        let change = match kind {
            0 => Some(Change::Put(pb::PutRow { key: Some(key), value: vec![n] })),
            1 => Some(Change::Delete(key)),
            2 | 3 => Some(Change::Add(list_change)),
            4 => Some(Change::Remove(list_change)),
            5 => Some(Change::Clear(list(n))),
            _ => None,
        };
        pb::Command { routing_id: "g".into(), change }
    });
    (0..5000_i64, prop::collection::vec(change, 0..4))
        .prop_map(|(now_ms, commands)| SlotCommand { now_ms, request: pb::ProposeRequest { commands } }.encode())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn channel_groups_are_deterministic(
        commands in prop::collection::vec(channel_command(), 1..60),
        chunk_sizes in prop::collection::vec(0..7_usize, 1..6),
    ) {
        prop_assume!(chunk_sizes.iter().any(|size| *size > 0));
        let one_by_one = apply_in_chunks(channel_machine, &commands, &[1]);
        prop_assert_eq!(&apply_in_chunks(channel_machine, &commands, &chunk_sizes), &one_by_one);
        prop_assert_eq!(&apply_in_chunks(channel_machine, &commands, &[usize::MAX]), &one_by_one);
    }

    #[test]
    fn slot_groups_are_deterministic(
        commands in prop::collection::vec(slot_command(), 1..60),
        chunk_sizes in prop::collection::vec(0..7_usize, 1..6),
    ) {
        prop_assume!(chunk_sizes.iter().any(|size| *size > 0));
        let one_by_one = apply_in_chunks(slot_state_machine, &commands, &[1]);
        prop_assert_eq!(&apply_in_chunks(slot_state_machine, &commands, &chunk_sizes), &one_by_one);
        prop_assert_eq!(&apply_in_chunks(slot_state_machine, &commands, &[usize::MAX]), &one_by_one);
    }
}

#[test]
fn journal_truncation_is_deterministic_across_restarts() {
    let mut commands = Vec::new();
    for n in 1..=1_500_i64 {
        let mut command = begin_append(BASE_VERSION, n, 0);
        command.put_slice(&encode_batches(&[(
            if n % 3 == 0 { "a" } else { "b" },
            vec![TestMessage::new(n, "u", "", b"x")],
        )]));
        commands.push(command.freeze());
        if n % 50 == 0 {
            let bucket = wk_types::Bucket::for_key(if n % 100 == 0 { "a" } else { "b" }).index();
            let index = commands.len() as u64;
            let change = CursorChange { consumer: "dispatch", bucket, index, remove: false };
            commands.push(encode_cursors(RETENTION_VERSION, [change].into_iter()));
        }
    }
    let uninterrupted = apply_in_chunks(channel_machine, &commands, &[64]);
    assert_eq!(apply_in_chunks(channel_machine, &commands, &[5, 0, 40, 0]), uninterrupted);
}

#[test]
fn newer_command_version_stops_the_state_machine() {
    let dir = tempfile::tempdir().expect("a folder");
    let db = DataDb::open(dir.path(), &Options::default()).expect("a database");
    let context = ApplyContext { applied_record: Bytes::from_static(b"r"), index: 1, is_replay: false };
    let entry = Entry { index: 1, term: 1, command: Bytes::from_static(&[NEW_EXPIRY_VERSION + 1, 1]) };
    assert!(channel_machine(db.clone()).apply(&context, vec![entry.clone()]).is_err());
    assert!(slot_state_machine(db).apply(&context, vec![entry]).is_err());
}
