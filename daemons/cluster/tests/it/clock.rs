//! Tests a system clock that was wrong for a while. It must not delay a start, or affect later messages.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use tokio::sync::watch;
use wk_cluster::channel::ChannelMachine;
use wk_cluster::channel::command::{ChannelResult, SENDERS_VERSION, begin_append};
use wk_cluster::channel::rows::ChanRow;
use wk_cluster::config::Config;
use wk_cluster::ids::Newest;
use wk_cluster::metrics::ApplyMetrics;
use wk_cluster::node::GroupPlace;
use wk_cluster::retention::plan::Look;
use wk_cluster::retention::{Limits, Settings};
use wk_link::codec::Reader;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_raft::{ApplyContext, Entry, StateMachine};
use wk_rpc::clock::unix_ms;
use wk_store::{Batch, Cf, DataDb, Durability, GroupId, LogBackend, LogWrite, MetaTag, Options, RaftDb, keys};
use wk_types::message_ids::{first_id, time_ms};
use wk_types::{Bucket, NodeId};

use crate::client::{Client, Text, append, frames};
use crate::node::{Node, config};

const DAY_MS: i64 = 86_400_000;
/// 2026-12-21.
const NOW_MS: i64 = 1_797_811_200_000;

#[tokio::test]
async fn a_start_waits_for_no_clock() {
    let folder = tempfile::tempdir().unwrap();
    let config = config(folder.path(), 4);
    Node::open_with(folder.path(), &config).await.unwrap().close().await;
    // Write the id ceiling that an earlier release leaves if its clock was a year ahead.
    let ceiling_ms = unix_ms() + 365 * DAY_MS;
    let mut write = LogWrite::new(GroupId(0), Durability::Synced);
    write.meta.push((MetaTag::IdCeiling, Bytes::copy_from_slice(&ceiling_ms.to_be_bytes())));
    RaftDb::open(&config.raft_folder, &Options::default()).unwrap().write(&[&write], Durability::Synced).unwrap();

    let start = async {
        let node = Node::open_with(folder.path(), &config).await.unwrap();
        let mut client = Client::connect(&node.socket).await;
        let request = pb::AllocIdsRequest { owner: 7, ..Default::default() };
        let Ok(ReplyResult::AllocIds(reply)) = client.call(Op::AllocIds(request)).await else { unreachable!("no lease") };
        (node, client, reply.lease.expect("a lease"))
    };
    let (node, mut client, lease) = tokio::time::timeout(Duration::from_secs(60), start).await.expect("it serves at once");
    assert!(time_ms(lease.first) >= ceiling_ms, "ids go on above the old ones");
    let before_s = unix_ms() / 1000;
    let stored = client.append(append(&[("g", vec![Text::new(lease.first + 1, "ann", "no1", b"x")])])).await.unwrap();
    assert!((before_s..=unix_ms() / 1000).contains(&stored[0].timestamp), "{stored:?}");
    node.close().await;
}

#[tokio::test]
async fn ids_go_on_above_those_of_the_messages_when_the_log_is_lost() {
    let folder = tempfile::tempdir().unwrap();
    let config = config(folder.path(), 4);
    let node = Node::open_with(folder.path(), &config).await.unwrap();
    // The clock was a year ahead when this message arrived.
    let ahead = first_id(unix_ms() + 365 * DAY_MS, NodeId(1001), 3);
    Client::connect(&node.socket).await.append(append(&[("g", vec![Text::new(ahead, "ann", "no1", b"x")])])).await.unwrap();
    node.close().await;
    std::fs::remove_dir_all(&config.raft_folder).unwrap();
    let lost = Config { accepted_loss: "everything".into(), ..config };
    let node = Node::open_with(folder.path(), &lost).await.unwrap();
    let ids = Client::connect(&node.socket).await.alloc(1000).await;
    assert!(ids.iter().all(|id| *id > ahead), "{ahead} and {ids:?}");
    node.close().await;
}

/// Creates the state machine of the only channel group, as at the start of a node.
fn machine(db: &DataDb, newest: &Newest) -> ChannelMachine {
    let place = GroupPlace { group: GroupId(2), shard: 0, shards: 1 };
    let mut machine = ChannelMachine::new(place, db.clone(), 2, watch::channel(0).0, newest.clone(), ApplyMetrics::detached());
    machine.applied().expect("a database that can be read");
    machine
}

