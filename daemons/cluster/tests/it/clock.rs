//! Tests a system clock that was wrong for a while. It must not delay a start, or affect later messages.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use tokio::sync::watch;
use wk_cluster::config::{Config, RetentionLimits, RetentionSettings};
use wk_cluster::retention::plan::TrimPlanner;
use wk_cluster_state::apply_metrics::ApplyMetrics;
use wk_cluster_state::group::GroupPlacement;
use wk_cluster_state::messages::ChannelStateMachine;
use wk_cluster_state::messages::command::{TRACK_SENDERS_VERSION, begin_append};
use wk_cluster_state::messages::newest_id::NewestIdTracker;
use wk_cluster_state::messages::response::ChannelResult;
use wk_cluster_state::messages::rows::ChannelRow;
use wk_link::codec::Reader;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_raft::{ApplyContext, Entry, StateMachine};
use wk_store::{Batch, Cf, DataDb, Durability, GroupId, LogBackend, LogWrite, MetaTag, Options, RaftDb, keys};
use wk_types::message_ids::{first_id, time_ms};
use wk_types::{Bucket, NodeId};

use crate::client::{Client, TestMessage, append_request, encode_batches};
use crate::node::{Node, node_config};

const DAY_MS: i64 = 86_400_000;
/// 2026-12-21.
const NOW_MS: i64 = 1_797_811_200_000;

#[tokio::test]
async fn startup_does_not_wait_for_a_future_id_ceiling() {
    let dir = tempfile::tempdir().unwrap();
    let config = node_config(dir.path(), 4);
    Node::open_with(dir.path(), &config).await.unwrap().close().await;
    // Write the id ceiling that an earlier release leaves if its clock was a year ahead.
    let ceiling_ms = unix_ms() + 365 * DAY_MS;
    let mut write = LogWrite::new(GroupId(0), Durability::Synced);
    write.meta.push((MetaTag::IdCeiling, Bytes::copy_from_slice(&ceiling_ms.to_be_bytes())));
    RaftDb::open(&config.raft_dir, &Options::default()).unwrap().write(&[&write], Durability::Synced).unwrap();

    let startup = async {
        let node = Node::open_with(dir.path(), &config).await.unwrap();
        let mut client = Client::connect(&node.socket).await;
        let request = pb::AllocIdsRequest { owner: 7, ..Default::default() };
        let Ok(ReplyResult::AllocIds(reply)) = client.call(Op::AllocIds(request)).await else {
            unreachable!("no lease")
        };
        (node, client, reply.lease.expect("a lease"))
    };
    let (node, mut client, lease) =
        tokio::time::timeout(Duration::from_secs(60), startup).await.expect("it serves at once");
    assert!(time_ms(lease.first) >= ceiling_ms, "ids go on above the old ones");
    let before_s = unix_ms() / 1000;
    let stored = client
        .append(append_request(&[("g", vec![TestMessage::new(lease.first + 1, "ann", "no1", b"x")])]))
        .await
        .unwrap();
    assert!((before_s..=unix_ms() / 1000).contains(&stored[0].timestamp), "{stored:?}");
    node.close().await;
}

#[tokio::test]
async fn ids_stay_above_stored_messages_after_log_loss() {
    let dir = tempfile::tempdir().unwrap();
    let config = node_config(dir.path(), 4);
    let node = Node::open_with(dir.path(), &config).await.unwrap();
    // The clock was a year ahead when this message arrived.
    let future_id = first_id(unix_ms() + 365 * DAY_MS, NodeId(1001), 3);
    Client::connect(&node.socket)
        .await
        .append(append_request(&[("g", vec![TestMessage::new(future_id, "ann", "no1", b"x")])]))
        .await
        .unwrap();
    node.close().await;
    std::fs::remove_dir_all(&config.raft_dir).unwrap();
    let lossy_config = Config { accepted_loss: "everything".into(), ..config };
    let node = Node::open_with(dir.path(), &lossy_config).await.unwrap();
    let ids = Client::connect(&node.socket).await.alloc_ids(1000).await;
    assert!(ids.iter().all(|id| *id > future_id), "{future_id} and {ids:?}");
    node.close().await;
}

/// Creates the state machine of the only channel group, as at the start of a node.
fn open_machine(db: &DataDb, newest_id: &NewestIdTracker) -> ChannelStateMachine {
    let placement = GroupPlacement { group: GroupId(2), shard: 0, shard_count: 1 };
    let mut machine = ChannelStateMachine::new(
        placement,
        db.clone(),
        2,
        watch::channel(0).0,
        newest_id.clone(),
        ApplyMetrics::unregistered(),
    );
    machine.applied_record().expect("a database that can be read");
    machine
}

