//! Causes starts, crashes and stops on a real supervisor, and checks that its metrics count them.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use nix::sys::signal::Signal;
use wk_proto::node::v1::State;

use crate::harness::{NodeBuilder, TestNode, WAIT_TIMEOUT};

/// Value of the series with this name and these labels, in any order. Panics unless there is exactly one.
fn metric_value(metrics: &str, name: &str, labels: &[(&str, &str)]) -> f64 {
    let is_match = |line: &&str| {
        let rest = line.strip_prefix(name).filter(|rest| rest.starts_with('{'));
        rest.is_some_and(|rest| labels.iter().all(|(label, value)| rest.contains(&format!("{label}=\"{value}\""))))
    };
    let found: Vec<&str> = metrics.lines().filter(is_match).collect();
    assert_eq!(found.len(), 1, "{name} {labels:?}: {found:?}\n{metrics}");
    found[0].rsplit_once(' ').unwrap().1.parse().unwrap()
}

async fn scrape(node: &TestNode) -> String {
    node.wkctl_ok(&["metrics"]).await
}

#[tokio::test]
async fn start_is_timed_per_phase() {
    let node = TestNode::start().await;
    let metrics = scrape(&node).await;
    for daemon in ["cluster", "gateway", "api", "worker.user", "worker.channel", "worker.push", "plugin-host"] {
        for phase in ["exec", "init", "wait", "handshake", "total"] {
            assert_eq!(
                metric_value(&metrics, "wk_supervisor_start_seconds_count", &[("daemon", daemon), ("phase", phase)]),
                1.0
            );
        }
        let instance = format!("{daemon}@0");
        assert_eq!(metric_value(&metrics, "wk_supervisor_instance_ready", &[("instance", &instance)]), 1.0);
        assert_eq!(
            metric_value(&metrics, "wk_supervisor_instance_state", &[("instance", &instance), ("state", "ready")]),
            1.0
        );
        assert_eq!(
            metric_value(&metrics, "wk_supervisor_instance_state", &[("instance", &instance), ("state", "backoff")]),
            0.0
        );
        for (family, min) in [("cpu_seconds_total", 0.0), ("resident_bytes", 100_000.0), ("open_fds", 4.0)] {
            assert!(
                metric_value(&metrics, &format!("wk_supervisor_instance_{family}"), &[("instance", &instance)]) >= min,
                "{family}"
            );
        }
    }
    let total = metric_value(&metrics, "wk_supervisor_start_seconds_sum", &[("daemon", "api"), ("phase", "total")]);
    let phases = ["exec", "init", "wait", "handshake"];
    let sum: f64 = phases
        .iter()
        .map(|p| metric_value(&metrics, "wk_supervisor_start_seconds_sum", &[("daemon", "api"), ("phase", p)]))
        .sum();
    assert!((total - sum).abs() < 1e-6, "the phases add up to the total: {total} {sum}");
    assert!(total > 0.0, "the phases add up to the total: {total} {sum}");
    assert_eq!(metric_value(&metrics, "wk_supervisor_op_seconds_count", &[("op", "start"), ("result", "ok")]), 1.0);
    for family in [
        "wk_supervisor_restarts_total",
        "wk_supervisor_instance_cpu_seconds_total",
        "wk_supervisor_events_dropped_total",
    ] {
        assert_eq!(metrics.matches(&format!("# TYPE {family} counter\n")).count(), 1, "{family}");
    }
}

#[tokio::test]
async fn crash_is_counted_by_cause_and_backoff_is_exported() {
    let node = TestNode::start().await;
    let user_worker = node.instance("worker.user@0").await;
    node.signal("worker.user@0", Signal::SIGKILL).await;
    let restarted = node.wait_for_restart("worker.user@0", user_worker.generation).await;
    let labels = |cause| [("daemon", "worker.user"), ("cause", cause)];
    let metrics = scrape(&node).await;
    assert_eq!(metric_value(&metrics, "wk_supervisor_restarts_total", &labels("signal")), 1.0);
    assert_eq!(metric_value(&metrics, "wk_supervisor_restarts_total", &labels("exit")), 0.0);
    assert_eq!(metric_value(&metrics, "wk_supervisor_crashes_total", &[("cause", "signal")]), 1.0);
    assert_eq!(
        metric_value(&metrics, "wk_supervisor_stop_seconds_count", &[("daemon", "worker.user")]),
        0.0,
        "nobody asked for it"
    );
    node.set_fault("worker.user@0", "exit=3");
    node.signal("worker.user@0", Signal::SIGKILL).await;
    node.wait_for_instance("worker.user@0", "in a loop", |i| {
        i.restarts > restarted.restarts + 3 && i.state() == State::Backoff
    })
    .await;
    let metrics = scrape(&node).await;
    assert!(metric_value(&metrics, "wk_supervisor_restarts_total", &labels("exit")) >= 2.0);
    assert!(metric_value(&metrics, "wk_supervisor_instance_restarts", &[("instance", "worker.user@0")]) >= 4.0);
    // The backoff grows, so repeat the request until the instance is in it.
    let instance = [("instance", "worker.user@0")];
    let in_backoff = async {
        loop {
            let metrics = scrape(&node).await;
            if metric_value(&metrics, "wk_supervisor_backoff_seconds", &instance) > 0.0 {
                return metrics;
            }
        }
    };
    let metrics = tokio::time::timeout(WAIT_TIMEOUT, in_backoff).await.expect("a page with a pause");
    assert_eq!(metric_value(&metrics, "wk_supervisor_instance_ready", &instance), 0.0);
}

