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

use crate::client::{Client, PATIENCE, Text, append};
use crate::node::Node;
use crate::several::{equal, joins, nodes, port, serves, three_votes, until};

/// Size (in bytes) and number of the messages that fill the node.
const LARGE: usize = 100_000;
const LARGE_COUNT: i64 = 300;

/// Random bytes that cannot be compressed.
fn noise(seed: i64) -> Vec<u8> {
    let mut state = seed.unsigned_abs().wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    (0..LARGE / 8).flat_map(|_| next()).collect()
}

/// Stores a message, and returns how long that took. Retries, because another node may lead for a moment.
async fn store(client: &mut Client, id: i64, payload: &[u8]) -> Duration {
    let began = Instant::now();
    loop {
        let stored = client.append(append(&[(&format!("g{}", id % 9), vec![Text::new(id, "ann", "", payload)])])).await.unwrap();
        match &stored[0].error {
            None => return began.elapsed(),
            Some(error) => assert!(error.code().retryable() && began.elapsed() < PATIENCE, "message {id}: {error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Sends messages until `stop`. The task returns their number, and the longest time that one of them took.
fn flow(socket: PathBuf, stop: CancellationToken) -> JoinHandle<(i64, Duration)> {
    tokio::spawn(async move {
        let mut client = Client::connect(&socket).await;
        let (mut id, mut longest) = (1_000_000, Duration::ZERO);
        while !stop.is_cancelled() {
            id += 1;
            longest = longest.max(store(&mut client, id, b"text").await);
        }
        (id - 1_000_000, longest)
    })
}

#[tokio::test]
async fn a_lost_node_is_replaced_while_messages_flow() {
    let folders: [TempDir; 4] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = port();
    let cut_soon = |config: Config| Config { raft: RaftOptions { purge_step_entries: 16, ..config.raft.clone() }, ..config };
    let first = Node::open_with(folders[0].path(), &cut_soon(serves(folders[0].path(), first_port))).await.unwrap();
    let mut client = Client::connect(&first.socket).await;
    for id in 1..=LARGE_COUNT {
        store(&mut client, id, &noise(id)).await;
    }
    until("logs that are too short for a new node", async || {
        let channels = first.engine().dispatch().shards.channels();
        channels.iter().all(|channel| channel.group().is_some_and(|group| group.status().purged.is_some_and(|purged| purged > 100)))
    })
    .await;
    let (stop, began) = (CancellationToken::new(), Instant::now());
    let flowing = flow(first.socket.clone(), stop.clone());
    let join = async |at: usize, id| Node::open_with(folders[at].path(), &joins(folders[at].path(), id, first_port)).await.unwrap();
    let (second, third) = (join(1, 1002).await, join(2, 1003).await);
    three_votes(&first).await;
    eprintln!("two nodes have their copies after {:?}", began.elapsed());

    third.close().await;
    let mut admin = NodesClient::new(wk_rpc::dial(&first.socket).await.unwrap());
    admin.remove(pb::RemoveRequest { node: 1003 }).await.unwrap();
    let began = Instant::now();
    let fourth = join(3, 1004).await;
    until("a new node in place of the lost one", async || {
        let all = nodes(&first).await.nodes;
        all.iter().map(|node| node.id).eq([1001, 1002, 1004]) && all.iter().all(|node| node.whole)
    })
    .await;
    three_votes(&first).await;
    eprintln!("the new one has its copies after {:?}", began.elapsed());
    stop.cancel();
    let (stored, longest) = flowing.await.unwrap();
    eprintln!("{stored} messages meanwhile, the slowest took {longest:?}");
    assert!(stored > 0);
    equal(&[&first, &second, &fourth]).await;
    for node in [fourth, second, first] {
        node.close().await;
    }
}
