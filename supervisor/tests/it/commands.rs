//! Tests of commands, signals and configuration: those of rows 54 to 80 of the fault catalogue (`faults.md`) that
//! need real processes.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::os::unix::process::CommandExt;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::{Pid, getsid};
use serde_json::Value;
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1 as pb;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;

use crate::harness::{NodeBuilder, TestNode, copy_program, edit_config};
use crate::terminal::open_pty;

/// Events of the node, as `wkctl events -o json` prints them.
async fn supervisor_events(node: &TestNode) -> Vec<Value> {
    let text = node.wkctl_ok(&["events", "-o", "json"]).await;
    text.lines().map(|l| serde_json::from_str(l).unwrap()).collect()
}

/// Waits for an event.
async fn wait_for_supervisor_event(node: &TestNode, description: &str, predicate: impl Fn(&Value) -> bool) -> Value {
    let started_at = Instant::now();
    loop {
        if let Some(found) = supervisor_events(node).await.into_iter().find(|e| predicate(e)) {
            return found;
        }
        assert!(
            started_at.elapsed() < Duration::from_secs(60),
            "no event {description}: {:#?}",
            supervisor_events(node).await
        );
    }
}

fn event_text(event: &Value) -> &str {
    event["text"].as_str().unwrap_or_default()
}

async fn connect(node: &TestNode) -> SupervisorClient<tonic::transport::Channel> {
    SupervisorClient::new(wk_rpc::dial(node.runtime_dir().join("control.sock")).await.unwrap())
}

/// Number of the only running operation.
async fn running_op_id(node: &TestNode) -> u64 {
    node.wait_for_status("one operation under way", |s| s.ops.len() == 1).await.ops[0].op
}

#[tokio::test]
async fn fault_54_operation_survives_caller_disconnect() {
    let node = TestNode::start().await;
    node.set_fault("worker.user@0", "never-ready");
    let mut client = connect(&node).await;
    let restart = |cancel_on_disconnect| pb::OpRequest {
        names: vec!["worker.user".into()],
        cancel_on_disconnect,
        ..Default::default()
    };
    drop(client.restart(restart(false)).await.unwrap());
    let op = running_op_id(&node).await;
    node.wait_for_instance("worker.user@0", "restarted", |i| i.generation == 2 && i.state() == State::Starting).await;
    assert_eq!(node.wkctl(&["op", "wait", &op.to_string(), "--timeout", "100ms"]).await.status.code(), Some(9));
    node.set_fault("worker.user@0", "");
    node.signal("worker.user@0", Signal::SIGKILL).await;
    let output = node.wkctl(&["op", "wait", &op.to_string()]).await;
    assert_eq!(output.status.code(), Some(5), "the generation it waited for died: {output:?}");
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    // The same restart, but now it must be cancelled when its caller disconnects.
    node.set_fault("worker.user@0", "never-ready");
    let stream = client.restart(restart(true)).await.unwrap();
    let second = running_op_id(&node).await;
    drop(stream);
    drop(client);
    let disconnect_event =
        wait_for_supervisor_event(&node, "caller left", |e| event_text(e).contains("its caller has disconnected"))
            .await;
    assert!(event_text(&disconnect_event).contains(&format!("operation {second} ")), "{disconnect_event}");
    node.wkctl_expect_code(&["op", "cancel", "999"], 4).await;
}

#[tokio::test]
async fn fault_56_status_is_served_from_a_snapshot() {
    let node = TestNode::start().await;
    let supervisor = node.status().await.supervisor_pid;
    // The engine runs on the main thread. The duration of a call depends on the machine, so count how often the engine
    // wakes up.
    let wakeup_count = || {
        let status = std::fs::read_to_string(format!("/proc/{supervisor}/task/{supervisor}/status")).unwrap();
        let count = status.lines().find_map(|l| l.strip_prefix("voluntary_ctxt_switches:")).unwrap();
        count.trim().parse::<u64>().unwrap()
    };
    let before = wakeup_count();
    status_p99(&node).await;
    let wakeups = wakeup_count() - before;
    // The engine also wakes up for a few timers of its own.
    assert!(wakeups < 500, "1,000 calls have woken the engine {wakeups} times");
}

