//! Tests of the output formats of `wkctl`, and of its message when the supervisor does not answer.

use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::harness::TestNode;

#[tokio::test]
async fn json_streams_are_line_delimited_and_yaml_has_tables() {
    let node = TestNode::start().await;
    let mut watch = Command::new(env!("CARGO_BIN_EXE_wkctl"));
    let watch = watch.arg("--runtime").arg(node.runtime_dir()).args(["status", "--watch", "-o", "json"]);
    let mut watch = watch.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    for _ in 0..2 {
        let line = tokio::time::timeout(Duration::from_secs(60), lines.next_line()).await.unwrap().unwrap().unwrap();
        let snapshot: Value = serde_json::from_str(&line).unwrap();
        assert_eq!((&snapshot["schema"], &snapshot["instances"][0]["adopted"]), (&1.into(), &false.into()), "{line}");
    }
    let stop = node.wkctl_ok(&["stop", "worker.push", "--cascade", "-o", "yaml"]).await;
    assert!(stop.contains("name: \"worker.push@0\"\n    outcome: \"clean\""), "{stop}");
    let start = node.wkctl_ok(&["start", "-o", "yaml"]).await;
    assert!(start.contains("timing:\n"), "{start}");
    assert!(start.contains("handshake_us: "), "{start}");
    let reexec_result: Value = serde_json::from_str(&node.wkctl_ok(&["reexec", "-o", "json"]).await).unwrap();
    assert_eq!(reexec_result["pid"], node.status().await.supervisor_pid);
}

/// The supervisor is stopped (SIGSTOP). Each command ends in time with an error that says what to check.
#[tokio::test]
async fn commands_time_out_on_sigstopped_supervisor() {
    let node = TestNode::start().await;
    let pid = node.status().await.supervisor_pid;
    node.suspend_supervisor();
    let commands: [&[&str]; 6] =
        [&["status"], &["why", "api"], &["stop", "api"], &["reload"], &["events", "-f"], &["metrics"]];
    let outputs = futures_util::future::join_all(commands.iter().map(|args| node.wkctl(args))).await;
    for (args, output) in commands.iter().zip(outputs) {
        let err = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(69), "{args:?}: {output:?}");
        assert!(err.contains("no answer within 5 s"), "{args:?}: {output:?}");
        assert!(err.contains(&format!("`kill -CONT {pid}`")), "{args:?}: {err}");
    }
    node.signal_supervisor(Signal::SIGCONT);
    node.wait_for_status("ready", |s| s.overall == "ready").await;
}
