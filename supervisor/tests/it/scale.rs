//! Tests of `wkctl scale` with a relative number.

use crate::node::{Node, Plan};

async fn workers(node: &Node) -> usize {
    node.status().await.instances.iter().filter(|i| i.name.starts_with("worker.push@")).count()
}

#[tokio::test]
async fn a_signed_number_adds_or_removes_workers() {
    let node = Plan::new("workers: {push: 3}").spawn();
    node.wait("ready", |s| s.overall == "ready").await;
    assert!(node.must_wkctl(&["scale", "worker.push=+2", "--dry-run"]).await.contains("worker.push: 3 → 5"));
    for (number, size) in [("+1", 4), ("-2", 2), ("+0", 2), ("+1", 3)] {
        let text = node.must_wkctl(&["scale", &format!("worker.push={number}")]).await;
        assert!(text.ends_with(&format!("worker.push has {size} workers\n")) && !text.contains("slot"), "{text}");
        assert_eq!(workers(&node).await, size, "{number}");
    }
    for _ in 0..2 {
        node.must_wkctl(&["scale", "worker.push=+1", "--key", "once"]).await;
        assert_eq!(workers(&node).await, 4, "a repeated command adds no second worker");
    }
    for (argument, code) in [("worker.push=-4", 64), ("worker.push=-9", 64), ("worker.push=+61", 64), ("api=+1", 64), ("push=+1", 4)] {
        node.must_wkctl_code(&["scale", argument], code).await;
    }
    assert_eq!(workers(&node).await, 4);
}
