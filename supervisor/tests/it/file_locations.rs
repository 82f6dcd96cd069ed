//! Tests the locations of files: relative folders in the configuration, and logs that are moved away while daemons
//! write to them.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use wk_proto::supervisor::v1::Snapshot;

use crate::harness::{NodeBuilder, TestNode, remove_dir};

/// Data folder, hash of the configuration (which covers all folders), and pids.
fn paths_and_pids(status: &Snapshot) -> (String, String, Vec<(String, u32)>) {
    (
        status.data_dir.clone(),
        status.config_hash.clone(),
        status.instances.iter().map(|i| (i.name.clone(), i.pid)).collect(),
    )
}

#[tokio::test]
async fn relative_folders_resolve_against_original_cwd() {
    let builder = NodeBuilder::new("storage:\n  raftDir: raft");
    let file = builder.path().join("wukongim.yaml");
    let dir = builder.path().to_path_buf();
    let text = fs::read_to_string(&file).unwrap().replace(&format!("rootDir: {}", dir.display()), "rootDir: ./root");
    fs::write(&file, text).unwrap();
    let mut node = builder.spawn_with(|mut command| {
        command.current_dir(&dir);
        command
    });
    let first = node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert_eq!(Path::new(&first.data_dir), dir.join("root/data"));
    assert!(dir.join("root/logs/gateway@0.log").exists());
    assert!(dir.join("raft").exists());
    assert!(node.wkctl_ok(&["reload"]).await.contains("no key differs"));
    // The next supervisor is started in another folder, as by a service manager.
    node.kill_supervisor().await;
    node.spawn_supervisor_in("/");
    let second =
        node.wait_for_status("taken over", |s| s.overall == "ready" && s.supervisor_pid != first.supervisor_pid).await;
    assert_eq!(paths_and_pids(&second), paths_and_pids(&first));
    assert!(node.wkctl_ok(&["reload"]).await.contains("no key differs"));
    node.wkctl_ok(&["reexec"]).await;
    let third = node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert_eq!(paths_and_pids(&third), paths_and_pids(&first));
    assert!(node.wkctl_ok(&["reload"]).await.contains("no key differs"));
}

/// Waits until the process writes to the file that is at the usual path of its log.
async fn wait_for_log_reopened(node: &TestNode, log: &str, pid: u32) {
    let inode = |path: &Path| fs::metadata(path).map(|m| (m.dev(), m.ino())).ok();
    let path = node.dir().join("logs").join(log);
    let stderr_path = format!("/proc/{pid}/fd/2");
    let is_reopened = || inode(&path).is_some_and(|current| Some(current) == inode(Path::new(&stderr_path)));
    node.wait_until(&format!("a reopened {log}"), is_reopened).await;
}

#[tokio::test]
async fn moved_or_deleted_logs_are_reopened() {
    let mut node = TestNode::start().await;
    let logs = node.dir().join("logs");
    let mut status = node.status().await;
    for scenario in ["removed", "renamed", "removed with the folder", "removed after the supervisor was killed"] {
        let daemon_logs = status.instances.iter().map(|i| (format!("{}.log", i.name), i.pid));
        let all_logs: Vec<(String, u32)> =
            daemon_logs.chain([("supervisor.log".to_owned(), status.supervisor_pid)]).collect();
        for (log, _) in &all_logs {
            match scenario {
                "renamed" => fs::rename(logs.join(log), logs.join(format!("{log}.old"))).unwrap(),
                _ => fs::remove_file(logs.join(log)).unwrap(),
            }
        }
        if scenario == "removed with the folder" {
            remove_dir(&logs);
        }
        for (log, pid) in &all_logs {
            wait_for_log_reopened(&node, log, *pid).await;
        }
        node.wkctl_ok(&["restart", "api"]).await;
        let has_lines = || fs::metadata(logs.join("supervisor.log")).unwrap().len() > 0;
        node.wait_until(&format!("{scenario}: new lines in the old place"), has_lines).await;
        if scenario == "removed with the folder" {
            node.kill_and_respawn_supervisor().await;
        }
        status = node.wait_for_status("ready", |s| s.overall == "ready").await;
    }
}

#[tokio::test]
async fn status_and_reload_say_whether_the_node_has_a_file() {
    let node = TestNode::start().await;
    let line = format!("config file {}", node.dir().join("wukongim.yaml").display());
    assert!(node.wkctl_ok(&["status"]).await.contains(&line));
    assert!(!node.wkctl_ok(&["reload"]).await.contains("--config"));

    let builder = NodeBuilder::new("");
    let dir = builder.path().to_path_buf();
    let node = builder.spawn_with(|with_file| {
        let mut command = tokio::process::Command::new(with_file.as_std().get_program());
        command.arg("run").arg("--data").arg(&dir).arg("--runtime").arg(dir.join("r")).kill_on_drop(true);
        command.envs(with_file.as_std().get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.envs([("WK_ADDR", "tcp://127.0.0.1:0"), ("WK_WSADDR", "ws://127.0.0.1:0")]);
        command.envs(["WK_HTTPADDR", "WK_MANAGER_ADDR", "WK_DEMO_ADDR"].map(|name| (name, "127.0.0.1:0")));
        command
    });
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert!(node.wkctl_ok(&["status"]).await.contains("config file none"));
    let text = node.wkctl_ok(&["reload", "--apply"]).await;
    assert!(text.contains("started without a configuration file"), "{text}");
    assert!(text.contains("--config FILE"), "{text}");
}
