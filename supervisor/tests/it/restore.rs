//! Tests that a restore is refused while the node runs, even if its data folder is gone.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::fs;
use std::path::Path;
use std::process::Stdio;

use nix::sys::signal::Signal;
use tokio::process::Command;
use wk_backup::{FORMAT_VERSION, FileEntry, Manifest, Writer};

use crate::harness::{TestNode, WAIT_TIMEOUT, signal_instance};

pub(crate) fn write_backup(path: &Path) {
    let manifest = Manifest {
        format: FORMAT_VERSION,
        files: vec![FileEntry::new("cluster/data/CURRENT", 1)],
        ..Manifest::default()
    };
    let mut writer = Writer::new(fs::File::create(path).unwrap(), manifest).unwrap();
    writer.write_file(&b"x"[..]).unwrap();
    writer.finish().unwrap();
}

/// Restores a small backup, without naming the runtime folder. Returns the exit code and the error message.
async fn restore(node: &TestNode, option: &str, path: &Path) -> (Option<i32>, String) {
    let backup = node.dir().join("node.tar");
    write_backup(&backup);
    let mut command = Command::new(env!("CARGO_BIN_EXE_wkctl"));
    let run = command.arg("restore").arg(backup).arg(option).arg(path).stdin(Stdio::null()).output();
    let output = tokio::time::timeout(WAIT_TIMEOUT, run).await.unwrap().unwrap();
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[tokio::test]
async fn restore_is_refused_for_running_node_with_moved_data() {
    let mut node = TestNode::start().await;
    let config = node.dir().join("wukongim.yaml");
    let data = node.dir().join("data");
    let link = node.dir().join("link");
    fs::rename(&data, node.dir().join("data.old")).unwrap();
    std::os::unix::fs::symlink(node.dir(), &link).unwrap();
    for (option, path) in [("--config", &config), ("--data", &link.join("data"))] {
        let (code, text) = restore(&node, option, path).await;
        assert_eq!(code, Some(75), "{option}: {code:?} {text}");
        assert!(text.contains("stop --supervisor"), "{option}: {code:?} {text}");
    }
    assert!(!data.join("cluster").exists());
    assert_eq!(
        restore(&node, "--data", &node.dir().join("other")).await.0,
        Some(0),
        "another node may have the same id"
    );
    node.wkctl_ok(&["stop"]).await;
    assert_eq!(restore(&node, "--config", &config).await.0, Some(75), "the supervisor still runs");
    node.wkctl_ok(&["stop", "--supervisor"]).await;
    node.wait_for_exit().await;
    // The supervisor may have created its folder again. The error is ignored: it means that there is none.
    fs::rename(&data, node.dir().join("data.old-2")).ok();
    assert_eq!(restore(&node, "--config", &config).await, (Some(0), String::new()));
}

#[tokio::test]
async fn restore_is_refused_while_orphaned_daemons_run() {
    let mut node = TestNode::start().await;
    let config = node.dir().join("wukongim.yaml");
    let status = node.status().await;
    node.kill_supervisor().await;
    fs::remove_dir_all(node.dir().join("data")).unwrap();
    let (code, text) = restore(&node, "--config", &config).await;
    assert_eq!(code, Some(75), "{text}");
    assert!(text.contains("stop --supervisor"), "{text}");
    for instance in &status.instances {
        signal_instance(&status, &instance.name, Signal::SIGKILL);
        node.wait_for_pid_exit(instance.pid).await;
    }
    assert_eq!(
        restore(&node, "--config", &config).await,
        (Some(0), String::new()),
        "sockets that were left behind do not count"
    );
}
