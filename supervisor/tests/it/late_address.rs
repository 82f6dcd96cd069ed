//! A start with an IP address that the machine does not have yet. Each test has a network namespace of its own.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::process::Command;

use nix::sys::signal::Signal;

use crate::harness::{NodeBuilder, edit_config, run_until_exit};

const LATE_CLIENTS_PORT: &str = "clients: {addr: '192.0.2.1:5400'}";
const LATE_CLUSTER_PORT: &str = "cluster: {addr: '192.0.2.2:11110', token: 0123456789abcdef}";
const WAITS: &str = "waits for the address 192.0.2.1 (clients.addr)";
/// Set in the process that runs inside the namespace.
const INSIDE_VAR: &str = "TEST_HAS_OWN_NETWORK";

fn ip(args: &str) -> bool {
    Command::new("ip").args(args.split(' ')).status().is_ok_and(|status| status.success())
}

/// Runs the calling test again in a network that has only the loopback addresses. Returns false in that second run.
fn ran_in_own_network() -> bool {
    if wk_config::Env::from_process().get(INSIDE_VAR).is_some() {
        assert!(ip("link set lo up"));
        return false;
    }
    if !Command::new("unshare").args(["--net", "ip", "link"]).output().is_ok_and(|output| output.status.success()) {
        wk_testkit::skip("it needs a network namespace and the program ip");
        return true;
    }
    let mut command = Command::new("unshare");
    command.arg("--net").arg(std::env::current_exe().unwrap()).env(INSIDE_VAR, "1");
    let output = command.args(["--exact", std::thread::current().name().unwrap()]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    assert!(text.contains(" 1 passed"), "{text}");
    true
}

fn check_output(builder: &NodeBuilder) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_wksupervisor"));
    let output = command.args(["check", "--config"]).arg(builder.path().join("wukongim.yaml")).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn start_waits_for_each_address_and_says_so() {
    if ran_in_own_network() {
        return;
    }
    let builder = NodeBuilder::new(LATE_CLIENTS_PORT).with_config(LATE_CLUSTER_PORT);
    assert!(check_output(&builder).contains("cluster.addr = 192.0.2.2:11110 cannot be used"));
    let mut node = builder.spawn();
    node.wait_for_output(WAITS).await;
    node.wait_for_status("starting", |status| status.overall == "starting").await;
    for (command, code) in [("status", 1), ("why", 0), ("start", 75)] {
        let output = node.wkctl(&[command]).await;
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code), "{command}: {}: {text}", output.status);
        assert!(text.contains(WAITS), "{command}: {}: {text}", output.status);
    }
    node.kill_and_respawn_supervisor().await;
    assert!(ip("address add 192.0.2.1/32 dev lo"));
    node.wait_for_output("waits for the address 192.0.2.2 (cluster.addr)").await;
    assert_eq!(node.daemon_events(), []);
    assert!(ip("address add 192.0.2.2/32 dev lo"));
    node.wait_for_status("ready", |status| status.overall == "ready").await;
}

#[tokio::test]
async fn reload_stop_and_signal_end_the_wait() {
    if ran_in_own_network() {
        return;
    }
    let [corrected, stopped, mut signalled] = [(); 3].map(|()| NodeBuilder::new(LATE_CLIENTS_PORT).spawn());
    for node in [&corrected, &stopped, &signalled] {
        node.wait_for_output(WAITS).await;
    }
    edit_config(&corrected, "192.0.2.1", "127.0.0.1");
    corrected.wkctl_ok(&["reload"]).await;
    corrected.wait_for_status("ready", |status| status.overall == "ready").await;
    stopped.wkctl_ok(&["stop"]).await;
    assert_eq!(stopped.status().await.overall, "down");
    signalled.signal_supervisor(Signal::SIGTERM);
    assert!(signalled.wait_for_exit().await.success());
}

#[tokio::test]
async fn wait_has_a_deadline_and_does_not_hide_a_port_in_use() {
    if ran_in_own_network() {
        return;
    }
    let short_limit = "supervisor: {daemons: {api: {startTimeout: 1s, startTimeoutMax: 1s}}}";
    let (code, text) = run_until_exit(&NodeBuilder::new(LATE_CLIENTS_PORT).with_config(short_limit)).await.unwrap();
    assert_eq!(code, 100, "{code}: {text}");
    assert!(text.contains("did not get that address within 1s"), "{code}: {text}");
    assert_eq!(text.matches(WAITS).count(), 1, "{text}");

    let _occupied = std::net::TcpListener::bind("127.0.0.1:11110").unwrap();
    let builder = NodeBuilder::new(LATE_CLIENTS_PORT).with_config("cluster: {token: 0123456789abcdef}");
    let (code, text) = run_until_exit(&builder).await.unwrap();
    assert_eq!(code, 100, "{code}: {text}");
    assert!(text.contains("already in use"), "{code}: {text}");
    assert!(!text.contains(WAITS), "{code}: {text}");
}
