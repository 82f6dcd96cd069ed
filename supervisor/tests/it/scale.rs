//! Tests of `wkctl scale` with a relative number.

use crate::harness::{NodeBuilder, TestNode};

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
        assert!(text.ends_with(&format!("worker.push has {size} workers\n")) && !text.contains("slot"), "{text}");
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
