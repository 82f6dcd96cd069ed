//! Tests of an invalid configuration while daemons are running. The daemons must never be left without a supervisor
//! (catalogue rows 40, 52 and 71).

use std::process::Stdio;

use tokio::process::Command;
use wk_proto::supervisor::v1::Snapshot;

use crate::harness::{NodeBuilder, TestNode, edit_config};

fn incarnations(status: &Snapshot) -> Vec<(String, u32, u64)> {
    status.instances.iter().map(|i| (i.name.clone(), i.pid, i.generation)).collect()
}

async fn wait_ready(node: &TestNode) -> Snapshot {
    node.wait_for_status("ready", |s| s.overall == "ready").await
}

/// Waits until the node is ready under a new supervisor.
async fn wait_for_successor(node: &TestNode, before: &Snapshot) -> Snapshot {
    node.wait_for_status("taken over", |s| s.overall == "ready" && s.supervisor_pid != before.supervisor_pid).await
}

#[tokio::test]
async fn fault_52_invalid_config_aborts_reexec() {
    let node = NodeBuilder::new("connIdleTime: 90s").spawn();
    let before = wait_ready(&node).await;
    edit_config(&node, "90s", "ninety");
    let output = node.wkctl(&["reexec"]).await;
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(78), "{output:?}");
    assert!(text.contains("connIdleTime"), "{output:?}");
    assert!(text.contains("the old supervisor keeps running"), "{output:?}");
    assert_eq!(incarnations(&wait_ready(&node).await), incarnations(&before));
    node.wkctl_ok(&["restart", "worker.user"]).await;
    // A changed node id only takes effect in a new supervisor process. After `wkctl reexec`, the supervisor still finds
    // its daemons in their old folder.
    let before = wait_ready(&node).await;
    edit_config(&node, "connIdleTime: ninety", "cluster:\n  nodeId: 1002");
    node.wkctl_ok(&["reexec"]).await;
    let after = wait_ready(&node).await;
    assert_eq!((incarnations(&after), after.waiting_keys), (incarnations(&before), vec!["cluster.nodeId".to_owned()]));
}

#[tokio::test]
async fn fault_40_successor_adopts_despite_invalid_config() {
    let mut node = NodeBuilder::new("connIdleTime: 90s").spawn();
    let first = wait_ready(&node).await;
    edit_config(&node, "connIdleTime: 90s", "connIdleTime: [");
    node.kill_and_respawn_supervisor().await;
    let second = wait_for_successor(&node, &first).await;
    assert_eq!(incarnations(&second), incarnations(&first), "{}", node.output());
    node.wait_for_output("the previous configuration stays in use").await;
    let refusal_count =
        node.output().lines().filter(|l| l.contains("configuration refused") && l.contains("wkctl reload")).count();
    assert_eq!(refusal_count, 1, "{}", node.output());
    assert!(first.config_refused.is_empty(), "{second:?}");
    assert!(second.config_refused.contains("wkctl reload"), "{second:?}");
    let status_text = String::from_utf8(node.wkctl(&["status"]).await.stdout).unwrap();
    assert!(status_text.contains("configuration refused"), "{status_text}");
    assert!(status_text.contains("correct it, then `wkctl reload`"), "{status_text}");
    assert_eq!(node.wkctl(&["reload"]).await.status.code(), Some(78), "still bad");
    assert_eq!(node.status().await.config_refused, second.config_refused);
    edit_config(&node, "connIdleTime: [", "cluster:\n  nodeId: 1002");
    let reload_output = node.wkctl_ok(&["reload"]).await;
    assert!(reload_output.contains("with the next start of the supervisor: cluster.nodeId"), "{reload_output}");
    assert_eq!(node.status().await.config_refused, "", "a good file was taken");
    // A new supervisor keeps the old node id while daemons are running. With the new id it would start a second node
    // beside them.
    node.kill_and_respawn_supervisor().await;
    let third = wait_for_successor(&node, &second).await;
    assert_eq!((incarnations(&third), third.waiting_keys), (incarnations(&first), vec!["cluster.nodeId".to_owned()]));
}