#[tokio::test]
#[ignore = "a measurement: starts 100 processes; run it alone, with --release and --nocapture"]
async fn fault_56_status_with_100_instances() {
    let node = TestNode::start().await;
    for pool in ["worker.user=32", "worker.channel=32", "worker.push=32"] {
        node.wkctl_ok(&["scale", pool]).await;
    }
    assert_eq!(node.status().await.instances.len(), 100);
    println!("status with 100 instances, p99 of 1,000 calls: {:?}", status_p99(&node).await);
}

async fn status_p99(node: &TestNode) -> Duration {
    let mut client = connect(node).await;
    let mut durations = Vec::new();
    for _ in 0..1000 {
        let started_at = Instant::now();
        client.status(pb::StatusRequest::default()).await.unwrap();
        durations.push(started_at.elapsed());
    }
    durations.sort_unstable();
    durations[989]
}

#[tokio::test]
async fn fault_59_each_daemon_has_its_own_session() {
    let node = TestNode::start().await;
    let supervisor_sid =
        getsid(Some(Pid::from_raw(i32::try_from(node.status().await.supervisor_pid).unwrap()))).unwrap();
    for instance in node.status().await.instances {
        let pid = Pid::from_raw(i32::try_from(instance.pid).unwrap());
        assert_eq!(
            getsid(Some(pid)).unwrap(),
            pid,
            "{}: the interrupt key of a terminal reaches only the supervisor's session {supervisor_sid}",
            instance.name
        );
    }
}

#[tokio::test]
async fn fault_60_sighup_reloads_and_lost_terminal_drains() {
    let node = TestNode::start().await;
    node.signal_supervisor(Signal::SIGHUP);
    wait_for_supervisor_event(&node, "reload", |e| e["cause"] == "reload" && event_text(e) == "no key differs").await;
    assert_eq!(node.status().await.overall, "ready");
    drop(node);
    let (master, slave) = open_pty();
    let mut node = NodeBuilder::new("").spawn_with_stdout(slave);
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.signal_supervisor(Signal::SIGHUP);
    wait_for_supervisor_event(&node, "reload", |e| e["cause"] == "reload").await;
    drop(master);
    node.signal_supervisor(Signal::SIGHUP);
    assert_eq!(node.wait_for_exit().await.code(), Some(0));
    assert!(node.processes().is_empty());
}

#[tokio::test]
async fn fault_61_survives_signals_before_handlers_exist() {
    let mut node = NodeBuilder::new("").spawn();
    // The supervisor writes its first line some time before it installs its signal handlers.
    let out = node.dir().join("out");
    while std::fs::metadata(&out).map_or(0, |m| m.len()) == 0 {
        tokio::task::yield_now().await;
    }
    for signal in [Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2] {
        node.signal_supervisor(signal);
    }
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
}

#[tokio::test]
async fn fault_61_survives_sigpipe_sigusr1_and_sigquit() {
    let node = TestNode::start().await;
    let log = node.dir().join("logs/supervisor.log");
    std::fs::rename(&log, node.dir().join("moved.log")).unwrap();
    std::fs::rename(node.dir().join("logs/events.jsonl"), node.dir().join("moved.jsonl")).unwrap();
    for signal in [Signal::SIGPIPE, Signal::SIGUSR1, Signal::SIGQUIT] {
        node.signal_supervisor(signal);
    }
    wait_for_supervisor_event(&node, "logs reopened", |e| event_text(e) == "logs reopened").await;
    let dump = wait_for_supervisor_event(&node, "dump", |e| event_text(e).starts_with('[')).await;
    let dumped: Value = serde_json::from_str(event_text(&dump)).unwrap();
    assert_eq!(dumped.as_array().map(Vec::len), Some(7), "{dumped}");
    assert!(log.exists());
    assert!(node.dir().join("logs/events.jsonl").exists());
    assert_eq!(node.status().await.overall, "ready");
}

