//! Tests the cluster client: responses, refusals, deadlines, and the death of the cluster process.

use std::time::Duration;

use wk_proto::cluster::v1::{AllocIdsRequest, Code, ReadRequest};
use wk_rpc::{CallError, ClusterDataClient, Op, table};

use crate::fake_servers::{ClusterServer, DEADLINE, TableServer, sample_table};

fn alloc(owner: u64) -> Op {
    Op::AllocIds(AllocIdsRequest { owner, ..AllocIdsRequest::default() })
}

/// Returns the first id of the lease, which the fake server sets to `owner`.
async fn alloc_ids(cluster: &ClusterDataClient, owner: u64) -> Result<i64, CallError> {
    cluster
        .alloc_ids(AllocIdsRequest { owner, ..AllocIdsRequest::default() })
        .await
        .map(|reply| reply.lease.expect("a lease").first)
}

#[tokio::test]
async fn calls_return_responses_refusals_and_timeouts() {
    let dir = tempfile::tempdir().unwrap();
    let (node, link) = (dir.path().join("node.sock"), dir.path().join("c.sock"));
    let _server = ClusterServer::start(&link);
    let _table = TableServer::start(&node, sample_table(1, &link));
    let cluster = ClusterDataClient::connect(table::watch(&node, "test", 1));
    assert_eq!(alloc_ids(&cluster, 10).await.unwrap(), 10);
    match alloc_ids(&cluster, 13).await {
        Err(CallError::Refused { code: Code::Overloaded, retry_after, .. }) => {
            assert_eq!(retry_after, Duration::from_millis(5))
        }
        other => unreachable!("{other:?}"),
    }
    // The server gets the request and does not answer, so the outcome is unknown.
    assert!(matches!(cluster.call(alloc(7), Duration::from_millis(500)).await, Err(CallError::UnknownOutcome)));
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
    let outcome = cluster.call(alloc(2), Duration::from_millis(30)).await;
    assert!(matches!(outcome, Err(CallError::NotSent)), "{outcome:?}");
}

#[tokio::test]
async fn restart_fails_pending_calls_and_serves_new_ones() {
    let dir = tempfile::tempdir().unwrap();
    let node = dir.path().join("node.sock");
    let old = dir.path().join("c1.sock");
    let new = dir.path().join("c2.sock");
    let mut first = ClusterServer::start(&old);
    let table_server = TableServer::start(&node, sample_table(1, &old));
    let cluster = ClusterDataClient::connect(table::watch(&node, "test", 1));
    let pending_call = tokio::spawn({
        let cluster = cluster.clone();
        async move { cluster.call(alloc(7), DEADLINE).await }
    });
    first.wait_for_ignored(1).await;
    first.shutdown().await;
    let _second = ClusterServer::start(&new);
    table_server.tables.send_replace(sample_table(2, &new));
    let outcome = tokio::time::timeout(DEADLINE, pending_call).await.unwrap().unwrap();
    assert!(matches!(outcome, Err(CallError::UnknownOutcome)), "{outcome:?}");
    // The next call waits for the new process.
    assert_eq!(cluster.call(alloc(4), DEADLINE).await.map(|_| ()).map_err(|e| e.to_string()), Ok(()));
}

#[tokio::test]
async fn read_is_retried_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = dir.path().join("node.sock");
    let old = dir.path().join("c1.sock");
    let new = dir.path().join("c2.sock");
    let first = ClusterServer::start(&old);
    let table_server = TableServer::start(&node, sample_table(1, &old));
    let cluster = ClusterDataClient::connect(table::watch(&node, "test", 1));
    let pending_call = tokio::spawn({
        let cluster = cluster.clone();
        async move { cluster.read_messages(ReadRequest::default()).await }
    });
    first.wait_for_ignored(1).await;
    let second = ClusterServer::start(&new);
    second.ignored_count.send_replace(1);
    table_server.tables.send_replace(sample_table(2, &new));
    let response = tokio::time::timeout(DEADLINE, pending_call).await.unwrap().unwrap();
    assert!(response.is_ok(), "{response:?}");
    // No response comes, so the deadline passes.
    second.ignored_count.send_replace(0);
    assert!(matches!(cluster.read_messages(ReadRequest::default()).await, Err(CallError::UnknownOutcome)));
}

#[tokio::test]
async fn calls_continue_while_table_server_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let (node, link) = (dir.path().join("node.sock"), dir.path().join("c.sock"));
    let _server = ClusterServer::start(&link);
    let mut table_server = TableServer::start(&node, sample_table(1, &link));
    let cluster = ClusterDataClient::connect(table::watch(&node, "test", 1));
    tokio::time::timeout(DEADLINE, cluster.ready()).await.unwrap();
    table_server.shutdown().await;
    // Calls continue with the last table.
    assert!(alloc_ids(&cluster, 2).await.is_ok());
    table_server.listen();
    assert!(alloc_ids(&cluster, 2).await.is_ok());
}
