//! Tests of a start: order, accepting clients, times, rollback, refusals.

use std::collections::BTreeSet;

use wk_proto::node::v1::State;

use crate::harness::{FAULTS_DIR, NodeBuilder, TestNode, edit_config, run_until_exit};

const ALL_INSTANCES: [&str; 7] =
    ["api@0", "cluster@0", "gateway@0", "plugin-host@0", "worker.channel@0", "worker.push@0", "worker.user@0"];

#[tokio::test]
async fn starts_in_order_and_allows_clients_last() {
    let node = TestNode::start().await;
    let order = ["cluster@0", "gateway@0", "api@0", "worker.channel@0", "worker.push@0", "plugin-host@0"];
    for pair in order.windows(2) {
        assert!(
            node.wait_for_daemon_event(pair[0], "activate").await
                < node.wait_for_daemon_event(pair[1], "activate").await,
            "{pair:?}: {:?}",
            node.daemon_events()
        );
    }
    for name in ["gateway@0", "api@0"] {
        assert!(
            node.wait_for_daemon_event("worker.push@0", "activate").await
                < node.wait_for_daemon_event(name, "admit").await,
            "{:?}",
            node.daemon_events()
        );
    }
    let first_position =
        |prefix: &str| node.daemon_events().iter().position(|(_, _, event)| event.starts_with(prefix)).unwrap();
    let spawned = node.daemon_events().iter().take_while(|(_, _, event)| event.starts_with("spawn")).count();
    assert!(first_position("spawn") < first_position("activate"));
    assert!(spawned >= 1, "{:?}", node.daemon_events());
    let status = node.status().await;
    assert_eq!(
        status.instances.iter().map(|instance| instance.name.as_str()).collect::<BTreeSet<_>>(),
        BTreeSet::from(ALL_INSTANCES)
    );
    assert!(status.admitted);
    assert_eq!(status.epoch, 1);
    let kinds: Vec<&str> = status.addresses.iter().filter_map(|a| a.split(' ').next()).collect();
    assert_eq!(kinds, ["tcp", "ws", "api", "manager", "demo"]);
    let fds = node
        .daemon_events()
        .into_iter()
        .find(|(instance, _, event)| instance == "gateway@0" && event.starts_with("spawn"))
        .unwrap()
        .2;
    assert!(fds.ends_with("config:health:lock:link:tcp:ws"), "{fds}");
}

#[tokio::test]
async fn prints_the_timing_table() {
    let node = TestNode::start().await;
    node.wait_for_status("timed", |s| s.timing.is_some()).await;
    let table = node.wkctl_ok(&["analyze"]).await;
    assert!(ALL_INSTANCES.iter().all(|name| table.contains(name)), "{table}");
    let critical: Vec<&str> = table.lines().filter(|l| l.ends_with('*')).collect();
    assert!(!critical.is_empty(), "{table}");
    let timing = node.status().await.timing.unwrap();
    let last = timing.rows.iter().filter(|r| r.critical).map(|r| r.ready_at_us).max();
    assert_eq!(last, Some(timing.total_us), "the critical chain ends at the total: {table}");
    for row in &timing.rows {
        assert_eq!(row.wait_us + row.own_us, row.ready_at_us, "{row:?}");
    }
    let permille = |word: &str| word.strip_suffix('%')?.replace('.', "").parse::<u32>().ok();
    assert_eq!(table.split_whitespace().filter_map(permille).sum::<u32>(), 1000, "{table}");
    node.wait_for_output("total ready").await;
}

/// Catalogue rows 3 and 7: a permanent failure causes a rollback.
#[tokio::test]
async fn rolls_back_on_permanent_failure() {
    let builder = NodeBuilder::new("").with_fault("api@0", "exit=78 log=bad_key_webhook.httpAddr");
    let (code, text) = run_until_exit(&builder).await.unwrap();
    assert_eq!(code, 100, "{text}");
    assert!(text.contains("api@0 failed: exit 78 (configuration refused)"), "{text}");
    assert!(text.contains("| bad key webhook.httpAddr"), "{text}");
    assert!(text.contains("cluster@0"), "{text}");
    assert!(text.contains("clean"), "{text}");
}

#[tokio::test]
async fn reports_all_missing_binaries_without_retrying() {
    let builder = NodeBuilder::new("");
    std::fs::remove_file(builder.path().join("bin/wk-gateway")).unwrap();
    std::fs::remove_file(builder.path().join("bin/wk-api")).unwrap();
    let (code, text) = run_until_exit(&builder).await.unwrap();
    assert_eq!(code, 100, "{text}");
    assert!(
        text.lines().last().is_some_and(|l| l.contains("gateway@0 failed") && l.contains("api@0 failed")),
        "{text}"
    );
    assert!(text.contains("gateway@0 failed: cannot execute"), "{text}");
    assert!(text.contains("bin/wk-gateway: No such file"), "{text}");
    let events = std::fs::read_to_string(builder.path().join(FAULTS_DIR).join("events")).unwrap_or_default();
    assert!(!events.contains("cluster@0 2 spawn"), "{events}");
}