#[tokio::test]
async fn fault_63_start_waits_for_running_stop() {
    let node = NodeBuilder::new("").with_fault("cluster@0", "holds").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let mut client = connect(&node).await;
    drop(client.stop(pb::OpRequest::default()).await.unwrap());
    let refused = node.wkctl(&["start", "--no-wait"]).await;
    assert_eq!(refused.status.code(), Some(75), "{refused:?}");
    let (started, ()) = tokio::join!(node.wkctl_ok(&["start"]), async {
        node.wait_for_status("a start that waits", |s| s.ops.len() == 2).await;
        node.set_fault("cluster@0", "");
    });
    assert!(started.contains("waits: operation"), "{started}");
    assert!(started.contains("total ready"), "{started}");
    assert!(node.status().await.instances.iter().all(|i| i.generation == 2));
}

#[tokio::test]
async fn fault_67_roll_stops_at_bad_version_with_resume_hint() {
    let node = TestNode::start().await;
    node.wkctl_ok(&["scale", "worker.channel=3"]).await;
    node.set_fault("worker.channel@1", "exit=3 log=bad_version");
    let output = node.wkctl(&["roll", "worker.channel", "--min-ready", "50ms"]).await;
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    let err = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(8), "{out}{err}");
    assert!(err.contains("worker.channel@1 failed: exit 3"), "{err}");
    assert!(err.contains("wkctl roll worker.channel@1 worker.channel@2"), "{err}");
    assert!(out.contains("| bad version"), "{out}");
    assert!(out.contains("proved (1 of 3)"), "{out}");
    assert_eq!(node.instance("worker.channel@2").await.generation, 1);
    node.set_fault("worker.channel@1", "");
    let text = node.wkctl_ok(&["roll", "worker.channel@1", "worker.channel@2", "--min-ready", "50ms"]).await;
    assert!(text.contains("rolled 2"), "{text}");
    node.wait_for_status("ready", |s| s.overall == "ready").await;
}

#[tokio::test]
async fn fault_66_scale_during_roll_converges() {
    let node = TestNode::start().await;
    node.wkctl_ok(&["scale", "worker.channel=3"]).await;
    // The second of three slots does not end until the third is no longer wanted.
    node.set_fault("worker.channel@1", "holds");
    let roll = node.wkctl(&["roll", "worker.channel", "--min-ready", "300ms"]);
    let scale = async {
        node.wait_for_instance("worker.channel@0", "rolled", |i| i.generation == 2).await;
        let release = async {
            node.wait_for_status("smaller", |s| s.instances.iter().all(|i| i.name != "worker.channel@2" || !i.wanted))
                .await;
            node.set_fault("worker.channel@1", "");
        };
        tokio::join!(node.wkctl_ok(&["scale", "worker.channel=2"]), release)
    };
    let (rolled, _) = tokio::join!(roll, scale);
    assert_eq!(rolled.status.code(), Some(0), "{rolled:?}");
    let text = String::from_utf8_lossy(&rolled.stdout).into_owned();
    assert!(text.contains("rolled 2; worker.channel@2 was stopped"), "{text}");
    let remaining = node.status().await.instances.into_iter().filter(|i| i.name.starts_with("worker.channel@"));
    assert_eq!(remaining.map(|i| i.generation).collect::<Vec<_>>(), [2, 2]);
}

#[tokio::test]
async fn fault_68_idempotency_key_joins_finished_operation() {
    let node = TestNode::start().await;
    let args = ["restart", "gateway", "--key", "upgrade-7"];
    let (first, second) = tokio::join!(node.wkctl_ok(&args), node.wkctl_ok(&args));
    let third = node.wkctl_ok(&args).await;
    assert!([first, second, third].iter().all(|t| t.contains("restarted 1")));
    assert_eq!(node.instance("gateway@0").await.generation, 2);
}

