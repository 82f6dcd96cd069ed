//! Tests of the supervisor under systemd: notifications, passed descriptors, and `wksupervisor reap`.

#![expect(clippy::unwrap_used, clippy::panic, reason = "helpers of tests: a failure here is a failure of the test")]

use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use command_fds::{CommandFdExt, FdMapping};
use nix::sys::signal::Signal;
use tokio::process::Command;

use crate::harness::{NodeBuilder, TestNode, WAIT_TIMEOUT, edit_config};

/// Collects messages until one contains `expected`.
fn recv_until(socket: &UnixDatagram, expected: &str) -> Vec<String> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut messages = Vec::new();
    while Instant::now() < deadline {
        let mut buffer = [0; 1024];
        let Ok(length) = socket.recv(&mut buffer) else { continue };
        let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
        let found = text.contains(expected);
        messages.push(text);
        if found {
            return messages;
        }
    }
    panic!("{expected:?} was not said; heard {messages:?}")
}

#[tokio::test]
async fn notifies_ready_status_watchdog_and_stopping() {
    let builder = NodeBuilder::new("");
    let path = builder.path().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let mut node = builder.spawn_with(|mut command| {
        command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "600000");
        command
    });
    let messages = recv_until(&systemd, "READY=1");
    for expected in ["FDNAME=l.tcp", "FDNAME=p.cluster@0", "STATUS=", "EXTEND_TIMEOUT_USEC=", "WATCHDOG=1"] {
        assert!(messages.iter().any(|m| m.contains(expected)), "{expected}: {messages:?}");
    }
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    recv_until(&systemd, "STATUS=7/7 ready");
    let started_at = Instant::now();
    for _ in 0..3 {
        recv_until(&systemd, "WATCHDOG=1");
    }
    assert!(started_at.elapsed() < WAIT_TIMEOUT / 2, "a ping every 200 ms on an idle machine");
    node.signal_supervisor(Signal::SIGTERM);
    let messages = recv_until(&systemd, "FDSTOREREMOVE=1\nFDNAME=l.tcp");
    assert!(messages.iter().any(|m| m == "STOPPING=1\n"), "{messages:?}");
    assert!(node.wait_for_exit().await.success());
}

/// Catalogue row 80: systemd is notified of the stop before its copies of descriptors are removed.
#[tokio::test]
async fn fault_80_notifies_stopping_before_removing_fds() {
    let builder = NodeBuilder::new("").with_fault("cluster@0", "never-ready");
    let path = builder.path().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let mut node = builder.spawn_with(|mut command| {
        command.env("NOTIFY_SOCKET", &path);
        command
    });
    node.wait_for_instance("cluster@0", "starting", |i| i.pid != 0).await;
    node.signal_supervisor(Signal::SIGTERM);
    let messages = recv_until(&systemd, "STOPPING=1");
    assert!(messages.iter().all(|m| !m.contains("READY=1") && !m.contains("FDSTOREREMOVE=1")), "{messages:?}");
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
}

/// Catalogue row 71: systemd is notified of the end of each reload, whatever its result is and whoever requested it.
#[tokio::test]
async fn fault_71_reload_notifies_reloading_then_ready() {
    let builder = NodeBuilder::new("connIdleTime: 90s");
    let path = builder.path().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let node = builder.spawn_with(|mut command| {
        command.env("NOTIFY_SOCKET", &path);
        command
    });
    recv_until(&systemd, "READY=1");
    let expect_reload_then_ready = || {
        let messages = recv_until(&systemd, "RELOADING=1");
        assert!(messages.iter().all(|m| !m.contains("READY=1")), "{messages:?}");
        recv_until(&systemd, "READY=1");
    };
    edit_config(&node, "90s", "ninety");
    node.signal_supervisor(Signal::SIGHUP);
    expect_reload_then_ready();
    node.wait_for_output("reload refused, the old configuration stays in use").await;
    edit_config(&node, "ninety", "80s");
    node.wkctl_ok(&["reload", "--dry-run"]).await;
    node.wkctl_ok(&["reload"]).await;
    expect_reload_then_ready();
    node.signal_supervisor(Signal::SIGTERM);
    let messages = recv_until(&systemd, "STOPPING=1");
    assert!(messages.iter().all(|m| !m.contains("RELOADING")), "a dry run is no reload: {messages:?}");
}

