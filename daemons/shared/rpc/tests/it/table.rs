//! Tests that the table watch follows changes, and reports stalls and epochs.

use wk_proto::node::v1::{EpochReport, State};
use wk_rpc::table;
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::fake_table::FakeTable;
use wk_types::{Bucket, Daemon, Pool, ProcessAddr};

use crate::sample_table;

const USER: Daemon = Daemon::Worker(Pool::User);

async fn wait_for_reported_epoch(server: &FakeTable, epoch: u64) {
    let expected = EpochReport { instance: "api@0".into(), incarnation: 9, epoch };
    let mut epochs = server.epochs.subscribe();
    tokio::time::timeout(TEST_TIMEOUT, epochs.wait_for(|epochs| epochs.last() == Some(&expected)))
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn follows_changes_and_reports_stalls() {
    let dir = tempfile::tempdir().unwrap();
    let sock = dir.path().join("node.sock");
    let cluster = "cluster@0".parse().unwrap();
    let mut watch = table::watch(&sock, "api@0", 9);
    assert_eq!(watch.get().epoch, 0);
    // The server starts after the watch.
    let server = FakeTable::new(sample_table(3, &dir.path().join("c.sock")));
    server.serve(&sock);
    let first = tokio::time::timeout(TEST_TIMEOUT, watch.changed()).await.unwrap();
    assert_eq!((first.epoch, first.node_id.0), (3, 7));
    assert!(first.addrs(USER).into_iter().eq([ProcessAddr::local(0), ProcessAddr::local(1)]));
    let owner = first.owner(USER, Bucket::for_key("u1")).unwrap();
    assert!(owner.is_local());
    assert!(owner.slot() < 2);
    assert!(first.owner(Daemon::Gateway, Bucket::for_key("u1")).is_none());
    let row = first.instance(cluster).unwrap();
    assert!(row.is_dialable());
    assert_eq!(row.incarnation, 3);

    server.table.send_modify(|t| t.instances[0].set_state(State::Backoff));
    let next = tokio::time::timeout(TEST_TIMEOUT, watch.changed()).await.unwrap();
    assert!(!next.instance(cluster).unwrap().is_dialable());

    watch.report_stall(cluster, 3, TEST_TIMEOUT).await;
    let stalls = server.stalls.borrow().clone();
    assert_eq!((stalls.len(), stalls[0].reporter.as_str(), stalls[0].incarnation), (1, "api@0", 3));

    // Without ackers, an epoch counts as acknowledged when it arrives. With ackers, all must acknowledge it.
    wait_for_reported_epoch(&server, 3).await;
    let one = watch.epoch_acker();
    let other = watch.epoch_acker();
    server.table.send_modify(|t| t.epoch = 4);
    watch.wait_for(|t| (t.epoch == 4).then_some(())).await;
    one.ack_epoch(4);
    assert_eq!((watch.acked_epoch(), server.epochs.borrow().len()), (Some(0), 1));
    other.ack_epoch(4);
    wait_for_reported_epoch(&server, 4).await;
}

#[test]
fn third_slot_moves_about_a_third_of_the_buckets() {
    let mut pb = sample_table(3, std::path::Path::new("c.sock"));
    let stable = table::Table::from(pb.clone());
    assert!(Bucket::all().all(|b| !stable.is_bucket_moving(USER, b)));
    assert!(!stable.is_moving(USER));
    pb.pools[0].next = vec![0, 1, 2];
    pb.pools[0].draining = true;
    let moving = table::Table::from(pb);
    assert!(moving.is_pool_draining(USER));
    let moving_count = Bucket::all().filter(|b| moving.is_bucket_moving(USER, *b)).count();
    assert!((250..450).contains(&moving_count), "about a third: {moving_count}");
}