/// No daemon is started if the epoch cannot be saved, because then no node table could be published.
#[tokio::test]
async fn full_disk_fails_start_before_any_spawn() {
    let builder = NodeBuilder::new("");
    let dir = builder.path().join("data/supervisor");
    std::fs::create_dir_all(&dir).unwrap();
    std::os::unix::fs::symlink("/dev/full", dir.join("epoch.new")).unwrap();
    let (code, text) = run_until_exit(&builder).await.unwrap();
    assert_ne!(code, 0, "{code}: {text}");
    assert!(text.contains("supervisor/epoch"), "{code}: {text}");
    assert!(text.contains("No space left on device"), "{code}: {text}");
    assert!(!builder.path().join(FAULTS_DIR).join("events").exists(), "{text}");
}

/// Daemons do not get the new node table until its epoch is saved. The operator sees the new instance and the reason at
/// once.
#[tokio::test]
async fn full_disk_delays_only_the_node_table() {
    let node = TestNode::start().await;
    let epoch = node.dir().join("data/supervisor/epoch.new");
    std::os::unix::fs::symlink("/dev/full", &epoch).unwrap();
    let scale = async { node.wkctl(&["scale", "worker.channel=2"]).await };
    let repair = async {
        node.wait_for_instance("worker.channel@1", "seen", |i| i.pid != 0).await;
        node.wait_for_output("No space left on device").await;
        std::fs::remove_file(&epoch).unwrap();
        node.wait_for_status("ready with eight", |s| s.overall == "ready" && s.instances.len() == 8).await;
    };
    let (scaled, ()) = tokio::join!(scale, repair);
    assert!(scaled.status.success(), "{scaled:?}");
    assert_eq!(node.output().matches("get no new node table").count(), 1, "{}", node.output());
}

/// Catalogue row 9.
#[tokio::test]
async fn rolls_back_when_daemon_never_becomes_ready() {
    let builder = NodeBuilder::new("supervisor:\n  daemons:\n    worker.user: {startTimeout: 1s}")
        .with_fault("worker.user@0", "never-ready");
    let (code, text) = run_until_exit(&builder).await.unwrap();
    assert_eq!(code, 100, "{text}");
    assert!(text.contains("worker.user@0 failed: not ready before the start timeout"), "{text}");
    assert!(!text.contains("next try"), "{text}");
}

/// This node starts before the other nodes of its cluster, and waits for them.
#[tokio::test]
async fn waits_for_peer_nodes_beyond_start_timeout() {
    let builder = NodeBuilder::new("supervisor:\n  daemons:\n    cluster: {startTimeout: 5s, startTimeoutMax: 5s}");
    let mut node = builder.with_fault("cluster@0", "waits=waits_for_node_2").spawn();
    node.wait_for_output("cluster@0 waits for node 2").await;
    node.wait_for_instance("cluster@0", "waiting", |i| i.up_ms > 6_000 && i.why == "waits for node 2").await;
    assert!(node.wkctl_expect_code(&["status"], 1).await.contains("waits for node 2"));
    assert!(node.wkctl_ok(&["why", "cluster"]).await.contains("waits for node 2"));
    // The next supervisor continues to wait.
    node.kill_and_respawn_supervisor().await;
    let adopted = node.wait_for_instance("cluster@0", "adopted", |i| i.adopted && i.why == "waits for node 2").await;
    node.set_fault("cluster@0", "");
    let status = node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert!(status.instances.iter().any(|i| i.pid == adopted.pid && i.restarts == 0), "{status:?}");
}

#[tokio::test]
async fn reload_restarts_daemons_of_a_waiting_start() {
    let mut node = NodeBuilder::new("connIdleTime: 90s\ncluster: {token: of another cluster}")
        .with_fault("cluster@0", "waits=waits_for_node_2 once")
        .spawn();
    node.wait_for_output("cluster@0 waits for node 2").await;
    edit_config(&node, "of another cluster", "what the nodes share");
    let output = node.wkctl_ok(&["reload", "--apply"]).await;
    assert!(output.contains("were still starting and restart with the new configuration"), "{output}");
    let status = node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert!(
        status.instances.iter().all(|i| i.generation == 2 && i.restarts == 0 && i.pending_restart.is_empty()),
        "{status:?}"
    );
    // A waiting start ends as soon as the node is stopped.
    node.set_fault("cluster@0", "waits=waits_for_node_2");
    node.wkctl_ok(&["stop"]).await;
    let start = node.wkctl(&["start"]);
    let stop = async {
        node.wait_for_instance("cluster@0", "waiting", |i| i.why == "waits for node 2").await;
        node.wkctl_ok(&["stop", "--supervisor"]).await;
    };
    let (started, ()) = tokio::join!(start, stop);
    assert_eq!(started.status.code(), Some(7), "{started:?}");
    assert!(node.wait_for_exit().await.success());
}

