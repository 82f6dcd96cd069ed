//! Tests nodes of a cluster that come back after losing data.

use std::fs;

use tempfile::TempDir;

use crate::node::Node;
use crate::release;
use crate::several::{equal, joins, nodes, port, rows, serves, three_votes, until, write};

#[tokio::test]
async fn a_node_of_several_that_has_lost_its_log_gets_it_from_the_others() {
    let folders: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = port();
    let first = Node::open_with(folders[0].path(), &serves(folders[0].path(), first_port)).await.unwrap();
    let second = Node::open_with(folders[1].path(), &joins(folders[1].path(), 1002, first_port)).await.unwrap();
    let config = joins(folders[2].path(), 1003, first_port);
    let third = Node::open_with(folders[2].path(), &config).await.unwrap();
    three_votes(&first).await;
    write(&first, 1_001).await;
    third.close().await;
    fs::remove_dir_all(&config.raft_folder).unwrap();
    write(&first, 1_101).await;
    let third = Node::open_with(folders[2].path(), &config).await.unwrap();
    equal(&[&first, &second, &third]).await;
    until("three nodes that count", async || {
        let all = nodes(&first).await.nodes;
        all.len() == 3 && all.iter().all(|node| node.whole && node.waits_for.is_empty())
    })
    .await;
    for node in [third, second, first] {
        node.close().await;
    }
}

#[tokio::test]
async fn a_node_with_more_than_the_others_have_left_takes_their_copies() {
    let folders: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = port();
    let configs =
        [serves(folders[0].path(), first_port), joins(folders[1].path(), 1002, first_port), joins(folders[2].path(), 1003, first_port)];
    let open = async |at: usize| Node::open_with(folders[at].path(), &configs[at]).await.unwrap();
    let first = open(0).await;
    let second = open(1).await;
    let third = open(2).await;
    three_votes(&first).await;
    write(&first, 1_001).await;
    equal(&[&first, &second, &third]).await;
    second.close().await;
    let old = tempfile::tempdir().unwrap();
    for folder in ["cluster", "raft"] {
        release::copy(&folders[1].path().join(folder), &old.path().join(folder));
    }
    let second = open(1).await;
    third.close().await;
    write(&first, 1_101).await;
    equal(&[&first, &second]).await;
    second.close().await;
    first.close().await;
    for folder in ["cluster", "raft"] {
        fs::remove_dir_all(folders[1].path().join(folder)).unwrap();
        release::copy(&old.path().join(folder), &folders[1].path().join(folder));
    }

    // The first node stays down. It is the only one that has the entries which the other two lack.
    let (second, third) = tokio::join!(open(1), open(2));
    until("another node that serves", async || nodes(&second).await.home != 1001).await;
    let home = if nodes(&second).await.home == 1002 { &second } else { &third };
    write(home, 1_201).await;

    let mut first = open(0).await;
    let differs = |node: &Node| node.engine().dispatch().shards.groups().any_differs();
    until("the difference is found", async || differs(&first)).await;
    // Do what the daemon does: give up the groups that differ and restart, until no group differs.
    while differs(&first) {
        first.engine().dispatch().shards.groups().give_up(77).await.unwrap();
        first.close().await;
        first = open(0).await;
        let same = || rows(first.engine().db()) == rows(home.engine().db());
        until("a copy like that of the others", async || differs(&first) || same()).await;
    }
    equal(&[&first, &second, &third]).await;
    until("three nodes that count", async || nodes(home).await.nodes.iter().all(|node| node.whole)).await;
    let groups = first.engine().dispatch().shards.groups().list();
    assert!(groups.iter().any(|group| group.lost_ms() == Some(77)));
    drop(groups);
    // Clients see the loss as a restore, whichever node serves.
    until("a new epoch of the messages", async || {
        [&first, &second, &third].iter().all(|node| {
            let shards = &node.engine().dispatch().shards;
            shards.read_epoch().unwrap();
            shards.content_epoch() == 78
        })
    })
    .await;
    equal(&[&first, &second, &third]).await;
    for node in [first, second, third] {
        node.close().await;
    }
}
