//! A cluster with so many groups that their heartbeats take turns, and the controllers work with samples.

use tempfile::TempDir;
use wk_cluster::config::Config;
use wk_raft::MANY_GROUPS;

use crate::clustering::{
    POLL, first_node_config, free_port, joining_config, wait_for_equal_replicas, write_messages_to,
};
use crate::node::Node;

const SHARDS: u16 = 129;
const GROUPS: usize = 1 + 2 * SHARDS as usize;
const _: () = assert!(GROUPS > MANY_GROUPS);

#[tokio::test]
async fn nodes_join_and_all_groups_fail_over() {
    let dirs: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let port = free_port();
    let mut nodes = Vec::new();
    for (id, dir) in (1001..).zip(dirs.iter().map(TempDir::path)) {
        let config = if id == 1001 { first_node_config(dir, port) } else { joining_config(dir, id, port) };
        nodes.push(Node::open_with(dir, &Config { slot_groups: SHARDS, ..config }).await.unwrap());
    }
    let groups = |node: &Node| node.engine().dispatcher().shards.groups().list();
    POLL.assert("three voters in each group", async || {
        let members = nodes.iter().flat_map(groups).filter_map(|group| group.committed_members());
        members.filter(|members| members.voters.len() == 3).count() == 3 * GROUPS
    })
    .await;
    // Three voters are also reported in the first step of the change, which still needs the first node for a quorum.
    POLL.assert("the second step on all nodes", async || {
        nodes.iter().flat_map(groups).all(|group| !group.status().is_joint)
    })
    .await;
    write_messages_to(&[&nodes[0].socket, &nodes[1].socket, &nodes[2].socket], 1).await;

    nodes.remove(0).close().await;
    POLL.assert("a lease in each group", async || {
        nodes.iter().flat_map(groups).filter(|group| group.lease_read_index().is_some()).count() == GROUPS
    })
    .await;
    write_messages_to(&[&nodes[0].socket, &nodes[1].socket], 101).await;
    wait_for_equal_replicas(&[&nodes[0], &nodes[1]]).await;
    for node in nodes {
        node.close().await;
    }
}
