//! Tests nodes of a cluster that come back after losing data.

use std::fs;

use tempfile::TempDir;

use crate::clustering::{
    POLL, first_node_config, free_port, joining_config, list_nodes, replicated_rows, wait_for_equal_replicas,
    wait_for_three_voters, write_messages, write_messages_to,
};
use crate::node::Node;
use crate::upgrade;

#[tokio::test]
async fn node_recovers_lost_log_from_peers() {
    let dirs: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = free_port();
    let first = Node::open_with(dirs[0].path(), &first_node_config(dirs[0].path(), first_port)).await.unwrap();
    let second = Node::open_with(dirs[1].path(), &joining_config(dirs[1].path(), 1002, first_port)).await.unwrap();
    let config = joining_config(dirs[2].path(), 1003, first_port);
    let third = Node::open_with(dirs[2].path(), &config).await.unwrap();
    wait_for_three_voters(&first).await;
    write_messages(&first, 1_001).await;
    third.close().await;
    fs::remove_dir_all(&config.raft_dir).unwrap();
    write_messages(&first, 1_101).await;
    let third = Node::open_with(dirs[2].path(), &config).await.unwrap();
    wait_for_equal_replicas(&[&first, &second, &third]).await;
    POLL.assert("three nodes that count", async || {
        let all = list_nodes(&first).await.nodes;
        all.len() == 3 && all.iter().all(|node| node.has_all_replicas && node.waits_for.is_empty())
    })
    .await;
    for node in [third, second, first] {
        node.close().await;
    }
}

#[tokio::test]
async fn diverged_node_is_reset_from_snapshots() {
    let dirs: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = free_port();
    let configs = [
        first_node_config(dirs[0].path(), first_port),
        joining_config(dirs[1].path(), 1002, first_port),
        joining_config(dirs[2].path(), 1003, first_port),
    ];
    let open = async |index: usize| Node::open_with(dirs[index].path(), &configs[index]).await.unwrap();
    let first = open(0).await;
    let second = open(1).await;
    let third = open(2).await;
    wait_for_three_voters(&first).await;
    write_messages(&first, 1_001).await;
    wait_for_equal_replicas(&[&first, &second, &third]).await;
    second.close().await;
    let old_disk = tempfile::tempdir().unwrap();
    for dir in ["cluster", "raft"] {
        upgrade::copy_dir(&dirs[1].path().join(dir), &old_disk.path().join(dir));
    }
    let second = open(1).await;
    third.close().await;
    write_messages(&first, 1_101).await;
    wait_for_equal_replicas(&[&first, &second]).await;
    second.close().await;
    first.close().await;
    for dir in ["cluster", "raft"] {
        fs::remove_dir_all(dirs[1].path().join(dir)).unwrap();
        upgrade::copy_dir(&old_disk.path().join(dir), &dirs[1].path().join(dir));
    }

    // The first node stays down. It is the only one that has the entries which the other two lack.
    let (second, third) = tokio::join!(open(1), open(2));
    POLL.assert("another node that serves", async || list_nodes(&second).await.serving_node != 1001).await;
    let serving_node = if list_nodes(&second).await.serving_node == 1002 { &second } else { &third };
    write_messages_to(&[&second.socket, &third.socket], 1_201).await;

    let mut first = open(0).await;
    let has_diverged = |node: &Node| node.engine().dispatcher().shards.groups().any_diverged();
    POLL.assert("the difference is found", async || has_diverged(&first)).await;
    // Do what the daemon does: mark the diverged groups for a reset and restart, until there are none.
    while has_diverged(&first) {
        first.engine().dispatcher().shards.groups().mark_diverged_for_reset(77).await.unwrap();
        first.close().await;
        first = open(0).await;
        let is_in_sync = || replicated_rows(first.engine().db()) == replicated_rows(serving_node.engine().db());
        POLL.assert("a replica like that of the others", async || has_diverged(&first) || is_in_sync()).await;
    }
    wait_for_equal_replicas(&[&first, &second, &third]).await;
    POLL.assert("three nodes that count", async || {
        list_nodes(serving_node).await.nodes.iter().all(|node| node.has_all_replicas)
    })
    .await;
    let groups = first.engine().dispatcher().shards.groups().list();
    assert!(groups.iter().any(|group| group.diverged_at_ms() == Some(77)));
    drop(groups);
    // Clients see the loss as a restore, whichever node serves.
    POLL.assert("a new epoch of the messages", async || {
        [&first, &second, &third].iter().all(|node| {
            let shards = &node.engine().dispatcher().shards;
            shards.refresh_content_epoch().unwrap();
            shards.content_epoch() == 78
        })
    })
    .await;
    wait_for_equal_replicas(&[&first, &second, &third]).await;
    for node in [first, second, third] {
        node.close().await;
    }
}
