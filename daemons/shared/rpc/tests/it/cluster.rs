//! Tests the cluster client: responses, refusals, deadlines, and the death of the cluster process.

use std::path::Path;
use std::time::Duration;

use tokio::sync::watch;
use wk_proto::cluster::v1::{AllocIdsReply, AllocIdsRequest, Code, Error, IdLease, ReadRequest};
use wk_rpc::client::ReplyResult;
use wk_rpc::{CallError, ClusterDataClient, Op, table};
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::fake_cluster::{FakeCluster, Interception};
use wk_testkit::fake_table::FakeTable;
use wk_testkit::socket_server::SocketServer;

use crate::sample_table;

/// Starts a cluster that answers `AllocIds` with an even owner, and refuses owner 13. Other requests get no response,
/// and are counted in the returned value. A `Read` is answered only if that count is already above 0.
fn start_cluster(socket: &Path) -> (SocketServer, watch::Sender<u32>) {
    let cluster = FakeCluster::default();
    let ignored_count = watch::Sender::new(0);
    let counter = ignored_count.clone();
    cluster.intercept(move |op| match op {
        Op::AllocIds(AllocIdsRequest { owner: 13, .. }) => {
            Interception::Refuse(Error { code: Code::Overloaded.into(), detail: "unlucky".into(), retry_after_ms: 5 })
        }
        Op::AllocIds(request) if request.owner % 2 == 0 => {
            let lease = Some(IdLease { first: request.owner.cast_signed(), end: i64::MAX });
            Interception::Reply(Box::new(ReplyResult::AllocIds(AllocIdsReply { lease })))
        }
        Op::Read(_) if *counter.borrow() > 0 => Interception::Pass,
        _ => {
            counter.send_modify(|count| *count += 1);
            Interception::LoseRequest
        }
    });
    (cluster.serve(socket), ignored_count)
}

async fn wait_for_ignored_request(ignored_count: &watch::Sender<u32>) {
    tokio::time::timeout(TEST_TIMEOUT, ignored_count.subscribe().wait_for(|count| *count > 0)).await.unwrap().unwrap();
}

fn alloc(owner: u64) -> Op {
    Op::AllocIds(AllocIdsRequest { owner, ..AllocIdsRequest::default() })
}

/// Returns the first id of the lease, which the fake server sets to `owner`.
async fn alloc_ids(cluster: &ClusterDataClient, owner: u64) -> Result<i64, CallError> {
    cluster
        .call(AllocIdsRequest { owner, ..AllocIdsRequest::default() })
        .await
        .map(|reply| reply.lease.expect("a lease").first)
}

#[tokio::test]
async fn calls_return_responses_refusals_and_timeouts() {
    let dir = tempfile::tempdir().unwrap();
    let node = dir.path().join("node.sock");
    let link = dir.path().join("c.sock");
    start_cluster(&link);
    FakeTable::new(sample_table(1, &link)).serve(&node);
    let cluster = ClusterDataClient::connect(table::watch(&node, "test", 1));
    assert_eq!(alloc_ids(&cluster, 10).await.unwrap(), 10);
    match alloc_ids(&cluster, 13).await {
        Err(CallError::Refused { code: Code::Overloaded, retry_after, .. }) => {
            assert_eq!(retry_after, Duration::from_millis(5))
        }
        other => unreachable!("{other:?}"),
    }
    // The server gets the request and does not answer, so the outcome is unknown.
    assert!(matches!(cluster.send_once(alloc(7), Duration::from_millis(500)).await, Err(CallError::UnknownOutcome)));
    assert_eq!(cluster.in_flight(), 0);
    let results = futures_util::future::join_all((1..500).map(|n| alloc_ids(&cluster, n * 2))).await;
    for (n, first) in (1..500_i64).zip(results) {
        assert_eq!(first.unwrap(), n * 2, "each caller gets its own answer");
    }
}

#[tokio::test]
async fn call_without_cluster_fails_with_not_sent() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = ClusterDataClient::connect(table::watch(dir.path().join("node.sock"), "test", 1));
    let outcome = cluster.send_once(alloc(2), Duration::from_millis(30)).await;
    assert!(matches!(outcome, Err(CallError::NotSent)), "{outcome:?}");
}

#[tokio::test]
async fn restart_fails_pending_calls_and_serves_new_ones() {
    let dir = tempfile::tempdir().unwrap();
    let node = dir.path().join("node.sock");
    let old = dir.path().join("c1.sock");
    let new = dir.path().join("c2.sock");
    let (first, first_ignored) = start_cluster(&old);
    let fake_table = FakeTable::new(sample_table(1, &old));
    fake_table.serve(&node);
    let cluster = ClusterDataClient::connect(table::watch(&node, "test", 1));
    let pending_call = tokio::spawn({
        let cluster = cluster.clone();
        async move { cluster.send_once(alloc(7), TEST_TIMEOUT).await }
    });
    wait_for_ignored_request(&first_ignored).await;
    first.shutdown().await;
    start_cluster(&new);
    fake_table.table.send_replace(sample_table(2, &new));
    let outcome = tokio::time::timeout(TEST_TIMEOUT, pending_call).await.unwrap().unwrap();
    assert!(matches!(outcome, Err(CallError::UnknownOutcome)), "{outcome:?}");
    // The next call waits for the new process.
    assert_eq!(cluster.send_once(alloc(4), TEST_TIMEOUT).await.map(|_| ()).map_err(|e| e.to_string()), Ok(()));
}

#[tokio::test]
async fn read_is_retried_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = dir.path().join("node.sock");
    let old = dir.path().join("c1.sock");
    let new = dir.path().join("c2.sock");
    let (_, first_ignored) = start_cluster(&old);
    let fake_table = FakeTable::new(sample_table(1, &old));
    fake_table.serve(&node);
    let cluster = ClusterDataClient::connect(table::watch(&node, "test", 1));
    let pending_call = tokio::spawn({
        let cluster = cluster.clone();
        async move { cluster.call(ReadRequest::default()).await }
    });
    wait_for_ignored_request(&first_ignored).await;
    let (_, second_ignored) = start_cluster(&new);
    second_ignored.send_replace(1);
    fake_table.table.send_replace(sample_table(2, &new));
    let response = tokio::time::timeout(TEST_TIMEOUT, pending_call).await.unwrap().unwrap();
    assert!(response.is_ok(), "{response:?}");
    // No response comes, so the deadline passes.
    second_ignored.send_replace(0);
    assert!(matches!(cluster.call(ReadRequest::default()).await, Err(CallError::UnknownOutcome)));
}

#[tokio::test]
async fn calls_continue_while_table_server_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let node = dir.path().join("node.sock");
    let link = dir.path().join("c.sock");
    start_cluster(&link);
    let fake_table = FakeTable::new(sample_table(1, &link));
    let table_server = fake_table.serve(&node);
    let cluster = ClusterDataClient::connect(table::watch(&node, "test", 1));
    tokio::time::timeout(TEST_TIMEOUT, cluster.ready()).await.unwrap();
    table_server.shutdown().await;
    // Calls continue with the last table.
    assert!(alloc_ids(&cluster, 2).await.is_ok());
    fake_table.serve(&node);
    assert!(alloc_ids(&cluster, 2).await.is_ok());
}
