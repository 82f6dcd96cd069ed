//! Tests clusters in which the disk of one node is full.

use tempfile::TempDir;
use wk_cluster::config::Config;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{DrainRequest, NodeState};
use wk_types::NodeId;

use crate::client::{Client, Text, append};
use crate::node::Node;
use crate::several::{equal, joins, nodes, port, serves, serving, until, write};

#[tokio::test]
async fn a_node_without_room_for_its_copies_says_so_and_goes_on() {
    let folders: [TempDir; 2] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = port();
    let config = serves(folders[0].path(), first_port);
    let first = Node::open_with(folders[0].path(), &config).await.unwrap();
    let mut client = Client::connect(&first.socket).await;
    // Store enough data that a snapshot has to be staged on disk.
    for id in 1..=400 {
        assert_eq!(client.append(append(&[("g", vec![Text::new(id, "ann", "", &[7; 30_000])])])).await.unwrap()[0].error, None);
    }
    // The stop purges the beginning of the log, so a new node needs a snapshot.
    first.close().await;
    let first = Node::open_with(folders[0].path(), &config).await.unwrap();

    let joins = joins(folders[1].path(), 1002, first_port);
    let full = Config { disk_reserve_bytes: u64::MAX, ..joins.clone() };
    let second = Node::open_with(folders[1].path(), &full).await.unwrap();
    let state = async || -> Option<NodeState> { nodes(&first).await.nodes.into_iter().find(|node| node.id == 1002) };
    until("a reason for operators", async || {
        state().await.is_some_and(|node| {
            node.waits_for.iter().any(|why| why.contains("no room for its copies") && why.contains("storage.diskReserve"))
        })
    })
    .await;
    assert!(state().await.is_some_and(|node| !node.whole));
    let copies = std::fs::read_dir(folders[1].path().join("cluster/data")).unwrap();
    assert!(!copies.flatten().any(|file| file.file_name().to_string_lossy().starts_with("copy-")), "files of the copy stay");

    second.close().await;
    let second = Node::open_with(folders[1].path(), &joins).await.unwrap();
    until("a whole copy", async || state().await.is_some_and(|node| node.whole && node.waits_for.is_empty())).await;
    for node in [second, first] {
        node.close().await;
    }
}

#[tokio::test]
async fn a_node_whose_disk_is_full_lets_another_one_serve() {
    let folders: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = port();
    let full = Config { disk_reserve_bytes: u64::MAX, ..serves(folders[0].path(), first_port) };
    let first = Node::open_with(folders[0].path(), &full).await.unwrap();
    let second = Node::open_with(folders[1].path(), &joins(folders[1].path(), 1002, first_port)).await.unwrap();
    let mut client = Client::connect(&first.socket).await;
    let refused = async || client.append(append(&[("g", vec![Text::new(1, "ann", "", b"text")])])).await.is_err();
    until("a full disk", refused).await;
    assert_eq!(nodes(&second).await.home, 1001, "no other node can serve yet");
    let third = Node::open_with(folders[2].path(), &joins(folders[2].path(), 1003, first_port)).await.unwrap();

    until("a node that has room serves", async || nodes(&third).await.home != 1001).await;
    write(serving(&[&second, &third]).await, 1).await;
    let said = third.engine().steward().unwrap().links().seen(NodeId(1001)).said.unwrap();
    assert!(said.cannot_store.contains("nearly full"), "{}", said.cannot_store);

    // When the serving node is drained, the node with the full disk must not take over.
    let mut service = NodesClient::new(wk_rpc::dial(&second.socket).await.unwrap());
    let home = nodes(&second).await.home;
    service.drain(DrainRequest { node: home, drained: true }).await.unwrap();
    until("the last node with room serves", async || ![home, 1001].contains(&nodes(&second).await.home)).await;
    write(serving(&[&second, &third]).await, 101).await;
    equal(&[&first, &second, &third]).await;
    for node in [third, second, first] {
        node.close().await;
    }
}