#[tokio::test]
async fn operations_stops_and_kill_escalations_are_measured() {
    let builder = NodeBuilder::new("supervisor:\n  daemons:\n    worker.push: {stopTimeout: 300ms}")
        .with_fault("worker.push@0", "ignore-term");
    let mut node = builder.spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.wkctl_ok(&["restart", "api"]).await;
    node.wkctl_ok(&["scale", "worker.channel=2"]).await;
    let metrics = scrape(&node).await;
    assert_eq!(metric_value(&metrics, "wk_supervisor_op_seconds_count", &[("op", "restart"), ("result", "ok")]), 1.0);
    assert_eq!(metric_value(&metrics, "wk_supervisor_op_seconds_count", &[("op", "scale"), ("result", "ok")]), 1.0);
    assert_eq!(metric_value(&metrics, "wk_supervisor_stop_seconds_count", &[("daemon", "api")]), 1.0);
    assert_eq!(metric_value(&metrics, "wk_supervisor_instance_ready", &[("instance", "worker.channel@1")]), 1.0);
    assert_eq!(metric_value(&metrics, "wk_supervisor_kill_escalations_total", &[("daemon", "worker.push")]), 0.0);
    node.wkctl_ok(&["restart", "worker.push"]).await;
    let metrics = scrape(&node).await;
    assert_eq!(metric_value(&metrics, "wk_supervisor_kill_escalations_total", &[("daemon", "worker.push")]), 1.0);
    assert_eq!(metric_value(&metrics, "wk_supervisor_signals_total", &[("signal", "kill")]), 1.0);
    assert!(metric_value(&metrics, "wk_supervisor_stop_seconds_sum", &[("daemon", "worker.push")]) >= 0.3);
    assert_eq!(
        metric_value(&metrics, "wk_supervisor_restarts_total", &[("daemon", "worker.push"), ("cause", "signal")]),
        0.0,
        "planned"
    );
    node.kill_and_respawn_supervisor().await;
    node.wait_for_status("ready", |s| s.overall == "ready" && s.instances.iter().all(|i| i.adopted)).await;
    assert_eq!(metric_value(&scrape(&node).await, "wk_supervisor_adopted_total", &[("instance", "supervisor")]), 8.0);
}

/// This takes more than ten seconds, because the first liveness checks only run after ten seconds.
#[tokio::test]
async fn liveness_rtt_and_misses_are_exported() {
    let node = TestNode::start().await;
    let old = node.instance("worker.channel@0").await;
    node.signal("worker.channel@0", Signal::SIGSTOP).await;
    node.wait_for_restart("worker.channel@0", old.generation).await;
    assert!(
        metric_value(&scrape(&node).await, "wk_supervisor_health_misses_total", &[("daemon", "worker.channel")]) >= 1.0
    );
    let checked = async {
        loop {
            let metrics = scrape(&node).await;
            let rtt = metric_value(&metrics, "wk_supervisor_health_rtt_seconds_count", &[]);
            if rtt > 0.0 {
                assert!(metric_value(&metrics, "wk_supervisor_engine_lag_seconds_count", &[]) >= rtt, "{metrics}");
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(250)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), checked).await.expect("a liveness check within a minute");
}

/// `docs/internals/supervisor.md` §3: a crash loop causes an event, increases a metric, and is marked in the status.
#[tokio::test]
async fn crash_loop_is_counted_and_logged() {
    let node = TestNode::start().await;
    let daemon = [("daemon", "worker.push")];
    let instance = [("instance", "worker.push@0")];
    let before = scrape(&node).await;
    assert_eq!(metric_value(&before, "wk_supervisor_crash_loops_total", &daemon), 0.0);
    assert_eq!(metric_value(&before, "wk_supervisor_instance_crash_loop", &instance), 0.0);
    node.set_fault("worker.push@0", "crash=1");
    node.signal("worker.push@0", Signal::SIGKILL).await;
    node.wait_for_instance("worker.push@0", "in a crash loop", |i| i.crash_loop).await;
    let metrics = scrape(&node).await;
    assert_eq!(metric_value(&metrics, "wk_supervisor_crash_loops_total", &daemon), 1.0);
    assert_eq!(metric_value(&metrics, "wk_supervisor_instance_crash_loop", &instance), 1.0);
    let events = node.wkctl_ok(&["events", "-o", "json", "worker.push"]).await;
    assert_eq!(events.matches(r#""kind":"crash-loop""#).count(), 1, "{events}");
}
