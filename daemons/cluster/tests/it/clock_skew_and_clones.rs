//! Tests clusters in which a node answers, but has a wrong clock or a clone.
#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::time::Duration;

use tempfile::TempDir;
use wk_cluster::config::{Config, RetentionLimits, RetentionSettings};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_types::NodeId;

use crate::client::Client;
use crate::clustering::{
    POLL, first_node_config, free_port, joining_config, list_nodes, wait_for_three_voters, write_messages,
};
use crate::node::Node;
use crate::retention::{consume_journal, read_seqs};
use crate::upgrade;

const DAY_MS: i64 = 86_400_000;

fn dirs<const N: usize>() -> [TempDir; N] {
    std::array::from_fn(|_| tempfile::tempdir().unwrap())
}

/// Shifts the clock of a node, and waits until all these nodes have noticed it.
async fn shift_clock(node: &Node, offset_ms: i64, all: &[&Node]) {
    let links = node.engine().reconciler().unwrap().links();
    links.shift_clock(offset_ms);
    let has_noticed =
        |other: &&Node| other.engine().reconciler().unwrap().clock_offsets().has_large_skew() == (offset_ms != 0);
    POLL.assert("a new clock on all nodes", async || all.iter().all(has_noticed)).await;
}

#[tokio::test]
async fn node_with_skewed_clock_is_last_failover_choice() {
    let dirs = dirs::<3>();
    let first_port = free_port();
    let first = Node::open_with(dirs[0].path(), &first_node_config(dirs[0].path(), first_port)).await.unwrap();
    let second = Node::open_with(dirs[1].path(), &joining_config(dirs[1].path(), 1002, first_port)).await.unwrap();
    let third = Node::open_with(dirs[2].path(), &joining_config(dirs[2].path(), 1003, first_port)).await.unwrap();
    wait_for_three_voters(&first).await;
    let all = [&first, &second, &third];
    let serving_node = async || list_nodes(&third).await.serving_node;

    // The serving node hands its work over by itself.
    shift_clock(&first, DAY_MS, &all).await;
    POLL.assert("a handover", async || serving_node().await != 1001).await;
    assert!(third.engine().reconciler().unwrap().clock_offsets().is_outlier(NodeId(1001)));

    // After a drain the first node would be next, because it has the lowest id.
    let drained = serving_node().await;
    let mut nodes_client = NodesClient::new(wk_rpc::dial(&third.socket).await.unwrap());
    POLL.assert("a drain", async || {
        nodes_client.drain(pb::DrainRequest { node: drained, drained: true }).await.is_ok()
    })
    .await;
    POLL.assert("a handover to the other node with the right clock", async || {
        ![1001, drained].contains(&serving_node().await)
    })
    .await;
    for node in [third, second, first] {
        node.close().await;
    }
}

#[tokio::test]
async fn retention_pauses_while_clocks_differ() {
    let dirs = dirs::<2>();
    let first_port = free_port();
    let by_type = [(2, RetentionLimits { count: Some(1), ..RetentionLimits::default() })].into();
    let retention = RetentionSettings { by_type, min_age: Duration::from_millis(600), ..RetentionSettings::default() };
    let first = Node::open_with(dirs[0].path(), &Config { retention, ..first_node_config(dirs[0].path(), first_port) })
        .await
        .unwrap();
    let second = Node::open_with(dirs[1].path(), &joining_config(dirs[1].path(), 1002, first_port)).await.unwrap();
    shift_clock(&first, DAY_MS, &[&first]).await;
    let paused = &first.engine().dispatcher().metrics.retention.clock_suspect;
    POLL.assert("a pause of retention", async || paused.get() == 1).await;
    write_messages(&first, 1).await;
    let mut client = Client::connect(&first.socket).await;
    consume_journal(&mut client, u16::MAX).await;
    // Each check sets the gauge again. There are ten in a second, and messages are protected only in the second in
    // which they were stored.
    for _ in 0..30 {
        paused.set(0);
        POLL.assert("a check", async || paused.get() == 1).await;
    }
    assert_eq!(read_seqs(&mut client, "h1").await.len(), 6);
    shift_clock(&first, 0, &[&first]).await;
    POLL.assert("a removal", async || read_seqs(&mut client, "h1").await.len() == 1).await;
    assert_eq!(paused.get(), 0);
    second.close().await;
    first.close().await;
}

#[tokio::test]
async fn clone_that_replaced_a_member_is_reported() {
    let dirs = dirs::<3>();
    let first_port = free_port();
    let first = Node::open_with(dirs[0].path(), &first_node_config(dirs[0].path(), first_port)).await.unwrap();
    let config = joining_config(dirs[1].path(), 1002, first_port);
    let original = Node::open_with(dirs[1].path(), &config).await.unwrap();
    POLL.assert("complete replicas", async || list_nodes(&first).await.nodes.iter().all(|node| node.has_all_replicas))
        .await;
    original.close().await;
    for part in ["cluster", "raft"] {
        upgrade::copy_dir(&dirs[1].path().join(part), &dirs[2].path().join(part));
    }
    let clone_config = joining_config(dirs[2].path(), 1002, first_port);
    let clone = Node::open_with(dirs[2].path(), &clone_config).await.unwrap();
    let clone_address = format!("127.0.0.1:{}", clone_config.peers.listen.port());
    let links = first.engine().reconciler().unwrap().links();
    POLL.assert("a connection to the clone", async || {
        links.peer_status(NodeId(1002)).connect_error.is_empty()
            && links.address_of(NodeId(1002)).as_ref() == Some(&clone_address)
    })
    .await;

    let original = Node::open_with(dirs[1].path(), &config).await.unwrap();
    let is_reported = async || {
        list_nodes(&first)
            .await
            .problems
            .iter()
            .any(|problem| problem.node == 1002 && problem.text.contains("two machines"))
    };
    POLL.assert("a report", &is_reported).await;
    assert!(!list_nodes(&first).await.summary.contains("All is well"));
    clone.close().await;
    POLL.assert("the return of the original", async || list_nodes(&first).await.problems.is_empty()).await;
    original.close().await;
    first.close().await;
}
