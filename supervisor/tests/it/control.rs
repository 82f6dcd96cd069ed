//! Tests of `wkctl` and the control socket.

use std::process::Stdio;

use tokio::process::Command;
use wk_proto::node::v1::State;

use crate::harness::{NodeBuilder, TestNode, supervisor_command};

/// Catalogue row 47.
#[tokio::test]
async fn second_supervisor_is_refused_with_pid_of_first() {
    let node = TestNode::start().await;
    let pid = node.status().await.supervisor_pid;
    let output = supervisor_command(node.dir()).output().await.unwrap();
    assert_eq!(output.status.code(), Some(75), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains(&format!("pid {pid}")), "{output:?}");
    assert_eq!(node.status().await.overall, "ready");
}

#[tokio::test]
async fn invalid_command_line_exits_with_64() {
    let run = |args: &'static [&'static str]| {
        tokio::process::Command::new(env!("CARGO_BIN_EXE_wksupervisor")).args(args).output()
    };
    for invalid in [&["nonsense"] as &[&str], &["run", "--nonsense"], &[]] {
        let output = run(invalid).await.unwrap();
        assert_eq!(output.status.code(), Some(64), "{invalid:?}: {output:?}");
        assert!(!output.stderr.is_empty(), "{invalid:?}: {output:?}");
    }
    let help = run(&["--help"]).await.unwrap();
    assert!(help.status.success(), "{help:?}");
    assert!(String::from_utf8_lossy(&help.stdout).contains("64   wrong command line"), "{help:?}");
}

#[tokio::test]
async fn status_output_formats_and_unknown_names() {
    let node = TestNode::start().await;
    let table = node.wkctl_ok(&["status"]).await;
    assert!(table.contains("● ready"), "{table}");
    assert!(table.contains("cluster"), "{table}");
    assert!(table.contains("tcp 127.0.0.1:"), "{table}");
    assert!(!table.contains('\x1b'), "no colours on a pipe");
    let json: serde_json::Value = serde_json::from_str(&node.wkctl_ok(&["status", "-o", "json"]).await).unwrap();
    assert_eq!((&json["overall"], &json["instances"][0]["state"]), (&"ready".into(), &"ready".into()));
    assert_eq!(
        node.wkctl_ok(&["status", "worker", "-o", "name"]).await,
        "worker.user@0\nworker.channel@0\nworker.push@0\n"
    );
    let deep = node.wkctl_ok(&["status", "--deep"]).await;
    assert!(deep.contains("wk.fault.part"), "{deep}");
    assert_eq!(node.wkctl(&["status", "nobody"]).await.status.code(), Some(4));
    assert_eq!(node.wkctl(&["stop", "nobody"]).await.status.code(), Some(4));
    assert_eq!(node.wkctl(&["scale", "gateway=2"]).await.status.code(), Some(64));
}

/// The node's user may call everything, and all daemons run as this user. Still, only the api may call the supervisor.
#[tokio::test]
async fn api_is_the_only_daemon_allowed_to_call_supervisor() {
    let node = NodeBuilder::new("").with_fault("api@0", "asks").with_fault("gateway@0", "asks").spawn();
    node.wait_for_daemon_event("api@0", "asks answered").await;
    node.wait_for_daemon_event("gateway@0", "asks refused").await;
}

/// The entrypoint of a container may start `wkctl` in the background, and then execute the supervisor in its own
/// process.
#[tokio::test]
async fn wkctl_started_by_entrypoint_may_call_supervisor() {
    let builder = NodeBuilder::new("");
    let runtime = builder.path().join("r/1001");
    let node = builder.spawn_with(|supervisor| {
        let supervisor = supervisor.as_std();
        let script = r#"
            (for _ in $(seq 600); do "$0" --runtime "$1" status && echo it was answered && exit; sleep 0.1; done) &
            shift
            exec "$@""#;
        let mut shell = Command::new("sh");
        shell
            .args(["-c", script, env!("CARGO_BIN_EXE_wkctl")])
            .arg(runtime)
            .arg(supervisor.get_program())
            .args(supervisor.get_args());
        shell
            .envs(supervisor.get_envs().filter_map(|(key, value)| Some((key, value?))))
            .stdin(Stdio::null())
            .kill_on_drop(true);
        shell
    });
    node.wait_for_output("it was answered").await;
}