/// Needs root, to run a command as another user.
#[tokio::test]
async fn fault_69_peer_without_role_is_refused_and_logged() {
    if !nix::unistd::geteuid().is_root() {
        return wk_testkit::skip("only root can call as another user");
    }
    let node = NodeBuilder::new("supervisor:\n  viewerGroup: nogroup").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let wkctl_path = node.dir().join("wkctl");
    copy_program(env!("CARGO_BIN_EXE_wkctl"), &wkctl_path);
    // Give other users access to the folder of the test. The supervisor has already set the modes of everything below
    // it.
    std::fs::set_permissions(node.dir(), std::os::unix::fs::PermissionsExt::from_mode(0o711)).unwrap();
    let as_nobody = |gid: u32, args: &[&str]| {
        let mut command = std::process::Command::new(&wkctl_path);
        command.arg("--runtime").arg(node.runtime_dir()).args(args).uid(65534).gid(gid);
        command.output().unwrap()
    };
    assert_eq!(as_nobody(65534, &["status"]).status.code(), Some(0), "a viewer may look");
    let stop = as_nobody(65534, &["stop"]);
    assert_eq!(stop.status.code(), Some(77), "{stop:?}");
    assert_eq!(as_nobody(65534, &["reexec"]).status.code(), Some(77));
    assert_eq!(as_nobody(65533, &["status"]).status.code(), Some(77), "without the group, even status is refused");
    let denied = wait_for_supervisor_event(&node, "denied", |e| e["kind"] == "denied").await;
    assert!(denied["actor"].as_str().unwrap().starts_with("uid 65534 pid "), "{denied}");
    assert!(event_text(&denied).contains("Stop needs the role operator"), "{denied}");
    assert_eq!(node.status().await.overall, "ready");
    // Catalogue row 51: the mode is set before any process can connect. The other sockets stay closed.
    let mode = |name: &str| {
        std::os::unix::fs::PermissionsExt::mode(
            &std::fs::metadata(node.runtime_dir().join(name)).unwrap().permissions(),
        ) & 0o777
    };
    assert_eq!([mode("control.sock"), mode("node.sock"), mode("h")], [0o666, 0o600, 0o700]);
}

#[tokio::test]
async fn fault_71_invalid_config_is_refused_entirely() {
    let node = NodeBuilder::new("connIdleTime: 90s").spawn();
    let before = node.wait_for_status("ready", |s| s.overall == "ready").await;
    edit_config(&node, "connIdleTime: 90s", "connIdleTime: 80s\nworkers:\n  channel: 99");
    let output = node.wkctl(&["reload"]).await;
    assert_eq!(output.status.code(), Some(78), "{output:?}");
    let err = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(err.contains("workers.channel"), "{err}");
    assert!(err.contains("wukongim.yaml:"), "{err}");
    assert!(err.contains("the old configuration stays in use"), "{err}");
    let after = node.status().await;
    assert_eq!((after.config_hash, after.instances.len()), (before.config_hash, 7));
    node.signal_supervisor(Signal::SIGHUP);
    wait_for_supervisor_event(&node, "refusal", |e| event_text(e).contains("configuration refused")).await;
    assert!(node.status().await.instances.iter().all(|i| i.pending_restart.is_empty()));
}

