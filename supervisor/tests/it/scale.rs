//! Tests of `wkctl scale` with a relative number, with several pools, and with a range.

use crate::harness::{NodeBuilder, TestNode, edit_config};

async fn push_worker_count(node: &TestNode) -> usize {
    node.status().await.instances.iter().filter(|i| i.name.starts_with("worker.push@")).count()
}

#[tokio::test]
async fn signed_number_adds_or_removes_workers() {
    let node = NodeBuilder::new("workers: {push: 3}").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert!(node.wkctl_ok(&["scale", "worker.push=+2", "--dry-run"]).await.contains("worker.push: 3 → 5"));
    for (number, size) in [("+1", 4), ("-2", 2), ("+0", 2), ("+1", 3)] {
        let text = node.wkctl_ok(&["scale", &format!("worker.push={number}")]).await;
        assert!(text.ends_with(&format!("worker.push has {size} workers\n")), "{text}");
        assert!(!text.contains("slot"), "{text}");
        assert_eq!(push_worker_count(&node).await, size, "{number}");
    }
    for _ in 0..2 {
        node.wkctl_ok(&["scale", "worker.push=+1", "--key", "once"]).await;
        assert_eq!(push_worker_count(&node).await, 4, "a repeated command adds no second worker");
    }
    for (argument, code) in
        [("worker.push=-4", 64), ("worker.push=-9", 64), ("worker.push=+61", 64), ("api=+1", 64), ("push=+1", 4)]
    {
        node.wkctl_expect_code(&["scale", argument], code).await;
    }
    assert_eq!(push_worker_count(&node).await, 4);
}

#[tokio::test]
async fn several_pools_are_scaled_once_for_each_key() {
    let node = TestNode::start().await;
    for (change, instances) in [("+1", 9), ("+1", 9), ("-1", 7), ("-1", 7)] {
        let pools = ["worker.push", "worker.user"].map(|pool| format!("{pool}={change}"));
        node.wkctl_ok(&["scale", &pools[0], &pools[1], &format!("--key={change}")]).await;
        assert_eq!(node.status().await.instances.len(), instances, "{change}");
    }
    let text = node.wkctl_ok(&["scale", "worker.push=3,worker.channel=2"]).await;
    assert!(text.contains("worker.push has 3 workers\n"), "{text}");
    assert!(text.ends_with("worker.channel has 2 workers\n"), "{text}");
}

#[tokio::test]
async fn mistake_in_one_pool_changes_no_pool() {
    let node = TestNode::start().await;
    for (second, code) in [("worker.usr=2", 4), ("worker.user=0", 64), ("api=2", 64), ("worker.push=3", 64)] {
        node.wkctl_expect_code(&["scale", "worker.push=2", second], code).await;
        assert_eq!(push_worker_count(&node).await, 1, "{second}");
    }
}

#[tokio::test]
async fn override_of_a_range_survives_the_supervisor_and_ends_with_a_new_range() {
    let mut node = NodeBuilder::new("workers: {user: 1, channel: 1, push: {min: 2, max: 3}}").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert_eq!(push_worker_count(&node).await, 2);
    // Even the minimum is an override, because it keeps the pool from growing.
    node.wkctl_ok(&["scale", "worker.push=2"]).await;
    node.wait_for_status("the override", |s| s.overrides.len() == 1).await;
    node.kill_and_respawn_supervisor().await;
    let status =
        node.wait_for_status("adopted", |s| s.overall == "ready" && s.instances.iter().all(|i| i.adopted)).await;
    assert_eq!(status.overrides.len(), 1);

    edit_config(&node, "min: 2, max: 3", "min: 5, max: 4");
    node.wkctl_expect_code(&["reload"], 78).await;
    edit_config(&node, "min: 5", "min: 3");
    node.wkctl_ok(&["reload"]).await;
    let status = node.wait_for_status("the new range", |s| s.ranges[0].min == 3 && s.overall == "ready").await;
    assert_eq!(status.overrides, []);
    assert_eq!(push_worker_count(&node).await, 3);

    node.wkctl_ok(&["scale", "worker.push=1"]).await;
    assert!(node.wkctl_ok(&["scale", "worker.push=auto"]).await.ends_with("worker.push has 3 workers\n"));
}

#[tokio::test]
async fn override_from_before_the_default_range_stays() {
    let mut node = TestNode::start().await;
    node.wkctl_ok(&["stop", "--supervisor"]).await;
    node.wait_for_exit().await;
    let overrides = r#"{"worker.push":{"slots":5,"configured":1}}"#;
    std::fs::write(node.dir().join("data/supervisor/overrides.json"), overrides).unwrap();
    node.spawn_supervisor();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert_eq!(push_worker_count(&node).await, 5);
}