#[tokio::test]
async fn reap_works_despite_invalid_config() {
    let mut node = NodeBuilder::new("connIdleTime: 90s").spawn();
    wait_ready(&node).await;
    edit_config(&node, "90s", "ninety");
    node.kill_supervisor().await;
    let mut command = Command::new(env!("CARGO_BIN_EXE_wksupervisor"));
    command
        .arg("reap")
        .arg("--config")
        .arg(node.dir().join("wukongim.yaml"))
        .arg("--runtime")
        .arg(node.dir().join("r"));
    let output = command.env("SERVICE_RESULT", "success").stdin(Stdio::null()).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("cluster@0"), "{output:?}");
    assert!(node.processes().is_empty(), "{:?}", node.processes());
    // No daemon is running, so an invalid file is an error.
    let output = crate::harness::supervisor_command(node.dir()).output().await.unwrap();
    assert_eq!(output.status.code(), Some(78), "{output:?}");
    assert!(!node.runtime_dir().join("config").exists(), "it holds secrets");
}

#[tokio::test]
async fn start_check_and_reload_refuse_the_same_mistakes() {
    let node = NodeBuilder::new("connIdleTime: 90s").spawn();
    wait_ready(&node).await;
    let mistakes = "connIdleTime: 180\nretention: {totalBytes: 50}\nworker: {push: 2}\nmangerToken: SECRET";
    edit_config(&node, "connIdleTime: 90s", mistakes);
    let mut check = Command::new(env!("CARGO_BIN_EXE_wksupervisor"));
    check.arg("check").arg("--config").arg(node.dir().join("wukongim.yaml"));
    let mut outputs = vec![check.output().await.unwrap()];
    outputs.push(node.wkctl(&["reload", "--dry-run"]).await);
    outputs.push(node.wkctl(&["reload"]).await);
    for command in ["config", "status", "events"] {
        let output = node.wkctl(&[command]).await;
        assert!(!format!("{output:?}").contains("SECRET"), "{output:?}");
    }
    // Another folder, because a start next to running daemons would take them over.
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("wukongim.yaml"), format!("rootDir: {}\n{mistakes}", dir.path().display())).unwrap();
    outputs.push(crate::harness::supervisor_command(dir.path()).output().await.unwrap());
    for output in outputs {
        let text = format!("{output:?}");
        assert_eq!(output.status.code(), Some(78), "{text}");
        for expected in [
            "connIdleTime is refused: expected a time with its unit: write 180s",
            "retention.totalBytes is refused",
            "did you mean workers.push?",
            "did you mean managerToken?",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        assert!(!text.contains("SECRET"), "{text}");
    }
}

#[tokio::test]
async fn emptied_config_file_is_refused() {
    let node = NodeBuilder::new("connIdleTime: 90s").spawn();
    let before = wait_ready(&node).await;
    let file = node.dir().join("wukongim.yaml");
    for content in ["", " \n\n", "# WuKongIM\n", "---\n", "webhook:\n"] {
        std::fs::write(&file, content).unwrap();
        for args in [&["reload", "--dry-run"][..], &["reload", "--apply"], &["reexec"]] {
            let output = node.wkctl(args).await;
            let text = String::from_utf8_lossy(&output.stderr).into_owned();
            assert_eq!(output.status.code(), Some(78), "{content:?} {output:?}");
            assert!(text.contains("has lost all of its keys"), "{content:?} {output:?}");
        }
    }
    assert_eq!(node.status().await.config_hash, before.config_hash);
}

/// Not even root may open this many files.
#[tokio::test]
async fn files_max_above_hard_limit_is_refused_at_start() {
    let builder = NodeBuilder::new("supervisor:\n  daemons:\n    gateway:\n      filesMax: 999999999999");
    let started = crate::harness::supervisor_command(builder.path()).output().await.unwrap();
    let mut check = Command::new(env!("CARGO_BIN_EXE_wksupervisor"));
    let checked = check.arg("check").arg("--config").arg(builder.path().join("wukongim.yaml")).output().await.unwrap();
    for output in [started, checked] {
        let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert_eq!(output.status.code(), Some(78), "{text}");
        assert!(text.contains("gateway.filesMax = 999999999999 is above the hard limit"), "{text}");
    }
}