/// Stores one message for each pair in `times`: the time in its id, and the clock when it is stored. Returns the stored times in seconds.
fn store(machine: &mut ChannelMachine, times: &[(i64, i64)]) -> Vec<i64> {
    let entry = |(index, (came_ms, clock_ms)): (u64, &(i64, i64))| {
        let id = first_id(*came_ms, NodeId(1), 0) + index.cast_signed();
        let mut command = begin_append(SENDERS_VERSION, *clock_ms, 0);
        command.put_slice(&frames(&[("g", vec![Text::new(id, "ann", &format!("no{index}"), b"x")])]));
        Entry { index, term: 1, command: command.freeze() }
    };
    let entries: Vec<Entry> = (1..).zip(times).map(entry).collect();
    let context = ApplyContext { record: Bytes::from_static(b"r"), index: entries.len() as u64, replay: false };
    let answers = machine.apply(&context, entries).expect("the entries are right");
    let second = |answer: &Bytes| match ChannelResult::read(&mut Reader::new(answer)) {
        Ok(ChannelResult::Stored { timestamp_s, .. }) => timestamp_s,
        other => unreachable!("{other:?}"),
    };
    answers.iter().map(second).collect()
}

#[test]
fn a_message_has_the_time_of_the_clock_whatever_it_said_before() {
    let folder = tempfile::tempdir().unwrap();
    let db = DataDb::open(folder.path(), &Options::default()).unwrap();
    let times = [NOW_MS, NOW_MS + DAY_MS, NOW_MS + 1_000].map(|clock_ms| (NOW_MS, clock_ms));
    assert_eq!(store(&mut machine(&db, &Newest::default()), &times), times.map(|(_, clock_ms)| clock_ms / 1000));
}

#[test]
fn the_newest_id_is_known_before_a_takeover_without_a_look_at_the_channels() {
    let folder = tempfile::tempdir().unwrap();
    let db = DataDb::open(folder.path(), &Options::default()).unwrap();
    let put = |value: &[u8]| {
        let mut batch = Batch::new();
        batch.put(Cf::Chan, keys::chan(Bucket::of("old"), 2, b"old"), value);
        db.write(&batch).unwrap();
    };
    let row = |last_message_id| ChanRow { last_message_id, ..ChanRow::default() }.encode();
    put(&row(7));
    let newest = Newest::default();
    let mut machine = machine(&db, &newest);
    assert!(newest.is_behind());
    assert_eq!(newest.get(&db).unwrap(), 7, "of an earlier life");
    // Damage the row, so that any further read of the channels fails.
    put(b"no row");
    assert!(!newest.is_behind());
    store(&mut machine, &[(NOW_MS + DAY_MS, NOW_MS)]);
    let ahead = first_id(NOW_MS + DAY_MS, NodeId(1), 0) + 1;
    assert_eq!(newest.get(&db).unwrap(), ahead);
    machine.replaced().unwrap();
    assert!(newest.get(&db).is_err() && newest.is_behind(), "nothing is known of a copy");
    put(&row(ahead + 1));
    assert_eq!(newest.get(&db).unwrap(), ahead + 1);
}

#[test]
fn a_limit_of_age_removes_nothing_young_because_a_clock_was_behind() {
    let folder = tempfile::tempdir().unwrap();
    let db = DataDb::open(folder.path(), &Options::default()).unwrap();
    let (old, young) = ((NOW_MS - 180 * DAY_MS, NOW_MS - 180 * DAY_MS), (NOW_MS - DAY_MS, NOW_MS - DAY_MS));
    // The machine booted with its clock in 1970, and stored messages before the clock was synchronised.
    let behind = (NOW_MS - DAY_MS, 5_000);
    store(&mut machine(&db, &Newest::default()), &[vec![old; 2], vec![young; 4], vec![behind; 5], vec![young; 5]].concat());
    let age = Limits { age_s: Some(90 * 86_400), ..Limits::default() };
    let settings = Settings { types: BTreeMap::from([(2, age)]), ..Settings::default() };
    let look = Look { settings, pressure_s: None, now_s: NOW_MS / 1000, before_s: NOW_MS / 1000 - 3_600 };
    let due = look.bucket(&db, Bucket::of("g")).unwrap();
    assert_eq!(due.iter().map(|due| due.first).collect::<Vec<_>>(), [3]);
}