#[tokio::test]
async fn fault_74_reload_applies_live_keys_and_marks_the_rest() {
    let node = NodeBuilder::new("connIdleTime: 90s\nworkers:\n  channel: 2").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    edit_config(&node, "channel: 2", "channel: 1");
    edit_config(&node, "connIdleTime: 90s", "connIdleTime: 80s");
    let dry_run_output = node.wkctl_ok(&["reload", "--dry-run"]).await;
    assert!(dry_run_output.contains("connIdleTime"), "{dry_run_output}");
    assert!(dry_run_output.contains("nothing was changed"), "{dry_run_output}");
    let text = node.wkctl_ok(&["reload"]).await;
    assert!(text.contains("pending restart: gateway"), "{text}");
    let status = node.wait_for_status("drained", |s| s.instances.iter().all(|i| i.name != "worker.channel@1")).await;
    let pending: Vec<&str> =
        status.instances.iter().filter(|i| !i.pending_restart.is_empty()).map(|i| i.name.as_str()).collect();
    assert_eq!((pending, node.instance("gateway@0").await.generation), (vec!["gateway@0"], 1));
    assert!(node.wkctl_ok(&["status"]).await.contains("pending restart: configuration changed"));
    node.wkctl_ok(&["reload", "--apply"]).await;
    let gateway = node.instance("gateway@0").await;
    assert_eq!((gateway.generation, gateway.pending_restart.len(), gateway.restarts), (2, 0, 0));
    assert_eq!(node.instance("api@0").await.generation, 1, "nobody else was touched");
}

/// Catalogue row 8: the status shows that a binary was replaced, and nothing is restarted.
#[tokio::test]
async fn fault_08_replaced_binary_marks_pending_restart() {
    let node = TestNode::start().await;
    let path = node.dir().join("bin/wk-api");
    let program = std::fs::read_link(&path).unwrap();
    copy_program(program, node.dir().join("bin/new"));
    std::fs::rename(node.dir().join("bin/new"), &path).unwrap();
    let api = node.wait_for_instance("api@0", "pending", |i| i.pending_restart == ["binary"]).await;
    assert_eq!((api.generation, api.state()), (1, State::Ready));
    node.wkctl_ok(&["roll", "api", "--min-ready", "10ms"]).await;
    node.wait_for_instance("api@0", "up to date", |i| i.pending_restart.is_empty()).await;
}

/// Catalogue row 70: a supervisor that does not know any of the calls.
#[tokio::test]
async fn fault_70_reports_outdated_supervisor() {
    let dir = tempfile::tempdir().unwrap();
    let listener = tokio::net::UnixListener::bind(dir.path().join("control.sock")).unwrap();
    let (_, health_service) = tonic_health::server::health_reporter();
    let server = tonic::transport::Server::builder().add_service(health_service);
    let server = tokio::spawn(server.serve_with_incoming(tokio_stream::wrappers::UnixListenerStream::new(listener)));
    let mut wkctl = tokio::process::Command::new(env!("CARGO_BIN_EXE_wkctl"));
    let output = wkctl.arg("--runtime").arg(dir.path()).arg("status").output().await.unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(70), "{output:?}");
    assert!(text.contains("older"), "{output:?}");
    assert!(text.contains("wkctl reexec"), "{output:?}");
    server.abort();
}

#[tokio::test]
async fn fault_80_sigterm_cancels_start() {
    let builder = NodeBuilder::new("").with_fault("cluster@0", "never-ready");
    let mut node = builder.spawn();
    node.wait_for_instance("cluster@0", "starting", |i| i.pid != 0).await;
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
    assert!(node.processes().is_empty());
}

#[tokio::test]
async fn scale_override_is_persisted_and_shown() {
    let mut node = NodeBuilder::new("workers: {channel: 1}").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.wkctl_ok(&["scale", "worker.channel=2"]).await;
    assert!(
        node.wkctl_ok(&["status"]).await.contains("override: worker.channel=2 by command, the configuration says 1")
    );
    node.wkctl_ok(&["stop", "--supervisor"]).await;
    node.wait_for_exit().await;
    node.spawn_supervisor();
    let status = node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert_eq!((status.instances.len(), status.overrides.len()), (8, 1));
    node.wkctl_ok(&["scale", "worker.channel=1"]).await;
    assert!(node.status().await.overrides.is_empty());
    assert!(!node.dir().join("data/supervisor/overrides.json").exists());
}

