//! Tests the locations of files: relative folders in the configuration, and logs that are moved away while daemons write to them.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use wk_proto::supervisor::v1::Snapshot;

use crate::node::{Node, PATIENCE, Plan, remove_folder};

/// Data folder, hash of the configuration (which covers all folders), and pids.
fn places(status: &Snapshot) -> (String, String, Vec<(String, u32)>) {
    (status.data_dir.clone(), status.config_hash.clone(), status.instances.iter().map(|i| (i.name.clone(), i.pid)).collect())
}

#[tokio::test]
async fn relative_folders_begin_where_the_node_was_started_whoever_supervises_it() {
    let plan = Plan::new("storage:\n  raftDir: raft");
    let (file, dir) = (plan.path().join("wukongim.yaml"), plan.path().to_path_buf());
    let text = fs::read_to_string(&file).unwrap().replace(&format!("rootDir: {}", dir.display()), "rootDir: ./root");
    fs::write(&file, text).unwrap();
    let mut node = plan.spawn_as(|mut command| {
        command.current_dir(&dir);
        command
    });
    let first = node.wait("ready", |s| s.overall == "ready").await;
    assert_eq!(Path::new(&first.data_dir), dir.join("root/data"));
    assert!(dir.join("root/logs/gateway@0.log").exists() && dir.join("raft").exists());
    assert!(node.must_wkctl(&["reload"]).await.contains("no key differs"));
    // The next supervisor is started in another folder, as by a service manager.
    node.kill_supervisor().await;
    node.spawn_supervisor_in("/");
    let second = node.wait("taken over", |s| s.overall == "ready" && s.supervisor_pid != first.supervisor_pid).await;
    assert_eq!(places(&second), places(&first));
    assert!(node.must_wkctl(&["reload"]).await.contains("no key differs"));
    node.must_wkctl(&["reexec"]).await;
    let third = node.wait("ready", |s| s.overall == "ready").await;
    assert_eq!(places(&third), places(&first));
    assert!(node.must_wkctl(&["reload"]).await.contains("no key differs"));
}

/// Waits until the process writes to the file that is at the usual path of its log.
async fn in_place(node: &Node, log: &str, pid: u32) {
    let inode = |path: &Path| fs::metadata(path).map(|m| (m.dev(), m.ino())).ok();
    let (path, written) = (node.dir().join("logs").join(log), format!("/proc/{pid}/fd/2"));
    let look = async {
        while inode(&path).is_none_or(|now| Some(now) != inode(Path::new(&written))) {
            // Poll, because nothing signals a change of the file.
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(tokio::time::timeout(PATIENCE, look).await.is_ok(), "{log} is not written to:\n{}", node.out());
}

#[tokio::test]
async fn logs_that_were_moved_away_come_back_while_they_are_written() {
    let mut node = Node::start().await;
    let logs = node.dir().join("logs");
    let mut status = node.status().await;
    for way in ["removed", "renamed", "removed with the folder", "removed after the supervisor was killed"] {
        let of_daemons = status.instances.iter().map(|i| (format!("{}.log", i.name), i.pid));
        let all: Vec<(String, u32)> = of_daemons.chain([("supervisor.log".to_owned(), status.supervisor_pid)]).collect();
        for (log, _) in &all {
            match way {
                "renamed" => fs::rename(logs.join(log), logs.join(format!("{log}.old"))).unwrap(),
                _ => fs::remove_file(logs.join(log)).unwrap(),
            }
        }
        if way == "removed with the folder" {
            remove_folder(&logs);
        }
        for (log, pid) in &all {
            in_place(&node, log, *pid).await;
        }
        node.must_wkctl(&["restart", "api"]).await;
        let look = async {
            while fs::metadata(logs.join("supervisor.log")).unwrap().len() == 0 {
                // Poll, because nothing signals a change of the file.
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        assert!(tokio::time::timeout(PATIENCE, look).await.is_ok(), "{way}: new lines are not in the old place");
        if way == "removed with the folder" {
            node.replace_killed_supervisor().await;
        }
        status = node.wait("ready", |s| s.overall == "ready").await;
    }
}
