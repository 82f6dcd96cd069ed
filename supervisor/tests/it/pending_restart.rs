//! Tests that instances with an old configuration stay marked as `pending restart`, even after the supervisor was
//! replaced.

use std::collections::BTreeMap;
use std::path::PathBuf;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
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
async fn deferred_keys_apply_only_when_no_daemon_runs() {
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
    assert!(text.contains(deferred_text), "{text}");
    assert!(text.contains("pending restart: gateway"), "{text}");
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
    // So does a new supervisor that adopts the daemons.
    node.kill_and_respawn_supervisor().await;
    let is_adopted = |s: &Snapshot| s.overall == "ready" && s.supervisor_pid != status.supervisor_pid;
    let adopted = node.wait_for_status("adopted", is_adopted).await;
    assert_eq!(adopted.waiting_keys, after.waiting_keys);
    assert_eq!(adopted.data_dir, after.data_dir);
    let old_generation = node.instance("cluster@0").await.generation;
    node.signal("cluster@0", Signal::SIGKILL).await;
    let restarted = node.wait_for_restart("cluster@0", old_generation).await;
    assert_eq!(config_value_of(restarted.pid, "dataDir"), old_data_dir);
    // After a stop the keys apply, so all pools get one common process.
    node.wkctl_ok(&["stop", "--supervisor"]).await;
    node.wait_for_exit().await;
    node.spawn_supervisor();
    let status = node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert!(status.instances.iter().all(|i| !i.name.starts_with("worker.channel")));
    assert_eq!(status.waiting_keys, [""; 0]);
    let worker = node.instance("worker.user@0").await;
    assert_eq!(config_value_of(worker.pid, "dataDir"), new_data_dir);
}

#[tokio::test]
async fn config_shows_sources_and_pending_changes_but_no_secret() {
    let node = NodeBuilder::new("connIdleTime: 90s\nmanagerToken: hunter2-file").spawn_with(|mut command| {
        command.env("WK_MANAGERTOKEN", "hunter2-variable");
        command
    });
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    edit_config(&node, "connIdleTime: 90s", "connIdleTime: 80s\ndataDir: /elsewhere");
    let reload = node.wkctl_ok(&["reload"]).await;
    assert!(reload.contains("has no effect: environment WK_MANAGERTOKEN overrides it"), "{reload}");
    edit_config(&node, "dataDir:", "tokenAuthOn: false\ndataDir:");
    let text = node.wkctl_ok(&["config", "-o", "json"]).await;
    assert!(!text.contains("hunter2"), "{text}");
    let document: Value = serde_json::from_str(&text).unwrap();
    let row = |list: &str, key: &str| document[list].as_array().unwrap().iter().find(|row| row["key"] == key).unwrap();
    assert_eq!(row("settings", "managerToken")["source"], "environment WK_MANAGERTOKEN");
    assert_eq!(row("settings", "connIdleTime")["source"], "wukongim.yaml:7");
    assert_eq!(row("settings", "tokenAuthOn")["value"], "true");
    assert_eq!(row("settings", "dataDir")["value"], "");
    assert_eq!(row("pending", "connIdleTime")["instances"], json!(["gateway@0"]));
    assert_eq!(row("pending", "dataDir")["needs"], "supervisor");
    assert_eq!(row("pending", "tokenAuthOn")["needs"], "reload");
    assert_eq!(node.wkctl_ok(&["config", "WK_CONNIDLETIME", "-o", "name"]).await, "connIdleTime\n");
    node.wkctl_expect_code(&["config", "nothing"], 4).await;
}

#[tokio::test]
async fn check_reads_the_sources_of_the_node() {
    let node = NodeBuilder::new("connIdleTime: 90s").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert!(node.wkctl_ok(&["check"]).await.contains("\n0 errors"));
    edit_config(&node, "connIdleTime: 90s", "connIdelTime: 90s");
    assert!(node.wkctl_expect_code(&["check"], 78).await.contains("did you mean connIdleTime?"));
    edit_config(&node, "connIdelTime: 90s", "colourOfTheSky: blue");
    node.wkctl_ok(&["check"]).await;
    assert!(node.wkctl_expect_code(&["check", "--strict"], 78).await.contains("colourOfTheSky"));
    edit_config(&node, "colourOfTheSky: blue", "webhook: {httpAddr: 'htps://ann:hunter2@example.com'}");
    let report = node.wkctl_expect_code(&["check"], 78).await;
    assert!(!report.contains("hunter2"), "{report}");
    std::fs::write(node.dir().join("wukongim.yaml"), "").unwrap();
    assert!(node.wkctl_expect_code(&["check"], 78).await.contains("has lost all of its keys"));
}

#[tokio::test]
async fn start_and_restart_name_the_changes_that_they_do_not_load() {
    let node = NodeBuilder::new("connIdleTime: 90s").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.wkctl_ok(&["stop"]).await;
    edit_config(&node, "connIdleTime: 90s", "connIdleTime: 80s");
    for command in ["start", "restart"] {
        let warnings = String::from_utf8(node.wkctl(&[command]).await.stderr).unwrap();
        assert!(warnings.contains("does not load the changes of connIdleTime"), "{command}: {warnings}");
    }
}

#[tokio::test]
async fn held_worker_without_tokens_does_not_stop_a_reload_that_opens_the_client_port() {
    let node = NodeBuilder::new("tokenAuthOn: false").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.wkctl_ok(&["hold", "worker.user"]).await;
    edit_config(&node, "tokenAuthOn: false", "tokenAuthOn: true");
    edit_config(&node, "tcp://127.0.0.1:0", "tcp://0.0.0.0:0");
    node.wkctl_ok(&["reload"]).await;
    node.wkctl_ok(&["restart", "gateway"]).await;
    assert_eq!(config_value_of(node.instance("gateway@0").await.pid, "tokenAuthOn"), "true");
}
