//! A change of the voters that is interrupted between its two steps.

use futures_util::FutureExt;
use tempfile::TempDir;
use wk_cluster_state::group::NODE_GROUP;
use wk_types::NodeId;

use crate::clustering::{POLL, first_node_config, free_port, joining_config};
use crate::node::Node;

#[tokio::test]
async fn first_node_may_fail_after_an_interrupted_change_to_three_voters() {
    let dirs: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let port = free_port();
    let mut nodes = Vec::new();
    for (id, dir) in (1001..).zip(dirs.iter().map(TempDir::path)) {
        let config = if id == 1001 { first_node_config(dir, port) } else { joining_config(dir, id, port) };
        nodes.push(Node::open_with(dir, &config).await.unwrap());
    }
    let group = |node: &Node| node.engine().dispatcher().shards.groups().get(NODE_GROUP).unwrap();
    let voters = [1001, 1002, 1003].map(NodeId);
    POLL.assert("three voters", async || group(&nodes[0]).voters() == voters).await;

    POLL.assert("one voter", async || group(&nodes[0]).change_voters(&voters[..1]).await.is_ok()).await;
    // One poll sends the first step. Dropping the future then has the same effect as a timeout.
    group(&nodes[0]).change_voters(&voters).now_or_never();
    POLL.assert("the second step on all nodes", async || {
        let status = group(&nodes[0]).status();
        let index = group(&nodes[0]).membership_index();
        status.voters == voters && !status.is_joint && nodes.iter().all(|node| group(node).membership_index() == index)
    })
    .await;

    nodes.remove(0).close().await;
    POLL.assert("a new leader", async || nodes.iter().any(|node| group(node).lease_read_index().is_some())).await;
    for node in nodes {
        node.close().await;
    }
}
