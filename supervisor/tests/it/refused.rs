//! Tests of an invalid configuration while daemons are running. The daemons must never be left without a supervisor (catalogue rows 40, 52 and 71).

use std::process::Stdio;

use tokio::process::Command;
use wk_proto::supervisor::v1::Snapshot;

use crate::node::{Node, Plan, edit};

fn lives(status: &Snapshot) -> Vec<(String, u32, u64)> {
    status.instances.iter().map(|i| (i.name.clone(), i.pid, i.generation)).collect()
}

async fn ready(node: &Node) -> Snapshot {
    node.wait("ready", |s| s.overall == "ready").await
}

/// Waits until the node is ready under a new supervisor.
async fn succeeded(node: &Node, before: &Snapshot) -> Snapshot {
    node.wait("taken over", |s| s.overall == "ready" && s.supervisor_pid != before.supervisor_pid).await
}

#[tokio::test]
async fn row_52_a_refused_configuration_leaves_the_old_supervisor_going_on() {
    let node = Plan::new("connIdleTime: 90s").spawn();
    let before = ready(&node).await;
    edit(&node, "90s", "ninety");
    let output = node.wkctl(&["reexec"]).await;
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.code() == Some(78) && said.contains("connIdleTime") && said.contains("the old supervisor goes on"), "{output:?}");
    assert_eq!(lives(&ready(&node).await), lives(&before));
    node.must_wkctl(&["restart", "worker.user"]).await;
    // A changed node id only takes effect in a new supervisor process. After `wkctl reexec`, the supervisor still finds its daemons in
    // their old folder.
    let before = ready(&node).await;
    edit(&node, "connIdleTime: ninety", "cluster:\n  nodeId: 1002");
    node.must_wkctl(&["reexec"]).await;
    let after = ready(&node).await;
    assert_eq!((lives(&after), after.waiting_keys), (lives(&before), vec!["cluster.nodeId".to_owned()]));
}

#[tokio::test]
async fn row_40_a_refused_configuration_does_not_keep_a_successor_from_its_daemons() {
    let mut node = Plan::new("connIdleTime: 90s").spawn();
    let first = ready(&node).await;
    edit(&node, "connIdleTime: 90s", "connIdleTime: [");
    node.replace_killed_supervisor().await;
    let second = succeeded(&node, &first).await;
    assert_eq!(lives(&second), lives(&first), "{}", node.out());
    node.said("the previous configuration stays in use").await;
    let refused = node.out().lines().filter(|l| l.contains("configuration refused") && l.contains("wkctl reload")).count();
    assert_eq!(refused, 1, "{}", node.out());
    assert!(first.config_refused.is_empty() && second.config_refused.contains("wkctl reload"), "{second:?}");
    let shown = String::from_utf8(node.wkctl(&["status"]).await.stdout).unwrap();
    assert!(shown.contains("configuration refused") && shown.contains("correct it, then `wkctl reload`"), "{shown}");
    assert_eq!(node.wkctl(&["reload"]).await.status.code(), Some(78), "still bad");
    assert_eq!(node.status().await.config_refused, second.config_refused);
    edit(&node, "connIdleTime: [", "cluster:\n  nodeId: 1002");
    let text = node.must_wkctl(&["reload"]).await;
    assert!(text.contains("with the next start of the supervisor: cluster.nodeId"), "{text}");
    assert_eq!(node.status().await.config_refused, "", "a good file was taken");
    // A new supervisor keeps the old node id while daemons are running. With the new id it would start a second node beside them.
    node.replace_killed_supervisor().await;
    let third = succeeded(&node, &second).await;
    assert_eq!((lives(&third), third.waiting_keys), (lives(&first), vec!["cluster.nodeId".to_owned()]));
}

#[tokio::test]
async fn a_refused_configuration_does_not_keep_reap_from_what_is_left() {
    let mut node = Plan::new("connIdleTime: 90s").spawn();
    ready(&node).await;
    edit(&node, "90s", "ninety");
    node.kill_supervisor().await;
    let mut command = Command::new(env!("CARGO_BIN_EXE_wksupervisor"));
    command.arg("reap").arg("--config").arg(node.dir().join("wukongim.yaml")).arg("--runtime").arg(node.dir().join("r"));
    let output = command.env("SERVICE_RESULT", "success").stdin(Stdio::null()).output().await.unwrap();
    assert!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains("cluster@0"), "{output:?}");
    assert!(node.leftovers().is_empty(), "{:?}", node.leftovers());
    // No daemon is running, so an invalid file is an error.
    let output = crate::node::command(node.dir()).output().await.unwrap();
    assert_eq!(output.status.code(), Some(78), "{output:?}");
    assert!(!node.runtime().join("config").exists(), "it holds secrets");
}