#[tokio::test]
async fn why_shows_last_exit_and_log_tail() {
    let node = TestNode::start().await;
    node.set_fault("worker.user@0", "exit=3 log=out_of_luck");
    node.signal("worker.user@0", Signal::SIGKILL).await;
    node.wait_for_instance("worker.user@0", "in a crash loop", |i| i.crash_loop).await;
    // The instance leaves the state `backoff` for each restart, so repeat the command until it shows the backoff.
    let expected = ["worker.user@0 backoff", "exit 3", "crash loop", "next attempt  in", "| out of luck"];
    node.wkctl_until_contains(&["why", "worker.user"], &expected).await;
    node.wkctl_ok(&["hold", "worker.user"]).await;
    node.set_fault("worker.user@0", "");
    assert!(node.wkctl_expect_code(&["status", "worker.user"], 1).await.contains("held by an operator"));
    node.wkctl_ok(&["unhold", "worker.user"]).await;
    node.wkctl_ok(&["reset", "worker.user"]).await;
    node.wait_for_instance("worker.user@0", "back", |i| i.state() == State::Ready && i.restarts == 0 && !i.crash_loop)
        .await;
    let json: Value = serde_json::from_str(&node.wkctl_ok(&["why", "worker.user", "-o", "json"]).await).unwrap();
    assert_eq!(json["last_exit"]["code"], 3);
    assert_eq!(node.wkctl(&["why", "nobody"]).await.status.code(), Some(4));
}

#[tokio::test]
async fn logs_events_graph_and_plan_output_formats() {
    let node = NodeBuilder::new("").with_fault("api@0", "log=hello_there").spawn();
    node.wait_for_status("timed", |s| s.timing.is_some()).await;
    assert!(node.wkctl_ok(&["logs", "api", "-n", "5"]).await.contains("api@0  hello there"));
    assert!(node.wkctl_ok(&["graph", "--live"]).await.contains("└─requires cluster ● ready"));
    assert!(node.wkctl_ok(&["graph", "--format", "dot"]).await.starts_with("digraph"));
    let graph: Value = serde_json::from_str(&node.wkctl_ok(&["graph", "-o", "json"]).await).unwrap();
    let gateway = graph["nodes"].as_array().unwrap().iter().find(|n| n["daemon"] == "gateway").unwrap();
    assert_eq!((&gateway["requires"], &gateway["state"]), (&serde_json::json!(["cluster"]), &"ready".into()));
    assert!(node.wkctl_ok(&["graph", "-o", "yaml"]).await.contains("daemon: \"plugin-host\""));
    assert_eq!(node.wkctl_ok(&["graph", "-o", "name"]).await.lines().count(), 7);
    assert!(node.wkctl_ok(&["logs", "api", "-o", "yaml"]).await.starts_with("---\ninstance: \"api@0\"\ntext: "));
    assert_eq!(node.wkctl_ok(&["logs", "api", "-o", "name"]).await, "api@0\n");
    assert!(node.wkctl_ok(&["analyze", "blame"]).await.contains("ms  cluster@0"));
    assert!(node.wkctl_ok(&["analyze", "critical-chain"]).await.contains("└─"));
    let plan = node.wkctl_ok(&["stop", "--dry-run"]).await;
    assert!(plan.contains("quiesce"), "{plan}");
    assert!(plan.contains("stop cluster@0"), "{plan}");
    assert_eq!(node.status().await.overall, "ready", "a dry run changes nothing");
    let start = supervisor_events(&node).await.into_iter().find(|e| e["kind"] == "operation").unwrap();
    assert_eq!(start["cause"], "start", "{start}");
    assert!(event_text(&start).contains("everything"), "{start}");
    let signalled = node.wkctl_ok(&["signal", "api", "CONT"]).await;
    assert_eq!(signalled, "signalled: api@0\n");
    let signal_event = wait_for_supervisor_event(&node, "signal", |e| event_text(e) == "signal 18 sent").await;
    assert!(signal_event["actor"].as_str().unwrap().ends_with(" wkctl"), "{signal_event}");
}