#[tokio::test]
async fn scales_a_pool_up_and_down() {
    let node = TestNode::start().await;
    // Moving work between slots takes three steps, each with a new epoch of the node table. A move that takes too long
    // is cancelled and tried again.
    let is_rebalanced = |from: u64, to: u64, text: &str| to == from + 3 || to > from + 3 && text.contains("retrying");
    let before = node.status().await.epoch;
    let text = node.wkctl_ok(&["scale", "worker.channel=3"]).await;
    let status = node.status().await;
    assert!(is_rebalanced(before, status.epoch, &text), "{before} {}: {text}", status.epoch);
    assert_eq!(
        status.instances.iter().filter(|i| i.name.starts_with("worker.channel@") && i.state() == State::Ready).count(),
        3
    );
    let before = status.epoch;
    let old_pid = node.instance("worker.channel@0").await.pid;
    let text = node.wkctl_ok(&["scale", "worker.channel=1"]).await;
    assert!(text.contains("clean 2"), "{text}");
    let status = node.status().await;
    assert!(is_rebalanced(before, status.epoch, &text), "{before} {}: {text}", status.epoch);
    assert_eq!(status.instances.len(), 7, "{before} {}: {text}", status.epoch);
    assert_eq!(node.instance("worker.channel@0").await.pid, old_pid);
    let epoch = std::fs::read_to_string(node.dir().join("data/supervisor/epoch")).unwrap();
    assert_eq!(epoch.trim(), status.epoch.to_string());
}

/// Catalogue rows 5 and 64: a planned restart is not a crash.
#[tokio::test]
async fn fault_05_restarts_one_daemon_without_counting_a_crash() {
    let node = TestNode::start().await;
    let old = node.instance("gateway@0").await;
    node.wkctl_ok(&["restart", "gateway"]).await;
    let new = node.instance("gateway@0").await;
    assert_eq!((new.generation, new.restarts), (old.generation + 1, 0));
    node.wait_for_status("ready", |s| s.overall == "ready").await;
}

#[tokio::test]
async fn restarts_everything() {
    let node = TestNode::start().await;
    let text = node.wkctl_ok(&["restart"]).await;
    assert!(text.contains("clean 7"), "{text}");
    assert!(text.contains("total ready"), "{text}");
    assert!(node.status().await.instances.iter().all(|i| i.generation == 2 && i.restarts == 0));
}

/// Catalogue row 65.
#[tokio::test]
async fn fault_65_stopping_a_dependency_requires_cascade() {
    let node = TestNode::start().await;
    let output = node.wkctl(&["stop", "api"]).await;
    assert_eq!(output.status.code(), Some(64), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("--cascade"), "{output:?}");
    let text = node.wkctl_ok(&["stop", "api", "--cascade"]).await;
    assert!(text.contains("clean 5"), "{text}");
    let text = node.wkctl_ok(&["start", "plugin-host"]).await;
    assert!(text.contains("total ready"), "{text}");
    node.wait_for_status("ready", |s| s.overall == "ready").await;
}

#[tokio::test]
async fn aggregates_metrics_of_all_daemons() {
    let node = TestNode::start().await;
    let page = node.wkctl_ok(&["metrics"]).await;
    assert_eq!(page.matches("# TYPE fault_up gauge").count(), 1, "{page}");
    assert!(page.contains("fault_up{instance=\"cluster@0\"} 1"), "{page}");
    assert!(page.contains("wk_supervisor_signals_total"), "{page}");
}

#[tokio::test]
async fn writes_completions_and_man_pages() {
    let node = TestNode::start().await;
    for shell in ["bash", "zsh", "fish"] {
        assert!(node.wkctl_ok(&["completion", shell]).await.contains("wkctl"));
    }
    let dir = node.dir().join("man");
    node.wkctl_ok(&["man", dir.to_str().unwrap()]).await;
    assert!(dir.join("wkctl.1").exists());
    assert!(dir.join("wkctl-status.1").exists());
}