/// Earlier releases accepted these values, so the node starts and ignores them. `check` and `reload` refuse them.
#[tokio::test]
async fn a_start_goes_on_without_a_limit_that_nobody_can_mean() {
    let few = "supervisor:\n  daemons:\n    gateway:\n      filesMax: 5";
    let node = Plan::new(&format!("connIdleTime: 180\nretention:\n  totalBytes: 50\nworker:\n  push: 2\n{few}")).spawn();
    ready(&node).await;
    node.said("warning: retention.totalBytes = \"50\" is ignored: expected a size with its unit: write 50KB, 50MB, 50GB or 50TB").await;
    let shown = node.must_wkctl(&["status"]).await;
    let refused = |said: &str| {
        let each = [
            "connIdleTime = \"180\" is refused: expected a time with its unit: write 180s or 180m",
            "retention.totalBytes = \"50\" is refused",
            "gateway.filesMax = \"5\" is refused: expected at least 64",
        ];
        each.iter().all(|one| said.contains(one))
    };
    for key in ["connIdleTime = \"180\"", "retention.totalBytes = \"50\"", "gateway.filesMax = \"5\""] {
        assert!(shown.contains(&format!("{key} is ignored")), "{key}: {shown}");
    }
    let reload = node.wkctl(&["reload"]).await;
    let said = String::from_utf8_lossy(&reload.stderr).into_owned();
    assert!(reload.status.code() == Some(78) && refused(&said), "{reload:?}");
    let mut check = Command::new(env!("CARGO_BIN_EXE_wksupervisor"));
    let found = check.arg("check").arg("--config").arg(node.dir().join("wukongim.yaml")).output().await.unwrap();
    let said = String::from_utf8_lossy(&found.stdout).into_owned();
    assert!(found.status.code() == Some(78) && refused(&said), "{said}");
    for (wrong, right) in
        [("totalBytes: 50", "totalBytes: 50GB"), ("connIdleTime: 180", "connIdleTime: 180s"), ("filesMax: 5", "filesMax: 500")]
    {
        edit(&node, wrong, right);
    }
    let said = node.must_wkctl(&["reload", "--dry-run"]).await;
    assert!(said.contains("warning: unknown key: worker.push") && said.contains("did you mean workers.push?"), "{said}");
    node.must_wkctl(&["reload"]).await;
    assert!(node.status().await.left_out.is_empty());
}

#[tokio::test]
async fn a_file_that_has_lost_its_keys_changes_nothing() {
    let node = Plan::new("connIdleTime: 90s").spawn();
    let before = ready(&node).await;
    let file = node.dir().join("wukongim.yaml");
    for left in ["", " \n\n", "# WuKongIM\n", "---\n", "webhook:\n"] {
        std::fs::write(&file, left).unwrap();
        for args in [&["reload", "--dry-run"][..], &["reload", "--apply"], &["reexec"]] {
            let refused = node.wkctl(args).await;
            let said = String::from_utf8_lossy(&refused.stderr).into_owned();
            assert!(refused.status.code() == Some(78) && said.contains("has lost all of its keys"), "{left:?} {refused:?}");
        }
    }
    assert_eq!(node.status().await.config_hash, before.config_hash);
}

/// Not even root may open this many files.
#[tokio::test]
async fn more_open_files_than_there_may_be_are_refused_before_anything_starts() {
    let plan = Plan::new("supervisor:\n  daemons:\n    gateway:\n      filesMax: 999999999999");
    let started = crate::node::command(plan.path()).output().await.unwrap();
    let mut check = Command::new(env!("CARGO_BIN_EXE_wksupervisor"));
    let checked = check.arg("check").arg("--config").arg(plan.path().join("wukongim.yaml")).output().await.unwrap();
    for output in [started, checked] {
        let said = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.code() == Some(78) && said.contains("gateway.filesMax = 999999999999 is above the hard limit"), "{said}");
    }
}
