//! Tests folders of 0.7.0. Their groups `old` and `older` each have the messages `plain` and `lasting`. The folder that
//! ran without `retention.enforceExpire` also has `expired` between them.

use std::path::Path;

use anyhow::Context as _;
use wk_config::ProtectionRecord;
use wk_os::clock::unix_ms;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions, OLD_DATA_CONFIG};
use wk_testkit::poll::Poller;

use super::{send, texts, wait_history};

const GROUPS: [&str; 2] = ["old", "older"];

fn options(more_yaml: &str) -> NodeOptions {
    let cluster = "cluster: {nodeId: 1001, addr: 'tcp://127.0.0.1:0', slotGroupCount: 2}";
    NodeOptions { extra_yaml: format!("{OLD_DATA_CONFIG}mode: test\n{cluster}\n{more_yaml}") }
}

async fn start(sample: &str, options: &NodeOptions) -> anyhow::Result<Node> {
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cluster/testdata/folder");
    Node::start_with_data(&samples.join(sample), options, &[]).await
}

async fn back_up(node: &Node, file: &Path) -> anyhow::Result<()> {
    node.wkctl_ok(&["backup", file.to_str().context("a path")?]).await.map(drop)
}

/// Checks that a new message expires in each group, and that these stay. Their deadlines come first in the index.
async fn assert_only_new_messages_expire(api: &Api, kept: &[&str]) -> anyhow::Result<()> {
    for group in GROUPS {
        assert_eq!(send(api, group, &format!("new {}", unix_ms()), 1).await?["reason"], 1);
    }
    for group in GROUPS {
        wait_history(api, group, kept).await?;
    }
    Ok(())
}

#[tokio::test]
async fn upgrade_and_restore_keep_messages_whose_expire_had_no_effect() -> anyhow::Result<()> {
    // Somebody has changed `false` to `true`, because the upgrade has refused it.
    let options = options("retention: {enforceExpire: true}");
    let mut node = start("v2-features-11", &options).await?;
    let api = node.api().await?;
    for group in GROUPS {
        send(&api, group, "before the raise", 1).await?;
    }
    let expired_ms = unix_ms() + 2_000;
    Poller::DEFAULT.until_true("the deadline", async || Ok(unix_ms() > expired_ms)).await?;
    let kept = ["plain", "expired", "lasting", "before the raise"];
    assert_eq!(texts(&api.history("ben", "old", 2).await?), kept);
    let dir = tempfile::tempdir()?;
    let backup = dir.path().join("backup.tar");
    back_up(&node, &backup).await?;

    node.wkctl_ok(&["nodes", "upgrade"]).await?;
    assert_only_new_messages_expire(&api, &kept).await?;
    node.kill_all().await?;
    node.restart().await?;
    assert_only_new_messages_expire(&node.api().await?, &kept).await?;
    node.stop().await?;

    let restored = Node::start_restored(&[&backup], &options).await?;
    assert_only_new_messages_expire(&restored.api().await?, &kept).await
}

#[tokio::test]
async fn messages_of_a_node_that_enforced_expire_still_disappear() -> anyhow::Result<()> {
    // The key was removed for the upgrade.
    let mut node = start("v2-features-11-expiry", &options("")).await?;
    let api = node.api().await?;
    let kept = ["plain", "lasting"];
    assert_only_new_messages_expire(&api, &kept).await?;

    send(&api, "old", "before the raise", 3).await?;
    let dir = tempfile::tempdir()?;
    let backup = dir.path().join("backup.tar");
    back_up(&node, &backup).await?;
    node.wkctl_ok(&["nodes", "upgrade"]).await?;
    assert_only_new_messages_expire(&api, &kept).await?;
    node.stop().await?;

    let restored = Node::start_restored(&[&backup], &options("")).await?;
    assert_only_new_messages_expire(&restored.api().await?, &kept).await
}

/// A node that joins with the key in its file has such a record.
#[tokio::test]
async fn wrong_record_deletes_no_message() -> anyhow::Result<()> {
    let mut node = start("v2-features-11", &options("")).await?;
    node.stop().await?;
    ProtectionRecord { enforced_expire: true, ..Default::default() }.write(&node.dir().join("data"))?;
    node.restart().await?;
    let api = node.api().await?;
    for group in GROUPS {
        send(&api, group, "before the raise", 1).await?;
    }
    let expired_ms = unix_ms() + 2_000;
    Poller::DEFAULT.until_true("the deadline", async || Ok(unix_ms() > expired_ms)).await?;
    node.wkctl_ok(&["nodes", "upgrade"]).await?;
    assert_only_new_messages_expire(&api, &["plain", "expired", "lasting", "before the raise"]).await
}
