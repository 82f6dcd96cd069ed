//! Tests the trial of the installed programs before a roll (catalogue row 67).

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;

use crate::harness::{FAULTS_DIR, NodeBuilder, TestNode, copy_program, edit_config, has_exited};

fn fault_child(node: &TestNode) -> PathBuf {
    fs::read_link(node.dir().join("bin/wk-gateway")).unwrap()
}

/// Replaces a program as a package does.
fn install(node: &TestNode, name: &str, content: &[u8], mode: u32) {
    let source = node.dir().join("source");
    let staged = node.dir().join("bin/new");
    fs::write(&source, content).unwrap();
    copy_program(&source, &staged);
    fs::set_permissions(&staged, fs::Permissions::from_mode(mode)).unwrap();
    fs::rename(staged, node.dir().join("bin").join(name)).unwrap();
}

/// Installs an api that runs `script` when it is called with `flag`, and otherwise works.
fn install_api(node: &TestNode, flag: &str, script: &str) {
    let real = fault_child(node);
    let text = format!("#!/bin/sh\nif [ \"$1\" = {flag} ]; then {script}; exit; fi\nexec {} \"$@\"\n", real.display());
    install(node, "wk-api", text.as_bytes(), 0o755);
}

/// Release that is this many after the supervisor's.
fn release(distance: i32) -> String {
    let minor: i32 = env!("CARGO_PKG_VERSION_MINOR").parse().unwrap();
    format!("{}.{}", env!("CARGO_PKG_VERSION_MAJOR"), minor + distance)
}

async fn pids(node: &TestNode) -> Vec<u32> {
    node.status().await.instances.iter().map(|i| i.pid).collect()
}

/// Checks that the command is refused because of the api, and stops nothing. Returns the message.
async fn assert_refused(node: &TestNode, args: &[&str], cause: &str) -> String {
    let before = pids(node).await;
    let output = node.wkctl(args).await;
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(8), "{args:?}: {output:?}");
    assert!(message.contains(&format!("bin/wk-api {cause}")), "{args:?}: {message}");
    assert!(message.contains("Nothing was stopped"), "{args:?}: {message}");
    assert_eq!(pids(node).await, before, "{args:?}");
    message
}

#[tokio::test]
async fn fault_67_missing_program_is_refused_before_any_stop() {
    let node = TestNode::start().await;
    let keyed_roll = ["roll", "api", "--min-ready", "1ms", "--key", "first"];
    node.wkctl_ok(&keyed_roll).await;
    fs::remove_file(node.dir().join("bin/wk-api")).unwrap();
    for args in [&["roll"][..], &["roll", "--dry-run"], &["roll", "api", "-o", "json"]] {
        assert_refused(&node, args, "is missing").await;
    }
    // A retry starts nothing, and other daemons can be rolled.
    node.wkctl_ok(&keyed_roll).await;
    node.wkctl_ok(&["roll", "worker.push", "--min-ready", "1ms"]).await;
    fs::remove_file(node.dir().join("bin/wk-worker")).unwrap();
    let output = node.wkctl(&["roll"]).await;
    assert!(String::from_utf8_lossy(&output.stderr).contains("Also refused: wk-"), "{output:?}");
    // A roll skips a held daemon, so its program does not matter.
    symlink(fault_child(&node), node.dir().join("bin/wk-worker")).unwrap();
    node.wkctl_ok(&["hold", "api"]).await;
    node.wkctl_ok(&["roll", "--dry-run"]).await;
}

#[tokio::test]
async fn program_that_cannot_run_is_refused_with_its_cause() {
    let node = TestNode::start().await;
    let mut other_machine = fs::read("/bin/sh").unwrap();
    other_machine[18] ^= 0x5a;
    for (content, mode, cause) in [
        (&b"#!/bin/sh\n"[..], 0o644, "is not executable"),
        (b"<html>404</html>", 0o755, "is not a program"),
        (&other_machine, 0o755, "is a program for another machine"),
    ] {
        install(&node, "wk-api", content, mode);
        assert_refused(&node, &["roll"], cause).await;
    }
    for (flag, script, cause) in [
        ("--version", "echo no libx.so >&2; exit 127", "cannot run here: --version ends with exit 127: no libx.so"),
        ("--version", "ulimit -c 0; kill -ILL $$", "has an illegal instruction"),
        ("--version", "yes; true", "is not a daemon of WuKongIM: --version prints \"y\""),
        ("--check-config", "exit 3", "cannot run here: --check-config ends with exit 3"),
        ("--check-config", "echo bad key >&2; exit 78", "rejects the configuration: bad key"),
    ] {
        install_api(&node, flag, script);
        assert_refused(&node, &["roll"], cause).await;
    }
}

#[tokio::test]
async fn hanging_program_is_killed_and_does_not_block_the_engine() {
    let node = TestNode::start().await;
    install_api(&node, "--check-config", "sleep 1000 & echo $$ $! > $WK_FAULTS/pids; wait");
    let pids_file = node.dir().join(FAULTS_DIR).join("pids");
    let read_pids = || -> Vec<u32> {
        fs::read_to_string(&pids_file).unwrap_or_default().split_whitespace().map(|pid| pid.parse().unwrap()).collect()
    };
    let use_engine = async {
        node.wait_until("the trial", || read_pids().len() == 2).await;
        node.wkctl_ok(&["reset", "api"]).await;
        assert!(!has_exited(read_pids()[0]), "the engine has answered only after the trial");
    };
    tokio::join!(assert_refused(&node, &["roll"], "does not answer --check-config within 4 s"), use_engine);
    for pid in read_pids() {
        node.wait_for_pid_exit(pid).await;
    }
}

#[tokio::test]
async fn roll_goes_one_release_up_or_down_but_not_two() {
    let node = TestNode::start().await;
    let install_release = |distance| install_api(&node, "--version", &format!("echo wk-api {}.0", release(distance)));
    let too_far =
        |new, old| format!("is of release {}, which is too far from the running {}", release(new), release(old));
    for distance in [-2, 2] {
        install_release(distance);
        assert_refused(&node, &["roll"], &too_far(distance, 0)).await;
    }
    for distance in [-1, 1] {
        install_release(distance);
        node.wkctl_ok(&["roll", "api", "--min-ready", "1ms"]).await;
    }
    // After `wkctl reexec`, the daemons are older than the supervisor.
    node.set_fault("version", &format!("{}.0", release(-1)));
    assert_refused(&node, &["roll", "api"], &too_far(1, -1)).await;
    node.wkctl_ok(&["restart", "api"]).await;
}

#[tokio::test]
async fn reload_tries_the_new_configuration_and_keeps_the_old_one() {
    let node = NodeBuilder::new("managerToken: first").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    install_api(&node, "--check-config", "if grep -q rejected-token <&3; then echo managerToken >&2; exit 78; fi");
    edit_config(&node, "first", "rejected-token");
    for args in [&["reload", "--apply", "--dry-run"][..], &["reload", "--apply"]] {
        let message = assert_refused(&node, args, "rejects the configuration: managerToken").await;
        assert!(message.contains("The old configuration stays in use"), "{message}");
    }
    assert!(node.status().await.instances.iter().all(|i| !i.pending_restart.contains(&"configuration".to_owned())));
    node.wkctl_ok(&["roll", "api", "--dry-run"]).await;
}
