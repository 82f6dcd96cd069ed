//! Tests groups while one node is unreachable.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use wk_raft::{GroupId, RaftOptions};
use wk_types::NodeId;

use crate::loopback::Loopback;
use crate::machine::{Node, Rows, block_on};

const ID: GroupId = GroupId(1);
const AWAY: NodeId = NodeId(3);

#[test]
fn a_node_that_is_away_is_tried_again_after_a_pause() {
    block_on(async {
        let sent = Arc::new(AtomicUsize::new(0));
        let tries = Arc::clone(&sent);
        let network = Loopback::through(move |to, frames| {
            sent.fetch_add(usize::from(to == AWAY), Ordering::Relaxed);
            frames
        });
        let options = RaftOptions::default();
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let nodes = [1, 2].map(|node| Node::open(dirs[usize::from(node) - 1].path(), node, Arc::new(network.clone()), &options));
        let mut groups = Vec::new();
        for node in &nodes {
            network.attach(node.groups.node(), node.groups.clone());
            groups.push(node.groups.open(ID, Rows::boxed(&node.data, ID)).await.unwrap());
        }
        groups[0].initialize(&[NodeId(1), NodeId(2), AWAY]).await.unwrap();
        let start = Instant::now();
        while groups[0].propose(Bytes::from_static(b"one")).await.is_err() && groups[1].propose(Bytes::from_static(b"one")).await.is_err() {
            assert!(start.elapsed() < wk_testkit::PATIENCE, "no node accepted a command");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        let (start, before) = (Instant::now(), tries.load(Ordering::Relaxed));
        tokio::time::sleep(Duration::from_secs(2)).await;
        let tried = tries.load(Ordering::Relaxed) - before;
        // Allow one call after each backoff, plus the heartbeats.
        let most = 10 + start.elapsed().as_millis() / 50;
        assert!(tried as u128 <= most, "{tried} tries in {:?}", start.elapsed());
        for node in nodes {
            node.close().await;
        }
    });
}