/// The reload command of the unit finds its supervisor by the pid, wherever the runtime folder is.
#[tokio::test]
async fn refused_reload_fails_and_shows_in_status() {
    let builder = NodeBuilder::new("workers: {push: 1}");
    let path = builder.path().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let node = builder.spawn_with(|mut command| {
        command.env("NOTIFY_SOCKET", &path);
        command
    });
    let pid = node.wait_for_status("ready", |s| s.overall == "ready").await.supervisor_pid.to_string();
    let unit = include_str!("../../../systemd/wukongim.service").replace("$MAINPID", &pid);
    let args = unit.lines().find_map(|line| line.strip_prefix("ExecReload=/usr/bin/wkctl ")).unwrap();
    let reload =
        async || Command::new(env!("CARGO_BIN_EXE_wkctl")).args(args.split(' ')).output().await.unwrap().status.code();
    edit_config(&node, "push: 1", "push: many");
    node.wkctl_expect_code(&["reload", "--dry-run"], 78).await;
    assert_eq!(node.status().await.config_refused, "", "a dry run changes nothing");
    assert_eq!(reload().await, Some(78));
    assert!(node.wkctl_ok(&["status"]).await.contains("workers.push"));
    recv_until(&systemd, "configuration file refused");
    edit_config(&node, "push: many", "push: 1");
    assert_eq!(reload().await, Some(0));
    assert_eq!(node.status().await.config_refused, "");
    edit_config(&node, "push: 1", "push: [");
    node.signal_supervisor(Signal::SIGHUP);
    node.wait_for_status("refused after a signal", |s| !s.config_refused.is_empty()).await;
}

/// The queue of systemd is full during the whole start, so it gets the notifications later.
#[tokio::test]
async fn notifications_are_retried_when_queue_is_full() {
    let builder = NodeBuilder::new("");
    let path = builder.path().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let filler = UnixDatagram::unbound().unwrap();
    filler.set_nonblocking(true).unwrap();
    while filler.send_to(b"filling", &path).is_ok() {}
    let node = builder.spawn_with(|mut command| {
        command.env("NOTIFY_SOCKET", &path);
        command
    });
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let messages = recv_until(&systemd, "READY=1");
    assert_eq!(
        messages.iter().filter(|m| m.contains("FDSTORE=1") && m.contains("FDNAME=p.")).count(),
        7,
        "{messages:?}"
    );
}

#[tokio::test]
async fn uses_socket_activated_listener() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let node = NodeBuilder::new("").spawn_with(|base_command| {
        // LISTEN_PID must be the pid of the supervisor itself.
        let mut command = std::process::Command::new("sh");
        command.arg("-c").arg("export LISTEN_PID=$$; exec \"$@\"").arg("sh").arg(base_command.as_std().get_program());
        command.args(base_command.as_std().get_args()).env("LISTEN_FDS", "1").env("LISTEN_FDNAMES", "tcp");
        command.envs(base_command.as_std().get_envs().filter_map(|(k, v)| Some((k, v?)))).stdin(Stdio::null());
        command.fd_mappings(vec![FdMapping { parent_fd: OwnedFd::from(listener), child_fd: 3 }]).unwrap();
        Command::from(command)
    });
    let status = node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert!(status.addresses.contains(&format!("tcp {addr}")), "{:?}", status.addresses);
}

/// After a stop of the unit, `reap` ends all daemons. After a crash it leaves them for the next supervisor.
#[tokio::test]
async fn reap_kills_daemons_after_stop_but_not_after_crash() {
    let mut node = TestNode::start().await;
    node.signal_supervisor(Signal::SIGKILL);
    node.wait_for_exit().await;
    assert!(reap(&node, "signal").await.status.success());
    assert!(!node.processes().is_empty(), "left to the next supervisor");
    let output = reap(&node, "success").await;
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("cluster@0"), "{output:?}");
    assert!(node.processes().is_empty(), "{:?}", node.processes());
}

async fn reap(node: &TestNode, result: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_wksupervisor"));
    command
        .arg("reap")
        .arg("--config")
        .arg(node.dir().join("wukongim.yaml"))
        .arg("--runtime")
        .arg(node.dir().join("r"));
    let run = command.env("SERVICE_RESULT", result).stdin(Stdio::null()).output();
    tokio::time::timeout(WAIT_TIMEOUT, run).await.unwrap().unwrap()
}
