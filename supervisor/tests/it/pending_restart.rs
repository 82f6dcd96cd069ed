//! Tests that instances with an old configuration stay marked as `pending restart`, even after the supervisor was
//! replaced.

use std::collections::BTreeMap;
use std::path::PathBuf;

use nix::sys::signal::Signal;
use wk_proto::supervisor::v1::Snapshot;

use crate::harness::{NodeBuilder, edit_config};

fn pending_instances(status: &Snapshot) -> Vec<&str> {
    let stale = status.instances.iter().filter(|i| i.pending_restart == ["configuration"]);
    stale.map(|i| i.name.as_str()).collect()
}

#[tokio::test]
async fn pending_restart_survives_takeover_and_reexec() {
    let mut node = NodeBuilder::new("connIdleTime: 90s").spawn();
    let status = node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert_eq!(pending_instances(&status), [""; 0]);
    edit_config(&node, "90s", "80s");
    node.wkctl_ok(&["reload"]).await;
    assert_eq!(pending_instances(&node.status().await), ["gateway@0"]);
    node.wkctl_ok(&["reexec"]).await;
    let status = node.wait_for_status("ready again", |s| s.overall == "ready").await;
    assert_eq!(
        (pending_instances(&status), status.instances.iter().any(|i| i.adopted)),
        (vec!["gateway@0"], false),
        "exchanged"
    );
    node.kill_and_respawn_supervisor().await;
    let status =
        node.wait_for_status("adopted", |s| s.overall == "ready" && s.instances.iter().all(|i| i.adopted)).await;
    assert_eq!(pending_instances(&status), ["gateway@0"], "adopted");
    // The file changes back while there is no supervisor. The next one reads the configuration with which the instances
    // were started.
    node.kill_supervisor().await;
    edit_config(&node, "80s", "90s");
    node.spawn_supervisor();
    let status =
        node.wait_for_status("adopted", |s| s.overall == "ready" && s.supervisor_pid != status.supervisor_pid).await;
    assert_eq!(pending_instances(&status), [""; 0]);
    edit_config(&node, "90s", "70s");
    node.kill_and_respawn_supervisor().await;
    let status =
        node.wait_for_status("adopted", |s| s.overall == "ready" && s.supervisor_pid != status.supervisor_pid).await;
    assert_eq!(pending_instances(&status), ["gateway@0"], "the file changed while nobody read it");
    node.wkctl_ok(&["roll", "gateway", "--min-ready", "10ms"]).await;
    assert_eq!(pending_instances(&node.status().await), [""; 0]);
}

/// Value of a key in the sealed configuration that a process has received.
#[expect(clippy::unwrap_used, reason = "helper of tests: a failure here is a failure of the test")]
fn config_value_of(pid: u32, key: &str) -> String {
    let fds = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
    let is_config_memfd = |p: &PathBuf| {
        std::fs::read_link(p).is_ok_and(|target| target.to_string_lossy().starts_with("/memfd:wk-config"))
    };
    let path = fds.map(|fd| fd.path()).find(is_config_memfd).expect("a configuration");
    let keys: BTreeMap<String, String> = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    keys[key].clone()
}

#[tokio::test]
async fn deferred_keys_apply_only_with_a_new_supervisor() {
    let mut node = NodeBuilder::new("connIdleTime: 90s").spawn();
    let status = node.wait_for_status("ready", |s| s.overall == "ready").await;
    let cluster = node.instance("cluster@0").await;
    let old_data_dir = config_value_of(cluster.pid, "dataDir");
    let new_data_dir = node.dir().join("moved").display().to_string();
    edit_config(
        &node,
        "connIdleTime: 90s",
        &format!("connIdleTime: 80s\ndataDir: {new_data_dir}\nworkers:\n  oneProcess: true"),
    );
    let text = node.wkctl_ok(&["reload"]).await;
    let deferred_text = "with the next start of the supervisor: dataDir, workers.oneProcess";
    assert!(text.contains(deferred_text) && text.contains("pending restart: gateway"), "{text}");
    let after = node.status().await;
    assert_eq!(
        (after.waiting_keys.join(" ").as_str(), pending_instances(&after)),
        ("dataDir workers.oneProcess", vec!["gateway@0"])
    );
    assert!(
        node.wkctl_ok(&["status"]).await.contains("with the next start of the supervisor: dataDir, workers.oneProcess")
    );
    assert_eq!(after.instances.len(), status.instances.len(), "the pools have their processes");
    // After a crash, instances start with the old data folder, and still one process for each pool. This is also true
    // after a reexec of the supervisor.
    for name in ["cluster@0", "worker.user@0"] {
        let old_generation = node.instance(name).await.generation;
        node.signal(name, Signal::SIGKILL).await;
        let restarted = node.wait_for_restart(name, old_generation).await;
        assert_eq!(
            (config_value_of(restarted.pid, "dataDir"), config_value_of(restarted.pid, "connIdleTime")),
            (old_data_dir.clone(), "80s".to_owned()),
            "{name}"
        );
        assert!(
            !std::fs::read_to_string(format!("/proc/{}/cmdline", restarted.pid)).unwrap().contains("user,channel"),
            "{name}"
        );
    }
    node.wkctl_ok(&["reexec"]).await;
    let status = node.wait_for_status("ready again", |s| s.overall == "ready").await;
    assert_eq!((status.instances.len(), status.waiting_keys.len()), (after.instances.len(), 2), "exchanged");
    assert!(node.wkctl_ok(&["reload"]).await.contains(deferred_text), "they still wait");
    // A new supervisor applies these keys: all pools get one common process, and all other instances are marked as
    // `pending restart`.
    node.kill_and_respawn_supervisor().await;
    let pools_merged =
        |s: &Snapshot| s.overall == "ready" && s.instances.iter().all(|i| !i.name.starts_with("worker.channel"));
    let status = node.wait_for_status("followed", pools_merged).await;
    assert_eq!(
        (status.waiting_keys.len(), pending_instances(&status)),
        (0, vec!["cluster@0", "gateway@0", "api@0", "plugin-host@0"])
    );
    let worker = node.instance("worker.user@0").await;
    assert_eq!(config_value_of(worker.pid, "dataDir"), new_data_dir);
}
