//! Tests clusters in which a node answers, but has a wrong clock or a clone.
#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::time::Duration;

use tempfile::TempDir;
use wk_cluster::config::Config;
use wk_cluster::retention::{Limits, Settings};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_types::NodeId;

use crate::client::Client;
use crate::node::Node;
use crate::release;
use crate::retention::{read_journal, seqs};
use crate::several::{joins, nodes, port, serves, three_votes, until, write};

const DAY_MS: i64 = 86_400_000;

fn folders<const N: usize>() -> [TempDir; N] {
    std::array::from_fn(|_| tempfile::tempdir().unwrap())
}

/// Shifts the clock of a node, and waits until all these nodes have noticed it.
async fn shift_clock(node: &Node, ms: i64, all: &[&Node]) {
    let links = node.engine().steward().unwrap().links();
    links.shift_clock(ms);
    let knows = |other: &&Node| other.engine().steward().unwrap().clocks().are_far_apart() == (ms != 0);
    until("a new clock on all nodes", async || all.iter().all(knows)).await;
}

#[tokio::test]
async fn a_node_with_a_wrong_clock_serves_last() {
    let (folders, first_port) = (folders::<3>(), port());
    let first = Node::open_with(folders[0].path(), &serves(folders[0].path(), first_port)).await.unwrap();
    let second = Node::open_with(folders[1].path(), &joins(folders[1].path(), 1002, first_port)).await.unwrap();
    let third = Node::open_with(folders[2].path(), &joins(folders[2].path(), 1003, first_port)).await.unwrap();
    three_votes(&first).await;
    let (all, home) = ([&first, &second, &third], async || nodes(&third).await.home);

    // The serving node hands its work over by itself.
    shift_clock(&first, DAY_MS, &all).await;
    until("a handover", async || home().await != 1001).await;
    assert!(third.engine().steward().unwrap().clocks().is_wrong(NodeId(1001)));

    // After a drain the first node would be next, because it has the lowest id.
    let drained = home().await;
    let mut service = NodesClient::new(wk_rpc::dial(&third.socket).await.unwrap());
    until("a drain", async || service.drain(pb::DrainRequest { node: drained, drained: true }).await.is_ok()).await;
    until("a handover to the other node with the right clock", async || ![1001, drained].contains(&home().await)).await;
    for node in [third, second, first] {
        node.close().await;
    }
}

#[tokio::test]
async fn retention_waits_while_clocks_differ() {
    let (folders, first_port) = (folders::<2>(), port());
    let types = [(2, Limits { count: Some(1), ..Limits::default() })].into();
    let retention = Settings { types, hour: Duration::from_millis(600), ..Settings::default() };
    let first = Node::open_with(folders[0].path(), &Config { retention, ..serves(folders[0].path(), first_port) }).await.unwrap();
    let second = Node::open_with(folders[1].path(), &joins(folders[1].path(), 1002, first_port)).await.unwrap();
    shift_clock(&first, DAY_MS, &[&first]).await;
    let paused = &first.engine().dispatch().metrics.retention.clock_doubtful;
    until("a pause of retention", async || paused.get() == 1).await;
    write(&first, 1).await;
    let mut client = Client::connect(&first.socket).await;
    read_journal(&mut client, u16::MAX).await;
    // Each check sets the gauge again. There are ten in a second, and messages are protected only in the second in which they were stored.
    for _ in 0..30 {
        paused.set(0);
        until("a check", async || paused.get() == 1).await;
    }
    assert_eq!(seqs(&mut client, "h1").await.len(), 6);
    shift_clock(&first, 0, &[&first]).await;
    until("a removal", async || seqs(&mut client, "h1").await.len() == 1).await;
    assert_eq!(paused.get(), 0);
    second.close().await;
    first.close().await;
}

#[tokio::test]
async fn a_clone_that_took_the_place_of_a_member_is_reported() {
    let (folders, first_port) = (folders::<3>(), port());
    let first = Node::open_with(folders[0].path(), &serves(folders[0].path(), first_port)).await.unwrap();
    let config = joins(folders[1].path(), 1002, first_port);
    let original = Node::open_with(folders[1].path(), &config).await.unwrap();
    until("a complete copy", async || nodes(&first).await.nodes.iter().all(|node| node.whole)).await;
    original.close().await;
    for part in ["cluster", "raft"] {
        release::copy(&folders[1].path().join(part), &folders[2].path().join(part));
    }
    let clone_config = joins(folders[2].path(), 1002, first_port);
    let clone = Node::open_with(folders[2].path(), &clone_config).await.unwrap();
    let clone_address = format!("127.0.0.1:{}", clone_config.peers.listen.port());
    let links = first.engine().steward().unwrap().links();
    until("a connection to the clone", async || {
        links.seen(NodeId(1002)).unreached.is_empty() && links.address_of(NodeId(1002)).as_ref() == Some(&clone_address)
    })
    .await;

    let original = Node::open_with(folders[1].path(), &config).await.unwrap();
    let is_reported =
        async || nodes(&first).await.troubles.iter().any(|trouble| trouble.node == 1002 && trouble.text.contains("two machines"));
    until("a report", &is_reported).await;
    assert!(!nodes(&first).await.outlook.contains("All is well"));
    clone.close().await;
    until("the return of the original", async || nodes(&first).await.troubles.is_empty()).await;
    original.close().await;
    first.close().await;
}
