//! Tests clusters in which the disk of one node is full.

use tempfile::TempDir;
use wk_cluster::config::Config;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{DrainRequest, NodeState};
use wk_types::NodeId;

use crate::client::{Client, TestMessage, append_request};
use crate::clustering::{
    POLL, first_node_config, free_port, joining_config, list_nodes, wait_for_equal_replicas, wait_for_serving_node,
    write_messages, write_messages_to,
};
use crate::node::Node;

#[tokio::test]
async fn node_without_space_for_snapshot_reports_it_and_recovers() {
    let dirs: [TempDir; 2] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = free_port();
    let config = first_node_config(dirs[0].path(), first_port);
    let first = Node::open_with(dirs[0].path(), &config).await.unwrap();
    let mut client = Client::connect(&first.socket).await;
    // Store enough data that a snapshot has to be staged on disk.
    for id in 1..=400 {
        assert_eq!(
            client.append(append_request(&[("g", vec![TestMessage::new(id, "ann", "", &[7; 30_000])])])).await.unwrap()
                [0]
            .error,
            None
        );
    }
    // The stop purges the beginning of the log, so a new node needs a snapshot.
    first.close().await;
    let first = Node::open_with(dirs[0].path(), &config).await.unwrap();

    let join_config = joining_config(dirs[1].path(), 1002, first_port);
    let full_disk_config = Config { disk_reserve_bytes: u64::MAX, ..join_config.clone() };
    let second = Node::open_with(dirs[1].path(), &full_disk_config).await.unwrap();
    let state =
        async || -> Option<NodeState> { list_nodes(&first).await.nodes.into_iter().find(|node| node.id == 1002) };
    POLL.assert("a reason for operators", async || {
        state().await.is_some_and(|node| {
            node.waits_for
                .iter()
                .any(|reason| reason.contains("no space for its replicas") && reason.contains("storage.diskReserve"))
        })
    })
    .await;
    assert!(state().await.is_some_and(|node| !node.has_all_replicas));
    let data_files = std::fs::read_dir(dirs[1].path().join("cluster/data")).unwrap();
    assert!(
        !data_files.flatten().any(|file| file.file_name().to_string_lossy().starts_with("copy-")),
        "files of the copy stay"
    );

    second.close().await;
    let second = Node::open_with(dirs[1].path(), &join_config).await.unwrap();
    POLL.assert("complete replicas", async || {
        state().await.is_some_and(|node| node.has_all_replicas && node.waits_for.is_empty())
    })
    .await;
    for node in [second, first] {
        node.close().await;
    }
}

#[tokio::test]
async fn full_disk_triggers_failover() {
    let dirs: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = free_port();
    let full_disk_config = Config { disk_reserve_bytes: u64::MAX, ..first_node_config(dirs[0].path(), first_port) };
    let first = Node::open_with(dirs[0].path(), &full_disk_config).await.unwrap();
    let second = Node::open_with(dirs[1].path(), &joining_config(dirs[1].path(), 1002, first_port)).await.unwrap();
    let mut client = Client::connect(&first.socket).await;
    let is_refused =
        async || client.append(append_request(&[("g", vec![TestMessage::new(1, "ann", "", b"text")])])).await.is_err();
    POLL.assert("a full disk", is_refused).await;
    assert_eq!(list_nodes(&second).await.serving_node, 1001, "no other node can serve yet");
    let third = Node::open_with(dirs[2].path(), &joining_config(dirs[2].path(), 1003, first_port)).await.unwrap();

    POLL.assert("a node that has room serves", async || list_nodes(&third).await.serving_node != 1001).await;
    wait_for_serving_node(&[&second, &third]).await;
    write_messages_to(&[&second.socket, &third.socket], 1).await;
    let peer_state = third.engine().reconciler().unwrap().links().peer_status(NodeId(1001)).last_state.unwrap();
    assert!(peer_state.cannot_store.contains("nearly full"), "{}", peer_state.cannot_store);

    // When the serving node is drained, the node with the full disk must not take over.
    let mut nodes_client = NodesClient::new(wk_rpc::dial(&second.socket).await.unwrap());
    let serving_node = list_nodes(&second).await.serving_node;
    nodes_client.drain(DrainRequest { node: serving_node, drained: true }).await.unwrap();
    POLL.assert("the last node with room serves", async || {
        ![serving_node, 1001].contains(&list_nodes(&second).await.serving_node)
    })
    .await;
    write_messages(wait_for_serving_node(&[&second, &third]).await, 101).await;
    wait_for_equal_replicas(&[&first, &second, &third]).await;
    for node in [third, second, first] {
        node.close().await;
    }
}
