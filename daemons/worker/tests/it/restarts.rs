//! Tests workers that crash or stop gracefully, and then start again.

use wk_link::outbox::Window;
use wk_rpc::Op;
use wk_testkit::eventually;
use wk_testkit::fake_cluster::Interception;
use wk_types::{ChannelType, Pool, Reason};

use crate::fake_gateway::{Ack, Client};
use crate::node::{RAFT_GROUPS, TestNode};

const PERSON: ChannelType = ChannelType::PERSON;

async fn start() -> (TestNode, Client, Client) {
    let node = TestNode::start(Window::default(), |_| {}).await;
    let u1 = node.gateway.login(1, "u1", "d").await.unwrap();
    let u2 = node.gateway.login(2, "u2", "d").await.unwrap();
    (node, u1, u2)
}

/// Checks that all messages `1..=last` are acknowledged, stored once and in order, and received at least once. Their
/// first deliveries must be in order.
async fn assert_all_delivered(node: &TestNode, to: &Client, last: i64) {
    for id in 1..=last {
        assert_eq!(
            node.gateway.wait_ack(id).await,
            Ack { stored_id: id, seq: u64::try_from(id).unwrap(), reason: Reason::SUCCESS }
        );
    }
    assert_eq!(node.cluster.message_ids("u2@u1", 1), (1..=last).collect::<Vec<_>>());
    let first_deliveries = eventually(|| {
        let mut ids = Vec::new();
        for (recv, _) in node.gateway.received(to) {
            if !ids.contains(&recv.message_id) {
                ids.push(recv.message_id);
            }
        }
        (ids.len() == usize::try_from(last).unwrap()).then_some(ids)
    })
    .await;
    assert_eq!(first_deliveries, (1..=last).collect::<Vec<_>>());
}

fn send(node: &TestNode, from: &Client, ids: std::ops::RangeInclusive<i64>) {
    for id in ids {
        node.gateway.send(from, id, ("u2", PERSON), 2, format!("m{id}").as_bytes());
    }
}

async fn run_crash_scenario(pool: Pool) {
    let (mut node, u1, u2) = start().await;
    send(&node, &u1, 1..=30);
    node.gateway.wait_ack(10).await;
    node.kill(pool);
    send(&node, &u1, 31..=60);
    node.spawn(pool);
    send(&node, &u1, 61..=70);
    assert_all_delivered(&node, &u2, 70).await;
}

#[tokio::test]
async fn user_worker_crash_loses_nothing() {
    run_crash_scenario(Pool::User).await;
}

#[tokio::test]
async fn channel_worker_crash_loses_nothing() {
    run_crash_scenario(Pool::Channel).await;
}

#[tokio::test]
async fn push_worker_crash_loses_nothing() {
    run_crash_scenario(Pool::Push).await;
}

#[tokio::test]
async fn message_is_delivered_after_crash_before_append_reply() {
    let (mut node, u1, u2) = start().await;
    node.cluster.intercept(|op| if matches!(op, Op::Append(_)) { Interception::LoseReply } else { Interception::Pass });
    send(&node, &u1, 1..=1);
    eventually(|| (node.cluster.message_ids("u2@u1", 1).len() == 1).then_some(())).await;
    node.kill(Pool::Channel);
    node.cluster.intercept(|_| Interception::Pass);
    node.spawn(Pool::Channel);
    assert_all_delivered(&node, &u2, 1).await;
}

#[tokio::test]
async fn journal_is_replayed_after_push_and_channel_crash() {
    let (mut node, u1, u2) = start().await;
    let other = node.gateway.login(3, "u1", "d2").await.unwrap();
    node.kill(Pool::Push);
    send(&node, &u1, 1..=5);
    for id in 1..=5 {
        node.gateway.wait_ack(id).await;
    }
    // The channel worker crashes with undelivered messages. Only the journal still has them.
    node.kill(Pool::Channel);
    node.spawn(Pool::Channel);
    node.spawn(Pool::Push);
    assert_all_delivered(&node, &u2, 5).await;
    // A second device of the sender gets them, the connection that sent them does not.
    assert_all_delivered(&node, &other, 5).await;
    assert_eq!(node.gateway.received(&u1).len(), 0, "the sending connection got its own messages back");
}

#[tokio::test]
async fn drain_delivers_everything_and_saves_cursors() {
    let (mut node, u1, u2) = start().await;
    send(&node, &u1, 1..=50);
    node.gateway.wait_ack(1).await;
    node.stop(Pool::Channel).await;
    node.spawn(Pool::Channel);
    assert_all_delivered(&node, &u2, 50).await;
    node.stop(Pool::Channel).await;
    let bucket = wk_types::Bucket::for_key("u2@u1").index();
    let group = u32::from(bucket) % RAFT_GROUPS;
    let last = node.cluster.last_journal_index(group).unwrap();
    assert!(node.cluster.cursor("dispatch", group, bucket.into()).unwrap() >= last);
}
