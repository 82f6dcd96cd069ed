//! Tests of names: completion in a real shell, and messages about unknown names.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use nix::sys::signal::Signal;

use crate::harness::{TestNode, WAIT_TIMEOUT, copy_program};

/// Script that loads the completion, requests candidates for a line as bash does, and prints them.
const COMPLETION_SCRIPT: &str = r#"
source /dev/stdin <<< "$("$1" completion bash)"
COMP_WORDBREAKS=$' \t\n"\'@><=;|&(:'
COMP_LINE=$2 COMP_POINT=${#2}
_wkctl "$1" "${2##*[ @=]}" ""
printf '%s\n' "${COMPREPLY[@]}"
"#;

/// Returns the candidates that bash offers at the end of a line. Fails if anything is written to standard error.
fn bash_candidates(line: &str) -> Vec<String> {
    let output = Command::new("bash")
        .args(["--norc", "-c", COMPLETION_SCRIPT, "bash", env!("CARGO_BIN_EXE_wkctl"), line])
        .output()
        .unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    assert!(output.stderr.is_empty(), "{line}: {output:?}");
    String::from_utf8_lossy(&output.stdout).lines().filter(|l| !l.is_empty()).map(str::to_owned).collect()
}

fn candidates_for(runtime_dir: &Path, rest: &str) -> Vec<String> {
    bash_candidates(&format!("wkctl --runtime {} {rest}", runtime_dir.display()))
}

/// Waits until these candidates are offered. On a busy machine the supervisor may not answer within the completion
/// timeout of half a second.
fn wait_for_candidates(runtime_dir: &Path, rest: &str, expected: &[&str]) {
    let started_at = Instant::now();
    let mut candidates = Vec::new();
    while candidates != expected {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "{rest}: {candidates:?}, not {expected:?}");
        candidates = candidates_for(runtime_dir, rest);
    }
}

#[tokio::test]
async fn bash_completes_names_op_ids_and_options() {
    let node = TestNode::start().await;
    node.wkctl_ok(&["scale", "worker.channel=2"]).await;
    let runtime_dir = node.runtime_dir();
    wait_for_candidates(&runtime_dir, "why worker.ch", &["worker.channel", "worker.channel@0", "worker.channel@1"]);
    // Bash replaces the text from the `@` on, so the candidates begin with it.
    wait_for_candidates(&runtime_dir, "why worker.channel@", &["@0", "@1"]);
    // Names that are already on the line are not offered again.
    wait_for_candidates(&runtime_dir, "restart api ap", &["api@0"]);
    assert_eq!(candidates_for(&runtime_dir, "scale worker.p"), ["worker.push="]);
    // The latest operation is first.
    wait_for_candidates(&runtime_dir, "op wait ", &["2", "1"]);
    assert!(candidates_for(&runtime_dir, "op cancel ").is_empty(), "nothing is under way");
    assert_eq!(candidates_for(&runtime_dir, "signal api US"), ["USR1", "USR2"]);
    assert_eq!(candidates_for(&runtime_dir, "logs superv"), ["supervisor"]);
    assert_eq!(candidates_for(&runtime_dir, "roll worker --su"), ["--surge"]);
    assert_eq!(candidates_for(&runtime_dir, "status --output=js"), ["json"]);
    assert_eq!(candidates_for(&runtime_dir, "sta"), ["status", "start"]);
    assert_eq!(bash_candidates(&format!("wkctl --runtime {}/r", node.dir().display())).len(), 1, "folders");
    // The other shells show the help text after the tab, and complete folders themselves.
    assert_eq!(node.wkctl_ok(&["complete", "--", "wkctl --runtime /t"]).await, ":directories\n");
    let line = format!("wkctl --runtime {} why worker.push@", runtime_dir.display());
    let (_, candidates) = node.wkctl_until_contains(&["complete", "--", &line], &["worker.push@0"]).await;
    assert_eq!(candidates, "worker.push@0\tready\n");
    // A supervisor that does not answer must not block the shell.
    node.suspend_supervisor();
    assert!(candidates_for(&runtime_dir, "why gate").contains(&"gateway".to_owned()));
    node.signal_supervisor(Signal::SIGCONT);
}

#[test]
fn completes_static_names_silently_without_supervisor() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(candidates_for(dir.path(), "restart wor"), ["worker", "worker.user", "worker.channel", "worker.push"]);
    assert!(candidates_for(dir.path(), "op cancel ").is_empty());
}

#[tokio::test]
async fn unknown_name_exits_with_4_and_suggests_a_name() {
    let node = TestNode::start().await;
    let cases: [&[&str]; 10] = [
        &["status", "api", "gatway"],
        &["status", "--watch", "gatway"],
        &["why", "gatway"],
        &["restart", "gatway"],
        &["roll", "gatway", "--dry-run"],
        &["hold", "gatway"],
        &["signal", "gatway", "CONT"],
        &["logs", "gatway"],
        &["events", "gatway"],
        &["stop", "gatway"],
    ];
    for args in cases {
        let output = node.wkctl(args).await;
        let err = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(4), "{args:?}: {output:?}");
        assert!(err.contains("did you mean gateway?"), "{args:?}: {err}");
        assert_eq!(err.lines().count(), 1, "{args:?}: {err}");
    }
    let scale = node.wkctl(&["scale", "channel=2"]).await;
    assert!(String::from_utf8_lossy(&scale.stderr).contains("did you mean worker.channel?"), "{scale:?}");
    assert_eq!(node.wkctl(&["logs", "worker.user@7"]).await.status.code(), Some(4));
}

/// Needs root, to run a command as another user.
#[tokio::test]
async fn inaccessible_node_exits_with_77() {
    if !nix::unistd::geteuid().is_root() {
        return wk_testkit::skip("only root can call as another user");
    }
    let node = TestNode::start().await;
    let wkctl_path = node.dir().join("wkctl");
    copy_program(env!("CARGO_BIN_EXE_wkctl"), &wkctl_path);
    std::fs::set_permissions(node.dir(), std::os::unix::fs::PermissionsExt::from_mode(0o711)).unwrap();
    for runtime_dir in [node.runtime_dir(), node.dir().join("r")] {
        let mut command = Command::new(&wkctl_path);
        let output = command.arg("--runtime").arg(&runtime_dir).arg("status").uid(65534).gid(65534).output().unwrap();
        let err = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(77), "{}: {output:?}", runtime_dir.display());
        assert!(err.contains("permission denied"), "{}: {output:?}", runtime_dir.display());
    }
}