/// Stores one message for each pair in `times`: the time in its id, and the clock when it is stored. Returns the stored
/// times in seconds.
fn store_messages(machine: &mut ChannelStateMachine, times: &[(i64, i64)]) -> Vec<i64> {
    let entry = |(index, (id_time_ms, clock_ms)): (u64, &(i64, i64))| {
        let id = first_id(*id_time_ms, NodeId(1), 0) + index.cast_signed();
        let mut command = begin_append(TRACK_SENDERS_VERSION, *clock_ms, 0);
        command.put_slice(&encode_batches(&[("g", vec![TestMessage::new(id, "ann", &format!("no{index}"), b"x")])]));
        Entry { index, term: 1, command: command.freeze() }
    };
    let entries: Vec<Entry> = (1..).zip(times).map(entry).collect();
    let context =
        ApplyContext { applied_record: Bytes::from_static(b"r"), index: entries.len() as u64, is_replay: false };
    let responses = machine.apply(&context, entries).expect("the entries are right");
    let timestamp_of = |response: &Bytes| match ChannelResult::read(&mut Reader::new(response)) {
        Ok(ChannelResult::Stored { timestamp_s, .. }) => timestamp_s,
        other => unreachable!("{other:?}"),
    };
    responses.iter().map(timestamp_of).collect()
}

#[test]
fn timestamp_follows_the_clock_even_backwards() {
    let dir = tempfile::tempdir().unwrap();
    let db = DataDb::open(dir.path(), &Options::default()).unwrap();
    let times = [NOW_MS, NOW_MS + DAY_MS, NOW_MS + 1_000].map(|clock_ms| (NOW_MS, clock_ms));
    assert_eq!(
        store_messages(&mut open_machine(&db, &NewestIdTracker::default()), &times),
        times.map(|(_, clock_ms)| clock_ms / 1000)
    );
}

#[test]
fn newest_id_is_tracked_without_rescanning_channels() {
    let dir = tempfile::tempdir().unwrap();
    let db = DataDb::open(dir.path(), &Options::default()).unwrap();
    let put = |value: &[u8]| {
        let mut batch = Batch::new();
        batch.put(Cf::Chan, keys::chan(Bucket::for_key("old"), 2, b"old"), value);
        db.write(&batch).unwrap();
    };
    let row = |last_message_id| ChannelRow { last_message_id, ..ChannelRow::default() }.encode();
    put(&row(7));
    let newest_id = NewestIdTracker::default();
    let mut machine = open_machine(&db, &newest_id);
    assert!(newest_id.has_unscanned());
    assert_eq!(newest_id.get(&db).unwrap(), 7, "of an earlier life");
    // Damage the row, so that any further read of the channels fails.
    put(b"no row");
    assert!(!newest_id.has_unscanned());
    store_messages(&mut machine, &[(NOW_MS + DAY_MS, NOW_MS)]);
    let future_id = first_id(NOW_MS + DAY_MS, NodeId(1), 0) + 1;
    assert_eq!(newest_id.get(&db).unwrap(), future_id);
    machine.on_snapshot_installed().unwrap();
    assert!(newest_id.get(&db).is_err(), "nothing is known of a copy");
    assert!(newest_id.has_unscanned(), "nothing is known of a copy");
    put(&row(future_id + 1));
    assert_eq!(newest_id.get(&db).unwrap(), future_id + 1);
}

#[test]
fn age_limit_spares_recent_messages_with_skewed_timestamps() {
    let dir = tempfile::tempdir().unwrap();
    let db = DataDb::open(dir.path(), &Options::default()).unwrap();
    let old = (NOW_MS - 180 * DAY_MS, NOW_MS - 180 * DAY_MS);
    let recent = (NOW_MS - DAY_MS, NOW_MS - DAY_MS);
    // The machine booted with its clock in 1970, and stored messages before the clock was synchronised.
    let skewed = (NOW_MS - DAY_MS, 5_000);
    store_messages(
        &mut open_machine(&db, &NewestIdTracker::default()),
        &[vec![old; 2], vec![recent; 4], vec![skewed; 5], vec![recent; 5]].concat(),
    );
    let age = RetentionLimits { age_s: Some(90 * 86_400), ..RetentionLimits::default() };
    let settings = RetentionSettings { by_type: BTreeMap::from([(2, age)]), ..RetentionSettings::default() };
    let planner = TrimPlanner { settings, size_cutoff_s: None, now_s: NOW_MS / 1000, cutoff_s: NOW_MS / 1000 - 3_600 };
    let due = planner.plan_bucket(&db, Bucket::for_key("g")).unwrap();
    assert_eq!(due.iter().map(|due| due.first_seq).collect::<Vec<_>>(), [3]);
}
