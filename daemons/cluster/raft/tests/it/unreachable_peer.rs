//! Tests groups while one node is unreachable.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use wk_raft::{GroupId, RaftOptions};
use wk_testkit::poll::Poller;
use wk_types::NodeId;

use crate::loopback::Loopback;
use crate::state_machine::{Node, RowPerCommandMachine, block_on};

const GROUP: GroupId = GroupId(1);
const UNREACHABLE: NodeId = NodeId(3);

#[test]
fn unreachable_peer_is_retried_with_backoff() {
    block_on(async {
        let counter = Arc::new(AtomicUsize::new(0));
        let attempts = Arc::clone(&counter);
        let network = Loopback::with_interceptor(move |to, frames| {
            counter.fetch_add(usize::from(to == UNREACHABLE), Ordering::Relaxed);
            frames
        });
        let options = RaftOptions::default();
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let nodes = [1, 2]
            .map(|node| Node::open(dirs[usize::from(node) - 1].path(), node, Arc::new(network.clone()), &options));
        let mut groups = Vec::new();
        for node in &nodes {
            network.attach(node.groups.node(), node.groups.clone());
            groups.push(node.groups.open(GROUP, RowPerCommandMachine::boxed(&node.data, GROUP)).await.unwrap());
        }
        groups[0].initialize(&[NodeId(1), NodeId(2), UNREACHABLE]).await.unwrap();
        let accepts = async |index: usize| groups[index].propose(Bytes::from_static(b"one")).await.is_ok();
        Poller::DEFAULT.assert("a node that accepts a command", async || accepts(0).await || accepts(1).await).await;

        let start = Instant::now();
        let before = attempts.load(Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(2)).await;
        let attempt_count = attempts.load(Ordering::Relaxed) - before;
        // Allow one call after each backoff, plus the heartbeats.
        let attempts_max = 10 + start.elapsed().as_millis() / 50;
        assert!(attempt_count as u128 <= attempts_max, "{attempt_count} tries in {:?}", start.elapsed());
        for node in nodes {
            node.close().await;
        }
    });
}
