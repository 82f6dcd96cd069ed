//! Tests adding and replacing nodes under load. Each new node must get all data, even if there is a lot.
#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::path::PathBuf;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use wk_cluster::config::Config;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_raft::RaftOptions;

use crate::client::{Client, TIMEOUT, TestMessage, append_request};
use crate::clustering::{
    POLL, first_node_config, free_port, joining_config, list_nodes, wait_for_equal_replicas, wait_for_three_voters,
};
use crate::node::Node;

/// Size (in bytes) and number of the messages that fill the node.
const LARGE_MESSAGE_BYTES: usize = 100_000;
const LARGE_MESSAGE_COUNT: i64 = 300;

/// Random bytes that cannot be compressed.
fn random_payload(seed: i64) -> Vec<u8> {
    let mut state = seed.unsigned_abs().wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    (0..LARGE_MESSAGE_BYTES / 8).flat_map(|_| next()).collect()
}

/// Stores a message, and returns how long that took. Retries, because another node may lead for a moment.
async fn store_with_retry(client: &mut Client, id: i64, payload: &[u8]) -> Duration {
    let started = Instant::now();
    loop {
        let stored = client
            .append(append_request(&[(&format!("g{}", id % 9), vec![TestMessage::new(id, "ann", "", payload)])]))
            .await
            .unwrap();
        match &stored[0].error {
            None => return started.elapsed(),
            Some(error) => {
                assert!(error.code().is_retryable(), "message {id}: {error:?}");
                assert!(started.elapsed() < TIMEOUT, "message {id}: {error:?}");
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Sends messages until `stop`. The task returns their number, and the longest time that one of them took.
fn spawn_load(socket: PathBuf, stop: CancellationToken) -> JoinHandle<(i64, Duration)> {
    tokio::spawn(async move {
        let mut client = Client::connect(&socket).await;
        let mut id = 1_000_000;
        let mut longest = Duration::ZERO;
        while !stop.is_cancelled() {
            id += 1;
            longest = longest.max(store_with_retry(&mut client, id, b"text").await);
        }
        (id - 1_000_000, longest)
    })
}

#[tokio::test]
async fn lost_node_is_replaced_under_load() {
    let dirs: [TempDir; 4] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = free_port();
    let purge_early =
        |config: Config| Config { raft: RaftOptions { purge_step_entries: 16, ..config.raft.clone() }, ..config };
    let first =
        Node::open_with(dirs[0].path(), &purge_early(first_node_config(dirs[0].path(), first_port))).await.unwrap();
    let mut client = Client::connect(&first.socket).await;
    for id in 1..=LARGE_MESSAGE_COUNT {
        store_with_retry(&mut client, id, &random_payload(id)).await;
    }
    POLL.assert("logs that are too short for a new node", async || {
        let channels = first.engine().dispatcher().shards.channel_groups();
        channels.iter().all(|channel| {
            channel.raft_group().is_some_and(|group| group.status().purged.is_some_and(|purged| purged > 100))
        })
    })
    .await;
    let stop = CancellationToken::new();
    let started = Instant::now();
    let load = spawn_load(first.socket.clone(), stop.clone());
    let join = async |index: usize, id| {
        Node::open_with(dirs[index].path(), &joining_config(dirs[index].path(), id, first_port)).await.unwrap()
    };
    let second = join(1, 1002).await;
    let third = join(2, 1003).await;
    wait_for_three_voters(&first).await;
    eprintln!("two nodes have their replicas after {:?}", started.elapsed());

    third.close().await;
    let mut admin = NodesClient::new(wk_rpc::dial(&first.socket).await.unwrap());
    admin.remove(pb::RemoveRequest { node: 1003, ..Default::default() }).await.unwrap();
    let started = Instant::now();
    let fourth = join(3, 1004).await;
    POLL.assert("a new node in place of the lost one", async || {
        let all = list_nodes(&first).await.nodes;
        all.iter().map(|node| node.id).eq([1001, 1002, 1004]) && all.iter().all(|node| node.has_all_replicas)
    })
    .await;
    wait_for_three_voters(&first).await;
    eprintln!("the new one has its replicas after {:?}", started.elapsed());
    stop.cancel();
    let (stored, longest) = load.await.unwrap();
    eprintln!("{stored} messages meanwhile, the slowest took {longest:?}");
    assert!(stored > 0);
    wait_for_equal_replicas(&[&first, &second, &fourth]).await;
    for node in [fourth, second, first] {
        node.close().await;
    }
}
