//! Tests that every node of a cluster takes writes, and that its reads see all that was acknowledged before.

use std::time::Duration;

use futures_util::future::join_all;
use tempfile::TempDir;
use wk_cluster::config::{Config, RetentionSettings};
use wk_cluster::limits::BARRIER_TIMEOUT;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::request::Op;

use crate::client::{Client, group_channel};
use crate::clustering::{POLL, append_on_leader, first_node_config, free_port, joining_config, list_nodes};
use crate::node::Node;
use crate::retention::{clear_op, read_seqs};

/// Repeats a write whose group has no leader for a moment.
pub(crate) async fn write(client: &mut Client, op: Op) {
    POLL.assert("a write", async || match client.call(op.clone()).await {
        Ok(_) => true,
        Err(error) => {
            assert!(error.code().is_retryable(), "{error:?}");
            false
        }
    })
    .await;
}

/// Starts three nodes, and waits until two of them are the owner of one shard each.
async fn start_spread_cluster(dirs: &[TempDir; 3], retention: &RetentionSettings) -> Vec<Node> {
    let first_port = free_port();
    let mut nodes = Vec::new();
    for (dir, id) in dirs.iter().map(TempDir::path).zip(1001..) {
        let config = if id == 1001 { first_node_config(dir, first_port) } else { joining_config(dir, id, first_port) };
        let config = Config { stable_after: Duration::ZERO, retention: retention.clone(), ..config };
        nodes.push(Node::open_with(dir, &config).await.expect("a node"));
    }
    POLL.assert("the two shards are on two nodes", async || {
        list_nodes(&nodes[0]).await.nodes.iter().filter(|node| node.home_shards == 1).count() == 2
    })
    .await;
    nodes
}

#[tokio::test]
async fn write_on_one_node_is_read_at_once_on_the_others() {
    let dirs = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let nodes = start_spread_cluster(&dirs, &RetentionSettings::default()).await;
    let mut clients = join_all(nodes.iter().map(|node| Client::connect(&node.socket))).await;
    for round in 0..90_u8 {
        let id = format!("g{round}");
        let writer = usize::from(round) % 3;
        let key = pb::RowKey { table: pb::Table::System.into(), id: id.clone(), sub: 0 };
        let put = Change::Put(pb::PutRow { key: Some(key.clone()), value: vec![round] });
        let commands = vec![pb::Command { routing_id: id.clone(), change: Some(put) }];
        write(&mut clients[writer], Op::Propose(pb::ProposeRequest { commands })).await;
        for client in &mut clients {
            assert_eq!(client.lookup(Kind::Row(key.clone())).await.value.as_deref(), Some(&[round][..]));
        }
        append_on_leader(&mut clients, &id, i64::from(round) + 1).await;
        for client in &mut clients {
            assert_eq!(client.lookup(Kind::LastSeq(group_channel(&id))).await.number, 1);
        }
        write(&mut clients[writer], clear_op(&id, None)).await;
        for client in &mut clients {
            assert!(read_seqs(client, &id).await.is_empty());
        }
    }
    drop(clients);
    for node in nodes.into_iter().rev() {
        node.close().await;
    }
}

#[tokio::test]
async fn stop_does_not_wait_for_the_barrier_of_a_retention_sweep() {
    let dirs = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    // The interval follows from this age, so one sweep follows the other.
    let retention = RetentionSettings { min_age: Duration::from_millis(6), ..RetentionSettings::default() };
    let mut nodes = start_spread_cluster(&dirs, &retention).await;
    let owner = list_nodes(&nodes[0]).await.nodes.iter().position(|node| node.home_shards == 1).unwrap();
    let waits = nodes[owner].engine().dispatcher().metrics.cluster.barrier_wait.clone();
    let earlier_count = waits.get_sample_count();
    POLL.assert("a sweep that uses the barrier", async || waits.get_sample_count() > earlier_count).await;

    let earlier_s = waits.get_sample_sum();
    nodes.remove(owner).close().await;
    assert!(waits.get_sample_sum() - earlier_s < BARRIER_TIMEOUT.as_secs_f64(), "a barrier has timed out");
    for node in nodes {
        node.close().await;
    }
}