/// A daemon that crashes before it is ready gets three attempts. Then the start is rolled back.
#[tokio::test]
async fn gives_up_after_three_attempts() {
    let builder = NodeBuilder::new("").with_fault("worker.push@0", "exit=3");
    let (code, text) = run_until_exit(&builder).await.unwrap();
    assert_eq!(code, 100, "{text}");
    assert!(text.contains("worker.push@0 failed: exit 3 (3 attempts)"), "{text}");
    assert_eq!(text.matches("next try").count(), 2, "{text}");
    let events = std::fs::read_to_string(builder.path().join("logs/events.jsonl")).unwrap();
    assert!(events.lines().filter(|line| line.contains("next try")).count() <= 2, "{events}");
}

#[tokio::test]
async fn failed_optional_daemon_does_not_block_start() {
    let node = NodeBuilder::new("").with_fault("plugin-host@0", "exit=78").spawn();
    let status = node.wait_for_status("timed", |s| s.timing.is_some()).await;
    assert!(status.admitted);
    let host = node.wait_for_instance("plugin-host@0", "failed", |i| i.state() == State::Failed).await;
    assert!(host.why.contains("exit 78"), "{}", host.why);
    assert_eq!(node.wkctl(&["status"]).await.status.code(), Some(1));
}

#[tokio::test]
async fn bad_address_error_names_component_and_key() {
    let builder = NodeBuilder::new("cluster:\n  addr: \"invalid-address\"");
    let (code, text) = run_until_exit(&builder).await.unwrap();
    assert_eq!(code, 78, "{text}");
    assert!(text.contains("cluster: cluster.addr is refused"), "{text}");
}

#[tokio::test]
async fn port_in_use_error_names_the_holder() {
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let builder = NodeBuilder::new("");
    let file = builder.path().join("wukongim.yaml");
    let text = std::fs::read_to_string(&file)
        .unwrap()
        .replace("tcp://127.0.0.1:0", &format!("tcp://{}", occupied.local_addr().unwrap()));
    std::fs::write(&file, text).unwrap();
    let (code, text) = run_until_exit(&builder).await.unwrap();
    assert_eq!(code, 100, "{text}");
    assert!(text.contains("gateway: addr = 127.0.0.1:"), "{text}");
    assert!(text.contains(&format!("held by pid {}", std::process::id())), "{text}");
}

/// Catalogue row 17: another process answers on the health socket.
#[tokio::test]
async fn rejects_foreign_process_on_health_socket() {
    let builder = NodeBuilder::new("").with_fault("cluster@0", "wrong-nonce");
    let (code, text) = run_until_exit(&builder).await.unwrap();
    assert_eq!(code, 100, "{text}");
    assert!(text.contains("health socket answered by another process"), "{text}");
}

#[tokio::test]
async fn retries_start_up_to_start_retries() {
    let builder = NodeBuilder::new("supervisor:\n  startRetries: 1").with_fault("api@0", "exit=78 once");
    let node = builder.spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.wait_for_output("next attempt in").await;
}

#[tokio::test]
async fn missing_binary_error_omits_log_of_earlier_process() {
    let node = NodeBuilder::new("supervisor: {fallback: false}").with_fault("api@0", "log=all_is_well").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    std::fs::remove_file(node.dir().join("bin/wk-api")).unwrap();
    let output = node.wkctl(&["restart", "api"]).await;
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(5), "{text}");
    assert!(text.contains("cannot execute"), "{text}");
    assert!(!text.contains("all is well"), "{text}");
    assert!(!node.wkctl_ok(&["why", "api"]).await.contains("all is well"));
}

#[tokio::test]
async fn ready_lines_count_from_the_beginning_of_the_start() {
    let node = TestNode::start().await;
    node.wait_for_output("total ready").await;
    let output = node.output();
    let rows = node.status().await.timing.unwrap().rows;
    assert!(rows.len() >= 6, "{rows:?}");
    for row in rows {
        let (_, rest) = output.split_once(&format!("{} ready after ", row.name)).unwrap();
        let printed_ms: f64 = rest.split(' ').next().unwrap().parse().unwrap();
        assert!((printed_ms - row.ready_at_us as f64 / 1e3).abs() < 0.1, "{row:?}\n{output}");
    }
}
